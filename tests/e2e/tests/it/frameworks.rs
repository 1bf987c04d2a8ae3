//! Every launcher with the real framework where it can be had, on several hosts and without SSH.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};
use trainyard_e2e::cluster::{Cluster, Gate, JobFile, Timing, text};
use trainyard_e2e::wait_until;

pub(crate) const TRAINING_TIMEOUT: Duration = Duration::from_secs(180);
/// Debian's mpi4py belongs to Debian's Python.
const PYTHON: &str = "/usr/bin/python3";

pub(crate) fn data(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../data/frameworks")
        .join(name)
}

/// A cluster with a directory of programs that every task may read.
pub(crate) fn open(nodes: usize) -> (Cluster, PathBuf) {
    let cluster = Cluster::builder().nodes(nodes).start().unwrap();
    cluster.open_workspace(nodes).unwrap();
    let folder = cluster.open_folder("programs").unwrap();
    (cluster, folder)
}

/// Runs a job to its end and returns its status and the lines of a file, sorted: ranks write in any
/// order.
pub(crate) fn run(cluster: &Cluster, name: &str, job: &JobFile, file: &str) -> (i32, Vec<String>) {
    cluster.submit(name, job).unwrap();
    let status = cluster.wait(name).unwrap();
    let said = cluster.log(name, file).unwrap_or_default();
    let mut lines: Vec<String> = said.lines().map(str::to_owned).collect();
    lines.sort();
    (status, lines)
}

/// What there is to say of a job that did not do what it should.
pub(crate) fn story(cluster: &Cluster, name: &str) -> String {
    let job = cluster.show(name).unwrap();
    let errors = job["executionInfo"]["errors"].to_string();
    let nodes = job["attempts"][0]["nodes"].as_array().unwrap().clone();
    let files = nodes.iter().flat_map(|node| {
        node["status"]["files"]
            .as_array()
            .cloned()
            .unwrap_or_default()
    });
    let texts: Vec<String> = files
        .filter_map(|file| {
            let file = file.as_str()?.to_owned();
            Some(format!("--- {file}\n{}", cluster.log(name, &file).ok()?))
        })
        .collect();
    format!("{errors}\n{}", texts.join("\n"))
}

pub(crate) fn variables(pairs: &[(&str, &str)]) -> Value {
    pairs
        .iter()
        .map(|(name, value)| json!({"name": name, "value": value}))
        .collect()
}

