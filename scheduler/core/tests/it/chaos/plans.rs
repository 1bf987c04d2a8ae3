//! Random plans, which the state must check before it applies them.

use trainyard_core::levels::Level;

use super::*;

impl Chaos {
    /// A plan that placement would never make.
    pub(super) fn wild_plan(&self, s: &Step) -> store::ApplyPlan {
        let jobs = self.jobs();
        let starts = jobs
            .iter()
            .map(|j| store::Start {
                job: j.name.clone(),
                uid: j.uid.clone(),
                nodes: vec![store::StartNode {
                    node: format!("nodes/{}", node(s.b)),
                    gpus: (0..u32::from(s.c % 4)).collect(),
                    whole_node: s.d.is_multiple_of(2),
                }],
                out_of_turn: s.b.is_multiple_of(3),
                trial_seconds: u32::from(s.b.is_multiple_of(6)),
            })
            .collect();
        store::ApplyPlan {
            trial_ends: jobs
                .iter()
                .filter(|_| s.c.is_multiple_of(5))
                .map(|j| store::TrialEnd {
                    job: j.name.clone(),
                    uid: j.uid.clone(),
                    continues: s.d.is_multiple_of(2),
                })
                .collect(),
            assignments: (0..4)
                .map(|n| store::NodeAssignment {
                    node: format!("nodes/{}", node(n)),
                    cluster: cluster(s.a, s.b),
                })
                .collect(),
            starts,
            attempt_verdicts: Vec::new(),
            node_effects: Vec::new(),
            due_jobs: jobs.iter().map(|job| job.name.clone()).collect(),
            idle_stops: Vec::from_iter(jobs.iter().map(|j| store::Preemption {
                job: j.name.clone(),
                uid: j.uid.clone(),
                attempt: 1,
                to: job(s.a, s.c),
                ..store::Preemption::default()
            })),
            queue_reservations: vec![store::QueueReservations {
                turn_job: String::new(),
                cluster: cluster(s.a, s.b),
                reservations: jobs
                    .iter()
                    .map(|j| store::JobReservation {
                        was_overtaken: s.c.is_multiple_of(3),
                        job: j.name.clone(),
                        sequence: j.sequence,
                        nodes: vec![format!("nodes/{}", node(s.b))],
                        firm_from_s: Some(s.c.into()),
                        is_claim: s.d.is_multiple_of(2),
                    })
                    .collect(),
                overdue: jobs
                    .iter()
                    .take(1)
                    .map(|j| store::OverdueJob {
                        job: j.name.clone(),
                        sequence: j.sequence,
                        user: j.user.clone(),
                    })
                    .collect(),
            }],
            verdicts: vec![store::NodeVerdict {
                node: format!("nodes/{}", node(s.a)),
                verdict: i32::from(s.d % 6),
                similar_jobs: u64::from(s.b),
            }],
            releases: vec![store::NodeRelease {
                node: format!("nodes/{}", node(s.c)),
                cluster: cluster(s.a, s.b),
                option: i32::from(s.d % 5),
                cause: i32::from(s.d % 6),
                to: job(s.b, s.d),
            }],
            targets: vec![store::ClusterTarget {
                cluster: cluster(s.b, s.c),
                target: u32::from(s.d % 6),
            }],
            replacements: jobs
                .iter()
                .map(|j| store::Replacement {
                    job: j.name.clone(),
                    uid: j.uid.clone(),
                    attempt: 1,
                    lost: format!("nodes/{}", node(s.c)),
                    node: Some(store::StartNode {
                        node: format!("nodes/{}", node(s.b)),
                        gpus: (0..u32::from(s.c % 4)).collect(),
                        whole_node: s.d.is_multiple_of(2),
                    }),
                })
                .collect(),
            preemptions: jobs
                .iter()
                .map(|j| store::Preemption {
                    job: j.name.clone(),
                    uid: j.uid.clone(),
                    attempt: 1,
                    to: job(s.a, s.c),
                    for_guarantee: s.d.is_multiple_of(3),
                    waiting_job: if s.d % 4 == 1
                        && self.state.feature_level().supports(Level::FLOOR)
                    {
                        job(s.a, s.c)
                    } else {
                        String::new()
                    },
                    node: if s.d.is_multiple_of(2) {
                        String::new()
                    } else {
                        format!("nodes/{}", node(s.b))
                    },
                })
                .collect(),
        }
    }
}
