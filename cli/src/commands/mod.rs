//! The commands, one module for each noun, and the top level of the command line grammar. Each
//! noun's module defines its verbs and flags; flags that several nouns share are in
//! [`crate::args`].
//!
//! Some modules are not nouns: `goodput`, `impact`, `join_token` and `top` each serve two nouns,
//! `quota` and `usage_history` have verbs of `usage`, and `scheduler_addresses` runs after every
//! command.

mod audit;
mod backup;
mod cert;
mod cluster;
mod completion;
mod config;
mod dev;
mod events;
mod experiment;
mod experiment_summary;
mod file;
mod file_server;
mod goodput;
mod group;
mod impact;
pub(crate) mod job;
mod join_token;
mod login;
mod member;
mod node;
mod node_class;
mod notification;
mod pause;
mod private;
mod quota;
mod run;
mod scheduler_addresses;
mod site;
mod status;
mod support_bundle;
mod token;
mod top;
mod trusted_host;
mod usage;
mod usage_history;
mod user;
mod workspace;

use std::io::IsTerminal as _;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use trainyard_runtime::daemon::man_pages::{COMMANDS, ManualArgs};

use crate::args::{Format, GlobalArgs, bare_names, defaults};
use crate::context::Context;
use crate::error::Error;
use crate::help;

/// Train models on GPU machines that you own.
#[derive(Debug, Parser)]
#[command(
    name = "trainyard",
    version = env!("TRAINYARD_VERSION"),
    subcommand_required = true,
    arg_required_else_help = true,
    after_help = "Exit status: 0 success, 1 failure, 2 usage error. `run`, `job wait` and `job create --follow` exit with the job's exit \
        code.\nNames work with or without -n: trainyard job show train\nFor the options of a command: trainyard COMMAND --help"
)]
pub(crate) struct Arguments {
    #[command(flatten)]
    pub(crate) global: GlobalArgs,
    #[command(subcommand)]
    pub(crate) noun: Noun,
}

impl Arguments {
    /// Parses a command line. Unlike clap alone, this reads `run -it` as two flags.
    pub(crate) fn from_words(words: Vec<std::ffi::OsString>) -> Result<Self, clap::Error> {
        if let Some((spelled, words_after)) = run::short_flags::spelled_out(&words) {
            let parsed = Self::parse_words(spelled)?;
            if matches!(&parsed.noun, Noun::Run(args) if args.command.len() <= words_after) {
                return Ok(parsed);
            }
        }
        Self::parse_words(words)
    }

    /// Parses a command line in which a name may stand without `-n`.
    fn parse_words(words: Vec<std::ffi::OsString>) -> Result<Self, clap::Error> {
        let (mut grammar, line) = bare_names::expand(Self::command(), words.clone());
        let mut matches = grammar.try_get_matches_from_mut(line).map_err(|error| {
            // Only a command line that ends in a message pays for the layout of the help.
            let (mut grammar, line) =
                bare_names::expand(help::for_terminal(Self::command()), words);
            if error.kind() == clap::error::ErrorKind::MissingSubcommand {
                // clap shows the help only if there is no argument, and counts TRAINYARD_CONFIG as
                // one.
                grammar = grammar.mut_args(|arg| arg.env(None));
            }
            grammar.try_get_matches_from(line).err().unwrap_or(error)
        })?;
        Self::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut grammar))
    }
}

