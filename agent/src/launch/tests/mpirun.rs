//! Tests of the `mpirun` command line, for each MPI and each toolkit.

use super::*;

/// The command of the first node, on nodes whose `mpirun` is that of `mpi`.
fn under(mpi: Mpi, nodes: &[(&str, &str, &[u32])], spec: JobSpec) -> String {
    let first = assignment(nodes, 0, spec);
    let facts = NodeFacts {
        mpi: Some(mpi),
        ..facts()
    };
    let plan = plan(&first, &layout(&first).unwrap(), &facts).unwrap();
    assert_eq!(plan.tasks.len(), 1);
    assert_eq!(plan.tasks[0].stdout, "stdout.txt");
    plan.tasks[0].argv[2].clone()
}

/// What each rank runs around its command.
fn rank(command: &str) -> String {
    let script = format!(
        "cd \"$AZ_BATCHAI_JOB_TEMP\" || exit; \
         export AZ_BATCHAI_TASK_INDEX=${{OMPI_COMM_WORLD_RANK:-$PMI_RANK}}; {command}"
    );
    format!("-wdir / /bin/bash -c {}", quote(&script))
}

/// The start of Open MPI's command, with these lines in its host file.
fn open_mpi(lines: &str, count: usize) -> String {
    let file = "/d/jobs/0d1e2f304152-1/.mpi-hosts";
    format!(
        "printf '%s\\n' {lines} >{file} && exec mpirun --hostfile {file} -np {count} --map-by slot --bind-to none"
    )
}

#[test]
fn nodes_with_one_address_share_a_line_of_the_host_file() {
    let nodes = [TWO[0], (TWO[1].0, TWO[0].1, TWO[1].2)];
    let command = under(Mpi::OpenMpi, &nodes, mpi("hostname", 3));
    let start = open_mpi("'10.0.0.4 slots=3'", 3);
    assert!(command.starts_with(&start), "{command}");
}

#[test]
fn each_mpirun_gets_its_own_arguments() {
    let command = "python x.py --rank $OMPI_COMM_WORLD_RANK && echo 'done'";
    let open_mpi = open_mpi("'10.0.0.4 slots=3' '10.0.0.5 slots=2'", 5);
    let hydra = "mpirun -genvnone -hosts 10.0.0.4:3,10.0.0.5:2 -n 5";
    let cases = [
        (Mpi::OpenMpi, &*open_mpi),
        (Mpi::Mpich, hydra),
        (Mpi::Intel, hydra),
    ];
    for (flavour, start) in cases {
        assert_eq!(
            under(flavour, TWO, mpi(command, 5)),
            format!("{start} {}", rank(command))
        );
    }
    let second = assignment(TWO, 1, mpi(command, 0));
    assert_eq!(planned(&second).unwrap().tasks, []);
    let chosen = JobSpec {
        environment_variables: vec![variable("TRAINYARD_MPI", "mpich")],
        ..mpi("hostname", 0)
    };
    let first = assignment(TWO, 0, chosen);
    assert_eq!(mpi::question(&first, &layout(&first).unwrap()), None);
    let command = &planned(&first).unwrap().tasks[0].argv[2];
    let program = "\"$(command -v mpirun.mpich || echo mpirun)\"";
    let expected = format!("{program} -genvnone -hosts 10.0.0.4:1,10.0.0.5:1 -n 2 ");
    assert!(command.starts_with(&expected), "{command}");
}

#[test]
fn python_toolkits_run_their_script_in_every_rank() {
    let script = "$AZ_BATCHAI_JOB_MOUNT_ROOT/my scripts/train.py";
    let horovod = JobSpec {
        horovod_settings: Some(Box::new(HorovodSettings {
            python_script_file_path: script.into(),
            command_line_args: "--out\n $AZ_BATCHAI_OUTPUT_MODEL".into(),
            ..HorovodSettings::default()
        })),
        ..spec()
    };
    let chainer = JobSpec {
        chainer_settings: Some(Box::new(ChainerSettings {
            python_script_file_path: script.into(),
            python_interpreter_path: "/opt/py".into(),
            process_count: 4,
            ..ChainerSettings::default()
        })),
        ..spec()
    };
    let path = "\"${AZ_BATCHAI_JOB_MOUNT_ROOT}/my scripts/train.py\"";
    let start = open_mpi("'10.0.0.4 slots=1' '10.0.0.5 slots=1'", 2);
    assert_eq!(
        under(Mpi::OpenMpi, TWO, horovod.clone()),
        format!(
            "{start} {}",
            rank(&format!(
                "\"python3\" {path} --out  $AZ_BATCHAI_OUTPUT_MODEL"
            ))
        )
    );
    assert_eq!(
        under(Mpi::OpenMpi, ONE, chainer),
        format!(
            "{} {}",
            open_mpi("'10.0.0.4 slots=4'", 4),
            rank(&format!("\"/opt/py\" {path}"))
        )
    );
    let by_gloo = JobSpec {
        environment_variables: vec![variable("HOROVOD_CONTROLLER", "gloo")],
        ..horovod.clone()
    };
    let first = assignment(TWO, 0, by_gloo);
    assert_eq!(mpi::question(&first, &layout(&first).unwrap()), None);
    assert_eq!(
        planned(&first).unwrap().tasks[0].argv[2],
        format!(
            "python3 -m horovod.runner.launch --gloo --network-interfaces \"$GLOO_SOCKET_IFNAME\" -np 2 -H \
             10.0.0.4:1,10.0.0.5:1 /bin/bash -c '! declare -F trainyard_node >/dev/null || trainyard_node; cd \"$AZ_BATCHAI_JOB_TEMP\" || exit; \
             export AZ_BATCHAI_TASK_INDEX=$HOROVOD_RANK; \"python3\" {path} --out  $AZ_BATCHAI_OUTPUT_MODEL'"
        )
    );
    // The other nodes start nothing, but must have what the ranks need.
    let second = planned(&assignment(TWO, 1, horovod)).unwrap();
    assert_eq!(second.tasks, []);
    assert_eq!(second.preflight.programs[0].1, "python3");
    assert!(
        second.preflight.files[0]
            .1
            .to_string()
            .ends_with("mounts/my scripts/train.py")
    );
}

