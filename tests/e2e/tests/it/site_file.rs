//! `trainyard apply` and `trainyard export` with real schedulers.

use trainyard_e2e::cluster::{Cluster, JobFile, WORKSPACE, run};

const PAGE: &str = include_str!("../../../../docs/admin/site-file.md");

fn printed_file() -> &'static str {
    let (_, below) = PAGE.split_once("```yaml\n").unwrap();
    below.split_once("```").unwrap().0
}

fn empty_site() -> Cluster {
    let site = Cluster::builder().nodes(0).start().unwrap();
    site.command(["user", "enforce"]).unwrap();
    site
}

#[test]
fn the_printed_file_is_applied_once_and_its_export_recreates_the_site() {
    let site = empty_site();
    let file = site.write("site.yaml", printed_file()).unwrap();
    let audit = || site.command(["audit", "-o", "json"]).unwrap();
    let before = audit();
    let said = site.command(["apply", "-f", &file, "--dry-run"]).unwrap();
    assert!(
        said.contains("would create workspaces/site/clusters/all\n"),
        "{said}"
    );
    let wrong = printed_file()
        .replace("weight", "wieght")
        .replace("[vision]", "[speech]");
    let wrong = site.write("wrong.yaml", &wrong).unwrap();
    let refused = site.attempt(["apply", "-f", &wrong]).unwrap();
    refused
        .refused(1, &["wrong.yaml:4:", "wrong.yaml:15:"])
        .unwrap();
    assert_eq!(audit(), before);

    site.command(["apply", "-f", &file]).unwrap();
    let applied = audit();
    assert_ne!(applied, before);
    let exported = site.command(["export"]).unwrap();
    let windows = format!("\u{feff}{}", exported.replace('\n', "\r\n"));
    let export = site.write("export.yaml", &windows).unwrap();
    for file in [&file, &export] {
        let said = site.command(["apply", "--prune", "-f", file]).unwrap();
        assert_eq!(said, "nothing to change\n");
    }
    assert_eq!(audit(), applied);

    let other = empty_site();
    let mut shell = std::process::Command::new("sh");
    let command = other.raw_command().unwrap();
    shell
        .args(["-c", "\"$0\" apply -f - <\"$1\""])
        .arg(command.get_program())
        .arg(&export);
    shell.env("TRAINYARD_CONFIG", other.client_config());
    run(shell).unwrap().success().unwrap();
    assert_eq!(other.command(["export"]).unwrap(), exported);
}

#[test]
fn prune_removes_everything_but_what_a_job_needs() {
    let site = empty_site();
    let empty = site.command(["export"]).unwrap();
    let nothing = site.write("nothing.yaml", &empty).unwrap();
    let file = site.write("site.yaml", printed_file()).unwrap();
    site.command(["apply", "-f", &file]).unwrap();
    site.open_workspace(0).unwrap();
    site.submit("waiting", &JobFile::custom("true")).unwrap();
    let before = site.command(["export"]).unwrap();
    let prune = ["apply", "--prune", "-f", &nothing];
    let refused = site.attempt(prune).unwrap();
    refused
        .refused(1, &["contains jobs", "/waiting is queued or running"])
        .unwrap();
    assert_eq!(site.command(["export"]).unwrap(), before);

    site.command(["workspace", "delete", "-n", WORKSPACE])
        .unwrap();
    site.command(prune).unwrap();
    assert_eq!(site.command(["export"]).unwrap(), empty);
}
