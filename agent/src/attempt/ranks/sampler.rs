//! Samples the processes of an attempt with `trainyard-sampler`.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::process::Command;
use trainyard_runtime::daemon::program::{self, Keep};
use trainyard_shared::job::samples::{Request, SAMPLER, Sample, Target};
use trainyard_shared::text::escape;

use crate::os::user::Credentials;
use crate::process::sampler::{self, TARGETS_MAX};

/// Time for all processes of an attempt.
const TIME: Duration = Duration::from_secs(10);
/// Most bytes of output, and of an error.
const OUTPUT_MAX: usize = 8 << 20;
const ERROR_BYTES: usize = 160;

/// A sample of each target, by process ID. For a Python process that was not read, it says why.
pub(crate) async fn run(user: &Credentials, targets: Vec<Target>) -> BTreeMap<i32, Sample> {
    if targets.is_empty() {
        return BTreeMap::new();
    }
    let request = Request {
        targets: targets.iter().take(TARGETS_MAX).cloned().collect(),
        ..Request::default()
    };
    let (lines, why) = output(user, request)
        .await
        .unwrap_or_else(|why| (String::new(), why));
    let read = lines
        .lines()
        .filter_map(|line| serde_json::from_str::<Sample>(line).ok());
    let mut read: BTreeMap<i32, Sample> = read.map(|sample| (sample.pid, sample)).collect();
    let of_target = |target: &Target| {
        let mut sample = read.remove(&target.pid).unwrap_or_else(|| Sample {
            error: if target.is_python {
                why.clone()
            } else {
                String::new()
            },
            ..Sample::default()
        });
        sample.error = escape::bounded(&sample.error, ERROR_BYTES);
        (target.pid, sample)
    };
    targets.iter().map(of_target).collect()
}

/// What the sampler printed, and why that may not be all.
async fn output(user: &Credentials, request: Request) -> Result<(String, String), String> {
    let missing = || format!("{SAMPLER} is not installed beside the agent");
    let mut command = Command::from(sampler::command(user, request).ok_or_else(missing)?);
    let finished = program::run(&mut command, TIME, Keep::First(OUTPUT_MAX)).await;
    let finished = finished.map_err(|error| format!("cannot run {SAMPLER}: {error}"))?;
    let why = finished
        .stderr
        .lines()
        .next()
        .unwrap_or("it was not read in time");
    Ok((finished.stdout, why.to_owned()))
}
