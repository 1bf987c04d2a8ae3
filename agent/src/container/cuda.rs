//! Tries CUDA inside a container, where the runtime's configuration and the image's libraries can
//! break it although it works on the host.
//!
//! The check loads a library of the container, so it runs as the job's user, behind the job's GPU
//! filter, and in a PID namespace that ends with it. A job can fake its result, so the result alone
//! never counts against a node.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use trainyard_runtime::daemon::program::{self, Keep};
use trainyard_shared::job::image::NEEDS_NEWER_DRIVER;
use trainyard_shared::text::{escape, shorten};

use super::command::plain;
use crate::isolation::container::Container;
use crate::os::controllers::LimitGroup;
use crate::os::libcuda::{self, NAME as LIBRARY};
use crate::os::user::Credentials;
use crate::process::tools::Tools;

/// The hidden subcommand.
pub const SUBCOMMAND: &str = "cuda";
/// The environment variable with the [`Request`]. Without it, the check runs where it was started.
const REQUEST: &str = "TRAINYARD_CUDA_REQUEST";
/// What the check reads of the job's environment.
const VARIABLES: [&str; 3] = ["LD_LIBRARY_PATH", "CUDA_VISIBLE_DEVICES", "CUDA_VERSION"];
/// What `cuInit` returns if the image's compatibility libraries do not suit the driver or the GPU.
const INCOMPATIBLE: [i32; 2] = [803, 804];
const DEADLINE: Duration = Duration::from_secs(15);

/// The exit status of the check. The script of `node test` reads it too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Finding {
    Works = 0,
    Fails = 10,
    NoLibrary = 11,
    ImageTooNew = 12,
}

#[derive(Debug, Serialize, Deserialize)]
struct Request {
    container: Container,
    user: Credentials,
    variables: BTreeMap<String, String>,
}

/// What is wrong with CUDA in the container, with a sentence about it. `None` also if the check
/// could not run.
pub(crate) async fn check(
    tools: &Tools,
    (container, user): (Container, &Credentials),
    mut variables: BTreeMap<String, String>,
    gpu_filter: Option<LimitGroup>,
) -> Option<(Finding, String)> {
    variables.retain(|name, _| VARIABLES.contains(&name.as_str()));
    let request = Request {
        container,
        user: user.clone(),
        variables,
    };
    let mut command = plain(Path::new("unshare"));
    command.args(["--pid", "--kill-child"]);
    command.arg(tools.program()).arg(SUBCOMMAND);
    command.env(REQUEST, serde_json::to_string(&request).ok()?);
    if let Some(filter) = gpu_filter {
        filter.enter_before_exec(command.as_std_mut()).ok()?;
    }
    let finished = program::run(&mut command, DEADLINE, Keep::Last(1_024))
        .await
        .ok()?;
    let status = finished.status?.code()?;
    let mut faults = [Finding::Fails, Finding::NoLibrary, Finding::ImageTooNew].into_iter();
    let sentence = shorten::cut(finished.stdout.lines().next_back()?, 300);
    Some((
        faults.find(|it| *it as i32 == status)?,
        escape::line(&sentence).to_string(),
    ))
}

/// Entry point of the hidden subcommand.
pub fn main() -> ExitCode {
    if let Ok(text) = std::env::var(REQUEST)
        && enter(&text).is_none()
    {
        return ExitCode::FAILURE;
    }
    let wanted = std::env::var("CUDA_VERSION").unwrap_or_default();
    let (finding, sentence) = judge(initialise(), &wanted);
    println!("{sentence}");
    ExitCode::from(finding as u8)
}

#[allow(unsafe_code)] // The library reads the environment.
fn enter(request: &str) -> Option<()> {
    let request: Request = serde_json::from_str(request).ok()?;
    request.container.namespaces().ok()?.enter().ok()?;
    request.user.assume().ok()?;
    nix::sys::prctl::set_no_new_privs().ok()?;
    // The change of user has cleared it.
    nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGKILL).ok()?;
    for (name, value) in request
        .variables
        .iter()
        .filter(|(_, it)| !it.contains('\0'))
    {
        // SAFETY: the process has one thread.
        unsafe { std::env::set_var(name, value) };
    }
    Some(())
}

/// The result of `cuInit`, and the newest version of CUDA that the library supports, or 0.
fn initialise() -> Option<(i32, i32)> {
    // This program's loader ignores the variable.
    let path = std::env::var("LD_LIBRARY_PATH").unwrap_or_default();
    let files = path.split(':').filter(|it| !it.is_empty());
    let files = files.map(|directory| format!("{directory}/{LIBRARY}"));
    let mut files = files.chain([LIBRARY.to_owned()]);
    files.find_map(|file| libcuda::initialise(&file))
}

/// `wanted`: the image's `CUDA_VERSION`, or empty. A driver runs all releases of its major version.
fn judge(result: Option<(i32, i32)>, wanted: &str) -> (Finding, String) {
    let Some((code, version)) = result else {
        return (
            Finding::NoLibrary,
            format!("the container has no usable {LIBRARY}"),
        );
    };
    let major = wanted
        .split('.')
        .next()
        .and_then(|it| it.parse::<i32>().ok());
    let supported = version / 1_000;
    let too_new = |why: String| {
        let remedy =
            "use an image with an older CUDA, or ask an administrator to upgrade the driver";
        (
            Finding::ImageTooNew,
            format!("{NEEDS_NEWER_DRIVER} ({why}); {remedy}"),
        )
    };
    match major.filter(|major| supported > 0 && *major > supported) {
        _ if INCOMPATIBLE.contains(&code) => too_new(format!("cuInit returns error {code}")),
        Some(major) if code == 0 => too_new(format!(
            "it has CUDA {major}, and the driver supports CUDA {supported}"
        )),
        _ if code == 0 => (Finding::Works, "CUDA starts".to_owned()),
        _ => (
            Finding::Fails,
            format!("CUDA does not start in the container (cuInit returns error {code})"),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_newer_major_version_or_unsuitable_libraries_are_the_images_fault() {
        for (result, wanted, expected) in [
            (Some((0, 12_020)), "12.9.1", Finding::Works),
            (Some((0, 0)), "13.0", Finding::Works),
            (Some((0, 12_020)), "13.0", Finding::ImageTooNew),
            (Some((804, 0)), "", Finding::ImageTooNew),
            (Some((999, 12_020)), "13.0", Finding::Fails),
            (None, "", Finding::NoLibrary),
        ] {
            assert_eq!(judge(result, wanted).0, expected, "{result:?} {wanted}");
        }
    }
}
