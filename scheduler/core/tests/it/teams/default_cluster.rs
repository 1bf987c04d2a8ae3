//! The default cluster of a workspace.

use super::*;

fn default(w: &World, name: &str) -> String {
    let cluster = w.state.workspace(name).unwrap().default_cluster();
    cluster.replace("workspaces/", "").replace("clusters/", "")
}

fn choose(w: &mut World, name: &str, cluster: &str) -> Result<Reply, Refusal> {
    let update = store::UpdateWorkspace {
        workspace: Some(Workspace {
            name: name.into(),
            default_cluster: Some(cluster.into()),
            ..Workspace::default()
        }),
        update_mask: mask("default_cluster"),
    };
    w.apply(Kind::UpdateWorkspace(update)).reply
}

fn clusters_of(w: &World, mut spec: JobSpec) -> Vec<String> {
    spec.cluster = None;
    w.state.choose_clusters(W, &mut spec, |_| true).unwrap();
    let all = trainyard_shared::job::accessors::clusters(&spec).iter();
    all.map(|it| it.id.rsplit('/').next().unwrap().to_owned())
        .collect()
}

#[test]
fn only_an_update_or_the_loss_of_the_default_changes_it() {
    let (mut w, guest) = (site(1), workspace("a"));
    for name in ["w/clusters/z", "w/clusters/a", "a/clusters/own"] {
        w.cluster(&format!("workspaces/{name}"), 0).unwrap();
    }
    assert_eq!([default(&w, W), default(&w, &guest)], ["w/c", "w/c"]);
    assert_eq!(clusters_of(&w, gpus(1)), ["c"]);
    for wrong in ["typo", "workspaces/w/clusters/z", "a b"] {
        choose(&mut w, &guest, wrong).unwrap_err();
    }
    choose(&mut w, &guest, "own").unwrap();
    assert_eq!(default(&w, &guest), "a/own");
    choose(&mut w, &guest, "c").unwrap();
    w.delete(crate::world::C).unwrap();
    let all = [W, &guest, &workspace("b")].map(|name| default(&w, name));
    assert_eq!(all, ["w/z", "a/own", ""]);
}

#[test]
fn a_cluster_for_short_jobs_does_not_shorten_a_job_that_asks_for_hardware() {
    let mut w = site(1);
    let hour = Some(Duration {
        seconds: 3_600,
        nanos: 0,
    });
    w.ok(Kind::CreateCluster(store::CreateCluster {
        cluster: Some(Cluster {
            name: format!("{W}/clusters/debug"),
            job_limits: Some(JobLimits {
                max_time: hour,
                ..JobLimits::default()
            }),
            ..Cluster::default()
        }),
        ..store::CreateCluster::default()
    }));
    for (mut spec, expected) in [(gpus(1), &["c"][..]), (limited(60), &["c", "debug"])] {
        spec.node_selector.get_or_insert_default().labels = vec!["ib".into()];
        assert_eq!(clusters_of(&w, spec), expected);
    }
}

#[test]
fn an_existing_workspace_gets_the_cluster_that_its_jobs_used() {
    for (partition, expected) in [("", "w/b"), ("batch", "w/c"), ("z", "w/z"), ("gone", "w/b")] {
        let mut w = World::new(1, 0);
        w.ok(Kind::RaiseFeatureLevel(store::RaiseFeatureLevel {
            level: 20,
        }));
        for (name, nodes) in [("z", 1), ("a", 0), ("b", 1)] {
            w.cluster(&format!("{W}/clusters/{name}"), nodes).unwrap();
        }
        w.ok(Kind::UpdateSlurmConfig(SlurmConfig {
            default_partition: partition.into(),
            partitions: [("Batch".to_owned(), "w/c".to_owned())].into(),
            ..SlurmConfig::default()
        }));
        assert_eq!(w.state.workspace(W).unwrap().default_cluster, None);
        w.rise();
        assert_eq!(default(&w, W), expected, "{partition}");
    }
}
