//! Parameter sweeps: one create request that becomes many jobs, as in the job factory of Batch AI's
//! recipes.
//!
//! The CLI uses this module to preview a sweep, and every scheduler uses it to apply a log entry.
//! The same sweep must produce the same values on every machine and in every release, so nothing
//! here may depend on anything but its arguments. Random values come from SplitMix64 with the
//! sweep's seed.
//!
//! Each value becomes the environment variable `PARAM_{name}`, and `$PARAM_{name}` and
//! `${PARAM_{name}}` are replaced in every text of the job. Other variables are left for the node
//! to expand. Existing logs depend on this behaviour, so it must not change. [`as_typed`] rewrites
//! a new sweep so that the replacement alters no value.

mod draw;
mod shell;
mod substitute;
mod typed;
mod undefined;
mod values;
mod variables;

use std::collections::BTreeSet;

use trainyard_proto::v1::{
    EnvironmentVariable, JobSpec, ParameterSweep, SweepMode, SweepParameter,
};

use crate::job::array_indexes::ArrayIndexes;
use crate::limits::MAX_RESOURCE_BYTES;
use crate::violation::{FieldViolation, violation};
use values::{DEFAULT_DECIMALS, MAX_DECIMALS, all_values, drawn, number, values_count};

pub use typed::{as_typed, keep_points};
pub use undefined::undefined_parameter;
pub use values::{MAX_JOBS, PREFIX, Values};
pub use variables::resolve_variables;

/// Most parameters of one sweep: each has at least one value.
pub(crate) const MAX_PARAMETERS: usize = 64;

/// Most bytes of all values of one sweep together.
const MAX_BYTES: usize = 16 << 20;
/// Longest value.
const MAX_VALUE_BYTES: usize = 4096;

/// The values of each job, in order of index. The fields of violations are relative to the sweep.
pub fn expand(sweep: &ParameterSweep) -> Result<Vec<Values>, Vec<FieldViolation>> {
    let size = size(sweep)?;
    let mut jobs = Vec::new();
    let mut bytes = 0_usize;
    let mut generator = draw::SplitMix64::new(sweep.seed);
    let columns: Vec<Vec<String>> = match sweep.mode() {
        SweepMode::Random => Vec::new(),
        SweepMode::Unspecified | SweepMode::Grid | SweepMode::List => {
            sweep.parameters.iter().map(all_values).collect()
        }
    };
    for index in 0..size {
        let mut values = Values::new();
        // The last parameter of a grid changes fastest.
        let mut rest = usize::try_from(index).unwrap_or(usize::MAX);
        for position in (0..sweep.parameters.len()).rev() {
            let value = match (sweep.mode(), columns.get(position)) {
                (SweepMode::List, Some(column)) => column.get(rest).cloned(),
                (_, Some(column)) => {
                    let value = column.get(rest % column.len().max(1)).cloned();
                    rest /= column.len().max(1);
                    value
                }
                (_, None) => None,
            };
            if let (Some(value), Some(parameter)) = (value, sweep.parameters.get(position)) {
                values.insert(parameter.name.clone(), value);
            }
        }
        if sweep.mode() == SweepMode::Random {
            for parameter in &sweep.parameters {
                values.insert(parameter.name.clone(), drawn(parameter, &mut generator));
            }
        }
        bytes += values.iter().map(|(n, v)| n.len() + v.len()).sum::<usize>();
        if bytes > MAX_BYTES {
            let message = format!(
                "the parameter values of all jobs together exceed {MAX_BYTES} bytes; use shorter values, or split the sweep"
            );
            return Err(vec![violation("parameters", message)]);
        }
        jobs.push(values);
    }
    Ok(jobs)
}

/// As [`size`], for an array of this job. With `slurm_settings.array_indexes` the sweep needs no
/// parameters.
pub fn size_of(spec: &JobSpec, sweep: &ParameterSweep) -> Result<u32, Vec<FieldViolation>> {
    let settings = spec.slurm_settings.as_ref();
    let Some(indexes) = settings.and_then(|it| it.array_indexes.parse::<ArrayIndexes>().ok())
    else {
        return size(sweep);
    };
    if sweep.parameters.is_empty() || size(sweep)? == indexes.count() {
        return Ok(indexes.count());
    }
    let message =
        "must produce one job for each of slurmSettings.arrayIndexes; remove the parameters";
    Err(vec![violation("parameters", message)])
}

