//! `salloc`: allocates nodes, and runs a command on this host with the job's variables. The job
//! ends with the command.

use std::cell::Cell;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::os::unix::process::ExitStatusExt;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use trainyard_proto::v1::SlurmSettings;
use trainyard_runtime::client::step_socket::STEP_SOCKET_VARIABLE;

use crate::allocation::{Allocation, Remarks, immediate};
use crate::error::Error;
use crate::getopt::{Command, Given, Opt, Parsed};
use crate::job::{self, Component, JobOptions, Payload};
use crate::signals::Signals;
use crate::site::Site;
use crate::{container, heterogeneous, output, values};

#[rustfmt::skip]
const OPTIONS: &[Opt] = &[
    Opt::optional("immediate", "SECONDS").short('I').env(&["IMMEDIATE"]).works("Give up if the job has not started after this time; default 1"),
    // Without this option, `salloc` only prints a message.
    Opt::optional("kill-command", "SIGNAL").short('K').env(&["KILL_CMD"]).works("Signal the command if the job ends first; default TERM, or HUP for a shell"),
    // Start steps with `srun --jobid`.
    Opt::flag("no-shell").works("Exit once the job has its nodes, and keep them until scancel or the time limit"),
    // `salloc` never rings the terminal's bell.
    Opt::flag("no-bell").no_effect(),
    Opt::flag("bell").warns("start the command with printf '\\a'"),
];

const COMMAND: Command = Command {
    usage: "salloc [OPTIONS] [: OPTIONS]... [COMMAND [ARGUMENTS]]",
    about: "Allocates nodes, runs the command or a shell on this host, and releases the nodes when it exits. Use srun to reach them.",
    options: &[OPTIONS, job::OPTIONS, container::OPTIONS],
    permute: false,
};

pub(crate) async fn run(args: Vec<OsString>) -> Result<u8, Error> {
    let parts = heterogeneous::parse(&COMMAND, args, false)?;
    let variables = COMMAND.read_variables("SALLOC_", |name| std::env::var_os(name))?;
    let (
        Component {
            mut options,
            container,
        },
        others,
    ) = heterogeneous::components(&[], &variables, &parts)?;
    let layers = || [&variables].into_iter().chain(&parts);
    let parsed = Parsed {
        options: layers().flat_map(|layer| layer.options.clone()).collect(),
        words: layers().flat_map(|layer| layer.words.clone()).collect(),
        ..Parsed::default()
    };
    let (words, default_signal) = if parsed.words.is_empty() {
        (
            vec![
                std::env::var_os("SHELL")
                    .filter(|shell| !shell.is_empty())
                    .unwrap_or("/bin/sh".into()),
            ],
            Signal::SIGHUP,
        )
    } else {
        (parsed.words.clone(), Signal::SIGTERM)
    };
    let signal = |given: &Given| {
        given
            .value
            .as_ref()
            .map_or(Ok(default_signal), |_| given.parse(parse_signal))
    };
    let on_revoke = parsed.last("kill-command").map(signal).transpose()?;
    let mut payload = Payload {
        default_name: "interactive".to_owned(),
        settings: SlurmSettings {
            allocation: true,
            command: words[0].display().to_string(),
            container,
            ..SlurmSettings::default()
        },
        others,
        ..Payload::default()
    };
    let is_detached = parsed.has("no-shell");
    if is_detached {
        if !parsed.words.is_empty() {
            output::warn("the command is ignored: with --no-shell, start it with srun --jobid");
        }
        detach(&mut options, &mut payload);
    }
    let (site, mut signals) = (Site::connect()?, Signals::listen()?);
    let remarks = if options.quiet {
        Remarks::None
    } else {
        Remarks::OfSalloc
    };
    let mut allocation = Allocation::request(
        &site,
        &options,
        payload,
        immediate(&parsed)?,
        remarks,
        &mut signals,
    )
    .await?;
    let number = allocation.job().number;
    let note = |what: &str| {
        if !options.quiet {
            output::note(format!("{what} job allocation {number}"));
        }
    };
    if is_detached {
        note("Granted");
        return Ok(0);
    }
    let result = match allocation.variables().await {
        Ok(variables) => {
            note("Granted");
            let mut command = tokio::process::Command::new(&words[0]);
            for (name, _) in
                std::env::vars_os().filter(|(name, _)| describes_outer_job(&name.to_string_lossy()))
            {
                command.env_remove(name);
            }
            command.args(&words[1..]).envs(variables);
            if let Some(directory) = &options.directory {
                command.current_dir(directory);
            }
            let child = Cell::new(None);
            let work = supervise(command, &child, &mut signals);
            allocation
                .keep_during(work, || send(&child, on_revoke))
                .await
        }
        Err(error) => Err(error),
    };
    note("Relinquishing");
    allocation.finish(&result, &mut signals).await;
    result
}

