//! Two users, ann and bob, on one node: neither reaches what is the other's, and root does nothing
//! for them that they could not do.

mod nfs;
mod own_programs;
mod paths;
mod private;
mod processes;
mod sequences;
mod shares;
mod teams;

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use trainyard_e2e::cluster::{
    Builder, CLUSTER, Cluster, Finished, JobFile, WORKSPACE, in_experiment, run, text,
};
use trainyard_e2e::output;

const ANN: u32 = 61_001;
const BOB: u32 = 61_002;
/// Both have the same primary group, as on many sites.
const ACCOUNTS: &str =
    "ann:x:61001:100::/nonexistent:/bin/bash\nbob:x:61002:100::/nonexistent:/bin/bash\n";
/// The share `logs`, as a job names it.
const SHARE: &str = "$AZ_BATCHAI_JOB_MOUNT_ROOT/logs";

/// A site whose hosts have accounts for ann and bob, but none for carl.
struct Site {
    cluster: Cluster,
}

impl Site {
    /// With one node, whose `agent.toml` also has these lines.
    fn start(settings: &str) -> Site {
        Site::start_as(Cluster::builder().lease_witnesses(), settings)
    }

    fn start_as(builder: Builder, settings: &str) -> Site {
        let mut cluster = builder.prepare().unwrap();
        let file = cluster.install().join("nodes/node-1/agent.toml");
        let before = fs::read_to_string(&file).unwrap();
        fs::write(&file, format!("{before}{settings}\n")).unwrap();
        let mut prepare = cluster.node("node-1").host.command("sh");
        output(prepare.args(["-c", &prepare_host(&cluster)])).unwrap();
        cluster.scheduler(1).daemon.start().unwrap();
        cluster.node("node-1").daemon.start().unwrap();
        cluster.wait_ready().unwrap();
        cluster.open_workspace(1).unwrap();
        Site::with_users(cluster)
    }

    fn with_users(cluster: Cluster) -> Site {
        set_mode(&cluster.logs(), 0o1777);
        let site = Site { cluster };
        for user in ["ann", "bob", "carl"] {
            site.add_user(user);
        }
        site
    }

    /// Creates a contributor with a token.
    fn add_user(&self, user: &str) {
        let cluster = &self.cluster;
        let (grant, server) = (format!("contributor:{WORKSPACE}"), cluster.members()[0].1);
        let authority = cluster.client_config().with_file_name("tls/ca.pem");
        let create = ["user", "create", "-n", user, "--grant", &grant];
        cluster.command(create).unwrap();
        let said = cluster
            .command(["token", "create", "--user", user])
            .unwrap();
        let mut words = said.split_whitespace();
        let token = words.find(|word| word.starts_with("ty_")).unwrap();
        let directory = cluster.folder().join(user);
        fs::create_dir(&directory).unwrap();
        fs::copy(&authority, directory.join("ca.pem")).unwrap();
        let config = directory.join("config.toml");
        fs::write(
            &config,
            format!("servers = [\"{server}\"]\ntoken = \"{token}\"\n"),
        )
        .unwrap();
        set_mode(&config, 0o600);
    }

    /// Runs `trainyard` as a user.
    fn run(&self, user: &str, arguments: &[&str]) -> Finished {
        let mut command = self.cluster.raw_command().unwrap();
        let config = self.cluster.folder().join(user).join("config.toml");
        command.env("TRAINYARD_CONFIG", config).args(arguments);
        run(command).unwrap()
    }

    /// Submits a job without GPUs, so that it can run beside others.
    fn try_submit(&self, user: &str, name: &str, job: &JobFile) -> Finished {
        let mut job = job.clone();
        if !job.text().contains("resourcesPerNode") {
            job = job.set("resourcesPerNode", json!({"gpus": 0}));
        }
        let file = self.cluster.write_job(name, &job).unwrap();
        let rest = ["-c", CLUSTER, "-n", name, "-f", &file];
        self.run(user, &in_experiment(&["job", "create"], &rest))
    }

    fn submit(&self, user: &str, name: &str, job: &JobFile) {
        self.try_submit(user, name, job).success().unwrap();
    }

    /// Runs a job that must succeed, and returns what it printed.
    fn succeed(&self, user: &str, name: &str, job: &JobFile) -> String {
        self.submit(user, name, job);
        self.printed(name)
    }

    fn printed(&self, name: &str) -> String {
        if self.cluster.wait(name).unwrap() != 0 {
            let errors = self.cluster.log(name, "stderr.txt").unwrap_or_default();
            panic!("{name}: {}\n{errors}", self.error(name));
        }
        self.cluster.log(name, "stdout.txt").unwrap()
    }

    /// Runs a job that must fail, and returns its error.
    fn fail(&self, user: &str, name: &str, job: &JobFile) -> String {
        self.submit(user, name, job);
        assert_ne!(self.cluster.wait(name).unwrap(), 0, "{name}");
        self.error(name)
    }

    fn error(&self, name: &str) -> String {
        self.field(name, "/executionInfo/errors/0/message")
    }

    fn field(&self, name: &str, pointer: &str) -> String {
        let job: Value = self.cluster.show(name).unwrap();
        text(&job, pointer).to_owned()
    }

    /// The job's own directory below a prefix.
    fn directory(&self, prefix: &Path, name: &str) -> PathBuf {
        prefix.join(self.field(name, "/jobOutputDirectoryPathSegment"))
    }

    /// Runs a shell command in a running job.
    fn exec(&self, user: &str, name: &str, command: &str) -> String {
        let rest = ["-n", name, "--wait", "--", "bash", "-c", command];
        let done = self.run(user, &in_experiment(&["job", "exec"], &rest));
        done.success().unwrap()
    }

    fn terminate(&self, name: &str) {
        let terminate = in_experiment(&["job", "terminate"], &["-n", name]);
        self.cluster.command(terminate).unwrap();
        self.cluster.wait(name).unwrap();
    }
}

/// The shell command that gives a host the accounts, and shared mounts as under systemd.
fn prepare_host(cluster: &Cluster) -> String {
    let passwd = fs::read_to_string("/etc/passwd").unwrap() + ACCOUNTS;
    let file = cluster.folder().join("passwd");
    fs::write(&file, passwd).unwrap();
    set_mode(&file, 0o644);
    format!(
        "mount --bind {} /etc/passwd && mount --make-rshared /",
        file.display()
    )
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

fn create_directory(path: &Path, owner: u32, mode: u32) {
    fs::create_dir_all(path).unwrap();
    chown(path, Some(owner), None).unwrap();
    set_mode(path, mode);
}

fn owner_and_mode(path: &Path) -> (u32, u32) {
    let found = path.symlink_metadata().unwrap();
    (found.uid(), found.mode() & 0o7777)
}

/// Every path below a directory, with owner, mode and size.
fn snapshot(directory: &Path) -> String {
    let mut find = std::process::Command::new("find");
    output(find.arg(directory).args(["-printf", "%p %U %m %s\n"])).unwrap()
}
