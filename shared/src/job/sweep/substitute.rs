//! Replaces `$PARAM_{name}` and `${PARAM_{name}}` with their values in every text of a job.
//!
//! An array may have ten thousand jobs, all created while one log entry is applied. The job is
//! therefore scanned once, using its message descriptor, for the texts that can contain a
//! parameter; the rest is copied as encoded bytes. The result must be the same in every release.
//! Tests compare it with a simple implementation that visits every text of every job.

use prost::Message;
use prost::encoding::{
    DecodeContext, WireType, decode_key, decode_varint, encode_varint, skip_field,
};
use prost_reflect::{Kind, MessageDescriptor};
use trainyard_proto::v1::JobSpec;

use super::values::{PREFIX, Values};
use crate::limits::MAX_RESOURCE_BYTES;
use crate::text::reflect;

/// Fields that are kept as they were typed.
const VERBATIM: [&str; 5] = [
    "trainyard.v1.JobSpec.context",
    "trainyard.v1.JobSpec.caller_environment",
    "trainyard.v1.JobSpec.slurm_settings",
    "trainyard.v1.JobSpec.display_name",
    "trainyard.v1.JobSpec.comment",
];

/// A job whose texts may refer to parameters.
#[derive(Debug, Clone)]
pub(super) enum Template {
    /// No string refers to a parameter.
    Plain(Box<JobSpec>),
    /// Some strings may refer to parameters.
    Parts {
        parts: Vec<Part>,
        /// The size left for those strings after substitution.
        budget: usize,
    },
    /// The strings without parameters already exceed the size limit.
    TooLarge,
}

/// A piece of an encoded message.
#[derive(Debug, Clone)]
pub(super) enum Part {
    /// Whole fields in which nothing is replaced.
    Fixed(Vec<u8>),
    /// A field's encoded key, and a string that may contain a parameter.
    Text(Vec<u8>, String),
    /// A field's encoded key, and a message that contains such a string.
    Message(Vec<u8>, Vec<Part>),
}

impl Template {
    /// `None`: the protocol's own description is broken.
    pub(super) fn new(spec: &JobSpec) -> Option<Self> {
        let bytes = spec.encode_to_vec();
        if !mentions(&bytes) {
            return Some(Self::Plain(Box::new(spec.clone())));
        }
        let mut fixed = 0;
        let parts = split(&reflect::descriptor::<JobSpec>()?, &bytes, &mut fixed)?;
        Some(match MAX_RESOURCE_BYTES.checked_sub(fixed) {
            Some(budget) => Self::Parts { parts, budget },
            None => Self::TooLarge,
        })
    }

    /// The job with these values. `None`: it becomes larger than a job may be.
    pub(super) fn fill(&self, values: &Values) -> Option<JobSpec> {
        match self {
            Self::Plain(spec) => Some((**spec).clone()),
            Self::Parts { parts, budget } => {
                let mut bytes = Vec::new();
                write(parts, values, &mut budget.clone(), &mut bytes)?;
                JobSpec::decode(bytes.as_slice()).ok()
            }
            Self::TooLarge => None,
        }
    }
}

fn mentions(bytes: &[u8]) -> bool {
    let prefix = PREFIX.as_bytes();
    bytes.windows(prefix.len()).any(|window| window == prefix)
}

/// The parts of an encoded message. Adds the length of texts in which nothing is replaced to
/// `fixed`.
fn split(kind: &MessageDescriptor, message: &[u8], fixed: &mut usize) -> Option<Vec<Part>> {
    let mut parts = Vec::new();
    let mut rest = message;
    while !rest.is_empty() {
        let start = rest;
        let (tag, wire) = decode_key(&mut rest).ok()?;
        let key = start.get(..start.len() - rest.len())?;
        let field = kind.get_field(tag)?;
        if wire != WireType::LengthDelimited {
            skip_field(wire, tag, &mut rest, DecodeContext::default()).ok()?;
            keep(&mut parts, start.get(..start.len() - rest.len())?);
            continue;
        }
        let length = usize::try_from(decode_varint(&mut rest).ok()?).ok()?;
        let (value, after) = rest.split_at_checked(length)?;
        rest = after;
        let whole = start.get(..start.len() - rest.len())?;
        match field.kind() {
            _ if VERBATIM.contains(&field.full_name()) => keep(&mut parts, whole),
            // Map keys are not substituted.
            Kind::String if !(kind.is_map_entry() && tag == 1) => {
                let text = std::str::from_utf8(value).ok()?;
                if text.contains(PREFIX) {
                    parts.push(Part::Text(key.to_vec(), text.to_owned()));
                } else {
                    *fixed += text.len();
                    keep(&mut parts, whole);
                }
            }
            Kind::Message(inner) => {
                let inner = split(&inner, value, fixed)?;
                if inner.iter().all(|part| matches!(part, Part::Fixed(_))) {
                    keep(&mut parts, whole);
                } else {
                    parts.push(Part::Message(key.to_vec(), inner));
                }
            }
            _ => keep(&mut parts, whole),
        }
    }
    Some(parts)
}

