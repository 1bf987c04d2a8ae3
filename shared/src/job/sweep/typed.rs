//! Rewrites a sweep before it enters the log, so that every value reaches the job exactly as it was
//! typed.
//!
//! The results of [`super::expand`] and [`super::Template`] for a logged sweep can never change.
//! They paste values into texts, round ranges to six decimals, and let agents expand variables in
//! values. The scheduler therefore rewrites a new sweep so that none of this alters a value:
//! command lines refer to variables (see [`super::shell`]), ranges that would lose digits become
//! lists, and each `$` is escaped with a backslash, which agents remove. A sweep in which no value
//! would be altered stays as it was given.

use std::collections::BTreeSet;

use prost::Message;
use trainyard_proto::v1::{JobSpec, ParameterSweep, SweepMode, SweepParameter};

use super::shell;
use super::values::{DEFAULT_DECIMALS, MAX_DECIMALS, MAX_JOBS, PREFIX, all_values};
use crate::job::variables::{is_reserved, reference};

/// The smallest value that keeps four significant digits with six decimals.
const SMALL: f64 = 0.001;
/// The minimum number of significant digits for a range's values.
const DIGITS: usize = 6;
/// The precision of an `f64`.
const MAX_DIGITS: usize = 17;

/// Rewrites the template and the sweep for the log. Invalid input stays invalid.
pub fn as_typed(template: &mut JobSpec, sweep: &mut ParameterSweep) {
    let is_random = sweep.mode() == SweepMode::Random;
    for parameter in &mut sweep.parameters {
        keep_digits(parameter, is_random);
    }
    for variable in &mut template.environment_variables {
        variable.value = without_escapes(&variable.value, sweep);
    }
    let lines = command_lines(template);
    let special = |parameter: &&SweepParameter| {
        !parameter.values.iter().all(|v| is_plain(v))
            || (lines.iter()).any(|line| precedes_redirection(line, &parameter.name))
    };
    let special: BTreeSet<&str> = sweep
        .parameters
        .iter()
        .filter(special)
        .map(|parameter| parameter.name.as_str())
        .collect();
    if special.is_empty() {
        return;
    }
    for text in command_lines(template) {
        *text = shell::by_variables(text, &special);
    }
    let others = beside_commands(template);
    for parameter in &mut sweep.parameters {
        // Variables in values that are used in paths have always been expanded.
        if !names_parameter(&others, &parameter.name) {
            for value in &mut parameter.values {
                *value = verbatim(value);
            }
        }
    }
}

/// Parameters are replaced even after the backslash with which `--env` escapes each `$`, and that
/// backslash would stay in the value.
fn without_escapes(value: &str, sweep: &ParameterSweep) -> String {
    let is_escape = |at: usize| {
        let name = reference(&value[at + 1..]).and_then(|(name, _)| name.strip_prefix(PREFIX));
        sweep.parameters.iter().any(|it| Some(&*it.name) == name)
    };
    let characters = value.char_indices();
    let kept = characters.filter(|(at, character)| *character != '\\' || !is_escape(*at));
    kept.map(|(_, character)| character).collect()
}

/// Whether the value needs no shell quoting in any context.
fn is_plain(value: &str) -> bool {
    value
        .chars()
        .all(|c| c.is_alphanumeric() || "_-+.,:/=@%".contains(c))
}

/// A number that is pasted before `>` or `<` would become a file descriptor.
fn precedes_redirection(line: &str, parameter: &str) -> bool {
    let mut references = (line.match_indices('$')).filter_map(|(at, _)| reference(&line[at..]));
    references.any(|(name, rest)| {
        name.strip_prefix(PREFIX) == Some(parameter) && rest.starts_with(['>', '<'])
    })
}

