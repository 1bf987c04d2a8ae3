//! Finds a `$PARAM_` reference that nothing defines. It would become empty or stay as text, and the
//! job would run with a wrong argument, or overwrite the results of the sweep's other jobs.
//!
//! This is a rule for new jobs only, and must never be used when a command is applied.

use std::collections::BTreeSet;

use prost::Message;
use serde_json::Value;
use trainyard_proto::v1::{JobSpec, ParameterSweep};

use super::values::PREFIX;
use super::variables::{dollars, resolve_variables};
use crate::job::variables::reference;
use crate::job::{expansion, words};
use crate::text::json::to_json;
use crate::violation::{FieldViolation, violation};

/// Keys whose values are never expanded, or must not be quoted in an error.
const SKIPPED: [&str; 6] = [
    "context",
    "callerEnvironment",
    "displayName",
    "comment",
    "secrets",
    "credentials",
];
/// Words of the shell after which a bare name gets a value. `-v` is that of `printf`.
const ASSIGNING: [&str; 7] = [
    "for",
    "select",
    "read",
    "readarray",
    "mapfile",
    "getopts",
    "-v",
];

/// The first reference to a parameter that neither the job's variables nor its sweep define. A
/// Slurm script is its author's own, and an invalid sweep has its own violations.
#[must_use]
pub fn undefined_parameter(
    spec: &JobSpec,
    sweep: Option<&ParameterSweep>,
) -> Option<FieldViolation> {
    if spec.slurm_settings.is_some()
        || !String::from_utf8_lossy(&spec.encode_to_vec()).contains(PREFIX)
        || sweep.is_some_and(|sweep| super::size(sweep).is_err())
    {
        return None;
    }
    let variables = spec.environment_variables.iter().map(|it| &*it.name);
    let secrets = spec.secrets.iter().map(|it| &*it.name);
    let inherited = (spec.caller_environment.iter()).filter_map(|entry| entry.split('=').next());
    let names = variables.chain(secrets).chain(inherited);
    let swept = sweep.into_iter().flat_map(|sweep| &sweep.parameters);
    let defined: BTreeSet<&str> = names
        .filter_map(|name| name.strip_prefix(PREFIX))
        .chain(swept.map(|parameter| &*parameter.name))
        .collect();
    let mut spec = spec.clone();
    expansion::append(&mut spec);
    resolve_variables(&mut spec, sweep);
    // A sweep replaces parameters even after the backslash with which `--env` escapes each `$`.
    for variable in &mut spec.environment_variables {
        if sweep.is_some() && !variable.name.starts_with(PREFIX) {
            variable.value = without_escapes(&variable.value);
        }
    }
    search(&to_json(&spec), "", &defined)
}

/// Removes the backslash before each `$NAME` and `${NAME}`.
fn without_escapes(text: &str) -> String {
    let is_escape = |at: usize| reference(&text[at + 1..]).is_some();
    let characters = text.char_indices();
    let kept = characters.filter(|(at, character)| *character != '\\' || !is_escape(*at));
    kept.map(|(_, character)| character).collect()
}

/// The first parameter with an operator, as in `${PARAM_X%.*}`, which only a shell could apply.
fn with_operator(text: &str) -> Option<&str> {
    dollars(text).find_map(|at| {
        let (name, rest) = parameter(text[at..].strip_prefix("${")?)?;
        (!rest.starts_with('}')).then_some(name)
    })
}

