//! Containers whose runtime keeps none: with stand-ins for apptainer and enroot, which run the
//! first process where they are themselves.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use tempfile::TempDir;
use tokio::sync::oneshot;
use trainyard_agent::container::{AllowedGpus, ContainerError, ContainerSpec, Runtime};
use trainyard_agent::isolation::container::Container;
use trainyard_agent::os::user::Credentials;
use trainyard_agent::process::tools::Tools;

const APPTAINER: &str = r#"#!/bin/sh
[ "$1" != --silent ] || shift
case "$1 $4" in
  pull*good) echo "[INFO] it pulls" >&2; echo layers >"$3" ;;
  pull*liar) echo layers and lies >"$3" ;;
  pull*slow) echo "[INFO] it pulls" >&2; sleep 1000 ;;
  pull*bad) echo "[INFO] it looks" >&2; echo "[FATAL] no such image" >&2; exit 1 ;;
  build*) mkdir "$3"; cp "$4" "$3" ;;
  exec*)
    echo "[INFO] it starts" >&2
    while [ "${1##*/}" != root ]; do shift; done
    grep -q layers "$1/image" || exit 1
    ! grep -q lies "$1/image" || echo 1
    shift
    "$@"
    exit ;;
esac
"#;

const ENROOT: &str = r#"#!/bin/sh
case "$1 $4" in
  import*#good) echo "[INFO] it pulls" >&2; echo layers >"$3" ;;
  import*#slow) echo "[INFO] it pulls" >&2; sleep 1000 ;;
  import*#bad) echo "[INFO] it looks" >&2; echo "[FATAL] no such image" >&2; exit 1 ;;
  create*) echo "of no interest" >&2; mkdir "$ENROOT_DATA_PATH/$3"; cp "$4" "$ENROOT_DATA_PATH/$3" ;;
  start*)
    echo "[INFO] it starts" >&2
    while [ "$1" != root ]; do shift; done
    grep -q layers "$ENROOT_DATA_PATH/$1/image" || exit 1
    shift
    exec "$@" ;;
esac
"#;

/// They are started in namespaces, which takes root.
fn hosts() -> Vec<Host> {
    assert!(nix::unistd::Uid::effective().is_root(), "needs root");
    vec![
        Host::new("apptainer", APPTAINER),
        Host::new("enroot", ENROOT),
    ]
}

struct Host {
    folder: TempDir,
    runtime: Runtime,
}

