use std::os::unix::fs::MetadataExt;

use trainyard_proto::v1::{
    Assignment, AttemptNode, EnvironmentVariable, InputDirectory, Interconnect, JobSpec,
    OutputDirectory, Volume, volume,
};

use super::*;
use crate::accounts::job_users::JobOwners;
use crate::os::user::Credentials;

/// An attempt of a job on some nodes, seen by the node of that index.
pub(crate) fn assignment(
    nodes: &[(&str, &str, &[u32])],
    node_index: u32,
    spec: JobSpec,
) -> Assignment {
    Assignment {
        job: "workspaces/w/experiments/e/jobs/j".into(),
        uid: "0d1e2f30-4152-6374-8596-a7b8c9dadbec".into(),
        attempt: 1,
        epoch: 7,
        spec: Some(spec),
        nodes: nodes
            .iter()
            .map(|(name, address, gpus)| AttemptNode {
                node: format!("nodes/{name}"),
                address: (*address).into(),
                gpus: gpus.to_vec(),
                whole_node: true,
                epoch: 0,
                ..Default::default()
            })
            .collect(),
        node_index,
        path_segment: "wuid/workspaces/w/experiments/e/jobs/j/juid".into(),
        cluster: "workspaces/w/clusters/c".into(),
        cluster_volumes: vec![host_volume("ext")],
        ..Assignment::default()
    }
}

pub(crate) fn host_volume(relative: &str) -> Volume {
    Volume {
        relative_mount_path: relative.into(),
        source: Some(volume::Source::HostPath("/srv".into())),
        ..Default::default()
    }
}

pub(crate) fn spec() -> JobSpec {
    JobSpec {
        std_out_err_path_prefix: "$AZ_BATCHAI_MOUNT_ROOT/ext".into(),
        ..JobSpec::default()
    }
}

pub(crate) fn variable(name: &str, value: &str) -> EnvironmentVariable {
    EnvironmentVariable {
        name: name.into(),
        value: value.into(),
    }
}

pub(crate) fn facts() -> NodeFacts {
    let user = |name: &str, id| TaskUser {
        name: name.into(),
        home: Some(format!("/home/{name}").into()),
        is_locked: false,
        credentials: Credentials {
            uid: id,
            gid: id,
            groups: vec![id],
        },
    };
    NodeFacts {
        interface: Some("eth0".into()),
        path: "/usr/bin:/bin".into(),
        default_python: "python3".into(),
        rendezvous_port: 29500,
        ..NodeFacts::new(user("trainyard", 990), user("root", 0))
    }
}

pub(crate) fn layout(assignment: &Assignment) -> Result<Layout, LayoutError> {
    Layout::new(&Dirs::new("/d".into()), assignment, &facts())
}

const ONE: &[(&str, &str, &[u32])] = &[("n-1", "10.0.0.4", &[0, 1])];
const TWO: &[(&str, &str, &[u32])] = &[("n-1", "10.0.0.4", &[0, 1]), ("n-2", "10.0.0.5", &[2, 3])];

#[test]
fn the_output_tree_is_batch_ais() {
    let spec = JobSpec {
        output_directories: vec![
            OutputDirectory {
                id: "MODEL".into(),
                path_prefix: "$AZ_BATCHAI_MOUNT_ROOT/ext".into(),
                path_suffix: "/models//best/".into(),
                ..Default::default()
            },
            OutputDirectory {
                id: "RAW".into(),
                path_prefix: "/data/$WHERE".into(),
                ..Default::default()
            },
        ],
        input_directories: vec![InputDirectory {
            id: "DATA".into(),
            path: "$AZ_BATCHAI_JOB_MOUNT_ROOT/in".into(),
            ..Default::default()
        }],
        environment_variables: vec![variable("WHERE", "${AZ_BATCHAI_CLUSTER_NAME}-out")],
        ..spec()
    };
    let layout = layout(&assignment(ONE, 0, spec)).unwrap();
    let segment = "wuid/workspaces/w/experiments/e/jobs/j/juid";
    let expect = |path: &str| PathBuf::from(path.replace("SEGMENT", segment));
    assert_eq!(layout.mount_root, expect("/d/mounts/w/c"));
    assert_eq!(layout.job_root, expect("/d/jobs/0d1e2f304152-1"));
    assert_eq!(layout.job_mounts, expect("/d/jobs/0d1e2f304152-1/mounts"));
    assert_eq!(
        layout.state_dir,
        expect("/d/attempts/0d1e2f30-4152-6374-8596-a7b8c9dadbec-1")
    );
    assert_eq!(
        layout.spool_dir,
        expect("/d/spool/0d1e2f30-4152-6374-8596-a7b8c9dadbec-1")
    );
    assert_eq!(
        layout.stdouterr_dir,
        expect("/d/mounts/w/c/ext/SEGMENT/stdouterr")
    );
    assert_eq!(layout.output_dir("stdouterr"), Some(&layout.stdouterr_dir));
    assert_eq!(
        layout.output_dir("MODEL"),
        Some(&expect("/d/mounts/w/c/ext/SEGMENT/outputs/models/best").into())
    );
    assert_eq!(
        layout.output_dir("RAW"),
        Some(&expect("/data/c-out/SEGMENT/outputs").into())
    );
    assert_eq!(layout.output_dir("NONE"), None);
    assert_eq!(
        layout.environment()["AZ_BATCHAI_INPUT_DATA"],
        "/d/jobs/0d1e2f304152-1/mounts/in"
    );
    let below: Vec<_> = layout
        .directories
        .into_iter()
        .map(|directory| directory.volume)
        .collect();
    assert_eq!(
        below,
        [
            Some(expect("/d/mounts/w/c/ext")),
            Some(expect("/d/mounts/w/c/ext")),
            None
        ]
    );
}