fn keep(parts: &mut Vec<Part>, field: &[u8]) {
    match parts.last_mut() {
        Some(Part::Fixed(bytes)) => bytes.extend_from_slice(field),
        _ => parts.push(Part::Fixed(field.to_vec())),
    }
}

fn write(parts: &[Part], values: &Values, budget: &mut usize, into: &mut Vec<u8>) -> Option<()> {
    for part in parts {
        let (key, value) = match part {
            Part::Fixed(bytes) => {
                into.extend_from_slice(bytes);
                continue;
            }
            Part::Text(key, text) => {
                let text = in_text(text, values, *budget)?;
                *budget = budget.checked_sub(text.len())?;
                (key, text.into_bytes())
            }
            Part::Message(key, parts) => {
                let mut message = Vec::new();
                write(parts, values, budget, &mut message)?;
                (key, message)
            }
        };
        into.extend_from_slice(key);
        encode_varint(u64::try_from(value.len()).ok()?, into);
        into.extend_from_slice(&value);
    }
    Some(())
}

/// A name ends where the shell would end it. What is not a parameter stays as it is.
pub(super) fn in_text(text: &str, values: &Values, limit: usize) -> Option<String> {
    let mut result = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        let (before, from) = rest.split_at(at);
        result.push_str(before);
        let (value, used) = reference(from, values).unwrap_or(("$", 1));
        result.push_str(value);
        rest = from.get(used..).unwrap_or_default();
        if result.len() > limit {
            return None;
        }
    }
    result.push_str(rest);
    Some(result)
}

/// The value that the text, which begins with `$`, refers to, and the bytes of the reference.
fn reference<'a>(text: &str, values: &'a Values) -> Option<(&'a str, usize)> {
    let inner = text.strip_prefix('$')?;
    let (name, extra) = match inner.strip_prefix('{') {
        Some(braced) => (braced.split_once('}')?.0, 3),
        None => {
            let end = inner
                .find(|c: char| !c.is_ascii_alphanumeric() && c != '_')
                .unwrap_or(inner.len());
            (inner.get(..end)?, 1)
        }
    };
    let value = values.get(name.strip_prefix(PREFIX)?)?;
    Some((value, name.len() + extra))
}

#[cfg(test)]
mod tests {
    use super::*;
    use fastrand::Rng;
    use prost_reflect::{DynamicMessage, FieldDescriptor, Value};

    #[test]
    fn only_whole_names_of_parameters_are_replaced() {
        let values = Values::from([
            ("LR".to_owned(), "0.1".to_owned()),
            ("A".to_owned(), "$PARAM_LR".to_owned()),
        ]);
        for (text, expected) in [
            ("--lr $PARAM_LR", "--lr 0.1"),
            ("${PARAM_LR}x$PARAM_LR.txt", "0.1x0.1.txt"),
            (
                "$PARAM_LRX $PARAM_LR_ $PARAM_ ${PARAM_LR",
                "$PARAM_LRX $PARAM_LR_ $PARAM_ ${PARAM_LR",
            ),
            ("$$PARAM_LR $HOME $", "$0.1 $HOME $"),
            ("$PARAM_A", "$PARAM_LR"),
            ("", ""),
        ] {
            assert_eq!(
                in_text(text, &values, 1000).as_deref(),
                Some(expected),
                "{text}"
            );
        }
        assert_eq!(in_text("$PARAM_LR$PARAM_LR$", &values, 5), None);
    }

