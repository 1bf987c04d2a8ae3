//! Reads the parameters of an array of jobs from flags: `--param NAME=a,b,c` and
//! `--param NAME=START:END[:COUNT][:log]`.

use clap::{Args, ValueEnum};
use trainyard_proto::v1::{ParameterSweep, SweepMode, SweepParameter};
use trainyard_shared::job::sweep::keep_points;

use super::applied::{FieldFlags, put};
use super::value_list;
use crate::error::Error;
use crate::output::console::note;

/// How `--param` is written.
const FORM: &str = "expected NAME=VALUE,VALUE,... or NAME=START:END[:COUNT][:log]";

/// Flags that make one create many jobs.
#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = "Job arrays (parameter sweeps)")]
pub(crate) struct SweepArgs {
    /// Create one job per value. Each job gets the environment variable PARAM_NAME, and $PARAM_NAME
    /// is replaced in every string of the job file. Give a list, or a range START:END:COUNT that
    /// includes both ends (`:log` for logarithmic steps). In random mode, a range has no COUNT. Can
    /// be repeated; overrides parameterSweep in the job file
    #[arg(
        long = "param",
        value_name = "NAME=A,B,C|NAME=START:END[:COUNT][:log]",
        value_parser = parameter
    )]
    parameters: Vec<SweepParameter>,
    /// How to combine several parameters: all combinations (grid), the nth values together (list),
    /// or random samples (random) [default: grid]
    #[arg(long, value_enum)]
    sweep_mode: Option<Mode>,
    /// Maximum number of the array's jobs that run at the same time [default: no limit]
    #[arg(long, value_name = "COUNT")]
    max_running: Option<u32>,
    /// Cancel the jobs that have not started once this many of the array's jobs have failed; faults
    /// of nodes do not count [default: no limit]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    max_failures: Option<u32>,
    /// At the limit of --max-failures, also cancel the jobs that have started
    #[arg(long)]
    cancel_running: bool,
    /// Number of jobs in random mode
    #[arg(long, value_name = "COUNT")]
    samples: Option<u32>,
    /// Seed for random mode; the same seed gives the same jobs [default: 0]
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Mode {
    // (Not doc comments: clap would print a line for each value.)
    // Every combination.
    Grid,
    // The nth values together.
    List,
    // Random samples.
    Random,
}

impl Mode {
    fn to_proto(self) -> SweepMode {
        match self {
            Self::Grid => SweepMode::Grid,
            Self::List => SweepMode::List,
            Self::Random => SweepMode::Random,
        }
    }

    fn word(self) -> &'static str {
        match self {
            Self::Grid => "grid",
            Self::List => "list",
            Self::Random => "random",
        }
    }
}

/// Parses one `--param`.
fn parameter(text: &str) -> Result<SweepParameter, String> {
    let (name, values) = text
        .trim_end_matches(['\r', '\n'])
        .split_once('=')
        .ok_or(FORM)?;
    if name.is_empty() || values.is_empty() {
        return Err(FORM.to_owned());
    }
    if let Some(mut range) = range(values)? {
        if values.contains('.') {
            keep_points(&mut range);
        }
        return Ok(SweepParameter {
            name: name.to_owned(),
            ..range
        });
    }
    Ok(SweepParameter {
        name: name.to_owned(),
        values: value_list::split(values)?,
        ..SweepParameter::default()
    })
}

/// A range, if the text begins as one: two numbers with a colon between them, and no comma
/// anywhere.
fn range(text: &str) -> Result<Option<SweepParameter>, String> {
    let parts: Vec<&str> = text.split(':').map(str::trim).collect();
    let (Some(Ok(start)), Some(Ok(end))) = (
        parts.first().map(|part| part.parse::<f64>()),
        parts.get(1).map(|part| part.parse::<f64>()),
    ) else {
        return Ok(None);
    };
    if text.contains(',') {
        return Ok(None);
    }
    let (count, logarithmic) = match parts.get(2..) {
        None | Some([]) => (0, false),
        Some(["log"]) => (0, true),
        Some([count]) => (number(count)?, false),
        Some([count, "log"]) => (number(count)?, true),
        Some(_) => return Err(format!("{text} is not a valid range; {FORM}")),
    };
    Ok(Some(SweepParameter {
        start: Some(start),
        end: Some(end),
        count,
        logarithmic,
        ..SweepParameter::default()
    }))
}

fn number(text: &str) -> Result<u32, String> {
    text.parse()
        .map_err(|_| format!("{text} is not a valid number of values; {FORM}"))
}

