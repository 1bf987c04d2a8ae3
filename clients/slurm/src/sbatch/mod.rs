//! `sbatch`: submits a batch script.

mod script;
#[cfg(test)]
mod tests;

use std::ffi::{OsStr, OsString};
use std::io::Read;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;
use std::time::Duration;

use tonic::Code;
use trainyard_proto::v1::{JobSummary, SlurmSettings};
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::limits::{MAX_ENVIRONMENT_BYTES, MAX_SCRIPT_BYTES};

use crate::error::Error;
use crate::getopt::{Command, Given, Opt, Parsed};
use crate::job::{self, Component, Payload, Submitted};
use crate::job_id::{self, JobId};
use crate::job_state::{self, State};
use crate::site::Site;
use crate::{container, heterogeneous, jobs, output};

#[rustfmt::skip]
const OPTIONS: &[Opt] = &[
    Opt::value("wrap", "COMMAND").works("Run a command line with /bin/sh instead of a script"),
    // At most 10,000 indexes. With `%N`, at most N jobs run at a time.
    Opt::value("array", "INDEXES[%LIMIT]").short('a').env(&["ARRAY_INX"]).works("Submit an array, such as 0-9, 1,5,7 or 1-99:2%4"),
    Opt::flag("parsable").works("Print only the job ID"),
    // For an array, that is the highest status. It is 1 if the job failed in another way than by
    // its script. Waiting continues while the schedulers are unavailable.
    Opt::flag("wait").short('W').env(&["WAIT"]).works("Wait for the job, and exit with its status"),
    // No start time is estimated.
    Opt::flag("test-only").works("Check the job without submitting it"),
    // It runs again after a lost node, preemption or `scontrol requeue`, and up to three times
    // after its cluster's stall timeout.
    Opt::flag("requeue").env(&["REQUEUE"]).works("Let the job be requeued, also after a stall (default)"),
    Opt::flag("no-requeue").env(&["NO_REQUEUE"]).works("Never requeue the job"),
    Opt::value("export-file", "PATH|FD").works("Take the environment from a file of NUL-separated NAME=VALUE"),
    // Its value has no effect.
    Opt::optional("get-user-env", "").env(&["GET_USER_ENV"]).works("Add the environment variables to those of a login"),
    Opt::flag("ignore-pbs").env(&["IGNORE_PBS"]).works("Do not warn about #PBS and #BSUB directives"),
    // `no` causes a warning.
    Opt::value("kill-on-invalid-dep", "yes").works("Cancel the job if its dependency can never be met (always the case)"),
    Opt::value("batch", "").warns("the script runs on the job's first node; use --constraint"),
];

const COMMAND: Command = Command {
    usage: "sbatch [OPTIONS] [: OPTIONS]... [SCRIPT [ARGUMENTS]]",
    about: "Submits a batch script, which is read from stdin if no file is named.",
    options: &[OPTIONS, job::FILE_OPTIONS, job::OPTIONS, container::OPTIONS],
    permute: false,
};

pub(crate) async fn run(args: Vec<OsString>) -> Result<u8, Error> {
    let parts = heterogeneous::parse(&COMMAND, args, false)?;
    let line = Parsed {
        options: parts.iter().flat_map(|part| part.options.clone()).collect(),
        words: parts.iter().flat_map(|part| part.words.clone()).collect(),
        ..Parsed::default()
    };
    let mut payload = read_script(&line)?;
    let mut variables = COMMAND.read_variables("SBATCH_", |name| std::env::var_os(name))?;
    let mut directives = if line.has("wrap") {
        Vec::new()
    } else {
        let name = line
            .words
            .first()
            .map_or("stdin".into(), |path| path.to_string_lossy());
        script::check(&payload.settings.script).map_err(|error| error.at(&name))?;
        let ignore_foreign = line.has("ignore-pbs") || variables.has("ignore-pbs");
        script::directives(&COMMAND, &payload.settings.script, &name, ignore_foreign)?
    };
    directives
        .iter_mut()
        .flat_map(|component| component.warnings.drain(..))
        .chain(variables.warnings.drain(..))
        .for_each(output::warn);
    // For the options that concern the whole submission.
    let layers: Vec<&Parsed> = directives.iter().chain([&variables, &line]).collect();
    let last = |name| layers.iter().rev().find_map(|layer| layer.last(name));
    let (Component { options, container }, others) =
        heterogeneous::components(&directives, &variables, &parts)?;
    if let Some(given) = last("kill-on-invalid-dep") {
        match given.text()?.to_ascii_lowercase().as_str() {
            "yes" | "" => {}
            "no" => output::warn(
                "--kill-on-invalid-dep=no is ignored: a job whose dependency can never be met is cancelled; use afterany to run it in any case",
            ),
            _ => return Err(given.invalid("expected yes or no")),
        }
    }
    let caller =
        last("export-file").map_or_else(|| Ok(std::env::vars_os().collect()), read_environment)?;
    payload.settings.environment = job::environment::for_job(&options.export, caller);
    payload.settings.login_environment = last("get-user-env").is_some();
    (payload.settings.container, payload.others) = (container, others);
    payload.test_only = last("test-only").is_some();

    let site = Site::connect()?;
    let submitted = job::submit_with_environment(&site, &options, payload).await?;
    if last("test-only").is_some() {
        output::note("the job would be accepted; nothing was submitted");
        return Ok(0);
    }
    if last("parsable").is_some() {
        output::print(&format!("{}\n", submitted.number))?;
    } else if !options.quiet {
        output::print(&format!("Submitted batch job {}\n", submitted.number))?;
    }
    match last("wait") {
        Some(_) => wait(&site, &submitted).await,
        None => Ok(0),
    }
}

