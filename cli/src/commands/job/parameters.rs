//! Renders a job's parameters as a table cell.

use trainyard_proto::v1::Job;
use trainyard_shared::job::sweep::PREFIX;

/// Characters of a value that are shown.
const MAX_CHARACTERS: usize = 40;

/// Values that a sweep or `--set` gave the job: `LR=0.1 SEED=3`.
pub(crate) fn parameters(job: &Job) -> String {
    let variables = job.spec.iter().flat_map(|spec| &spec.environment_variables);
    let values: Vec<String> = variables
        .filter_map(|variable| {
            let name = variable.name.strip_prefix(PREFIX)?;
            // As it was typed: agents take the backslash away.
            let value = variable.value.replace("\\$", "$");
            let mut shown: String = value.chars().take(MAX_CHARACTERS).collect();
            if shown.len() < value.len() {
                shown.push('…');
            }
            Some(format!("{name}={shown}"))
        })
        .collect();
    values.join(" ")
}
