//! `trainyard private`: a site of one user inside a Slurm allocation, without root.
//!
//! ```text
//! batch script ► private start ─┬► trainyard-scheduler                      state in the user's directory
//!                               └► srun ► private node ► trainyard-agent    one step on each node
//! ```
//!
//! [`start`] runs the site, [`ending`] decides when it ends, and [`login`] has the commands for the
//! login node. Nothing here may print a credential in the batch script or pass one as an argument:
//! other users can read `slurm-N.out` and `ps`.

mod claim;
mod daemons;
mod ending;
mod login;
mod node;
mod resources;
mod site_dir;
mod slurm;
mod start;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::context::Context;
use crate::error::Error;
pub(super) use login::explain_outage;
use site_dir::SiteDir;

/// The arguments of `trainyard private`.
#[derive(Debug, Args)]
pub(crate) struct Command {
    /// Data directory, which all nodes must share [default: that of TRAINYARD_CONFIG if it is a
    /// private site, or ~/.local/share/trainyard/private]
    #[arg(long, global = true, value_name = "DIR")]
    data: Option<PathBuf>,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// In a batch script: run the site on the allocated nodes, and continue its queue
    Start(start::StartArgs),
    /// Wait until the site accepts jobs
    Wait,
    /// Show whether the site is running, and for how long; exit with 1 if it is not
    Status,
    /// Print a link that signs in to the dashboard
    Dashboard,
    /// Warn and stop the running jobs, queue them again, and end the site
    Stop,
    /// Run the agent of one node
    #[command(hide = true)]
    Node(node::NodeArgs),
    /// Run a daemon that ends with its parent
    #[command(hide = true)]
    Daemon {
        /// The daemon's program
        program: OsString,
        /// Its configuration file
        file: OsString,
    },
}

/// Runs the command and returns its exit status.
pub(crate) async fn run(context: &Context, command: Command) -> Result<u8, Error> {
    let site = || SiteDir::find(command.data.as_deref(), context.global().config.as_deref());
    match &command.verb {
        Verb::Start(args) => start::run(&site()?, args).await,
        Verb::Wait => login::wait(context, &site()?).await,
        Verb::Status => login::status(context, &site()?).await,
        Verb::Dashboard => login::dashboard(context, &site()?).await,
        Verb::Stop => login::stop(context, &site()?).await,
        Verb::Node(args) => node::run(&site()?, args).await,
        Verb::Daemon { program, file } => Err(daemons::become_daemon(program, file)),
    }
}
