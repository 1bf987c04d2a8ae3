//! The flags that name one cluster.

use clap::Args;
use trainyard_shared::names::ClusterName;

use crate::args::WorkspaceArg;
use crate::args::scope::{cluster_name, workspace_for};
use crate::context::Context;
use crate::error::Error;

#[derive(Debug, Args)]
pub(crate) struct NameArg {
    #[command(flatten)]
    pub(super) workspace: WorkspaceArg,
    /// Name of the cluster
    #[arg(short, long, alias = "cluster", value_name = "CLUSTER")]
    pub(super) name: String,
}

impl NameArg {
    /// The cluster of that name, in the only workspace if none is selected.
    pub(super) async fn find(&self, context: &Context) -> Result<ClusterName, Error> {
        let within = workspace_for(context, &self.workspace, &self.name).await?;
        cluster_name(&within, &self.name)
    }
}
