//! Batch AI's own job files and schemas, which are not part of this repository: what they hold is
//! read as it is.
//!
//! `docs/dev/development.md` names their source. `tests/run` runs these tests if the environment
//! variables are set.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::batchai::{Field, Kind, types};
use super::reads_as_it_is;

const RECIPES: &str = "TRAINYARD_BATCHAI_RECIPES";
const SCHEMAS: &str = "TRAINYARD_BATCHAI_SCHEMAS";
/// Definitions of the schemas that have another name here.
const RENAMED: [(&str, &str); 5] = [
    ("JobBaseProperties", "JobSpec"),
    ("ClusterBaseProperties", "Cluster"),
    ("FileServerBaseProperties", "ManagedFileServer"),
    ("JobBasePropertiesConstraints", "JobConstraints"),
    ("CNTKsettings", "CntkSettings"),
];

/// The directory that an environment variable names.
fn folder(variable: &str) -> PathBuf {
    let folder = std::env::var_os(variable);
    PathBuf::from(folder.unwrap_or_else(|| panic!("needs {variable}")))
}

/// Every `job.json` in the directory and those below it.
fn job_files(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    paths
        .flat_map(|path| {
            if path.is_dir() {
                job_files(&path)
            } else {
                vec![path]
            }
        })
        .filter(|path| path.ends_with("job.json"))
        .collect()
}

#[test]
#[ignore = "needs TRAINYARD_BATCHAI_RECIPES"]
fn the_public_recipes_are_read_as_they_are() {
    let folder = folder(RECIPES);
    let files = job_files(&folder);
    assert!(!files.is_empty(), "no job.json below {}", folder.display());
    for path in files {
        reads_as_it_is(&path);
    }
}

fn our_name(definition: &str) -> &str {
    let renamed = RENAMED.iter().find(|(theirs, _)| *theirs == definition);
    renamed.map_or(definition, |(_, ours)| ours)
}

/// Whether the schema allows what the table says. `expression` stands for templates, not for files.
fn agrees(schema: &Value, kind: &Kind) -> bool {
    if let Some(first) = schema.pointer("/oneOf/0") {
        return agrees(first, kind);
    }
    match kind {
        Kind::Object(name) => schema["$ref"]
            .as_str()
            .and_then(|reference| reference.strip_prefix("#/definitions/"))
            .is_some_and(|definition| our_name(definition) == *name),
        Kind::List(item) => schema["type"] == "array" && agrees(&schema["items"], item),
        Kind::Number => schema["type"] == "integer",
        Kind::OneOf(words) => schema["enum"] == Value::from(words.clone()),
        Kind::Duration => schema["format"] == "duration",
        Kind::Text => {
            schema["type"] == "string" && schema["enum"].is_null() && schema["format"].is_null()
        }
    }
}

#[test]
#[ignore = "needs TRAINYARD_BATCHAI_SCHEMAS"]
fn the_table_of_fields_says_what_the_schemas_say() {
    let folder = folder(SCHEMAS);
    let types = types();
    let mut seen = BTreeSet::new();
    for kind in ["job", "cluster", "nfs"] {
        let text = fs::read_to_string(folder.join(format!("{kind}.json"))).unwrap();
        let schema: Value = serde_json::from_str(&text).unwrap();
        for (definition, schema) in schema["definitions"].as_object().unwrap() {
            if definition.ends_with("_childResource") {
                continue;
            }
            let name = our_name(definition);
            seen.insert(name.to_owned());
            let fields = &types[name];
            let theirs = schema["properties"].as_object().unwrap();
            assert_eq!(theirs.len(), fields.len(), "{name}");
            let required = schema["required"].as_array();
            let required = |key: &str| required.is_some_and(|keys| keys.contains(&key.into()));
            for Field {
                key,
                required: must,
                kind,
            } in fields
            {
                assert!(agrees(&theirs[*key], kind), "{name}.{key}: {kind:?}");
                assert_eq!(*must, required(key), "{name}.{key}");
            }
        }
    }
    assert!(seen.iter().map(String::as_str).eq(types.into_keys()));
}
