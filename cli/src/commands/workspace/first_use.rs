//! The options of `workspace create` that make a new workspace ready for jobs.

use clap::Args;
use trainyard_proto::v1::{GrantGroupRoleRequest, ManualScaleSettings, Role, ScaleSettings};
use trainyard_shared::names::GroupName;

use crate::api::Api;
use crate::error::Error;

#[derive(Debug, Args)]
pub(super) struct FirstUseArgs {
    /// Also create the cluster `all`, which takes every free node
    #[arg(long)]
    all_nodes: bool,
    /// Let the members of this group run jobs, such as unix:ml; can be repeated
    #[arg(long, value_name = "GROUP", value_parser = group)]
    contributors: Vec<GroupName>,
}

fn group(text: &str) -> Result<GroupName, &'static str> {
    format!("groups/{text}")
        .parse()
        .map_err(|_| "expected unix:NAME or oidc:NAME")
}

impl FirstUseArgs {
    /// Completes the workspace with this resource name.
    pub(super) async fn apply(self, api: &Api, workspace: &str) -> Result<(), Error> {
        let failed = |command: &str, status: tonic::Status| {
            let text = format!(
                "{workspace} was created, but {}; continue with `trainyard {command}`",
                status.message()
            );
            tonic::Status::new(status.code(), text)
        };
        for group in self.contributors {
            let request = GrantGroupRoleRequest {
                name: group.to_string(),
                role: Role::Contributor.into(),
                workspace: workspace.to_owned(),
            };
            api.grant_group_role(request)
                .await
                .map_err(|status| failed("group update", status))?;
        }
        if self.all_nodes {
            let manual = Some(ManualScaleSettings {
                all_nodes: true,
                ..ManualScaleSettings::default()
            });
            let scale = ScaleSettings {
                manual,
                auto_scale: None,
            };
            api.add_cluster(workspace, "all", scale)
                .await
                .map_err(|status| failed("cluster create", status))?;
        }
        Ok(())
    }
}