fn search(value: &Value, path: &str, defined: &BTreeSet<&str>) -> Option<FieldViolation> {
    match value {
        Value::Object(fields) => fields
            .iter()
            .filter(|(key, _)| !SKIPPED.contains(&key.as_str()))
            .find_map(|(key, value)| search(value, &format!("{path}.{key}"), defined)),
        Value::Array(items) => (items.iter().enumerate())
            .find_map(|(index, item)| search(item, &format!("{path}[{index}]"), defined)),
        Value::String(text) => {
            let is_shell = path.ends_with(".commandLine") || path.ends_with("Args");
            let mut needed = if is_shell {
                in_command(text)
            } else if let Some(name) = with_operator(text) {
                let message = format!(
                    "${{{PREFIX}{name}...}} cannot be expanded here; write ${{{PREFIX}{name}}}, or move the expression into the command"
                );
                return Some(violation(path.trim_start_matches('.'), message));
            } else {
                references(text).map(|(name, _)| name).collect()
            };
            needed.retain(|name| !defined.contains(name));
            let message = message(needed.first()?, defined, is_shell);
            Some(violation(path.trim_start_matches('.'), message))
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => None,
    }
}

fn message(name: &str, defined: &BTreeSet<&str>, is_shell: bool) -> String {
    let mut starts = defined.iter().rev().filter(|known| !known.is_empty());
    let remedy = match starts.find_map(|known| Some((known, name.strip_prefix(*known)?))) {
        Some((known, rest)) => format!("write ${{{PREFIX}{known}}}{rest} if you mean {known}"),
        None => "check its name".to_owned(),
    };
    let optional = format!(", or write ${{{PREFIX}{name}:-DEFAULT}}");
    let optional = if is_shell { optional.as_str() } else { "" };
    format!(
        "nothing defines ${PREFIX}{name}; {remedy}, or give the job this parameter with --param or --set{optional}"
    )
}

/// The parameters that a command line takes from its environment, and has no default for.
fn in_command(line: &str) -> Vec<&str> {
    // Words leave out the comments.
    let words = words::split(line).into_iter();
    let words = words.filter_map(|word| line.get(word.span));
    let found: Vec<(&str, bool)> = words.flat_map(references).collect();
    let optional = found.iter().filter(|(_, is_optional)| *is_optional);
    let mut handled = assigned(line);
    handled.extend(optional.map(|(name, _)| *name));
    let names = found.into_iter().map(|(name, _)| name);
    names.filter(|name| !handled.contains(name)).collect()
}

/// The name of each reference, and whether it provides for an unset variable, as `${PARAM_X:-1}`.
fn references(text: &str) -> impl Iterator<Item = (&str, bool)> {
    text.match_indices('$').filter_map(|(at, _)| {
        let after = &text[at + 1..];
        let braced = after.strip_prefix('{');
        let (name, rest) = parameter(braced.unwrap_or(after))?;
        let operator = rest.strip_prefix(':').unwrap_or(rest);
        let is_optional = braced.is_some() && operator.starts_with(['-', '=', '+', '?']);
        (!text[..at].ends_with('\\')).then_some((name, is_optional))
    })
}

/// Splits a text that starts with `PARAM_NAME` into `NAME` and what follows.
fn parameter(text: &str) -> Option<(&str, &str)> {
    let text = text.strip_prefix(PREFIX)?;
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    Some(text.split_at(end.unwrap_or(text.len()))).filter(|(name, _)| !name.is_empty())
}

/// The parameters that a command line assigns, or gives to a job that it submits. Quotes are
/// ignored, because they may hold the script of another shell.
fn assigned(line: &str) -> BTreeSet<&str> {
    let mut names = BTreeSet::new();
    for command in line.split([';', '|', '&', '(', ')', '`', '\n']) {
        let (mut takes_names, mut is_printed, mut previous) = (false, false, "");
        let is_redirected = command.contains('>');
        let words = command.split([' ', '\t', '\'', '"']);
        for word in words.filter(|word| !word.is_empty()) {
            if let Some((name, rest)) = parameter(word) {
                let is_assignment = rest.starts_with(['=', '[']) || rest.starts_with("+=");
                names.extend((takes_names || is_assignment && !is_printed).then_some(name));
            }
            let given = ["--param", "--set"].into_iter().find_map(|flag| {
                let attached = word.strip_prefix(flag).and_then(|it| it.strip_prefix('='));
                attached.or((previous == flag).then_some(word))
            });
            names.extend(given.and_then(|given| given.split('=').next()));
            takes_names |= ASSIGNING.contains(&word);
            // As in `echo PARAM_X=$PARAM_X`. With `>`, it may write a file that is then sourced.
            is_printed |= word == "echo" && !is_redirected;
            previous = word;
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::file::{self, Format};

    /// The violation of a job with this command, these further keys, and a sweep over `LR`.
    fn refusal(command: &str, mut keys: Value) -> Option<String> {
        keys["customToolkitSettings"] = json!({"commandLine": command});
        keys["parameterSweep"] = json!({"parameters": [{"name": "LR", "values": ["1"]}]});
        let job = file::read::<JobSpec>("job", &keys.to_string(), Format::Json).unwrap();
        let found = undefined_parameter(&job.message, job.sweep.as_ref())?;
        Some(format!("{}: {}", found.field, found.message))
    }

    #[test]
    fn a_command_needs_its_parameters_unless_it_provides_for_them() {
        for command in [
            "t $PARAM_X",
            "t '${PARAM_X}'",
            "t ${PARAM_X%.*} $PARAM_LR",
            "t $PARAM_X-1",
            "echo PARAM_X=$PARAM_X",
            "PARAM_XY=1; t --PARAM_X=$PARAM_X",
        ] {
            let text = refusal(command, json!({})).unwrap();
            let start = "customToolkitSettings.commandLine: nothing defines $PARAM_X;";
            assert!(text.starts_with(start), "{command}: {text}");
        }
        for command in [
            "t $PARAM_LR ${PARAM_LR}_x",
            "t ${PARAM_X:-1} ${PARAM_Y:+--y $PARAM_Y} ${PARAM_Z?}",
            r"t \$PARAM_X '$'PARAM_X $MY_PARAM_X # $PARAM_X",
            "export PARAM_X=1; t $PARAM_X",
            "bash -c 'PARAM_X=$(id); t $PARAM_X'",
            "for PARAM_X in 1 2; do read -r a PARAM_Y; t $PARAM_X $PARAM_Y; done",
            "trainyard run --param X=1,2 --set=Y=1 -- t '$PARAM_X' '$PARAM_Y'",
        ] {
            assert_eq!(refusal(command, json!({})), None, "{command}");
        }
        let text = refusal("t lr$PARAM_LR_seed", json!({})).unwrap();
        assert!(text.contains("write ${PARAM_LR}_seed"), "{text}");
    }

    #[test]
    fn every_expanded_text_is_searched_and_every_variable_counts() {
        let variable = |name: &str, value: &str| json!([{"name": name, "value": value}]);
        for keys in [
            json!({"arguments": ["$PARAM_X"]}),
            json!({"workingDirectory": "/runs/$PARAM_X"}),
            json!({"workingDirectory": "/runs/${PARAM_LR:-1}"}),
            json!({"environmentVariables": variable("A", "${PARAM_LR%.*}")}),
            json!({"environmentVariables": variable("A", r"\$PARAM_X")}),
        ] {
            assert!(refusal("t", keys.clone()).is_some(), "{keys}");
        }
        for keys in [
            json!({"environmentVariables": variable("PARAM_X", r"\$PARAM_Y")}),
            json!({"secrets": variable("PARAM_X", "$PARAM_Y")}),
            json!({"callerEnvironment": ["PARAM_X=$PARAM_Y"]}),
            json!({"slurmSettings": {}}),
        ] {
            assert_eq!(refusal("t $PARAM_X", keys.clone()), None, "{keys}");
        }
    }
}
