//! What the New job page holds: a job file, or the fields from which one is made.
//!
//! The fields are converted to a job file, so that both ways to describe a job are checked by the
//! same reader.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use trainyard_proto::v1::EnvironmentVariable;
use trainyard_shared::text::json::to_json;
use trainyard_shared::text::{env_file, yaml};

use crate::actions::Action;

/// The fields of both tabs, and the job file.
const COMMON: [&str; 6] = ["place", "cluster", "name", "exists", "create", "text"];
/// The command of a job file that is made from an empty form.
const EXAMPLE: &str = "nvidia-smi";
/// The other fields, each with its key in a job file and the part of a job that it sets.
const FIELDS: [(&str, &str, &str); 12] = [
    ("command", "command", "customToolkitSettings"),
    ("image", "image", "containerSettings"),
    ("gpus", "gpus", "resourcesPerNode.gpus"),
    ("nodes", "nodes", "nodeCount"),
    ("time", "time", "constraints.maxWallClockTime"),
    ("cpus", "cpus", "resourcesPerNode.cpus"),
    ("memory", "memory", "resourcesPerNode.memory"),
    ("retries", "retries", "constraints.maxRetryCount"),
    ("priority", "schedulingPriority", "schedulingPriority"),
    ("directory", "workingDirectory", "workingDirectory"),
    ("logs", "stdOutErrPathPrefix", "stdOutErrPathPrefix"),
    ("environment", "env", "environmentVariables"),
];

/// An error or a warning.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Remark {
    pub(super) place: Place,
    pub(super) text: String,
}

/// What a remark is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Place {
    Job,
    /// A field of the form, by its name.
    Field(&'static str),
    /// A line of the job file, starting at 1.
    Line(usize),
}

impl Remark {
    pub(super) fn at(field: &'static str, text: impl Into<String>) -> Self {
        Self {
            place: Place::Field(field),
            text: text.into(),
        }
    }
}

/// The values of the form, by field name.
#[derive(Debug, Clone, Default)]
pub(super) struct Draft {
    values: BTreeMap<&'static str, String>,
    /// Whether the job is described by a file.
    pub(super) is_file: bool,
}

impl Draft {
    pub(super) fn read(action: &Action) -> Self {
        let mut draft = Self {
            is_file: action.names().any(|name| name == "text"),
            ..Self::default()
        };
        for name in COMMON.into_iter().chain(FIELDS.map(|(name, ..)| name)) {
            let value = action.field(name).replace("\r\n", "\n");
            draft.set(name, if name == "text" { &value } else { value.trim() });
        }
        draft
    }

    pub(super) fn of_file(text: &str) -> Self {
        Self {
            values: BTreeMap::from([("text", text.to_owned())]),
            is_file: true,
        }
    }

    pub(super) fn get(&self, name: &str) -> &str {
        self.values.get(name).map_or("", String::as_str)
    }

    pub(super) fn set(&mut self, name: &'static str, value: &str) {
        self.values.insert(name, value.to_owned());
    }

    /// Everything that distinguishes one submission from another. `request` is the hidden field of
    /// the page.
    pub(super) fn content<'a>(&'a self, request: &'a str) -> Vec<&'a str> {
        self.values
            .values()
            .map(String::as_str)
            .chain([request])
            .collect()
    }

    /// A remark about `path` of the job file, at the field that set it or at its line.
    pub(super) fn remark(&self, path: &str, line: Option<usize>, message: &str) -> Remark {
        let common = [
            ("name", "job_id"),
            ("place", "parent"),
            ("cluster", "cluster"),
            ("exists", "ifExists"),
        ];
        let common = common.into_iter().find(|(_, known)| *known == path);
        let own = FIELDS
            .into_iter()
            .find(|(_, key, long)| {
                !self.is_file && (path.starts_with(key) || path.starts_with(long))
            })
            .map(|(name, _, long)| (name, long));
        if let Some((field, _)) = common.or(own) {
            return Remark::at(field, message);
        }
        Remark {
            place: line
                .filter(|_| self.is_file)
                .map_or(Place::Job, Place::Line),
            text: match path {
                "" => message.to_owned(),
                path => format!("{path}: {message}"),
            },
        }
    }

    /// The job file: the one that was entered, or one made from the fields.
    pub(super) fn file(&self) -> Result<String, Vec<Remark>> {
        if self.is_file {
            return Ok(self.get("text").to_owned());
        }
        self.file_of_fields()
    }

    fn file_of_fields(&self) -> Result<String, Vec<Remark>> {
        let environment = variables(self.get("environment")).map_err(|(line, problem)| {
            vec![Remark::at(
                "environment",
                format!("Line {line}: {problem}."),
            )]
        })?;
        let mut text = String::new();
        let mut add = |key: &str, value: Value| text += &yaml::to_string(&json!({key: value}));
        for (name, key, _) in FIELDS {
            match (name, self.get(name)) {
                (_, "") => {}
                // Only the long form expands all variables of the node.
                ("environment", _) if environment.iter().any(|it| it.value.contains('$')) => {
                    add(
                        "environmentVariables",
                        environment.iter().map(to_json).collect(),
                    );
                }
                ("environment", _) => {
                    let pairs = environment
                        .iter()
                        .map(|it| (it.name.clone(), it.value.clone()));
                    add(key, pairs.collect());
                }
                ("gpus" | "nodes" | "cpus" | "retries", value) => {
                    add(
                        key,
                        value
                            .parse::<u32>()
                            .map_or_else(|_| value.into(), Value::from),
                    );
                }
                (_, value) => add(key, value.into()),
            }
        }
        if self.get("nodes").parse().is_ok_and(|nodes: u32| nodes > 1) {
            add("eachNode", true.into());
        }
        Ok(text)
    }