#[test]
fn file_names_carry_the_node_only_where_there_are_several() {
    let one = layout(&assignment(ONE, 0, spec())).unwrap();
    assert_eq!(one.environment_file(), "environment.txt");
    assert_eq!(
        one.preparation_files(),
        ("stdout-job_prep.txt".into(), "stderr-job_prep.txt".into())
    );
    assert_eq!(one.shared_target, None);

    let two = layout(&assignment(TWO, 1, spec())).unwrap();
    assert_eq!(two.environment_file(), "environment-n-2.txt");
    assert_eq!(
        two.preparation_files(),
        (
            "stdout-job_prep-n-2.txt".into(),
            "stderr-job_prep-n-2.txt".into()
        )
    );
    assert_eq!(
        two.shared_target,
        Some(UserPath::from(
            "/d/mounts/w/c/ext/wuid/workspaces/w/experiments/e/jobs/j/juid/shared"
        ))
    );
    assert_eq!(two.hostfile_text, "10.0.0.4 slots=2\n10.0.0.5 slots=2\n");
}

#[test]
fn the_environment_of_a_node() {
    let layout = layout(&assignment(TWO, 1, spec())).unwrap();
    let expected = [
        ("AZ_BATCHAI_CLUSTER_NAME", "c"),
        ("AZ_BATCHAI_GPU_COUNT", "2"),
        ("AZ_BATCHAI_IS_CURRENT_NODE_MASTER", "false"),
        ("AZ_BATCHAI_JOB_MASTER_NODE_IP", "10.0.0.4"),
        ("AZ_BATCHAI_JOB_MOUNT_ROOT", "/d/jobs/0d1e2f304152-1/mounts"),
        ("AZ_BATCHAI_JOB_TEMP", "/d/jobs/0d1e2f304152-1"),
        ("AZ_BATCHAI_JOB_TEMP_DIR", "/d/jobs/0d1e2f304152-1"),
        ("AZ_BATCHAI_JOB_WORK_DIR", "/d/jobs/0d1e2f304152-1"),
        ("AZ_BATCHAI_MOUNT_ROOT", "/d/mounts/w/c"),
        (
            "AZ_BATCHAI_MPI_HOST_FILE",
            "/d/jobs/0d1e2f304152-1/hostfile",
        ),
        ("AZ_BATCHAI_MPI_MASTER_NODE", "10.0.0.4"),
        ("AZ_BATCHAI_NODE_IP", "10.0.0.5"),
        ("AZ_BATCHAI_NUM_GPUS", "2"),
        ("AZ_BATCHAI_NUM_GPUS_PER_NODE", "2"),
        (
            "AZ_BATCHAI_SHARED_JOB_TEMP",
            "/d/jobs/0d1e2f304152-1/shared",
        ),
        (
            "AZ_BATCHAI_STDOUTERR_DIR",
            "/d/mounts/w/c/ext/wuid/workspaces/w/experiments/e/jobs/j/juid/stdouterr",
        ),
        ("AZ_BATCH_HOST_LIST", "10.0.0.4,10.0.0.5"),
        ("AZ_BATCH_NODE_LIST", "10.0.0.4;10.0.0.5"),
        ("CUDA_DEVICE_ORDER", "PCI_BUS_ID"),
        ("CUDA_VISIBLE_DEVICES", "2,3"),
        ("FI_TCP_IFACE", "eth0"),
        ("GLOO_SOCKET_IFNAME", "eth0"),
        ("HOME", "/home/trainyard"),
        ("LANG", "C.UTF-8"),
        ("LOGNAME", "trainyard"),
        ("NCCL_SOCKET_IFNAME", "eth0"),
        ("PATH", "/usr/bin:/bin"),
        ("PYTHONUNBUFFERED", "1"),
        ("SHELL", "/bin/bash"),
        ("TMPDIR", "/d/jobs/0d1e2f304152-1/tmp"),
        ("TMUX_TMPDIR", "/d/jobs/0d1e2f304152-1/tmp"),
        ("TRAINYARD_ADDRESSES", "10.0.0.4,10.0.0.5"),
        ("TRAINYARD_ATTEMPT", "1"),
        ("TRAINYARD_GPU_COUNT", "2"),
        ("TRAINYARD_HOST_FILE", "/d/jobs/0d1e2f304152-1/hostfile"),
        ("TRAINYARD_JOB", "workspaces/w/experiments/e/jobs/j"),
        (
            "TRAINYARD_LOG_DIR",
            "/d/mounts/w/c/ext/wuid/workspaces/w/experiments/e/jobs/j/juid/stdouterr",
        ),
        ("TRAINYARD_NODE", "n-2"),
        ("TRAINYARD_NODES", "n-1,n-2"),
        ("TRAINYARD_NODE_ADDRESS", "10.0.0.5"),
        ("TRAINYARD_NODE_COUNT", "2"),
        ("TRAINYARD_NODE_INDEX", "1"),
        ("TRAINYARD_STEP_SOCKET", "/d/jobs/0d1e2f304152-1/run.sock"),
        ("UCX_NET_DEVICES", "eth0"),
        ("USER", "trainyard"),
    ];
    let environment = layout.environment();
    let found: Vec<(&str, &str)> = environment
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect();
    assert_eq!(found, expected);
}

