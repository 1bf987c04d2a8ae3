//! Prepares the parameters in a new job's environment variables for its nodes, which expand the
//! variables in order, and know only `$NAME` and `${NAME}`.

use std::collections::{BTreeMap, BTreeSet};

use trainyard_proto::v1::{JobSpec, ParameterSweep};

use super::values::PREFIX;
use crate::job::variables::reference;

/// Most defaults inside each other.
const MAX_DEPTH: usize = 8;

/// What is known about a defined parameter before the job runs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Value {
    Empty,
    Filled,
    /// Empty in some jobs of the sweep.
    Mixed,
    /// A secret, or an inherited variable.
    Hidden,
}

/// Replaces `${PARAM_X:-default}` by the parameter or its default, and moves each fixed parameter
/// before the first variable that uses it. A default that cannot be decided stays.
pub fn resolve_variables(spec: &mut JobSpec, sweep: Option<&ParameterSweep>) {
    let mut variables = spec.environment_variables.iter();
    if spec.slurm_settings.is_some() || !variables.any(|it| it.value.contains(PREFIX)) {
        return;
    }
    let values = values(spec, sweep);
    for variable in &mut spec.environment_variables {
        variable.value = with_defaults(&variable.value, &values, 0);
    }
    let variables = std::mem::take(&mut spec.environment_variables);
    let mut waiting: BTreeMap<&str, usize> = (variables.iter().enumerate().rev())
        .filter(|(_, it)| it.name.starts_with(PREFIX))
        .map(|(index, it)| (&*it.name, index))
        .collect();
    let mut moved = BTreeSet::new();
    for (index, variable) in variables.iter().enumerate() {
        waiting.remove(&*variable.name);
        let used = dollars(&variable.value).filter_map(|at| reference(&variable.value[at..]));
        let later = used.filter_map(|(name, _)| waiting.remove(name));
        for index in later.chain([index]).filter(|index| moved.insert(*index)) {
            spec.environment_variables.push(variables[index].clone());
        }
    }
}

/// The positions of the dollar signs that are not escaped.
pub(super) fn dollars(text: &str) -> impl Iterator<Item = usize> {
    let all = text.match_indices('$').map(|(at, _)| at);
    all.filter(|at| !text[..*at].ends_with('\\'))
}

/// By the name of the variable.
fn values(spec: &JobSpec, sweep: Option<&ParameterSweep>) -> BTreeMap<String, Value> {
    let inherited = (spec.caller_environment.iter()).filter_map(|entry| entry.split('=').next());
    let hidden = inherited.chain(spec.secrets.iter().map(|it| &*it.name));
    let hidden = hidden.map(|name| (name.to_owned(), Value::Hidden));
    let of = |values: &[String]| match values.iter().filter(|it| it.is_empty()).count() {
        0 => Value::Filled,
        empty if empty == values.len() => Value::Empty,
        _ => Value::Mixed,
    };
    let fixed = (spec.environment_variables.iter())
        .map(|it| (it.name.clone(), of(std::slice::from_ref(&it.value))));
    let swept = sweep.into_iter().flat_map(|sweep| &sweep.parameters);
    let swept = swept.map(|it| (format!("{PREFIX}{}", it.name), of(&it.values)));
    hidden.chain(fixed).chain(swept).collect()
}

fn with_defaults(text: &str, values: &BTreeMap<String, Value>, depth: usize) -> String {
    let (mut result, mut copied) = (String::new(), 0);
    for at in dollars(text).filter(|_| depth < MAX_DEPTH) {
        let Some((name, is_for_empty, operand)) = head(&text[at..]).filter(|_| at >= copied) else {
            continue;
        };
        let Some((default, rest)) = until_brace(operand) else {
            break;
        };
        let uses_default = match values.get(name) {
            None => true,
            Some(Value::Empty) => is_for_empty,
            Some(Value::Mixed) if is_for_empty && !default.is_empty() => continue,
            Some(Value::Hidden) => continue,
            Some(Value::Filled | Value::Mixed) => false,
        };
        result.push_str(&text[copied..at]);
        if uses_default {
            result.push_str(&with_defaults(default, values, depth + 1));
        } else {
            result.push_str(&format!("${{{name}}}"));
        }
        copied = text.len() - rest.len();
    }
    result + &text[copied..]
}

/// Splits `${PARAM_X:-...` into the variable, whether it has the colon, and what follows.
fn head(text: &str) -> Option<(&str, bool, &str)> {
    let text = text
        .strip_prefix("${")
        .filter(|it| it.starts_with(PREFIX))?;
    let (name, rest) = text.split_at(text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_')?);
    let after_colon = rest.strip_prefix(':');
    let operand = after_colon.unwrap_or(rest).strip_prefix('-')?;
    Some((name, after_colon.is_some(), operand))
}

/// Splits the text at the brace that closes the reference which it is in.
fn until_brace(text: &str) -> Option<(&str, &str)> {
    let mut open = 0_usize;
    for (at, brace) in text.match_indices(['{', '}']) {
        match brace {
            "{" => open += usize::from(text[..at].ends_with('$')),
            _ if open == 0 => return Some((&text[..at], &text[at + 1..])),
            _ => open -= 1,
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{EnvironmentVariable, SweepParameter};

    use super::*;

    /// The variables after `A` was given this value, in a sweep over `LR`, which may be empty.
    fn resolved(value: &str) -> String {
        let variable = |(name, value): (&str, &str)| EnvironmentVariable {
            name: name.to_owned(),
            value: value.to_owned(),
        };
        let mut spec = JobSpec {
            environment_variables: [("A", value), ("PARAM_X", "2")].map(variable).into(),
            ..JobSpec::default()
        };
        let sweep = ParameterSweep {
            parameters: vec![SweepParameter {
                name: "LR".to_owned(),
                values: vec!["1".to_owned(), String::new()],
                ..SweepParameter::default()
            }],
            ..ParameterSweep::default()
        };
        resolve_variables(&mut spec, Some(&sweep));
        let all = spec.environment_variables.iter();
        Vec::from_iter(all.map(|it| format!("{}={}", it.name, it.value))).join(" ")
    }

    #[test]
    fn a_variable_gets_a_parameter_or_its_default() {
        for (value, expected) in [
            ("$PARAM_X", "PARAM_X=2 A=$PARAM_X"),
            ("a${PARAM_X:-5}b", "PARAM_X=2 A=a${PARAM_X}b"),
            ("${PARAM_Y:-}", "A= PARAM_X=2"),
            ("{${PARAM_Y-${PARAM_Z:-${B}}}}", "A={${B}} PARAM_X=2"),
            (
                "${PARAM_LR:-}${PARAM_LR-5}",
                "A=${PARAM_LR}${PARAM_LR} PARAM_X=2",
            ),
        ] {
            assert_eq!(resolved(value), expected);
        }
        for value in ["${PARAM_LR:-5}", r"\${PARAM_X:-5}", "${PARAM_X:-"] {
            assert_eq!(resolved(value), format!("A={value} PARAM_X=2"));
        }
    }
}
