//! `trainyard-run`: the program with which a process of a job runs a command on one of the job's
//! nodes.
//!
//! ```text
//! trainyard-run HOST COMMAND...     on the node of this address or name
//! trainyard-run --all COMMAND...    on all nodes of the job at once
//! ```
//!
//! As with ssh, the arguments are joined and interpreted by bash on the target node. MPI launchers
//! rely on that, and ssh options before the command are ignored for their sake. Output is streamed
//! back. The exit status is the command's, or 255 if it did not run. A command on a single node
//! reads this program's stdin, unless `-n` is given. Stopping this program stops the command. If an
//! agent restarts, this program waits for it.
//!
//! Runs as a process of the job, so it must never need more than the socket that it is given.

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use trainyard_proto::v1::{CallRequest, RunTaskRequest, TaskEvent, TaskExit, task_event::Kind};

use super::socket::NOT_RUN;
use super::stdin::Stdin;
use crate::process::shim::CALL_NAME;
use trainyard_runtime::rpc::frame::{self, shorten};

/// Options of ssh that take a value.
const WITH_VALUE: &str = "BbcDEeFIiJLlmOopQRSWw";
/// Longest wait for the first connection to the agent. The job may have finished on this node.
const FIRST_ANSWER_MAX: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(200);
const USAGE: &str = "usage: trainyard-run HOST COMMAND... | trainyard-run --all COMMAND...";

/// Entry point of the hidden subcommand: `call SOCKET CALLED-AS ARGUMENTS...`.
pub fn main(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    // A graceful stop knows it by this, however the program was started.
    if let Ok(name) = std::ffi::CString::new(CALL_NAME) {
        let _ = nix::sys::prctl::set_name(&name);
    }
    let words: Option<Vec<String>> = arguments.map(|word| word.into_string().ok()).collect();
    let Some([socket, called_as, words @ ..]) = words.as_deref() else {
        return refuse(USAGE);
    };
    let of_job = |name: &str| std::env::var(name).unwrap_or_default();
    let (nodes, names) = (of_job("AZ_BATCH_HOST_LIST"), of_job("TRAINYARD_NODES"));
    let parsed = read(words, &nodes);
    let input = parsed.as_ref().is_some_and(|call| call.input) && Stdin::is_there();
    if called_as.ends_with("/ssh") {
        let known = nodes.split(',').chain(names.split(','));
        let of_the_job = |host: &String| known.clone().any(|node| node == host);
        if !parsed
            .as_ref()
            .is_some_and(|call| call.hosts.iter().all(of_the_job))
        {
            return real_ssh(Path::new(called_as), words);
        }
    }
    let Some(Call { hosts, command, .. }) = parsed else {
        return refuse(USAGE);
    };
    let socket = PathBuf::from(socket);
    let codes: Vec<i32> = std::thread::scope(|scope| {
        let calls: Vec<_> = hosts
            .iter()
            .map(|host| scope.spawn(|| run(&socket, host, &command, input)))
            .collect();
        calls
            .into_iter()
            .map(|call| call.join().unwrap_or(NOT_RUN))
            .collect()
    });
    let first_failure = codes.into_iter().find(|code| *code != 0).unwrap_or(0);
    ExitCode::from(u8::try_from(first_failure).unwrap_or(u8::MAX))
}

fn refuse(message: &str) -> ExitCode {
    eprintln!("trainyard-run: {message}");
    ExitCode::from(u8::MAX)
}

/// Becomes the host's own ssh, for whatever does not concern a node of the job.
fn real_ssh(called_as: &Path, words: &[String]) -> ExitCode {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let own = called_as.parent();
    let found = std::env::split_paths(&path)
        .filter(|directory| Some(directory.as_path()) != own)
        .map(|directory| directory.join("ssh"))
        .find(|program| program.is_file());
    match found {
        Some(program) => {
            let error = std::process::Command::new(&program).args(words).exec();
            refuse(&format!("{}: {error}", program.display()))
        }
        None => refuse("ssh is not installed here, so only the nodes of this job can be reached"),
    }
}

/// What a command line asks for.
#[derive(Debug, PartialEq, Eq)]
struct Call {
    hosts: Vec<String>,
    command: String,
    /// Whether the command gets the stdin: not that for all nodes, nor after ssh's `-n`.
    input: bool,
}

/// Parses a command line; `None`: it is invalid. As with ssh, options may also follow the host.
fn read(words: &[String], all: &str) -> Option<Call> {
    let mut words = words.iter();
    let mut hosts: Option<Vec<String>> = None;
    let mut input = true;
    loop {
        let word = words.next()?;
        match (word.strip_prefix('-'), &hosts) {
            (Some("-all"), None) => {
                hosts = Some(all.split(',').map(str::to_owned).collect());
                input = false;
            }
            (Some(option), _) => {
                // One word may have several options, up to the first that takes a value.
                let mut letters = option.chars();
                let flags: String = letters
                    .by_ref()
                    .take_while(|letter| !WITH_VALUE.contains(*letter))
                    .collect();
                input &= !flags.contains('n');
                if flags.len() < option.len() && letters.next().is_none() {
                    words.next()?;
                }
            }
            // ssh's USER@HOST: the user is the job's anyway.
            (None, None) => hosts = Some(vec![word.rsplit('@').next().unwrap_or(word).to_owned()]),
            (None, Some(_)) => {
                let command: Vec<&str> = std::iter::once(word)
                    .chain(words)
                    .map(String::as_str)
                    .collect();
                return hosts.map(|hosts| Call {
                    hosts,
                    command: command.join(" "),
                    input,
                });
            }
        }
    }
}