/// As [`expand`], for an array of this job.
pub fn expand_for(
    spec: &JobSpec,
    sweep: &ParameterSweep,
) -> Result<Vec<Values>, Vec<FieldViolation>> {
    let size = size_of(spec, sweep)?;
    if sweep.parameters.is_empty() {
        return Ok((0..size).map(|_| Values::new()).collect());
    }
    expand(sweep)
}

/// The number of jobs in the sweep, or all its violations. Does not generate the values.
pub fn size(sweep: &ParameterSweep) -> Result<u32, Vec<FieldViolation>> {
    let mut wrong = Vec::new();
    let mut add = |field: &str, message: &str| {
        wrong.push(violation(field, message));
    };
    if SweepMode::try_from(sweep.mode).is_err() {
        add("mode", "write grid, list or random");
    }
    if sweep.parameters.is_empty() {
        add("parameters", "required; add at least one parameter");
    } else if sweep.parameters.len() > MAX_PARAMETERS {
        add("parameters", "at most 64 parameters are allowed");
    }
    let random = sweep.mode() == SweepMode::Random;
    let mut names = std::collections::BTreeSet::new();
    for (i, parameter) in sweep.parameters.iter().enumerate() {
        let field = format!("parameters[{i}]");
        check_parameter(parameter, random, |key, message| {
            add(&format!("{field}.{key}"), message);
        });
        if !names.insert(parameter.name.as_str()) {
            add(
                &format!("{field}.name"),
                "is used twice; each parameter needs a unique name",
            );
        }
    }
    if random && sweep.samples == 0 {
        add(
            "samples",
            "required in random mode; write the number of jobs to create",
        );
    } else if !random && sweep.samples != 0 {
        add(
            "samples",
            "applies only in random mode; remove it, or set mode to random",
        );
    }
    if sweep.cancel_running_jobs && sweep.max_failed_jobs == 0 {
        add(
            "cancelRunningJobs",
            "applies only with a limit on failures; also set maxFailedJobs (--max-failures)",
        );
    }
    if !random && sweep.seed != 0 {
        add(
            "seed",
            "applies only in random mode; remove it, or set mode to random",
        );
    }
    if !wrong.is_empty() {
        return Err(wrong);
    }
    let counts = sweep.parameters.iter().map(values_count);
    let total = match sweep.mode() {
        SweepMode::Random => u64::from(sweep.samples),
        SweepMode::List => {
            let first = sweep.parameters.first().map_or(0, values_count);
            if let Some(i) = counts.clone().position(|count| count != first) {
                let message = format!(
                    "the number of values is {}, but the first parameter has {first}; in list mode all parameters need the same number of values",
                    counts.clone().nth(i).unwrap_or(0)
                );
                return Err(vec![violation(format!("parameters[{i}]"), message)]);
            }
            first
        }
        SweepMode::Unspecified | SweepMode::Grid => counts.fold(1, u64::saturating_mul),
    };
    match u32::try_from(total) {
        Ok(size) if size <= MAX_JOBS => Ok(size),
        Ok(_) | Err(_) => Err(vec![FieldViolation {
            field: if random { "samples" } else { "parameters" }.to_owned(),
            message: format!(
                "produces {total} jobs, but at most {MAX_JOBS} are allowed; split the sweep"
            ),
        }]),
    }
}

/// The first variable of the job that a parameter of the sweep sets too.
#[must_use]
pub fn fixed_and_swept(spec: &JobSpec, sweep: &ParameterSweep) -> Option<FieldViolation> {
    let mut variables = spec.environment_variables.iter().enumerate();
    variables.find_map(|(index, variable)| {
        let name = variable.name.strip_prefix(PREFIX)?;
        let mut parameters = sweep.parameters.iter().take(MAX_PARAMETERS);
        parameters.any(|parameter| parameter.name == name).then(|| FieldViolation {
            field: format!("environmentVariables[{index}]"),
            message: format!("the parameter {name} has both a fixed value (--set) and the values of a sweep (--param); keep one of the two"),
        })
    })
}

