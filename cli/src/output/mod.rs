//! Writes results to stdout in the format that `-o` selects. It must never panic on a closed pipe,
//! or mix anything else into stdout.

pub(crate) mod changes;
pub(crate) mod console;
pub(crate) mod merged;
pub(crate) mod ordered;
pub(crate) mod table;
pub(crate) mod text;

use std::fmt::Display;
use std::io::{self, IsTerminal, Write};

use prost::Message;
use trainyard_proto::v1::{
    Certificate, Cluster, Experiment, FileInfo, FileServer, Job, JoinToken, Member, Node,
    NodeClass, NodeMetrics, Quota, Token, User, Workspace,
};
use trainyard_shared::text::json::to_json;
use trainyard_shared::text::yaml;

use crate::args::Format;
use crate::error::Error;
use crate::output::text::terminal_safe;

/// A resource that can be printed in every format.
pub(crate) trait Resource: Message + prost::Name {
    fn resource_name(&self) -> &str;
}

impl Resource for trainyard_proto::v1::GpuAllocation {
    fn resource_name(&self) -> &str {
        &self.job
    }
}

macro_rules! resources {
    ($($kind:ty),*) => {
        $(impl Resource for $kind {
            fn resource_name(&self) -> &str {
                &self.name
            }
        })*
    };
}
resources!(
    trainyard_proto::v1::Group,
    trainyard_proto::v1::TrustedHost,
    Certificate,
    Cluster,
    Experiment,
    FileInfo,
    FileServer,
    Job,
    trainyard_proto::v1::JobUsage,
    JoinToken,
    Member,
    Node,
    NodeClass,
    Quota,
    Token,
    trainyard_proto::v1::Subscription,
    User,
    Workspace
);

impl Resource for NodeMetrics {
    fn resource_name(&self) -> &str {
        &self.node
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Output {
    format: Format,
}

impl Output {
    pub(crate) fn new(format: Format) -> Self {
        Self { format }
    }

    pub(crate) fn format(self) -> Format {
        self.format
    }

    /// Whether the format is JSON or YAML.
    pub(crate) fn is_for_programs(self) -> bool {
        matches!(self.format, Format::Json | Format::Yaml)
    }

    /// Several resources; `table` renders them for people.
    pub(crate) fn list<R: Resource>(
        self,
        items: &[R],
        table: impl FnOnce(&[R]) -> String,
    ) -> Result<(), Error> {
        match self.format {
            Format::Table => write(&table(items)),
            Format::Name => {
                let names = items
                    .iter()
                    .map(|item| format!("{}\n", item.resource_name()));
                write_exact(&names.collect::<String>())
            }
            Format::Json | Format::Yaml => self.value(&serde_json::Value::Array(
                items.iter().map(to_json).collect(),
            )),
        }
    }

    /// One resource; `details` renders it for people.
    pub(crate) fn one<R: Resource>(
        self,
        item: &R,
        details: impl FnOnce(&R) -> String,
    ) -> Result<(), Error> {
        match self.format {
            Format::Table => write(&details(item)),
            Format::Name => write_exact(&format!("{}\n", item.resource_name())),
            Format::Json | Format::Yaml => self.value(&to_json(item)),
        }
    }

    /// A resource that has just been made or changed: a sentence for people, the resource for
    /// programs.
    pub(crate) fn done<R: Resource>(self, what: &str, item: &R) -> Result<(), Error> {
        self.one(item, |item| format!("{what} {}\n", item.resource_name()))
    }

    /// Reports a deletion. A command may report several, so JSON has one line for each.
    pub(crate) fn deleted(self, name: &str) -> Result<(), Error> {
        match self.format {
            Format::Table => write(&format!("deleted {name}\n")),
            Format::Name => write(&format!("{name}\n")),
            Format::Json | Format::Yaml => write_exact(&stream_item(
                self.format,
                &serde_json::json!({"deleted": name}),
            )),
        }
    }

    /// The result of a command that prints nothing for people.
    pub(crate) fn only_value(self, value: &serde_json::Value) -> Result<(), Error> {
        self.text_or_value("", value)
    }

    /// Prints `value` if JSON or YAML was requested, and otherwise `text`.
    pub(crate) fn text_or_value(self, text: &str, value: &serde_json::Value) -> Result<(), Error> {
        match self.format {
            Format::Table | Format::Name => write(text),
            Format::Json | Format::Yaml => self.value(value),
        }
    }

    /// A value as JSON or YAML.
    pub(crate) fn value(self, value: &serde_json::Value) -> Result<(), Error> {
        let text = if self.format == Format::Yaml {
            yaml::to_string(value)
        } else {
            escaped(&format!("{value:#}\n"))
        };
        write_exact(&text)
    }
}

/// One value of a stream: a YAML document, or else one line of JSON.
pub(crate) fn stream_item(format: Format, value: &serde_json::Value) -> String {
    match format {
        Format::Yaml => format!("---\n{}", yaml::to_string(value)),
        Format::Json | Format::Table | Format::Name => json_line(value),
    }
}

/// A value as one line of JSON.
pub(crate) fn json_line(value: &serde_json::Value) -> String {
    escaped(&format!("{value}\n"))
}

/// Escapes the control characters that JSON allows unescaped, because terminals interpret some of
/// them.
fn escaped(json: &str) -> String {
    let mut out = String::with_capacity(json.len());
    for character in json.chars() {
        if trainyard_shared::text::escape::is_unsafe(character) && character != '\n' {
            out.push_str(&format!("\\u{:04x}", u32::from(character)));
        } else {
            out.push(character);
        }
    }
    out
}

/// Writes to stdout at once, without terminal codes: a pipe or a file often ends at a terminal too,
/// and other users choose parts of the text.
pub(crate) fn write(text: &str) -> Result<(), Error> {
    write_unfiltered(&terminal_safe(text))
}

/// Like [`write`], with a line for each item.
pub(crate) fn write_lines(items: impl IntoIterator<Item = impl Display>) -> Result<(), Error> {
    let lines = items.into_iter().map(|item| format!("{item}\n"));
    write(&lines.collect::<String>())
}

/// As [`write()`], but a pipe or a file gets the text unchanged. Only for YAML and file names,
/// which programs need exactly.
fn write_exact(text: &str) -> Result<(), Error> {
    if io::stdout().is_terminal() {
        return write(text);
    }
    write_unfiltered(text)
}

fn write_unfiltered(text: &str) -> Result<(), Error> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(text.as_bytes())?;
    stdout.flush()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_holds_no_control_characters_and_means_the_same() {
        let value = serde_json::json!({"a": "\u{1b}[1m\u{9b}31m\u{7f}\n"});
        let line = json_line(&value);
        assert!(!line.trim_end().contains(char::is_control), "{line:?}");
        assert_eq!(
            serde_json::from_str::<serde_json::Value>(&line).unwrap(),
            value
        );
    }
}
