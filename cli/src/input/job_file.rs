//! Reads job and cluster files, and formats validation errors from this client or from a scheduler
//! as `FILE:LINE:COL: field: message`. It must never change the meaning of a file;
//! [`crate::input::placeholders`] is the only exception.

use std::fs::File;
use std::path::Path;

use prost::{Message, Name};
use tonic::Status;
use trainyard_proto::v1::{JobSetEntry, JobSpec, ParameterSweep};
use trainyard_shared::file::site::ParsedSite;
use trainyard_shared::file::{self, Format, Issue, MAX_FILE_BYTES, Parsed};
use trainyard_shared::text::file as text_file;
use trainyard_shared::validate::FieldViolation;

use crate::api::errors;
use crate::error::{Error, refuse};
use crate::output::console::note;

/// A file as it was read.
pub(crate) struct Source {
    name: String,
    text: String,
    format: Format,
}

impl Source {
    /// Reads the file; `-` is stdin.
    pub(crate) fn read(path: &Path) -> Result<Self, Error> {
        let (name, text) = if path.as_os_str() == "-" {
            (
                "<stdin>".to_owned(),
                text_file::read(std::io::stdin().lock(), MAX_FILE_BYTES),
            )
        } else {
            (
                path.display().to_string(),
                File::open(path).and_then(|file| text_file::read(file, MAX_FILE_BYTES)),
            )
        };
        let text = text.map_err(|error| Error::failure(format!("cannot read {name}: {error}")))?;
        Ok(Self::new(&name, text))
    }

    /// `name` identifies the text in messages, and helps to guess its format.
    pub(crate) fn new(name: &str, text: String) -> Self {
        Self {
            name: name.to_owned(),
            format: Format::guess(name, &text),
            text,
        }
    }

    /// Parses it. Warnings (such as ignored keys) go to stderr, errors into the error, one line
    /// each.
    pub(crate) fn parse<M: Message + Name + Default>(&self) -> Result<ParsedFile<M>, Error> {
        self.report(file::read(&self.name, &self.text, self.format))
    }

    fn report<M: Name>(
        &self,
        read: Result<Parsed<M>, file::FileErrors>,
    ) -> Result<ParsedFile<M>, Error> {
        let parsed = read.map_err(|refused| {
            if M::NAME == JobSpec::NAME && self.is_script() {
                return self.script_error();
            }
            warn(&refused.warnings);
            Error::File(refused.to_string())
        })?;
        warn(&parsed.warnings);
        Ok(ParsedFile::new(&self.name, parsed))
    }

    /// The file name for messages.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    fn is_script(&self) -> bool {
        let extension = Path::new(&self.name).extension();
        self.text.starts_with("#!") || extension.is_some_and(|it| it == "sh" || it == "sbatch")
    }

    fn script_error(&self) -> Error {
        let is_python = self
            .text
            .lines()
            .next()
            .is_some_and(|it| it.contains("python"));
        let interpreter = if is_python { "python3" } else { "bash" };
        Error::failure(format!(
            "{0} is a script, not a job file in YAML or JSON; to run it as a job, use `trainyard run -- {interpreter} {0}`",
            self.name
        ))
    }

    /// Parses it as a site file. Fails only if nothing can be read.
    pub(crate) fn parse_site(&self) -> Result<ParsedSite, Error> {
        ParsedSite::read(&self.name, &self.text, self.format).map_err(|refused| {
            warn(&refused.warnings);
            Error::File(refused.to_string())
        })
    }

    /// Validates the text as a job file, offline. Warnings go to stderr, and the error has one line
    /// for each problem.
    pub(crate) fn check_job(&self) -> Result<ParsedFile<JobSpec>, Error> {
        self.report(file::job_file(&self.name, &self.text, self.format))
    }
}

fn warn(warnings: &[Issue]) {
    for warning in warnings {
        note(&format!("warning: {warning}"));
    }
}

/// The file of a resource that flags alone can also describe. Errors point into it.
pub(crate) struct OptionalFile<M>(pub(crate) Option<ParsedFile<M>>);

impl<M: Message + Name + Default + Clone> OptionalFile<M> {
    pub(crate) fn read(path: Option<&Path>) -> Result<Self, Error> {
        let file = path.map(|path| Source::read(path)?.parse());
        file.transpose().map(Self)
    }

    pub(crate) fn message(&self) -> Option<M> {
        self.0.as_ref().map(|file| file.message().clone())
    }

    /// Fails if there is any violation.
    pub(crate) fn refuse(&self, violations: Vec<FieldViolation>) -> Result<(), Error> {
        match &self.0 {
            Some(file) if !violations.is_empty() => Err(file.refusal(violations)),
            _ => refuse(&violations),
        }
    }

    pub(crate) fn explain(&self, status: Status) -> Error {
        match &self.0 {
            Some(file) => file.explain(status),
            None => status.into(),
        }
    }
}

/// A parsed file, which can map field errors to their positions.
pub(crate) struct ParsedFile<M> {
    name: String,
    /// Prefixes to strip from the schedulers' field paths, which start at the request and not at
    /// the file.
    roots: &'static [&'static str],
    /// Fields that the command line has given instead of the file, each with its flag.
    flags: Vec<(String, String)>,
    parsed: Parsed<M>,
}

