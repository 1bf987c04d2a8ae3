//! What the agents of a random history report.

use trainyard_core::levels::Level;

use super::*;

impl Chaos {
    /// What the agent of a node would say by now; now and then it is wrong, or of the past.
    fn observed(&self, node: &str, s: &Step) -> Observed {
        let desired = self.state.desired(&format!("nodes/{node}"));
        let honest = s.b > 40;
        let attempts = desired
            .assignments
            .iter()
            .filter(|_| s.b > 10)
            .map(|order| {
                let stopping = order.phase() == AttemptPhase::Stop;
                let phase = match (stopping && honest, s.c % 8) {
                    (true, _) | (_, 6) => AttemptNodePhase::Cleaned,
                    (_, 0) => AttemptNodePhase::Preparing,
                    (_, 1) => AttemptNodePhase::Prepared,
                    (_, 2) => AttemptNodePhase::Failed,
                    (_, 3) => AttemptNodePhase::Running,
                    _ => AttemptNodePhase::Exited,
                };
                ObservedAttempt {
                    job: order.job.clone(),
                    uid: order.uid.clone(),
                    attempt: order.attempt,
                    epoch: order.epoch - u64::from(s.b < 20),
                    status: Some(AttemptNodeStatus {
                        phase: phase.into(),
                        exit_code: (phase == AttemptNodePhase::Exited)
                            .then(|| i32::from(s.d.is_multiple_of(3))),
                        run_time: (phase == AttemptNodePhase::Cleaned && s.d > 60).then(|| {
                            prost_types::Duration {
                                seconds: i64::from(s.c) * 30,
                                nanos: 0,
                            }
                        }),
                        gpus_idle_seconds: order.idle_warning_seconds * u32::from(s.d > 50),
                        has_write_cache: s.c.is_multiple_of(7),
                        errors: (phase == AttemptNodePhase::Cleaned && s.c.is_multiple_of(11))
                            .then(|| BatchAiError {
                                code: ["FileConflict", "ObjectStoreError"][usize::from(s.d % 2)]
                                    .into(),
                                ..BatchAiError::default()
                            })
                            .into_iter()
                            .collect(),
                        time_limit_seconds: (s.d > 30).then_some(60),
                        usage: (s.d > 40).then(|| usage(s.b, s.c)),
                        ..AttemptNodeStatus::default()
                    }),
                    ..Default::default()
                }
            })
            .collect();
        let setup = desired.setup.as_ref().map(|order| ObservedSetup {
            cluster: order.cluster.clone(),
            cluster_uid: order.cluster_uid.clone(),
            status: Some(NodeSetupStatus {
                epoch: order.epoch - u64::from(s.b < 30),
                phase: if honest { 2 } else { i32::from(s.c % 5) },
                boot_id: format!("boot-{}", s.d % 2),
                ..NodeSetupStatus::default()
            }),
            ..Default::default()
        });
        let exports = desired
            .exports
            .iter()
            .map(|order| ExportStatus {
                file_server: order.file_server.clone(),
                uid: order.uid.clone(),
                ready: !s.c.is_multiple_of(4),
                export: format!("/{}", order.uid),
                port: 2049,
                capacity_bytes: u64::from(s.d) * 1000,
                errors: (s.c.is_multiple_of(4) && s.d > 99)
                    .then(BatchAiError::default)
                    .into_iter()
                    .collect(),
                ..ExportStatus::default()
            })
            .collect();
        let condition = (s.b.is_multiple_of(7)).then(|| NodeCondition {
            name: "DiskFull".into(),
            severity: i32::from(s.b % 3),
            message: "full".into(),
            tolerated: false,
            ..Default::default()
        });
        Observed {
            sequence: 1,
            attempts,
            setup,
            exports,
            conditions: condition.into_iter().collect(),
            dismissed: desired.dismissed,
            shut_down: s.b % 23 == 5 && self.state.feature_level().supports(Level::new(11)),
            ..Default::default()
        }
    }

    pub(super) fn hello(&self, s: &Step) -> Hello {
        let node = node(s.a);
        Hello {
            inventory: Some(Inventory {
                address: format!("10.0.0.{}", s.a % 4),
                cpus: 8,
                gpus: (0..u32::from(s.a % 4) * 2)
                    .map(|index| Gpu {
                        index,
                        uuid: format!("GPU-{}-{index}", s.a % 4),
                        memory_bytes: u64::from(s.a % 4) * 20_000_000_000,
                        // Pairs of replicas, or of MIG instances for the first card.
                        card: (s.c % 7 == 3).then_some(index / 2),
                        replicas: if s.c % 7 == 3 && index > 1 { 2 } else { 0 },
                        mig_profile: if s.c % 7 == 3 && index < 2 { "1g" } else { "" }.to_owned(),
                        ..Gpu::default()
                    })
                    .collect(),
                labels: (s.c % 5 < 3)
                    .then(|| "fast".to_owned())
                    .into_iter()
                    .collect(),
                can_export: true,
                continues_jobs: self.state.feature_level().supports(Level::FLOOR),
                task_users: vec!["alice".to_owned()],
                mac: "02:00:00:00:00:01".to_owned(),
                ..Inventory::default()
            }),
            boot_id: format!("boot-{}", u8::from(s.d < 40)),
            node_class: "reported".to_owned(),
            node_class_is_set: s.a.is_multiple_of(2),
            observed: Some(self.observed(&node, s)),
            node,
            ..Hello::default()
        }
    }

    pub(super) fn report(&self, s: &Step) -> Option<Kind> {
        let name = format!("nodes/{}", node(s.a));
        let known = self.state.node(&name)?;
        let observed = self.observed(&node(s.a), s);
        Some(Kind::ReportAttempts(store::ReportAttempts {
            node: name,
            session_epoch: known.session_epoch - u64::from(s.b < 5),
            attempts: observed.attempts,
            setup: observed.setup,
            exports: observed.exports,
            conditions: observed.conditions,
            dismissed: observed.dismissed,
            shut_down: observed.shut_down,
            ..Default::default()
        }))
    }
}

/// One step in which a GPU was idle for some of the time.
fn usage(idle: u8, checkpoint: u8) -> Box<trainyard_proto::v1::AttemptNodeUsage> {
    let mut usage = Box::<trainyard_proto::v1::AttemptNodeUsage>::default();
    usage.checkpoint_seconds = checkpoint.into();
    let curve = usage.curve.insert(Default::default());
    (curve.step_seconds, curve.end_seconds) = (256, 256.0);
    curve.points.push(trainyard_proto::v1::UsagePoint {
        sampled_seconds: 256.0,
        gpu_percent: Some(50.0),
        measured_gpu_seconds: 256.0,
        idle_gpu_seconds: idle.into(),
        ..Default::default()
    });
    usage
}
