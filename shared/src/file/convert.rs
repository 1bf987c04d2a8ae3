//! Converts parsed values to a protocol message, using the message's descriptor.

mod job_set;
mod short_keys;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use prost::{Message, Name};
use prost_reflect::{
    DynamicMessage, FieldDescriptor, Kind, MapKey, MessageDescriptor, Value as Field,
};
use trainyard_proto::v1::{FileServer, Job, JobSpec, ManagedFileServer, ParameterSweep, SiteFile};

use super::short_keys::KEYS as SHORT_KEYS;
use super::tree::{Budget, Entry, Node, Position, Value};
use super::values::{
    expected_list, expected_object, read_duration, read_enum, read_float, read_integer, read_time,
};
use super::{FileErrors, Issue, MANAGED, Parsed, SWEEP, issue, notes, shorthands, shown};
use crate::job::sweep::{MAX_PARAMETERS, keep_points};
use crate::limits::MAX_ISSUES;
use crate::text::{lookalikes, reflect, time};

/// Holds the fields in Batch AI's envelope.
const ENVELOPE: &str = "properties";
/// Holds the fields in a job as `job show` prints it.
const SPEC: &str = "spec";
/// Fields that are required although their default (0) is valid: the message, the key and a hint.
const REQUIRED: &[(&str, &str, &str)] = &[
    (
        "ManualScaleSettings",
        "targetNodeCount",
        "the number of nodes that the cluster should have",
    ),
    (
        "AutoScaleSettings",
        "minimumNodeCount",
        "the number of nodes that the cluster keeps when it has no jobs, such as 0",
    ),
    (
        "AutoScaleSettings",
        "maximumNodeCount",
        "the largest number of nodes that the cluster may have",
    ),
];
/// Defaults to 1 if a job file omits it.
const NODE_COUNT: [&str; 3] = ["nodes", "nodeCount", "node_count"];

const NO_OFFSET: &str =
    "read as UTC; add Z to confirm, or your offset, as in 2031-05-17T22:00:00+02:00";
/// Keys that a site file has, and that the file of a single resource does not.
const SITE_KEYS: &[&str] = &["name", "sharedWith"];
/// Start of the error about a repeated key.
pub(super) const ALREADY_SET: &str = "is already set";

/// Converts a file's valid values to `M`, and returns the errors for the rest.
pub(super) fn convert<M>(name: &str, root: &Node) -> Result<(Parsed<M>, Vec<Issue>), FileErrors>
where
    M: Message + Name + Default,
{
    let broken = |what: &str| FileErrors {
        errors: vec![issue(name, root.position, String::new(), what.to_owned())],
        warnings: Vec::new(),
    };
    let descriptor = reflect::descriptor::<M>().ok_or_else(|| {
        broken("the protocol does not describe this kind of file; report this as a bug")
    })?;
    let mut reader = Reader {
        file: name,
        root: descriptor.clone(),
        lifted: false,
        budget: Budget::default(),
        sweep: None,
        set: None,
        with_points: BTreeSet::new(),
        short_names: BTreeMap::new(),
        errors: Vec::new(),
        warnings: Vec::new(),
        positions: BTreeMap::from([(String::new(), root.position)]),
    };
    // The parser has accepted these values.
    let _ = reader.budget.count_all(root, 0, root.position);
    let dynamic = reader.file(root, &descriptor);
    let Reader {
        lifted,
        sweep,
        set,
        with_points,
        short_names,
        errors,
        mut warnings,
        positions,
        ..
    } = reader;
    warnings.sort_by_key(|warning| (warning.line, warning.column));
    let unfit = |_| broken("the parsed file does not match the protocol; report this as a bug");
    let message = dynamic.transcode_to().map_err(unfit)?;
    let mut sweep: Option<ParameterSweep> = sweep
        .map(|sweep| sweep.transcode_to())
        .transpose()
        .map_err(unfit)?;
    let parameters = sweep.iter_mut().flat_map(|sweep| &mut sweep.parameters);
    for (index, parameter) in parameters.take(MAX_PARAMETERS).enumerate() {
        let has_point = |key| with_points.contains(&format!("{SWEEP}.parameters[{index}].{key}"));
        if has_point("start") || has_point("end") {
            let mut list = parameter.clone();
            keep_points(&mut list);
            // Programs write the ends of a range of seeds as 1.0 and 5.0, so only a fraction among
            // the values proves the type.
            if list.values.iter().any(|value| !value.ends_with(".0")) {
                *parameter = list;
            }
        }
    }
    let parsed = Parsed {
        message,
        sweep,
        set: set
            .map(|entries| entries.iter().map(DynamicMessage::transcode_to).collect())
            .transpose()
            .map_err(unfit)?,
        warnings,
        file: name.to_owned(),
        lifted,
        short_names,
        positions,
    };
    Ok((parsed, errors))
}

