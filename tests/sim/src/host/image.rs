//! Chooses the version of a job's image on a simulated host, as `trainyard_agent::attempt` does.
//! The registry gets a new version every second, and a host's own copy is always older.

use trainyard_agent::layout::AttemptKey;
use trainyard_proto::v1::ImageVersion;

use super::Host;
use crate::clock::SECOND;
use crate::env::Env;

impl Host {
    /// Reports a version, and adopts the agreed one. Returns whether the preparation can go on.
    pub(super) fn choose_image(&mut self, env: &mut Env, key: &AttemptKey) -> bool {
        let Some(record) = self.disk.records.get(key) else {
            return true;
        };
        let assignment = &record.assignment;
        let Some(order) = assignment.image_order.clone() else {
            return true;
        };
        let (is_alone, asks) = (assignment.nodes.len() == 1, assignment.node_index == 0);
        let resolved = ImageVersion {
            name: assignment.image.clone(),
            id: if asks {
                format!("push {}", env.now / SECOND)
            } else {
                format!("copy of n{}", self.index)
            },
            is_current: asks,
            ..ImageVersion::default()
        };
        let reported = record.status.image.as_deref().cloned();
        let ordered = order.version.map(|it| ImageVersion {
            is_current: false,
            ..it
        });
        let chosen = match (&reported, ordered) {
            (Some(own), Some(other)) if order.is_final && own.id != other.id => other,
            (Some(own), _) => own.clone(),
            (None, ordered) => ordered.unwrap_or(resolved),
        };
        if reported.as_ref() != Some(&chosen) {
            let index = self.index;
            env.note(|| format!("n{index} {key}: image '{}'", chosen.id));
            self.show(env, key, |status| status.image = Some(Box::new(chosen)));
        }
        is_alone || order.is_final
    }
}
