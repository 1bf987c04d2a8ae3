//! Merges a job's [short keys](crate::file::short_keys) into what its long keys have set.

use std::collections::BTreeMap;

use prost_reflect::{DynamicMessage, FieldDescriptor, ReflectMessage as _, Value as Field};
use trainyard_proto::v1::{EnvironmentVariable, JobSpec};

use super::{Reader, join, place, twice};
use crate::file::short_keys::{self, ENV};
use crate::file::tree::{Entry, Node, Position, Value};
use crate::job::requests;

const VARIABLES: &str = "environmentVariables";

impl Reader<'_> {
    /// `path` is that of the job, which is empty unless it is the entry of a set.
    pub(super) fn short_keys(&mut self, entries: &[&Entry], job: &mut DynamicMessage, path: &str) {
        let given = || (entries.iter()).filter(|entry| !matches!(entry.node.value, Value::Null));
        for entry in given().filter(|entry| entry.key != ENV) {
            let own = join(path, &entry.key);
            match short_keys::expand(&entry.key, &entry.node) {
                Ok(fields) => {
                    for field in fields {
                        self.merge(job, (entry, path), field);
                    }
                }
                Err(text) => self.error(entry.node.position, &own, text),
            }
        }
        let Ok(mut spec) = job.transcode_to::<JobSpec>() else {
            return;
        };
        let find = |key: &str| given().find(|entry| entry.key == key);
        if let Some(entry) = find(ENV) {
            self.variables(&mut spec, entry, path);
        }
        if let Some(entry) = find("cpus").or(find("memory")) {
            let (position, own) = (place(entry), join(path, &entry.key));
            match requests::share_nodes(&mut spec, find("gpus").is_some()) {
                Some(false) => {}
                Some(true) => self.warning(position, &own, NO_GPU),
                None => self.error(position, &own, NO_COUNT),
            }
        }
        if let Some(entry) = find("nodes").filter(|_| requests::uses_first_node_only(&spec)) {
            self.warning(place(entry), &join(path, &entry.key), FIRST_NODE_ONLY);
        }
        *job = DynamicMessage::new(job.descriptor());
        // Both are the same message.
        let _ = job.transcode_from(&spec);
    }

    /// Sets one field for a short key, unless the file has another value for it.
    fn merge(
        &mut self,
        job: &mut DynamicMessage,
        (entry, path): (&Entry, &str),
        (long, value): short_keys::Field,
    ) {
        let (own, position) = (join(path, &entry.key), place(entry));
        let Some((field, written)) = look_up(job, long) else {
            return;
        };
        let wanted = match value {
            None => None,
            Some(value) => match self.field(&Node { position, value }, &field, &own) {
                None => return,
                read => read,
            },
        };
        let long_path = join(path, long);
        let is_written = self.positions.contains_key(&long_path);
        let written =
            written.or_else(|| is_written.then(|| Field::default_value_for_field(&field)));
        if written.is_some() && written != wanted {
            return self.contradiction((position, &own), &long_path);
        }
        if let Some(wanted) = wanted {
            set(job, long, wanted);
            self.stand_for((position, own), long_path, path.len());
        }
    }

    fn variables(&mut self, spec: &mut JobSpec, entry: &Entry, path: &str) {
        let own = join(path, ENV);
        let variables = match short_keys::variables(&entry.node) {
            Ok(variables) => variables,
            Err(text) => return self.error(entry.node.position, &own, text),
        };
        let list = &mut spec.environment_variables;
        let long = |index: usize| format!("{}[{index}]", join(path, VARIABLES));
        let written: BTreeMap<String, usize> =
            list.iter().map(|it| it.name.clone()).zip(0..).collect();
        let mut first = BTreeMap::new();
        for (variable, value) in variables {
            let (position, own) = (variable.key_position, join(&own, &variable.key));
            let earlier = first.insert(variable.key.clone(), position);
            match (
                earlier.map_or(value, |it| Err(twice(it))),
                written.get(&variable.key),
            ) {
                (Err(text), _) => self.error(position, &own, text),
                (Ok(value), Some(index))
                    if list.get(*index).is_some_and(|it| it.value == value) => {}
                (Ok(_), Some(index)) => self.contradiction((position, &own), &long(*index)),
                (Ok(value), None) => {
                    let item = long(list.len());
                    self.stand_for((position, own), item, usize::MAX);
                    let name = variable.key;
                    list.push(EnvironmentVariable { name, value });
                }
            }
        }
    }

    fn contradiction(&mut self, (position, own): (Position, &str), long: &str) {
        let line = self.positions.get(long);
        let line = line.map(|other| format!(" in line {}", other.line));
        let text = format!(
            "differs from {long}{}; keep one of the two",
            line.unwrap_or_default()
        );
        self.error(position, own, text);
    }

    /// Makes errors about a field name the short key, and errors about the objects around the field
    /// point to it. The first `outside` bytes of the path belong to no such object.
    fn stand_for(&mut self, (position, own): (Position, String), long: String, outside: usize) {
        let parents = long.match_indices('.').filter(|(end, _)| *end > outside);
        for (end, _) in parents {
            self.positions
                .entry(long[..end].to_owned())
                .or_insert(position);
        }
        self.positions.insert(long.clone(), position);
        self.short_names.insert(long, own);
    }
}

