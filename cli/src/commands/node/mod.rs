//! `trainyard node`: list, show, top, test, drain, undrain, accept, reboot, reserve, release,
//! retry, lost, exec, delete, token.

mod acceptance;
mod drain_wait;
mod gpu_kinds;
pub(crate) mod hardware;
mod reboot;
mod removal;
pub(crate) mod reservation;
mod targets;

use std::time::Duration;

use clap::{Args, Subcommand};
use prost_types::Timestamp;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;
use trainyard_proto::v1::{
    ExecStart, Gpu, GpuSource, Inventory, JoinTokenKind, Node, NodeSetupPhase, NodeState,
    PowerState,
};
use trainyard_shared::health;
use trainyard_shared::rpc::redact;

use crate::api::Api;
use crate::args::{Format, OutputFlag};
use crate::commands::join_token;
use crate::commands::top;
use crate::context::Context;
use crate::error::{Error, INTERRUPTED};
use crate::output::console::note;
use crate::output::table::{Details, Table};
use crate::output::text::{age, bytes, error_line, ids, last_segment, now, short, time};
use crate::remote_exec::{self, ExecTarget, StreamArgs};
use reservation::{DrainArgs, ReleaseArgs, ReserveArgs, UndrainArgs};
use targets::{NodesArg, done};

/// The columns to drop on a narrow terminal, in this order.
const OPTIONAL_COLUMNS: [&str; 4] = ["CLASS", "MEMORY", "CPUS", "NETWORK"];

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the nodes with their state, GPUs, CPUs and memory. `-o wide` adds the versions of
    /// driver, agent and kernel
    List(NodesArg),
    /// Show the details of a node
    Show(NodesArg),
    /// Show the current CPU, memory and GPU usage of nodes
    Top(NodesArg),
    /// Test nodes with short jobs: CUDA on each GPU, containers, storage, and all-reduce bandwidth
    /// between pairs of nodes
    ///
    /// The nodes can be in the pool, in a cluster, drained or quarantined. Exits with 0 if all
    /// nodes passed, 1 if a node failed, and 3 if nothing failed but a node was not tested or too
    /// much was skipped.
    Test(acceptance::TestArgs),
    /// Drain a node, or single GPUs, for maintenance: no new jobs start there until you undrain it
    Drain(DrainArgs),
    /// Allow jobs to start on a drained node or GPU again
    Undrain(UndrainArgs),
    /// Accept a node's hardware as it is now: stop expecting GPUs and InfiniBand ports that are
    /// missing, replaced or broken, and mounts that were removed
    ///
    /// Jobs that take whole nodes start on the node again, with the GPUs that are left. A class
    /// that is derived from the hardware changes accordingly.
    Accept(NodesArg),
    /// Reboot nodes in turn: drain each node, reboot it when its jobs have finished, and undrain it
    /// when its checks pass
    ///
    /// A node that does not come back or fails its checks stays drained and stops the reboot. The
    /// schedulers carry the reboot out, so it continues if you interrupt this command. Each agent
    /// needs the setting `reboot_command`.
    Reboot(reboot::RebootArgs),
    /// Reserve a node for a period, for maintenance or for one workspace. Other jobs do not start
    /// if they would run into the reservation
    Reserve(ReserveArgs),
    /// Remove reservations from a node; a drain stays
    Release(ReleaseArgs),
    /// Retry the setup of an unusable node, try again to power it on, offer its GPUs again after a
    /// reset, or dismiss the failed checks of earlier tests
    Retry(NodesArg),
    /// Declare that an unresponsive node is powered off or its tasks are dead, so that its jobs
    /// restart now
    ///
    /// A node that stops responding keeps its jobs until its lease expires, because they may still
    /// be running. If you know that they are not, use this command instead of waiting. If the tasks
    /// are in fact still running, the jobs run twice until the lease expires.
    Lost(removal::ConfirmedArgs),
    /// Run a command directly on a node as the agent's user, or open a shell if no command is
    /// given. The agent must allow this
    Exec(ExecArgs),
    /// Delete a node: it accepts no new jobs, and is removed when its running jobs have finished
    ///
    /// To move those jobs sooner, use `trainyard node drain --deadline`. To cancel the deletion,
    /// use `trainyard node undrain`. The node's agent does not register again until it is
    /// restarted. A lost node is removed immediately.
    Delete(removal::DeleteArgs),
    /// Manage join tokens, with which new nodes join
    #[command(subcommand)]
    Token(join_token::Command),
}

