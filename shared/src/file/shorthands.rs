//! Expands the short forms that files may use for a field's value: a plain name for a reference,
//! a directory for a context, `STORAGE:/PATH` for a mount, and a size with a unit.

use prost_reflect::{FieldDescriptor, Kind};

use super::tree::{Entry, Node, Value};
use super::values::number;
use crate::job::remote_storage::split_refresh;
use crate::text::size;

/// The full form of a value.
pub(super) struct Expanded {
    pub(super) node: Node,
    /// Says how a size was read, because units are converted and rounded.
    pub(super) warning: Option<String>,
}

/// Expands a value of this field, or one item if the field is a list. `None` if it is not a short
/// form.
pub(super) fn expand(field: &FieldDescriptor, node: &Node) -> Option<Result<Expanded, String>> {
    let expanded = |value, warning| Expanded {
        node: Node {
            position: node.position,
            value,
        },
        warning,
    };
    match (field.kind(), &node.value) {
        (Kind::Message(message), Value::Text(text) | Value::Number(text)) => {
            let keys: &[&str] = match message.name() {
                "ResourceId" => &["id"],
                "JobDependency" => &["job"],
                "JobContext" => &["directory"],
                "StorageMount" => &["storage", "path"],
                _ => return None,
            };
            let (text, refresh) = match split_refresh(text) {
                _ if message.name() != "StorageMount" => (&**text, None),
                Ok(parts) => parts,
                Err(error) => return Some(Err(error.to_owned())),
            };
            let parts = text.splitn(keys.len(), ':');
            let values = (keys.iter().copied()).zip(parts.map(|part| Value::Text(part.to_owned())));
            let refresh = refresh.map(|it| ("refreshSeconds", Value::Number(it.to_string())));
            let entries = values.chain(refresh).map(|(key, value)| Entry {
                key: key.to_owned(),
                key_position: node.position,
                node: expanded(value, None).node,
            });
            Some(Ok(expanded(Value::Object(entries.collect()), None)))
        }
        (Kind::Uint32, Value::Text(text) | Value::Number(text))
            if field.json_name().contains("GB")
                && (matches!(node.value, Value::Text(_))
                    || number(text).is_none_or(|count| count.fract() != 0.0)) =>
        {
            let count = size::parse_gigabytes(text).map_err(|error| error.to_string());
            Some(count.map(|count| {
                let warning = format!("read as {count}; this key counts whole gigabytes");
                expanded(Value::Number(count.to_string()), Some(warning))
            }))
        }
        (Kind::String, Value::Text(text))
            if field.json_name() == "shmSize" && !size::is_storable(text) =>
        {
            let size = format!("{}m", size::parse(text).ok()?.div_ceil(1 << 20));
            let warning = format!("read as {size}");
            Some(Ok(expanded(Value::Text(size), Some(warning))))
        }
        _ => None,
    }
}
