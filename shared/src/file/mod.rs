//! Reads JSON and YAML files that describe jobs, clusters and other resources. A job has the keys
//! of Batch AI, and short ones that are named after flags.
//!
//! A file is parsed into values that carry their positions. These are converted to a message using
//! the protocol's descriptors, so a new protocol field can be used in files immediately. Every
//! error is reported with file, line and column, in the same words for JSON and YAML. An unknown
//! key is an error. Batch AI's own keys and output-only keys cause a warning.
//!
//! This module must never open a file, and must never show a value that may be a secret.

mod convert;
mod json;
mod notes;
mod short_keys;
mod shorthands;
pub mod site;
mod tree;
mod values;
mod yaml;

use std::collections::BTreeMap;
use std::fmt;

use prost::{Message, Name};
use trainyard_proto::v1::{Cluster, FileServer, JobSetEntry, JobSpec, ParameterSweep, Workspace};

use crate::text::file::with_line_feeds;
use crate::text::lookalikes;
use crate::validate::{self, FieldViolation};
pub use short_keys::with_short_keys;
use tree::{Position, SyntaxError};

/// Largest file, in bytes.
pub const MAX_FILE_BYTES: usize = 1 << 20;
/// Key of the sweep that expands a job, beside the job's own fields.
pub const SWEEP: &str = "parameterSweep";
/// Key of the list that makes a job file a set.
pub const JOBS: &str = "jobs";

/// Maximum number of warnings about lookalike characters.
const MAX_LOOKALIKES: usize = 10;
/// Longest field and message of an issue, which may quote the file.
const MAX_ISSUE_CHARS: usize = 1_000;
/// The field of a managed file server. Its fields may also appear at the root, as in Batch AI.
const MANAGED: &str = "managed";

/// How a file is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// JSON, strict.
    Json,
    /// YAML 1.2.
    Yaml,
}

impl Format {
    /// Guesses the format from the file extension, or else from the first character.
    #[must_use]
    pub fn guess(name: &str, text: &str) -> Self {
        let lower = name.to_ascii_lowercase();
        if lower.ends_with(".yaml") || lower.ends_with(".yml") {
            Format::Yaml
        } else if lower.ends_with(".json")
            || text
                .trim_start_matches('\u{feff}')
                .trim_start()
                .starts_with('{')
        {
            Format::Json
        } else {
            Format::Yaml
        }
    }
}

/// An error or warning at a position in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Issue {
    /// Name of the file, for messages.
    pub file: String,
    /// Line, from 1.
    pub line: usize,
    /// Column, from 1, in characters.
    pub column: usize,
    /// Path of the field: `mountVolumes.azureFileShares[0].relativeMountPath`. Empty: the file as a
    /// whole.
    pub field: String,
    /// What is wrong and what to write instead.
    pub message: String,
}

/// `FILE:LINE:COLUMN: field: message`, as editors understand it.
impl fmt::Display for Issue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}: ", self.file, self.line, self.column)?;
        if !self.field.is_empty() {
            write!(f, "{}: ", self.field)?;
        }
        f.write_str(&self.message)
    }
}

/// Why a file is refused. Prints one line for each error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileErrors {
    /// At least one, in the order of the file.
    pub errors: Vec<Issue>,
    /// Warnings may explain the errors, as that about a no-break space does.
    pub warnings: Vec<Issue>,
}

impl fmt::Display for FileErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, error) in self.errors.iter().enumerate() {
            if index > 0 {
                f.write_str("\n")?;
            }
            error.fmt(f)?;
        }
        Ok(())
    }
}

impl std::error::Error for FileErrors {}

/// A parsed resource, with the positions of its fields.
#[derive(Debug, Clone)]
pub struct Parsed<M> {
    /// The resource.
    pub message: M,
    /// The sweep in a job file, which expands the job into an array.
    pub sweep: Option<ParameterSweep>,
    /// The entries of a job file that describes a set. `message` is then empty.
    pub set: Option<Vec<JobSetEntry>>,
    /// Ignored keys and other warnings, in file order.
    pub warnings: Vec<Issue>,
    file: String,
    /// Whether the fields of a managed file server are at the root.
    lifted: bool,
    /// The short key that was written for a field, by the field's path.
    short_names: BTreeMap<String, String>,
    positions: BTreeMap<String, Position>,
}

impl<M> Parsed<M> {
    /// The line and column of a field path such as `pyTorchSettings.processCount`, or of the
    /// nearest enclosing object if the field is absent. `None` if no part of the path is in the
    /// file.
    #[must_use]
    pub fn locate(&self, field: &str) -> Option<(usize, usize)> {
        self.place(field).map(|place| (place.line, place.column))
    }

    /// The field's path as written in the file. In a Batch AI file, a file server's
    /// `managed.vmSize` is `vmSize`.
    #[must_use]
    pub fn shown<'a>(&'a self, field: &'a str) -> &'a str {
        let ends = field.match_indices(['.', '[']).map(|(end, _)| end);
        let mut paths = ends.chain([field.len()]).map(|end| &field[..end]);
        let short = paths.find_map(|path| self.short_names.get(path));
        short.map_or_else(|| shown(field, self.lifted), String::as_str)
    }

    fn place(&self, field: &str) -> Option<Position> {
        let mut path = field;
        loop {
            if let Some(position) = self.positions.get(path) {
                return Some(*position);
            }
            if path.is_empty() {
                return None;
            }
            path = path.rfind(['.', '[']).map_or("", |end| &path[..end]);
        }
    }