    /// The reference implementation, which visits every string by reflection.
    fn plainly(template: &JobSpec, values: &Values) -> Option<JobSpec> {
        fn in_value(value: &mut Value, values: &Values, budget: &mut usize) -> Option<()> {
            match value {
                Value::String(text) => {
                    if text.contains(PREFIX) {
                        *text = in_text(text, values, *budget)?;
                    }
                    *budget = budget.checked_sub(text.len())?;
                }
                Value::Message(inner) => {
                    for (field, value) in inner.fields_mut() {
                        if !VERBATIM.contains(&field.full_name()) {
                            in_value(value, values, budget)?;
                        }
                    }
                }
                Value::List(items) => {
                    for item in items {
                        in_value(item, values, budget)?;
                    }
                }
                Value::Map(entries) => {
                    for item in entries.values_mut() {
                        in_value(item, values, budget)?;
                    }
                }
                _ => {}
            }
            Some(())
        }
        let bytes = template.encode_to_vec();
        if !mentions(&bytes) {
            return Some(template.clone());
        }
        let descriptor = reflect::descriptor::<JobSpec>()?;
        let message = DynamicMessage::decode(descriptor, bytes.as_slice()).ok()?;
        let mut message = Value::Message(message);
        in_value(&mut message, values, &mut MAX_RESOURCE_BYTES.clone())?;
        JobSpec::decode(message.as_message()?.encode_to_vec().as_slice()).ok()
    }

    fn text(random: &mut Rng) -> String {
        const WORDS: [&str; 9] = [
            "",
            "/data",
            "PARAM_",
            "$PARAM_A",
            "${PARAM_B}",
            "$PARAM_LONG",
            "$PARAM_NONE",
            "$HOME",
            "ä ",
        ];
        // Most jobs have few parameters or none, and now and then one is too large.
        let some = random.usize(1..=WORDS.len());
        let mut words: String = (0..random.usize(..4))
            .map(|_| WORDS[random.usize(..some)])
            .collect();
        if random.u32(..40) == 0 {
            words.push_str(&"x".repeat(random.usize(..MAX_RESOURCE_BYTES)));
        }
        words
    }

    fn any_value(field: &FieldDescriptor, random: &mut Rng, depth: u32) -> Value {
        match field.kind() {
            Kind::String => Value::String(text(random)),
            Kind::Message(inner) => Value::Message(any_message(&inner, random, depth + 1)),
            Kind::Bytes => Value::Bytes(b"$PARAM_A".as_slice().into()),
            Kind::Bool => Value::Bool(random.bool()),
            Kind::Enum(_) => Value::EnumNumber(random.i32(..9)),
            Kind::Double => Value::F64(random.f64()),
            Kind::Float => Value::F32(random.f32()),
            Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => Value::I32(random.i32(..)),
            Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => Value::I64(random.i64(..)),
            Kind::Uint32 | Kind::Fixed32 => Value::U32(random.u32(..)),
            Kind::Uint64 | Kind::Fixed64 => Value::U64(random.u64(..)),
        }
    }

    /// Sets random fields by reflection, so that future fields are covered too.
    fn any_message(kind: &MessageDescriptor, random: &mut Rng, depth: u32) -> DynamicMessage {
        let mut message = DynamicMessage::new(kind.clone());
        for field in kind.fields() {
            let is_verbatim_map = field.is_map() && kind.name() == "SlurmSettings";
            if is_verbatim_map || random.u32(..3 + depth) > 1 {
                continue;
            }
            assert!(!field.is_map(), "make some entries for {}", field.name());
            let value = if field.is_list() {
                Value::List(
                    (0..random.usize(..3))
                        .map(|_| any_value(&field, random, depth))
                        .collect(),
                )
            } else {
                any_value(&field, random, depth)
            };
            message.set_field(&field, value);
        }
        message
    }

    #[test]
    fn the_template_matches_the_reference_implementation() {
        let descriptor = reflect::descriptor::<JobSpec>().unwrap();
        let (mut replaced, mut refused) = (0, 0);
        for seed in 0..150 {
            let mut random = Rng::with_seed(seed);
            let template = any_message(&descriptor, &mut random, 0).encode_to_vec();
            let template = JobSpec::decode(template.as_slice()).unwrap();
            let quick = Template::new(&template).unwrap();
            for long in [3, random.usize(..MAX_RESOURCE_BYTES)] {
                let values = Values::from([
                    ("A".to_owned(), String::new()),
                    ("B".to_owned(), "$PARAM_A b".to_owned()),
                    ("LONG".to_owned(), "y".repeat(long)),
                ]);
                let made = quick.fill(&values);
                assert!(made == plainly(&template, &values), "seed {seed}");
                replaced += usize::from(made.as_ref().is_some_and(|made| *made != template));
                refused += usize::from(made.is_none());
            }
        }
        assert!(replaced > 50 && refused > 10, "{replaced}, {refused}");
    }
}