impl<M: Name> ParsedFile<M> {
    fn new(name: &str, parsed: Parsed<M>) -> Self {
        Self {
            name: name.to_owned(),
            roots: match M::NAME {
                "Cluster" => &["cluster."],
                "FileServer" => &["fileServer."],
                _ => &["job.", "spec."],
            },
            flags: Vec::new(),
            parsed,
        }
    }
}

impl<M> ParsedFile<M> {
    pub(crate) fn message(&self) -> &M {
        &self.parsed.message
    }

    /// Attributes errors in this field to the flag that set it.
    pub(crate) fn given_by_flag(&mut self, field: impl Into<String>, flag: String) {
        self.flags.push((field.into(), flag));
    }

    /// The entries, if the file describes a job set.
    pub(crate) fn set(&self) -> Option<&[JobSetEntry]> {
        self.parsed.set.as_deref()
    }

    pub(crate) fn sweep(&self) -> Option<&ParameterSweep> {
        self.parsed.sweep.as_ref()
    }

    /// An error of those violations, each with its place, in the order of the file.
    pub(crate) fn refusal(&self, violations: Vec<FieldViolation>) -> Error {
        self.lines(
            violations
                .into_iter()
                .map(|violation| (violation.field, violation.message)),
        )
    }

    /// A scheduler's refusal; its field violations get their places in the file.
    pub(crate) fn explain(&self, status: Status) -> Error {
        let violations = errors::violations(&status);
        if violations.is_empty() {
            status.into()
        } else {
            self.lines(violations)
        }
    }

    fn lines(&self, violations: impl IntoIterator<Item = (String, String)>) -> Error {
        let mut lines: Vec<_> = violations
            .into_iter()
            .map(|(field, message)| self.line(&field, &message))
            .collect();
        lines.sort();
        Error::File(
            lines
                .into_iter()
                .map(|(_, line)| line)
                .collect::<Vec<_>>()
                .join("\n"),
        )
    }

    /// Place and text of a violation.
    fn line(&self, field: &str, message: &str) -> ((usize, usize), String) {
        let field = self.roots.iter().fold(field, |field, root| {
            field.strip_prefix(root).unwrap_or(field)
        });
        let is_of = |field: &str, given: &str| {
            field
                .strip_prefix(given)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
        };
        if let Some((_, flag)) = self.flags.iter().find(|(given, _)| is_of(field, given)) {
            return ((0, 0), format!("error: {flag}: {message}"));
        }
        // Report a field without a position at the start of the file.
        let (line, column) = self.parsed.locate(field).unwrap_or((1, 1));
        let shown = self.parsed.shown(field);
        let of_field = if shown.is_empty() {
            String::new()
        } else {
            format!("{shown}: ")
        };
        (
            (line, column),
            format!("{}:{line}:{column}: {of_field}{message}", self.name),
        )
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;
    use tonic_types::{ErrorDetails, StatusExt};

    use super::*;

    fn parse(text: &str) -> Result<ParsedFile<JobSpec>, Error> {
        Source::new("job.json", text.to_owned()).parse()
    }

    #[test]
    fn a_wrong_type_names_file_line_and_field() {
        let Err(error) = parse("{\n  \"properties\": {\n    \"nodeCount\": \"two\"\n  }\n}") else {
            panic!()
        };
        let text = error.to_string();
        assert!(text.starts_with("job.json:3:"), "{text}");
        assert!(text.contains("nodeCount"), "{text}");
    }

    #[test]
    fn a_refusal_of_the_scheduler_gets_its_line() {
        let parsed = parse("{\n  \"properties\": {\n    \"nodeCount\": 9\n  }\n}")
            .ok()
            .unwrap();
        let details = ErrorDetails::with_bad_request(vec![tonic_types::FieldViolation::new(
            "job.spec.nodeCount",
            "the cluster can never hold that many",
        )]);
        let status = Status::with_error_details(Code::InvalidArgument, "refused", details);
        let text = parsed.explain(status).to_string();
        assert!(text.starts_with("job.json:3:"), "{text}");
        assert!(
            text.ends_with(": nodeCount: the cluster can never hold that many"),
            "{text}"
        );
    }

    #[test]
    fn an_invalid_flag_is_not_blamed_on_the_file() {
        let mut parsed = parse("{\"properties\": {\"nodeCount\": 9}}").ok().unwrap();
        parsed.given_by_flag("cluster", "--cluster c".into());
        let wrong = |field: &str| {
            vec![FieldViolation {
                field: field.into(),
                message: "no".into(),
            }]
        };
        assert_eq!(
            parsed.refusal(wrong("cluster.id")).to_string(),
            "error: --cluster c: no"
        );
        assert_eq!(
            parsed.refusal(wrong("clusters")).to_string(),
            "job.json:1:1: clusters: no"
        );
    }

    #[test]
    fn the_format_follows_the_name_then_the_text() {
        assert_eq!(Source::new("a.yml", String::new()).format, Format::Yaml);
        assert_eq!(Source::new("<stdin>", " {".into()).format, Format::Json);
        assert_eq!(
            Source::new("<stdin>", "nodeCount: 1".into()).format,
            Format::Yaml
        );
    }
}
