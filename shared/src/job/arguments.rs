//! Finds what tells runs apart: their parameters, and the arguments and environment variables that
//! differ between them. Values that look like credentials are hidden.
//!
//! Only a program knows its own syntax, so this follows the convention: `--name value`,
//! `--name=value` and `name=value` have names, and any other word has a position.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use trainyard_proto::v1::{Job, JobSpec};

use super::command;
use super::mask::{HIDDEN, Mask};
use super::programs::is_shell;
use super::secret_values::{in_environment, is_secret};
use super::sweep::PREFIX;
use super::variables::{is_reserved, reference};
use super::words::{Word, split};

/// Characters of a value that are shown.
const MAX_CHARACTERS: usize = 40;
/// Parameters that are looked for among the arguments. A job file can have thousands.
const MAX_PARAMETERS: usize = 32;
/// Starts the name of a word without a name, as in `$1`.
const POSITION: char = '$';

/// A parameter, an argument or an environment variable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Argument {
    /// Such as `LR`, `--lr` or `$1`. Unique among the arguments of a job.
    pub name: String,
    /// Empty for a flag without a value.
    pub value: String,
}

impl Argument {
    /// The value for a table. A long one loses its middle, because paths differ at their ends.
    #[must_use]
    pub fn short_value(&self) -> String {
        let characters: Vec<char> = self.value.chars().collect();
        if characters.len() <= MAX_CHARACTERS {
            return self.value.clone();
        }
        let (start, end) = (MAX_CHARACTERS / 2, characters.len() - MAX_CHARACTERS / 2);
        let kept = characters[..start].iter().chain(&['…']);
        kept.chain(&characters[end..]).collect()
    }
}

impl fmt::Display for Argument {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, value) = (&self.name, self.short_value());
        if name.starts_with(POSITION) {
            f.write_str(&value)
        } else if name.starts_with('-') && value.is_empty() {
            f.write_str(name)
        } else {
            write!(f, "{name}={value}")
        }
    }
}

/// For each job, its parameters, and then the arguments and variables that are not the same in all
/// of the jobs.
#[must_use]
pub fn differences<'a>(jobs: impl IntoIterator<Item = &'a Job>) -> Vec<Vec<Argument>> {
    let of_job = |job: &Job| job.spec.as_ref().map(of).unwrap_or_default();
    let (parameters, mut others): (Vec<_>, Vec<_>) = jobs.into_iter().map(of_job).unzip();
    // A sweep has filled in its values, but a job that continues one of its jobs has variables.
    let varying = columns(&others).into_iter().filter(|(_, it)| varies(it));
    let varying = BTreeSet::from_iter(varying.map(|(name, _)| name.to_owned()));
    for (parameters, others) in parameters.iter().zip(&mut others) {
        for other in others.iter_mut().filter(|it| varying.contains(&it.name)) {
            other.value = filled(&other.value, parameters);
        }
    }
    let mut differing = columns(&others);
    differing.retain(|_, column| column.len() < others.len() || varies(column));
    // An argument that only passes a parameter on would show its value twice.
    let swept = columns(&parameters).into_values().filter(varies);
    for parameter in swept.take(MAX_PARAMETERS) {
        for column in differing.values_mut() {
            if parameter
                .iter()
                .all(|(job, it)| column.get(job) == Some(it))
            {
                column.retain(|job, _| !parameter.contains_key(job));
            }
        }
    }
    let rows = parameters.iter().zip(&others).enumerate();
    let rows = rows.map(|(job, (parameters, others))| {
        let taken: BTreeSet<&String> = parameters.iter().map(|it| &it.name).collect();
        let others = others.iter().filter(|Argument { name, .. }| {
            let column = differing.get(name.as_str());
            column.is_some_and(|it| it.contains_key(&job)) && !taken.contains(name)
        });
        parameters.iter().chain(others).cloned().collect()
    });
    rows.collect()
}

/// The job's command, without the values that look like credentials.
#[must_use]
pub fn masked_command(spec: &JobSpec) -> String {
    let line = command::line(spec).unwrap_or_default();
    let mask: Mask = of_line(&line).iter().flat_map(credentials).collect();
    mask.text(&line).into_owned()
}

/// The index of each job that has an argument, and its value there.
type Column<'a> = BTreeMap<usize, &'a str>;

fn varies(column: &Column<'_>) -> bool {
    column.values().min() != column.values().max()
}

