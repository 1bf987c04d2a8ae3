//! `srun` and `salloc` as clients: their streams, terminals and signals, and what they survive.

use trainyard_e2e::cluster::Cluster;

use super::{Site, TIMEOUT};

#[test]
fn srun_and_salloc_connect_tasks_to_the_caller() {
    let site = Site::start(2);
    let lines = site.run(
        r#"salloc -Q -N2 bash -c '
            srun -l printf "a\nb" | sort
            seq 100000 | srun sh -c "tail -n1"
            echo x | srun -l --input 1 cat
            srun -r1 sh -c "echo \$SLURM_STEP_NODELIST" | grep -cx "${SLURM_NODELIST#*,}"
            srun yes | head -n1; echo ${PIPESTATUS[0]}
            srun -K sh -c "[ \$SLURM_PROCID = 1 ] && exit 3; exec sleep 300" 2>errors; echo $?
            srun -n1 no-such-program; echo $?
            srun -N3 true; echo $?
            srun -l -o all.txt echo one; sort all.txt
            echo $SLURM_JOB_NAME $SLURM_JOB_ID >job; exit 5'
        echo $?"#,
    );
    let wanted = "0: a|0: b|1: a|1: b|100000|100000|1: x|1|y|141|143|2|1|0: one|1: one|5";
    assert_eq!(lines.lines().collect::<Vec<_>>().join("|"), wanted);
    assert!(
        site.read("errors")
            .contains(": task 1: Exited with exit code 3\n")
    );
    let job = site.read("job");
    assert_eq!(
        site.wait(job.trim().strip_prefix("interactive ").unwrap()),
        "FAILED|5:0"
    );

    let script = "SALLOC_EXCLUSIVE=true salloc -Q -D /usr pwd && srun -Q true && squeue -h -t R";
    assert_eq!(site.run(script), "/usr\n");

    let mut waiting = site.background("exec srun --hold true");
    let line = waiting
        .wait_error_line("queued and waiting for resources")
        .unwrap();
    site.run(&format!("kill -INT {}", waiting.pid()));
    assert_eq!(waiting.finish(TIMEOUT).unwrap().status, 130);
    assert!(
        site.wait(line.split(' ').nth(2).unwrap())
            .starts_with("CANCELLED")
    );

    site.write("terminal.py", include_str!("../../../slurm/terminal.py"));
    site.run("python3 terminal.py");
}

/// Each task copies its input, so one comparison covers both directions.
#[test]
fn nightly_steps_survive_a_killed_leader_and_restarted_agents() {
    let mut site = Site::on(
        Cluster::builder().schedulers(3).nodes(2).start().unwrap(),
        2,
    );
    site.write(
        "task.sh",
        r#"exec 3<&0; trap 'touch $1.signal.$SLURM_PROCID' USR1
        (trap '' USR1; exec cat) <&3 &
        until wait; do :; done"#,
    );
    site.write(
        "copy.sh",
        "count() {
            i=0
            until [ -e stop ]; do
                if [ -e pause ]; then echo $i >>$1.paused; else seq $((i + 1)) $((i + 50)); i=$((i + 50)); fi
                sleep 0.02
            done
        }
        count $1 | tee $1.in | srun -N2 -l sh task.sh $1 >$1.out &
        echo $! >$1.pid; wait $!",
    );
    let job = site.submit("-N2", "bash copy.sh inside");
    let outside = site.background("bash copy.sh outside");
    let copied = |site: &Site, name: &str, rank: u32| -> String {
        let (output, label) = (site.read(&format!("{name}.out")), format!("{rank}: "));
        output
            .split_inclusive('\n')
            .filter_map(|line| line.strip_prefix(&label))
            .collect()
    };
    let tasks = [("inside", 0), ("inside", 1), ("outside", 0), ("outside", 1)];
    let advance = |site: &Site| {
        for (name, rank) in tasks {
            let sent = site.read(&format!("{name}.in")).len();
            site.until("the task copies its input", || {
                copied(site, name, rank).len() > sent
            });
        }
    };
    advance(&site);
    // The client may be connected to any scheduler, so each one is killed in turn.
    let leader = site.cluster.leader().unwrap();
    for id in (0..3).map(|turn| (leader + turn - 1) % 3 + 1) {
        site.cluster.scheduler(id).daemon.kill().unwrap();
        advance(&site);
        site.cluster.scheduler(id).daemon.start().unwrap();
        site.cluster.wait_caught_up(id).unwrap();
    }
    // A crash during a write to its stdin kills a task, so input resumes when the agents are down.
    site.write("pause", "");
    for (name, rank) in tasks {
        site.until("the task has copied all input", || {
            let paused = site.read(&format!("{name}.paused"));
            let last = paused.lines().next();
            last.is_some() && copied(&site, name, rank).lines().last() == last
        });
    }
    for name in ["node-1", "node-2"] {
        site.cluster.node(name).daemon.kill().unwrap();
    }
    site.run("rm pause; kill -USR1 $(cat outside.pid)");
    for name in ["node-1", "node-2"] {
        site.cluster.node(name).daemon.start().unwrap();
    }
    advance(&site);
    let has_signal = |rank| {
        site.directory
            .join(format!("outside.signal.{rank}"))
            .exists()
    };
    site.until("the signal arrives", || has_signal(0) && has_signal(1));
    site.write("stop", "");
    outside.finish(TIMEOUT).unwrap().success().unwrap();
    assert_eq!(site.wait(&job), "COMPLETED|0:0");
    for (name, rank) in tasks {
        assert!(
            copied(&site, name, rank) == site.read(&format!("{name}.in")),
            "rank {rank} {name}"
        );
    }
}

