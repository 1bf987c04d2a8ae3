//! What differs between hosts and images of GPU sites: library names, preloaded libraries, start-up
//! files, the site's settings, and CDI.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::json;
use trainyard_e2e::cluster::{Cluster, JobFile, WORKSPACE, in_experiment, text};
use trainyard_e2e::hosts::GpuDriver;
use trainyard_e2e::{output, wait_until};

use crate::containers::{Image, TOOLS, in_image, podman, succeed};
use crate::frameworks::interpreter;

const NODE: &str = "node-1";
const TIMEOUT: Duration = Duration::from_secs(90);
/// What a job sees of its image and of the site.
const LOOK: &str = r#"echo "$FROM_BASH_ENV $LD_PRELOAD $SITE $OVERRIDDEN $OMP_NUM_THREADS"
    cat /etc/nccl.conf /site/ro/file /site/file
    echo written >/site/rw/file; (: >/site/ro/new) 2>/dev/null || echo read-only
    ls /dev/gdrdrv /dev/nvidia-caps-imex-channels/*
    for n in 0 1 2 3; do case $( (: </dev/nvidia$n) 2>&1) in *'No such device'*) echo GPU $n;; esac; done"#;
const SEEN: &str = "image+job /preload.so on-node-1 by-job 1\nNCCL_IB_HCA=mlx5\nshared\nshared\nread-only\n\
    /dev/gdrdrv\n/dev/nvidia-caps-imex-channels/channel0\nGPU 0\n";

fn on_host(cluster: &mut Cluster, script: &str) {
    let mut shell = cluster.node(NODE).host.command("sh");
    output(shell.args(["-ec", script])).unwrap();
}

/// A host with four GPUs and site settings, whose `libgcc_s.so.1` is a link as on RHEL. Its CDI
/// specification is hidden in `cdi`.
fn start(runtime: &str) -> (Cluster, PathBuf) {
    let mut cluster = Cluster::builder().gpus_of_driver().prepare().unwrap();
    let directory = cluster.open_folder("host").unwrap();
    let library = output(Command::new("gcc").arg("-print-file-name=libgcc_s.so.1")).unwrap();
    fs::copy(library.trim(), directory.join("libgcc_s-11-20231218.so.1")).unwrap();
    symlink("libgcc_s-11-20231218.so.1", directory.join("libgcc_s.so.1")).unwrap();
    let agent = &mut cluster.node(NODE).daemon;
    agent.set_env("LD_LIBRARY_PATH", &directory);
    let driver = directory.join("driver");
    let driver = GpuDriver::install_with_devices(&cluster.node(NODE).host, &driver).unwrap();
    driver.says("count 4\nminors 0\n").unwrap();
    let [ro, rw] = ["ro", "rw"].map(|name| cluster.open_folder(name).unwrap());
    fs::write(ro.join("file"), "shared\n").unwrap();
    let (ro, rw, host) = (ro.display(), rw.display(), directory.display());
    on_host(
        &mut cluster,
        &format!(
            "cd {host}; mkdir etc cdi; echo NCCL_IB_HCA=mlx5 >etc/nccl.conf; cp /etc/hosts /etc/ld.so.cache etc; cp /etc/cdi/* cdi
             mount -t overlay -o lowerdir=$PWD/etc:/etc overlay /etc; mount -t tmpfs tmpfs /etc/cdi
             for top in {ro} {rw}; do mkdir $top/nested; mount -t tmpfs tmpfs $top/nested; done
             mkdir /dev/nvidia-caps-imex-channels; mknod /dev/nvidia-caps-imex-channels/channel0 c 508 0; mknod /dev/gdrdrv c 507 0"
        ),
    );
    let file = cluster.install().join("nodes/node-1/agent.toml");
    let settings = format!(
        "{}\n[environment]\nSITE = 'on-$TRAINYARD_NODE'\nOVERRIDDEN = 'by-site'\n\
         [container]\nruntime = '{runtime}'\ndevices = ['/dev/gdrdrv']\n\
         mounts = ['{ro}:/site/ro:ro', '{rw}:/site/rw', '{ro}/file:/site/file:ro']\n",
        fs::read_to_string(&file).unwrap()
    );
    fs::write(file, settings).unwrap();
    cluster.scheduler(1).daemon.start().unwrap();
    cluster.node(NODE).daemon.start().unwrap();
    cluster.wait_ready().unwrap();
    cluster.open_workspace(1).unwrap();
    (cluster, directory)
}

/// An image without `libgcc_s`, with a `BASH_ENV`, and with a library that stops the agent's
/// program.
fn image(cluster: &Cluster, name: &str, more: &[&str]) -> Image {
    let library = cluster.folder().join("preload.so");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../data/gpus/exit_in_agent.c");
    let mut compiler = Command::new("gcc");
    compiler.args(["-shared", "-fPIC", "-o"]).arg(&library);
    output(compiler.arg(source)).unwrap();
    let script = cluster.write("bashrc", "FROM_BASH_ENV=image\n").unwrap();
    let own = [
        format!("/preload.so={}", library.display()),
        format!("/etc/bash.bashrc={script}"),
    ];
    let files = [TOOLS, &own.each_ref().map(String::as_str), more].concat();
    let variables = "BASH_ENV=/etc/bash.bashrc LD_PRELOAD=/preload.so";
    Image::with_variables(name, &files, &[], variables)
}

/// Runs [`LOOK`] and `more` in a job that asks NVIDIA's toolkit for all GPUs. Returns what `more`
/// printed.
fn look(cluster: &Cluster, image: &str, more: &str) -> String {
    let variables = [
        ("OVERRIDDEN", "by-job"),
        ("LD_LIBRARY_PATH", "/of/the/job"),
        ("NVIDIA_VISIBLE_DEVICES", "all"),
        ("NVIDIA_DRIVER_CAPABILITIES", "compute,video"),
    ];
    let variables = variables.map(|(name, value)| json!({"name": name, "value": value}));
    let job = JobFile::custom(&format!("{LOOK}\n{more}"))
        .preparation("echo FROM_BASH_ENV+=+job >>~/.bashrc")
        .set("resourcesPerNode", json!({"gpus": 1, "cpus": 1}))
        .set("environmentVariables", json!(variables));
    cluster.submit("look", &in_image(job, image)).unwrap();
    succeed(cluster, "look");
    let written = fs::read_to_string(cluster.folder().join("rw/file"));
    assert_eq!(written.unwrap(), "written\n");
    let log = cluster.log("look", "execution.log").unwrap();
    assert!(
        log.contains("NVIDIA_VISIBLE_DEVICES has no effect"),
        "{log}"
    );
    let seen = cluster.log("look", "stdout.txt").unwrap();
    assert!(seen.starts_with(SEEN), "{seen}");
    seen[SEEN.len()..].to_owned()
}

#[test]
fn podman_runs_the_images_of_a_gpu_site_once_cdi_has_appeared() {
    let (mut cluster, directory) = start("podman");
    let wait_warning = |cluster: &Cluster, is_shown: bool| {
        wait_until("the warning about CDI changes", TIMEOUT, || {
            let conditions = cluster.show_node(NODE)?["conditions"].to_string();
            Ok((conditions.contains("ContainersLackGpus") == is_shown).then_some(()))
        })
        .unwrap();
    };
    wait_warning(&cluster, true);
    let copy = format!("cp {}/cdi/* /etc/cdi", directory.display());
    on_host(&mut cluster, &copy);
    wait_warning(&cluster, false);

    // The toolkit reads the variables of the container's first process.
    let first = r#"for p in /proc/[0-9]*; do [ $p/root -ef / ] && mapfile -d '' words <$p/cmdline && [ "${words[-1]}" = hold ] &&
        while read -rd '' v; do [[ $v != NVIDIA_* ]] || echo $v; done <$p/environ; done 2>/dev/null; true"#;
    let good = image(&cluster, "site", &[]);
    let nested =
        "for top in ro rw; do (: >/site/$top/nested/new) 2>/dev/null && echo writable $top; done";
    let passed = look(&cluster, &good.0, &format!("{nested}; {first}"));
    assert_eq!(
        passed,
        "writable rw\nNVIDIA_DRIVER_CAPABILITIES=compute,video\n"
    );

    let list = cluster.write("ld.so.preload", "/preload.so\n").unwrap();
    let bad = image(&cluster, "exits", &[&format!("/etc/ld.so.preload={list}")]);
    let job = in_image(JobFile::custom("true"), &bad.0);
    cluster.submit("exits", &job).unwrap();
    assert_ne!(cluster.wait("exits").unwrap(), 0);
    let job = cluster.show("exits").unwrap();
    let message = text(&job, "/executionInfo/errors/0/message");
    let reason = "exited immediately: version GLIBC_9.9 not found";
    assert!(message.contains(reason), "{message}");
}

#[test]
fn nightly_cuda_is_tried_in_the_container_and_an_outdated_cdi_file_is_named() {
    let (mut cluster, directory) = start("podman");
    let host = directory.display();
    on_host(&mut cluster, &format!("cp {host}/cdi/* /etc/cdi"));
    let code = r#"#include <unistd.h>
        int cuInit(unsigned flags) { return access("/dev/nvidia-uvm", F_OK) ? 999 : 0; }
        int cuDriverGetVersion(int *version) { *version = 12020; return 0; }"#;
    let source = cluster.write("cuda.c", code).unwrap();
    let library = format!("{host}/cuda.so");
    output(Command::new("gcc").args(["-shared", "-fPIC", "-o", &library, &source])).unwrap();
    let library = format!("/lib/libcuda.so.1={library}");
    let files = [TOOLS, &[&library]].concat();
    let fail = |cluster: &Cluster, name: &str, image: &Image| {
        let job = JobFile::custom("false").set("resourcesPerNode", json!({"gpus": 1}));
        cluster.submit(name, &in_image(job, &image.0)).unwrap();
        wait_until("the first attempt has failed", TIMEOUT, || {
            Ok(cluster.show(name)?.pointer("/attempts/0/errors/0").cloned())
        })
        .unwrap()
    };
    let test = |cluster: &Cluster, image: &Image| {
        let test = ["node", "test", "-n", NODE, "--image", &image.0];
        cluster.attempt(test).unwrap().stdout
    };
    let new = Image::with_variables("new", &files, &[], "CUDA_VERSION=13.0.1");
    let error = fail(&cluster, "new", &new);
    assert_eq!(error["code"], "JobFailed");
    assert!(
        text(&error, "/message").contains("needs a newer GPU driver"),
        "{error}"
    );

    let good = Image::make("cuda", &files, &[]);
    assert!(!text(&fail(&cluster, "bug", &good), "/message").contains("CUDA"));
    on_host(&mut cluster, "sed -i /nvidia-uvm/d /etc/cdi/nvidia.yaml");
    let error = fail(&cluster, "outdated", &good);
    assert_eq!(error["code"], "NodeError");
    assert!(
        text(&error, "/message").contains("lacks /dev/nvidia-uvm"),
        "{error}"
    );
    let terminate = in_experiment(&["job", "terminate"], &["-n", "outdated"]);
    cluster.attempt(terminate).unwrap();
    let tested = test(&cluster, &good);
    assert!(
        tested.contains("error 999") && tested.contains("nvidia-ctk"),
        "{tested}"
    );
}

#[test]
#[ignore = "needs micromamba"]
fn nightly_apptainer_runs_the_images_of_a_gpu_site_and_keeps_the_driver_on_the_library_path() {
    // It looks for its helper programs on the PATH.
    let programs = interpreter("apptainer").with_file_name("");
    let wrapper = tempfile::tempdir().unwrap();
    let apptainer = wrapper.path().join("apptainer");
    let script = format!(
        "#!/bin/sh\nPATH={}:$PATH exec apptainer \"$@\"\n",
        programs.display()
    );
    fs::write(&apptainer, script).unwrap();
    output(
        Command::new("chmod")
            .args(["-R", "755"])
            .arg(wrapper.path()),
    )
    .unwrap();
    let (cluster, directory) = start(apptainer.to_str().unwrap());
    let image = image(&cluster, "apptainer", &[]);
    let [archive, file] =
        ["image.tar", "image.sif"].map(|it| format!("{}/{it}", directory.display()));
    podman(&["save", "--quiet", "--output", &archive, &image.0]);
    let mut build = Command::new(&apptainer);
    build.args(["build", "--disable-cache", &file]);
    output(build.arg(format!("docker-archive:{archive}"))).unwrap();
    let binding = format!("site={file}");
    let bind = ["workspace", "update", "-n", WORKSPACE];
    let bind = [&bind[..], &["--bind-image", &binding]].concat();
    cluster.command(bind).unwrap();
    let path = look(&cluster, "site", "echo $LD_LIBRARY_PATH");
    assert_eq!(path, "/of/the/job:/.singularity.d/libs\n");
}
