//! Two users on file servers, which a machine with its own kernel mounts.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;
use trainyard_e2e::cluster::{Cluster, JobFile, WORKSPACE, text};
use trainyard_e2e::wait_until;

use super::{ANN, BOB, SHARE, Site, create_directory, owner_and_mode, paths, prepare_host};
use crate::storage::faults::squash;

const MACHINE: &str = "machine-1";
const TIMEOUT: Duration = Duration::from_secs(60);

fn on(server: &str, directory: &str, command: &str) -> JobFile {
    let mount = json!({"fileServer": {"id": server}, "sourceDirectory": directory, "relativeMountPath": "logs"});
    JobFile::custom(command).set("mountVolumes", json!({"fileServers": [mount]}))
}

/// The machine is in the cluster. `node-1` stays in the pool.
fn start() -> Site {
    let builder = Cluster::builder().host("storage").machines(1);
    let mut cluster = builder.prepare().unwrap();
    let prepare = prepare_host(&cluster);
    cluster.machine(MACHINE).uml.run(&prepare, TIMEOUT).unwrap();
    cluster.scheduler(1).daemon.start().unwrap();
    cluster.scheduler(1).wait_ready().unwrap();
    cluster.machine(MACHINE).start_agent().unwrap();
    cluster.open_workspace(1).unwrap();
    cluster.wait_node(MACHINE, "ready").unwrap();
    cluster.node("node-1").daemon.start().unwrap();
    cluster.node("node-1").wait_ready().unwrap();
    Site::with_users(cluster)
}

#[test]
fn no_directory_of_a_file_server_is_opened_by_root_on_a_machine_with_its_own_kernel() {
    let site = start();
    let create = ["file-server", "create", "-w", WORKSPACE, "-n", "nas"];
    let managed = ["--managed", "--node", "node-1"];
    site.cluster
        .command([&create[..], &managed].concat())
        .unwrap();
    let export = wait_until("the export", TIMEOUT, || {
        let node = site.cluster.show_node("node-1")?;
        Ok((node["exports"][0]["ready"] == true)
            .then(|| PathBuf::from(text(&node, "/exports/0/directory"))))
    });
    let export = export.unwrap();

    create_directory(&export.join("open/data"), 0, 0o1777);
    fs::write(export.join("open/data/note"), "open\n").unwrap();
    symlink("open/data", export.join("inside")).unwrap();
    symlink("..", export.join("outside")).unwrap();
    let reads = format!("cat {SHARE}/note");
    for (user, uid, directory) in [("ann", ANN, "open/data"), ("bob", BOB, "inside")] {
        assert_eq!(
            site.succeed(user, user, &on("nas", directory, &reads)),
            "open\n"
        );
        let own = site.directory(&export.join("open/data"), user);
        assert_eq!(owner_and_mode(&own), (uid, 0o700));
    }
    let error = site.fail("bob", "leaves", &on("nas", "outside", "true"));
    assert!(error.contains("leads out of the export"), "{error}");
    // Mounting ann's directory does not make it a place where root helps bob.
    create_directory(&export.join("ann"), ANN, 0o755);
    let error = site.fail("bob", "guest", &on("nas", "ann", "true"));
    assert!(error.contains("cannot create it"), "{error}");
    assert_eq!(fs::read_dir(export.join("ann")).unwrap().count(), 0);
    paths::try_on_file_server(&site, &export);
}

#[test]
fn two_users_share_an_export_that_squashes_root_on_a_machine_with_its_own_kernel() {
    let site = start();
    let export = site.cluster.folder().join("export");
    // Anyone may write to the first, and only the users' group to the second.
    create_directory(&export, 0, 0o1777);
    create_directory(&export.join("team"), 0, 0o770);
    std::os::unix::fs::chown(export.join("team"), None, Some(100)).unwrap();
    let _server = squash(&site.cluster, &export);
    let create = ["file-server", "create", "-w", WORKSPACE, "-n", "nas"];
    let place = ["--address", "storage", "--export", "/export"];
    site.cluster
        .command([&create[..], &place].concat())
        .unwrap();
    for directory in ["", "team"] {
        for (user, uid) in [("ann", ANN), ("bob", BOB)] {
            let name = format!("{user}{directory}");
            site.succeed(user, &name, &on("nas", directory, "echo log"));
            let own = site.directory(&export.join(directory), &name);
            assert_eq!(owner_and_mode(&own), (uid, 0o700));
            assert_eq!(
                fs::read_to_string(own.join("stdouterr/stdout.txt")).unwrap(),
                "log\n"
            );
        }
    }
}
