//! Jobs in containers of podman and docker, with images made of this host's own files.

mod images;
mod lab;
mod logins;
mod store;
mod workspaces;

use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use serde_json::{Value, json};
use trainyard_e2e::cluster::{
    CLUSTER, Cluster, EXPERIMENT, Gate, JobFile, WORKSPACE, in_experiment, text,
};
use trainyard_e2e::{output, wait_until};

use crate::job_files::job_files;
pub(crate) use store::{Image, podman};

const FOLLOW_TIMEOUT: Duration = Duration::from_secs(120);
const DAEMON_TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const TOOLS: &[&str] = &[
    "/bin/bash",
    "/bin/sh",
    "/bin/cat",
    "/bin/ls",
    "/bin/df",
    "/bin/hostname",
    "/bin/sleep",
    "/usr/bin/env",
];

fn data(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../data/frameworks")
        .join(name)
}

pub(crate) fn in_image(job: JobFile, image: &str) -> JobFile {
    let settings = json!({"imageSourceRegistry": {"image": image}, "shmSize": "100m"});
    job.set("containerSettings", settings)
}

/// Waits for a job that must succeed.
pub(crate) fn succeed(cluster: &Cluster, name: &str) {
    let status = cluster.wait(name).unwrap();
    let errors = cluster.log(name, "stderr.txt").unwrap_or_default();
    let why = &cluster.show(name).unwrap()["executionInfo"];
    assert_eq!(status, 0, "{name}: {errors}\n{why:#}");
}

fn first_error(job: &Value) -> &str {
    text(job, "/executionInfo/errors/0/code")
}

#[test]
fn all_of_a_job_runs_in_one_container_that_leaves_nothing_behind() {
    let image = Image::make("tools", TOOLS, &[]);
    let mut cluster = Cluster::builder().nodes(2).start().unwrap();
    cluster.open_workspace(2).unwrap();
    let gate = Gate::new(&cluster.logs(), "gate").unwrap();

    // What the preparation leaves is there for the job, on each node; variables of the image and of
    // the job are.
    let command = "cat /etc/os-release /tmp/prepared /proc/self/status; df -h /dev/shm; \
                   trainyard-run --all 'echo $TRAINYARD_NODE has $(cat /tmp/prepared) $FROM_IMAGE $FROM_RC'; \
                   echo weights >$AZ_BATCHAI_STDOUTERR_DIR/weights";
    let job = JobFile::custom(command).nodes(2).preparation(
        "echo for $TRAINYARD_NODE >/tmp/prepared; echo export FROM_RC=too >>~/.bashrc",
    );
    cluster.submit("one", &in_image(job, &image.0)).unwrap();
    succeed(&cluster, "one");
    let said = cluster.log("one", "stdout.txt").unwrap();
    for words in [
        "an image for tests",
        "for node-1\n",
        " 100M ",
        // No program of the image makes root of the job's user.
        "NoNewPrivs:\t1\n",
        "node-1 has for node-1 yes too\n",
        "node-2 has for node-2 yes too\n",
    ] {
        assert!(said.contains(words), "{words:?} is missing in\n{said}");
    }
    assert_eq!(cluster.log("one", "weights").unwrap(), "weights\n");

    // An agent that starts again finds the task and its container.
    let waiting = "cat /etc/os-release >/tmp/mine; echo started; \
                   read -r _ <$AZ_BATCHAI_JOB_MOUNT_ROOT/logs/gate; cat /tmp/mine";
    cluster
        .submit("restart", &in_image(JobFile::custom(waiting), &image.0))
        .unwrap();
    let mut log = cluster.follow("restart").unwrap();
    log.wait_line("started").unwrap();
    // So do commands that people run in the job: as the same user, with the files and variables of
    // the image.
    let look = "cat /tmp/mine; [ $UID != 0 ] && echo $FROM_IMAGE from $PWD";
    let look = ["-n", "restart", "--wait", "--", "bash", "-c", look];
    let look = in_experiment(&["job", "exec"], &look);
    let seen = cluster.command(look.clone()).unwrap();
    assert!(seen.contains("an image for tests"), "{seen}");
    assert!(seen.contains("yes from /"), "{seen}");
    let terminal = in_experiment(&["job", "exec"], &["-t", "-n", "restart", "--"]);
    let program = cluster.raw_command().unwrap();
    let line = format!(
        "{} {} bash -c '[ -t 0 ] && echo a terminal'",
        program.get_program().display(),
        terminal.join(" ")
    );
    let mut script = Command::new("script");
    script.args(["-qec", &line, "/dev/null"]);
    for (name, value) in program.get_envs() {
        script.env(name, value.unwrap_or_default());
    }
    let shown = output(&mut script).unwrap();
    assert!(shown.contains("a terminal"), "{shown}");
    for node in ["node-1", "node-2"] {
        cluster.node(node).daemon.kill().unwrap();
        cluster.node(node).daemon.start().unwrap();
    }
    cluster.wait_ready().unwrap();
    wait_until("the container can be entered again", DAEMON_TIMEOUT, || {
        let again = cluster.attempt(look.clone())?;
        Ok((again.stdout == seen).then_some(()))
    })
    .unwrap();
    gate.open().unwrap();
    succeed(&cluster, "restart");
    let done = log.finish(FOLLOW_TIMEOUT).unwrap();
    assert!(done.stdout.contains("an image for tests"), "{done:#?}");

    let absent = in_image(JobFile::custom("true"), "localhost/no-such-image:1");
    cluster.submit("absent", &absent).unwrap();
    assert_ne!(cluster.wait("absent").unwrap(), 0);
    let job = cluster.show("absent").unwrap();
    assert_eq!(first_error(&job), "FailedStartingContainer", "{job:#}");
    assert!(text(&job, "/executionInfo/errors/0/message").contains("no-such-image"));

    // Nothing tells any more whose this container is.
    let job = in_image(JobFile::custom("echo started; sleep 1000"), &image.0);
    cluster.submit("forgotten", &job).unwrap();
    let mut log = cluster.follow("forgotten").unwrap();
    log.wait_line("started").unwrap();
    let node = job_node(&cluster.show("forgotten").unwrap());
    cluster.node(&node).daemon.kill().unwrap();
    let mut find = Command::new("find");
    find.arg(cluster.folder())
        .args(["-path", "*/attempts/*/attempt.json"]);
    for record in output(&mut find).unwrap().lines() {
        std::fs::write(record, "{").unwrap();
    }
    let terminate = ["job", "terminate"];
    let terminate = in_experiment(&terminate, &["-n", "forgotten", "--no-wait"]);
    cluster.command(terminate).unwrap();
    cluster.node(&node).daemon.start().unwrap();
    assert_ne!(cluster.wait("forgotten").unwrap(), 0);

    assert_eq!(image.containers(), 0);
}