/// Reads at most one byte more than `limit`, so that a file which is too large is recognised.
fn read_limited(source: impl Read, limit: usize) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(limit as u64 + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// The script with its name and arguments.
fn read_script(line: &Parsed) -> Result<Payload, Error> {
    let mut settings = SlurmSettings::default();
    let default_name = match (line.last("wrap"), line.words.split_first()) {
        (Some(_), Some(_)) => {
            return Err(Error::failure(
                "--wrap takes no script and no arguments; quote the whole command",
            ));
        }
        (Some(wrap), None) => {
            settings.script = [
                b"#!/bin/sh\n",
                wrap.value.as_deref().unwrap_or_default().as_bytes(),
                b"\n",
            ]
            .concat();
            "wrap".to_owned()
        }
        (None, None) => {
            let read = read_limited(std::io::stdin(), MAX_SCRIPT_BYTES);
            settings.script = read.map_err(|error| {
                Error::failure(format!("cannot read the script from stdin: {error}"))
            })?;
            "sbatch".to_owned()
        }
        (None, Some((path, arguments))) => {
            let read =
                std::fs::File::open(path).and_then(|file| read_limited(file, MAX_SCRIPT_BYTES));
            settings.script = read.map_err(|error| {
                Error::failure(format!("Unable to open file {}: {error}", path.display()))
            })?;
            settings.arguments = arguments.iter().cloned().map(OsString::into_vec).collect();
            settings.command =
                job::spec::absolute(&job::current_directory()?, &path.to_string_lossy());
            Path::new(path)
                .file_name()
                .unwrap_or(path)
                .to_string_lossy()
                .into_owned()
        }
    };
    Ok(Payload {
        default_name,
        settings,
        ..Payload::default()
    })
}

/// `--export-file`, which names a file or an open file descriptor.
fn read_environment(given: &Given) -> Result<Vec<(OsString, OsString)>, Error> {
    let name = given.text()?;
    let path = name.parse::<u32>().map_or(name.to_owned(), |descriptor| {
        format!("/dev/fd/{descriptor}")
    });
    let read = std::fs::File::open(path).and_then(|file| read_limited(file, MAX_ENVIRONMENT_BYTES));
    let bytes =
        read.map_err(|error| Error::failure(format!("cannot read --export-file={name}: {error}")))?;
    if bytes.len() > MAX_ENVIRONMENT_BYTES {
        return Err(given.invalid(&format!(
            "the file is larger than {MAX_ENVIRONMENT_BYTES} bytes"
        )));
    }
    if !bytes.contains(&0) && bytes.contains(&b'\n') {
        output::warn(
            "--export-file: the file is read as one variable, including its line breaks; separate entries with NUL, as `env -0` does",
        );
    }
    let variable = |entry: &[u8]| {
        let mut parts = entry
            .splitn(2, |byte| *byte == b'=')
            .map(|part| OsStr::from_bytes(part).to_owned());
        parts.next().zip(parts.next()).ok_or_else(|| {
            given.invalid("expected a file of NAME=VALUE entries that are separated by NUL")
        })
    };
    bytes
        .split(|byte| *byte == 0)
        .filter(|entry| !entry.is_empty())
        .map(variable)
        .collect()
}

/// Waits until all jobs have finished, however long the schedulers are unavailable. Returns the
/// highest exit status.
async fn wait(site: &Site, submitted: &Submitted) -> Result<u8, Error> {
    let id = [JobId {
        number: submitted.number,
        ..JobId::default()
    }];
    // The last job of an array starts last, so few others are left after it.
    let mut unfinished: Vec<String> = submitted.jobs.last().cloned().into_iter().collect();
    loop {
        for name in &unfinished {
            watch(site, name).await?;
        }
        let found = jobs::find(site, &id).await?;
        unfinished = found
            .iter()
            .rev()
            .filter(|job| !State::of(job).has_ended())
            .map(|job| job.name.clone())
            .collect();
        if unfinished.is_empty() {
            // Such a job may have no output file that says why it failed.
            if let Some(job) = found
                .iter()
                .find(|job| job.error_code == ErrorCode::LaunchError)
            {
                let number = job.number;
                output::error(format!(
                    "job {number} could not start; `trainyard job show {number}` gives the reason"
                ));
            }
            let deleted = (found.len() < submitted.jobs.len()).then_some(1);
            return Ok(found
                .iter()
                .filter(|job| !job_id::is_later_component(job))
                .map(exit_status)
                .chain(deleted)
                .max()
                .unwrap_or(0));
        }
    }
}

/// Returns when the job has finished or was deleted.
async fn watch(site: &Site, name: &str) -> Result<(), Error> {
    let mut states = site.client.watch_job(name);
    loop {
        match states.message().await {
            Ok(Some(_)) => {}
            Ok(None) => return Ok(()),
            Err(status) if status.code() == Code::NotFound => return Ok(()),
            Err(status) if matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded) => {
                output::warn("no scheduler is available; still waiting");
                tokio::time::sleep(Duration::from_secs(1)).await;
                states = site.client.watch_job(name);
            }
            Err(status) => return Err(status.into()),
        }
    }
}

/// The script's exit status, or 1 if the job failed without one.
fn exit_status(job: &JobSummary) -> u8 {
    match State::of(job) {
        State::Completed => 0,
        _ => u8::try_from(job_state::exit_code(job).0)
            .unwrap_or(1)
            .max(1),
    }
}