/// The different images of a job, or of the jobs of its sweep.
#[must_use]
pub fn images(spec: &JobSpec, sweep: Option<&ParameterSweep>) -> BTreeSet<String> {
    let Some(image) = super::accessors::image_of(spec) else {
        return BTreeSet::new();
    };
    let Some(sweep) = sweep.filter(|_| image.contains(PREFIX)) else {
        return BTreeSet::from([image.to_owned()]);
    };
    let jobs = expand(sweep).unwrap_or_default();
    jobs.iter().filter_map(|it| fill_text(image, it)).collect()
}

/// One text with these values. `None`: it becomes larger than a job may be.
pub(super) fn fill_text(text: &str, values: &Values) -> Option<String> {
    substitute::in_text(text, values, MAX_RESOURCE_BYTES)
}

/// An array's job specification, scanned for parameters once for all its jobs.
#[derive(Debug, Clone)]
pub struct Template(Option<substitute::Template>);

impl Template {
    /// Finds the texts that may hold a parameter.
    #[must_use]
    pub fn new(spec: &JobSpec) -> Self {
        Self(substitute::Template::new(spec))
    }

    /// The job of the array with these values.
    pub fn fill(&self, values: &Values) -> Result<JobSpec, FieldViolation> {
        let filled = self.0.as_ref().and_then(|template| template.fill(values));
        let mut spec = filled.ok_or_else(|| FieldViolation {
            field: String::new(),
            message: format!(
                "with its parameter values filled in, the job exceeds {MAX_RESOURCE_BYTES} bytes; use shorter values"
            ),
        })?;
        spec.environment_variables.reserve_exact(values.len());
        for (name, value) in values {
            spec.environment_variables.push(EnvironmentVariable {
                name: format!("{PREFIX}{name}"),
                value: value.clone(),
            });
        }
        Ok(spec)
    }
}

fn check_parameter(parameter: &SweepParameter, random: bool, mut wrong: impl FnMut(&str, &str)) {
    if !is_name(&parameter.name) {
        wrong(
            "name",
            "use 1 to 64 upper-case letters (A-Z), digits and `_`, not starting with a digit; the prefix PARAM_ is added automatically",
        );
    }
    let range = parameter.start.is_some() || parameter.end.is_some();
    if range != parameter.values.is_empty() {
        wrong("values", "write either values, or start and end");
        return;
    }
    if parameter
        .values
        .iter()
        .any(|v| v.contains('\0') || v.len() > MAX_VALUE_BYTES)
    {
        wrong(
            "values",
            "a value can have at most 4096 bytes and must not contain a NUL character",
        );
    }
    if !range {
        if parameter.count != 0 || parameter.logarithmic || parameter.decimals.is_some() {
            wrong(
                "values",
                "count, logarithmic and decimals apply only to a range; remove them when you set values",
            );
        }
        return;
    }
    let (Some(start), Some(end)) = (parameter.start, parameter.end) else {
        wrong("end", "a range needs start and end");
        return;
    };
    if !start.is_finite() || !end.is_finite() || !(end - start).is_finite() {
        wrong("end", "start and end must be finite numbers");
    } else if parameter.logarithmic && (start <= 0.0 || end <= 0.0) {
        wrong(
            "start",
            "start and end of a logarithmic range must be greater than 0",
        );
    }
    if random && parameter.count != 0 {
        wrong(
            "count",
            "does not apply in random mode; give the range without a count",
        );
    } else if !random && !(2..=MAX_JOBS).contains(&parameter.count) {
        wrong(
            "count",
            "write the number of values in the range, from 2 to 10000",
        );
    }
    let decimals = parameter.decimals.unwrap_or(DEFAULT_DECIMALS);
    if decimals > MAX_DECIMALS {
        wrong("decimals", "at most 15 digits are allowed");
    } else if [start, end]
        .iter()
        .any(|bound| *bound != 0.0 && number(*bound, decimals).parse() == Ok(0.0))
    {
        wrong(
            "decimals",
            "with this few digits, start or end is rounded to 0; use more decimals",
        );
    }
}

fn is_name(name: &str) -> bool {
    name.len() <= 64
        && name.starts_with(|c: char| c.is_ascii_uppercase() || c == '_')
        && name
            .bytes()
            .all(|b| b.is_ascii_uppercase() || b.is_ascii_digit() || b == b'_')
}