/// Name of the node that a job of one runs on.
fn job_node(job: &Value) -> String {
    let node = text(job, "/attempts/0/nodes/0/node");
    node.trim_start_matches("nodes/").to_owned()
}

/// An image with Open MPI, in which `allreduce` sums over the ranks.
fn mpi_image(name: &str) -> Image {
    let folder = tempfile::tempdir().unwrap();
    let program = folder.path().join("allreduce");
    let mut compile = Command::new("mpicc.openmpi");
    output(compile.arg(data("allreduce.c")).arg("-o").arg(&program)).unwrap();
    let program = format!("/usr/bin/allreduce={}", program.display());
    let files = [TOOLS, &["/usr/bin/mpirun", &program]].concat();
    let packages = ["openmpi-bin", "openmpi-common", "libopenmpi3", "libpmix2"];
    Image::make(name, &files, &packages)
}

/// Three ranks on two nodes, each in a container.
fn sum_over_containers(cluster: &Cluster, image: &Image) {
    let settings = json!({"commandLine": "allreduce", "processCount": 3});
    let job = JobFile::of("customMpiSettings", settings).nodes(2);
    cluster.submit("ranks", &in_image(job, &image.0)).unwrap();
    succeed(cluster, "ranks");
    let said = cluster.log("ranks", "stdout.txt").unwrap();
    for (rank, node) in [(0, 1), (1, 1), (2, 2)] {
        let line = format!("rank {rank} of 3 on node-{node}: sum 6, ");
        assert!(said.contains(&line), "{said}");
    }
}

#[test]
fn ranks_of_mpi_meet_across_containers() {
    let image = mpi_image("mpi");
    let cluster = Cluster::builder().nodes(2).start().unwrap();
    cluster.open_workspace(2).unwrap();
    sum_over_containers(&cluster, &image);
}