/// Texts of a job that bash reads.
fn command_lines(spec: &mut JobSpec) -> Vec<&mut String> {
    let mut found: Vec<&mut String> = Vec::new();
    if let Some(it) = &mut spec.job_preparation {
        found.push(&mut it.command_line);
    }
    if let Some(it) = &mut spec.custom_toolkit_settings {
        found.push(&mut it.command_line);
    }
    if let Some(it) = &mut spec.custom_mpi_settings {
        found.push(&mut it.command_line);
    }
    if let Some(it) = &mut spec.tensor_flow_settings {
        found.extend([
            &mut it.master_command_line_args,
            &mut it.worker_command_line_args,
            &mut it.parameter_server_command_line_args,
        ]);
    }
    if let Some(it) = &mut spec.torchrun_settings {
        found.extend([&mut it.command_line_args, &mut it.python_interpreter_args]);
    }
    macro_rules! arguments {
        ($($settings:ident),*) => {
            $(if let Some(it) = &mut spec.$settings {
                found.push(&mut it.command_line_args);
            })*
        };
    }
    arguments!(
        cntk_settings,
        py_torch_settings,
        caffe_settings,
        caffe2_settings,
        chainer_settings,
        horovod_settings
    );
    found
}

/// Encodes the job without its command lines and variables, so that its other strings can be
/// searched.
fn beside_commands(template: &JobSpec) -> Vec<u8> {
    let mut rest = template.clone();
    for text in command_lines(&mut rest) {
        text.clear();
    }
    rest.environment_variables.clear();
    rest.encode_to_vec()
}

/// Whether a string in the encoded job refers to the parameter.
fn names_parameter(encoded: &[u8], name: &str) -> bool {
    let name = format!("{PREFIX}{name}");
    let ends = |after: Option<&u8>| after.is_none_or(|b| !b.is_ascii_alphanumeric() && *b != b'_');
    encoded
        .windows(name.len())
        .enumerate()
        .any(|(at, window)| window == name.as_bytes() && ends(encoded.get(at + name.len())))
}

/// Escapes a value against the agent's variable expansion. Trainyard's own variables are never
/// meant literally, and are not escaped.
fn verbatim(value: &str) -> String {
    let mut out = String::with_capacity(value.len());
    let mut rest = value;
    while let Some(at) = rest.find('$') {
        let (before, tail) = rest.split_at(at);
        out.push_str(before);
        if !reference(tail).is_some_and(|(name, _)| is_reserved(name)) {
            out.push('\\');
        }
        out.push('$');
        rest = &tail[1..];
    }
    out.push_str(rest);
    out
}

/// Gives a range without `decimals` enough digits for its values.
fn keep_digits(parameter: &mut SweepParameter, is_random: bool) {
    let (Some(start), Some(end), None) = (parameter.start, parameter.end, parameter.decimals)
    else {
        return;
    };
    let is_sane = start.is_finite() && end.is_finite() && (end - start).is_finite();
    if !is_sane || !parameter.values.is_empty() || parameter.logarithmic && start.min(end) <= 0.0 {
        return;
    }
    if is_random {
        let smallest = [start, end, end - start]
            .into_iter()
            .map(f64::abs)
            .filter(|size| *size > 0.0)
            .fold(f64::INFINITY, f64::min);
        if smallest < SMALL {
            let decimals = 5.0 - smallest.log10().floor();
            parameter.decimals = (DEFAULT_DECIMALS..MAX_DECIMALS)
                .find(|it| f64::from(*it) >= decimals)
                .or(Some(MAX_DECIMALS));
        }
        return;
    }
    if !(2..=MAX_JOBS).contains(&parameter.count) {
        return;
    }
    let exact = super::values::numbers(parameter);
    let as_today = all_values(parameter);
    let is_small = |value: &f64| *value != 0.0 && value.abs() < SMALL;
    if !exact.iter().any(is_small) && (start == end || are_distinct(&as_today)) {
        return;
    }
    let written = (DIGITS..=MAX_DIGITS)
        .map(|digits| exact.iter().map(|value| rounded(*value, digits)).collect())
        .find(|texts: &Vec<String>| start == end || are_distinct(texts));
    if let Some(values) = written.filter(|values| *values != as_today) {
        *parameter = SweepParameter {
            name: std::mem::take(&mut parameter.name),
            values,
            ..SweepParameter::default()
        };
    }
}

