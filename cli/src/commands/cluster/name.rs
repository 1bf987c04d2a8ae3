//! Names one cluster on the command line.

use clap::Args;

use crate::args::WorkspaceArg;

#[derive(Debug, Args)]
pub(crate) struct NameArg {
    #[command(flatten)]
    pub(super) workspace: WorkspaceArg,
    /// Cluster
    #[arg(short, long, alias = "cluster", value_name = "CLUSTER")]
    pub(super) name: String,
}
