//! Sets the environment variables of PyTorch's flight recorder, so that its dumps stay with the
//! job's logs and the agent can request one.
//!
//! These defaults must never break a job. PyTorch aborts a rank that cannot create the recorder's
//! pipe, and a container that the job starts inherits the variables but not the agent's
//! directories. The pipes therefore lie directly in `/dev/shm`, which NCCL needs anyway and in
//! which every user may write. A dump that cannot be written is only logged.

use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;

use nix::sys::statvfs::{FsFlags, statvfs};
use trainyard_proto::v1::JobSpec;

use crate::layout::Layout;
use crate::layout::environment::Environment;

/// Collectives that each rank remembers.
const ENTRIES: &str = "2000";
/// Where the pipes are.
pub(crate) const PIPE_DIRECTORY: &str = "/dev/shm";

/// Adds the variables that a job with GPUs or a PyTorch launcher does not set itself, under either
/// of their names.
pub(crate) fn add(spec: Option<&JobSpec>, layout: &Layout, environment: &mut Environment) {
    let is_torch =
        spec.is_some_and(|it| it.py_torch_settings.is_some() || it.torchrun_settings.is_some());
    let is_slurm = spec.is_some_and(|it| it.slurm_settings.is_some());
    if is_slurm || !is_torch && layout.gpus.is_empty() {
        return;
    }
    // PyTorch appends the rank to both paths.
    let name = format!("flight-recorder-{}-rank-", layout.attempt);
    let dump = layout.stdouterr_dir.join(&name).to_string();
    let pipe = format!(
        "{PIPE_DIRECTORY}/{}",
        pipe_prefix(&layout.uid, layout.attempt)
    );
    let pipe = is_open_to_all(Path::new(PIPE_DIRECTORY)).then_some(pipe);
    add_defaults(dump, pipe, environment);
}

fn add_defaults(dump: String, pipe: Option<String>, environment: &mut Environment) {
    // PyTorch 2.8 to 2.10 record by the first name, but open their pipe only for the second.
    let sizes = ["TORCH_FR_BUFFER_SIZE", "TORCH_NCCL_TRACE_BUFFER_SIZE"];
    let chosen = sizes.iter().find_map(|name| environment.get(*name));
    let size = chosen.map_or(ENTRIES, String::as_str).to_owned();
    // The first name of each is set.
    let defaults: [(&[&str], Option<String>); 4] = [
        (&sizes[..1], Some(size.clone())),
        (&sizes[1..], Some(size)),
        (
            &["TORCH_NCCL_DEBUG_INFO_TEMP_FILE", "TORCH_FR_DUMP_TEMP_FILE"],
            Some(dump),
        ),
        (&["TORCH_NCCL_DEBUG_INFO_PIPE_FILE"], pipe),
    ];
    for (names, value) in defaults {
        if !names.iter().any(|name| environment.contains_key(*name)) {
            environment.extend(value.map(|value| (names[0].to_owned(), value)));
        }
    }
}

fn pipe_prefix(uid: &str, attempt: u32) -> String {
    format!(".trainyard-{uid}-{attempt}-rank-")
}

fn is_open_to_all(directory: &Path) -> bool {
    let mode = directory
        .metadata()
        .map_or(0, |found| found.permissions().mode());
    mode & 0o003 == 0o003
        && statvfs(directory).is_ok_and(|found| !found.flags().contains(FsFlags::ST_RDONLY))
}

/// Removes the pipes of an attempt, which PyTorch leaves behind, from a directory that outlives the
/// attempt. Follows no link.
pub(crate) fn remove_pipes(directory: &Path, uid: &str, attempt: u32) {
    let prefix = pipe_prefix(uid, attempt);
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with(&prefix)
            && entry.file_type().is_ok_and(|kind| kind.is_fifo())
        {
            // A pipe that stays holds no data.
            let _ = std::fs::remove_file(entry.path());
        }
    }
}

#[cfg(test)]
mod tests {
    use nix::sys::stat::Mode;

    use super::*;

    #[test]
    fn a_variable_that_the_job_sets_under_either_name_is_left_alone() {
        let mut environment = Environment::new();
        environment.insert("TORCH_NCCL_TRACE_BUFFER_SIZE".to_owned(), "0".to_owned());
        environment.insert("TORCH_FR_DUMP_TEMP_FILE".to_owned(), "own".to_owned());
        add_defaults("dump".to_owned(), None, &mut environment);
        assert_eq!(environment["TORCH_FR_BUFFER_SIZE"], "0");
        environment.retain(|_, value| value != "0");
        let expected = [("TORCH_FR_DUMP_TEMP_FILE".to_owned(), "own".to_owned())];
        assert_eq!(environment, expected.into());
    }

    #[test]
    fn pipes_are_named_only_where_every_user_can_create_them() {
        let directory = tempfile::tempdir().unwrap();
        for (mode, expected) in [(0o755, false), (0o1777, true)] {
            std::fs::set_permissions(directory.path(), PermissionsExt::from_mode(mode)).unwrap();
            assert_eq!(is_open_to_all(directory.path()), expected);
        }
        assert!(!is_open_to_all(&directory.path().join("missing")));
    }

    #[test]
    fn only_the_pipes_of_the_attempt_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let path = |attempt, rank: u32| {
            directory
                .path()
                .join(format!("{}{rank}.pipe", pipe_prefix("u", attempt)))
        };
        for attempt in [1, 10] {
            nix::unistd::mkfifo(&path(attempt, 0), Mode::S_IRWXU).unwrap();
        }
        std::os::unix::fs::symlink(path(10, 0), path(1, 1)).unwrap();
        remove_pipes(directory.path(), "u", 1);
        assert_eq!(
            [path(1, 0), path(1, 1), path(10, 0)].map(|path| path.exists()),
            [false, true, true]
        );
    }
}
