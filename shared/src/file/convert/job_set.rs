//! Reads the list `jobs`, in which each entry has the fields of a job beside its own.

use prost_reflect::{DynamicMessage, MessageDescriptor, Value as Field};
use trainyard_proto::v1::JobSetEntry;

use super::{Reader, SPEC, is_silent, place, twice};
use crate::file::notes::closest;
use crate::file::tree::{Entry, Value};
use crate::file::values::expected_object;
use crate::file::{JOBS, SWEEP, short_keys};
use crate::job::set::MAX_JOBS;
use crate::text::reflect;

const NO_SWEEP: &str = "a set cannot be a sweep; use replicas, or create one set for each value";

/// A file with a toolkit is a single job, in which `jobs` is an unknown key.
pub(super) fn is_set(fields: &[&Entry], spec: &MessageDescriptor) -> bool {
    let is_toolkit = |entry: &&Entry| {
        let field =
            (spec.get_field_by_json_name(&entry.key)).or(spec.get_field_by_name(&entry.key));
        field
            .is_some_and(|it| it.name().ends_with("_settings") && it.name() != "container_settings")
    };
    fields.iter().any(|entry| entry.key == JOBS) && !fields.iter().any(is_toolkit)
}

impl Reader<'_> {
    pub(super) fn job_set(
        &mut self,
        fields: &[&Entry],
        spec: &MessageDescriptor,
    ) -> Vec<DynamicMessage> {
        let (mut entries, mut found) = (Vec::new(), None);
        for field in fields {
            let text = match (field.key.as_str(), &field.node.value, found) {
                (JOBS, _, Some(earlier)) => twice(earlier),
                (JOBS, Value::List(items), None) if items.len() <= MAX_JOBS as usize => {
                    found = Some(field.key_position);
                    self.positions.insert(JOBS.to_owned(), place(field));
                    for (index, item) in items.iter().enumerate() {
                        let path = format!("{JOBS}[{index}]");
                        self.positions.insert(path.clone(), item.position);
                        let Value::Object(keys) = &item.value else {
                            self.error(item.position, &path, expected_object(spec, &item.value));
                            entries.extend(
                                reflect::descriptor::<JobSetEntry>().map(DynamicMessage::new),
                            );
                            continue;
                        };
                        entries.extend(self.set_entry(keys, spec, &path));
                    }
                    continue;
                }
                (JOBS, ..) => format!("write a list of at most {MAX_JOBS} jobs, each with a name"),
                (SWEEP, ..) => NO_SWEEP.to_owned(),
                _ => "cannot stand beside `jobs`; move it into the entries".to_owned(),
            };
            self.error(field.key_position, &field.key, text);
        }
        entries
    }

    fn set_entry(
        &mut self,
        keys: &[Entry],
        spec: &MessageDescriptor,
        path: &str,
    ) -> Option<DynamicMessage> {
        let descriptor = reflect::descriptor::<JobSetEntry>()?;
        let (mut own, mut of_job) = (Vec::new(), Vec::new());
        for entry in keys.iter().filter(|entry| !is_silent(&entry.key)) {
            let field = (descriptor.get_field_by_json_name(&entry.key))
                .or(descriptor.get_field_by_name(&entry.key));
            match entry.key.as_str() {
                SWEEP => self.error(entry.key_position, &format!("{path}.{SWEEP}"), NO_SWEEP),
                key if field.is_some() && key != SPEC => own.push(entry),
                key if short_keys::KEYS.contains(&key) => of_job.push(entry),
                key => match closest(key, &descriptor).filter(|_| closest(key, spec).is_none()) {
                    // Without `service` or `replicas`, the set would run, but wrongly.
                    Some(meant) if key != SPEC => {
                        let text = format!("unknown key; did you mean {meant}?");
                        self.error(entry.key_position, &format!("{path}.{key}"), text);
                    }
                    Some(_) | None => of_job.push(entry),
                },
            }
        }
        let mut entry = self.object(&own, &descriptor, path);
        entry.set_field_by_name(SPEC, Field::Message(self.object(&of_job, spec, path)));
        Some(entry)
    }
}