fn columns(jobs: &[Vec<Argument>]) -> BTreeMap<&str, Column<'_>> {
    let mut columns: BTreeMap<&str, Column<'_>> = BTreeMap::new();
    for (index, arguments) in jobs.iter().enumerate() {
        for Argument { name, value } in arguments {
            columns.entry(name).or_default().insert(index, value);
        }
    }
    columns
}

/// A job's parameters, and its other arguments.
fn of(spec: &JobSpec) -> (Vec<Argument>, Vec<Argument>) {
    let mut parameters = Vec::new();
    let mut others = of_line(&command::line(spec).unwrap_or_default());
    for variable in &spec.environment_variables {
        // As it was typed: agents take the backslash away.
        let value = variable.value.replace("\\$", "$");
        match variable.name.strip_prefix(PREFIX) {
            Some(name) => parameters.push(argument(name, &value)),
            None if is_reserved(&variable.name) => {}
            None => others.push(argument(&variable.name, &value)),
        }
    }
    (for_display(parameters), for_display(others))
}

fn filled(text: &str, parameters: &[Argument]) -> String {
    let (mut done, mut rest) = (String::new(), text);
    while let Some((before, from)) = rest.find('$').map(|at| rest.split_at(at)) {
        let known = reference(from).and_then(|(name, after)| {
            let name = name.strip_prefix(PREFIX)?;
            Some((&*parameters.iter().find(|it| it.name == name)?.value, after))
        });
        let (value, after) = known.unwrap_or(from.split_at(1));
        done.extend([before, value]);
        rest = after;
    }
    done + rest
}

fn argument(name: &str, value: &str) -> Argument {
    Argument {
        name: name.to_owned(),
        value: value.to_owned(),
    }
}

/// Hides credentials, and joins the values of a repeated name.
fn for_display(arguments: Vec<Argument>) -> Vec<Argument> {
    let (mut shown, mut places) = (Vec::<Argument>::new(), BTreeMap::new());
    for mut argument in arguments {
        if credentials(&argument).next().is_some() {
            HIDDEN.clone_into(&mut argument.value);
        }
        let place = *places.entry(argument.name.clone()).or_insert(shown.len());
        match shown.get_mut(place) {
            Some(first) => first.value.extend([" ", &argument.value]),
            None => shown.push(argument),
        }
    }
    shown
}

/// The credentials in an argument. A variable such as `$TOKEN` only names one.
fn credentials(Argument { name, value }: &Argument) -> impl Iterator<Item = String> {
    let name = name.trim_start_matches('-').replace(['-', '.'], "_");
    let own = (!value.starts_with('$') && is_secret(&name, value)).then(|| value.clone());
    // Such as a token in a URL, or one that follows another value.
    let parts = value.split_whitespace().map(|part| format!("={part}"));
    own.into_iter().chain(in_environment(parts))
}

fn of_line(line: &str) -> Vec<Argument> {
    let mut found: Vec<Argument> = Vec::new();
    let (mut position, mut takes_value) = (0, false);
    for Word {
        text, is_operator, ..
    } in words(line)
    {
        let is_flag = text.starts_with('-') && text.parse::<f64>().is_err();
        let is_name = |name: &str| {
            let is_part = |c: char| c.is_alphanumeric() || "_-.+~@/".contains(c);
            !name.is_empty() && name.chars().all(is_part)
        };
        if is_operator || text == "--" {
            takes_value = false;
        } else if let Some((name, value)) = text.split_once('=').filter(|it| is_name(it.0))
            // In base64, `=` only pads.
            && (is_flag || !takes_value || !value.trim_matches('=').is_empty())
        {
            found.push(argument(name, value));
            takes_value = false;
        } else if is_flag && is_name(&text) {
            found.push(argument(&text, ""));
            takes_value = true;
        } else if let Some(flag) = found.last_mut().filter(|_| takes_value) {
            if !flag.value.is_empty() {
                flag.value.push(' ');
            }
            flag.value.push_str(&text);
        } else {
            found.push(argument(&format!("{POSITION}{position}"), &text));
            position += 1;
        }
    }
    found
}