#[test]
fn the_users_variables_win_but_for_gpus_that_others_hold() {
    let spec = JobSpec {
        environment_variables: vec![
            variable("PATH", "/opt/bin:$PATH"),
            variable("GLOO_SOCKET_IFNAME", "ib0"),
            variable("CUDA_VISIBLE_DEVICES", "0,1,2,3"),
            variable("CUDA_DEVICE_ORDER", "FASTEST_FIRST"),
            variable("WHICH", "$AZ_BATCHAI_TASK_INDEX"),
        ],
        ..spec()
    };
    let mut assignment = assignment(ONE, 0, spec);
    let environment = |assignment: &Assignment| {
        layout(assignment)
            .unwrap()
            .task_environment(&[("AZ_BATCHAI_TASK_INDEX", "5".into())])
    };
    let whole = environment(&assignment);
    assert_eq!(whole["PATH"], "/opt/bin:/usr/bin:/bin");
    assert_eq!(whole["GLOO_SOCKET_IFNAME"], "ib0");
    assert_eq!(whole["CUDA_VISIBLE_DEVICES"], "0,1,2,3");
    assert_eq!(whole["CUDA_DEVICE_ORDER"], "FASTEST_FIRST");
    assert_eq!(whole["WHICH"], "5");

    assignment.nodes[0].whole_node = false;
    assert_eq!(environment(&assignment)["CUDA_VISIBLE_DEVICES"], "0,1");
    assert_eq!(environment(&assignment)["CUDA_DEVICE_ORDER"], "PCI_BUS_ID");
    assignment.nodes[0].gpus.clear();
    let none = environment(&assignment);
    assert_eq!(none["CUDA_VISIBLE_DEVICES"], "", "it sees no GPU");
    assert_eq!(none["AZ_BATCHAI_NUM_GPUS"], "0");
}

#[test]
fn under_a_filter_gpus_are_numbered_from_zero_and_keep_the_order_of_their_links() {
    let spec = JobSpec {
        environment_variables: vec![variable("MINE", "$CUDA_VISIBLE_DEVICES")],
        ..spec()
    };
    let assignment = assignment(&[("n-1", "10.0.0.4", &[6, 2, 5])], 0, spec);
    let facts = NodeFacts {
        filtered_gpus: Some(vec![2, 5, 6]),
        ..facts()
    };
    let layout = Layout::new(&Dirs::new("/d".into()), &assignment, &facts).unwrap();
    let environment = layout.task_environment(&[]);
    assert_eq!(environment["CUDA_VISIBLE_DEVICES"], "2,0,1");
    assert_eq!(environment["MINE"], "2,0,1");
}

