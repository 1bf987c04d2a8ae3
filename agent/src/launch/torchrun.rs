//! torchrun: one launcher of PyTorch's own on every node, by default with the static rendezvous,
//! because with older PyTorch the dynamic one needs each host's own name to resolve to the address
//! that the others use. Its files are named by the node: `stdout-0.txt` has the output of all
//! processes of node 0, also where there is only one node.
//!
//! PyTorch 1.13 under Python 3.11 (Debian 12) fails on torchrun's own default for redirects. A
//! mapping for a local rank that does not exist works there and changes nothing elsewhere, so it is
//! given in the variables that torchrun reads; the user may set them to something else. With ten or
//! more processes on a node the tenth one's lines get a prefix.

use trainyard_proto::v1::TorchrunSettings;

use super::context::Context;
use super::error::LaunchError;
use super::shell;
use super::task_plan::{LaunchPlan, Purpose};
use crate::os::network::host_port;

const KEY: &str = "torchrunSettings";

/// The highest local rank that torchrun's syntax for mappings can name.
const NO_SUCH_RANK: &str = "9:1";

pub(super) fn plan(
    context: &Context<'_>,
    settings: &TorchrunSettings,
) -> Result<LaunchPlan, LaunchError> {
    let node = context.layout.node_index;
    let (master, port) = context.rendezvous()?;
    let processes = match settings.nproc_per_node {
        0 => context.gpus().len().max(1),
        count => count as usize,
    };
    let extra = [
        ("AZ_BATCHAI_TASK_INDEX", node.to_string()),
        ("AZ_BATCHAI_TASK_TYPE", "worker".to_owned()),
        ("AZ_BATCH_MASTER_NODE", host_port(&master, port)),
        // From PyTorch 2.0 on; before, a host's own name has to be its address for c10d.
        ("PET_LOCAL_ADDR", context.address()),
        ("PET_REDIRECTS", NO_SUCH_RANK.to_owned()),
        ("PET_TEE", NO_SUCH_RANK.to_owned()),
        // Else workers of the next round meet where those of the last one did, and one that joins
        // later elsewhere.
        ("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1".to_owned()),
        // With c10d. Else the host's name decides who has the store, and many hosts call themselves
        // 127.0.1.1.
        ("PET_RDZV_CONF", format!("is_host={}", u8::from(node == 0))),
    ];
    let env = context.layout.task_environment(&extra);
    let is_module = !settings.python_module.is_empty();
    let program = if is_module {
        &settings.python_module
    } else {
        &settings.python_script_file_path
    };
    let python = context.python(KEY, program, &settings.python_interpreter_path, &env)?;
    let most = context.assignment.nodes.len();
    let nodes = match settings.min_nodes {
        0 => most.to_string(),
        fewest => format!("{fewest}:{most}"),
    };
    let endpoint = host_port(&master, port);
    let id = format!("{}-{}", context.layout.uid, context.layout.attempt);
    let (node_rank, port) = (node.to_string(), port.to_string());
    let mut words = vec![
        python.interpreter.as_str(),
        "-m",
        "torch.distributed.run",
        "--nnodes",
        &nodes,
    ];
    if settings.rendezvous_backend == "c10d" {
        words.extend([
            "--rdzv_backend",
            "c10d",
            "--rdzv_endpoint",
            &endpoint,
            "--rdzv_id",
            &id,
        ]);
    } else {
        words.extend([
            "--node_rank",
            &node_rank,
            "--master_addr",
            &master,
            "--master_port",
            &port,
        ]);
    }
    let (processes, restarts) = (processes.to_string(), settings.max_restarts.to_string());
    words.extend(["--nproc_per_node", &processes, "--max_restarts", &restarts]);
    let options = &settings.python_interpreter_args;
    let command = if options.trim().is_empty() {
        words.extend(is_module.then_some("--module"));
        words.push(&python.script);
        shell::command(&words, &settings.command_line_args)
    } else {
        // torchrun cannot pass options to the interpreter, so it starts the interpreter as a plain
        // program.
        words.extend(["--no_python", &python.interpreter]);
        let program = Vec::from_iter(
            is_module
                .then_some("-m")
                .into_iter()
                .chain([python.script.as_str()]),
        );
        let program = shell::command(&program, &settings.command_line_args);
        format!("{} {program}", shell::command(&words, options))
    };
    let mut preflight = python.preflight(&env, context.layout);
    if is_module {
        preflight.files.clear();
    }
    // Each run in a position has its own logs, so that none replaces those of a lost node.
    let own = context
        .assignment
        .nodes
        .get(context.assignment.node_index as usize);
    let suffix = match own
        .and_then(|part| part.join.as_ref())
        .map_or(0, |join| join.earlier_runs)
    {
        0 => format!("-{node}"),
        earlier => format!("-{node}.{}", earlier.saturating_add(1)),
    };
    let mut task = context.task(format!("torchrun-{node}"), command, &suffix, env);
    if settings.min_nodes > 0 && node > 0 {
        // A node that came in the place of a lost one may find the others done.
        task.purpose = Purpose::Follower;
    }
    Ok(LaunchPlan {
        tasks: vec![task],
        preflight,
    })
}
