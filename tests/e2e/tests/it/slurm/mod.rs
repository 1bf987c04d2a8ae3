//! Slurm's commands against real daemons, and the site that these scenarios share.

mod containers;
mod cost;
mod differential;
mod faults;
mod heterogeneous;
mod mpi;
mod outages;
mod queue;
mod requests;
mod sbatch;
mod script;
mod sharing;
mod site;
mod srun;
mod steps;
mod survivors;
mod tools;
mod usage;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use trainyard_e2e::cluster::{Binary, Cluster, Finished, Following, WORKSPACE, binary};
use trainyard_e2e::wait_until;

const COMMANDS: &str =
    "sbatch srun salloc squeue scancel sacct sinfo scontrol sacctmgr sshare seff sstat";
const TIMEOUT: Duration = Duration::from_secs(120);

/// A cluster, and a working directory that its nodes share.
struct Site {
    cluster: Cluster,
    directory: PathBuf,
    path: String,
}

impl Site {
    /// Starts a cluster whose nodes have two GPUs each.
    fn start(nodes: usize) -> Site {
        let cluster = Cluster::builder().nodes(nodes).gpus(2).start().unwrap();
        // A node that joined at feature level 1 is known to run them only when it has reconnected.
        wait_until("all nodes run Slurm jobs", TIMEOUT, || {
            let list = cluster.command(["node", "list", "-o", "json"])?;
            Ok((list.matches("\"runsSlurmJobs\": true").count() == nodes).then_some(()))
        })
        .unwrap();
        Site::on(cluster, nodes)
    }

    fn on(cluster: Cluster, nodes: usize) -> Site {
        cluster.open_workspace(nodes).unwrap();
        let links = cluster.open_folder("slurm-bin").unwrap();
        for name in COMMANDS.split(' ') {
            symlink(binary(Binary::Slurm).unwrap(), links.join(name)).unwrap();
        }
        symlink(binary(Binary::Command).unwrap(), links.join("trainyard")).unwrap();
        Site {
            directory: cluster.open_folder("work").unwrap(),
            path: format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", links.display()),
            cluster,
        }
    }

    /// `bash -c SCRIPT` in the working directory, with the environment of a user's login.
    fn command(&self, script: &str) -> Command {
        let mut bash = Command::new("/bin/bash");
        // Jobs run as another user, who must be able to write in the directories that the script
        // creates.
        bash.args(["-c", &format!("umask 0\n{script}")])
            .current_dir(&self.directory)
            .env_clear()
            .env("PATH", &self.path)
            .env("HOME", &self.directory)
            .env("TRAINYARD_CONFIG", self.cluster.client_config())
            .env("TRAINYARD_WORKSPACE", WORKSPACE);
        bash
    }

    fn background(&self, script: &str) -> Following {
        Following::start(self.command(script)).unwrap()
    }

    /// Runs a script to its end, whatever its status.
    fn attempt(&self, script: &str) -> Finished {
        self.background(script).finish(TIMEOUT).unwrap()
    }

    /// Runs a script that must succeed, and returns its stdout.
    fn run(&self, script: &str) -> String {
        self.attempt(script).success().unwrap()
    }

    /// Submits a bash script, and returns the job's number.
    fn submit(&self, options: &str, body: &str) -> String {
        self.write("job.sh", &format!("#!/bin/bash\n{body}\n"));
        let printed = self.run(&format!("sbatch --parsable {options} job.sh"));
        printed.trim().to_owned()
    }

    /// Waits until a job has left the queue, and returns its `STATE|EXIT:SIGNAL`.
    fn wait(&self, job: &str) -> String {
        let has_left = || self.run(&format!("squeue -h -j {job}")).is_empty();
        self.until(&format!("job {job} has finished"), has_left);
        let row = self.run(&format!("sacct -nXP -j {job} -o State,ExitCode"));
        row.trim().to_owned()
    }

    fn until(&self, what: &str, mut is_true: impl FnMut() -> bool) {
        if let Err(error) = wait_until(what, TIMEOUT, || Ok(is_true().then_some(()))) {
            let state = self.attempt("sacct; tail -n 30 *.out *.err").stdout;
            panic!("{error}\n{state}");
        }
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.directory.join(name), text).unwrap();
    }

    /// The text of a file, or nothing if it does not exist.
    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.directory.join(name)).unwrap_or_default()
    }
}