#[derive(Debug, Args)]
pub(crate) struct ExecArgs {
    /// Name of the node, or a host list such as 'gpu[01-04]' to run the command on one node after
    /// another
    #[arg(short, long, alias = "node", value_name = "NODE")]
    name: Option<String>,
    /// Only the nodes that match, such as `state = drained`
    #[arg(long, value_name = "FILTER")]
    filter: Option<String>,
    #[command(flatten)]
    streams: StreamArgs,
    /// Program to run and its arguments; a single argument with spaces is a bash command line
    #[arg(last = true, value_name = "CMD")]
    command: Vec<String>,
}

pub(crate) async fn run(context: &Context, command: Command) -> Result<u8, Error> {
    match command {
        Command::List(args) => list(context, &args).await.map(|()| 0),
        Command::Show(args) => {
            let targets = args.targets(context).await?;
            let show = async |api: &Api, name: String| {
                let gap = if targets.names.first() == Some(&name) {
                    ""
                } else {
                    "\n"
                };
                let node = api.get_node(&name).await?;
                let text = format!("{gap}{}", details(&node, &now()));
                Ok((node, text))
            };
            targets.each(context, show).await
        }
        Command::Token(command) => join_token::run(context, JoinTokenKind::Node, command).await,
        Command::Test(args) => acceptance::run(context, args).await,
        Command::Top(args) => usage(context, &args).await.map(|()| 0),
        Command::Drain(args) => reservation::drain(context, &args).await,
        Command::Undrain(args) => reservation::undrain(context, &args).await,
        Command::Accept(args) => args.each(context, hardware::accept).await,
        Command::Reboot(args) => reboot::run(context, args).await.map(|()| 0),
        Command::Reserve(args) => reservation::reserve(context, &args).await,
        Command::Release(args) => reservation::release(context, &args).await,
        Command::Retry(args) => {
            let retry =
                async |api: &Api, name: String| Ok(done("retrying", api.retry_node(&name).await?));
            args.each(context, retry).await
        }
        Command::Exec(args) => exec(context, args).await,
        Command::Lost(args) => removal::lost(context, &args).await,
        Command::Delete(args) => removal::delete(context, &args).await,
    }
}

async fn list(context: &Context, args: &NodesArg) -> Result<(), Error> {
    let nodes = args.matching(&context.api()?).await?;
    if nodes.is_empty() && !args.is_empty() && context.output().format() == Format::Table {
        note(&args.no_match());
    }
    let width = context.width().unwrap_or(usize::MAX);
    let is_wide = context.global().output == OutputFlag::Wide;
    let table = |nodes: &[Node]| {
        listed(nodes, is_wide)
            .fit(width, &OPTIONAL_COLUMNS)
            .render()
    };
    context.output().list(&nodes, table)
}

async fn usage(context: &Context, args: &NodesArg) -> Result<(), Error> {
    if args.is_empty() {
        return top::nodes(context, String::new(), |_| true).await;
    }
    let nodes = args.matching(&context.api()?).await?;
    if nodes.is_empty() && context.output().format() == Format::Table {
        note(&args.no_match());
    }
    let names: Vec<String> = nodes.into_iter().map(|it| it.name).collect();
    let filter = match args.filter.clone().filter(|it| !it.trim().is_empty()) {
        Some(filter) => filter,
        None => targets::range_filter(&names),
    };
    top::nodes(context, filter, |name| names.iter().any(|it| it == name)).await
}

