//! `trainyard-sampler`: reads the stacks and the state of a job's processes, for the agent beside
//! which it is installed.
//!
//! It is a separate program because it parses the memory of users' processes, which the agent must
//! not do as root, and because the agent stays small without py-spy. It changes nothing in a
//! process. See [`trainyard_shared::job::samples`] for its input and output.

mod bash;
mod blocked;
mod connections;
mod memory;
mod native;
mod objects;
mod process;
mod python;
mod waits;

use std::io::{self, Write};
use std::process::ExitCode;
use std::time::Duration;

use rustix::process::{Gid, Resource, Rlimit, Uid, setrlimit};
use rustix::thread::{self, CapabilitySet, CapabilitySets};
use trainyard_shared::job::samples::{Request, SAMPLER, Sample, Target};

use crate::connections::Connections;

/// Most bytes of memory, whatever sizes a process claims for its objects.
const MEMORY_MAX: u64 = 1 << 30;
/// For how long all threads that compute are followed together, and one of them.
const FOLLOWING_ALL: Duration = Duration::from_secs(1);
const FOLLOWING_ONE: Duration = Duration::from_millis(150);

fn main() -> ExitCode {
    let argument = std::env::args_os().nth(1).unwrap_or_default();
    let Ok(request) = serde_json::from_slice(argument.as_encoded_bytes()) else {
        eprintln!(
            "{SAMPLER} is started by trainyard-agent; to see the stacks of a job, run `trainyard job stacks`"
        );
        return ExitCode::from(2);
    };
    match run(&request) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn run(request: &Request) -> io::Result<()> {
    let limit = Some(MEMORY_MAX);
    // Fails only if the limit is lower already.
    let _ = setrlimit(
        Resource::Data,
        Rlimit {
            current: limit,
            maximum: limit,
        },
    );
    if let Some((uid, gid, groups)) = &request.user {
        become_user(*uid, *gid, groups)?;
    }
    for &pid in &request.shells {
        if let Some(signals) = bash::trapped_signals(pid) {
            writeln!(io::stdout(), "[{pid},{signals}]")?;
        }
    }
    let connections = Connections::read();
    let busy = request
        .targets
        .iter()
        .filter(|target| is_busy(target))
        .count();
    let following =
        FOLLOWING_ONE.min(FOLLOWING_ALL / u32::try_from(busy.max(1)).unwrap_or(u32::MAX));
    // Each line is written at once, so that a process that cannot be read in time loses only the
    // lines after it.
    for target in &request.targets {
        let line = serde_json::to_string(&sample(target, &connections, following))?;
        writeln!(io::stdout(), "{line}")?;
    }
    Ok(())
}

/// Keeps the one privilege of reading other processes, which containers and Yama require. The
/// program has one thread.
fn become_user(uid: u32, gid: u32, groups: &[u32]) -> io::Result<()> {
    let kept = thread::capabilities(None)?.permitted & CapabilitySet::SYS_PTRACE;
    let (uid, gid) = (Uid::from_raw(uid), Gid::from_raw(gid));
    let groups: Vec<Gid> = groups.iter().copied().map(Gid::from_raw).collect();
    thread::set_keep_capabilities(true)?;
    thread::set_thread_groups(&groups)?;
    thread::set_thread_res_gid(gid, gid, gid)?;
    thread::set_thread_res_uid(uid, uid, uid)?;
    let sets = CapabilitySets {
        effective: kept,
        permitted: kept,
        inheritable: CapabilitySet::empty(),
    };
    thread::set_capabilities(None, sets)?;
    Ok(thread::set_no_new_privs(true)?)
}

fn is_busy(target: &Target) -> bool {
    target.busy_threads.contains(&target.pid)
}

fn sample(target: &Target, connections: &Connections, following: Duration) -> Sample {
    let pid = target.pid;
    let spinning = waits::spinning(pid, &target.busy_threads);
    let computes = is_busy(target) && !spinning.contains_key(&pid);
    let following = if computes { following } else { Duration::ZERO };
    let (python, other_is_pausing, error) =
        match target.is_python.then(|| python::read(pid, following)) {
            Some(Ok((python, is_pausing))) => (Some(python), is_pausing, String::new()),
            Some(Err(error)) => (None, false, error),
            None => (None, false, String::new()),
        };
    let is_pausing = python
        .as_ref()
        .is_some_and(|python| python::is_pausing(&python.frames));
    let (transferred, sockets) = connections.of(pid);
    Sample {
        pid,
        python,
        error,
        spinning,
        sleep: waits::sleep(pid, pid, is_pausing),
        other_sleeps: if target.is_python {
            waits::other_sleeps(pid, other_is_pausing)
        } else {
            Default::default()
        },
        waits: blocked::threads(pid, connections),
        sockets,
        connections: transferred,
    }
}
