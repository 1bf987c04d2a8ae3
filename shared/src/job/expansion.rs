//! The one rule for Trainyard's variables in the words of a command.
//!
//! Words become a bash command line in which only these variables stand outside quotes. Bash then
//! expands them on the node, so a value is never parsed as shell code, and older agents need to
//! know nothing. The parameters of a sweep stay in the text: see [`super::sweep`].

use std::collections::HashSet;

use trainyard_proto::v1::JobSpec;

use super::programs::is_script;
use super::shell::quote;
use super::sweep::PREFIX;
use super::variables::reference;

/// The variables that name directories. An empty value would turn `$TRAINYARD_OUTPUT/x` into `/x`.
const DIRECTORIES: [&str; 3] = ["TRAINYARD_OUTPUT", "TRAINYARD_INPUTS", "TRAINYARD_CONTEXT"];

/// Whether arguments can refer to this variable.
#[must_use]
pub fn is_expanded(name: &str) -> bool {
    DIRECTORIES.contains(&name) || name.starts_with(PREFIX)
}

/// Whether a word refers to such a variable, with or without an escape or an operator.
#[must_use]
pub fn has_variable(word: &str) -> bool {
    references(word).next().is_some() || word.contains("${PARAM_")
}

/// Whether a text starts with a reference to such a variable.
#[must_use]
pub fn starts_with_variable(text: &str) -> bool {
    reference(text).is_some_and(|(name, _)| is_expanded(name)) || text.starts_with("${PARAM_")
}

/// The value of an entry of `environmentVariables` that agents expand to this text, except that it
/// can refer to the same variables as an argument.
#[must_use]
pub fn with_references(value: &str) -> String {
    let mut text = String::new();
    for (at, character) in value.char_indices() {
        if character == '$' && !starts_with_variable(&value[at..]) {
            text.push('\\');
        }
        text.push(character);
    }
    text
}

/// The references in a word: start, name and end.
fn references(word: &str) -> impl Iterator<Item = (usize, &str, usize)> {
    word.match_indices('$').filter_map(|(start, _)| {
        let (name, rest) = reference(&word[start..])?;
        is_expanded(name).then_some((start, name, word.len() - rest.len()))
    })
}

/// The words as a bash command line for this job.
#[must_use]
pub fn line(words: &[String], spec: &JobSpec) -> String {
    line_after(&[], words, spec)
}

/// The same for words that continue a command.
fn line_after(before: &[String], words: &[String], spec: &JobSpec) -> String {
    let words = [before, words].concat();
    let variables = spec
        .environment_variables
        .iter()
        .map(|it| &*it.name)
        .collect();
    let quoted = words
        .iter()
        .enumerate()
        .skip(before.len())
        .map(|(index, word)| {
            if has_variable(word) && !is_script(&words[..index]) {
                with_variables(word, &variables)
            } else {
                quote(word)
            }
        });
    quoted.collect::<Vec<_>>().join(" ")
}

fn with_variables(word: &str, variables: &HashSet<&str>) -> String {
    let (mut quoted, mut copied) = (String::new(), 0);
    let text = |text: &str| (!text.is_empty()).then(|| quote(text));
    for (start, _) in word.match_indices('$') {
        let Some(before) = word.get(copied..start) else {
            continue;
        };
        let tail = &word[start..];
        let (for_bash, rest) = match reference(tail).filter(|(name, _)| is_expanded(name)) {
            Some((name, rest)) if variables.contains(name) => (Some(format!("${{{name}}}")), rest),
            Some((name, rest)) => {
                let is_directory = DIRECTORIES.contains(&name);
                (is_directory.then(|| format!("${{{name}:?}}")), rest)
            }
            None => match operation(tail, 0) {
                Some((operation, rest)) => (Some(operation), rest),
                None => continue,
            },
        };
        if let Some(before) = before.strip_suffix('\\') {
            // The quote ends after the dollar sign, so that a sweep finds no parameter either.
            quoted.push_str(&quote(&format!("{before}$")));
            copied = start + 1;
        } else if let Some(for_bash) = for_bash {
            quoted.extend(text(before));
            quoted.push_str(&format!("\"{for_bash}\""));
            copied = word.len() - rest.len();
        }
    }
    quoted.extend(text(&word[copied..]));
    quoted
}