/// Turns a range that was written with decimal points into a list, if some of its values would
/// otherwise look like integers.
pub fn keep_points(parameter: &mut SweepParameter) {
    let mut range = parameter.clone();
    let (Some(start), Some(end), None, []) = (
        range.start,
        range.end,
        range.decimals,
        range.values.as_slice(),
    ) else {
        return;
    };
    if !(end - start).is_finite()
        || !(2..=MAX_JOBS).contains(&range.count)
        || range.logarithmic && start.min(end) <= 0.0
    {
        return;
    }
    keep_digits(&mut range, false);
    let values = all_values(&range);
    if values.iter().any(|value| !value.contains('.')) {
        let with_point = |value: String| {
            if value.contains('.') {
                value
            } else {
                value + ".0"
            }
        };
        *parameter = SweepParameter {
            name: range.name,
            values: values.into_iter().map(with_point).collect(),
            ..SweepParameter::default()
        };
    }
}

fn are_distinct(texts: &[String]) -> bool {
    texts.windows(2).all(|pair| pair[0] != pair[1])
}

/// Rounds to `digits` significant digits, without trailing zeros.
fn rounded(value: f64, digits: usize) -> String {
    let text = format!("{value:.*e}", digits.saturating_sub(1));
    text.parse::<f64>().map_or(text, |value| value.to_string())
}

#[cfg(test)]
mod tests {
    use trainyard_builders::custom_toolkit;
    use trainyard_proto::v1::{EnvironmentVariable, InputDirectory, PyTorchSettings};

    use super::*;
    use crate::job::sweep::{Template, expand};

