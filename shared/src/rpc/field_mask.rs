//! Merges the fields that an update mask names into a stored resource, and finds what differs.

use prost::{Message, Name};
use prost_reflect::{DynamicMessage, MapKey, ReflectMessage as _};

use crate::text::reflect;

/// The resource with the values that `given` has at `paths`, and the paths of the innermost fields
/// that this changes. A path may end with a key of a map.
///
/// # Errors
/// A path names no field.
pub fn merge<M: Message + Name + Default>(
    stored: &M,
    given: &M,
    paths: &[String],
) -> Result<(M, Vec<String>), String> {
    let bug = || format!("{} cannot be read (a bug)", M::NAME);
    let reflected = |message: &M| {
        DynamicMessage::decode(reflect::descriptor::<M>()?, &*message.encode_to_vec()).ok()
    };
    let (stored, given) = reflected(stored).zip(reflected(given)).ok_or_else(bug)?;
    let mut merged = stored.clone();
    for path in paths {
        copy(&given, &mut merged, path)
            .ok_or_else(|| format!("{path:?} is not a field of {}", M::NAME))?;
    }
    Ok((
        merged.transcode_to().map_err(|_| bug())?,
        differences(&stored, &merged),
    ))
}

/// Whether `path` is the field `outer`, or lies in it.
#[must_use]
pub fn is_within(path: &str, outer: &str) -> bool {
    path.strip_prefix(outer)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

fn copy(from: &DynamicMessage, to: &mut DynamicMessage, path: &str) -> Option<()> {
    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    let field = from.descriptor().get_field_by_name(name)?;
    let value = from.get_field(&field);
    if rest.is_empty() {
        to.clear_field(&field);
        if from.has_field(&field) {
            to.try_set_field(&field, value.into_owned()).ok()?;
        }
    } else if let Some(entries) = value.as_map() {
        let key = MapKey::String(rest.trim_matches('`').to_owned());
        let map = to.get_field_mut(&field).as_map_mut()?;
        map.remove(&key);
        map.extend(entries.get(&key).cloned().map(|value| (key, value)));
    } else {
        let mut inner = to.get_field(&field).into_owned();
        copy(value.as_message()?, inner.as_message_mut()?, rest)?;
        if from.has_field(&field) || to.has_field(&field) {
            to.try_set_field(&field, inner).ok()?;
        }
    }
    Some(())
}

fn differences(old: &DynamicMessage, new: &DynamicMessage) -> Vec<String> {
    let mut found = Vec::new();
    for field in old.descriptor().fields() {
        let (before, after) = (old.get_field(&field), new.get_field(&field));
        let is_presence_equal = old.has_field(&field) == new.has_field(&field);
        if before == after && is_presence_equal {
            continue;
        }
        let messages = before.as_message().zip(after.as_message());
        let inner = messages.map_or_else(Vec::new, |(old, new)| differences(old, new));
        if inner.is_empty() && !(messages.is_some() && is_presence_equal) {
            found.push(field.name().to_owned());
        }
        found.extend(inner.iter().map(|path| format!("{}.{path}", field.name())));
    }
    found
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{JobConstraints, JobSpec, Workspace};

    use super::*;

    #[test]
    fn only_the_named_fields_change() {
        let spec = |max_retry_count, fail_on_nan| JobSpec {
            constraints: Some(Box::new(JobConstraints {
                max_retry_count,
                fail_on_nan,
                ..Default::default()
            })),
            ..Default::default()
        };
        let merged = |path: &str| merge(&spec(3, true), &spec(5, false), &[path.to_owned()]);
        let path = "constraints.max_retry_count";
        assert_eq!(merged(path), Ok((spec(5, true), vec![path.to_owned()])));
        assert_eq!(merged("constraints").unwrap().0, spec(5, false));
        assert_eq!(merged("cluster.id"), Ok((spec(3, true), vec![])));
        for wrong in ["", "nodes", "node_count.x", "secrets.name", "cluster.x"] {
            assert!(merged(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_path_can_name_a_key_of_a_map() {
        let tagged = |keys: &str| Workspace {
            tags: keys.chars().map(|key| (key.into(), "1".into())).collect(),
            ..Default::default()
        };
        let paths = ["tags.a", "tags.c"].map(String::from);
        assert_eq!(
            merge(&tagged("ab"), &tagged("cd"), &paths).unwrap().0,
            tagged("bc")
        );
    }
}