#[test]
fn root_only_where_the_workspace_allows_it() {
    let mut assignment = assignment(ONE, 0, spec());
    assert_eq!(layout(&assignment).unwrap().user.name, "trainyard");
    assignment.run_as_root = true;
    assert_eq!(layout(&assignment).unwrap().user.name, "root");
}

#[test]
fn paths_that_leave_their_place_are_refused_by_field() {
    let prefix = |prefix: &str| {
        assignment(
            ONE,
            0,
            JobSpec {
                std_out_err_path_prefix: prefix.into(),
                ..spec()
            },
        )
    };
    let suffix = assignment(
        ONE,
        0,
        JobSpec {
            output_directories: vec![OutputDirectory {
                id: "O".into(),
                path_prefix: "/x".into(),
                path_suffix: "../../y".into(),
                ..Default::default()
            }],
            ..spec()
        },
    );
    let volumes = |paths: &[&str]| {
        let mut assignment = assignment(ONE, 0, spec());
        assignment.job_volumes = paths.iter().map(|path| host_volume(path)).collect();
        assignment
    };
    let mut uid = assignment(ONE, 0, spec());
    uid.uid = "../../etc".into();
    let cases = [
        (prefix("$UNDEFINED/x/.."), "stdOutErrPathPrefix"),
        (prefix("relative"), "stdOutErrPathPrefix"),
        (suffix, "outputDirectories[0].pathSuffix"),
        (volumes(&["/etc"]), "relativeMountPath"),
        (volumes(&["a/../../b"]), "relativeMountPath"),
        (volumes(&["a", "a/b"]), "relativeMountPath"),
        (volumes(&["a", "./a"]), "relativeMountPath"),
        (volumes(&["."]), "relativeMountPath"),
        (uid, "uid"),
    ];
    for (assignment, field) in cases {
        let error = layout(&assignment).unwrap_err();
        assert_eq!(error.field, field, "{error}");
    }
}

#[test]
fn local_directories_can_be_made_twice_and_keep_their_modes() {
    let data = tempfile::tempdir().unwrap();
    let dirs = Dirs::new(data.path().join("data"));
    dirs.prepare().unwrap();
    let own = TaskUser::root_or_self().unwrap();
    let facts = NodeFacts {
        task_user: own.clone(),
        further_users: Vec::new(),
        owners: JobOwners::default(),
        root_user: own,
        ..facts()
    };
    for (nodes, shared_is_link) in [(ONE, false), (TWO, true)] {
        let mut assignment = assignment(nodes, 0, spec());
        assignment.attempt = u32::from(shared_is_link) + 1;
        let mut layout = Layout::new(&dirs, &assignment, &facts).unwrap();
        layout.run_program = Some("#!/bin/sh\n".to_owned());
        layout.create_local_dirs().unwrap();
        let program = std::fs::File::open(layout.programs.join(RUN_PROGRAM)).unwrap();
        program.set_modified(std::time::UNIX_EPOCH).unwrap();
        layout.create_local_dirs().unwrap();
        assert_eq!(program.metadata().unwrap().mtime(), 0, "written again");
        let mode = |path: &Path| path.symlink_metadata().unwrap().mode() & 0o7777;
        assert_eq!(mode(&layout.job_root), 0o1700);
        assert_eq!(mode(&layout.spool_dir), 0o700);
        assert_eq!(mode(&layout.job_mounts), 0o755);
        assert_eq!(layout.shared_temp.is_symlink(), shared_is_link);
        assert_eq!(
            std::fs::read_to_string(&layout.hostfile).unwrap(),
            layout.hostfile_text
        );
    }
}

#[test]
fn each_attempt_has_a_shared_directory_of_its_own() {
    let mut assignment = assignment(TWO, 0, spec());
    let target = |assignment: &Assignment| layout(assignment).unwrap().shared_target.unwrap();
    let first = target(&assignment);
    assignment.attempt = 2;
    let second = target(&assignment);
    assert!(first.to_string().ends_with("/shared"), "{first}");
    assert!(second.to_string().ends_with("/shared-2"), "{second}");
}