#[test]
#[ignore = "builds an image of a gigabyte"]
fn torchrun_starts_its_processes_in_containers() {
    let packages = [
        "libpython3.11-minimal",
        "libpython3.11-stdlib",
        "python3-numpy",
        "python3-torch",
        "python3-typing-extensions",
    ];
    let script = format!("/torch_sum.py={}", data("torch_sum.py").display());
    let files = [TOOLS, &["/usr/bin/python3", &script]].concat();
    let image = Image::make("torch", &files, &packages);
    let cluster = Cluster::builder().nodes(2).start().unwrap();
    cluster.open_workspace(2).unwrap();
    let settings = json!({
        "pythonScriptFilePath": "/torch_sum.py",
        "nprocPerNode": 2,
        "rendezvousBackend": "c10d",
    });
    let job = JobFile::of("torchrunSettings", settings).nodes(2);
    cluster.submit("torch", &in_image(job, &image.0)).unwrap();
    succeed(&cluster, "torch");
    for node in [0, 1] {
        let said = cluster.log("torch", &format!("stdout-{node}.txt")).unwrap();
        assert!(said.contains(" of 4: sum 10\n"), "{said}");
    }
}

/// What a job file names in the share `scripts`.
fn scripts_of(job_file: &str) -> impl Iterator<Item = &str> {
    let named = job_file
        .split("$AZ_BATCHAI_JOB_MOUNT_ROOT/scripts/")
        .skip(1);
    named.filter_map(|rest| rest.split([' ', '"', ';']).next())
}

/// Unmodified, with stand-ins for images and scripts: the images have the names that the files ask
/// for.
#[test]
fn job_files_of_batch_ai_run_to_their_end() {
    let files = [
        TOOLS,
        &[
            "/usr/bin/mpirun",
            "/usr/bin/python=/usr/bin/python3",
            // Some install packages first.
            "/usr/bin/apt=/bin/true",
            "/usr/bin/apt-get=/bin/true",
            "/usr/bin/pip=/bin/true",
        ],
    ]
    .concat();
    let packages = [
        "openmpi-bin",
        "openmpi-common",
        "libopenmpi3",
        "libpmix2",
        "libpython3.11-minimal",
        "libpython3.11-stdlib",
        "python3-mpi4py",
    ];
    let image = Image::make("job-files", &files, &packages);
    let cluster = Cluster::builder().nodes(2).start().unwrap();
    let mut workspace = vec!["workspace", "create", "-n", WORKSPACE];
    let shares = ["logs", "scripts", "data", "images", "external"].map(|name| {
        let folder = cluster.open_folder(name).unwrap();
        format!("{name}=hostPath:{}", folder.display())
    });
    for share in &shares {
        workspace.extend(["--bind-storage", share]);
    }
    cluster.command(workspace).unwrap();
    // Some write to a share that their cluster mounts.
    let external = json!({
        "azureFileUrl": "https://storage.file.core.windows.net/external",
        "relativeMountPath": "external",
    });
    let file = json!({
        "scaleSettings": {"manual": {"targetNodeCount": 2}},
        "nodeSetup": {"mountVolumes": {"azureFileShares": [external]}},
    });
    let file = cluster.write("cluster.json", &file.to_string()).unwrap();
    cluster
        .command([
            "cluster", "create", "-w", WORKSPACE, "-n", CLUSTER, "-f", &file,
        ])
        .unwrap();
    cluster
        .command(["experiment", "create", "-w", WORKSPACE, "-n", EXPERIMENT])
        .unwrap();
    let scripts = cluster.folder().join("scripts");
    for (name, file) in job_files() {
        let text = std::fs::read_to_string(&file).unwrap();
        for script in scripts_of(&text) {
            let standin = if script.ends_with(".py") {
                "standin.py"
            } else {
                "make-nothing"
            };
            let script = scripts.join(script);
            std::fs::create_dir_all(script.parent().unwrap()).unwrap();
            std::fs::copy(data(standin), script).unwrap();
        }
        let job: Value = serde_json::from_str(&text).unwrap();
        let wanted = job["properties"]["containerSettings"]["imageSourceRegistry"]["image"]
            .as_str()
            .unwrap();
        let library = if wanted.contains('/') { "" } else { "library/" };
        let wanted = format!("docker.io/{library}{wanted}");
        podman(&["tag", &image.0, &wanted]);
        let file = file.display().to_string();
        let rest = ["-n", &name, "-c", CLUSTER, "-f", &file];
        cluster
            .command(in_experiment(&["job", "create"], &rest))
            .unwrap();
        let status = cluster.wait(&name).unwrap();
        podman(&["untag", &image.0, &wanted]);
        let job = cluster.show(&name).unwrap();
        let nodes = job["attempts"][0]["nodes"].as_array().unwrap().clone();
        let files = nodes
            .iter()
            .flat_map(|node| node["status"]["files"].as_array().unwrap());
        let said: String = files
            .filter_map(|file| cluster.log(&name, file.as_str()?).ok())
            .collect();
        assert_eq!(status, 0, "{name}\n{said}\n{job:#}");
        let sum = if nodes.len() > 1 { "sum 3" } else { "sum 1" };
        assert!(said.contains(sum), "{name}\n{said}");
    }
}

