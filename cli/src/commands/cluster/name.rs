//! The flags that name one cluster.

use clap::Args;

use crate::args::WorkspaceArg;

#[derive(Debug, Args)]
pub(crate) struct NameArg {
    #[command(flatten)]
    pub(super) workspace: WorkspaceArg,
    /// Name of the cluster
    #[arg(short, long, alias = "cluster", value_name = "CLUSTER")]
    pub(super) name: String,
}