#[test]
fn ranks_of_open_mpi_and_mpich_meet_on_three_hosts() {
    let (cluster, folder) = open(3);
    for flavour in ["openmpi", "mpich"] {
        // Debian calls Open MPI's program mpirun: a directory first on the PATH chooses.
        let bin = folder.join(flavour);
        std::fs::create_dir(&bin).unwrap();
        let mpirun = bin.join("mpirun");
        let script = format!("#!/bin/sh\nexec mpirun.{flavour} \"$@\"\n");
        std::fs::write(&mpirun, script).unwrap();
        std::fs::set_permissions(&mpirun, Permissions::from_mode(0o755)).unwrap();
        let program = bin.join("allreduce");
        let compiled = Command::new(format!("mpicc.{flavour}"))
            .arg(data("allreduce.c"))
            .arg("-o")
            .arg(&program)
            .status()
            .unwrap();
        assert!(compiled.success());
        let settings = json!({"commandLine": program, "processCount": 5});
        let path = format!("{}:$PATH", bin.display());
        let job = JobFile::of("customMpiSettings", settings).nodes(3).set(
            "environmentVariables",
            variables(&[("PATH", &path), ("GREETING", "hello from $TRAINYARD_NODE")]),
        );
        let (status, lines) = run(&cluster, flavour, &job, "stdout.txt");
        let rank = |rank: usize, node: usize| {
            format!(
                "rank {rank} of 5 on node-{node}: sum 15, index {rank}, greeting hello from node-{node}"
            )
        };
        let expected = [rank(0, 1), rank(1, 1), rank(2, 2), rank(3, 2), rank(4, 3)];
        assert_eq!(
            (status, lines),
            (0, expected.to_vec()),
            "{}",
            story(&cluster, flavour)
        );
        let log = cluster.log(flavour, "execution-node-1.log").unwrap();
        assert!(log.contains(&format!("mpirun is from {flavour}")), "{log}");
    }

    // Two runs of Open MPI with one session directory can fail each other: on each node it lies in
    // the job's own.
    let command = "s=$(realpath $OMPI_MCA_orte_top_session_dir); echo ${s#$AZ_BATCHAI_JOB_TEMP/}";
    let job = JobFile::of("customMpiSettings", json!({"commandLine": command})).nodes(3);
    let (status, lines) = run(&cluster, "sessions", &job, "stdout.txt");
    let own = |line: &String| line.starts_with("tmp/ompi.");
    assert!(
        status == 0 && lines.len() == 3 && lines.iter().all(own),
        "{}",
        story(&cluster, "sessions")
    );

    // Open MPI forwards the first node's `OMPI_*` variables to all ranks, which must see their own
    // node's value instead.
    let settings = json!({"commandLine": "echo $OMPI_MCA_example"});
    let job = JobFile::of("customMpiSettings", settings).nodes(3).set(
        "environmentVariables",
        variables(&[("OMPI_MCA_example", "$TRAINYARD_NODE")]),
    );
    let (_, lines) = run(&cluster, "parameter", &job, "stdout.txt");
    assert_eq!(lines, ["node-1", "node-2", "node-3"]);

    // What fails in one rank is the job's failure, with that status; nothing is left on the other
    // hosts.
    let settings =
        json!({"commandLine": "[ $TRAINYARD_NODE != node-3 ] && exec sleep 1000; exit 7"});
    let failing = JobFile::of("customMpiSettings", settings).nodes(3);
    let (status, _) = run(&cluster, "failing", &failing, "stdout.txt");
    assert_eq!(status, 7, "{}", story(&cluster, "failing"));
    let look = JobFile::custom("trainyard-run --all 'cat /proc/[0-9]*/comm'").nodes(3);
    let (status, lines) = run(&cluster, "look", &look, "stdout.txt");
    assert_eq!(status, 0);
    assert!(!lines.iter().any(|line| line == "orted"), "{lines:?}");
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_ranks_of_open_mpi_5_meet_on_one_host_and_on_three() {
    let (cluster, folder) = open(3);
    let bin = Path::new(&interpreter("open-mpi-5")).with_file_name("");
    let program = folder.join("allreduce");
    let mut compile = Command::new(bin.join("mpicc"));
    compile.env("OMPI_CC", "cc").arg(data("allreduce.c"));
    trainyard_e2e::output(compile.arg("-o").arg(&program)).unwrap();
    let path = format!("{}:$PATH", bin.display());
    let command = format!(
        "ompi_info --version | grep -q v5.0.7 && {}",
        program.display()
    );
    for (nodes, ranks_on_first) in [(1, 5), (3, 2)] {
        let name = format!("on-{nodes}");
        let settings = json!({"commandLine": command, "processCount": 5});
        let job = JobFile::of("customMpiSettings", settings)
            .nodes(nodes)
            .set("environmentVariables", variables(&[("PATH", &path)]));
        let (status, lines) = run(&cluster, &name, &job, "stdout.txt");
        let count = |text| lines.iter().filter(|line| line.contains(text)).count();
        assert_eq!(
            (status, count("sum 15"), count("on node-1")),
            (0, 5, ranks_on_first),
            "{}",
            story(&cluster, &name)
        );
    }
}

#[test]
fn a_job_runs_commands_on_its_nodes_without_ssh() {
    let (cluster, _) = open(2);
    let command = "trainyard-run --all 'echo $TRAINYARD_NODE is $(hostname) as $(id -un)'; \
        trainyard-run node-2 'echo to stderr >&2; exit 5'; echo status $?; \
        other=${AZ_BATCH_HOST_LIST#*,}; ssh -o BatchMode=yes $other echo ssh reached '$TRAINYARD_NODE'; \
        trainyard-run 10.1.2.3 true; echo status $?";
    let job = JobFile::custom(command).nodes(2);
    let (status, lines) = run(&cluster, "calls", &job, "stdout.txt");
    let expected = [
        "node-1 is node-1 as nobody",
        "node-2 is node-2 as nobody",
        "ssh reached node-2",
        "status 255",
        "status 5",
    ];
    assert_eq!(
        (status, lines),
        (0, expected.map(str::to_owned).to_vec()),
        "{}",
        story(&cluster, "calls")
    );
    let errors = cluster.log("calls", "stderr.txt").unwrap();
    assert!(errors.contains("to stderr\n"), "{errors}");
    assert!(
        errors.contains("10.1.2.3 is not a node of this job; its nodes are "),
        "{errors}"
    );

    // Files go through ssh as everywhere: more than any pipe holds, a reader that has enough,
    // nothing at all.
    let command = "other=${AZ_BATCH_HOST_LIST#*,}; head -c 3000000 /dev/urandom >big; \
        [ \"$(md5sum <big)\" = \"$(ssh $other md5sum <big)\" ] && echo all came; \
        yes | ssh $other head -n 1; \
        : | ssh $other 'cat; cat /dev/stdin; echo nothing came'; \
        echo here | trainyard-run node-1 cat; \
        printf 'one\\ntwo\\n' | while read -r word; do ssh -n $other \"cat; echo $word\"; done";
    let job = JobFile::custom(command).nodes(2);
    let (status, lines) = run(&cluster, "pipes", &job, "stdout.txt");
    let expected = ["all came", "here", "nothing came", "one", "two", "y"];
    assert_eq!(
        (status, lines),
        (0, expected.map(str::to_owned).to_vec()),
        "{}",
        story(&cluster, "pipes")
    );

    // A command ends with its caller, also when it does not read what that sends.
    let command = "yes | timeout 3 trainyard-run node-2 'exec sleep 987'; \
        while trainyard-run -n node-2 'grep -aqs sleep.98[7] /proc/[0-9]*/cmdline'; do sleep 0.2; done; echo ended";
    let job = JobFile::custom(command).nodes(2);
    let (status, lines) = run(&cluster, "left", &job, "stdout.txt");
    assert_eq!((status, lines), (0, vec!["ended".to_owned()]));

    // What a command leaves in the background keeps running, whatever its exit status, and ends
    // with the job.
    let command = "trainyard-run node-2 'setsid sleep 876 & echo started; exit 4'; echo status $?; \
        trainyard-run node-2 'sleep 0.5; grep -aqs sleep.87[6] /proc/[0-9]*/cmdline && echo running'";
    let job = JobFile::custom(command).nodes(2);
    let (status, lines) = run(&cluster, "daemon", &job, "stdout.txt");
    let expected = ["running", "started", "status 4"].map(str::to_owned);
    assert_eq!((status, lines), (0, expected.to_vec()));
    let command = "trainyard-run node-2 '! grep -aqs sleep.87[6] /proc/[0-9]*/cmdline'";
    let job = JobFile::custom(command).nodes(2);
    assert_eq!(run(&cluster, "no-daemon", &job, "stdout.txt").0, 0);

    // A loop that went wrong must not fill a node with processes.
    let command = "for i in $(seq 257); do trainyard-run node-2 'exec sleep 1000' & done 2>&1 | \
                   grep --max-count 1 --only-matching 'is already running'";
    let job = JobFile::custom(command).nodes(2);
    let (status, lines) = run(&cluster, "flood", &job, "stdout.txt");
    assert_eq!(
        (status, lines.as_slice()),
        (0, &["is already running".to_owned()][..])
    );
}

#[test]
fn python_toolkits_run_under_mpirun() {
    let (cluster, _) = open(2);
    let script = data("allreduce.py").canonicalize().unwrap();
    for (settings, tool) in [
        ("horovodSettings", "horovod"),
        ("chainerSettings", "chainer"),
    ] {
        let value = json!({
            "pythonScriptFilePath": script,
            "pythonInterpreterPath": PYTHON,
            "commandLineArgs": "--node $TRAINYARD_NODE 'two words'",
        });
        let job = JobFile::of(settings, value).nodes(2);
        let (status, lines) = run(&cluster, tool, &job, "stdout.txt");
        let expected = [1, 2].map(|node| {
            let rank = node - 1;
            format!("rank {rank} of 2 on node-{node}: sum 3 ['--node', 'node-{node}', 'two words']")
        });
        assert_eq!(
            (status, lines),
            (0, expected.to_vec()),
            "{}",
            story(&cluster, tool)
        );
        assert_eq!(text(&cluster.show(tool).unwrap(), "/toolType"), tool);
    }
    let absent = json!({"commandLine": "true"});
    let job = JobFile::of("customMpiSettings", absent).nodes(2).set(
        "environmentVariables",
        variables(&[("PATH", "/bin-of-nothing")]),
    );
    let (status, _) = run(&cluster, "absent", &job, "stdout.txt");
    assert_ne!(status, 0);
    let job = cluster.show("absent").unwrap();
    let message = text(&job, "/executionInfo/errors/0/message");
    assert!(
        message.contains("there is no mpirun on the job's PATH"),
        "{job:#}"
    );
}

/// A job that must fail, with the first error that its user sees.
fn fail(cluster: &Cluster, name: &str, job: &JobFile) -> (i32, String) {
    let (status, _) = run(cluster, name, job, "stdout.txt");
    let job = cluster.show(name).unwrap();
    let error = text(&job, "/executionInfo/errors/0/message").to_owned();
    (status, error)
}

#[test]
fn the_first_cause_is_what_the_user_is_told() {
    let (cluster, folder) = open(2);
    let script = folder.join("wait.py");
    let lines =
        "import os, sys, time\nsys.exit(3) if os.environ['RANK'] == '1' else time.sleep(1000)\n";
    std::fs::write(&script, lines).unwrap();
    // One rank fails while the other waits for it; the other ends at once, and is not the cause.
    let settings = json!({"pythonScriptFilePath": script, "communicationBackend": "gloo"});
    let job = JobFile::of("pyTorchSettings", settings).nodes(2);
    let (status, error) = fail(&cluster, "waits", &job);
    assert_eq!(status, 3, "{error}");
    assert!(
        error.contains("rank-1 exited with status 3") && error.contains("node-2"),
        "{error}"
    );

    for (name, script, interpreter, words) in [
        (
            "script",
            "/no/such/train.py",
            PYTHON,
            "horovodSettings.pythonScriptFilePath: /no/such/train.py does not exist",
        ),
        (
            "interpreter",
            script.to_str().unwrap(),
            "/no/python",
            "horovodSettings.pythonInterpreterPath: there is no program `/no/python`",
        ),
    ] {
        let settings =
            json!({"pythonScriptFilePath": script, "pythonInterpreterPath": interpreter});
        let job = JobFile::of("horovodSettings", settings).nodes(2);
        let (status, error) = fail(&cluster, name, &job);
        assert_ne!(status, 0);
        assert!(error.contains(words), "{error}");
    }

    // A parameter server that fails takes the job with it, though only workers count for its end.
    let server = folder.join("server.py");
    let lines = "import os, sys, time\n\
                 sys.exit(4) if os.environ['AZ_BATCHAI_TASK_TYPE'] == 'ps' else time.sleep(1000)\n";
    std::fs::write(&server, lines).unwrap();
    let job = JobFile::of(
        "tensorFlowSettings",
        json!({"pythonScriptFilePath": server}),
    )
    .nodes(2);
    let (status, error) = fail(&cluster, "server", &job);
    assert_eq!(status, 4, "{error}");
    assert!(error.contains("ps-0 exited with status 4"), "{error}");
}

/// A job of torchrun that takes between `fewest` and `most` nodes, and the directory in which its
/// processes say where they are.
struct Elastic {
    places: PathBuf,
    most: u32,
}

impl Elastic {
    fn submit(cluster: &Cluster, fewest: u32, most: u32) -> Elastic {
        let places = cluster.open_folder("places").unwrap();
        let settings = json!({
            "pythonScriptFilePath": data("elastic.py").canonicalize().unwrap(),
            "pythonInterpreterPath": PYTHON,
            "commandLineArgs": format!("{} {most}", places.display()),
            "nprocPerNode": 1,
            "rendezvousBackend": "c10d",
            "minNodes": fewest,
            "maxRestarts": 10,
        });
        // So long torchrun waits for more nodes once it has the fewest.
        let patience = variables(&[("PET_RDZV_CONF", "last_call_timeout=3")]);
        let job = JobFile::of("torchrunSettings", settings)
            .nodes(most)
            .set("environmentVariables", patience);
        cluster.submit("elastic", &job).unwrap();
        Elastic { places, most }
    }

    /// Waits until these nodes train together, and forgets it.
    fn wait(&self, cluster: &Cluster, nodes: &[&str]) {
        let names = nodes
            .iter()
            .map(|node| format!("{node} of {}", nodes.len()));
        let files: Vec<PathBuf> = names.map(|name| self.places.join(name)).collect();
        let what = format!("{nodes:?} train together");
        let waited = wait_until(&what, TRAINING_TIMEOUT, || {
            Ok(files.iter().all(|file| file.exists()).then_some(()))
        });
        waited.unwrap_or_else(|error| panic!("{error}\n{}", story(cluster, "elastic")));
        for file in files {
            std::fs::remove_file(file).unwrap();
        }
    }

    /// Lets it end, and gives the nodes of its only attempt.
    fn end(self, cluster: &Cluster) -> Vec<String> {
        std::fs::write(self.places.join("enough"), "").unwrap();
        let status = cluster.wait("elastic").unwrap();
        assert_eq!(status, 0, "{}", story(cluster, "elastic"));
        let job = cluster.show("elastic").unwrap();
        let attempts = job["attempts"].as_array().unwrap();
        assert_eq!(attempts.len(), 1, "{job:#}");
        let nodes = attempts[0]["nodes"].as_array().unwrap();
        assert_eq!(nodes.len(), self.most as usize);
        nodes
            .iter()
            .map(|node| text(node, "/node").to_owned())
            .collect()
    }
}

#[test]
fn torchrun_goes_on_when_a_node_dies_and_is_replaced() {
    let mut cluster = Cluster::builder()
        .nodes(4)
        .timing(Timing::short_lease())
        .start()
        .unwrap();
    cluster.open_workspace(4).unwrap();
    let job = Elastic::submit(&cluster, 2, 3);
    job.wait(&cluster, &["node-1", "node-2", "node-3"]);
    cluster.node("node-2").kill_all().unwrap();
    job.wait(&cluster, &["node-1", "node-4", "node-3"]);
    assert_eq!(
        job.end(&cluster),
        ["nodes/node-1", "nodes/node-4", "nodes/node-3"]
    );
}

#[test]
fn torchrun_begins_with_the_nodes_that_are_free_and_takes_others_as_they_come() {
    let mut cluster = Cluster::builder()
        .nodes(2)
        .timing(Timing::short_lease())
        .start()
        .unwrap();
    cluster.open_workspace(2).unwrap();
    let open = cluster.open_folder("open").unwrap();
    let gate = Gate::new(&open, "gate").unwrap();
    let busy = JobFile::custom(&gate.wait_command());
    cluster.submit("busy", &busy).unwrap();
    let job = Elastic::submit(&cluster, 1, 2);
    job.wait(&cluster, &["node-2"]);
    gate.open().unwrap();
    job.wait(&cluster, &["node-2", "node-1"]);

    // One that is lost and comes back takes its own place.
    cluster.node("node-1").kill_all().unwrap();
    job.wait(&cluster, &["node-2"]);
    cluster.node("node-1").daemon.start().unwrap();
    job.wait(&cluster, &["node-2", "node-1"]);
    assert_eq!(job.end(&cluster), ["nodes/node-2", "nodes/node-1"]);
}

/// The interpreter of a framework that `tests/setup/frameworks` installed.
pub(crate) fn interpreter(framework: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let target = root.join("target/frameworks").canonicalize().unwrap();
    target.join(framework).join("bin/python")
}

/// Runs a script of `data/frameworks` on two nodes.
fn train(
    cluster: &Cluster,
    name: &str,
    (framework, script): (&str, &str),
    (settings, mut value): (&str, Value),
    environment: &[(&str, &str)],
) {
    value["pythonScriptFilePath"] = json!(data(script).canonicalize().unwrap());
    value["pythonInterpreterPath"] = json!(interpreter(framework));
    let job = JobFile::of(settings, value)
        .nodes(2)
        .set("environmentVariables", variables(environment));
    let (status, _) = run(cluster, name, &job, "stdout.txt");
    assert_eq!(status, 0, "{}", story(cluster, name));
}

#[test]
#[ignore = "needs tests/setup/frameworks"]
fn tensorflow_trains_with_mirrors_and_with_parameter_servers() {
    let (cluster, _) = open(2);
    let mirrored = ("tensorflow", "tf_mirrored.py");
    let counts = json!({"parameterServerCount": 0, "evaluator": true});
    train(
        &cluster,
        "mirrored",
        mirrored,
        ("tensorFlowSettings", counts),
        &[],
    );
    for worker in [0, 1] {
        let said = cluster
            .log("mirrored", &format!("stdout-wk-{worker}.txt"))
            .unwrap();
        assert_eq!(said, format!("worker {worker} of 2: sum 3\n"));
    }

    let said = cluster.log("mirrored", "stdout-ev-0.txt").unwrap();
    assert_eq!(said, "waits for checkpoints\n");

    let servers = ("tensorflow", "tf_servers.py");
    let counts = json!({"parameterServerCount": 1, "workerCount": 3});
    train(
        &cluster,
        "servers",
        servers,
        ("tensorFlowSettings", counts),
        &[],
    );
    let said = cluster.log("servers", "stdout-wk-0.txt").unwrap();
    assert_eq!(said, "counted to 20\n");
}

#[test]
#[ignore = "needs tests/setup/frameworks"]
fn frameworks_of_ranks_sum_over_two_nodes() {
    let (cluster, _) = open(2);
    let horovod = ("horovod", "horovod_sum.py");
    let chainer = ("chainer", "chainer_sum.py");
    let deepspeed = ("deepspeed", "deepspeed_step.py");
    // DeepSpeed compiles a part of itself, which takes minutes if both nodes do it on the same
    // CPUs.
    let tools = interpreter("deepspeed").with_file_name("");
    let tools = format!("{}:$PATH", tools.display());
    let compiled = cluster.open_folder("compiled").unwrap();
    let of_deepspeed = [
        ("DS_ACCELERATOR", "cpu"),
        ("PATH", tools.as_str()),
        ("TORCH_EXTENSIONS_DIR", compiled.to_str().unwrap()),
    ];
    for (name, program, settings, environment) in [
        ("by-mpi", horovod, "horovodSettings", &[][..]),
        (
            "by-gloo",
            horovod,
            "horovodSettings",
            &[("HOROVOD_CONTROLLER", "gloo")],
        ),
        ("chainer", chainer, "chainerSettings", &[]),
        ("deepspeed", deepspeed, "torchrunSettings", &of_deepspeed),
    ] {
        let value = match settings {
            "torchrunSettings" => json!({"nprocPerNode": 1}),
            _ => json!({}),
        };
        train(&cluster, name, program, (settings, value), environment);
        sums(&cluster, name);
    }

    let script = data("jax_sum.py").canonicalize().unwrap();
    let command = format!("{} {}", interpreter("jax").display(), script.display());
    let job = JobFile::of("customMpiSettings", json!({"commandLine": command})).nodes(2);
    let (status, _) = run(&cluster, "jax", &job, "stdout.txt");
    assert_eq!(status, 0, "{}", story(&cluster, "jax"));
    sums(&cluster, "jax");
}

#[test]
#[ignore = "needs tests/setup/frameworks"]
fn a_current_torchrun_starts_failed_ranks_again() {
    let (cluster, _) = open(2);
    for backend in ["static", "c10d"] {
        let value = json!({"nprocPerNode": 1, "maxRestarts": 2, "rendezvousBackend": backend});
        let program = ("torch", "torch_again.py");
        train(&cluster, backend, program, ("torchrunSettings", value), &[]);
        sums(&cluster, backend);
    }
}

/// Each of two ranks must have said that it got the sum of both, on a node of its own.
fn sums(cluster: &Cluster, name: &str) {
    let said = story(cluster, name);
    for rank in [0, 1] {
        let line = format!("rank {rank} of 2 on node-{}: sum 3\n", rank + 1);
        assert!(said.contains(&line), "{name}: {said}");
    }
}
