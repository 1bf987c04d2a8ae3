//! Tests of the commands that `trainyard-run` starts.

use super::*;

#[test]
fn a_command_gets_the_rendezvous_of_a_job_that_has_one() {
    let variables = |spec: JobSpec, port: u32| {
        let mut second = assignment(TWO, 1, spec);
        second.rendezvous_port = port;
        let layout = layout(&second).unwrap();
        let task = remote(&second, &layout, "remote-1".into(), "env".into(), false);
        brief(&task, &second).3
    };
    assert_eq!(
        variables(pytorch(2), 30000),
        [
            "MASTER_ADDR=10.0.0.4",
            "MASTER_PORT=30000",
            "NNODES=2",
            "NODE_RANK=1"
        ]
    );
    assert_eq!(variables(mpi("true", 0), 0), [""; 0]);
}
