//! Tests of the variables, the environment and the files of Slurm tasks.

use trainyard_proto::v1::{JobArrayMember, JobSpec};

use super::*;
use crate::layout::Dirs;
use crate::layout::tests::{assignment, facts, layout, spec};

fn settings(environment: &[&[u8]]) -> SlurmSettings {
    SlurmSettings {
        script: b"#! /usr/bin/env  -S python3 -u \nprint()".to_vec(),
        arguments: vec![b"a b".to_vec()],
        environment: environment.iter().map(|entry| entry.to_vec()).collect(),
        directory: "/home/ada".to_owned(),
        ..SlurmSettings::default()
    }
}

/// Two nodes with two GPUs each.
fn job_of(settings: &SlurmSettings, node_index: u32) -> Assignment {
    let spec = JobSpec {
        slurm_settings: Some(settings.clone().into()),
        display_name: "train".to_owned(),
        ..JobSpec::default()
    };
    let nodes: [(&str, &str, &[u32]); 2] =
        [("n2", "10.0.0.2", &[0, 1]), ("n1", "10.0.0.1", &[0, 1])];
    Assignment {
        number: 10_002,
        ..assignment(&nodes, node_index, spec)
    }
}

fn with<T>(assignment: &Assignment, action: impl FnOnce(Job<'_>) -> T) -> T {
    action(Job {
        assignment,
        layout: &layout(assignment).unwrap(),
        facts: &facts(),
        by_address: false,
        times: Some((100, 160)),
    })
}

/// The environment as the process sees it.
fn merged(task: &SlurmTask, fixed: Environment) -> Environment {
    let entries = task.environment.iter().map(|entry| {
        let entry = String::from_utf8_lossy(entry);
        let (name, value) = entry.split_once('=').unwrap();
        (name.to_owned(), value.to_owned())
    });
    entries.chain(fixed).collect()
}

fn step_of(
    assignment: &Assignment,
    environment: &Environment,
    nodes: &[u32],
    rank: u32,
) -> Environment {
    let entries = environment.iter().map(|(name, it)| format!("{name}={it}"));
    let start = StepStart {
        environment: entries.map(String::into_bytes).collect(),
        ..StepStart::default()
    };
    let step = StepTask {
        name: "step".to_owned(),
        start: &start,
        number: 4,
        task_nodes: nodes,
        rank,
        gpus: Some(&[1]),
        step_gpus: None,
        input: false,
    };
    let (plan, task) = with(assignment, |job| job.step(&step));
    merged(&task, plan.env)
}

/// `expected` has words `NAME=VALUE`, and `NAME` for a variable that is absent.
fn check(environment: &Environment, expected: &str) {
    for word in expected.split_whitespace() {
        let (name, value) = word.split_once('=').unzip();
        let found = environment.get(name.unwrap_or(word));
        assert_eq!(found.map(String::as_str), value, "{word}");
    }
}

#[test]
fn the_script_does_not_reach_the_submitters_tmux_server() {
    let settings = settings(&[b"TMUX=/tmp/s,1,0", b"TMUX_PANE=%1", b"TMUX_TMPDIR=/tmp"]);
    let (task, fixed) = with(&job_of(&settings, 0), |job| job.script(&settings));
    let environment = merged(&task, fixed);
    check(&environment, "TMUX TMUX_PANE");
    assert_eq!(environment["TMUX_TMPDIR"], environment["TMPDIR"]);
}

#[test]
fn a_script_finds_the_gpu_driver_whatever_library_path_it_inherits() {
    let mut facts = facts();
    facts.site.driver_libraries = vec!["/driver".to_owned()];
    for (given, expected) in [("A=1", "/driver"), ("LD_LIBRARY_PATH=/own", "/own:/driver")] {
        let settings = settings(&[given.as_bytes()]);
        let assignment = &job_of(&settings, 0);
        let job = Job {
            assignment,
            layout: &Layout::new(&Dirs::new("/d".into()), assignment, &facts).unwrap(),
            facts: &facts,
            by_address: false,
            times: None,
        };
        let (task, fixed) = job.script(&settings);
        assert_eq!(merged(&task, fixed)["LD_LIBRARY_PATH"], expected);
    }
}

#[test]
fn the_script_gets_the_submitters_bytes_and_only_the_variables_that_apply() {
    let odd: &[u8] = b"ODD=$HOME\n\xff";
    let given: [&[u8]; 6] = [
        odd,
        b"CUDA_VISIBLE_DEVICES=6",
        b"NCCL_SOCKET_IFNAME=ib0",
        b"SLURM_NTASKS=9",
        b"SLURM_UMASK=0007",
        b"PATH=/opt/bin",
    ];
    let settings = settings(&given);
    let (task, fixed) = with(&job_of(&settings, 0), |job| job.script(&settings));
    assert!(task.environment.iter().any(|entry| entry == odd));
    assert_eq!(task.argv[..2], [&b"/usr/bin/env"[..], b"-S python3 -u"]);
    assert_eq!((&task.argv[3][..], task.umask), (&b"a b"[..], 0o007));
    let file = Some(UserPath::from("/home/ada/slurm-10002.out"));
    assert_eq!((&task.files.stdout, &task.files.stderr), (&file, &file));
    check(
        &merged(&task, fixed),
        "SLURM_JOB_ID=10002 SLURM_JOB_NAME=train SLURM_NNODES=2 SLURM_TASKS_PER_NODE=1(x2) SLURM_PROCID=0 SLURM_GPUS_ON_NODE=2
         SLURM_JOB_END_TIME=160 CUDA_VISIBLE_DEVICES=0,1 NCCL_SOCKET_IFNAME=ib0 GLOO_SOCKET_IFNAME=eth0 PATH=/opt/bin
         SLURM_NTASKS SLURM_CPUS_PER_TASK SLURM_STEP_ID SLURM_ARRAY_JOB_ID SLURM_RESTART_COUNT SLURM_UMASK
         RANK WORLD_SIZE MASTER_ADDR OMP_NUM_THREADS PYTHONUNBUFFERED HOME",
    );
}

#[test]
fn a_job_without_a_number_of_tasks_has_as_many_slots_as_fit() {
    for (task_count, cpus_per_task, slots) in [(0, 0, "8(x2)"), (0, 3, "2(x2)"), (3, 0, "2,1")] {
        let settings = SlurmSettings {
            task_count,
            cpus_per_task,
            ..settings(&[])
        };
        let mut assignment = job_of(&settings, 0);
        assignment
            .nodes
            .iter_mut()
            .for_each(|node| node.whole_node = false);
        assignment
            .spec
            .as_mut()
            .unwrap()
            .resources_per_node
            .get_or_insert_default()
            .cpus = 8;
        let variables = with(&assignment, |job| job.client_variables());
        assert_eq!(variables["SLURM_TASKS_PER_NODE"], slots);
    }
}

#[test]
fn an_array_job_that_was_requeued_knows_both() {
    let settings = SlurmSettings {
        array_indexes: "1-9:4".to_owned(),
        tasks_per_node: 2,
        login_environment: true,
        ..settings(&[b"A=1"])
    };
    let mut assignment = job_of(&settings, 0);
    assignment.restart_count = 1;
    let member = JobArrayMember {
        index: 2,
        size: 3,
        ..JobArrayMember::default()
    };
    assignment.array = Some(member);
    let (task, fixed) = with(&assignment, |job| job.script(&settings));
    let file = UserPath::from("/home/ada/slurm-10000_9.out");
    assert_eq!(task.files.stdout, Some(file));
    check(
        &merged(&task, fixed),
        "SLURM_ARRAY_JOB_ID=10000 SLURM_ARRAY_TASK_ID=9 SLURM_ARRAY_TASK_COUNT=3 SLURM_ARRAY_TASK_STEP=4 SLURM_RESTART_COUNT=1
         SLURM_NTASKS=4 SLURM_NTASKS_PER_NODE=2 A=1 HOME=/home/trainyard",
    );
}

#[test]
fn a_task_describes_its_step_and_inherits_no_default_of_another_node() {
    let settings = settings(&[b"A=1"]);
    let (task, fixed) = with(&job_of(&settings, 0), |job| job.script(&settings));
    let mut script = merged(&task, fixed);
    script.insert("SLURM_JOB_NAME".to_owned(), "renamed".to_owned());
    script.insert("NCCL_SOCKET_IFNAME".to_owned(), "mine".to_owned());
    script.insert("AZ_BATCHAI_JOB_TEMP".to_owned(), "/first".to_owned());
    script.insert("PATH".to_owned(), "/first/bin:/bin".to_owned());
    let mut second = job_of(&settings, 1);
    second.interconnect.get_or_insert_default().interface = "eth7".to_owned();
    check(
        &step_of(&second, &script, &[0, 1, 0, 1, 0], 3),
        "SLURM_STEP_ID=4 SLURM_PROCID=3 SLURM_LOCALID=1 SLURM_NODEID=1 SLURM_GTIDS=1,3 SLURM_NTASKS=5 SLURM_TASKS_PER_NODE=3,2 PATH=/bin
         SLURM_JOB_NAME=renamed SLURM_STEP_GPUS=1 CUDA_VISIBLE_DEVICES=1 A=1 GLOO_SOCKET_IFNAME=eth7 NCCL_SOCKET_IFNAME=mine",
    );
    let alone = step_of(&second, &script, &[1], 0);
    check(
        &alone,
        "SLURM_NODEID=0 SLURM_NNODES=1 SLURM_JOB_NUM_NODES=2",
    );
    check(
        &alone,
        "SLURM_STEP_NODELIST=n1 SLURMD_NODENAME=n1 SLURM_NODELIST=n2,n1",
    );
}

#[test]
fn a_step_of_another_toolkit_has_no_slurm_variables() {
    let other = assignment(&[("n1", "10.0.0.1", &[0, 1])], 0, spec());
    let found = step_of(&other, &Environment::new(), &[0], 0);
    assert!(!found.keys().any(|name| name.starts_with("SLURM")));
    check(&found, "HOME=/home/trainyard CUDA_VISIBLE_DEVICES=1");
}