/// The words of a line, with those of `bash -c TEXT` in place of `-c TEXT`.
fn words(line: &str) -> Vec<Word> {
    let mut words: Vec<Word> = Vec::new();
    for word in split(line) {
        if let [.., shell, flag] = &words[..]
            && is_shell(shell.text.rsplit('/').next().unwrap_or_default())
            && flag.text.starts_with('-')
            && flag.text.ends_with('c')
        {
            words.pop();
            words.extend(split(&word.text));
        } else {
            words.push(word);
        }
    }
    words
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{CustomToolkitSettings, EnvironmentVariable};

    use super::*;

    /// `text`: a command line, optionally after `NAME=VALUE` variables and ` :: `.
    fn job(text: &str) -> Job {
        let (variables, line) = text.split_once(" :: ").unwrap_or(("", text));
        let variables = variables.split(' ').filter_map(|it| it.split_once('='));
        let variables = variables.map(|(name, value)| EnvironmentVariable {
            name: name.to_owned(),
            value: value.to_owned(),
        });
        let spec = JobSpec {
            custom_toolkit_settings: Some(CustomToolkitSettings {
                command_line: line.to_owned(),
                ..CustomToolkitSettings::default()
            }),
            environment_variables: variables.collect(),
            ..JobSpec::default()
        };
        Job {
            spec: Some(spec),
            ..Job::default()
        }
    }

    fn shown<const N: usize>(jobs: [&str; N]) -> Vec<String> {
        let text = |row: Vec<Argument>| Vec::from_iter(row.iter().map(Argument::to_string));
        let rows = differences(&jobs.map(job)).into_iter();
        rows.map(|row| text(row).join(" ")).collect()
    }

    #[test]
    fn only_what_differs_is_shown_however_it_is_written() {
        let jobs = [
            "python a.py --lr 0.1 --seed 1 --layers 8 8 model.size=s",
            "python a.py --seed=1 --amp --lr=-1e-3 --layers 8 16 model.size=s",
            "WARMUP=5 :: python b.py --lr '0.1' --seed 1 --layers 8 8 model.size=l",
        ];
        let expected = [
            "a.py --lr=0.1 --layers=8 8 model.size=s",
            "a.py --amp --lr=-1e-3 --layers=8 16 model.size=s",
            "b.py --lr=0.1 --layers=8 8 model.size=l WARMUP=5",
        ];
        assert_eq!(shown(jobs), expected);
        assert_eq!(shown([jobs[0]]), [""]);
        let nested = ["bash -lc 'cd x && a --lr 1'", "bash -lc 'cd x && a --lr 2'"];
        assert_eq!(shown(nested), ["--lr=1", "--lr=2"]);
    }

    #[test]
    fn a_parameter_is_always_shown_and_only_once() {
        let jobs = [
            "PARAM_LR=1 PARAM_SEED=7 :: a --lr 1 --out $PARAM_LR",
            "PARAM_LR=2 PARAM_SEED=7 :: a --lr 2 --out $PARAM_LR",
        ];
        assert_eq!(shown(jobs), ["LR=1 SEED=7", "LR=2 SEED=7"]);
        let continued = shown([
            jobs[0],
            "PARAM_LR=2 PARAM_SEED=7 :: a --lr ${PARAM_LR} --out $PARAM_LR",
        ]);
        assert_eq!(continued, ["LR=1 SEED=7", "LR=2 SEED=7"]);
        let mixed = shown([jobs[0], jobs[1], "a --lr 3 --out $PARAM_LR"]);
        assert_eq!(mixed, ["LR=1 SEED=7", "LR=2 SEED=7", "--lr=3"]);
    }

    #[test]
    fn credentials_are_hidden() {
        let secret = "HF_TOKEN=hf_0123456789abcdefghij PARAM_PASSWORD=abc :: \
                      a --api-key s3cr3t-Va1ue --url https://ann:pa55word@host/x --max-tokens 9";
        let expected = "PASSWORD=*** --api-key=*** --url=*** --max-tokens=9 HF_TOKEN=***";
        let other = "PARAM_PASSWORD=xyz :: a";
        assert_eq!(shown([secret, other]), [expected, "PASSWORD=***"]);
        let masked = |text| masked_command(&job(text).spec.unwrap());
        assert_eq!(masked(secret), "a --api-key *** --url *** --max-tokens 9");
        assert_eq!(masked("a --api-key $API_KEY"), "a --api-key $API_KEY");
    }

    #[test]
    fn a_long_value_keeps_both_ends() {
        let long = argument("--data", &format!("/data/{}/v2", "é".repeat(50))).short_value();
        assert!(long.starts_with("/data/é") && long.ends_with("é/v2"));
        assert_eq!(long.chars().count(), MAX_CHARACTERS + 1);
    }
}
