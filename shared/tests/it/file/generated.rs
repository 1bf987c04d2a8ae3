//! Faulty files generated from the table of Batch AI's fields: for each field a wrong type, numbers
//! out of range, and its absence where it is required. Each must be refused with line, column and
//! field.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};
use trainyard_shared::file::{self, FileErrors, Format, Issue};

use super::batchai::{Field, Kind, Types, types};

/// Required in Batch AI and not here, with the reason; by type and field.
const OPTIONAL: &[(&str, &str, &str)] = &[
    ("JobSpec", "cluster", "the command names it with -c"),
    ("JobSpec", "nodeCount", "1 by default"),
    (
        "AzureFileShareReference",
        "accountName",
        "the address holds it",
    ),
    (
        "AzureBlobFileSystemReference",
        "accountName",
        "a binding may be for any account",
    ),
    ("EnvironmentVariable", "value", "empty by default"),
    ("Cluster", "vmSize", "any class by default"),
    (
        "Cluster",
        "userAccountSettings",
        "the agents' task user by default",
    ),
    (
        "UserAccountSettings",
        "adminUserName",
        "the agents' task user by default",
    ),
    (
        "ImageReference",
        "publisher",
        "what is not named is not compared",
    ),
    (
        "ImageReference",
        "offer",
        "what is not named is not compared",
    ),
    ("ImageReference", "sku", "what is not named is not compared"),
    ("ManagedFileServer", "vmSize", "any class by default"),
    ("ManagedFileServer", "sshConfiguration", "refused"),
    ("ManagedFileServer", "dataDisks", "any capacity by default"),
    ("DataDisks", "diskCount", "one by default"),
    ("DataDisks", "storageAccountType", "refused"),
];
/// Left out with a warning, whatever they hold: a binding of the workspace replaces them.
const DROPPED: &[&str] = &["credentials"];

/// A field and where it stands in a file.
struct Place<'a> {
    /// Type that has it.
    of: &'static str,
    field: &'a Field,
    /// Keys and, for entries of lists, a zero: `mountVolumes`, `azureFileShares`, `0`.
    parents: Vec<&'static str>,
}

impl Place<'_> {
    /// Its path as messages have it.
    fn path(&self) -> String {
        let mut path = String::new();
        for part in self.parents.iter().chain([&self.field.key]) {
            if *part == "0" {
                path.push_str("[0]");
            } else {
                if !path.is_empty() {
                    path.push('.');
                }
                path.push_str(part);
            }
        }
        path
    }
}

/// All fields of a type, and those of the objects in them.
fn walk<'a>(
    types: &'a Types,
    of: &'static str,
    parents: &[&'static str],
    found: &mut Vec<Place<'a>>,
) {
    for field in &types[of] {
        found.push(Place {
            of,
            field,
            parents: parents.to_vec(),
        });
        let mut inside = [parents, &[field.key]].concat();
        match &field.kind {
            Kind::Object(inner) => walk(types, inner, &inside, found),
            Kind::List(item) => {
                if let Kind::Object(inner) = **item {
                    inside.push("0");
                    walk(types, inner, &inside, found);
                }
            }
            _ => {}
        }
    }
}

/// A value of the right type with everything that is required.
fn sample(types: &Types, kind: &Kind) -> Value {
    match kind {
        Kind::Text => json!("text"),
        Kind::Duration => json!("P1D"),
        Kind::Number => json!(1),
        Kind::OneOf(words) => json!(words[0]),
        Kind::List(item) => json!([sample(types, item)]),
        Kind::Object(of) => types[of]
            .iter()
            .filter(|field| field.required)
            .map(|field| (field.key.to_owned(), sample(types, &field.kind)))
            .collect::<Map<_, _>>()
            .into(),
    }
}

/// A file that has everything required around the field, with `value` in its place; null leaves it
/// out.
fn file_with(types: &Types, root: &'static str, place: &Place<'_>, value: Value) -> Value {
    let mut file = sample(types, &Kind::Object(root));
    let mut object = &mut file;
    let mut kind = &Kind::Object(root);
    for part in &place.parents {
        if let Kind::List(item) = kind {
            kind = item;
            object = &mut object[0];
            continue;
        }
        let Kind::Object(of) = kind else {
            panic!("{part} is in no object");
        };
        kind = &types[of].iter().find(|one| one.key == *part).unwrap().kind;
        let fields = object.as_object_mut().unwrap();
        object = fields.entry(*part).or_insert_with(|| sample(types, kind));
    }
    let fields = object.as_object_mut().unwrap();
    if value.is_null() {
        fields.remove(place.field.key);
        // An object of nothing would say nothing about the place.
        fields.insert("comment".to_owned(), json!("x"));
    } else {
        fields.insert(place.field.key.to_owned(), value);
    }
    json!({"properties": file})
}

type Judge = fn(&str, &str) -> (Vec<Issue>, Vec<Issue>);

