//! A site with a real registry, whose nodes have image stores of their own.

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};
use trainyard_e2e::cluster::{Binary, Cluster, JobFile, WORKSPACE, binary, text};
use trainyard_e2e::{output, wait_until};

use super::{
    DAEMON_TIMEOUT, HASH, Image, PASSWORD, Server, TOOLS, choose_runtime_on, in_image, succeed,
};
use crate::frameworks::interpreter;

const NODES: [&str; 2] = ["node-1", "node-2"];

pub(super) struct Lab {
    servers: Vec<Server>,
    pub(super) cluster: Cluster,
    /// The tag that [`Lab::push`] moves.
    pub(super) image: String,
    address: String,
    directory: PathBuf,
}

impl Lab {
    pub(super) fn start(runtime: &str) -> Lab {
        let cluster = Cluster::builder().nodes(2).start().unwrap();
        cluster.open_workspace(2).unwrap();
        let node = cluster.show_node(NODES[0]).unwrap();
        let address = format!("{}:5000", text(&node, "/inventory/address"));
        let mut lab = Lab {
            servers: Vec::new(),
            image: format!("{address}/train:latest"),
            directory: cluster.open_folder("lab").unwrap(),
            cluster,
            address,
        };
        lab.start_registry(json!({}));
        let (registries, address) = (lab.path("registries.conf"), &lab.address);
        let insecure = format!("[[registry]]\nlocation = '{address}'\ninsecure = true\n");
        fs::write(&registries, insecure).unwrap();
        for node in NODES {
            if runtime == "docker" {
                lab.start_dockerd(node);
            }
            let store = lab.path(node);
            let script = match runtime {
                "podman" => format!(
                    "CONTAINERS_REGISTRIES_CONF={registries} exec /usr/bin/podman --root {store} --runroot {store}-run --tmpdir {store}-tmp"
                ),
                "docker" => format!("exec /usr/bin/docker --host unix://{store}.sock"),
                // It looks for its helper programs on the PATH.
                _ => format!(
                    "PATH={}:$PATH APPTAINER_NO_HTTPS=true exec apptainer",
                    interpreter("apptainer").with_file_name("").display()
                ),
            };
            choose_runtime_on(&mut lab.cluster, node, runtime, &script);
        }
        lab
    }

    fn start_registry(&mut self, mut settings: Value) {
        settings["version"] = json!(0.1);
        settings["storage"] = json!({"filesystem": {"rootdirectory": self.path("pushed")}});
        settings["http"] = json!({"addr": self.address});
        fs::write(self.path("settings"), settings.to_string()).unwrap();
        let line = format!("docker-registry serve {}", self.path("settings"));
        self.serve(NODES[0], "registry", &line);
        wait_until("the registry answers", DAEMON_TIMEOUT, || {
            let mut curl = self.cluster.node(NODES[0]).host.command("curl");
            Ok(output(curl.args(["--noproxy", "*", &self.address])).ok())
        })
        .unwrap();
    }

    /// Starts the stopped registry, which now asks for [`super::PASSWORD`].
    pub(super) fn start_private_registry(&mut self) {
        let users = self.path("users");
        fs::write(&users, format!("reader:{HASH}\n")).unwrap();
        self.start_registry(json!({"auth": {"htpasswd": {"realm": "tests", "path": users}}}));
    }

    /// Runs one of Slurm's commands in the site's directory, and returns its stderr.
    pub(super) fn slurm(&self, words: &[&str]) -> String {
        let mut command = Command::new(binary(Binary::Slurm).unwrap());
        command.arg0(words[0]).args(&words[1..]).env_clear();
        command
            .current_dir(&self.directory)
            .env("PATH", format!("{}:/usr/bin:/bin", self.path("")));
        command.env("TRAINYARD_CONFIG", self.cluster.client_config());
        command.env("DOCKER_CONFIG", &self.directory);
        let done = command
            .env("TRAINYARD_WORKSPACE", WORKSPACE)
            .output()
            .unwrap();
        assert!(done.status.success(), "{done:?}");
        String::from_utf8(done.stderr).unwrap()
    }

