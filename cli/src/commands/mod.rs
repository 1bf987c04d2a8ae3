//! Defines the command line's grammar: the nouns. Each noun's verbs and flags stand in its own module, those that several have
//! in common in `flags`. Must never act on what it parses.

pub(crate) mod scheduler_addresses;
pub(crate) mod audit;
pub(crate) mod backup;
pub(crate) mod cert;
pub(crate) mod cluster;
pub(crate) mod completion;
pub(crate) mod config;
pub(crate) mod dev;
pub(crate) mod events;
pub(crate) mod experiment;
pub(crate) mod file;
pub(crate) mod file_server;
pub(crate) mod job;
pub(crate) mod run;
pub(crate) mod join_token;
pub(crate) mod member;
pub(crate) mod node;
pub(crate) mod node_class;
pub(crate) mod status;
pub(crate) mod support_bundle;
pub(crate) mod token;
pub(crate) mod top;
pub(crate) mod usage;
pub(crate) mod user;
pub(crate) mod workspace;

use clap::{Parser, Subcommand};

use trainyard_shared::daemon::man_pages::ManualArgs;

use crate::args::GlobalArgs;
use crate::commands::{audit, backup, cert, cluster, completion, config, dev, events, experiment, file, file_server, job, member, node, node_class, status, support_bundle, token, usage, user, workspace};

/// Train models on GPU machines that you own.
#[derive(Debug, Parser)]
#[command(
    name = "trainyard",
    version = env!("TRAINYARD_VERSION"),
    subcommand_required = true,
    arg_required_else_help = true,
    after_help = "Exit status: 0 success, 1 failure, 2 wrong usage. `run`, `job wait` and `job create --follow` \
                  return the job's own exit code.\nTo try Trainyard on this machine alone: trainyard dev"
)]
pub(crate) struct Arguments {
    #[command(flatten)]
    pub(crate) global: GlobalArgs,
    #[command(subcommand)]
    pub(crate) noun: Noun,
}

/// What the command is about.
#[derive(Debug, Subcommand)]
pub(crate) enum Noun {
    /// Run a command on nodes of a cluster, and follow it
    Run(Box<job::run::RunArgs>),
    /// Workspaces hold clusters, file servers and experiments
    #[command(subcommand)]
    Workspace(workspace::Command),
    /// Clusters are groups of nodes that run jobs
    #[command(subcommand)]
    Cluster(cluster::Command),
    /// Files on the storage of a workspace: copy, list, delete
    #[command(subcommand)]
    File(file::Command),
    /// File servers hold what jobs read and write
    #[command(subcommand)]
    FileServer(file_server::Command),
    /// Experiments group jobs
    #[command(subcommand)]
    Experiment(experiment::Command),
    /// Jobs: submit, follow, explain, end
    #[command(subcommand)]
    Job(job::Command),
    /// Print what happened to resources, and follow what happens
    Events(events::EventsArgs),
    /// Show the whole site on one screen: what is wrong, the worst first, and what to do about it
    Status(status::StatusArgs),
    /// Nodes are hosts that run an agent
    #[command(subcommand)]
    Node(node::Command),
    /// Node classes name the hardware of nodes
    #[command(subcommand)]
    NodeClass(node_class::Command),
    /// Limits, what is used of them, and accounting
    #[command(subcommand)]
    Usage(usage::Command),
    /// Users are people and programs that call the schedulers
    #[command(subcommand)]
    User(user::Command),
    /// API tokens stand for users where there is no certificate
    #[command(subcommand)]
    Token(token::Command),
    /// Print who asked for which change, from where, and what came of it
    Audit(audit::AuditArgs),
    /// Members are the schedulers
    #[command(subcommand)]
    Member(member::Command),
    /// Certificates say who schedulers, nodes and clients are
    #[command(subcommand)]
    Cert(cert::Command),
    /// Backups hold everything that the schedulers know
    #[command(subcommand)]
    Backup(backup::Command),
    /// Write one file that says how site and host are, without secrets, for those who help you
    SupportBundle(support_bundle::SupportArgs),
    /// Defaults of this client: workspace, experiment, cluster
    #[command(subcommand)]
    Config(config::Command),
    /// Print a completion script for a shell
    Completion(completion::Command),
    /// Print names for a completion script
    #[command(hide = true)]
    CompleteNames(completion::names::Command),
    /// Run schedulers and agents on this machine, to try things out
    Dev(dev::Command),
    /// Write the manual pages and completion scripts, for packages
    #[command(hide = true)]
    Manual(ManualArgs),
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::args::Format;

    #[test]
    fn the_grammar_is_sound() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn global_flags_may_stand_after_the_verb() {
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
