//! A job finds its user's programs: those on the login `PATH`, and those that an image has below
//! `/root`.

use std::fs;

use trainyard_e2e::cluster::JobFile;

use super::{ANN, Site, create_directory, owner_and_mode, set_mode};
use crate::containers::{Image, TOOLS, in_image};

#[test]
fn only_a_users_own_jobs_get_the_path_of_their_profile() {
    let site = Site::start("");
    let (home, passwd) = (
        site.cluster.logs().join("home"),
        site.cluster.folder().join("passwd"),
    );
    create_directory(&home, ANN, 0o755);
    let accounts = fs::read_to_string(&passwd).unwrap();
    let with_home = format!("{ANN}:100::{}", home.display());
    fs::write(
        passwd,
        accounts.replace("61001:100::/nonexistent", &with_home),
    )
    .unwrap();
    fs::write(
        home.join(".profile"),
        "echo welcome; echo >>~/ran; PATH=~:$PATH; . ~/more\n",
    )
    .unwrap();
    fs::write(home.join("more"), "").unwrap();
    fs::copy("/bin/echo", home.join("mine")).unwrap();
    let job = JobFile::custom("mine found");
    assert_eq!(site.succeed("ann", "own", &job), "found\n");
    assert_eq!(owner_and_mode(&home.join("ran")).0, ANN);
    site.fail("bob", "other", &job);

    // The node remembers the answer until a file changes that the profile reads.
    let job = JobFile::custom(&format!(
        "wc -l <{}/ran; echo $PATH | grep -c :/later || true",
        home.display()
    ));
    assert_eq!(site.succeed("ann", "second", &job), "1\n0\n");
    fs::write(home.join("more"), "PATH=$PATH:/later\n").unwrap();
    assert_eq!(site.succeed("ann", "third", &job), "2\n1\n");
}

#[test]
fn an_image_that_root_has_built_works_for_each_user() {
    let site = Site::start("");
    let private = site.cluster.folder().join("private");
    fs::copy("/bin/echo", &private).unwrap();
    set_mode(&private, 0o700);
    let program = format!("/root/env/tool={}", private.display());
    let image = Image::make("root", &[TOOLS, &[&program]].concat(), &[]);
    let line = "./tool $UID >>cache; cat cache";
    let job = in_image(JobFile::custom(line), &image.0).set("workingDirectory", "/root/env".into());
    assert_eq!(site.succeed("ann", "first", &job), "61001\n");
    assert_eq!(site.succeed("bob", "second", &job), "61002\n");
    assert_eq!(owner_and_mode(&site.cluster.logs()).0, 0);
}