const NO_GPU: &str = "the job gets no GPU, because it has cpus or memory without gpus; add gpus, or `gpus: 0` to confirm";
const NO_COUNT: &str =
    "reserves part of a node, so the job needs a number of GPUs; write it in gpus";
const FIRST_NODE_ONLY: &str =
    "the command starts on the first node only; to start it on all of them, add `eachNode: true`";

/// The field at a dotted path, and its value if it is set.
fn look_up(job: &DynamicMessage, path: &str) -> Option<(FieldDescriptor, Option<Field>)> {
    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    let field = job.descriptor().get_field_by_json_name(name)?;
    let value = job.get_field(&field);
    if rest.is_empty() {
        let value = job.has_field(&field).then(|| value.into_owned());
        return Some((field, value));
    }
    look_up(value.as_message()?, rest)
}

fn set(job: &mut DynamicMessage, path: &str, value: Field) -> Option<()> {
    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    let field = job.descriptor().get_field_by_json_name(name)?;
    if rest.is_empty() {
        return job.try_set_field(&field, value).ok();
    }
    set(job.get_field_mut(&field).as_message_mut()?, rest, value)
}

#[cfg(test)]
mod tests {
    use crate::file::{Format, job_file};

    fn job(text: &str) -> trainyard_proto::v1::JobSpec {
        job_file("j.yaml", text, Format::Yaml).unwrap().message
    }

    fn refusal(text: &str) -> String {
        job_file("j.yaml", text, Format::Yaml)
            .unwrap_err()
            .to_string()
    }

    #[test]
    fn short_keys_give_the_same_job_as_long_ones() {
        let short = "command: python t.py\neachNode: true\ngpus: H100:2\nnodes: 2\ncpus: 8\nmemory: 16G\ntime: 90\n\
            image: r.example/i:1\nretries: 3\nenv: {LR: 0.10, PRICE: $5, TO: $TRAINYARD_OUTPUT/x}";
        let long = r"
            customToolkitSettings: {commandLine: python t.py, eachNode: true}
            nodeCount: 2
            resourcesPerNode: {gpus: 2, cpus: 8, memoryGB: 16}
            nodeSelector: {gpuModels: [H100]}
            constraints: {maxWallClockTime: 1h30m, maxRetryCount: 3}
            containerSettings: {imageSourceRegistry: {image: 'r.example/i:1'}}
            environmentVariables: [{name: LR, value: '0.10'}, {name: PRICE, value: '\$5'}, {name: TO, value: $TRAINYARD_OUTPUT/x}]";
        assert_eq!(job(short), job(long));
        let both = format!("{short}\n{}", long.replace("            ", ""));
        assert_eq!(job(&both), job(long));
    }