struct Reader<'a> {
    file: &'a str,
    /// The message type of the whole file.
    root: MessageDescriptor,
    /// Whether the fields of a managed file server are at the root, as in Batch AI.
    lifted: bool,
    /// Also counts the values that short forms stand for.
    budget: Budget,
    /// The job's `parameterSweep`.
    sweep: Option<DynamicMessage>,
    /// The entries of `jobs`.
    set: Option<Vec<DynamicMessage>>,
    /// Paths of the numbers that are written with a decimal point.
    with_points: BTreeSet<String>,
    /// See [`Parsed::short_names`].
    short_names: BTreeMap<String, String>,
    errors: Vec<Issue>,
    warnings: Vec<Issue>,
    positions: BTreeMap<String, Position>,
}

impl Reader<'_> {
    fn error(&mut self, position: Position, path: &str, message: impl Into<String>) {
        let path = shown(path, self.lifted).to_owned();
        push(
            &mut self.errors,
            issue(self.file, position, path, message.into()),
        );
    }

    fn warning(&mut self, position: Position, path: &str, message: impl Into<String>) {
        let path = shown(path, self.lifted).to_owned();
        push(
            &mut self.warnings,
            issue(self.file, position, path, message.into()),
        );
    }

    fn is_site(&self) -> bool {
        self.root.name() == SiteFile::NAME
    }

    /// Reports a harmless key that is not read. In a site file that is an error, because the
    /// setting would silently not apply.
    fn ignored(&mut self, position: Position, path: &str, why: &str) {
        if !self.is_site() {
            return self.warning(position, path, why);
        }
        let why = why.trim_start_matches("ignored: ");
        self.error(position, path, why.replace("; ignored", "; remove it"));
    }

    /// Converts the whole file: Batch AI's envelope, bare fields, or the output of `job show`, of
    /// which only `spec` is read.
    fn file(&mut self, root: &Node, descriptor: &MessageDescriptor) -> DynamicMessage {
        let Value::Object(entries) = &root.value else {
            self.error(root.position, "", expected_object(descriptor, &root.value));
            return DynamicMessage::new(descriptor.clone());
        };
        let of_schedulers = shown_job(entries, descriptor);
        let holder = if of_schedulers.is_some() {
            SPEC
        } else {
            ENVELOPE
        };
        let enveloped = descriptor.get_field_by_json_name(holder).is_none();
        let mut fields = Vec::new();
        let mut envelope: Option<Position> = None;
        for entry in entries {
            if is_silent(&entry.key) {
                continue;
            }
            if !enveloped || entry.key != holder {
                let known = of_schedulers.as_ref();
                if known.is_none_or(|job| job.get_field_by_json_name(&entry.key).is_none()) {
                    fields.push(entry);
                }
                continue;
            }
            if let Some(earlier) = envelope.replace(entry.key_position) {
                self.error(entry.key_position, holder, twice(earlier));
                continue;
            }
            match &entry.node.value {
                Value::Object(inner) => {
                    fields.extend(inner.iter().filter(|entry| !is_silent(&entry.key)));
                }
                Value::Null => {}
                other => {
                    let message = expected_object(descriptor, other);
                    self.error(entry.node.position, holder, message);
                }
            }
        }
        if descriptor.full_name() == JobSpec::full_name() {
            if job_set::is_set(&fields, descriptor) {
                self.set = Some(self.job_set(&fields, descriptor));
                return DynamicMessage::new(descriptor.clone());
            }
            self.sweep(&mut fields);
        }
        let managed = if descriptor.full_name() == FileServer::full_name() {
            self.lift(&mut fields, descriptor)
        } else {
            None
        };
        fields.extend(&managed);
        self.object(&fields, descriptor, "")
    }

    /// Extracts the sweep from the job's fields.
    fn sweep(&mut self, fields: &mut Vec<&Entry>) {
        let mut found: Option<Position> = None;
        for entry in fields.extract_if(.., |entry| entry.key == SWEEP) {
            if let Some(earlier) = found.replace(entry.key_position) {
                self.error(entry.key_position, SWEEP, twice(earlier));
            } else if let (Value::Object(entries), Some(descriptor)) =
                (&entry.node.value, reflect::descriptor::<ParameterSweep>())
            {
                self.positions.insert(SWEEP.to_owned(), place(entry));
                let entries: Vec<&Entry> = entries.iter().collect();
                self.sweep = Some(self.object(&entries, &descriptor, SWEEP));
            } else if !matches!(entry.node.value, Value::Null) {
                let found = entry.node.value.kind();
                let text =
                    format!("expected an object, found {found}; write an object with parameters");
                self.error(entry.node.position, SWEEP, text);
            }
        }
    }

    /// Collects the fields of a managed file server from the root, where Batch AI has them.
    fn lift(&mut self, fields: &mut Vec<&Entry>, descriptor: &MessageDescriptor) -> Option<Entry> {
        let managed = reflect::descriptor::<ManagedFileServer>()?;
        if fields.iter().any(|entry| entry.key == MANAGED) {
            return None;
        }
        let entries: Vec<Entry> = fields
            .extract_if(.., |entry| {
                descriptor.get_field_by_json_name(&entry.key).is_none()
                    && managed.get_field_by_json_name(&entry.key).is_some()
            })
            .cloned()
            .collect();
        let position = entries.first()?.key_position;
        self.lifted = true;
        Some(Entry {
            key: MANAGED.to_owned(),
            key_position: position,
            node: Node {
                position,
                value: Value::Object(entries),
            },
        })
    }

    fn object(
        &mut self,
        entries: &[&Entry],
        descriptor: &MessageDescriptor,
        path: &str,
    ) -> DynamicMessage {
        let mut message = DynamicMessage::new(descriptor.clone());
        let mut first: BTreeMap<&str, Position> = BTreeMap::new();
        // By oneof: the key that was set.
        let mut chosen: BTreeMap<String, String> = BTreeMap::new();
        let (is_job, mut short) = (descriptor.full_name() == JobSpec::full_name(), Vec::new());
        for entry in entries.iter().filter(|entry| !is_silent(&entry.key)) {
            let path = join(path, &entry.key);
            if let Some(earlier) = first.get(entry.key.as_str()) {
                let text = twice(*earlier);
                self.error(entry.key_position, &path, text);
                continue;
            }
            first.insert(&entry.key, entry.key_position);
            if is_job && SHORT_KEYS.contains(&entry.key.as_str()) {
                short.push(*entry);
                continue;
            }
            // As in protobuf's JSON, a job may also have field names such as `node_count`.
            let by_name = || {
                descriptor
                    .get_field_by_name(&entry.key)
                    .filter(|_| self.root.name() == JobSpec::NAME)
            };
            let Some(field) = descriptor
                .get_field_by_json_name(&entry.key)
                .or_else(by_name)
            else {
                self.unknown(entry, descriptor, &path);
                continue;
            };
            if let Some(why) = notes::ignored(&field)
                && !(self.is_site() && SITE_KEYS.contains(&field.json_name()))
            {
                self.ignored(entry.key_position, &path, why);
                continue;
            }
            if matches!(entry.node.value, Value::Null) {
                continue;
            }
            // Job files use this key for remarks of any form, which must not depend on limits or on
            // the feature level.
            if field.full_name() == "trainyard.v1.JobSpec.comment" {
                self.ignored(entry.key_position, &path, notes::REMARK);
                continue;
            }
            self.positions.insert(path.clone(), place(entry));
            if let Some(oneof) = field.containing_oneof() {
                if let Some(other) = chosen.get(oneof.name()) {
                    let text = format!("cannot be used together with {other}; keep one of the two");
                    self.error(entry.key_position, &path, text);
                    continue;
                }
                chosen.insert(oneof.name().to_owned(), entry.key.clone());
            }
            if let Some(value) = self.field(&entry.node, &field, &path)
                && let Err(error) = message.try_set_field(&field, value)
            {
                self.error(entry.node.position, &path, error.to_string());
            }
        }
        if !short.is_empty() {
            self.short_keys(&short, &mut message, path);
        }
        if is_job && !NODE_COUNT.iter().any(|key| first.contains_key(key)) {
            message.set_field_by_name("node_count", Field::U32(1));
        }
        for (_, key, what) in REQUIRED
            .iter()
            .filter(|(message, ..)| *message == descriptor.name())
        {
            let written = entries
                .iter()
                .any(|entry| entry.key == *key && !matches!(entry.node.value, Value::Null));
            let takes_all = message
                .get_field_by_name("all_nodes")
                .is_some_and(|it| it.as_bool() == Some(true));
            if !written && !takes_all {
                let position = self.positions.get(path).copied();
                let text = format!("required; write {what}");
                self.error(position.unwrap_or(Position::START), &join(path, key), text);
            }
        }
        message
    }

    /// Reports a key that the message does not have. Unless it is known to be harmless, it may be a
    /// misspelling, and the resource would lack a setting.
    fn unknown(&mut self, entry: &Entry, descriptor: &MessageDescriptor, path: &str) {
        if let Some(why) = notes::harmless(&entry.key, descriptor, &self.root) {
            return self.ignored(entry.key_position, path, why);
        }
        let text = match lookalikes::first(&entry.key) {
            Some(found) => format!("the key has {found}"),
            // Suggestions are expensive, and a file may have any number of unknown keys.
            None if self.errors.len() >= MAX_ISSUES => String::new(),
            None => notes::unknown(&entry.key, descriptor, &self.root),
        };
        self.error(entry.key_position, path, text);
    }

    fn field(&mut self, node: &Node, field: &FieldDescriptor, path: &str) -> Option<Field> {
        if field.is_map() {
            return self.map(node, field, path);
        }
        if !field.is_list() {
            return self.item(node, field, path);
        }
        let Value::List(items) = &node.value else {
            let text = expected_list(field, &node.value);
            self.error(node.position, path, text);
            return None;
        };
        let mut values = Vec::new();
        for (index, item) in items.iter().enumerate() {
            let path = format!("{path}[{index}]");
            self.positions.insert(path.clone(), item.position);
            // In a site file, the entries after an unreadable one keep their indexes, by which
            // errors find their lines.
            let placeholder = self.is_site().then(|| Field::default_value(&field.kind()));
            values.extend(self.item(item, field, &path).or(placeholder));
        }
        Some(Field::List(values))
    }

    /// One value of a field, which may be written in a short form.
    fn item(&mut self, node: &Node, field: &FieldDescriptor, path: &str) -> Option<Field> {
        match shorthands::expand(field, node) {
            None => self.single(node, &field.kind(), path),
            Some(Ok(expanded)) => {
                if let Err(error) = self.budget.count_all(&expanded.node, 0, node.position) {
                    self.error(error.position, path, error.message);
                    return None;
                }
                if let Some(warning) = expanded.warning {
                    self.warning(node.position, path, warning);
                }
                self.single(&expanded.node, &field.kind(), path)
            }
            Some(Err(message)) => {
                self.error(node.position, path, message);
                None
            }
        }
    }

    fn map(&mut self, node: &Node, field: &FieldDescriptor, path: &str) -> Option<Field> {
        let (Value::Object(entries), Kind::Message(entry_kind)) = (&node.value, field.kind())
        else {
            let text = format!("expected an object, found {}", node.value.kind());
            self.error(node.position, path, text);
            return None;
        };
        let value_kind = entry_kind.map_entry_value_field().kind();
        let mut first: BTreeMap<&str, Position> = BTreeMap::new();
        let mut map = HashMap::new();
        for entry in entries {
            let path = join(path, &entry.key);
            self.positions.insert(path.clone(), place(entry));
            if let Some(earlier) = first.insert(&entry.key, entry.key_position) {
                self.error(entry.key_position, &path, twice(earlier));
            } else if let Some(value) = self.single(&entry.node, &value_kind, &path) {
                map.insert(MapKey::String(entry.key.clone()), value);
            }
        }
        Some(Field::Map(map))
    }

    /// One value; none if it is wrong, which is then reported.
    fn single(&mut self, node: &Node, kind: &Kind, path: &str) -> Option<Field> {
        let result = match (kind, &node.value) {
            (Kind::Message(message), value) => match (message.full_name(), value) {
                ("google.protobuf.Duration", value) => read_duration(message, value),
                ("google.protobuf.Timestamp", value) => read_time(message, value).inspect(|_| {
                    if matches!(value, Value::Text(text) if !time::has_offset(text)) {
                        self.warning(node.position, path, NO_OFFSET);
                    }
                }),
                (_, Value::Object(entries)) => {
                    let entries: Vec<&Entry> = entries.iter().collect();
                    return Some(Field::Message(self.object(&entries, message, path)));
                }
                (_, value) => Err(expected_object(message, value)),
            },
            (Kind::String | Kind::Bytes, value) => match value.text().map(str::to_owned) {
                Some(text) if *kind == Kind::Bytes => Ok(Field::Bytes(text.into())),
                Some(text) => Ok(Field::String(text)),
                None => Err(format!("expected a string, found {}", value.kind())),
            },
            (Kind::Bool, Value::Bool(text) | Value::Text(text)) if is_boolean(text) => {
                Ok(Field::Bool(text.eq_ignore_ascii_case("true")))
            }
            (Kind::Bool, value) => Err(format!("expected true or false, found {}", value.kind())),
            (Kind::Enum(kind), value) => read_enum(kind, value),
            (Kind::Double | Kind::Float, value) => {
                if value.text().is_some_and(|text| text.contains('.')) {
                    self.with_points.insert(path.to_owned());
                }
                read_float(kind, value)
            }
            (_, value) => read_integer(kind, value),
        };
        let report = |message| self.error(node.position, path, message);
        result.map_err(report).ok()
    }
}

