//! The command lines and messages of container runtimes.

use trainyard_shared::job::image::qualified;

use super::*;
use crate::container::arguments::bind;
use crate::os::machine::memory_bytes;

#[test]
fn images_without_a_registry_are_docker_hubs() {
    for (image, whole) in [
        ("ubuntu", "docker.io/library/ubuntu"),
        ("python:3.12", "docker.io/library/python:3.12"),
        ("microsoft/cntk:2.5", "docker.io/microsoft/cntk:2.5"),
        (
            "nvcr.io/nvidia/pytorch:25.01",
            "nvcr.io/nvidia/pytorch:25.01",
        ),
        ("host:5000/x", "host:5000/x"),
        ("localhost/x:1", "localhost/x:1"),
        ("/images/x.sif", "/images/x.sif"),
    ] {
        assert_eq!(qualified(image), whole);
    }
}

#[test]
fn paths_may_have_colons_and_commas() {
    assert_eq!(
        bind("/runs/12:30", "/runs/12:30", ""),
        "type=bind,source=/runs/12:30,destination=/runs/12:30"
    );
    assert_eq!(
        bind("/a,b", "/a,b", ",readonly"),
        "type=bind,\"source=/a,b\",\"destination=/a,b\",readonly"
    );
}

#[test]
fn the_reason_is_what_stands_before_the_hint() {
    let mut reason = String::new();
    for line in [
        "Unable to find image",
        "docker: invalid reference format",
        "",
        "Run 'docker run --help' for more information",
    ] {
        keep_reason(&mut reason, line);
    }
    assert_eq!(reason, "docker: invalid reference format");
}

#[test]
fn a_runtime_that_is_root_gets_no_directory_of_the_job() {
    let wanted = ContainerSpec {
        account: None,
        cache: None,
        name: "trainyard-n-1-u-1".into(),
        image: "pytorch/pytorch:2".into(),
        login: None,
        access: crate::container::ImageAccess::default(),
        user: Credentials {
            uid: 990,
            gid: 991,
            groups: Vec::new(),
        },
        shm_size: "16gb".into(),
        directories: vec!["/d/jobs/u-1".into(), "/d/mounts/w/c".into()],
        replaceable: None,
        views: Vec::new(),
        tools: Tools {
            dir: "/d/tools".into(),
            loader: Some("ld.so".into()),
            original: None,
        },
        gpus: true,
        own_gpus: None,
        fabric: true,
        extras: Extras::default(),
    };
    let line =
        |runtime| run_arguments(&wanted, runtime, "a=b", &["nofile=1:2".to_owned()]).join(" ");
    assert_eq!(
        line("podman"),
        "run --detach --name trainyard-n-1-u-1 --label a=b --pull=never --network host --pid host --ipc private --security-opt label=disable \
             --user 990:991 --workdir / --security-opt no-new-privileges --shm-size 16gb --ulimit nofile=1:2 \
             --mount type=bind,source=/d/tools,destination=/d/tools,readonly --device nvidia.com/gpu=all \
             --device /dev/infiniband --entrypoint /d/tools/ld.so pytorch/pytorch:2 --library-path /d/tools \
             /d/tools/trainyard-agent hold"
    );
    let docker = line("docker");
    assert!(docker.contains(" --gpus all "), "{docker}");
    let mut filtered = wanted.clone();
    filtered.own_gpus = Some(AllowedGpus {
        bound: device_filter::Hierarchy::Devices("/d".into()).bound("j", &[3, 1]),
        uuids: vec!["GPU-a".into(), "GPU-b".into()],
    });
    let docker = run_arguments(&filtered, "docker", "a=b", &[]).join(" ");
    assert!(docker.starts_with("run --detach "), "{docker}");
    assert!(
        docker.contains(" --gpus \"device=GPU-a,GPU-b\" "),
        "{docker}"
    );
    filtered.gpus = false;
    let none = run_arguments(&filtered, "docker", "a=b", &[]).join(" ");
    assert!(
        none.contains(" --env NVIDIA_VISIBLE_DEVICES=void "),
        "{none}"
    );
    let large = ContainerSpec {
        shm_size: String::new(),
        ..wanted
    };
    let line = run_arguments(&large, "podman", "a=b", &[]).join(" ");
    let half = format!(" --shm-size {}b ", memory_bytes() / 2);
    assert!(line.contains(&half), "{line}");
}