    pub(super) fn switch_to_file(&mut self) -> Result<(), Vec<Remark>> {
        if !self.is_file && self.get("command").is_empty() {
            self.set("command", EXAMPLE);
        }
        self.set("text", &self.file()?);
        self.is_file = true;
        Ok(())
    }

    /// Refuses if the fields describe another job than the file.
    pub(super) fn switch_to_form(&mut self) -> Result<(), Vec<Remark>> {
        let text = self.get("text").trim();
        if !text.is_empty() && !self.file_of_fields().is_ok_and(|made| made.trim() == text) {
            let text = "The form cannot show a job file that was edited or filled in. Go on with the file, or click \"New job\" for an empty form.";
            return Err(vec![Remark {
                place: Place::Job,
                text: text.to_owned(),
            }]);
        }
        self.is_file = false;
        Ok(())
    }

    /// The fields that the tab of the job file must keep for the other.
    pub(super) fn others(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let fields = FIELDS.into_iter().filter(|_| self.is_file);
        fields.map(|(name, ..)| (name, self.get(name)))
    }
}

/// Reads the lines of an env file. As in a job file, the node expands references to other
/// variables.
fn variables(text: &str) -> Result<Vec<EnvironmentVariable>, (usize, String)> {
    let variable = |entry: env_file::Entry| {
        let value = entry
            .value
            .ok_or_else(|| (entry.line, "expected NAME=VALUE".to_owned()))?;
        let value = if entry.has_reference {
            value
        } else {
            value.replace('$', "\\$")
        };
        Ok(EnvironmentVariable {
            name: entry.name,
            value,
        })
    };
    env_file::parse(text)?.into_iter().map(variable).collect()
}

#[cfg(test)]
mod tests {
    use trainyard_shared::file::{self, Format};

    use super::*;

    fn draft(values: &[(&'static str, &str)]) -> Draft {
        let mut draft = Draft::default();
        for (name, value) in values {
            draft.set(name, value);
        }
        draft
    }

    #[test]
    fn the_fields_become_a_file_that_reads_back_unchanged() {
        let command = "echo 'a: b' # \"c\"\n  python train.py --on yes";
        let fields = draft(&[
            ("command", command),
            ("gpus", "0"),
            ("nodes", "2"),
            ("time", "1h30m"),
            ("image", "pytorch/pytorch:2.4"),
            ("environment", "A=007\n\nB=no=1\nC=1e3\nD=\nE=~"),
        ]);
        let parsed = file::job_file("file", &fields.file().unwrap(), Format::Yaml).unwrap();
        assert_eq!(parsed.warnings, []);
        let spec = parsed.message;
        let values = spec
            .environment_variables
            .iter()
            .map(|it| it.value.as_str());
        assert_eq!(values.collect::<Vec<_>>(), ["007", "no=1", "1e3", "", "~"]);
        assert_eq!(spec.resources_per_node.unwrap().gpus, Some(0));
        assert_eq!(
            spec.constraints
                .as_ref()
                .unwrap()
                .max_wall_clock_time
                .unwrap()
                .seconds,
            5_400
        );
        let settings = spec.custom_toolkit_settings.clone().unwrap();
        assert_eq!(
            (settings.command_line.as_str(), settings.each_node),
            (command, true)
        );
    }

    #[test]
    fn both_tabs_always_describe_the_same_job() {
        let mut draft = draft(&[("command", "echo one")]);
        draft.switch_to_file().unwrap();
        draft.switch_to_form().unwrap();
        draft.switch_to_file().unwrap();
        draft.set("text", "command: echo two\n");
        draft.switch_to_form().unwrap_err();
        assert_eq!(draft.file().unwrap(), "command: echo two\n");
    }

    #[test]
    fn a_form_that_is_sent_twice_is_one_request() {
        let (one, other) = (draft(&[("text", "a")]), draft(&[("text", "b")]));
        assert_eq!(one.content("1"), one.content("1"));
        assert_ne!(one.content("1"), other.content("1"));
        assert_ne!(one.content("1"), one.content("2"));
    }

    #[test]
    fn each_unreadable_field_is_named() {
        for (name, value) in [
            ("nodes", "-1"),
            ("nodes", "0"),
            ("time", "soon"),
            ("gpus", "-"),
            ("memory", "much"),
        ] {
            let fields = draft(&[("command", "true"), (name, value)]);
            let refused =
                file::job_file("file", &fields.file().unwrap(), Format::Yaml).unwrap_err();
            let remark = fields.remark(&refused.errors[0].field, None, "");
            assert_eq!(remark.place, Place::Field(name), "{refused}");
        }
        let errors = draft(&[("environment", "A")]).file().unwrap_err();
        assert_eq!(errors[0].place, Place::Field("environment"));
    }

    #[test]
    fn a_pasted_env_file_is_understood() {
        let found = variables("# note\nexport A = \"b c\"\nB='$A'\nC=$A").unwrap();
        let pairs: Vec<_> = found.iter().map(|it| (&*it.name, &*it.value)).collect();
        assert_eq!(pairs, [("A", "b c"), ("B", "\\$A"), ("C", "$A")]);
    }
}