/// Runs the command on one node and returns its exit status.
fn run(socket: &Path, host: &str, command: &str, input: bool) -> i32 {
    let mut request = CallRequest {
        host: host.to_owned(),
        run: Some(RunTaskRequest {
            id: format!("{}-{:x}", std::process::id(), fastrand::u64(..)),
            command: command.to_owned(),
            input,
            ..RunTaskRequest::default()
        }),
        ..CallRequest::default()
    };
    let began = Instant::now();
    let mut answered = false;
    let mut stdin = None;
    loop {
        match follow(socket, &mut request, &mut stdin, &mut answered) {
            Ok(exit) => {
                if !exit.message.is_empty() {
                    eprintln!("trainyard-run: {host}: {}", exit.message);
                }
                return exit.exit_code;
            }
            Err(Broken::Output) => return NOT_RUN,
            Err(Broken::Agent(error)) if !answered && began.elapsed() > FIRST_ANSWER_MAX => {
                eprintln!(
                    "trainyard-run: this node's agent is not responding at {}: {error}; commands can be sent only while the job is \
                     being prepared or running",
                    socket.display()
                );
                return NOT_RUN;
            }
            // The agent restarts; the command runs on meanwhile.
            Err(Broken::Agent(_)) => std::thread::sleep(PAUSE),
        }
    }
}

enum Broken {
    Agent(io::Error),
    Output,
}

fn follow(
    socket: &Path,
    request: &mut CallRequest,
    stdin: &mut Option<Arc<Stdin>>,
    answered: &mut bool,
) -> Result<TaskExit, Broken> {
    let (short, _directory) = shorten(socket).map_err(Broken::Agent)?;
    let mut agent = UnixStream::connect(short).map_err(Broken::Agent)?;
    agent
        .write_all(&frame::encode(request))
        .map_err(Broken::Agent)?;
    *answered = true;
    if request.run.as_ref().is_some_and(|run| run.input) {
        let stdin = stdin.get_or_insert_with(Stdin::start);
        stdin.send_to(&agent).map_err(Broken::Agent)?;
    }
    loop {
        let event: TaskEvent = frame::receive_blocking(&mut agent).map_err(Broken::Agent)?;
        let run = request.run.get_or_insert_default();
        let written = match event.kind {
            Some(Kind::Stdout(bytes)) => {
                run.stdout_offset += bytes.len() as u64;
                write(&mut io::stdout().lock(), &bytes)
            }
            Some(Kind::Stderr(bytes)) => {
                run.stderr_offset += bytes.len() as u64;
                write(&mut io::stderr().lock(), &bytes)
            }
            Some(Kind::Exit(exit)) => return Ok(exit),
            Some(Kind::Warning(text)) => {
                let line = format!("trainyard-run: warning: {text}\n");
                write(&mut io::stderr().lock(), line.as_bytes())
            }
            Some(Kind::InputOffset(offset)) => {
                stdin.iter().for_each(|stdin| stdin.confirm(offset));
                Ok(())
            }
            None => Ok(()),
        };
        written.map_err(|_| Broken::Output)?;
    }
}

fn write(to: &mut impl Write, bytes: &[u8]) -> io::Result<()> {
    to.write_all(bytes)?;
    to.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_lines_are_read_as_ssh_reads_them() {
        let parsed = |line: &str| {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            read(&words, "10.0.0.4,10.0.0.5")
        };
        let call = |hosts: &[&str], command: &str, input| {
            let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
            let command = command.to_owned();
            Some(Call {
                hosts,
                command,
                input,
            })
        };
        let one = |host: &str, command: &str| call(&[host], command, true);
        assert_eq!(parsed("n-2 hostname -f"), one("n-2", "hostname -f"));
        assert_eq!(
            parsed("-x 10.0.0.5 proxy --id 1"),
            one("10.0.0.5", "proxy --id 1")
        );
        assert_eq!(
            parsed("-q -o BatchMode=yes -p 23 me@h true"),
            one("h", "true")
        );
        assert_eq!(
            parsed("--all nvidia-smi -L"),
            call(&["10.0.0.4", "10.0.0.5"], "nvidia-smi -L", false)
        );
        assert_eq!(parsed("-o A=b h -p 22 -T echo -n x"), one("h", "echo -n x"));
        for line in ["-o A=b -n h x", "-qn h x", "-p22 h -nT x"] {
            assert_eq!(parsed(line), call(&["h"], "x", false), "{line}");
        }
        // The value of an option is none.
        assert_eq!(parsed("-onone=n h x"), one("h", "x"));
        assert_eq!(parsed("n-2"), None);
        assert_eq!(parsed("-o"), None);
    }
}
