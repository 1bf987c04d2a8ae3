//! Every stored field or enum value that the last release lacks has a feature level. An older
//! scheduler would drop it silently, and its state would then differ from the others'.

use std::collections::{BTreeMap, BTreeSet};

use prost::Message;
use prost::encoding::{self, WireType};
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};
use trainyard_builders::releases;
use trainyard_core::levels::{Feature, Level, level_of};
use trainyard_store::v1::Command;

/// New fields that do not raise the level of a command, such as those that only `apply` writes.
/// Each has the feature that the code asks for before it sets the field.
const GUARDED: &[(&str, Feature)] = &[
    (
        ".trainyard.store.v1.SecretValues.encrypted_variables",
        Feature::ENCRYPTED_VARIABLES,
    ),
    (
        ".trainyard.store.v1.SecretValues.registry_logins",
        Feature::REGISTRY_LOGINS,
    ),
    (
        ".trainyard.v1.AttemptNodeStatus.is_listening",
        Feature::READY_SERVICES,
    ),
    (".trainyard.v1.Attempt.out_of_turn", Feature::SHORT_JOBS),
    (".trainyard.v1.Attempt.trial_seconds", Feature::SHORT_JOBS),
    (
        ".trainyard.v1.AttemptNodeStatus.has_reset_output",
        Feature::SHORT_JOBS,
    ),
    (
        ".trainyard.store.v1.ApiToken.ended_sessions",
        Feature::ENDED_SESSIONS,
    ),
    (
        ".trainyard.store.v1.ApiToken.sessions_ended_through",
        Feature::ENDED_SESSIONS,
    ),
    (".trainyard.v1.Job.continued_by", Feature::SUCCESSORS),
    (".trainyard.v1.Job.hold_reason", Feature::CHANGE_REASONS),
    (
        ".trainyard.v1.Cluster.watches_by_default",
        Feature::WATCHED_CLUSTERS,
    ),
    // Only in responses.
    (".trainyard.v1.Node.gpu_jobs", Feature::CHANGE_REASONS),
    (".trainyard.v1.Job.retried_dependents", Feature::SUCCESSORS),
    (".trainyard.v1.Job.short_name", Feature::SUCCESSORS),
];

const STORE: &str = ".trainyard.store.v1.";

#[derive(Default)]
struct Protocol {
    messages: BTreeMap<String, Vec<FieldDescriptorProto>>,
    enums: BTreeMap<String, EnumDescriptorProto>,
}

impl Protocol {
    fn read(descriptors: &[u8]) -> Self {
        let mut protocol = Self::default();
        for file in FileDescriptorSet::decode(descriptors).unwrap().file {
            protocol.add(
                &format!(".{}", file.package()),
                file.message_type,
                file.enum_type,
            );
        }
        protocol
    }

    fn add(
        &mut self,
        scope: &str,
        messages: Vec<DescriptorProto>,
        enums: Vec<EnumDescriptorProto>,
    ) {
        for one in enums {
            self.enums.insert(format!("{scope}.{}", one.name()), one);
        }
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add(&name, message.nested_type, message.enum_type);
            self.messages.insert(name, message.field);
        }
    }

    /// What `old` lacks in this message or below it, each with an encoded message that sets it.
    fn additions(&self, old: &Self, path: &[&str]) -> Vec<(String, Vec<u8>)> {
        let (message, mut found) = (path[path.len() - 1], Vec::new());
        for field in &self.messages[message] {
            let kind = field.type_name();
            if old.messages[message]
                .iter()
                .all(|known| known.number != field.number)
            {
                let content: &[u8] = if field.r#type() == Type::Message {
                    b""
                } else {
                    b"x"
                };
                found.push((
                    format!("{message}.{}", field.name()),
                    encode(field, 1, content),
                ));
            } else if let Some(known) = old.enums.get(kind) {
                for value in &self.enums[kind].value {
                    if known.value.iter().all(|known| known.number != value.number) {
                        found.push((
                            format!("{kind}.{}", value.name()),
                            encode(field, value.number(), b""),
                        ));
                    }
                }
            } else if old.messages.contains_key(kind) && !path.contains(&kind) {
                let below = self.additions(old, &[path, &[kind]].concat()).into_iter();
                found.extend(below.map(|(name, content)| (name, encode(field, 0, &content))));
            }
        }
        found
    }
}

/// The field with this number or this content, whichever its type takes.
fn encode(field: &FieldDescriptorProto, number: i32, content: &[u8]) -> Vec<u8> {
    let (tag, mut bytes) = (field.number() as u32, Vec::new());
    match field.r#type() {
        Type::Message | Type::String | Type::Bytes => {
            encoding::encode_key(tag, WireType::LengthDelimited, &mut bytes);
            encoding::encode_varint(content.len() as u64, &mut bytes);
            bytes.extend(content);
        }
        Type::Double | Type::Fixed64 | Type::Sfixed64 => {
            encoding::double::encode(tag, &1.0, &mut bytes)
        }
        Type::Float | Type::Fixed32 | Type::Sfixed32 => {
            encoding::float::encode(tag, &1.0, &mut bytes)
        }
        _ => encoding::int32::encode(tag, &number, &mut bytes),
    }
    bytes
}

/// The stored fields that are newer than this level, and raise no command above the floor.
fn without_level(released: u32) -> BTreeSet<String> {
    let formats = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/formats");
    let old =
        Protocol::read(&std::fs::read(format!("{formats}/level-{released}/descriptors")).unwrap());
    let new = Protocol::read(trainyard_store::FILE_DESCRIPTOR_SET);
    let stored = old.messages.keys().filter(|name| name.starts_with(STORE));
    let added = stored.flat_map(|message| new.additions(&old, &[message]));
    let mut names: BTreeSet<String> = added.map(|(name, _)| name).collect();
    for (name, command) in new.additions(&old, &[&format!("{STORE}Command")]) {
        let kind = Command::decode(&*command).unwrap().kind;
        if kind.is_some_and(|kind| !Level::FLOOR.supports(level_of(&kind))) {
            names.remove(&name);
        }
    }
    names
}

#[test]
fn a_new_stored_field_has_an_unreleased_level() {
    let (released, _) = releases::last();
    assert!(
        Level::NEWEST.number() <= released + 1,
        "list the release in tests/data/releases"
    );
    assert_eq!(
        Level::FLOOR.number(),
        released,
        "raise the floor to the last release"
    );
    let mut names = without_level(released);
    for (name, feature) in GUARDED {
        assert!(names.remove(*name), "remove {name} from GUARDED");
        assert!(
            feature.level().number() > released,
            "{name} has a released level"
        );
    }
    assert!(
        names.is_empty(),
        "add a rule for {names:?} to src/model/levels, or list them in GUARDED"
    );
}

#[test]
fn a_field_without_a_rule_is_found() {
    let names = without_level(20);
    assert!(names.contains(".trainyard.v1.JobSpec.umask"), "{names:?}");
    assert!(
        !names.contains(".trainyard.v1.Inventory.feature_level"),
        "{names:?}"
    );
}