#[test]
fn cntk_and_caffe_have_programs_of_their_own() {
    let cntk = |process_count| JobSpec {
        cntk_settings: Some(Box::new(CntkSettings {
            config_file_path: "$AZ_BATCHAI_INPUT_C/net.cntk".into(),
            command_line_args: "rootDir=. parallelTrain=true".into(),
            process_count,
            ..CntkSettings::default()
        })),
        ..spec()
    };
    let spec_with_input = |job: JobSpec| JobSpec {
        input_directories: vec![trainyard_proto::v1::InputDirectory {
            id: "C".into(),
            path: "/c".into(),
            ..Default::default()
        }],
        ..job
    };
    let command = "cntk configFile=\"${AZ_BATCHAI_INPUT_C}/net.cntk\" rootDir=. parallelTrain=true";
    assert_eq!(under(Mpi::OpenMpi, ONE, spec_with_input(cntk(1))), command);
    assert_eq!(
        under(Mpi::Intel, TWO, spec_with_input(cntk(0))),
        format!(
            "mpirun -genvnone -hosts 10.0.0.4:1,10.0.0.5:1 -n 2 {}",
            rank(command)
        )
    );
    let caffe = JobSpec {
        caffe_settings: Some(Box::new(CaffeSettings {
            config_file_path: "/s/solver.prototxt".into(),
            command_line_args: "-gpu all".into(),
            ..CaffeSettings::default()
        })),
        ..spec()
    };
    assert_eq!(default_stop_signal(&caffe, Purpose::Remote), Some(2));
    assert_eq!(default_stop_signal(&caffe, Purpose::Exec), None);
    assert_eq!(default_stop_signal(&custom(), Purpose::Work), None);
    assert_eq!(
        under(Mpi::OpenMpi, ONE, caffe),
        "caffe train --solver=\"/s/solver.prototxt\" -gpu all"
    );
}

#[test]
fn pytorch_ranks_may_meet_by_mpi() {
    let mut spec = pytorch(4);
    let settings = spec.py_torch_settings.as_mut().unwrap();
    settings.communication_backend = "MPI".into();
    settings.command_line_args.clear();
    let ranks = rank(
        "export AZ_BATCHAI_PYTORCH_BACKEND=mpi; \"python3\" \"${AZ_BATCHAI_MOUNT_ROOT}/ext/my script.py\"",
    );
    assert_eq!(
        under(Mpi::Mpich, TWO, spec.clone()),
        format!("mpirun -genvnone -hosts 10.0.0.4:2,10.0.0.5:2 -n 4 {ranks}")
    );
    assert_eq!(ports(&assignment(TWO, 0, spec), 0), 0);
}

#[test]
fn every_mpi_can_reach_the_other_nodes() {
    let first = assignment(TWO, 0, custom());
    let facts = NodeFacts {
        tools: Some(crate::process::tools::Tools {
            dir: "/d/tools".into(),
            loader: Some("ld.so".into()),
            original: None,
        }),
        ..facts()
    };
    let layout = Layout::new(&crate::layout::Dirs::new("/d".into()), &first, &facts).unwrap();
    let root = "/d/jobs/0d1e2f304152-1";
    assert_eq!(
        layout.run_program.as_deref(),
        Some(
            format!(
                "#!/bin/sh\nunset LD_PRELOAD\nexec /d/tools/ld.so --library-path /d/tools /d/tools/trainyard-agent call {root}/run.sock \
                 \"$0\" \"$@\"\n"
            )
            .as_str()
        )
    );
    for name in [
        "OMPI_MCA_plm_rsh_agent",
        "PRTE_MCA_plm_ssh_agent",
        "HYDRA_LAUNCHER_EXEC",
        "I_MPI_HYDRA_BOOTSTRAP_EXEC",
    ] {
        assert_eq!(layout.environment()[name], "trainyard-run", "{name}");
    }
    assert_eq!(
        layout.task_environment(&[])["PATH"],
        format!("{root}/bin:/usr/bin:/bin")
    );
    assert_eq!(
        layout.environment()["OMPI_MCA_btl_tcp_if_include"],
        "10.0.0.4/31"
    );
}
