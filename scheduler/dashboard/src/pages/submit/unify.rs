//! Finds the template of a sweep from its jobs, which are stored with their values filled in.

use std::collections::BTreeMap;

use serde_json::Value;
use trainyard_shared::job::sweep::PREFIX;

/// The values of each parameter, in the order of the jobs.
type Columns = BTreeMap<String, Vec<String>>;

/// The job file that gives each of these jobs its texts. Numbers and other values, which only an
/// update changes, are those of the first job. `None`: a text differs for another reason.
pub(super) fn unify(jobs: &[&Value], columns: &Columns) -> Option<Value> {
    let first = *jobs.first()?;
    let below = |part: &dyn Fn(&Value) -> Option<&Value>, own: &Value| {
        let parts = jobs.iter().map(|job| part(job));
        match parts.collect::<Option<Vec<_>>>() {
            Some(parts) => unify(&parts, columns),
            None => Some(own.clone()),
        }
    };
    match first {
        _ if jobs.iter().all(|job| *job == first) => Some(first.clone()),
        Value::String(_) => {
            let texts = jobs.iter().map(|job| job.as_str());
            text(texts.collect::<Option<_>>()?, columns).map(Value::from)
        }
        Value::Object(fields) => (fields.iter())
            .map(|(key, own)| Some((key.clone(), below(&|job| job.get(key), own)?)))
            .collect(),
        Value::Array(items) => (items.iter().enumerate())
            .map(|(index, own)| below(&|job| job.get(index), own))
            .collect(),
        _ => Some(first.clone()),
    }
}

/// A parameter stands wherever each text continues with its own job's value.
fn text(mut rests: Vec<&str>, columns: &Columns) -> Option<String> {
    let varies = |values: &[String]| values.iter().any(|value| Some(value) != values.first());
    let varying = Vec::from_iter(columns.iter().filter(|(_, values)| varies(values)));
    let mut template = String::new();
    while rests.iter().any(|rest| !rest.is_empty()) {
        let fits = |values: &[String]| {
            rests
                .iter()
                .zip(values)
                .all(|(rest, value)| rest.starts_with(value))
        };
        let fitting = varying.iter().filter(|(_, values)| fits(values));
        if let Some((name, values)) =
            fitting.max_by_key(|(_, values)| values.iter().map(String::len).sum::<usize>())
        {
            template += &format!("${{{PREFIX}{name}}}");
            for (rest, value) in rests.iter_mut().zip(*values) {
                *rest = rest.strip_prefix(value)?;
            }
        } else {
            let next = rests.first()?.chars().next()?;
            template.push(next);
            for rest in &mut rests {
                *rest = rest.strip_prefix(next)?;
            }
        }
    }
    Some(template)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_what_varies_with_a_parameter_becomes_one() {
        let column =
            |name: &str, values: [&str; 2]| (name.to_owned(), values.map(str::to_owned).into());
        let columns = Columns::from([
            column("LR", ["0.1", "0.15"]),
            column("N", ["1", "2"]),
            column("SAME", ["1", "1"]),
        ]);
        let jobs = [
            json!({"command": "train --lr 0.1 --drop 0.1 -n 1 é1", "nodes": 1, "list": ["a1"]}),
            json!({"command": "train --lr 0.15 --drop 0.1 -n 2 é1", "nodes": 2, "list": ["a2"]}),
        ];
        assert_eq!(
            unify(&Vec::from_iter(&jobs), &columns),
            Some(
                json!({"command": "train --lr ${PARAM_LR} --drop 0.1 -n ${PARAM_N} é1", "nodes": 1, "list": ["a${PARAM_N}"]})
            )
        );
        for other in ["train 2 --fixed", "train", "other 2"] {
            assert_eq!(unify(&[&json!("train 1"), &json!(other)], &columns), None);
        }
    }
}
