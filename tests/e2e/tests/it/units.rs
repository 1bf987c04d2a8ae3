//! The units that administrators install, under a real systemd: what they do to the agent never
//! harms a job.

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::json;
use trainyard_e2e::cluster::{Cluster, JobFile, in_experiment};
use trainyard_e2e::wait_until;

const MACHINE: &str = "machine-1";
const UNIT: &str = "trainyard-agent";
const UNITS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/systemd");
const SCOPE: &str = "/sys/fs/cgroup/trainyard.slice/trainyard-jobs.scope";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

fn on_machine(cluster: &mut Cluster, command: &str) -> String {
    let uml = &mut cluster.machine(MACHINE).uml;
    uml.run(command, COMMAND_TIMEOUT).unwrap()
}

/// Jobs that share the machine.
fn one_gpu(command: &str) -> JobFile {
    JobFile::custom(command).set("resourcesPerNode", json!({ "gpus": 1 }))
}

fn attempts(cluster: &Cluster, job: &str) -> usize {
    let job = cluster.show(job).unwrap();
    job["attempts"].as_array().map_or(0, Vec::len)
}

/// One test, since each machine takes its time to boot.
#[test]
fn no_job_is_lost_whatever_is_done_to_the_agents_unit() {
    let builder = Cluster::builder().nodes(0).machines(1).systemd();
    let mut cluster = builder.start().unwrap();
    cluster.open_workspace(1).unwrap();
    // systemd-analyze writes to /tmp, which is read-only here. An overlay keeps the agent's binary
    // visible if the checkout is below /tmp.
    let verify = format!(
        "ln -sf /bin/true /usr/bin/trainyard-scheduler; cp {UNITS}/trainyard-scheduler.service /etc/systemd/system; \
         mkdir /run/tmp-upper /run/tmp-work; \
         unshare --mount sh -c 'mount -t overlay -o lowerdir=/tmp,upperdir=/run/tmp-upper,workdir=/run/tmp-work overlay /tmp && \
         cd /etc/systemd/system && \
         systemd-analyze verify --man=no {UNIT}.service trainyard-scheduler.service' 2>&1"
    );
    assert_eq!(on_machine(&mut cluster, &verify), "");
    let folder = cluster.open_folder("open").unwrap();

    a_job_goes_on_through_restarts_and_while_others_lack_memory(&mut cluster, &folder);
    a_host_that_goes_down_lets_tasks_save_their_state(&mut cluster, &folder);
    a_unit_that_ends_tasks_is_named_and_its_jobs_are_queued_again(&mut cluster, &folder);
}

fn a_job_goes_on_through_restarts_and_while_others_lack_memory(
    cluster: &mut Cluster,
    folder: &Path,
) {
    // A file and no FIFO: the machine has a kernel of its own.
    let done = folder.join("done");
    let command = format!(
        "echo begun $$; until [ -e {} ]; do sleep 0.2; done; echo ended $$",
        done.display()
    );
    cluster.submit("long", &one_gpu(&command)).unwrap();
    let begun = cluster.follow("long").unwrap().wait_line("begun").unwrap();

    let restart = format!("systemctl restart {UNIT}");
    on_machine(cluster, &restart);
    cluster.machine(MACHINE).wait_ready(2).unwrap();
    let stop_and_start =
        format!("systemctl stop {UNIT} && systemctl daemon-reload && systemctl start {UNIT}");
    on_machine(cluster, &stop_and_start);
    cluster.machine(MACHINE).wait_ready(3).unwrap();

    // Without these, a shutdown would stop the scope while the agent is still stopping its tasks.
    let scope = on_machine(
        cluster,
        "systemctl show --property=Before,Delegate trainyard-jobs.scope",
    );
    assert!(
        scope.contains(UNIT) && scope.contains("Delegate=yes"),
        "{scope}"
    );

    // systemd changes the slice, and leaves the limits in the delegated scope alone.
    let limits = format!(
        "systemctl set-property --runtime trainyard.slice CPUWeight=90 && cd {SCOPE} && cat cgroup.subtree_control && ls */pids.max | wc -l"
    );
    assert_eq!(on_machine(cluster, &limits), "cpu memory pids\n2\n");

    // Another job takes all the memory there is. The kernel ends it, and it alone.
    let agent = format!("systemctl show --property=MainPID,Result,NRestarts {UNIT}");
    let before = on_machine(cluster, &agent);
    cluster
        .submit("greedy", &one_gpu("exec tail /dev/zero"))
        .unwrap();
    assert_eq!(cluster.wait("greedy").unwrap(), 137);
    assert_eq!(on_machine(cluster, &agent), before);

    fs::write(&done, "").unwrap();
    assert_eq!(cluster.wait("long").unwrap(), 0);
    assert_eq!(attempts(cluster, "long"), 1);
    let log = cluster.log("long", "stdout.txt").unwrap();
    let ended = begun.replace("begun", "ended");
    assert_eq!(log, format!("{begun}\n{ended}\n"));
}

