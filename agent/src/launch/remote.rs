//! Plans a command that a process of the job starts with `trainyard-run`.

use trainyard_proto::v1::Assignment;

use super::task_plan::{Purpose, TaskPlan};
use super::{horovod, mpi, shell};
use crate::layout::Layout;

/// Plans the command. `input` is whether it gets the caller's stdin.
#[must_use]
pub(crate) fn remote(
    assignment: &Assignment,
    layout: &Layout,
    name: String,
    command: String,
    input: bool,
) -> TaskPlan {
    let mut env = layout.task_environment(&rendezvous_variables(assignment, layout));
    if mpi::by_gloo(assignment) {
        env.extend([horovod::node_function(&env)]);
    }
    if mpi::uses_mpirun(assignment) {
        env.extend(mpi::saved_parameters(assignment, &env));
    }
    TaskPlan {
        name,
        argv: shell::bash(command),
        env,
        cwd: layout.work_dir.clone(),
        purpose: Purpose::Remote,
        input,
        stdout: String::new(),
        stderr: String::new(),
    }
}

/// The variables of PyTorch's rendezvous, if the job's tasks meet at a port of the first node.
/// TensorFlow's ports are no such place.
fn rendezvous_variables(assignment: &Assignment, layout: &Layout) -> Vec<(&'static str, String)> {
    let spec = assignment.spec.as_ref();
    let meets = assignment.rendezvous_port != 0
        && spec.is_some_and(|spec| spec.tensor_flow_settings.is_none());
    let Some(first) = assignment.nodes.first().filter(|_| meets) else {
        return Vec::new();
    };
    vec![
        ("NODE_RANK", layout.node_index.to_string()),
        ("NNODES", assignment.nodes.len().to_string()),
        ("MASTER_ADDR", first.address.clone()),
        ("MASTER_PORT", assignment.rendezvous_port.to_string()),
    ]
}
