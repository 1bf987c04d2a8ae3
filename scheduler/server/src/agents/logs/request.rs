//! Validates the file or directory that a request names.

use tonic::Status;
use trainyard_shared::job::files::{NAMED_WORKDIR, REMOVED};
use trainyard_shared::names::{self, JobName};
use trainyard_shared::text::file_name;

use crate::rpc::status;

/// The directory that is meant when a request names none.
pub(crate) const STDOUTERR: &str = "stdouterr";
/// Longest name of a file.
const MAX_FILE: usize = 255;
/// Longest path of a directory.
const MAX_DIRECTORY: usize = 4096;

/// A file or directory of a job, as a request names it; checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestedFile {
    /// `stdouterr` or the id of an output directory.
    pub output_directory_id: String,
    /// The subdirectory, which may be empty.
    pub directory: String,
    /// Name of the file; empty: the first stdout of the job.
    pub file: String,
    /// Whether it is in a `workingDirectory` outside the job's own directories.
    pub(super) is_named_workdir: bool,
    /// Whether the caller may read the home and temporary files in the scratch directory.
    pub(super) include_private: bool,
}

impl RequestedFile {
    /// Checks the parts of a request. Nothing may lead out of the directory.
    pub fn check(output_directory_id: &str, directory: &str, file: &str) -> Result<Self, Status> {
        let output_directory_id = match output_directory_id {
            "" => STDOUTERR,
            id => {
                names::check_id("output directory", id)
                    .map_err(|e| status::name("output_directory_id", &e))?;
                id
            }
        };
        let directory = match directory {
            "." | "./" => "",
            other => other,
        };
        let inside = directory.is_empty()
            || directory
                .trim_end_matches('/')
                .split('/')
                .all(|part| !part.is_empty() && part != "." && part != "..");
        if !inside || directory.len() > MAX_DIRECTORY || directory.contains('\0') {
            return Err(status::invalid_field(
                "directory",
                "must be a relative path without `..`, below the output directory",
            ));
        }
        let length = file_name::decode(file).as_os_str().len();
        if length > MAX_FILE || file.contains(['/', '\0']) || file == "." || file == ".." {
            return Err(status::invalid_field(
                "file",
                "must be a file name; put the directory in `directory`",
            ));
        }
        if file.is_empty() && !(output_directory_id == STDOUTERR && directory.is_empty()) {
            return Err(status::invalid_field(
                "file",
                "is required outside the stdouterr directory",
            ));
        }
        Ok(Self {
            output_directory_id: output_directory_id.to_owned(),
            directory: directory.trim_end_matches('/').to_owned(),
            file: file.to_owned(),
            is_named_workdir: false,
            include_private: false,
        })
    }

    /// The ID by which agents know the directory.
    pub(super) fn id_on_node(&self) -> String {
        if self.is_named_workdir {
            NAMED_WORKDIR.to_owned()
        } else {
            self.output_directory_id.clone()
        }
    }

    /// Whether the file is directly in the stdouterr directory, whose files agents report.
    pub(super) fn is_reported(&self) -> bool {
        self.output_directory_id == STDOUTERR && self.directory.is_empty()
    }
}

/// The command that lists the files of an attempt of the job `name`, in the output directory of
/// `wanted`.
pub(super) fn list_command(name: &str, attempt: u32, wanted: &RequestedFile) -> String {
    let Ok(job) = name.parse::<JobName>() else {
        return "trainyard job file list".to_owned();
    };
    let mut command = format!(
        "trainyard job file list -n {} --attempt {attempt}",
        names::ids(job.as_str())
    );
    if wanted.output_directory_id != STDOUTERR {
        command.push_str(" -d ");
        command.push_str(&wanted.output_directory_id);
    }
    command
}

/// When and why a node removed the files, if that is what its error says.
pub(super) fn removal(node: &str, error: &Status) -> Option<String> {
    let is_removal = error.metadata().contains_key(REMOVED);
    is_removal.then(|| format!("on {node}, {}", error.message()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_that_lists_files_is_whole() {
        let name = "workspaces/w/experiments/e/jobs/j";
        for (id, end) in [("", "--attempt 2"), ("MODEL", "--attempt 2 -d MODEL")] {
            let wanted = RequestedFile::check(id, "", "a").unwrap();
            assert_eq!(
                list_command(name, 2, &wanted),
                format!("trainyard job file list -n w/e/j {end}")
            );
        }
    }

    #[test]
    fn nothing_leads_out_of_the_directory() {
        for (id, directory, file) in [
            ("", "..", "a"),
            ("", "a/../..", "a"),
            ("", "/etc", "passwd"),
            ("", "", "../secret"),
            ("", "", ".."),
            ("a/b", "", "a"),
            ("MODEL", "", ""),
            ("", "a\0", "a"),
        ] {
            assert!(
                RequestedFile::check(id, directory, file).is_err(),
                "{id} {directory} {file}"
            );
        }
        let wanted = RequestedFile::check("", ".", "").unwrap();
        assert!(wanted.is_reported());
        let wanted = RequestedFile::check("MODEL", "a/b/", "w.bin").unwrap();
        assert_eq!(wanted.directory, "a/b");
    }
}
