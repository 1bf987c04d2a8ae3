//! The scheduling policy of a cluster: set when it is created, changed and taken away later.

use prost_types::{Duration, FieldMask};
use trainyard_proto::v1::*;
use trainyard_store::v1 as store;
use trainyard_store::v1::command::Kind;

use crate::world::{C, World};

fn update(policy: Option<SchedulingPolicy>, paths: &[&str]) -> Kind {
    Kind::UpdateCluster(store::UpdateCluster {
        cluster: Some(Cluster {
            name: C.into(),
            scheduling_policy: policy,
            ..Default::default()
        }),
        update_mask: Some(FieldMask {
            paths: paths.iter().map(|path| (*path).to_owned()).collect(),
        }),
    })
}

#[test]
fn a_policy_changes_without_the_size_of_the_cluster() {
    let mut w = World::new(2, 4);
    let policy = SchedulingPolicy {
        order: QueueOrder::Fifo.into(),
        backfill_depth: Some(0),
        half_life: Some(Duration {
            seconds: 86_400,
            nanos: 0,
        }),
        ..SchedulingPolicy::default()
    };
    let before = w.state.cluster(C).unwrap();
    assert_eq!(before.scheduling_policy, None);
    w.ok(update(Some(policy), &["scheduling_policy"]));
    let after = w.state.cluster(C).unwrap();
    assert_eq!(after.scheduling_policy, Some(policy));
    assert_ne!(after.etag, before.etag);
    assert_eq!(after.scale_settings, before.scale_settings);
    assert_eq!(after.target_node_count, 2);
    w.check();
    w.ok(update(None, &["scheduling_policy"]));
    assert_eq!(w.state.cluster(C).unwrap().scheduling_policy, None);
    assert!(w.apply(update(None, &["vm_size"])).reply.is_err());
}