/// Returns the highest exit status.
async fn exec(context: &Context, args: ExecArgs) -> Result<u8, Error> {
    let nodes = NodesArg {
        name: args.name.into_iter().collect(),
        filter: args.filter,
    };
    let (targets, streams) = (nodes.targets(context).await?, args.streams);
    if !targets.is_single && (args.command.is_empty() || streams.interactive || streams.tty) {
        return Err(Error::usage(
            "a shell, -i and -t need a single node; for several nodes, give a command after --",
        ));
    }
    let (api, mut highest) = (context.api()?, 0);
    // The command gets Ctrl-C too, but may exit with any status.
    let mut interrupts = (!targets.is_single)
        .then(|| signal(SignalKind::interrupt()))
        .transpose()?;
    for node in &targets.names {
        if let Some(interrupts) = &mut interrupts {
            if timeout(Duration::ZERO, interrupts.recv()).await.is_ok() {
                note(&format!(
                    "interrupted; {} and the nodes after it were skipped",
                    last_segment(node)
                ));
                return Ok(INTERRUPTED);
            }
            crate::output::write(&format!("==> {} <==\n", last_segment(node)))?;
        }
        let start = ExecStart {
            node: node.clone(),
            command: remote_exec::command(args.command.clone()),
            ..ExecStart::default()
        };
        let status = remote_exec::run(&api, ExecTarget::Node, start, streams).await;
        highest = highest.max(status.or_else(|error| targets.tolerate(error))?);
    }
    Ok(highest)
}

/// State of a node in one word, and what goes with it.
pub(crate) fn state(node: &Node) -> String {
    let mut text = match node.state() {
        NodeState::Unspecified => return String::new(),
        state => short(state.as_str_name(), "NODE_STATE_"),
    };
    if node.deletion_time.is_some() {
        text.push_str(", being deleted");
    } else if node.leaving {
        text.push_str(", leaving");
    }
    if node.silent_since.is_some() {
        text.push_str(", silent");
    }
    if let Some(kept) = reservation::state(node, &now()).filter(|_| node.deletion_time.is_none()) {
        text.push_str(", ");
        text.push_str(kept);
    }
    text
}

/// The progress of the node's cluster setup.
fn setup(node: &Node) -> String {
    let Some(setup) = &node.setup else {
        return String::new();
    };
    match setup.phase() {
        NodeSetupPhase::Unspecified => "ordered".to_owned(),
        phase => short(phase.as_str_name(), "NODE_SETUP_PHASE_"),
    }
}

fn power(node: &Node) -> String {
    match node.power_state() {
        PowerState::Unspecified => String::new(),
        state => short(state.as_str_name(), "POWER_STATE_"),
    }
}

/// `8`, or `4 (declared)` for GPUs that are configured rather than detected.
fn gpus(inventory: &Inventory) -> String {
    match inventory.gpu_source() {
        GpuSource::Declared => format!("{} (declared)", inventory.gpus.len()),
        GpuSource::Nvml | GpuSource::Kfd | GpuSource::Unspecified => {
            inventory.gpus.len().to_string()
        }
    }
}

/// `, NVLink to 1,2,3, PCIe switch 0, NUMA node 0`, as far as it is known.
fn links(gpu: &Gpu) -> String {
    let mut links = String::new();
    if !gpu.nvlinks.is_empty() {
        let others: Vec<String> = gpu.nvlinks.iter().map(u32::to_string).collect();
        links.push_str(&format!(", NVLink to {}", others.join(",")));
    }
    if let Some(switch) = gpu.pcie_switch {
        links.push_str(&format!(", PCIe switch {switch}"));
    }
    if let Some(numa) = gpu.numa_node {
        links.push_str(&format!(", NUMA node {numa}"));
    }
    links
}

/// GPUs that the next job could have.
fn free_gpus(node: &Node) -> String {
    match node.free_gpus {
        Some(free) if node.state() == NodeState::Ready && !node.leaving => free.to_string(),
        _ => String::new(),
    }
}

fn blocked_gpus(node: &Node) -> Option<String> {
    let gpus = crate::output::text::count(node.blocked_gpus.into(), "idle GPU");
    (node.blocked_gpus > 0).then(|| format!("jobs hold the CPUs or memory of {gpus}"))
}

/// The node table. `FREE` counts GPUs. `NETWORK` and `LABELS` appear only if some node has a value.
pub(crate) fn table(nodes: &[Node]) -> String {
    listed(nodes, false).render()
}