#[test]
fn a_cluster_chooses_among_the_users_that_the_agent_allows() {
    let dirs = Dirs::new("/d".into());
    let mut facts = facts();
    facts.further_users = vec![TaskUser {
        name: "alice".into(),
        ..facts.task_user.clone()
    }];
    assert_eq!(facts.user_names(), ["trainyard", "alice"]);
    let mut assignment = assignment(ONE, 0, spec());
    for (wanted, as_root, user) in [
        ("", false, "trainyard"),
        ("alice", false, "alice"),
        ("trainyard", false, "trainyard"),
        ("alice", true, "root"),
    ] {
        assignment.task_user = wanted.to_owned();
        assignment.run_as_root = as_root;
        let layout = Layout::new(&dirs, &assignment, &facts).unwrap();
        assert_eq!(layout.user.name, user, "{wanted} {as_root}");
    }
    assignment.run_as_root = false;
    for refused in ["mallory", "root"] {
        assignment.task_user = refused.to_owned();
        let error = Layout::new(&dirs, &assignment, &facts).unwrap_err();
        assert_eq!(error.field, "userAccountSettings.adminUserName");
        assert!(error.message.contains("task_users"), "{error}");
    }
}

#[test]
fn nccl_must_use_infiniband_where_the_cluster_demands_it_unless_the_job_says_otherwise() {
    let net = |infiniband, own: Option<&str>| {
        let mut assignment = assignment(TWO, 0, spec());
        assignment.interconnect.get_or_insert_default().infiniband = infiniband;
        let variables = &mut assignment.spec.as_mut().unwrap().environment_variables;
        variables.extend(own.map(|value| trainyard_proto::v1::EnvironmentVariable {
            name: "NCCL_NET".to_owned(),
            value: value.to_owned(),
        }));
        let layout = Layout::new(&Dirs::new("/d".into()), &assignment, &facts()).unwrap();
        layout.task_environment(&[]).get("NCCL_NET").cloned()
    };
    assert_eq!(net(Some(true), None).as_deref(), Some("IB"));
    assert_eq!(net(Some(true), Some("Socket")).as_deref(), Some("Socket"));
    assert_eq!((net(None, None), net(Some(false), None)), (None, None));
}

#[test]
fn the_cluster_may_choose_the_network_between_its_nodes() {
    let network = |interconnect: Option<Interconnect>, has_fabric| {
        let assignment = Assignment {
            interconnect,
            ..assignment(TWO, 0, spec())
        };
        let facts = NodeFacts {
            has_fabric,
            ..facts()
        };
        let layout = Layout::new(&Dirs::new("/d".into()), &assignment, &facts).unwrap();
        ["NCCL_SOCKET_IFNAME", "UCX_NET_DEVICES", "NCCL_IB_DISABLE"]
            .map(|name| layout.environment().get(name).cloned().unwrap_or_default())
    };
    let chosen = |interface: &str, infiniband| {
        Some(Interconnect {
            interface: interface.into(),
            infiniband,
            ..Default::default()
        })
    };
    assert_eq!(network(None, false), ["eth0", "eth0", ""]);
    assert_eq!(network(None, true), ["eth0", "", ""]);
    assert_eq!(network(chosen("ib0", None), true), ["ib0", "", ""]);
    assert_eq!(
        network(chosen("", Some(false)), true),
        ["eth0", "eth0", "1"]
    );
}

#[test]
fn a_default_that_would_break_the_job_is_left_out() {
    let sets = |name: &str, nodes: usize, command: &str| {
        let mut assignment = assignment(TWO, 0, spec());
        assignment.nodes.truncate(nodes);
        assignment.interconnect = Some(Interconnect {
            interface: "ib0".into(),
            infiniband: Some(true),
            ..Default::default()
        });
        let toolkit = &mut assignment.spec.as_mut().unwrap().custom_toolkit_settings;
        toolkit.get_or_insert_default().command_line = command.to_owned();
        let layout = Layout::new(&Dirs::new("/d".into()), &assignment, &facts()).unwrap();
        layout.environment().contains_key(name)
    };
    assert!(sets("NCCL_NET", 2, "NCCL_IB_DISABLE=0 train"));
    assert!(!sets("NCCL_NET", 2, "NCCL_IB_DISABLE=1 train"));
    assert!(!sets("NCCL_NET", 1, "train"));
    assert!(sets("APPTAINERENV_TMPDIR", 1, "apptainer exec a.sif train"));
    assert!(!sets(
        "APPTAINERENV_TMPDIR",
        1,
        "apptainer exec -B $TMPDIR a.sif train"
    ));
}