/// The outage lasts longer than a client tries to reach the schedulers.
#[test]
fn nightly_allocations_start_steps_and_finish_after_an_outage_of_the_scheduler() {
    let mut site = Site::start(2);
    let allocations = [("step", "srun true"), ("ends", "true")].map(|(name, last)| {
        let script =
            format!("echo $SLURM_JOB_ID >{name}; until [ -e down ]; do sleep 0.1; done; {last}");
        let salloc = site.background(&format!("salloc sh -c '{script}' 2>{name}.log"));
        site.until("the allocation starts", || !site.read(name).is_empty());
        (name, salloc)
    });
    site.cluster.scheduler(1).daemon.kill().unwrap();
    site.write("down", "");
    site.until("both say that they wait", || {
        ["step.log", "ends.log"]
            .iter()
            .all(|log| site.read(log).contains("still waiting"))
    });
    site.cluster.scheduler(1).daemon.start().unwrap();
    for (name, salloc) in allocations {
        salloc.finish(TIMEOUT).unwrap().success().unwrap();
        assert_eq!(site.wait(site.read(name).trim()), "COMPLETED|0:0");
    }
}

/// The reader pauses for longer than an agent keeps a step without a client.
#[test]
fn nightly_a_step_whose_reader_pauses_survives_a_restart_of_the_agents() {
    let mut site = Site::start(2);
    site.write(
        "slow.sh",
        "set -o pipefail; name=$1; shift
        srun -n1 -N1 \"$@\" sh -c \"touch $name.started; seq 3000000\" | (until [ -e read ]; do sleep 0.2; done; wc -l >$name)",
    );
    let job = site.submit(
        "-N2 -n2",
        "bash slow.sh first & srun -N1 -n1 -r1 --overlap bash slow.sh second --overlap && wait $!",
    );
    let outside = site.background("bash slow.sh outside");
    site.until("the tasks run", || {
        site.run("ls").matches(".started").count() == 3
    });
    std::thread::sleep(std::time::Duration::from_secs(5));
    for node in site.cluster.nodes() {
        node.daemon.kill().unwrap();
        node.daemon.start().unwrap();
    }
    std::thread::sleep(std::time::Duration::from_secs(75));
    site.write("read", "");
    outside.finish(TIMEOUT).unwrap().success().unwrap();
    assert_eq!(site.wait(&job), "COMPLETED|0:0");
    for name in ["first", "second", "outside"] {
        assert_eq!(site.read(name), "3000000\n", "{name}");
    }
}

#[test]
fn a_step_that_writes_to_the_output_file_of_its_job_is_in_the_logs() {
    let site = Site::start(1);
    let step = r#"srun -o $PWD/%j_%t.out -e %j_%t.err sh -c 'echo loss=0.$((SLURM_PROCID + 1)); echo slow >&2'"#;
    let job = site.submit("-n2 -O -o %j_0.out -e %j_0.err --open-mode=append", step);
    assert_eq!(site.wait(&job), "COMPLETED|0:0");
    assert_eq!(site.read(&format!("{job}_0.out")), "loss=0.1\n");
    let logs = site.attempt(&format!("trainyard logs {job}"));
    assert_eq!((&*logs.stdout, &*logs.stderr), ("loss=0.1\n", "slow\n"));
    let shown = site.run(&format!("trainyard job show {job}"));
    assert!(shown.contains("loss 0.1"), "{shown}");
}
