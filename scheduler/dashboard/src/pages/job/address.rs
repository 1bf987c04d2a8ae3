//! The query of a job's URLs: a tab, and a file of one attempt. Pure.

use trainyard_proto::v1::{Job, StreamLogsRequest};

use crate::view::text::href;

/// The pairs of a URL's query.
pub(crate) type Pairs = [(String, String)];

/// Longest value, which is that of a path. Pages repeat the values in many links.
const MAX_VALUE: usize = 4_096;

/// The first value of a key; empty if there is none, or if it is too long.
pub(crate) fn value<'a>(query: &'a Pairs, key: &str) -> &'a str {
    let found = query.iter().find(|(own, _)| own == key);
    let found = found.filter(|(_, value)| value.len() <= MAX_VALUE);
    found.map_or("", |(_, value)| value)
}

/// The same as a number.
pub(super) fn number(query: &Pairs, key: &str) -> Option<u64> {
    value(query, key).parse().ok()
}

/// The file and directory that an address names.
#[derive(Debug, Clone, Default)]
pub(crate) struct FileQuery {
    /// Empty: the first stdout file.
    pub(crate) file: String,
    /// 0: the latest attempt.
    pub(super) attempt: u32,
    /// ID of an output directory. Empty: the logs.
    pub(super) output: String,
    pub(crate) directory: String,
}

impl FileQuery {
    pub(crate) fn read(query: &Pairs) -> Self {
        Self {
            file: value(query, "file").to_owned(),
            attempt: value(query, "attempt").parse().unwrap_or_default(),
            output: value(query, "output").to_owned(),
            directory: value(query, "directory").to_owned(),
        }
    }

    /// The logs of an attempt.
    pub(super) fn logs(attempt: u32) -> Self {
        Self {
            attempt,
            ..Self::default()
        }
    }

    /// With the number of the latest attempt, unless it names another attempt of the job.
    pub(super) fn within(mut self, job: &Job) -> Self {
        if !job.attempts.iter().any(|it| it.number == self.attempt) {
            self.attempt = job.attempts.last().map_or(0, |it| it.number);
        }
        self
    }

    /// The file with its directory.
    pub(crate) fn path(&self) -> String {
        let path = format!("{}/{}", self.directory.trim_end_matches('/'), self.file);
        path.trim_start_matches('/').to_owned()
    }

    /// Another file of the same directory.
    pub(super) fn of_file(&self, file: &str) -> Self {
        Self {
            file: file.to_owned(),
            ..self.clone()
        }
    }

    /// Another directory of the same output directory.
    pub(super) fn of_directory(&self, directory: &str) -> Self {
        Self {
            directory: directory.to_owned(),
            ..self.of_file("")
        }
    }

    /// A URL for this file of a job or a storage. `route` follows its path, and empty values are
    /// left out.
    pub(super) fn address(&self, job: &str, route: &str, more: &[(&str, &str)]) -> String {
        let attempt = if self.attempt > 0 {
            self.attempt.to_string()
        } else {
            String::new()
        };
        let own = [
            ("file", self.file.as_str()),
            ("attempt", &attempt),
            ("output", &self.output),
            ("directory", &self.directory),
        ];
        let pairs = own
            .iter()
            .chain(more)
            .filter(|(_, value)| !value.is_empty());
        let query = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(pairs)
            .finish();
        format!("{}{route}?{query}", href(job))
    }

    /// The URL of a tab that shows this file.
    pub(super) fn tab(&self, job: &str, tab: &str) -> String {
        self.address(job, "", &[("tab", tab)])
    }

    pub(super) fn request(&self, job: &str, offset: u64, follow: bool) -> StreamLogsRequest {
        StreamLogsRequest {
            name: job.to_owned(),
            file: self.file.clone(),
            offset,
            follow,
            attempt: self.attempt,
            output_directory_id: self.output.clone(),
            directory: self.directory.clone(),
            ..StreamLogsRequest::default()
        }
    }
}
