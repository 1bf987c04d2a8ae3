//! The protocol only grows: schedulers, agents and clients of neighbouring releases understand each
//! other, and so do files.
//!
//! Whatever the previous release could say must still mean the same. A field that is not used any
//! more keeps its number and name.

#![allow(clippy::unwrap_used)] // tests

use std::collections::BTreeMap;
use std::path::Path;

use prost::Message;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};

/// Everything that two releases must agree on: what it is about, and what is said of it.
type Facts = BTreeMap<String, String>;

fn facts(descriptors: &[u8]) -> Facts {
    let mut facts = Facts::new();
    for file in FileDescriptorSet::decode(descriptors).unwrap().file {
        let package = file.package().to_owned();
        if !package.starts_with("trainyard.") {
            continue;
        }
        for message in &file.message_type {
            of_message(&package, message, &mut facts);
        }
        for one in &file.enum_type {
            of_enum(&package, one, &mut facts);
        }
        for service in &file.service {
            for method in &service.method {
                let about = format!("{package}.{}.{}", service.name(), method.name());
                let said = format!(
                    "({} stream={}) returns ({} stream={})",
                    method.input_type(),
                    method.client_streaming(),
                    method.output_type(),
                    method.server_streaming()
                );
                facts.insert(about, said);
            }
        }
    }
    facts
}

fn of_message(scope: &str, message: &DescriptorProto, facts: &mut Facts) {
    let scope = format!("{scope}.{}", message.name());
    for field in &message.field {
        let about = format!("{scope} = {}", field.number());
        let oneof = field.oneof_index.filter(|_| !field.proto3_optional());
        let oneof = oneof.map(|index| message.oneof_decl[index as usize].name());
        let said = format!(
            "{} {:?} {:?} {} in {oneof:?}, optional={}",
            field.name(),
            field.label(),
            field.r#type(),
            field.type_name(),
            field.proto3_optional()
        );
        facts.insert(about, said);
    }
    for nested in &message.nested_type {
        of_message(&scope, nested, facts);
    }
    for one in &message.enum_type {
        of_enum(&scope, one, facts);
    }
}

fn of_enum(scope: &str, one: &EnumDescriptorProto, facts: &mut Facts) {
    for value in &one.value {
        let about = format!("{scope}.{} = {}", one.name(), value.number());
        facts.insert(about, value.name().to_owned());
    }
}

/// Numbers whose 0 has got a meaning of its own: older programs left it out, which still means the
/// default.
const NOW_OPTIONAL: &[&str] = &[
    "trainyard.v1.TensorFlowSettings = 7",
    "trainyard.v1.ResourcesPerNode = 1",
];

#[test]
fn what_earlier_releases_said_means_the_same() {
    for (_, release) in trainyard_builders::releases::fixtures() {
        means_the_same(&release);
    }
}

fn means_the_same(release: &str) {
    let file = format!("../../tests/data/formats/{release}/descriptors");
    let then = std::fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join(file)).unwrap();
    let (then, now) = (facts(&then), facts(trainyard_store::FILE_DESCRIPTOR_SET));
    assert!(then.len() > 500, "{}", then.len());
    let changed: Vec<String> = then
        .iter()
        .filter(|(about, said)| now.get(*about) != Some(said))
        .filter(|(about, _)| !NOW_OPTIONAL.contains(&about.as_str()))
        .map(|(about, said)| format!("{about}: {said}, now {:?}", now.get(about)))
        .collect();
    assert!(changed.is_empty(), "{release}: {changed:#?}");
}