fn a_host_that_goes_down_lets_tasks_save_their_state(cluster: &mut Cluster, folder: &Path) {
    let saved = folder.join("saved");
    let command = format!(
        "[ ! -e {0} ] || exit 0; trap 'echo >{0}; exit 0' TERM; echo begun; while :; do sleep 0.2; done",
        saved.display()
    );
    cluster.submit("saving", &one_gpu(&command)).unwrap();
    cluster
        .follow("saving")
        .unwrap()
        .wait_line("begun")
        .unwrap();
    // As far as systemd comes before it ends everything: services have stopped, mounts and network
    // are still there.
    on_machine(cluster, "systemctl start shutdown.target");
    assert!(saved.exists());
    let node = cluster.show_node(MACHINE).unwrap();
    assert_eq!(node["stateReason"], "the host shut down", "{node:#}");
    assert_eq!(cluster.show("saving").unwrap()["executionState"], "queued");

    let start = format!("systemctl stop shutdown.target && systemctl start {UNIT}");
    on_machine(cluster, &start);
    assert_eq!(cluster.wait("saving").unwrap(), 0);
    assert_eq!(attempts(cluster, "saving"), 2);
}

fn a_unit_that_ends_tasks_is_named_and_its_jobs_are_queued_again(
    cluster: &mut Cluster,
    folder: &Path,
) {
    let install = format!(
        "cd /etc/systemd/system && sed -n '/^.Service/p; /^ExecStart/p' {UNITS}/{UNIT}.service >{UNIT}.service && \
         systemctl daemon-reload && systemctl restart {UNIT}"
    );
    on_machine(cluster, &install);
    let second = folder.join("second");
    let command = format!(
        "ulimit -l; ulimit -n; [ ! -e {} ] || exit 0; echo begun; while :; do sleep 0.2; done",
        second.display()
    );
    cluster.submit("ended", &one_gpu(&command)).unwrap();
    cluster.follow("ended").unwrap().wait_line("begun").unwrap();
    fs::write(&second, "").unwrap();
    on_machine(cluster, &format!("systemctl restart {UNIT}"));
    assert_eq!(cluster.wait("ended").unwrap(), 0);
    assert_eq!(attempts(cluster, "ended"), 2);
    // The unit sets no limits; the tasks have them all the same.
    let log = cluster.log("ended", "stdout.txt").unwrap();
    assert_eq!(log, "unlimited\n65536\n");

    let lacks = "trainyard-agent.service is missing the line KillMode=process";
    let log = cluster.machine(MACHINE).log_text();
    assert!(log.contains(lacks), "{log}");
    let check = "trainyard-agent check-config --config /etc/trainyard/agent/agent.toml 2>&1";
    let said = on_machine(cluster, check);
    assert!(said.contains(lacks), "{said}");
}

#[test]
fn jobs_outside_the_scope_keep_their_limits_through_an_upgrade() {
    const LOOK: &str = "cd /sys/fs/cgroup$(sed -n s/^0:://p /proc/self/cgroup)/.. && echo $(cat cpu.max) in $(basename $(dirname $PWD))";
    let builder = Cluster::builder().nodes(0).machines(1).systemd();
    let mut cluster = builder.prepare().unwrap();
    // Without systemd-run the agent puts jobs directly into the slice.
    on_machine(&mut cluster, "mv /usr/bin/systemd-run /usr/bin/hidden");
    cluster.scheduler(1).daemon.start().unwrap();
    cluster.scheduler(1).wait_ready().unwrap();
    cluster.machine(MACHINE).start_agent().unwrap();
    cluster.open_workspace(1).unwrap();
    let done = cluster.open_folder("open").unwrap().join("done");
    let limited = |command: &str| {
        JobFile::custom(command).set("resourcesPerNode", json!({"gpus": 1, "cpus": 1}))
    };
    let waiting = format!(
        "{LOOK}; until [ -e {} ]; do sleep 0.2; done; {LOOK}",
        done.display()
    );
    cluster.submit("old", &limited(&waiting)).unwrap();
    let in_slice = "100000 100000 in trainyard.slice\n";
    cluster.follow("old").unwrap().wait_line("slice").unwrap();

    let restart = format!(
        "systemctl stop {UNIT} && mv /usr/bin/hidden /usr/bin/systemd-run && systemctl start {UNIT}"
    );
    on_machine(&mut cluster, &restart);
    cluster.machine(MACHINE).wait_ready(2).unwrap();
    let exec = in_experiment(&["job", "exec"], &["-n", "old", "--", "bash", "-c", LOOK]);
    let seen = wait_until("the job can be entered", COMMAND_TIMEOUT, || {
        Ok(cluster.attempt(exec.clone())?.success().ok())
    });
    assert_eq!(seen.unwrap(), in_slice);
    fs::write(&done, "").unwrap();
    assert_eq!(cluster.wait("old").unwrap(), 0);
    assert_eq!(attempts(&cluster, "old"), 1);
    let log = cluster.log("old", "stdout.txt").unwrap();
    assert_eq!(log, in_slice.repeat(2));

    // A scope that was stopped is started again for the next job.
    on_machine(&mut cluster, "systemctl stop trainyard-jobs.scope");
    cluster.submit("new", &limited(LOOK)).unwrap();
    assert_eq!(cluster.wait("new").unwrap(), 0);
    let log = cluster.log("new", "stdout.txt").unwrap();
    assert_eq!(log, "100000 100000 in trainyard-jobs.scope\n");
    let show = "systemctl show --property=Delegate,ActiveState trainyard-jobs.scope";
    let shown = on_machine(&mut cluster, show);
    assert_eq!(shown, "Delegate=yes\nActiveState=active\n");
}