    #[test]
    fn a_short_key_adds_to_the_long_keys_of_its_object() {
        let spec = job(
            "command: [python, a b]\ntime: 2h\ngpus: 0\nconstraints: {stopGraceTime: 1m}\nenv: [A=b=c]",
        );
        let constraints = spec.constraints.unwrap();
        assert_eq!(constraints.stop_grace_time.unwrap().seconds, 60);
        assert_eq!(constraints.max_wall_clock_time.unwrap().seconds, 7_200);
        assert_eq!(spec.arguments, ["python", "a b"]);
        assert_eq!(
            (spec.node_count, spec.resources_per_node.unwrap().gpus),
            (1, Some(0))
        );
        assert_eq!(spec.environment_variables[0].value, "b=c");
    }

    #[test]
    fn two_values_for_one_setting_are_refused_with_both_lines() {
        for (short, long, named) in [
            (
                "gpus: 1",
                "resourcesPerNode: {gpus: 2}",
                "resourcesPerNode.gpus",
            ),
            (
                "gpus: all",
                "resourcesPerNode: {gpus: 2}",
                "resourcesPerNode.gpus",
            ),
            (
                "memory: 1GiB",
                "resourcesPerNode: {gpus: 1, memoryGB: 2}",
                "resourcesPerNode.memoryGB",
            ),
            (
                "retries: 1",
                "constraints: {maxRetryCount: 0}",
                "constraints.maxRetryCount",
            ),
            ("nodes: 1", "nodeCount: 2", "nodeCount"),
            (
                "env: {A: b}",
                "environmentVariables: [{name: A, value: c}]",
                "environmentVariables[0]",
            ),
        ] {
            let text = refusal(&format!("command: x\n{short}\n{long}"));
            assert!(text.starts_with("j.yaml:2:"), "{text}");
            assert!(
                text.contains(&format!("differs from {named} in line 3")),
                "{text}"
            );
        }
    }

    #[test]
    fn errors_name_the_key_that_was_written() {
        for (line, expected) in [
            ("nodes: 0", "j.yaml:2:8: nodes: "),
            ("memory: 16", "j.yaml:2:9: memory: the size needs a unit"),
            ("gpus: [1]", "j.yaml:2:7: gpus: expected what --gpus takes"),
            ("gpu: 1", "j.yaml:2:1: gpu: unknown key; did you mean gpus?"),
            ("env: {TOKEN: }", "j.yaml:2:7: env.TOKEN: needs a value"),
            ("env: {a=b: c}", "j.yaml:2:7: env.a=b: "),
            (
                "env: [hush]",
                "j.yaml:2:6: env: expected names with their values",
            ),
        ] {
            let text = refusal(&format!("command: x\n{line}"));
            assert!(text.starts_with(expected), "{text}");
        }
    }

    #[test]
    fn a_job_that_gets_less_than_it_seems_to_ask_for_is_warned() {
        for (line, expected) in [("cpus: 4", "gets no GPU"), ("nodes: 2", "first node only")] {
            let parsed = job_file("j.yaml", &format!("command: x\n{line}"), Format::Yaml).unwrap();
            assert!(parsed.warnings[0].message.contains(expected), "{line}");
        }
        assert_eq!(
            job("command: x\ncpus: 4").resources_per_node.unwrap().gpus,
            Some(0)
        );
    }

    #[test]
    fn the_entries_of_a_set_have_short_keys() {
        let text =
            "jobs:\n- {name: a, command: x, gpus: 1, time: 1h}\n- {name: b, command: y, nodes: 0}";
        assert!(refusal(text).starts_with("j.yaml:3:32: jobs[1].nodes: "));
        let parsed = job_file("j.yaml", &text.replace("nodes: 0", "gpus: 2"), Format::Yaml);
        let specs = parsed
            .unwrap()
            .set
            .unwrap()
            .into_iter()
            .flat_map(|entry| entry.spec);
        let gpus = specs.map(|spec| spec.resources_per_node.unwrap().gpus.unwrap());
        assert!(gpus.eq([1, 2]));
    }
}
