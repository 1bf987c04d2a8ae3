//! The custom toolkit: a bash command on the first node or, with `eachNode`, on every node. In the
//! first case the other nodes are allocated and prepared; the command finds them in
//! `AZ_BATCH_HOST_LIST` and `AZ_BATCHAI_MPI_HOST_FILE`.

use trainyard_proto::v1::CustomToolkitSettings;

use super::context::Context;
use super::error::LaunchError;
use super::preflight::Preflight;
use super::task_plan::LaunchPlan;

pub(super) fn plan(
    context: &Context<'_>,
    settings: &CustomToolkitSettings,
) -> Result<LaunchPlan, LaunchError> {
    if settings.command_line.trim().is_empty() {
        return Err(LaunchError::new(
            "customToolkitSettings.commandLine",
            "is empty; specify the command to run",
        ));
    }
    if settings.each_node {
        return on_each_node(context, settings);
    }
    if context.layout.node_index != 0 {
        return Ok(LaunchPlan::default());
    }
    let extra: Vec<_> = context.master_variable().into_iter().collect();
    let env = context.layout.task_environment(&extra);
    let task = context.task("main".to_owned(), settings.command_line.clone(), "", env);
    Ok(LaunchPlan {
        tasks: vec![task],
        preflight: Preflight::default(),
    })
}

/// This node's copy of the command. Its files are named by the node's rank.
fn on_each_node(
    context: &Context<'_>,
    settings: &CustomToolkitSettings,
) -> Result<LaunchPlan, LaunchError> {
    let node = context.layout.node_index;
    let (master, port) = context.rendezvous()?;
    let mut extra = vec![
        ("NODE_RANK", node.to_string()),
        ("NNODES", context.assignment.nodes.len().to_string()),
        ("MASTER_ADDR", master),
        ("MASTER_PORT", port.to_string()),
    ];
    extra.extend(context.master_variable());
    let env = context.layout.task_environment(&extra);
    let command = settings.command_line.clone();
    let task = context.task(format!("main-{node}"), command, &format!("-{node}"), env);
    Ok(LaunchPlan {
        tasks: vec![task],
        preflight: Preflight::default(),
    })
}
