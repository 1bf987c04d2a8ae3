//! Selects the container runtime: the first that is installed or, on a host with GPUs, the first
//! that can pass GPUs to containers.
//!
//! podman needs a CDI specification that its version can read; docker and enroot need an NVIDIA
//! program. These requirements are looked up, not tested. A runtime that seems to miss one is still
//! used if there is no better choice, and its errors then mention the finding.
//!
//! A restarted agent must find its earlier containers, so it keeps their runtime for as long as any
//! of them exist.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tracing::warn;
use trainyard_runtime::daemon::program::{self, Keep};

use super::cdi::{DESCRIPTIONS, KIND};
use super::command::{PATH, plain};
use super::runtime::{ContainerError, Runtime};

/// Names the program by which containers are made, in the directory of their state.
const NOTE: &str = "runtime";
const NO_CDI: &str = "podman has no CDI specification of the GPUs: enable nvidia-cdi-refresh.service, or run `nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml`";
/// Longest that a program may take to say its version.
const VERSION_MAX: Duration = Duration::from_secs(5);

/// For this long after a boot, a missing CDI specification may still be on its way.
const BOOTING: Duration = Duration::from_secs(300);
/// How many seconds an agent then waits for it before it changes to another runtime.
const CDI_WAIT_S: u32 = 30;

/// A version as far as it matters here.
type Version = (u32, u32);

/// Where the programs and files of a host are.
struct SearchPaths {
    path: String,
    descriptions: Vec<PathBuf>,
}

impl SearchPaths {
    fn of_host() -> Self {
        Self {
            path: PATH.to_owned(),
            descriptions: DESCRIPTIONS.map(PathBuf::from).to_vec(),
        }
    }
}

impl Runtime {
    /// Why containers may still not get the host's GPUs, with the remedy; `None`: nothing is known
    /// to be missing.
    pub async fn shortcoming(&self) -> Option<&str> {
        let lacks = self.lacks.as_deref()?;
        self.lacks(&SearchPaths::of_host()).await.map(|_| lacks)
    }

    /// The runtime of this host; see [`Runtime::find`].
    pub async fn choose(
        chosen: Option<&str>,
        options: &[String],
        state: PathBuf,
        has_gpus: bool,
    ) -> Option<Runtime> {
        let places = SearchPaths::of_host();
        let found = Runtime::all(chosen, options, &state, &places.path);
        let earlier = earlier(&found, &state).cloned();
        let best = if has_gpus {
            let is_booting = Duration::from_nanos(crate::os::clock::boottime_ns()) < BOOTING;
            if let Some(earlier) = earlier.as_ref().filter(|_| is_booting) {
                wait_for_cdi(earlier, &found, &places).await;
            }
            best(found, &places).await
        } else {
            found.into_iter().next()
        }?;
        match earlier {
            Some(earlier) if earlier.program != best.program => {
                if earlier.left().await.is_ok_and(|left| left.is_empty()) {
                    return Some(best);
                }
                let (now, next) = (earlier.name(), best.name());
                warn!(
                    "{now} still has containers; the agent switches to {next} when it starts and none remain"
                );
                Some(earlier)
            }
            _ => Some(best),
        }
    }

    /// Remembers who makes the containers.
    pub(super) fn note(&self) -> Result<(), ContainerError> {
        let (file, program) = (self.state.join(NOTE), self.program.to_string_lossy());
        if fs::read_to_string(&file).is_ok_and(|known| known == program) {
            return Ok(());
        }
        fs::create_dir_all(&self.state)
            .and_then(|()| fs::write(file, program.as_bytes()))
            .map_err(|error| ContainerError(format!("{}: {error}", self.state.display())))
    }

    /// Why the runtime cannot pass GPUs to containers, as far as is known without trying.
    async fn lacks(&self, places: &SearchPaths) -> Option<String> {
        let name = self.name();
        let has = |program: &str| {
            crate::isolation::container::has_program(Path::new("/"), &places.path, program)
        };
        match name.as_str() {
            "podman" => podman_lacks(self.version().await?, &places.descriptions),
            "docker" => {
                // A package of podman's has a program of this name.
                let is_podman = self.says_version().await.contains("podman");
                let lacks = is_podman || !has("nvidia-container-runtime-hook");
                lacks.then(|| "docker needs the package nvidia-container-toolkit".to_owned())
            }
            "enroot" => (!has("nvidia-container-cli"))
                .then(|| "enroot needs the package libnvidia-container-tools".to_owned()),
            _ => None,
        }
    }