fn listed(nodes: &[Node], is_wide: bool) -> Table {
    let is_placed = |node: &Node| {
        let inventory = node.inventory.as_ref();
        inventory.is_some_and(|inventory| !inventory.topology.is_empty())
    };
    let network = nodes.iter().any(is_placed);
    let mut inventories = nodes.iter().filter_map(|node| node.inventory.as_ref());
    let labels = inventories.any(|inventory| !inventory.labels.is_empty());
    let mut columns = vec![
        "NAME", "STATE", "CLUSTER", "CLASS", "GPUS", ">CPUS", ">MEMORY", ">FREE",
    ];
    columns.extend(network.then_some("NETWORK"));
    columns.extend(labels.then_some("LABELS"));
    if is_wide {
        columns.extend(["DRIVER", "AGENT", "KERNEL"]);
    }
    columns.push("REASON");
    let mut table = Table::new(&columns);
    let now = now();
    for node in nodes {
        let inventory = node.inventory.clone().unwrap_or_default();
        let mut cells = vec![
            last_segment(&node.name).to_owned(),
            state(node),
            ids(&node.cluster),
            node.node_class.clone(),
            gpus(&inventory),
            inventory.cpus.to_string(),
            bytes(inventory.memory_bytes),
            free_gpus(node),
        ];
        cells.extend(network.then(|| inventory.topology.clone()));
        cells.extend(labels.then(|| inventory.labels.join(",")));
        if is_wide {
            cells.extend([
                inventory.driver_version,
                node.agent_version.clone(),
                inventory.kernel,
            ]);
        }
        let reason = Some(health::reason(node, &now)).filter(|reason| !reason.is_empty());
        cells.push(reason.or_else(|| blocked_gpus(node)).unwrap_or_default());
        table.row(cells);
    }
    table
}

fn details(node: &Node, now: &Timestamp) -> String {
    let inventory = node.inventory.clone().unwrap_or_default();
    // The age is that of the last word of the state.
    let kept = reservation::current(node, now).filter(|_| node.deletion_time.is_none());
    let since = kept.and_then(|kept| kept.start_time).or(node.silent_since);
    let since = since.or(node.deletion_time).or(node.state_transition_time);
    let since = age(since.as_ref(), now);
    let mut details = Details::default();
    details
        .add("Name", &node.name)
        .add(
            "State",
            if since.is_empty() {
                state(node)
            } else {
                format!("{} for {since}", state(node))
            },
        )
        .add("Reason", health::reason(node, now))
        .add_all(
            "Condition",
            node.conditions
                .iter()
                .map(|c| format!("{}: {}", c.name, c.message)),
        )
        .add(
            "Cluster",
            if node.cluster.is_empty() {
                "none (in the pool)"
            } else {
                node.cluster.as_str()
            },
        )
        .add_all("Reserved", reservation::lines(node))
        .add("Node class", &node.node_class)
        .add("Labels", inventory.labels.join(", "))
        .add("Setup", setup(node))
        .add_all(
            "Setup error",
            node.setup
                .iter()
                .flat_map(|setup| setup.errors.iter().map(error_line)),
        )
        .add("Last test", acceptance::last_test(node, now))
        .add("Reboot", reboot::progress(node))
        .add_all("Repair", hardware::repair_steps(node, now))
        .add("Power", power(node))
        .add_all(
            "Exports",
            node.exports.iter().map(|export| {
                let state = if export.ready { "ready" } else { "not ready" };
                format!("{} ({state}) {}", export.file_server, export.directory)
            }),
        )
        .add_all(
            "Jobs",
            node.attempts.iter().map(|attempt| {
                if attempt.starts_with(redact::JOB) {
                    redact::JOB_TEXT.to_owned()
                } else {
                    attempt.clone()
                }
            }),
        )
        .add("GPUs", gpus(&inventory))
        .add("Free GPUs", free_gpus(node))
        .add_all("Blocked GPUs", blocked_gpus(node))
        .add_all(
            "GPU",
            inventory.gpus.iter().map(|gpu| {
                let memory = if gpu.memory_bytes == 0 {
                    String::new()
                } else {
                    format!(", {}", bytes(gpu.memory_bytes))
                };
                let links = gpu_kinds::card(gpu) + &links(gpu);
                let job = node
                    .gpu_jobs
                    .get(&gpu.index)
                    .map(|job| format!(", used by {}", ids(job)));
                let job = job.unwrap_or_default();
                format!(
                    "{}: {}{memory}{links} ({}){job}",
                    gpu.index, gpu.model, gpu.uuid
                )
            }),
        )
        .add("GPU driver", &inventory.driver_version)
        .add_all("GPU sharing", gpu_kinds::sharing(&inventory))
        .add_all("Withheld GPU", hardware::lines(node))
        .add_all("GPU filter", gpu_filter(&inventory))
        .add("Architecture", &inventory.architecture)
        .add("CPUs", inventory.cpus.to_string())
        .add("Memory", bytes(inventory.memory_bytes))
        .add("Address", &inventory.address)
        .add("Network", &inventory.topology)
        .add("System", &inventory.os)
        .add("Users", inventory.task_users.join(", "))
        .add("Kernel", &inventory.kernel)
        .add("Confinement", &inventory.confinement)
        .add("Limits", inventory.bounded.join(", "))
        .add(
            "Agent",
            format!("{} at {}", node.agent_version, node.agent_address),
        )
        .add("Registered", time(node.creation_time.as_ref()));
    details.render()
}