/// Whether a key is ignored without a warning: a hint for editors, a place for YAML anchors, or
/// the data of another tool.
fn is_silent(key: &str) -> bool {
    key == "$schema" || key.starts_with("x-")
}

/// The descriptor of `Job`, if the file is the output of `job show`.
fn shown_job(entries: &[Entry], descriptor: &MessageDescriptor) -> Option<MessageDescriptor> {
    let has = |key: &str| entries.iter().any(|entry| entry.key == key);
    (descriptor.full_name() == JobSpec::full_name() && has(SPEC) && !has(ENVELOPE))
        .then(reflect::descriptor::<Job>)
        .flatten()
}

/// The position to report: the value for a scalar, the key for an object or list.
fn place(entry: &Entry) -> Position {
    match entry.node.value {
        Value::Object(_) | Value::List(_) => entry.key_position,
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Text(_) => entry.node.position,
    }
}

fn push(list: &mut Vec<Issue>, issue: Issue) {
    if list.len() < MAX_ISSUES {
        list.push(issue);
    } else if let Some(last) = list.last_mut()
        && !last.message.ends_with(MORE)
    {
        last.message.push_str(MORE);
    }
}

fn is_boolean(text: &str) -> bool {
    text.eq_ignore_ascii_case("true") || text.eq_ignore_ascii_case("false")
}

fn twice(earlier: Position) -> String {
    let line = earlier.line;
    format!("{ALREADY_SET} in line {line}; keep one of the two")
}

const MORE: &str = " (further messages are not shown)";

fn join(path: &str, key: &str) -> String {
    if path.is_empty() {
        key.to_owned()
    } else {
        format!("{path}.{key}")
    }
}