/// An allocation ends without its client, so an idle script holds the nodes of `--no-shell`.
fn detach(options: &mut JobOptions, payload: &mut Payload) {
    "no-shell".clone_into(&mut payload.default_name);
    payload.settings = SlurmSettings {
        script: b"#!/bin/sh\nexec sleep 2147483647\n".to_vec(),
        container: payload.settings.container.take(),
        ..SlurmSettings::default()
    };
    options.output = Some("/dev/null".to_owned());
    // The nodes need not have the caller's directory.
    options.directory = Some("/".to_owned());
    options.no_requeue = true;
}

/// When `salloc` runs in a job or in another `salloc`, that job's variables would become defaults
/// of `srun`.
fn describes_outer_job(name: &str) -> bool {
    let is_in_job = std::env::var_os("SLURM_JOB_ID").is_some();
    name == STEP_SOCKET_VARIABLE
        || (is_in_job && (name.starts_with("SLURM_") || name.starts_with("SLURMD_")))
}

fn parse_signal(text: &str) -> Result<Signal, String> {
    values::signal(text)?
        .parse()
        .map_err(|_| "expected the name or number of a signal".to_owned())
}

fn send(child: &Cell<Option<Pid>>, signal: Option<Signal>) {
    if let Some((child, signal)) = child.get().zip(signal) {
        // It may have exited.
        let _ = kill(child, signal);
    }
}

/// Runs the command and returns its exit status. `pid` has its process ID until then.
async fn supervise(
    mut command: tokio::process::Command,
    pid: &Cell<Option<Pid>>,
    signals: &mut Signals,
) -> Result<u8, Error> {
    let mut child = command.spawn().map_err(|error| {
        let program = command.as_std().get_program().display();
        let is_missing = error.kind() == ErrorKind::NotFound;
        let exit_status = if is_missing { 127 } else { 126 };
        Error::new(format!("cannot run {program}: {error}"), exit_status)
    })?;
    pid.set(
        child
            .id()
            .and_then(|id| id.try_into().ok())
            .map(Pid::from_raw),
    );
    let status = loop {
        tokio::select! {
            status = child.wait() => break status,
            signal = signals.next() => match signal {
                // The terminal sends these to the command as well.
                Signal::SIGINT | Signal::SIGQUIT | Signal::SIGWINCH => {}
                signal => send(pid, Some(signal)),
            },
        }
    };
    pid.set(None);
    let status =
        status.map_err(|error| Error::failure(format!("cannot wait for the command: {error}")))?;
    let code = status.code().or(status.signal().map(|signal| 128 + signal));
    Ok(code
        .and_then(|code| code.try_into().ok())
        .unwrap_or(u8::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_have_names_or_numbers() {
        assert_eq!(
            (parse_signal("usr1"), parse_signal("9")),
            (Ok(Signal::SIGUSR1), Ok(Signal::SIGKILL))
        );
        assert!(parse_signal("soon").is_err());
    }
}
