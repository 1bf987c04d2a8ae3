//! The old and new values of what a command has changed.

use serde_json::{Map, Value};
use trainyard_shared::text::json::to_json;

use super::{Output, Resource};
use crate::error::Error;

/// A value that changes. `None` is the default.
#[derive(Debug, Clone)]
pub(crate) struct Change {
    /// Its path in the entry, such as `jobLimits.maxTime`.
    pub(crate) key: String,
    pub(crate) from: Option<Value>,
    pub(crate) to: Option<Value>,
}

impl Change {
    /// The first key of the path.
    pub(crate) fn top(&self) -> &str {
        self.key.split('.').next().unwrap_or_default()
    }
}

/// Objects are compared key by key, and lists entry by entry.
pub(crate) fn compare(
    key: &str,
    from: Option<&Value>,
    to: Option<&Value>,
    found: &mut Vec<Change>,
) {
    if from == to {
        return;
    }
    let known = found.len();
    let change = |from: Option<&Value>, to: Option<&Value>| Change {
        key: key.to_owned(),
        from: from.cloned(),
        to: to.cloned(),
    };
    match from.or(to) {
        Some(Value::Object(_)) => {
            let none = Map::new();
            let [from, to] = [from, to].map(|it| it.and_then(Value::as_object).unwrap_or(&none));
            let added = to.keys().filter(|it| !from.contains_key(*it));
            for inner in from.keys().chain(added) {
                let path = format!("{key}.{inner}");
                compare(
                    path.trim_start_matches('.'),
                    from.get(inner),
                    to.get(inner),
                    found,
                );
            }
        }
        Some(Value::Array(_)) => {
            let none = Vec::new();
            let [from, to] = [from, to].map(|it| it.and_then(Value::as_array).unwrap_or(&none));
            found.extend(
                from.iter()
                    .filter(|it| !to.contains(it))
                    .map(|it| change(Some(it), None)),
            );
            found.extend(
                to.iter()
                    .filter(|it| !from.contains(it))
                    .map(|it| change(None, Some(it))),
            );
        }
        _ => {}
    }
    if found.len() == known {
        found.push(change(from, to));
    }
}

/// A line with `-` for each old value, and one with `+` for each new value.
pub(crate) fn lines(changes: &[Change]) -> String {
    let plain = |value: &Value| match value.as_str() {
        Some(text) if !text.is_empty() && !text.contains(char::is_control) => text.to_owned(),
        _ => value.to_string(),
    };
    let mut text = String::new();
    for change in changes {
        for (sign, value) in [('-', &change.from), ('+', &change.to)] {
            if let Some(value) = value {
                text += &format!("  {sign} {}: {}\n", change.key, plain(value));
            }
        }
    }
    text
}

/// The differences in the keys of a resource that `is_setting` selects.
pub(crate) fn between<R: Resource>(
    before: &R,
    after: &R,
    is_setting: impl Fn(&str) -> bool,
) -> Vec<Change> {
    let mut found = Vec::new();
    compare(
        "",
        Some(&to_json(before)),
        Some(&to_json(after)),
        &mut found,
    );
    let is_empty = |value: &Option<Value>| {
        value
            .as_ref()
            .is_none_or(|it| *it == Value::Object(Map::new()))
    };
    found.retain(|it| is_setting(it.top()) && !(is_empty(&it.from) && is_empty(&it.to)));
    found
}

/// Says that the resource was updated, and how, or that it is as before.
pub(crate) fn describe(name: &str, changes: &[Change]) -> String {
    let verb = if changes.is_empty() {
        "unchanged"
    } else {
        "updated"
    };
    format!("{verb} {name}\n{}", lines(changes))
}

impl Output {
    /// A resource after an update: its changes for people, the resource for programs.
    pub(crate) fn updated<R: Resource>(self, item: &R, changes: &[Change]) -> Result<(), Error> {
        self.one(item, |item| describe(item.resource_name(), changes))
    }
}