    #[test]
    fn an_escaped_parameter_in_a_variable_leaves_no_backslash() {
        let sweep = ParameterSweep {
            parameters: vec![values("A", &["2"])],
            ..ParameterSweep::default()
        };
        assert_eq!(
            without_escapes(r"\$PARAM_A/\${PARAM_A} \$PARAM_B \$HOME \", &sweep),
            r"$PARAM_A/${PARAM_A} \$PARAM_B \$HOME \"
        );
    }

    fn values(name: &str, values: &[&str]) -> SweepParameter {
        SweepParameter {
            name: name.into(),
            values: values.iter().map(|v| (*v).to_owned()).collect(),
            ..SweepParameter::default()
        }
    }

    fn range(start: f64, end: f64, count: u32) -> SweepParameter {
        SweepParameter {
            name: "A".into(),
            start: Some(start),
            end: Some(end),
            count,
            ..SweepParameter::default()
        }
    }

    fn jobs(mut template: JobSpec, parameters: Vec<SweepParameter>) -> Vec<JobSpec> {
        let mut sweep = ParameterSweep {
            parameters,
            ..ParameterSweep::default()
        };
        as_typed(&mut template, &mut sweep);
        let rows = expand(&sweep).unwrap();
        let template = Template::new(&template);
        rows.iter().map(|row| template.fill(row).unwrap()).collect()
    }

    fn custom(command: &str) -> JobSpec {
        JobSpec {
            custom_toolkit_settings: Some(custom_toolkit(command)),
            ..JobSpec::default()
        }
    }

    fn command(job: &JobSpec) -> &str {
        &job.custom_toolkit_settings.as_ref().unwrap().command_line
    }

    fn variable<'a>(job: &'a JobSpec, name: &str) -> &'a str {
        let mut all = job.environment_variables.iter();
        &all.find(|it| it.name == name).unwrap().value
    }

    #[test]
    fn plain_values_are_substituted_directly() {
        let made = jobs(
            custom("train --lr $PARAM_A 'x$PARAM_B'"),
            vec![values("A", &["0.1"]), values("B", &["größe", "a/b=c"])],
        );
        assert_eq!(command(&made[0]), "train --lr 0.1 'xgröße'");
        assert_eq!(command(&made[1]), "train --lr 0.1 'xa/b=c'");
    }

    #[test]
    fn special_values_become_variables_only_in_command_lines() {
        let mut template = custom("train --lr $PARAM_A '$PARAM_B'");
        template.py_torch_settings = Some(Box::new(PyTorchSettings {
            python_script_file_path: "/s/$PARAM_C.py".into(),
            command_line_args: "--name $PARAM_B".into(),
            ..PyTorchSettings::default()
        }));
        template.environment_variables = vec![EnvironmentVariable {
            name: "NOTE".into(),
            value: "<$PARAM_B>".into(),
        }];
        let made = jobs(
            template,
            vec![
                values("A", &["0.1"]),
                values("B", &["a$HOME;b", "$AZ_BATCHAI_INPUT_X/$5"]),
                values("C", &["$KIND one"]),
            ],
        );
        assert_eq!(command(&made[0]), "train --lr 0.1 ''\"${PARAM_B-}\"''");
        let settings = made[0].py_torch_settings.as_ref().unwrap();
        assert_eq!(settings.command_line_args, "--name ${PARAM_B-}");
        assert_eq!(settings.python_script_file_path, "/s/$KIND one.py");
        assert_eq!(variable(&made[0], "PARAM_B"), "a\\$HOME;b");
        assert_eq!(variable(&made[0], "NOTE"), "<a\\$HOME;b>");
        assert_eq!(variable(&made[1], "PARAM_B"), "$AZ_BATCHAI_INPUT_X/\\$5");
        assert_eq!(variable(&made[0], "PARAM_C"), "$KIND one");
    }

    #[test]
    fn only_a_whole_name_counts_as_one() {
        let mut template = custom("$PARAM_A");
        template.input_directories = vec![InputDirectory {
            id: "I".into(),
            path: "$PARAM_AB/${PARAM_B}".into(),
            ..Default::default()
        }];
        let rest = beside_commands(&template);
        for (name, expected) in [("A", false), ("AB", true), ("B", true)] {
            assert_eq!(names_parameter(&rest, name), expected, "{name}");
        }
    }

    #[test]
    fn ranges_keep_their_digits() {
        let texts = |range: SweepParameter| -> Vec<String> {
            let made = jobs(JobSpec::default(), vec![range]);
            made.iter()
                .map(|job| variable(job, "PARAM_A").to_owned())
                .collect()
        };
        assert_eq!(
            texts(range(1e-6, 3e-6, 5)),
            ["0.000001", "0.0000015", "0.000002", "0.0000025", "0.000003"]
        );
        assert_eq!(
            texts(range(0.0, 1.0, 4)),
            ["0", "0.333333", "0.666667", "1"]
        );
        assert_eq!(texts(range(1e-9, 0.0, 2)), ["0.000000001", "0"]);
        assert_eq!(texts(range(1.0, 1.0 + 3e-8, 4))[1], "1.00000001");
        let mut logarithmic = range(1e-4, 1e-1, 5);
        logarithmic.logarithmic = true;
        assert_eq!(
            texts(logarithmic.clone()),
            ["0.0001", "0.000562341", "0.00316228", "0.0177828", "0.1"]
        );
        logarithmic.decimals = Some(3);
        logarithmic.start = Some(1e-3);
        assert_eq!(texts(logarithmic)[0], "0.001");
    }

    #[test]
    fn draws_keep_their_digits_too() {
        let mut small = range(1e-6, 1e-3, 0);
        keep_digits(&mut small, true);
        assert_eq!(small.decimals, Some(11));
        let mut usual = range(0.0, 1.0, 0);
        keep_digits(&mut usual, true);
        assert_eq!(usual.decimals, None);
        let mut tiny = range(1e-30, 1.0, 0);
        keep_digits(&mut tiny, true);
        assert_eq!(tiny.decimals, Some(MAX_DECIMALS));
    }

    #[test]
    fn an_invalid_sweep_is_unchanged() {
        for wrong in [
            range(f64::NAN, 1.0, 2),
            range(0.0, 1e-9, 1),
            range(0.0, 1e-9, u32::MAX),
        ] {
            let mut sweep = ParameterSweep {
                parameters: vec![wrong.clone()],
                ..ParameterSweep::default()
            };
            as_typed(&mut JobSpec::default(), &mut sweep);
            assert_eq!(sweep.parameters[0].count, wrong.count);
            assert!(expand(&sweep).is_err());
        }
    }
}