/// What the command is about.
#[derive(Debug, Subcommand)]
pub(crate) enum Noun {
    /// Run a command as a job on a cluster and stream its output
    Run(Box<run::RunArgs>),
    /// List your queued and running jobs
    Ps(job::shortcuts::PsArgs),
    /// Print the logs of a job, by default of your latest job
    #[command(mut_arg("name", |name| name.required(false).default_value("").hide_default_value(true)))]
    Logs(job::logs::LogsArgs),
    /// Cancel jobs by name, or your jobs that match a filter
    #[command(aliases = ["stop", "kill"])]
    #[command(mut_arg("filter", |arg| arg.help(job::shortcuts::CANCEL_FILTER_HELP)))]
    Cancel(job::terminate::TerminateArgs),
    /// Print an entry for ~/.ssh/config that connects ssh, rsync and VS Code to a running job
    SshConfig(job::ssh::ConfigArgs),
    /// Connect stdin and stdout to an SSH server in a job; the ProxyCommand of ssh-config
    #[command(hide = true)]
    SshProxy(job::ssh::ProxyArgs),
    /// Manage workspaces, which contain clusters, file servers and experiments
    #[command(subcommand)]
    Workspace(workspace::Command),
    /// Manage clusters, the groups of nodes that run jobs
    #[command(subcommand)]
    Cluster(cluster::Command),
    /// Upload, download, list and delete files on a workspace's storage
    #[command(subcommand)]
    File(file::Command),
    /// Manage NFS file servers, which store the input and output of jobs
    #[command(subcommand)]
    FileServer(file_server::Command),
    /// Manage experiments, which group related jobs
    #[command(subcommand)]
    Experiment(experiment::Command),
    /// Submit, list, inspect, retry and cancel jobs, and read their logs
    #[command(subcommand)]
    Job(job::Command),
    /// Print or follow the changes to resources
    Events(events::EventsArgs),
    /// Get notified of jobs and nodes by email, Slack or webhook
    #[command(subcommand)]
    Notification(notification::Command),
    /// Show the health of the site: its problems, most severe first, and how to fix them
    Status(status::StatusArgs),
    /// Suspend starts and automatic stops on the whole site, for planned work
    Pause(pause::PauseArgs),
    /// End the pause of the site. After a restore, also stop the jobs that the backup does not know
    Resume,
    /// Manage nodes, the hosts that run jobs: list, drain, reserve, add and delete them
    #[command(subcommand)]
    Node(node::Command),
    /// Manage node classes, which are names for kinds of node hardware
    #[command(subcommand)]
    NodeClass(node_class::Command),
    /// Show resource usage and accounting reports, and set quotas
    #[command(subcommand)]
    Usage(usage::Command),
    /// Sign in with an invitation or single sign-on, and store the credentials on this computer
    Login(login::LoginArgs),
    /// Revoke and remove the credentials that `login` stored
    Logout,
    /// Manage users and their roles (permissions)
    #[command(subcommand)]
    User(user::Command),
    /// Grant roles to Unix groups and to groups of the OpenID provider
    #[command(subcommand)]
    Group(group::Command),
    /// Manage the hosts on which users are identified by their uid, such as login nodes
    #[command(subcommand)]
    TrustedHost(trusted_host::Command),
    /// Manage API tokens, which authenticate a user without a certificate
    #[command(subcommand)]
    Token(token::Command),
    /// Make workspaces, clusters, file servers, roles, quotas and policies match a site file
    Apply(site::ApplyArgs),
    /// Print the site's settings as a site file for `trainyard apply`
    Export,
    /// Print the audit trail: who requested each change, from where, and with what result
    Audit(audit::AuditArgs),
    /// Manage the schedulers: list, add, remove and replace them
    #[command(subcommand)]
    Member(member::Command),
    /// Manage the TLS certificates of schedulers, nodes and clients
    #[command(subcommand)]
    Cert(cert::Command),
    /// Back up the state of the schedulers
    #[command(subcommand)]
    Backup(backup::Command),
    /// Write diagnostics of the site and this host to one file, without secrets, for a support
    /// request
    SupportBundle(support_bundle::SupportArgs),
    /// Set this client's default workspace, experiment and cluster
    #[command(subcommand)]
    Config(config::Command),
    /// Print a shell completion script
    Completion(completion::Command),
    /// Print resource names for the completion scripts
    #[command(hide = true)]
    CompleteNames(completion::names::Command),
    /// Run schedulers and agents on this machine, for testing and evaluation
    Dev(dev::Command),
    /// Run a site of your own inside a Slurm allocation, without root
    Private(private::Command),
    /// Write the man pages and completion scripts, for packaging
    #[command(hide = true)]
    Manual(ManualArgs),
}