fn issues<M>(result: Result<file::Parsed<M>, FileErrors>) -> (Vec<Issue>, Vec<Issue>) {
    match result {
        Ok(parsed) => (vec![], parsed.warnings),
        Err(refused) => (refused.errors, refused.warnings),
    }
}

const KINDS: &[(&str, &str, Judge)] = &[
    ("job", "JobSpec", |n, t| {
        issues(file::job_file(n, t, Format::Json))
    }),
    ("cluster", "Cluster", |n, t| {
        issues(file::cluster_file(n, t, Format::Json))
    }),
    ("nfs", "ManagedFileServer", |n, t| {
        issues(file::file_server_file(n, t, Format::Json))
    }),
];

/// Whether the error is about the field or about an object around it, which is refused as a whole.
fn about(error: &Issue, field: &str) -> bool {
    let around = field.strip_prefix(error.field.as_str());
    !error.field.is_empty()
        && around.is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
}

/// Values that this field must never take.
fn wrong_values(field: &Field) -> Vec<Value> {
    match &field.kind {
        // Sizes are rounded up.
        Kind::Number if field.key.contains("GB") => vec![
            json!("two"),
            json!([1]),
            json!(-1),
            json!(-1.5),
            json!(4_294_967_296_u64),
        ],
        // A reference may be a plain name.
        Kind::Object("ResourceId") => vec![json!([])],
        Kind::Number => vec![
            json!("two"),
            json!([1]),
            json!(-1),
            json!(1.5),
            json!(4_294_967_296_u64),
        ],
        Kind::List(_) => vec![json!("text"), json!({}), json!([[]])],
        Kind::OneOf(_) => vec![json!("nonsense"), json!(1)],
        Kind::Text => vec![json!(["text"]), json!({})],
        Kind::Duration => vec![json!(5), json!(true), json!(["text"]), json!({})],
        Kind::Object(_) => vec![json!("text"), json!(7), json!([])],
    }
}

/// The error must name the field, and the line where the file has it.
fn check_place(text: &str, field: &str, errors: &[Issue], value: &Value) {
    let error = errors
        .iter()
        .find(|error| about(error, field) || error.field == format!("{field}[0]"))
        .unwrap_or_else(|| panic!("{field} = {value}: {errors:?}"));
    let line = text.lines().nth(error.line - 1).unwrap();
    let last = error.field.rsplit('.').next().unwrap();
    let named = last.split('[').next().unwrap();
    assert!(
        line.contains(named) || error.field.ends_with(']'),
        "{error} points at {line:?}"
    );
    assert!(error.column > 1, "{error}");
}

#[test]
fn every_field_of_batch_ai_is_known_and_its_mistakes_have_places() {
    let types = types();
    let (mut fields, mut faults) = (0, 0);
    let mut used = BTreeSet::new();
    for (kind, root, judge) in KINDS {
        let mut found = Vec::new();
        walk(&types, root, &[], &mut found);
        for place in &found {
            fields += 1;
            let path = place.path();
            let file = |value| file_with(&types, root, place, value);
            let dropped = DROPPED.contains(&place.field.key) && place.of.starts_with("Azure");
            let inside_dropped = place.parents.iter().any(|part| DROPPED.contains(part))
                && place.parents.iter().any(|part| part.starts_with("azure"));

            let good = file(sample(&types, &place.field.kind));
            let (errors, warnings) = judge("f", &good.to_string());
            let unknown = errors
                .iter()
                .find(|one| one.message.contains("unknown key"));
            assert_eq!(unknown, None, "{kind}");
            if dropped {
                assert!(
                    warnings.iter().any(|one| one.field == path),
                    "{kind} {path}: {warnings:?}"
                );
            }
            if dropped || inside_dropped {
                continue;
            }

            for value in wrong_values(place.field) {
                faults += 1;
                let text = serde_json::to_string_pretty(&file(value.clone())).unwrap();
                let (errors, _) = judge("f", &text);
                check_place(&text, &path, &errors, &value);
            }

            // The schedulers have a default for a job's log directory.
            if !place.field.required || path == "stdOutErrPathPrefix" {
                continue;
            }
            faults += 1;
            let text = serde_json::to_string_pretty(&file(Value::Null)).unwrap();
            let (errors, _) = judge("f", &text);
            let error = errors
                .iter()
                .find(|error| about(error, &path) || error.field.starts_with(&format!("{path}.")));
            let optional = OPTIONAL
                .iter()
                .position(|(of, key, _)| *of == place.of && *key == place.field.key);
            match (error, optional) {
                (Some(error), _) => {
                    assert!(error.line > 1 || place.parents.is_empty(), "{error}")
                }
                (None, Some(index)) => {
                    used.insert(index);
                }
                (None, None) => panic!("{kind} {path} may be missing: {errors:?}"),
            }
        }
    }
    let unused: Vec<_> = (0..OPTIONAL.len())
        .filter(|index| !used.contains(index))
        .map(|index| OPTIONAL[index])
        .collect();
    assert_eq!(unused, [], "required after all");
    assert!(
        fields > 200 && faults > 500,
        "{fields} fields, {faults} faults"
    );
}