impl Host {
    fn new(name: &str, standin: &str) -> Host {
        let folder = tempfile::tempdir().unwrap();
        // Others than root must get in.
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o755)).unwrap();
        let program = folder.path().join(name);
        fs::write(&program, standin).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
        let agent = env!("CARGO_BIN_EXE_trainyard-agent");
        symlink(agent, folder.path().join("trainyard-agent")).unwrap();
        let state = folder.path().join("containers");
        let runtime = Runtime::find(program.to_str(), &[], state).unwrap();
        Host { folder, runtime }
    }

    fn wanted(&self, image: &str) -> ContainerSpec {
        ContainerSpec {
            account: None,
            cache: None,
            replaceable: None,
            views: Vec::new(),
            name: "c-1".into(),
            image: image.into(),
            login: None,
            access: trainyard_agent::container::ImageAccess::default(),
            user: Credentials {
                uid: 0,
                gid: 0,
                groups: Vec::new(),
            },
            shm_size: String::new(),
            directories: Vec::new(),
            tools: Tools {
                dir: self.folder.path().to_owned(),
                loader: None,
                original: None,
            },
            gpus: false,
            own_gpus: None,
            fabric: false,
            extras: Default::default(),
        }
    }

    async fn start(
        &self,
        wanted: &ContainerSpec,
        mut said: impl FnMut(&str),
    ) -> Result<Container, ContainerError> {
        let image = self.runtime.resolve(wanted, true, &mut said).await?;
        let started = self.runtime.start_attended(wanted, &image, &mut said);
        Ok(started.await?.container)
    }

    fn kept(&self) -> bool {
        Path::new(&self.folder.path().join("containers/c-1")).exists()
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_first_process_is_in_the_cgroup_with_the_gpu_filter() {
    for hierarchy in super::device_filter::hierarchies() {
        for host in hosts() {
            let bound = hierarchy.bound(&format!("test-first-{}", std::process::id()), &[]);
            let group = bound.group.clone();
            fs::create_dir(&group).unwrap();
            let mut wanted = host.wanted("good");
            wanted.own_gpus = Some(AllowedGpus {
                bound,
                uuids: Vec::new(),
            });
            let first = host.start(&wanted, |_| ()).await.unwrap();
            let members = fs::read_to_string(group.join("cgroup.procs")).unwrap();
            host.runtime.remove(&wanted.name).await.unwrap();
            // A process leaves its cgroup a moment after it has closed its files.
            for _ in 0..100 {
                if fs::remove_dir(&group).is_ok() {
                    break;
                }
                tokio::time::sleep(std::time::Duration::from_millis(10)).await;
            }
            let is_first = |pid| first.root() == Path::new("/proc").join(pid).join("root");
            assert!(members.lines().any(is_first), "{hierarchy:?}: {members}");
        }
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_container_runs_until_it_is_removed() {
    for host in hosts() {
        let first = host.start(&host.wanted("good"), |_| ()).await;
        let first = first.unwrap();
        assert!(first.is_running());

        // One that an earlier attempt left is replaced.
        let second = host.start(&host.wanted("good"), |_| ()).await;
        let second = second.unwrap();
        assert!(second.is_running() && !first.is_running());

        host.runtime.remove("c-1").await.unwrap();
        assert!(!second.is_running() && !host.kept());
        host.runtime.remove("c-1").await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_image_is_got_once() {
    for host in hosts() {
        for expected in [
            &[
                "[INFO] it pulls",
                "unpacking the image for this user; later jobs start without this step",
                "[INFO] it starts",
            ][..],
            &["[INFO] it starts"],
        ] {
            let mut said = Vec::new();
            let wanted = host.wanted("good");
            let started = host.start(&wanted, |line| said.push(line.to_owned()));
            started.await.unwrap();
            assert_eq!(said, expected);
            host.runtime.remove("c-1").await.unwrap();
        }
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_busy_agent_passes_on_all_output_from_before_the_start() {
    for (runtime, standin) in [("apptainer", APPTAINER), ("enroot", ENROOT)] {
        let standin = standin.replace(r#"echo "[INFO] it starts""#, "seq 20");
        let host = Host::new(runtime, &standin);
        let wanted = host.wanted("good");
        let mut last = String::new();
        // It blocks the thread, so that the output and the first process's answer arrive together.
        let busy = async {
            loop {
                std::thread::sleep(std::time::Duration::from_millis(100));
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            started = host.start(&wanted, |line| line.clone_into(&mut last)) => started.unwrap(),
            never = busy => never,
        };
        host.runtime.remove("c-1").await.unwrap();
        assert_eq!(last, "20", "{runtime}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_working_directory_of_the_host_is_not_mounted_over_files_of_the_image() {
    // The unpacked image has files in `/usr`, and none in `/etc`. The start fails with the
    // runtime's arguments.
    let standin = r#"#!/bin/sh
[ "$1" != --silent ] || shift
case $1 in
  build) mkdir -p "$3/usr/code" ;;
  create) mkdir -p "$ENROOT_DATA_PATH/$3/usr/code" ;;
  *) echo "$*" >&2; exit 1 ;;
esac
"#;
    for runtime in ["apptainer", "enroot"] {
        let host = Host::new(runtime, standin);
        for (directory, is_mounted) in [("/usr", false), ("/etc", true), ("/missing", false)] {
            let mut wanted = host.wanted("/image");
            wanted.directories = vec![directory.into()];
            wanted.replaceable = Some(directory.into());
            let arguments = host.start(&wanted, |_| ()).await.unwrap_err().0;
            host.runtime.remove("c-1").await.unwrap();
            assert!(arguments.contains("--mount"), "{arguments}");
            assert_eq!(arguments.contains(directory), is_mounted, "{arguments}");
        }
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_image_file_is_unpacked_again_only_if_it_changes_or_was_left_incomplete() {
    // Unpacking fails halfway if the file says so. A start fails with the image's contents.
    let standin = r#"#!/bin/sh
[ "$1" != --silent ] || shift
case $1 in
  build) mkdir "$3"; cp "$4" "$3/image"; echo >>"$4.unpacked"; [ ! -e "$4.fails" ] ;;
  exec) while [ "${1##*/}" != root ]; do shift; done; cat "$1/image" >&2; echo changed >"$1/image"; exit 1 ;;
esac
"#;
    let host = Host::new("apptainer", standin);
    let file = |name: &str| host.folder.path().join(name);
    let wanted = host.wanted(file("a.sif").to_str().unwrap());
    let start = async || {
        let error = host.start(&wanted, |_| ()).await.unwrap_err().0;
        host.runtime.remove("c-1").await.unwrap();
        (error, fs::read(file("a.sif.unpacked")).unwrap().len())
    };
    fs::write(file("a.sif"), "one").unwrap();
    fs::write(file("a.sif.fails"), "").unwrap();
    start().await;
    fs::remove_file(file("a.sif.fails")).unwrap();
    assert_eq!(start().await, ("apptainer: one".to_owned(), 2));
    assert_eq!(start().await, ("apptainer: one".to_owned(), 2));
    fs::write(file("a.sif"), "other").unwrap();
    assert_eq!(start().await, ("apptainer: other".to_owned(), 3));
}

/// Tasks would enter the process that it names.
#[tokio::test]
#[ignore = "needs root"]
async fn an_image_cannot_pass_another_process_off_as_its_container() {
    if let Some(host) = hosts().first() {
        let started = host.start(&host.wanted("liar"), |_| ()).await;
        started.unwrap_err();
        host.runtime.remove("c-1").await.unwrap();
        assert!(!host.kept());
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_start_that_fails_gives_the_runtimes_words() {
    for host in hosts() {
        let mut said = Vec::new();
        let wanted = host.wanted("bad");
        let started = host.start(&wanted, |line| said.push(line.to_owned()));
        let error = started.await.unwrap_err();
        let expected = format!("{}: [FATAL] no such image", host.runtime.name());
        assert_eq!(error.to_string(), expected);
        assert_eq!(said, ["[INFO] it looks", "[FATAL] no such image"]);
        host.runtime.remove("c-1").await.unwrap();
        assert!(!host.kept());
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_start_can_be_given_up() {
    for host in hosts() {
        let (pulls, pulling) = oneshot::channel();
        let mut pulls = Some(pulls);
        let wanted = host.wanted("slow");
        let starting = host.start(&wanted, |_| {
            pulls.take().unwrap().send(()).unwrap();
        });
        tokio::select! {
            started = starting => panic!("{started:?}"),
            told = pulling => told.unwrap(),
        }
        // Returns only once the program has ended, and all that it started.
        host.runtime.remove("c-1").await.unwrap();
        assert!(!host.kept());
    }
}
