//! The keys of a job file that are named after the command's flags, and take the same values.
//!
//! Each stands for fields of the job. [`expand`] writes these in their long form, which is then
//! read like any other.

use serde_json::{Map, Value as Json};

use super::tree::{Entry, Node, Value};
use crate::job::expansion::with_references;
use crate::job::requests::{self, Memory};
use crate::text::duration;

pub(super) const ENV: &str = "env";
pub(super) const KEYS: [&str; 10] = [
    "command", "gpus", "nodes", "cpus", "memory", "time", "image", ENV, "retries", "eachNode",
];

/// The dotted path of a field, and its value. Without a value, the field must not be set.
pub(super) type Field = (&'static str, Option<Value>);

/// The fields that a key other than [`ENV`] stands for.
pub(super) fn expand(key: &str, node: &Node) -> Result<Vec<Field>, String> {
    let value = &node.value;
    let same = |path| Ok(vec![(path, Some(value.clone()))]);
    let text = || {
        let found = value.kind();
        (value.text()).ok_or_else(|| format!("expected what --{key} takes, found {found}"))
    };
    match key {
        "command" if matches!(value, Value::List(_)) => Ok(vec![
            ("arguments", Some(value.clone())),
            (COMMAND_LINE, Some(Value::Text(String::new()))),
        ]),
        "command" => same(COMMAND_LINE),
        "eachNode" => same("customToolkitSettings.eachNode"),
        "nodes" => same("nodeCount"),
        "cpus" => same("resourcesPerNode.cpus"),
        "image" => same("containerSettings.imageSourceRegistry.image"),
        "retries" => same("constraints.maxRetryCount"),
        "time" => {
            let limit = duration::parse_limit(text()?).map_err(|error| error.to_string())?;
            let limit = Value::Text(duration::format(&limit));
            Ok(vec![("constraints.maxWallClockTime", Some(limit))])
        }
        "gpus" => Ok(gpus(&requests::gpus(text()?)?, node)),
        _ => Ok(memory(requests::memory(text()?)?)),
    }
}

/// A job's fields as a job file, with the short key for each field that has the same value.
#[must_use]
pub fn with_short_keys(mut fields: Map<String, Json>) -> Json {
    const SAME: [(&str, &str); 8] = [
        ("command", COMMAND_LINE),
        ("eachNode", "customToolkitSettings.eachNode"),
        ("image", "containerSettings.imageSourceRegistry.image"),
        ("nodes", "nodeCount"),
        ("gpus", "resourcesPerNode.gpus"),
        ("cpus", "resourcesPerNode.cpus"),
        ("time", "constraints.maxWallClockTime"),
        ("retries", "constraints.maxRetryCount"),
    ];
    let mut file = Map::new();
    for (key, path) in SAME {
        let value =
            take(&mut fields, path).map(|value| match value.as_str().map(duration::parse) {
                Some(Ok(limit)) if key == "time" => duration::exact(&limit).into(),
                _ => value,
            });
        file.extend(value.map(|value| (key.to_owned(), value)));
    }
    file.extend(fields);
    file.into()
}

/// Removes a field, and the objects that had only that one.
fn take(fields: &mut Map<String, Json>, path: &str) -> Option<Json> {
    let Some((outer, rest)) = path.split_once('.') else {
        return fields.remove(path);
    };
    let inner = fields.get_mut(outer)?.as_object_mut()?;
    let value = take(inner, rest)?;
    if inner.is_empty() {
        fields.remove(outer);
    }
    Some(value)
}

const COMMAND_LINE: &str = "customToolkitSettings.commandLine";

fn number(count: u32) -> Value {
    Value::Number(count.to_string())
}

fn gpus(gpus: &requests::Gpus, node: &Node) -> Vec<Field> {
    let models = gpus.model.iter().map(|models| {
        let list = models.split(',').map(|model| Node {
            position: node.position,
            value: Value::Text(model.to_owned()),
        });
        ("nodeSelector.gpuModels", Some(Value::List(list.collect())))
    });
    let count = ("resourcesPerNode.gpus", gpus.count.map(number));
    models.chain([count]).collect()
}

fn memory(memory: Memory) -> Vec<Field> {
    let (gigabytes, mib, all) = match memory {
        Memory::Gigabytes(count) => (Some(number(count)), None, None),
        Memory::Mib(0) => (None, None, Some(Value::Bool("true".to_owned()))),
        Memory::Mib(count) => (None, Some(number(count)), None),
    };
    vec![
        ("resourcesPerNode.memoryGB", gigabytes),
        ("resourcesPerNode.memoryMiB", mib),
        ("resourcesPerNode.allMemory", all),
    ]
}

/// An entry, and its value with the escapes of `environmentVariables` or what is wrong with it.
type Variable = (Entry, Result<String, String>);

/// The variables of [`ENV`], which is an object or a list of `NAME=VALUE`.
pub(super) fn variables(node: &Node) -> Result<Vec<Variable>, String> {
    const NO_VALUE: &str =
        "needs a value; to take it from your shell, remove it here and pass --env NAME";
    let variable = |entry: Entry| {
        let value = match &entry.node.value {
            Value::Null => Err(NO_VALUE.to_owned()),
            value => (value.text().map(with_references))
                .ok_or_else(|| format!("expected a string, found {}", value.kind())),
        };
        (entry, value)
    };
    let of_item = |item: &Node| {
        let (key, value) = item.value.text()?.split_once('=')?;
        Some(Entry {
            key: key.to_owned(),
            key_position: item.position,
            node: Node {
                position: item.position,
                value: Value::Text(value.to_owned()),
            },
        })
    };
    let entries = match &node.value {
        Value::Object(entries) => Some(entries.clone()),
        Value::List(items) => items.iter().map(of_item).collect(),
        _ => None,
    };
    let entries = entries.ok_or("expected names with their values, as in {LR: 0.1, SEED: 7}")?;
    Ok(entries.into_iter().map(variable).collect())
}
