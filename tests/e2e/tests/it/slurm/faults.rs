//! Faults of a node in steps and commands: which node is named, when the job is queued again, and
//! that no data is dropped.

use std::time::Duration;

use serde_json::Value;
use trainyard_e2e::cluster::{Cluster, Timing, text};
use trainyard_e2e::hosts::GpuDriver;
use trainyard_e2e::{output, wait_until};

use super::Site;

/// On the second node of a first attempt, a task notes that it runs and then hangs. So does the
/// task on the first node, without the note.
const HANGS: &str = "[ $TRAINYARD_ATTEMPT = 1 ] || exit 0; [ $TRAINYARD_NODE = node-1 ] || touch runs; exec sleep 1000";
pub(super) const FILL: &str = "cat /dev/zero >data/node-2/filler || true";

impl Site {
    pub(super) fn show(&self, job: &str) -> Value {
        serde_json::from_str(&self.run(&format!("trainyard job show {job} -o json"))).unwrap()
    }

    fn until_exists(&self, name: &str) {
        self.until(name, || self.directory.join(name).exists());
    }

    /// Runs a script on the second host, in the cluster's directory.
    pub(super) fn on_second_host(&mut self, script: &str) {
        let directory = self.cluster.folder().to_owned();
        let mut command = self.cluster.node("node-2").host.command("/bin/sh");
        let script = format!("cd \"$0\"; {script}");
        output(command.args(["-ec", &script]).arg(directory)).unwrap();
    }

    /// Waits for the end of the first attempt, and returns its cause and the code and the node of
    /// its error.
    fn first_failure(&self, job: &str) -> String {
        let cause = |job: &Value| text(job, "/attempts/0/cause").to_owned();
        self.until("the attempt has ended", || {
            !cause(&self.show(job)).is_empty()
        });
        let job = self.show(job);
        let error = &job["attempts"][0]["errors"][0];
        let (code, node) = (text(error, "/code"), detail(error, "node"));
        format!("{} {code} {node}", cause(&job))
    }
}

fn detail<'a>(error: &'a Value, name: &str) -> &'a str {
    let mut details = error["details"].as_array().into_iter().flatten();
    let found = details.find(|detail| detail["name"] == name);
    found.map_or("", |detail| text(detail, "/value"))
}

/// A job that is reported as running has its earlier nodes blamed.
#[test]
fn a_script_that_cannot_start_is_never_running_and_blames_no_node() {
    let site = Site::start(2);
    // The job waits for its input, and then fails on its working directory.
    site.run("mkfifo input; mkdir work");
    let job = site.submit(
        &format!("-D work -o /dev/null -i {}/input", site.directory.display()),
        "true",
    );
    let launched = format!("trainyard job logs -n {job} --file execution.log | grep -q launched");
    site.until("the script's process exists", || {
        site.attempt(&launched).success().is_ok()
    });
    // Reports of a running attempt are sent with a delay.
    std::thread::sleep(Duration::from_secs(2));
    site.run("rmdir work; : >input");
    assert_eq!(site.wait(&job), "FAILED|1:0");
    let job = site.show(&job);
    let attempts = job["attempts"].as_array().unwrap();
    assert_eq!(attempts.len(), 2, "{job:#}");
    for attempt in attempts {
        assert_eq!(text(attempt, "/errors/0/code"), "LaunchError", "{job:#}");
        assert_eq!(text(attempt, "/cause"), "user", "{job:#}");
        assert!(attempt.get("launchTime").is_none(), "{job:#}");
    }
}