/// If the text starts with an operation on a parameter, such as `${PARAM_X:-5}` or `${PARAM_X%.*}`:
/// that operation as bash needs it in double quotes, and the rest of the text. Its operand can
/// refer to the same variables as a word, and never runs a command.
fn operation(text: &str, depth: usize) -> Option<(String, &str)> {
    const MAX_DEPTH: usize = 8;
    let name = text.strip_prefix("${")?.strip_prefix(PREFIX)?;
    let mut rest = name.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '_');
    let has_operator = match rest.strip_prefix(':') {
        // Bash evaluates the offsets of a substring, so they must be plain numbers.
        Some(after) => {
            after.starts_with(['-', '=', '+', '?'])
                || (after.trim_start_matches(|c: char| c.is_ascii_digit() || c == ':'))
                    .starts_with('}')
        }
        None => rest.starts_with(['-', '=', '+', '?', '%', '#', '/', '^', ',']),
    };
    if !has_operator || depth > MAX_DEPTH {
        return None;
    }
    let mut written = text[..text.len() - rest.len()].to_owned();
    loop {
        let (before, tail) = rest.split_at(rest.find(['}', '$', '\\', '"', '`', '\''])?);
        let (special, after) = tail.split_at(1);
        let (part, after) = match reference(tail).filter(|(name, _)| is_expanded(name)) {
            Some((name, after)) => (format!("${{{name}}}"), after),
            None if tail.starts_with("${PARAM_") => operation(tail, depth + 1)?,
            None if special == "}" => return Some((format!("{written}{before}}}"), after)),
            None if special == "'" => ("\"'\"".to_owned(), after),
            None => (format!("\\{special}"), after),
        };
        written.extend([before, &part]);
        rest = after;
    }
}

/// A word as the text of a path in a job file, in which nodes expand only the same variables.
#[must_use]
pub fn path(word: &str) -> String {
    let (mut text, mut copied) = (String::new(), 0);
    for (start, _, end) in references(word) {
        text.push_str(&word[copied..start].replace('$', "\\$"));
        text.push_str(&word[start..end]);
        copied = end;
    }
    text + &word[copied..].replace('$', "\\$")
}