    async fn version(&self) -> Option<Version> {
        version(self.says_version().await.split_whitespace().last()?)
    }

    async fn says_version(&self) -> String {
        let mut command = plain(&self.program);
        let finished =
            program::run(command.arg("--version"), VERSION_MAX, Keep::First(4_096)).await;
        let Some(finished) = finished.ok().filter(|finished| finished.status.is_some()) else {
            warn!(program = %self.program.display(), "does not report its version");
            return String::new();
        };
        finished.stdout
    }
}

/// The runtimes in which an earlier agent may have left containers.
fn earlier<'r>(found: &'r [Runtime], state: &Path) -> Option<&'r Runtime> {
    match fs::read_to_string(state.join(NOTE)) {
        Ok(program) => found.iter().find(|r| r.program == Path::new(&program)),
        // Old data: before there was a note, it was the first.
        Err(_) => found.first().filter(|_| state.exists()),
    }
}

/// Gives NVIDIA's toolkit time to write the CDI specification, if the host would otherwise change
/// from podman to another runtime and pull all images again. An agent that has running containers
/// does not wait.
async fn wait_for_cdi(earlier: &Runtime, found: &[Runtime], places: &SearchPaths) {
    let is_missing = async || earlier.lacks(places).await.as_deref() == Some(NO_CDI);
    let would_change = is_missing().await
        && (best(found.to_vec(), places).await).is_some_and(|best| best.lacks.is_none())
        && earlier.left().await.is_ok_and(|left| left.is_empty());
    if !would_change {
        return;
    }
    warn!("{NO_CDI}; waiting up to {CDI_WAIT_S} s for it");
    for _ in 0..CDI_WAIT_S {
        tokio::time::sleep(Duration::from_secs(1)).await;
        if !is_missing().await {
            return;
        }
    }
}

/// The first that can pass GPUs on; else the first, with what all of them lack.
async fn best(found: Vec<Runtime>, places: &SearchPaths) -> Option<Runtime> {
    let mut lacking = Vec::new();
    for runtime in &found {
        match runtime.lacks(places).await {
            Some(lacks) => lacking.push(lacks),
            None => return Some(runtime.clone()),
        }
    }
    let first = found.into_iter().next()?;
    Some(Runtime {
        lacks: Some(lacking.join("; ")),
        ..first
    })
}

/// `4.9.3`, or the beginning of it.
fn version(text: &str) -> Option<Version> {
    let mut numbers = text.split('.').map(|number| {
        let digits = number.trim_matches(|c: char| !c.is_ascii_digit());
        digits.parse::<u32>().ok()
    });
    Some((numbers.next()??, numbers.next()??))
}

fn podman_lacks(own: Version, descriptions: &[PathBuf]) -> Option<String> {
    let (major, minor) = own;
    let upgrade = |needed: Version, why: &str| {
        let (to, part) = needed;
        format!("podman {major}.{minor} {why}: upgrade it to {to}.{part}, or install docker")
    };
    if own < (4, 1) {
        return Some(upgrade((4, 1), "cannot pass GPUs to containers"));
    }
    let files = descriptions.iter().flat_map(fs::read_dir);
    let texts = files.flatten().flatten().filter_map(|file| {
        let text = fs::read_to_string(file.path()).ok()?;
        text.contains(KIND).then_some((file.path(), text))
    });
    let mut unreadable = None;
    for (path, text) in texts {
        let needed = described(&text).map_or((4, 1), podman_for);
        if own >= needed {
            return None;
        }
        let mut remedy = upgrade(needed, &format!("cannot read {}", path.display()));
        if own >= (4, 5) {
            remedy.push_str(
                ", or generate the file with NVIDIA_CTK_CDI_GENERATE_FEATURE_FLAGS=no-additional-gids-for-device-nodes",
            );
        }
        unreadable = Some(remedy);
    }
    Some(unreadable.unwrap_or_else(|| NO_CDI.to_owned()))
}

/// The version of a description, in YAML or JSON.
fn described(text: &str) -> Option<Version> {
    let (_, rest) = text.split_once("cdiVersion")?;
    version(
        rest.lines()
            .next()?
            .trim_matches(|c: char| !c.is_ascii_digit()),
    )
}