    /// Fails if there are parse errors or validation errors.
    fn check(
        self,
        mut errors: Vec<Issue>,
        violations: Vec<FieldViolation>,
    ) -> Result<Self, FileErrors> {
        // A malformed value was skipped, so do not also report it as missing.
        let known: Vec<String> = errors.iter().map(|error| error.field.clone()).collect();
        for violation in violations {
            let field = self.shown(&violation.field);
            if known.iter().any(|known| related(known, field)) {
                continue;
            }
            let place = self.place(&violation.field).unwrap_or(Position::START);
            let field = field.to_owned();
            errors.push(issue(&self.file, place, field, violation.message));
        }
        if errors.is_empty() {
            return Ok(self);
        }
        errors.sort_by_key(|error| (error.line, error.column));
        Err(FileErrors {
            errors,
            warnings: self.warnings,
        })
    }
}

fn shown(field: &str, lifted: bool) -> &str {
    match field.strip_prefix(MANAGED) {
        Some("") if lifted => "",
        Some(rest) if lifted => rest.strip_prefix('.').unwrap_or(field),
        _ => field,
    }
}

/// Whether one path is the other or lies inside it.
fn related(a: &str, b: &str) -> bool {
    let inside = |outer: &str, inner: &str| {
        outer.is_empty()
            || inner
                .strip_prefix(outer)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
    };
    inside(a, b) || inside(b, a)
}

fn issue(file: &str, position: Position, field: String, message: String) -> Issue {
    Issue {
        file: file.to_owned(),
        line: position.line,
        column: position.column,
        field: field.chars().take(MAX_ISSUE_CHARS).collect(),
        message: message.chars().take(MAX_ISSUE_CHARS).collect(),
    }
}

/// Parses a file into `M`. `name` is used in messages. Only syntax and types are checked;
/// [`job_file`] and similar functions also validate.
///
/// Accepts Batch AI's envelope (`{"properties": {...}}`) or the bare fields. Output-only fields
/// such as `provisioningState`, and unused ones such as storage account keys, are ignored with a
/// warning.
pub fn read<M>(name: &str, text: &str, format: Format) -> Result<Parsed<M>, FileErrors>
where
    M: Message + Name + Default,
{
    let (parsed, errors) = read_all(name, text, format)?;
    parsed.check(errors, Vec::new())
}

/// Returns the valid part of the file, and the errors in the rest. Fails if nothing can be parsed.
fn read_all<M>(
    name: &str,
    text: &str,
    format: Format,
) -> Result<(Parsed<M>, Vec<Issue>), FileErrors>
where
    M: Message + Name + Default,
{
    let refuse = |position, message: String| FileErrors {
        errors: vec![issue(name, position, String::new(), message)],
        warnings: Vec::new(),
    };
    if text.len() > MAX_FILE_BYTES {
        let length = text.len();
        let message = format!("the file has {length} bytes; at most {MAX_FILE_BYTES} are allowed");
        return Err(refuse(Position::START, message));
    }
    let text = &with_line_feeds(text.trim_start_matches('\u{feff}'));
    let root = match format {
        Format::Json => json::parse(text),
        Format::Yaml => yaml::parse(text),
    };
    let lookalikes = lookalikes::find(text).take(MAX_LOOKALIKES).map(|found| {
        let (line, column) = (found.line, found.column);
        let message = format!("this is {}", found.message);
        issue(name, Position { line, column }, String::new(), message)
    });
    let root = match root {
        Ok(root) => root,
        Err(SyntaxError { position, message }) => {
            return Err(FileErrors {
                warnings: lookalikes.collect(),
                ..refuse(position, message)
            });
        }
    };
    let (mut parsed, errors) = convert::convert::<M>(name, &root)?;
    parsed.warnings.splice(0..0, lookalikes);
    parsed.warnings.sort_by_key(|it| (it.line, it.column));
    Ok((parsed, errors))
}

fn read_and_check<M>(
    name: &str,
    text: &str,
    format: Format,
    check: impl FnOnce(&M) -> Vec<FieldViolation>,
) -> Result<Parsed<M>, FileErrors>
where
    M: Message + Name + Default,
{
    let (parsed, errors) = read_all(name, text, format)?;
    let violations = check(&parsed.message);
    parsed.check(errors, violations)
}

/// Parses and validates a job and its sweep, or a set: see [`validate::draft`].
pub fn job_file(name: &str, text: &str, format: Format) -> Result<Parsed<JobSpec>, FileErrors> {
    let (parsed, errors) = read_all::<JobSpec>(name, text, format)?;
    let mut violations = match &parsed.set {
        Some(entries) => validate::job_set(entries),
        None => validate::draft(&parsed.message),
    };
    if let Some(sweep) = &parsed.sweep {
        let inside = validate::sweep(sweep).into_iter();
        violations.extend(inside.map(|violation| violation.inside(SWEEP)));
    }
    parsed.check(errors, violations)
}

/// Reads a cluster file and checks the cluster.
pub fn cluster_file(name: &str, text: &str, format: Format) -> Result<Parsed<Cluster>, FileErrors> {
    read_and_check(name, text, format, validate::cluster)
}

/// Reads a workspace file and checks the workspace.
pub fn workspace_file(
    name: &str,
    text: &str,
    format: Format,
) -> Result<Parsed<Workspace>, FileErrors> {
    read_and_check(name, text, format, validate::workspace)
}

/// Reads a file-server file and checks the file server.
pub fn file_server_file(
    name: &str,
    text: &str,
    format: Format,
) -> Result<Parsed<FileServer>, FileErrors> {
    read_and_check(name, text, format, validate::file_server)
}