impl SweepArgs {
    /// Merges the flags into the file's sweep, and returns the fields that they set. `None` if
    /// neither defines a sweep.
    pub(crate) fn over(
        &self,
        file: Option<&ParameterSweep>,
    ) -> Result<Option<(ParameterSweep, FieldFlags)>, Error> {
        let mut sweep = file.cloned().unwrap_or_default();
        let mut given = Vec::new();
        for (position, parameter) in self.parameters.iter().enumerate() {
            let is_repeated = self.parameters[..position]
                .iter()
                .any(|earlier| earlier.name == parameter.name);
            if is_repeated {
                return Err(Error::usage(format!(
                    "--param {0} is given twice; write all its values in one list, as in {0}=A,B",
                    parameter.name
                )));
            }
            if let Some(doubt) = value_list::doubt(&parameter.values) {
                note(&format!("warning: --param {}: {doubt}", parameter.name));
            }
            let present = sweep
                .parameters
                .iter()
                .position(|present| present.name == parameter.name);
            let index = put(&mut sweep.parameters, present, parameter.clone());
            given.push((
                format!("parameters[{index}]"),
                format!("--param {}", parameter.name),
            ));
        }
        if let Some(mode) = self.sweep_mode {
            sweep.set_mode(mode.to_proto());
            given.push(("mode".into(), format!("--sweep-mode {}", mode.word())));
        }
        let numbers = [
            (
                "maxRunningJobs",
                "--max-running",
                &mut sweep.max_running_jobs,
                self.max_running,
            ),
            (
                "maxFailedJobs",
                "--max-failures",
                &mut sweep.max_failed_jobs,
                self.max_failures,
            ),
            ("samples", "--samples", &mut sweep.samples, self.samples),
        ];
        for (field, flag, slot, value) in numbers {
            if let Some(value) = value {
                *slot = value;
                given.push((field.to_owned(), format!("{flag} {value}")));
            }
        }
        if self.cancel_running {
            sweep.cancel_running_jobs = true;
            given.push(("cancelRunningJobs".into(), "--cancel-running".into()));
        }
        if let Some(seed) = self.seed {
            sweep.seed = seed;
            given.push(("seed".into(), format!("--seed {seed}")));
        }
        if file.is_none() && self.parameters.is_empty() {
            return match given.first() {
                None => Ok(None),
                Some((_, flag)) => Err(Error::usage(format!(
                    "{flag} applies only to a job array; also pass --param NAME=A,B,C, or add parameterSweep to the job file"
                ))),
            };
        }
        if self.samples.is_some() && sweep.mode() == SweepMode::Unspecified {
            // A sample count implies random mode.
            sweep.set_mode(SweepMode::Random);
        }
        let has_no_count = |it: &&SweepParameter| it.start.is_some() && it.count == 0;
        if sweep.mode() != SweepMode::Random
            && let Some(range) = self.parameters.iter().find(has_no_count)
        {
            return Err(Error::failure(format!(
                "--param {0}: a range needs a count, the number of values from 2 to 10000: write {0}=START:END:COUNT, such as {0}=1:5:5",
                range.name
            )));
        }
        Ok(Some((sweep, given)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repeated_parameter_is_refused() {
        let args = SweepArgs {
            parameters: ["A=1", "A=2"].map(|text| parameter(text).unwrap()).into(),
            ..SweepArgs::default()
        };
        assert!(args.over(None).is_err());
    }

    #[test]
    fn lists_and_ranges_are_told_apart() {
        let list = parameter("MODEL=resnet,vgg").unwrap();
        assert_eq!(list.values, ["resnet", "vgg"]);
        let spaced = parameter("MODEL=two words, vgg,  b ").unwrap();
        assert_eq!(spaced.values, ["two words", "vgg", "b "]);
        assert_eq!(parameter("HOST=10.0.0.1:80").unwrap().values.len(), 1);
        assert_eq!(parameter("PAIR=1:2,3:4").unwrap().values, ["1:2", "3:4"]);
        let range = parameter("LR=0.001:0.1:3:log").unwrap();
        assert_eq!(
            (range.start, range.end, range.count, range.logarithmic),
            (Some(0.001), Some(0.1), 3, true)
        );
        let drawn = parameter("LR=1e-4:1e-1:log").unwrap();
        assert_eq!((drawn.count, drawn.logarithmic), (0, true));
        assert_eq!(parameter("N=1:4:4").unwrap().count, 4);
    }

    #[test]
    fn a_range_with_decimal_points_keeps_them() {
        assert_eq!(
            parameter("A=0.0:1.0:5").unwrap().values,
            ["0.0", "0.25", "0.5", "0.75", "1.0"]
        );
        assert_eq!(
            parameter("A=1.0:100:3:log\r").unwrap().values,
            ["1.0", "10.0", "100.0"]
        );
    }

    #[test]
    fn a_malformed_parameter_shows_the_expected_form() {
        for text in ["LR", "=1", "LR=", "LR=1:2:many", "LR=1:2:3:linear"] {
            let error = parameter(text).unwrap_err();
            assert!(error.contains("START:END"), "{text}: {error}");
        }
    }

    #[test]
    fn flags_override_the_file() {
        let file = ParameterSweep {
            parameters: vec![parameter("A=1,2").unwrap(), parameter("B=x").unwrap()],
            max_running_jobs: 9,
            ..ParameterSweep::default()
        };
        let args = SweepArgs {
            parameters: vec![parameter("B=y,z").unwrap(), parameter("C=1:2:2").unwrap()],
            max_running: Some(2),
            ..SweepArgs::default()
        };
        let (sweep, given) = args.over(Some(&file)).unwrap().unwrap();
        let names: Vec<&str> = sweep
            .parameters
            .iter()
            .map(|one| one.name.as_str())
            .collect();
        assert_eq!(names, ["A", "B", "C"]);
        assert_eq!(sweep.parameters[1].values, ["y", "z"]);
        assert_eq!(sweep.max_running_jobs, 2);
        assert_eq!(given[0], ("parameters[1]".into(), "--param B".into()));
    }

    #[test]
    fn array_flags_require_a_parameter() {
        let args = SweepArgs {
            seed: Some(7),
            ..SweepArgs::default()
        };
        let error = args.over(None).unwrap_err();
        assert!(error.to_string().contains("--param"), "{error}");
        assert!(SweepArgs::default().over(None).unwrap().is_none());
    }
}
