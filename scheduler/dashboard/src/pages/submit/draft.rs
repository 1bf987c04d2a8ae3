//! What the New job page holds: a job file, or the fields from which one is made.
//!
//! The fields are converted to a job file, so that both ways to describe a job are checked by the
//! same reader.

use std::collections::BTreeMap;

use trainyard_proto::v1::{
    ContainerSettings, CustomToolkitSettings, EnvironmentVariable, ImageSourceRegistry, Job,
    JobConstraints, JobSpec, ResourcesPerNode, SchedulingPriority,
};
use trainyard_shared::job::accessors::clusters;
use trainyard_shared::job::storage::hide_directories;
use trainyard_shared::text::json::to_json;
use trainyard_shared::text::{duration, env_file};

use crate::actions::Action;
use crate::view::text::{above, ids, last};

/// The fields that every job needs.
const COMMON: [&str; 5] = ["place", "cluster", "name", "create", "text"];
/// The other fields, each with the part of a job file that it sets.
const FIELDS: [(&str, &str); 12] = [
    ("command", "customToolkitSettings"),
    ("gpus", "resourcesPerNode.gpus"),
    ("cpus", "resourcesPerNode.cpus"),
    ("memory", "resourcesPerNode.memoryGB"),
    ("nodes", "nodeCount"),
    ("time", "constraints.maxWallClockTime"),
    ("retries", "constraints.maxRetryCount"),
    ("image", "containerSettings"),
    ("directory", "workingDirectory"),
    ("logs", "stdOutErrPathPrefix"),
    ("environment", "environmentVariables"),
    ("priority", "schedulingPriority"),
];
/// Longest name of a job.
const MAX_NAME: usize = 64;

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
        for name in COMMON.into_iter().chain(FIELDS.map(|(name, _)| name)) {
            let value = action.field(name).replace("\r\n", "\n");
            draft.set(name, if name == "text" { &value } else { value.trim() });
        }
        draft
    }

    /// A job file with the specification of an existing job.
    pub(super) fn like(job: Job) -> Self {
        let mut draft = Self {
            is_file: true,
            ..Self::default()
        };
        let mut spec = job.spec.unwrap_or_default();
        if let [only] = clusters(&spec) {
            draft.set("cluster", &ids(&only.id));
        }
        spec.cluster = None;
        hide_directories(&mut spec);
        let shapes = spec
            .shapes
            .iter_mut()
            .flat_map(|shape| &mut shape.resources_per_node);
        for resources in shapes.chain(&mut spec.resources_per_node) {
            (
                resources.cpus_left_per_gpu,
                resources.memory_gb_left_per_gpu,
                resources.charged_gpus,
            ) = (0, 0, 0);
        }
        draft.set("place", &above(&job.name));
        draft.set("name", &next_name(last(&job.name)));
        draft.set("text", &yaml(&spec));
        draft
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
        ];
        let common = common.into_iter().find(|(_, known)| *known == path);
        let own = FIELDS
            .into_iter()
            .find(|(_, known)| !self.is_file && path.starts_with(known));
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
        let mut errors = Vec::new();
        let mut number = |field| match self.get(field) {
            "" => None,
            text => text
                .parse::<u32>()
                .inspect_err(|_| errors.push(Remark::at(field, "Enter a whole number, 0 or more.")))
                .ok(),
        };
        let [nodes, gpus, cpus, memory, retries] =
            ["nodes", "gpus", "cpus", "memory", "retries"].map(&mut number);
        let limit = Some(self.get("time"))
            .filter(|text| !text.is_empty())
            .and_then(|text| {
                duration::parse(text)
                    .map_err(|error| errors.push(Remark::at("time", error.to_string())))
                    .ok()
            });
        let environment_variables =
            variables(self.get("environment")).unwrap_or_else(|(line, problem)| {
                errors.push(Remark::at(
                    "environment",
                    format!("Line {line}: {problem}."),
                ));
                Vec::new()
            });
        if self.get("gpus").is_empty() && (cpus.is_some() || memory.is_some()) {
            errors.push(Remark::at(
                "gpus",
                "Enter a number of GPUs, which can be 0, to reserve CPUs or memory.",
            ));
        }
        // The file would omit a zero, and so get the default.
        if nodes == Some(0) {
            errors.push(Remark::at("nodes", "A job needs at least one node."));
        }
        if !errors.is_empty() {
            return Err(errors);
        }
        let node_count = nodes.unwrap_or(1);
        let image = Some(self.get("image")).filter(|image| !image.is_empty());
        let spec = JobSpec {
            node_count,
            scheduling_priority: match self.get("priority") {
                "low" => SchedulingPriority::Low,
                "high" => SchedulingPriority::High,
                _ => SchedulingPriority::Unspecified,
            }
            .into(),
            custom_toolkit_settings: Some(CustomToolkitSettings {
                command_line: self.get("command").to_owned(),
                each_node: node_count > 1,
            }),
            container_settings: image.map(|image| {
                Box::new(ContainerSettings {
                    image_source_registry: Some(ImageSourceRegistry {
                        image: image.to_owned(),
                        ..ImageSourceRegistry::default()
                    }),
                    ..ContainerSettings::default()
                })
            }),
            resources_per_node: gpus.map(|gpus| ResourcesPerNode {
                gpus: Some(gpus),
                cpus: cpus.unwrap_or(0),
                memory_gb: memory.unwrap_or(0),
                ..ResourcesPerNode::default()
            }),
            constraints: (limit.is_some() || retries.is_some()).then(|| {
                Box::new(JobConstraints {
                    max_wall_clock_time: limit,
                    max_retry_count: retries.unwrap_or(0),
                    ..JobConstraints::default()
                })
            }),
            working_directory: self.get("directory").to_owned(),
            std_out_err_path_prefix: self.get("logs").to_owned(),
            environment_variables,
            ..JobSpec::default()
        };
        Ok(yaml(&spec))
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