#[test]
fn a_failed_job_names_its_first_failed_task_and_a_lost_task_requeues_it() {
    let mut site = Site::start(2);
    let fails = "[ $SLURM_PROCID != 3 ] || exit 7; exec sleep 1000";
    let options = "-N2 -n4 --gpus-per-node=2";
    let job = site.submit(
        options,
        &format!("srun -K --gpus-per-task=1 sh -c '{fails}'"),
    );
    assert_eq!(site.first_failure(&job), "user JobFailed nodes/node-2");
    let error = &site.show(&job)["executionInfo"]["errors"][0];
    assert_eq!([detail(error, "rank"), detail(error, "gpus")], ["3", "1"]);

    let job = site.submit("-N2", "trainyard-run node-2 exit 7");
    assert_eq!(site.first_failure(&job), "user JobFailed nodes/node-2");
    // A step that was survived, and a program that exists nowhere.
    let job = site.submit("-N2", "srun -N1 -n1 -r1 false; srun true; exit 3");
    assert_eq!(site.first_failure(&job), "user JobFailed nodes/node-1");
    let job = site.submit("-N2", "srun -K no-such-program");
    assert!(site.first_failure(&job).starts_with("user JobFailed"));
    assert!(site.wait(&job).starts_with("FAILED"));
    // Only the second task's output file cannot be opened.
    let job = site.submit("-N2", "mkdir out.1; srun -o out.%t true");
    assert_eq!(site.first_failure(&job), "user JobFailed nodes/node-2");

    let note = "echo $PPID >shim.new; mv shim.new shim";
    let task = HANGS.replace("touch runs", &format!("{{ {note}; }}"));
    for (start, rest, attempts) in [
        ("srun sh -c", "", 2),
        ("trainyard-run node-2 cd $PWD ';'", "", 2),
        ("srun sh -c", "|| true", 1),
    ] {
        let job = site.submit("-N2", &format!("{start} '{task}' {rest}"));
        site.until_exists("shim");
        let is_running = || site.show(&job)["attempts"][0]["nodes"][1]["status"]["standby"] == true;
        site.until("the second node is shown as running", is_running);
        assert!(
            site.run(&format!("trainyard job show {job}"))
                .contains("node-2: running")
        );
        let mut host = site.cluster.node("node-2").host.command("/bin/kill");
        output(host.args(["-KILL", site.read("shim").trim()])).unwrap();
        assert_eq!(site.wait(&job), "COMPLETED|0:0");
        assert_eq!(
            site.show(&job)["attempts"].as_array().unwrap().len(),
            attempts
        );
        if attempts > 1 {
            assert_eq!(site.first_failure(&job), "platform TaskLost nodes/node-2");
        }
        site.run("rm shim");
    }
}

#[test]
fn nightly_a_step_whose_agent_is_down_past_its_lease_requeues_the_job() {
    let timing = Timing {
        fence_ms: 60_000,
        ..Timing::short_lease()
    };
    let lease = Duration::from_millis(timing.lease_ms);
    let mut site = Site::on(
        Cluster::builder().nodes(2).timing(timing).start().unwrap(),
        2,
    );
    let job = site.submit("-N2", &format!("srun sh -c '{HANGS}'"));
    site.until_exists("runs");
    site.cluster.node("node-2").daemon.kill().unwrap();
    std::thread::sleep(lease + Duration::from_secs(2));
    site.cluster.node("node-2").daemon.start().unwrap();
    assert_eq!(site.first_failure(&job), "node NodeLost nodes/node-2");
    assert_eq!(site.wait(&job), "COMPLETED|0:0");
}

#[test]
fn nightly_a_lost_gpu_on_a_node_without_a_task_stops_the_job() {
    let mut cluster = Cluster::builder()
        .nodes(2)
        .gpus_of_driver()
        .prepare()
        .unwrap();
    let drivers = ["node-1", "node-2"].map(|node| {
        let directory = cluster.folder().join(format!("driver-{node}"));
        let driver = GpuDriver::install(&cluster.node(node).host, &directory).unwrap();
        driver.says("count 1\n").unwrap();
        driver
    });
    start_daemons(&mut cluster);
    let site = Site::on(cluster, 2);
    let script = format!("trainyard-run node-2 cd $PWD ';' '{HANGS}'");
    let job = site.submit("-N2 --gpus-per-node=1", &script);
    site.until_exists("runs");
    drivers[1].says("count 1\nlost 0\n").unwrap();
    assert_eq!(site.first_failure(&job), "gpu JobFailed nodes/node-2");
    assert_eq!(text(&site.show(&job), "/executionState"), "queued");
}

pub(super) fn start_daemons(cluster: &mut Cluster) {
    cluster.scheduler(1).daemon.start().unwrap();
    for node in cluster.nodes() {
        node.daemon.start().unwrap();
    }
    cluster.wait_ready().unwrap();
}

/// Two nodes. The second has a small disk of its own, which [`FILL`] fills.
fn site_with_small_disk() -> Site {
    let mut cluster = Cluster::builder().nodes(2).prepare().unwrap();
    let data = cluster.open_folder("data/node-2").unwrap();
    let mut mount = cluster.node("node-2").host.command("/bin/mount");
    output(
        mount
            .args(["-t", "tmpfs", "-o", "size=400m,mode=755", "none"])
            .arg(data),
    )
    .unwrap();
    start_daemons(&mut cluster);
    Site::on(cluster, 2)
}