/// The first podman that reads descriptions of this version. Each refuses those that are newer than
/// itself.
fn podman_for(description: Version) -> Version {
    match description {
        (0, 0..=4) => (4, 1),
        (0, 5..=6) => (4, 5),
        _ => (5, 1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    /// A host with these programs, each of which says a version.
    struct Host {
        directory: tempfile::TempDir,
        places: SearchPaths,
    }

    impl Host {
        fn new(programs: &[(&str, &str)]) -> Host {
            let directory = tempfile::tempdir().unwrap();
            let (programs_at, cdi) = (directory.path().join("bin"), directory.path().join("cdi"));
            fs::create_dir(&programs_at).unwrap();
            fs::create_dir(&cdi).unwrap();
            for (name, says) in programs {
                let program = programs_at.join(name);
                fs::write(&program, format!("#!/bin/sh\necho '{says}'\n")).unwrap();
                fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
            }
            let places = SearchPaths {
                path: programs_at.display().to_string(),
                descriptions: vec![directory.path().join("none"), cdi],
            };
            Host { directory, places }
        }

        fn describe(&self, version: &str) {
            let text = format!("---\ncdiVersion: {version}\nkind: nvidia.com/gpu\n");
            fs::write(self.directory.path().join("cdi/nvidia.yaml"), text).unwrap();
        }

        fn found(&self) -> Vec<Runtime> {
            Runtime::all(
                None,
                &[],
                &self.directory.path().join("state"),
                &self.places.path,
            )
        }

        async fn chosen(&self) -> (String, String) {
            let best = best(self.found(), &self.places).await.unwrap();
            (best.name(), best.lacks.unwrap_or_default())
        }
    }

    const OLD: (&str, &str) = ("podman", "podman version 3.4.4");
    const DEBIAN: (&str, &str) = ("podman", "podman version 4.9.3");
    const DOCKER: (&str, &str) = ("docker", "Docker version 24.0.5, build 24.0.5-0ubuntu1");
    const HOOK: (&str, &str) = ("nvidia-container-runtime-hook", "");

    #[tokio::test]
    async fn a_host_with_gpus_takes_the_first_runtime_that_can_pass_them_on() {
        let taken = |name: &str| (name.to_owned(), String::new());
        let old = Host::new(&[OLD, DOCKER, HOOK]);
        old.describe("0.5.0");
        assert_eq!(old.chosen().await, taken("docker"));
        let new = Host::new(&[DEBIAN, DOCKER, HOOK]);
        assert_eq!(
            new.chosen().await,
            taken("docker"),
            "nothing describes GPUs"
        );
        new.describe("0.5.0");
        assert_eq!(new.chosen().await, taken("podman"));
        new.describe("0.7.0");
        assert_eq!(new.chosen().await, taken("docker"));
    }

    #[tokio::test]
    async fn where_none_can_the_first_is_taken_and_says_why() {
        let host = Host::new(&[OLD, DOCKER]);
        let (name, why) = host.chosen().await;
        assert_eq!(name, "podman");
        assert_eq!(
            why,
            "podman 3.4 cannot pass GPUs to containers: upgrade it to 4.1, or install docker; \
             docker needs the package nvidia-container-toolkit"
        );
        let disguised = Host::new(&[DEBIAN, ("docker", "podman version 4.9.3"), HOOK]);
        let (name, why) = disguised.chosen().await;
        assert_eq!(name, "podman");
        assert!(why.starts_with("podman has no CDI specification"), "{why}");
    }

    #[tokio::test]
    async fn podman_is_kept_if_its_cdi_specification_appears_late() {
        let host = Host::new(&[DEBIAN, DOCKER, HOOK]);
        let found = host.found();
        let choose = async {
            wait_for_cdi(&found[0], &found, &host.places).await;
            host.chosen().await.0
        };
        let late = async {
            tokio::time::sleep(Duration::from_millis(500)).await;
            host.describe("0.5.0");
        };
        assert_eq!(tokio::join!(choose, late).0, "podman");
    }

    #[test]
    fn containers_that_are_left_name_their_runtime() {
        let host = Host::new(&[DEBIAN, DOCKER]);
        let (found, state) = (host.found(), host.directory.path().join("state"));
        assert_eq!(earlier(&found, &state), None, "it never made one");
        fs::create_dir(&state).unwrap();
        assert_eq!(
            earlier(&found, &state),
            found.first(),
            "an older release did"
        );
        found[1].note().unwrap();
        assert_eq!(earlier(&found, &state), found.get(1));
    }

    #[test]
    fn versions_are_read_as_programs_say_them() {
        assert_eq!(version("4.9.3"), Some((4, 9)));
        assert_eq!(version("5.0.0-dev"), Some((5, 0)));
        assert_eq!(version("unknown"), None);
        assert_eq!(
            described("{\"cdiVersion\": \"0.6.0\", \"kind\""),
            Some((0, 6))
        );
    }
}