fn yaml(spec: &JobSpec) -> String {
    trainyard_shared::text::yaml::to_string(&to_json(spec))
}

/// A name for the next run of a job: `train-again`, then `train-again2`.
fn next_name(id: &str) -> String {
    let numbered = id
        .rsplit_once("-again")
        .and_then(|(stem, number)| match number {
            "" => Some((stem, 1)),
            number => Some((stem, u64::from(number.parse::<u32>().ok()?))),
        });
    let (stem, suffix) = numbered.map_or((id, "-again".to_owned()), |(stem, number)| {
        (stem, format!("-again{}", number + 1))
    });
    stem.chars()
        .take(MAX_NAME - suffix.len())
        .collect::<String>()
        + &suffix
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

        let again = Draft::like(Job {
            spec: Some(spec.clone()),
            ..Job::default()
        });
        assert!(again.get("text").contains("nodeCount: 2\n"));
        assert_eq!(
            file::job_file("file", again.get("text"), Format::Yaml)
                .unwrap()
                .message,
            spec
        );
    }

    #[test]
    fn each_unreadable_field_is_named() {
        let fields = draft(&[
            ("nodes", "-1"),
            ("time", "4"),
            ("environment", "A"),
            ("cpus", "2"),
        ]);
        let places: Vec<Place> = fields
            .file()
            .unwrap_err()
            .iter()
            .map(|it| it.place)
            .collect();
        assert_eq!(
            places,
            ["nodes", "time", "environment", "gpus"].map(Place::Field)
        );
    }

    #[test]
    fn a_form_that_is_sent_twice_is_one_request() {
        let (one, other) = (draft(&[("text", "a")]), draft(&[("text", "b")]));
        assert_eq!(one.content("1"), one.content("1"));
        assert_ne!(one.content("1"), other.content("1"));
        assert_ne!(one.content("1"), one.content("2"));
    }

    #[test]
    fn the_next_name_is_new_and_fits() {
        assert_eq!(next_name("train"), "train-again");
        assert_eq!(next_name("train-again"), "train-again2");
        assert_eq!(next_name("train-again9"), "train-again10");
        assert_eq!(next_name(&"a".repeat(MAX_NAME)).len(), MAX_NAME);
    }

    #[test]
    fn a_pasted_env_file_is_understood() {
        let found = variables("# note\nexport A = \"b c\"\nB='$A'\nC=$A").unwrap();
        let pairs: Vec<_> = found.iter().map(|it| (&*it.name, &*it.value)).collect();
        assert_eq!(pairs, [("A", "b c"), ("B", "\\$A"), ("C", "$A")]);
    }
}