/// Whether jobs can open only their own GPUs; `None` for a node without GPUs.
fn gpu_filter(inventory: &Inventory) -> Option<String> {
    let filter = inventory.gpu_filter.as_ref()?;
    Some(if filter.active() {
        format!("active ({})", filter.mechanism)
    } else {
        format!("not active: {}", filter.reason)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn declared_gpus_say_so() {
        let node = Node {
            name: "nodes/n1".into(),
            state: NodeState::Ready.into(),
            cluster: "workspaces/w/clusters/c".into(),
            node_class: "any".into(),
            inventory: Some(Inventory {
                cpus: 2,
                memory_bytes: 24 << 30,
                gpus: vec![Gpu::default(); 4],
                gpu_source: GpuSource::Declared.into(),
                ..Inventory::default()
            }),
            free_gpus: Some(3),
            ..Node::default()
        };
        assert_eq!(
            table(&[node]),
            "NAME  STATE  CLUSTER  CLASS  GPUS          CPUS  MEMORY  FREE  REASON\n\
             n1    ready  w/c      any    4 (declared)     2   26 GB     3  -\n"
        );
    }

    #[test]
    fn the_place_in_the_network_is_shown_where_it_is_known() {
        let mut node = Node {
            name: "nodes/n1".into(),
            inventory: Some(Inventory {
                topology: "row1/rack3".into(),
                ..Inventory::default()
            }),
            ..Node::default()
        };
        let text = table(&[node.clone(), Node::default()]);
        assert!(text.contains("NETWORK     REASON\n"), "{text}");
        assert!(text.contains("row1/rack3  -\n"), "{text}");
        node.inventory.get_or_insert_default().gpus = vec![Gpu {
            index: 1,
            nvlinks: vec![0, 2],
            pcie_switch: Some(0),
            numa_node: Some(0),
            ..Gpu::default()
        }];
        let text = details(&node, &Timestamp::default());
        let links = "NVLink to 0,2, PCIe switch 0, NUMA node 0";
        assert!(text.contains(links), "{text}");
    }

    #[test]
    fn a_silent_node_does_not_look_ready() {
        let node = Node {
            name: "nodes/n1".into(),
            state: NodeState::Ready.into(),
            silent_since: Some(Timestamp::default()),
            ..Node::default()
        };
        assert_eq!(state(&node), "ready, silent");
    }

    #[test]
    fn a_drain_is_shown_with_its_own_reason_and_age() {
        let at = |seconds| Timestamp { seconds, nanos: 0 };
        let node = Node {
            state: NodeState::Ready.into(),
            state_transition_time: Some(at(0)),
            reservations: vec![trainyard_proto::v1::NodeReservation {
                start_time: Some(at(350)),
                reason: "new disks".into(),
                ..Default::default()
            }],
            ..Node::default()
        };
        let text = details(&node, &at(352));
        assert!(text.contains("ready, drained for 2s\n"), "{text}");
        assert!(table(&[node]).contains("drained: new disks"));
    }

    #[test]
    fn a_lost_node_shows_why() {
        let node = Node {
            name: "nodes/n1".into(),
            state: NodeState::Lost.into(),
            state_reason: "no heartbeat for 30 s".into(),
            ..Node::default()
        };
        assert!(table(&[node]).contains("no heartbeat for 30 s"));
    }
}