/// Appends the job's `arguments` to the command line of its toolkit. They stay if it has none.
pub fn append(spec: &mut JobSpec) {
    if spec.arguments.is_empty() {
        return;
    }
    let custom = spec
        .custom_toolkit_settings
        .as_ref()
        .map(|it| &it.command_line);
    let custom = custom.or(spec.custom_mpi_settings.as_ref().map(|it| &it.command_line));
    // The other toolkits run a program that has no script among its arguments.
    let command = custom.map_or(Some("python"), |line| {
        line.rsplit([';', '|', '&', '\n']).next()
    });
    let before: Vec<String> = command
        .unwrap_or_default()
        .split_whitespace()
        .map(str::to_owned)
        .collect();
    let words = line_after(&before, &spec.arguments, spec);
    let mut lines: Vec<&mut String> = Vec::new();
    macro_rules! add {
        ($field:ident of $($settings:ident),*) => {
            $(lines.extend(spec.$settings.as_mut().map(|settings| &mut settings.$field));)*
        };
    }
    add!(command_line of custom_toolkit_settings, custom_mpi_settings);
    add!(command_line_args of torchrun_settings, py_torch_settings, horovod_settings);
    add!(command_line_args of cntk_settings, caffe_settings, caffe2_settings, chainer_settings);
    if let Some(settings) = &mut spec.tensor_flow_settings {
        let others = [
            &mut settings.worker_command_line_args,
            &mut settings.parameter_server_command_line_args,
        ];
        lines.extend(others.into_iter().filter(|line| !line.is_empty()));
        lines.push(&mut settings.master_command_line_args);
    }
    if !lines.is_empty() {
        spec.arguments.clear();
    }
    for line in lines {
        *line = format!("{} {words}", line.trim_end())
            .trim_start()
            .to_owned();
    }
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::EnvironmentVariable;

    use super::*;

    const VALUE: &str = "a b; echo \"$(id)\" '*";

    fn run(words: &[&str]) -> String {
        let mut spec = JobSpec {
            custom_toolkit_settings: Some(Default::default()),
            environment_variables: vec![EnvironmentVariable {
                name: "PARAM_X".to_owned(),
                value: String::new(),
            }],
            arguments: words.iter().map(|word| (*word).to_owned()).collect(),
            ..JobSpec::default()
        };
        append(&mut spec);
        assert!(spec.arguments.is_empty());
        let output = std::process::Command::new("bash")
            .args(["-c", &spec.custom_toolkit_settings.unwrap().command_line])
            .envs([("PARAM_X", VALUE), ("TRAINYARD_OUTPUT", "/o u")])
            .output()
            .unwrap();
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn only_trainyards_variables_are_expanded_and_each_word_stays_one() {
        for (word, expected) in [
            ("$TRAINYARD_OUTPUT", "/o u"),
            ("--out=${TRAINYARD_OUTPUT}x/it's", "--out=/o ux/it's"),
            ("runs/$PARAM_X/ck", &format!("runs/{VALUE}/ck")),
            (
                "$HOME $PARAM_Y $TRAINYARD_OUTPUTS $",
                "$HOME $PARAM_Y $TRAINYARD_OUTPUTS $",
            ),
            (
                r"\$PARAM_X \${TRAINYARD_OUTPUT}",
                "$PARAM_X ${TRAINYARD_OUTPUT}",
            ),
            (r"\$HOME $$TRAINYARD_OUTPUT", r"\$HOME $/o u"),
        ] {
            let printed = run(&["printf", "%s|", "eval", word]);
            assert_eq!(printed, format!("eval|{expected}|"), "{word}");
        }
    }

    #[test]
    fn bash_applies_the_operators_of_a_parameter() {
        for (word, expected) in [
            ("${PARAM_X:-5}", VALUE),
            (r#"{"lr": ${PARAM_Y:-5}}"#, r#"{"lr": 5}"#),
            ("${PARAM_Y:-}", ""),
            ("${PARAM_Y-${PARAM_Z:-$TRAINYARD_OUTPUT}/x}", "/o u/x"),
            (
                r#"${PARAM_Y:-it's "$(id)" `id` \n}"#,
                r#"it's "$(id)" `id` \n"#,
            ),
            ("${PARAM_X%%;*}-${PARAM_X:0:1}", "a b-a"),
            (r"\${PARAM_X:-5} ${PARAM_X:-", "${PARAM_X:-5} ${PARAM_X:-"),
        ] {
            assert_eq!(run(&["printf", "%s|", word]), format!("{expected}|"));
        }
    }

    #[test]
    fn the_script_of_a_shell_is_left_to_that_shell() {
        let script = r#"printf '%s|' "$PARAM_X" '$PARAM_X' "$0""#;
        for start in [
            &["bash", "-c"][..],
            &["env", "A=1", "/bin/sh", "-ce"],
            &["bash", "-o", "pipefail", "-c", "--"],
        ] {
            let printed = run(&[start, &[script, "$TRAINYARD_OUTPUT"]].concat());
            assert_eq!(printed, format!("{VALUE}|$PARAM_X|/o u|"), "{start:?}");
        }
    }

    #[test]
    fn a_missing_directory_stops_the_command() {
        assert_eq!(run(&["echo", "$TRAINYARD_INPUTS/x"]), "");
    }

    #[test]
    fn a_path_keeps_other_dollar_signs() {
        assert_eq!(
            path(r"$TRAINYARD_INPUTS/$A/\$PARAM_X"),
            r"$TRAINYARD_INPUTS/\$A/\$PARAM_X"
        );
    }

    #[test]
    fn only_a_program_makes_its_arguments_a_script() {
        for (line, words, is_expanded) in [
            (None, "eval --out", true),
            (Some(""), "python t.py --transport ssh --out", true),
            (Some(""), "rsync -e ssh", true),
            (Some(""), "timeout 5 ssh host", false),
            (Some(""), "bash -O extglob -c", false),
            (Some("cd /; bash -c"), "", false),
            (Some("ssh host"), "ls", false),
            (Some("ssh host true && ls"), "", true),
        ] {
            let words = words.split_whitespace().chain(["$TRAINYARD_OUTPUT"]);
            let mut spec = JobSpec {
                arguments: words.map(str::to_owned).collect(),
                ..JobSpec::default()
            };
            match line {
                Some(line) => {
                    spec.custom_toolkit_settings
                        .get_or_insert_default()
                        .command_line = line.into()
                }
                None => spec.torchrun_settings = Some(Default::default()),
            }
            append(&mut spec);
            assert_eq!(
                format!("{spec:?}").contains("{TRAINYARD_OUTPUT:?}"),
                is_expanded,
                "{spec:?}"
            );
        }
    }
}
