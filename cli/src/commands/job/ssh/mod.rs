//! `trainyard ssh-config`: lets ssh, scp, rsync and VS Code connect to a running job.
//!
//! The printed `ProxyCommand` is the hidden `trainyard ssh-proxy`. For each connection it starts
//! sshd in the job as `job exec` would, and connects it to ssh's pipes (`server.bash`). No port is
//! opened, and the schedulers decide who may connect.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clap::Args;
use trainyard_proto::v1::ExecStart;
use trainyard_shared::job::shell::quote;
use trainyard_shared::names::JobName;
use trainyard_shared::text::escape;

use super::exec::JobNodeArgs;
use super::shortcuts::own_jobs;
use super::wait::running;
use crate::args::job_name::{NameArg, find_anywhere};
use crate::args::{ExperimentArg, GlobalArgs, defaults};
use crate::context::Context;
use crate::error::Error;
use crate::output::console::{Console, warn};
use crate::remote_exec::{self, ExecTarget, StreamArgs};
use crate::wait::interruptible;

#[derive(Debug, Args)]
#[command(after_help = "The job needs sshd: \
        the package openssh-server on the node, or in the image if the job has a container.")]
pub(crate) struct ConfigArgs {
    #[command(flatten)]
    experiment: ExperimentArg,
    /// Names of jobs; the command waits until they are running [default: your running jobs]
    #[arg(short, long = "name", short_alias = 'j', alias = "job", value_name = "JOB", num_args = 1..)]
    names: Vec<String>,
    #[command(flatten)]
    part: JobNodeArgs,
    /// Private key to log in with; FILE.pub must exist [default: a key that is created next to the
    /// client configuration]
    #[arg(short, long, value_name = "FILE")]
    identity_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct ProxyArgs {
    #[command(flatten)]
    name: NameArg,
    #[command(flatten)]
    part: JobNodeArgs,
    /// The only public key that may log in
    #[arg(long, value_name = "KEY")]
    public_key: String,
}

/// The key with which ssh logs in.
struct Identity {
    file: PathBuf,
    /// Type and data, without the comment.
    public_key: String,
}

/// `trainyard ssh-config`.
pub(crate) async fn config(context: &Context, args: &ConfigArgs) -> Result<u8, Error> {
    let api = context.api()?;
    let mut jobs = Vec::new();
    for name in &args.names {
        let job = find_anywhere(context, &args.experiment, name).await?;
        // A name that was used again has a number in the job's record.
        let is_reused = job.id().starts_with(&format!("{name}-"));
        jobs.push((job, is_reused.then_some(name.as_str())));
    }
    if jobs.is_empty() {
        let query = own_jobs(context, &args.experiment, "state = running").await?;
        let found = api.query_jobs_checked(&query).await?.jobs;
        jobs.extend(
            found
                .iter()
                .filter_map(|job| Some((job.name.parse::<JobName>().ok()?, None))),
        );
    }
    let identity = identity(args.identity_file.as_deref())?;
    let program = std::env::current_exe()
        .map_err(|error| Error::failure(format!("cannot find this program's path: {error}")))?;
    let mut text = String::new();
    for (job, alias) in &jobs {
        let login = async {
            running::wait(&api, job, &mut Console::standard()).await?;
            let start = server(job, &args.part, "check", &identity.public_key);
            remote_exec::output(&api, start).await
        };
        match interruptible(login).await {
            Ok(login) => {
                let proxy = proxy_words(&program, context.global(), job, &args.part, &identity);
                text.push_str(&entry(
                    (job, *alias),
                    &args.part,
                    login.trim(),
                    &identity.file,
                    &proxy,
                )?);
            }
            Err(Error::Interrupted) => return Err(Error::Interrupted),
            Err(error) if args.names.is_empty() => warn(&[format!("{job} is skipped: {error}")]),
            Err(error) => return Err(error),
        }
    }
    if text.is_empty() {
        return Err(Error::failure(
            "you have no running job to connect to; start one with `trainyard run --detach -- sleep 4h`",
        ));
    }
    context
        .output()
        .text_or_value(&text, &serde_json::json!({"config": text}))?;
    Ok(0)
}

/// `trainyard ssh-proxy`.
pub(crate) async fn proxy(context: &Context, args: &ProxyArgs) -> Result<u8, Error> {
    let job = args.name.find_single(context).await?;
    let api = context.api()?;
    if args.part.wait {
        running::wait(&api, &job, &mut Console::standard()).await?;
    }
    let start = server(&job, &args.part, "serve", &args.public_key);
    let streams = StreamArgs {
        interactive: true,
        tty: false,
    };
    remote_exec::run(&api, ExecTarget::Job, start, streams).await
}

fn server(job: &JobName, part: &JobNodeArgs, mode: &str, public_key: &str) -> ExecStart {
    let script = include_str!("server.bash");
    let words = ["/bin/bash", "-c", script, "ssh-config", mode, public_key];
    ExecStart {
        job: job.to_string(),
        node: part.node.clone().unwrap_or_default(),
        rank: part.rank,
        command: words.map(str::to_owned).to_vec(),
        ..ExecStart::default()
    }
}

/// The given key, or else the default key, which is created on first use.
fn identity(given: Option<&Path>) -> Result<Identity, Error> {
    let default = defaults::path().map(|path| path.with_file_name("ssh_key"));
    let file = absolute(given.or(default.as_deref()).ok_or_else(|| {
        Error::usage(
            "there is no configuration directory for an SSH key; pass `--identity-file FILE`",
        )
    })?);
    let failed = |what: String| {
        let file = file.display();
        Error::failure(format!(
            "cannot use the SSH key {file}: {what}; pass another key with `--identity-file FILE`"
        ))
    };
    if given.is_none() && !file.exists() {
        create_key(&file).map_err(|error| failed(format!("ssh-keygen: {error}")))?;
    }
    let mut public = file.clone().into_os_string();
    public.push(".pub");
    let text = crate::input::read_text(Path::new(&public))
        .map_err(|error| failed(format!("{}: {error}", public.display())))?;
    match text.split_whitespace().collect::<Vec<_>>()[..] {
        [kind, data, ..] if data.starts_with("AAAA") => Ok(Identity {
            public_key: format!("{kind} {data}"),
            file,
        }),
        _ => Err(failed(format!("{} is not a public key", public.display()))),
    }
}

fn create_key(file: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(file.parent().unwrap_or(file))?;
    let output = Command::new("ssh-keygen")
        .args(["-q", "-t", "ed25519", "-N", "", "-C", "trainyard", "-f"])
        .arg(file)
        .stdin(Stdio::null())
        .output()?;
    let message = String::from_utf8_lossy(&output.stderr);
    if output.status.success() {
        Ok(())
    } else {
        Err(std::io::Error::other(message.trim().to_owned()))
    }
}

fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// The proxy's command line. It repeats this command's settings, because an editor may start ssh
/// with another environment.
fn proxy_words(
    program: &Path,
    global: &GlobalArgs,
    job: &JobName,
    part: &JobNodeArgs,
    identity: &Identity,
) -> Vec<String> {
    let path = |path: &PathBuf| absolute(path).display().to_string();
    let flags = [
        ("name", Some(job.to_string())),
        ("node", part.node.clone()),
        ("rank", part.rank.map(|rank| rank.to_string())),
        ("config", global.config.as_ref().map(path)),
        ("tls-dir", global.tls_dir.as_ref().map(path)),
        (
            "server",
            Some(global.servers.join(",")).filter(|it| !it.is_empty()),
        ),
        ("public-key", Some(identity.public_key.clone())),
    ];
    let mut words = vec![program.display().to_string(), "ssh-proxy".to_owned()];
    words.extend(part.wait.then(|| "--wait".to_owned()));
    let flags = flags.into_iter();
    words.extend(flags.filter_map(|(flag, value)| Some(format!("--{flag}={}", value?))));
    words
}

/// One `Host` entry of ssh_config(5).
fn entry(
    (job, alias): (&JobName, Option<&str>),
    part: &JobNodeArgs,
    login: &str,
    key: &Path,
    proxy: &[String],
) -> Result<String, Error> {
    // The job chose this text, and it must not add options to the user's configuration.
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-@".contains(c);
    if login.is_empty() || !login.chars().all(is_plain) {
        return Err(Error::failure(format!(
            "{job} runs as an account whose name ssh cannot use; use `trainyard job shell`"
        )));
    }
    let suffix = match (&part.node, part.rank) {
        (Some(node), _) => format!("-{}", node.trim_start_matches("nodes/")),
        (None, Some(rank)) => format!("-rank{rank}"),
        (None, None) => String::new(),
    };
    let host = format!("{}{suffix}", job.id());
    let alias = alias.map_or_else(String::new, |alias| format!("{alias}{suffix} "));
    let (experiment, workspace) = (job.experiment(), job.workspace());
    let proxy: Vec<String> = proxy.iter().map(|word| quote(word)).collect();
    let key = key.display().to_string().replace('\\', r"\\");
    // Each connection has a new host key. The schedulers' certificates prove where the connection
    // ends.
    let lines = [
        format!(
            "Host {alias}{host} {host}.{}.{}",
            experiment.id(),
            workspace.id()
        ),
        format!("  User {login}"),
        format!("  ProxyCommand {}", proxy.join(" ")),
        format!("  IdentityFile \"{}\"", key.replace('"', "\\\"")),
        "  IdentitiesOnly yes".to_owned(),
        "  StrictHostKeyChecking no".to_owned(),
        "  UserKnownHostsFile /dev/null".to_owned(),
        "  LogLevel ERROR".to_owned(),
    ];
    let lines = lines.map(|line| escape::line(&line).replace('%', "%%") + "\n");
    Ok(format!("\n{}", lines.concat()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_quotes_paths_and_takes_only_a_name_from_the_job() {
        let job: JobName = "workspaces/w/experiments/e/jobs/j".parse().unwrap();
        let part = JobNodeArgs {
            node: None,
            rank: Some(2),
            wait: false,
        };
        let proxy = ["/my 100%/trainyard".to_owned(), "ssh-proxy".to_owned()];
        let entry = |login| {
            entry(
                (&job, Some("i")),
                &part,
                login,
                Path::new("/my keys/k"),
                &proxy,
            )
        };
        let expected = "\nHost i-rank2 j-rank2 j-rank2.e.w\n  User ann\n  ProxyCommand '/my 100%%/trainyard' ssh-proxy\n  IdentityFile \"/my keys/k\"\n";
        assert!(entry("ann").unwrap().starts_with(expected));
        assert!(entry("ann\n  ForwardAgent yes").is_err());
    }
}