/// A daemon in the namespaces of a node.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        // The host's namespaces end with the cluster, and all that is left in them.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A program of the administrator's own may stand for the runtime: here it adds what a test needs.
fn choose_runtime(cluster: &mut Cluster, name: &str, script: &str) {
    choose_runtime_on(cluster, "node-1", name, script);
}

fn choose_runtime_on(cluster: &mut Cluster, node: &str, name: &str, script: &str) {
    let bin = cluster.folder().join(format!("runtime-{node}"));
    std::fs::create_dir(&bin).unwrap();
    let program = bin.join(name);
    std::fs::write(&program, format!("#!/bin/sh\n{script} \"$@\"\n")).unwrap();
    output(Command::new("chmod").arg("755").arg(&program)).unwrap();
    let node = cluster.node(node);
    node.daemon.kill().unwrap();
    node.daemon
        .set_env("TRAINYARD_AGENT_CONTAINER_RUNTIME", program);
    node.daemon.start().unwrap();
    node.wait_ready().unwrap();
}

#[test]
fn only_pulls_get_the_proxy_and_a_directory_of_the_image_is_not_hidden() {
    let files = [TOOLS, &["/etc/of-the-image=/etc/passwd"]].concat();
    let image = Image::make("workdir", &files, &[]);
    let mut cluster = Cluster::builder().start().unwrap();
    cluster.open_workspace(1).unwrap();
    let agent = &mut cluster.node("node-1").daemon;
    agent.set_env("HTTPS_PROXY", "http://127.0.0.1:1");
    let script = r#"case " $* " in *" pull "*) echo "via $https_proxy" >&2; exit 1;; esac; exec /usr/bin/podman"#;
    choose_runtime(&mut cluster, "podman", script);
    let job = in_image(JobFile::custom("true"), "localhost/missing:1");
    cluster.submit("pulls", &job).unwrap();
    assert_ne!(cluster.wait("pulls").unwrap(), 0);
    let failed = cluster.show("pulls").unwrap();
    let why = text(&failed, "/executionInfo/errors/0/message");
    assert!(why.contains("via http://127.0.0.1:1"), "{why}");

    // The image has /etc too, but not the project.
    let project = cluster.open_folder("project").unwrap();
    std::fs::write(project.join("of-the-host"), "").unwrap();
    let project = project.display().to_string();
    for (name, directory) in [("of-the-image", "/etc"), ("of-the-host", &project)] {
        let command = format!("[ -f {name} ] && [ -z \"$https_proxy$HTTPS_PROXY\" ]");
        let job = JobFile::custom(&command).set("workingDirectory", json!(directory));
        cluster.submit(name, &in_image(job, &image.0)).unwrap();
        succeed(&cluster, name);
    }
}

/// The password of the registry's user `reader`, and its hash.
const PASSWORD: &str = "open-sesame";
const HASH: &str = "$2b$05$txEzqy/AF5QeZat2.fCvUeJdJFNW93gtNAVgFCaPWlXS792L1iJcG";

