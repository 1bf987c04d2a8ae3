//! The default storage of a workspace, and who gets the object stores of a cluster.

use super::*;

/// Replaces the bindings, given as `NAME=PATH` or `NAME=URL`, and returns the default storage.
fn bind(
    w: &mut World,
    name: &str,
    bindings: &str,
    default: Option<&str>,
) -> Result<Option<String>, Refusal> {
    let binding = |text: &str| {
        let (share, target) = text.split_once('=').unwrap();
        let target = if target.starts_with('/') {
            storage_binding::Target::HostPath(target.into())
        } else {
            storage_binding::Target::Remote(RemoteStorage {
                url: target.into(),
                ..Default::default()
            })
        };
        StorageBinding {
            share: share.into(),
            target: Some(target),
            ..Default::default()
        }
    };
    let paths = ["storage_bindings"]
        .into_iter()
        .chain(default.map(|_| "default_storage"));
    let update = store::UpdateWorkspace {
        workspace: Some(Workspace {
            name: name.into(),
            storage_bindings: bindings.split_whitespace().map(binding).collect(),
            default_storage: default.map(Into::into),
            ..Workspace::default()
        }),
        update_mask: Some(FieldMask {
            paths: paths.map(Into::into).collect(),
        }),
    };
    w.apply(Kind::UpdateWorkspace(update)).reply?;
    Ok(w.state.workspace(name).unwrap().default_storage.clone())
}

#[test]
fn only_its_name_makes_a_bucket_the_default() {
    let mut w = site(1);
    for (bindings, named, default) in [
        ("b=s3://b", None, ""),
        ("b=s3://b z=/z", None, "z"),
        ("a=/a b=s3://b z=/z", None, "z"),
        ("a=/a b=s3://b z=s3://z", None, "a"),
        ("a=/a b=s3://b", Some("b"), "b"),
        ("a=/a b=s3://b?cacheSize=1G", None, "b"),
        ("z=s3://z", None, ""),
        ("a=/a", Some("none"), "none"),
        ("a=/a z=/z", None, "none"),
    ] {
        assert_eq!(
            bind(&mut w, W, bindings, named).unwrap().unwrap(),
            default,
            "{bindings}"
        );
    }
    bind(&mut w, W, "a=/a", Some("typo")).unwrap_err();
    let current = w.state.workspace(W).unwrap();
    let wanted = Workspace {
        default_storage: Some("z".into()),
        ..current.clone()
    };
    assert!(w.state.rebinding_for_operators(current, &wanted).is_some());
}

#[test]
fn an_existing_workspace_keeps_its_first_storage() {
    let mut w = World::new(1, 0);
    w.ok(Kind::RaiseFeatureLevel(store::RaiseFeatureLevel {
        level: 19,
    }));
    assert_eq!(bind(&mut w, W, "z=s3://z a=/a", None).unwrap(), None);
    w.rise();
    assert_eq!(
        bind(&mut w, W, "a=/a z=s3://z", None).unwrap().unwrap(),
        "z"
    );
    assert_eq!(w.state.workspace(W).unwrap().storage_bindings[0].share, "z");
}

#[test]
fn neither_a_guest_nor_root_gets_a_bucket_that_the_owners_jobs_can_write() {
    let mut w = site(1);
    bind(
        &mut w,
        W,
        "sets=s3://b/sets tools=s3://b/tools?readOnly",
        None,
    )
    .unwrap();
    let share = |name: &str| AzureFileShareReference {
        azure_file_url: format!("https://a.file.core.windows.net/{name}"),
        relative_mount_path: name.into(),
        ..Default::default()
    };
    let plain = w.state.cluster(C).unwrap();
    let running = |script: &str| Cluster {
        node_setup: Some(NodeSetup {
            mount_volumes: Some(MountVolumes {
                azure_file_shares: vec![share("sets"), share("tools")],
                ..Default::default()
            }),
            setup_task: Some(SetupTask {
                command_line: format!("sh ${{AZ_BATCHAI_MOUNT_ROOT}}/{script}"),
                std_out_err_path_prefix: "/logs".into(),
                ..Default::default()
            }),
            ..Default::default()
        }),
        ..plain.clone()
    };
    assert!(
        w.state
            .withheld_from_setup(&running("sets/setup.sh"))
            .is_some()
    );
    let cluster = running("tools/setup.sh");
    assert_eq!(w.state.withheld_from_setup(&cluster), None);
    w.delete(C).unwrap();
    w.plan();
    w.ok(Kind::CreateCluster(store::CreateCluster {
        cluster: Some(cluster),
        ..Default::default()
    }));
    w.share(C, &["a"], &[]).unwrap();
    w.plan();

    let order = |w: &World| w.state.desired("nodes/n1").setup.unwrap();
    let has_tools = |w: &World| {
        order(w)
            .volumes
            .iter()
            .any(|volume| volume.relative_mount_path == "tools")
    };
    assert!(has_tools(&w));
    bind(&mut w, &workspace("b"), "all=s3://b", None).unwrap();
    assert!(!has_tools(&w));

    let NodeSetupOrder {
        cluster,
        cluster_uid,
        epoch,
        ..
    } = order(&w);
    let status = Some(NodeSetupStatus {
        epoch,
        phase: NodeSetupPhase::Ready.into(),
        boot_id: w.state.node("nodes/n1").unwrap().boot_id.clone(),
        ..Default::default()
    });
    w.ok(Kind::ReportAttempts(store::ReportAttempts {
        node: "nodes/n1".into(),
        session_epoch: w.state.node("nodes/n1").unwrap().session_epoch,
        setup: Some(ObservedSetup {
            cluster,
            cluster_uid,
            status,
            ..Default::default()
        }),
        ..Default::default()
    }));
    w.start_team_job("a/guest", gpus(1));
    w.start_team_job("w/own", gpus(1));
    for (id, only_workspace) in [("a/member", false), ("a/token", true)] {
        let job = Some(Job {
            name: job(id),
            uid: id.replace('/', "-"),
            user: "admin".into(),
            spec: Some(gpus(1)),
            only_workspace,
            ..Job::default()
        });
        w.ok(Kind::CreateJob(store::CreateJob {
            job,
            ..Default::default()
        }));
    }
    w.plan();
    let assignments = w.state.desired("nodes/n1").assignments;
    let volumes = assignments
        .iter()
        .map(|job| (job.user.as_str(), job.cluster_volumes.len()));
    assert_eq!(
        Vec::from_iter(volumes),
        [("a", 0), ("admin", 2), ("admin", 0), ("w", 2)]
    );
}