#[test]
fn a_script_that_prints_on_a_full_disk_gets_a_mark_and_a_warning() {
    let mut site = site_with_small_disk();
    let script = "wait_for() { until [ -e $1 ]; do sleep .1; done; }
        touch runs; wait_for full; seq 100000; wait_for freed; echo last";
    let job = site.submit("-w node-2 -o job.out", script);
    site.until_exists("runs");
    site.on_second_host(FILL);
    site.write("full", "");
    site.until("the script has printed", || {
        site.read("job.out").ends_with("100000\n")
    });
    site.until("the node reports its disk", || {
        site.run("trainyard node show -n node-2")
            .contains("is full")
    });
    site.on_second_host("rm data/node-2/filler");
    site.write("freed", "");
    assert_eq!(site.wait(&job), "COMPLETED|0:0");
    assert_eq!(site.read("job.out").lines().count(), 100_001);
    for options in ["", "--file stdout.txt"] {
        let log = site.run(&format!("trainyard job logs -n {job} {options} 2>&1"));
        let expected = [
            "output is missing here",
            "\nlast\n",
            "trainyard: DiskFull: ",
        ];
        assert!(expected.iter().all(|text| log.contains(text)), "{log}");
    }
}

#[test]
fn nightly_data_of_steps_and_commands_waits_for_a_full_disk() {
    let mut site = site_with_small_disk();
    let script = r#"
        wait_for() { echo "cd $PWD; touch $1; until [ -e full ]; do sleep .1; done"; }
        srun -N1 -n1 -r1 sh -c "$(wait_for step); seq 200000" </dev/null >step.rows &
        trainyard-run -n node-2 "$(wait_for command); seq 200000" >command.rows &
        trainyard-run -n node-2 "$(wait_for background); sleep 1000 & seq 2000" >background.rows &
        { until [ -e full ]; do sleep .1; done; seq 200000; } | srun -N1 -n1 -r1 sh -c "touch input; cat >input.rows" &
        for _ in 1 2 3 4; do wait -n || exit; done
        # Without room for its last output, a task fails.
        [ $TRAINYARD_ATTEMPT = 2 ] || srun -N1 -n1 -r1 sh -c "touch last; until [ -e again ]; do sleep .1; done; seq 2000""#;
    let job = site.submit("-N2 -n2 -o job.out --open-mode=append", script);
    for name in ["step", "command", "background", "input"] {
        site.until_exists(name);
    }
    site.on_second_host(FILL);
    site.write("full", "");
    std::thread::sleep(Duration::from_secs(3));
    site.on_second_host("rm data/node-2/filler");
    site.until_exists("last");
    let rows = |count: u32| {
        (1..=count)
            .map(|row| format!("{row}\n"))
            .collect::<String>()
    };
    for (name, count) in [
        ("step", 200_000),
        ("command", 200_000),
        ("background", 2_000),
        ("input", 200_000),
    ] {
        assert!(site.read(&format!("{name}.rows")) == rows(count), "{name}");
    }

    site.on_second_host(FILL);
    site.write("again", "");
    assert_eq!(site.first_failure(&job), "node NodeError nodes/node-2");
    assert!(site.read("job.out").contains("its output is incomplete"));
    let log = site.run(&format!("trainyard job logs -n {job} --attempt 1 2>&1"));
    assert!(log.contains("trainyard: DiskFull: "), "{log}");
}

#[test]
fn nightly_a_step_that_cannot_reach_a_node_says_so_and_requeues_the_job() {
    let mut site = Site::start(2);
    let first = site.cluster.node("node-1").host.address();
    let second = &site.cluster.node("node-2").host;
    second.lose_from(&[first]).unwrap();
    let job = site.submit("-N2 -o job.out", "trainyard-run node-2 true & srun true");
    let says = |command: &str| site.run(command).contains("cannot reach nodes/node-2");
    site.until("the job explains its wait", || {
        says(&format!("trainyard job explain {job}"))
    });
    assert!(says(&format!("trainyard job show {job}")));
    assert!(says(&format!(
        "trainyard job logs {job} --file execution-node-1.log"
    )));
    for client in ["srun", "trainyard-run"] {
        let warning = format!("{client}: warning: cannot reach node-2");
        site.until(&warning, || site.read("job.out").contains(&warning));
    }
    wait_until("the node is given up", Duration::from_secs(400), || {
        std::thread::sleep(Duration::from_secs(2));
        Ok(site.show(&job)["attempts"][0].get("outcome").map(drop))
    })
    .unwrap();
    site.cluster.node("node-2").host.lose_nothing().unwrap();
    assert_eq!(site.first_failure(&job), "node NodeError nodes/node-2");
    assert_eq!(site.wait(&job), "COMPLETED|0:0");
}