#[test]
fn an_image_is_pulled_from_a_registry_that_asks_for_a_password() {
    const PRIVATE: &str = "localhost:5000/private:1";
    let image = Image::make("private", TOOLS, &[]);
    let mut cluster = Cluster::builder().start().unwrap();
    cluster.open_workspace(1).unwrap();
    let folder = cluster.folder().join("registry");
    std::fs::create_dir(&folder).unwrap();
    let file = |name: &str, text: &str| {
        let path = folder.join(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    };
    let users = file("users", &format!("reader:{HASH}\n"));
    let settings = json!({
        "version": 0.1,
        "storage": {"filesystem": {"rootdirectory": folder.join("images")}},
        "http": {"addr": "localhost:5000"},
        "auth": {"htpasswd": {"realm": "tests", "path": users}},
    });
    let settings = file("settings", &settings.to_string());
    let log = std::fs::File::create(folder.join("log")).unwrap();
    let node = cluster.node("node-1");
    let mut command = node.host.command("docker-registry");
    command
        .args(["serve", &settings])
        .stdout(log.try_clone().unwrap())
        .stderr(log);
    let _registry = Server(command.spawn().unwrap());
    let credentials = format!("reader:{PASSWORD}");
    let push = [
        "push",
        "--quiet",
        "--tls-verify=false",
        "--creds",
        &credentials,
        &image.0,
        PRIVATE,
    ];
    wait_until("the registry takes the image", DAEMON_TIMEOUT, || {
        Ok(output(node.host.command("podman").args(push)).ok())
    })
    .unwrap();
    // The node shares this store, and an image that it already has is not private.
    drop(image);
    let _pulled = Image(PRIVATE.to_owned());

    let registries = "[[registry]]\nlocation = 'localhost:5000'\ninsecure = true\n";
    let registries = file("registries.conf", registries);
    let login = file("login.json", "{}");
    let script = format!(
        "export CONTAINERS_REGISTRIES_CONF={registries} REGISTRY_AUTH_FILE=${{REGISTRY_AUTH_FILE:-{login}}}; exec /usr/bin/podman"
    );
    choose_runtime(&mut cluster, "podman", &script);
    let job = in_image(JobFile::custom("cat /etc/os-release"), PRIVATE);
    cluster.submit("stranger", &job).unwrap();
    assert_ne!(cluster.wait("stranger").unwrap(), 0);
    let refused = cluster.show("stranger").unwrap();
    assert_eq!(first_error(&refused), "FailedStartingContainer");
    let why = text(&refused, "/executionInfo/errors/0/message");
    assert!(why.contains("authentication required"), "{why}");

    // The job brings the password along.
    let mut properties = job.clone();
    properties = properties.set(
        "containerSettings",
        json!({"imageSourceRegistry": {
            "image": PRIVATE, "credentials": {"username": "reader", "password": PASSWORD},
        }}),
    );
    cluster.submit("guest", &properties).unwrap();
    succeed(&cluster, "guest");
    assert!(
        !cluster
            .show("guest")
            .unwrap()
            .to_string()
            .contains(PASSWORD)
    );
    workspaces::check_private(&cluster, PRIVATE, &job, &properties);
    drop(Image(PRIVATE.to_owned()));

    // The administrator logs the node in.
    let login = [
        "login",
        "--tls-verify=false",
        "--authfile",
        &login,
        "--username",
        "reader",
        "--password",
        PASSWORD,
        "localhost:5000",
    ];
    let node = cluster.node("node-1");
    output(node.host.command("podman").args(login)).unwrap();
    cluster.submit("reader", &job).unwrap();
    succeed(&cluster, "reader");
    let said = cluster.log("reader", "stdout.txt").unwrap();
    assert!(said.contains("an image for tests"), "{said}");
    let log = cluster.log("reader", "execution.log").unwrap();
    assert!(log.contains(&format!("pulling {PRIVATE}")), "{log}");
    assert!(!log.contains(PASSWORD), "{log}");
}

#[test]
fn docker_serves_as_well() {
    let image = mpi_image("docker");
    let mut cluster = Cluster::builder().nodes(2).start().unwrap();
    cluster.open_workspace(2).unwrap();
    let folder = cluster.folder().join("docker");
    std::fs::create_dir(&folder).unwrap();
    let socket = format!("unix://{}", folder.join("socket").display());
    let log = std::fs::File::create(folder.join("log")).unwrap();
    let node = cluster.node("node-1");
    let mut command = node.host.command("dockerd");
    command
        .args(["--bridge=none", "--iptables=false", "--ip-forward=false"])
        .args(["--host", &socket])
        .arg("--data-root")
        .arg(folder.join("data"))
        .arg("--exec-root")
        .arg(folder.join("exec"))
        .arg("--pidfile")
        .arg(folder.join("pid"))
        .stdout(log.try_clone().unwrap())
        .stderr(log);
    let _docker = Server(command.spawn().unwrap());
    let archive = folder.join("image.tar").display().to_string();
    podman(&["save", "--quiet", "--output", &archive, &image.0]);
    let client = |arguments: &[&str]| {
        let mut command = Command::new("docker");
        output(command.args(["--host", &socket]).args(arguments))
    };
    wait_until("docker's daemon answers", DAEMON_TIMEOUT, || {
        Ok(client(&["info"]).ok())
    })
    .unwrap();
    client(&["load", "--quiet", "--input", &archive]).unwrap();

    let script = format!("exec /usr/bin/docker --host {socket}");
    choose_runtime(&mut cluster, "docker", &script);

    let job = JobFile::custom("cat /etc/os-release /tmp/prepared; df -h /dev/shm")
        .preparation("echo by docker >/tmp/prepared");
    cluster.submit("whale", &in_image(job, &image.0)).unwrap();
    succeed(&cluster, "whale");
    let said = cluster.log("whale", "stdout.txt").unwrap();
    for words in ["an image for tests", "by docker", " 100M "] {
        assert!(said.contains(words), "{said}");
    }
    // The other node has podman, which makes no difference to a job.
    sum_over_containers(&cluster, &image);
    assert_eq!(client(&["ps", "--all", "--quiet"]).unwrap(), "");
}
