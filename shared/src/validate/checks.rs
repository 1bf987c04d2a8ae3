//! The collector of validation errors, with the checks for single values.

use std::collections::BTreeMap;

use crate::limits::{MAX_COMMAND_BYTES, MAX_ISSUES, MAX_PATH_BYTES, MAX_RESOURCE_BYTES};
use crate::text::escape;
use crate::violation::{FieldViolation, violation};

/// Collects violations, and tracks the path of the object being checked.
pub(super) struct Checker {
    path: String,
    found: Vec<FieldViolation>,
}

impl Checker {
    pub(super) fn new() -> Self {
        Self {
            path: String::new(),
            found: Vec::new(),
        }
    }

    pub(super) fn finish(self) -> Vec<FieldViolation> {
        self.found
    }

    pub(super) fn is_empty(&self) -> bool {
        self.found.is_empty()
    }

    /// The path of a field of the current object.
    fn field(&self, key: &str) -> String {
        match (self.path.as_str(), key) {
            (path, "") => path.to_owned(),
            ("", key) => key.to_owned(),
            (path, key) => format!("{path}.{key}"),
        }
    }

    /// Records a violation. An empty key means the current object.
    pub(super) fn wrong(&mut self, key: &str, message: impl Into<String>) {
        if self.found.len() >= MAX_ISSUES {
            return;
        }
        let field = self.field(key);
        self.found.push(violation(field, message));
    }

    /// Checks inside an object.
    pub(super) fn within(&mut self, key: &str, check: impl FnOnce(&mut Self)) {
        let inner = self.field(key);
        let outer = std::mem::replace(&mut self.path, inner);
        check(self);
        self.path = outer;
    }

    /// Reports the error, if parsing the value of `key` has failed.
    pub(super) fn parsed<T>(&mut self, key: &str, result: Result<T, impl ToString>) {
        if let Err(error) = result {
            self.wrong(key, error.to_string());
        }
    }

    /// Checks inside each object of a list.
    pub(super) fn each<T>(&mut self, key: &str, list: &[T], check: impl Fn(&mut Self, &T)) {
        for (index, item) in list.iter().enumerate() {
            self.within(&format!("{key}[{index}]"), |c| check(c, item));
        }
    }

    /// Requires the names to be unique. `key` is the field of the list's items that holds them.
    pub(super) fn unique<T>(&mut self, list: &str, key: &str, items: &[T], name: fn(&T) -> &str) {
        let mut first = BTreeMap::new();
        for (index, name) in items.iter().map(name).enumerate() {
            if name.is_empty() {
                continue;
            }
            if let Some(earlier) = first.get(name) {
                let earlier = self.field(&format!("{list}[{earlier}]"));
                self.wrong(
                    &format!("{list}[{index}].{key}"),
                    format!("{name:?} is already used in {earlier}; choose another"),
                );
            } else {
                first.insert(name, index);
            }
        }
    }

    /// Requires a non-blank value. `example` shows what to write.
    pub(super) fn required(&mut self, key: &str, value: &str, example: &str) -> bool {
        if value.trim().is_empty() {
            self.wrong(key, format!("required; write {example}"));
            return false;
        }
        self.plain(key, value, MAX_PATH_BYTES)
    }

    /// A text without NUL that is not too long. Empty is fine.
    pub(super) fn plain(&mut self, key: &str, value: &str, max_bytes: usize) -> bool {
        if value.contains('\0') {
            self.wrong(
                key,
                "contains a NUL character, which cannot be passed to a process; remove it",
            );
            return false;
        }
        if value.len() > max_bytes {
            let length = value.len();
            self.wrong(
                key,
                format!("is {length} bytes long; at most {max_bytes} are allowed"),
            );
            return false;
        }
        true
    }

    /// A name must not contain control characters, since other users see it in terminals and logs.
    pub(super) fn printable(&mut self, key: &str, value: &str) {
        // `plain` reports NUL.
        if let Some(found) = value.chars().find(|c| *c != '\0' && escape::is_unsafe(*c)) {
            let found = found.escape_default();
            self.wrong(
                key,
                format!("contains the control character {found}; remove it"),
            );
        }
    }

    /// As [`Self::plain`] and [`Self::printable`].
    pub(super) fn identifier(&mut self, key: &str, value: &str, max_bytes: usize) {
        if self.plain(key, value, max_bytes) {
            self.printable(key, value);
        }
    }

    /// Checks a required command line.
    pub(super) fn command(&mut self, key: &str, value: &str) {
        if value.trim().is_empty() {
            self.wrong(key, "required; write a bash command line");
        } else {
            self.plain(key, value, MAX_COMMAND_BYTES);
        }
    }

    /// Arguments; may be empty.
    pub(super) fn arguments(&mut self, key: &str, value: &str) {
        self.plain(key, value, MAX_COMMAND_BYTES);
    }

    /// Checks a required path that is absolute or starts with a variable, and has no `..`.
    pub(super) fn rooted_path(&mut self, key: &str, value: &str) {
        const EXAMPLE: &str = "a path such as $AZ_BATCHAI_JOB_MOUNT_ROOT/logs, where logs is the relativeMountPath of a volume";
        if !self.required(key, value, EXAMPLE) {
            return;
        }
        if !value.starts_with(['/', '$']) {
            self.wrong(
                key,
                "must begin with `/` or with an environment variable, such as $AZ_BATCHAI_JOB_MOUNT_ROOT/logs; nodes have no common \
                 base directory for a relative path",
            );
        } else if climbs(value) {
            self.wrong(key, "must not contain `..`");
        }
    }

    /// A path below something else: relative, without `..`. Empty is fine.
    pub(super) fn relative_path(&mut self, key: &str, value: &str) {
        if !self.plain(key, value, MAX_PATH_BYTES) {
            return;
        }
        if value.starts_with('/') {
            self.wrong(key, "must be a relative path; remove the leading `/`");
        } else if climbs(value) {
            self.wrong(key, "must not contain `..`");
        }
    }

    /// An absolute path without `..` and variables; may not be empty.
    pub(super) fn absolute_path(&mut self, key: &str, value: &str, example: &str) {
        if !self.required(key, value, example) {
            return;
        }
        if !value.starts_with('/') {
            self.wrong(key, format!("must begin with `/`; write {example}"));
        } else if climbs(value) {
            self.wrong(key, "must not contain `..`");
        }
    }

    /// The whole resource must not be too large.
    pub(super) fn size(&mut self, encoded_bytes: usize) {
        if encoded_bytes > MAX_RESOURCE_BYTES {
            self.wrong(
                "",
                format!(
                    "the specification has {encoded_bytes} bytes; at most {MAX_RESOURCE_BYTES} are allowed, so put long texts into files"
                ),
            );
        }
    }
}

/// Whether a segment of the path is `..`.
pub(super) fn climbs(path: &str) -> bool {
    path.split('/').any(|segment| segment == "..")
}