/// Runs the command and returns its exit status.
pub(crate) async fn execute(arguments: Arguments) -> Result<u8, Error> {
    defaults::begin(&arguments.global);
    if arguments.global.output == Format::Table && std::io::stdout().is_terminal() {
        crate::output::text::use_local_times();
    }
    let context = Context::new(arguments.global);
    // Tab completion must not wait for a certificate renewal.
    let completes = matches!(arguments.noun, Noun::CompleteNames(_));
    let result = dispatch(&context, arguments.noun).await;
    if !completes {
        cert::renew_if_due(&context).await;
        scheduler_addresses::learn(&context);
        login::warn_of_expiry(&context);
        private::explain_outage(&context, &result).await;
    }
    result
}

async fn dispatch(context: &Context, noun: Noun) -> Result<u8, Error> {
    match noun {
        Noun::Run(args) => run::run(context, &args).await,
        Noun::Ps(args) => job::shortcuts::ps(context, args).await,
        Noun::Logs(args) => job::shortcuts::logs(context, args).await,
        Noun::Cancel(args) => job::shortcuts::cancel(context, args).await,
        Noun::SshConfig(args) => job::ssh::config(context, &args).await,
        Noun::SshProxy(args) => job::ssh::proxy(context, &args).await,
        Noun::Config(command) => config::run(context, command).await,
        Noun::Workspace(command) => workspace::run(context, command).await,
        Noun::Cluster(command) => cluster::run(context, command).await,
        Noun::File(command) => file::run(context, command).await,
        Noun::FileServer(command) => file_server::run(context, command).await,
        Noun::Experiment(command) => experiment::run(context, command).await,
        Noun::Job(command) => job::run(context, command).await,
        Noun::Events(args) => events::run(context, &args).await,
        Noun::Notification(command) => notification::run(context, command).await,
        Noun::Status(args) => status::run(context, &args).await,
        Noun::Pause(args) => pause::pause(context, args).await,
        Noun::Resume => pause::resume(context).await,
        Noun::SupportBundle(args) => support_bundle::run(context, &args).await,
        Noun::Node(command) => node::run(context, command).await,
        Noun::NodeClass(command) => node_class::run(context, command).await,
        Noun::Usage(command) => usage::run(context, command).await,
        Noun::Login(args) => login::login(context, args).await,
        Noun::Logout => login::logout(context).await,
        Noun::User(command) => user::run(context, command).await,
        Noun::Group(command) => group::run(context, command).await,
        Noun::TrustedHost(command) => trusted_host::run(context, command).await,
        Noun::Token(command) => token::run(context, command).await,
        Noun::Apply(args) => site::apply(context, &args).await,
        Noun::Export => site::export(context).await,
        Noun::Audit(args) => audit::run(context, args).await,
        Noun::Member(command) => member::run(context, command).await,
        Noun::Cert(command) => cert::run(context, command).await,
        Noun::Backup(command) => backup::run(context, command).await,
        Noun::Completion(command) => completion::run(&command, &mut Arguments::command()),
        Noun::CompleteNames(command) => {
            completion::names::run(context, &command, &Arguments::command()).await
        }
        Noun::Private(command) => private::run(context, command).await,
        Noun::Dev(command) => dev::run(command).await,
        Noun::Manual(manual) => manual
            .write(&help::for_manual(Arguments::command()), COMMANDS)
            .map_err(Error::failure)
            .map(|()| 0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_grammar_is_sound() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn global_flags_may_follow_the_verb() {
        let parsed = Arguments::try_parse_from([
            "trainyard",
            "node",
            "list",
            "-o",
            "json",
            "--server",
            "a:1",
            "--server",
            "b:2",
        ])
        .unwrap();
        assert_eq!(parsed.global.output, Format::Json);
        assert_eq!(parsed.global.servers, ["a:1", "b:2"]);
    }

    #[test]
    fn an_unknown_flag_is_wrong_usage() {
        let error = Arguments::try_parse_from(["trainyard", "node", "list", "--nope"]).unwrap_err();
        assert_eq!(error.exit_code(), 2);
    }
}