    pub(super) fn path(&self, name: &str) -> String {
        self.directory.join(name).display().to_string()
    }

    fn serve(&mut self, node: &str, name: &str, line: &str) {
        let file = self.path(name);
        let script = format!("echo $$ >{file}.pid; exec {line} >>{file}.log 2>&1");
        let mut shell = self.cluster.node(node).host.command("sh");
        self.servers
            .push(Server(shell.args(["-c", &script]).spawn().unwrap()));
    }

    /// Stops the `registry` or the `dockerd-node-1`.
    pub(super) fn stop(&mut self, name: &str) {
        let pid = fs::read_to_string(self.path(&format!("{name}.pid"))).unwrap();
        let pid = pid.trim();
        let script = format!(
            "kill {pid}; while grep -qs '^State:.[^Z]' /proc/{pid}/status; do sleep 0.1; done"
        );
        let mut shell = self.cluster.node(NODES[0]).host.command("sh");
        output(shell.args(["-c", &script])).unwrap();
    }

    pub(super) fn start_dockerd(&mut self, node: &str) {
        let store = self.path(node);
        let line = format!(
            "dockerd --bridge=none --iptables=false --ip-forward=false --host unix://{store}.sock --data-root {store} \
             --exec-root {store}-run --pidfile {store}.pid --insecure-registry {}",
            self.address
        );
        self.serve(node, &format!("dockerd-{node}"), &line);
        let info = ["--host", &format!("unix://{store}.sock"), "info"];
        wait_until("docker's daemon answers", DAEMON_TIMEOUT, || {
            Ok(output(Command::new("docker").args(info)).ok())
        })
        .unwrap();
    }

    /// Pushes an image with this text in `/version`, and with files that only root can read.
    pub(super) fn push(&mut self, version: &str) {
        let [file, secret] = ["version", "secret"].map(|it| self.path(it));
        fs::write(&file, format!("{version}\n")).unwrap();
        fs::write(&secret, "weights\n").unwrap();
        output(Command::new("chmod").args(["600", &secret])).unwrap();
        let in_volume = format!("/volume/deep/version={file}");
        let (file, secret) = (
            format!("/version={file}"),
            format!("/root/weights={secret}"),
        );
        let more = [
            &*file,
            &secret,
            &in_volume,
            "/usr/bin/whoami",
            "/usr/bin/tty",
            "/bin/rm",
        ];
        let image = Image::with_setting(
            "lab",
            &[TOOLS, &more].concat(),
            &[],
            ("IMAGE_VOLUME", "/volume"),
        );
        let login = format!("--creds=reader:{PASSWORD}");
        let push = [
            "push",
            "--quiet",
            "--tls-verify=false",
            &login,
            &image.0,
            &self.image,
        ];
        let host = &self.cluster.node(NODES[0]).host;
        wait_until("the registry takes the image", DAEMON_TIMEOUT, || {
            Ok(output(host.command("podman").args(push)).ok())
        })
        .unwrap();
    }

    /// How often nodes have asked for the tag by `GET`, which counts as a pull, and by `HEAD`.
    pub(super) fn requests(&self) -> [usize; 2] {
        let log = fs::read_to_string(self.path("registry.log")).unwrap();
        ["GET", "HEAD"].map(|method| {
            log.matches(&format!("\"{method} /v2/train/manifests/latest"))
                .count()
        })
    }

    /// A job for these nodes.
    pub(super) fn job(&self, nodes: &[&str], command: &str) -> JobFile {
        let job = JobFile::custom(command).nodes(nodes.len() as u32);
        in_image(job, &self.image).set("nodeSelector", json!({"nodes": nodes}))
    }

    /// Runs a job that must succeed, and returns its output.
    pub(super) fn run(&self, name: &str, job: &JobFile) -> String {
        self.cluster.submit(name, job).unwrap();
        succeed(&self.cluster, name);
        self.cluster.log(name, "stdout.txt").unwrap()
    }

    pub(super) fn show(&self, name: &str) -> Value {
        self.cluster.show(name).unwrap()
    }
}
