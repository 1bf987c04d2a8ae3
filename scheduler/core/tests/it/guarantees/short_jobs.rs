//! What short jobs and trials may do to the others, and what becomes of a trial.

use super::*;

const SHORT: i64 = 600;

fn short(user: &str, gpus: u32, runs: i64) -> Wish {
    Wish {
        limit: Some(SHORT),
        ..Wish::new(user, 1, gpus, runs, false)
    }
}

fn tried(user: &str, nodes: u32, gpus: u32, runs: i64) -> Wish {
    Wish {
        trial: true,
        ..Wish::new(user, nodes, gpus, runs, false)
    }
}

impl Site {
    /// Ann's jobs fill all nodes, and the first of them ends after an hour. A gang of Bob's is
    /// first in the queue, and no later job of Ann's has its turn before it.
    fn full(gang: u32) -> (Self, String) {
        let mut site = Self::new(QueueOrder::Fairshare, false);
        for runs in [HOUR, DAY, DAY, DAY] {
            site.submit(Wish {
                limit: Some(runs),
                ..Wish::new("ann", 1, GPUS, runs, false)
            });
        }
        site.plan();
        let gang = site.submit(Wish::new("bob", gang, GPUS, DAY, true));
        (site, gang)
    }

    fn run_until(&mut self, end: i64) {
        self.plan();
        while self.now < end {
            self.pass(end - self.now);
            self.plan();
        }
    }

    fn run_for(&mut self, seconds: i64) {
        self.run_until(self.now + seconds);
    }

    fn attempts(&self, name: &str) -> Vec<Attempt> {
        self.state.job(name).unwrap().attempts.clone()
    }

    fn extend(&mut self, name: &str) -> Result<(), String> {
        let mut job = self.state.job(name).unwrap().into_owned();
        let limits = job.spec.as_mut().unwrap().constraints.as_mut().unwrap();
        limits.max_wall_clock_time = Some(seconds(30 * DAY));
        let update = Kind::UpdateJob(store::UpdateJob {
            job: Some(job),
            update_mask: Some(FieldMask {
                paths: vec!["spec.constraints".to_owned()],
            }),
        });
        let command = trainyard_core::levels::command(update, self.time());
        let outcome = self.state.apply(self.state.index() + 1, &command);
        outcome.reply.map(drop).map_err(|refusal| refusal.message)
    }
}

#[test]
fn no_stream_of_short_jobs_or_trials_delays_a_reserved_job_by_more_than_ten_minutes() {
    let mut overtaken = 0;
    // With seed 59, the last long job in the way ends while nothing starts.
    for (seed, mut rng, limited) in workloads(30).filter(|(seed, ..)| *seed < 8 || *seed == 59) {
        let mut site = Site::new(QueueOrder::Fairshare, false);
        // These users then have more usage than Bob, so that only the rule lets them pass.
        for (user, gpus) in (0..6).flat_map(|user| (1..=GPUS).map(move |gpus| (user, gpus))) {
            site.submit(Wish::new(&format!("u{user}"), 1, gpus, 4 * HOUR, limited));
        }
        site.run_for(2 * DAY);
        // Without limits, these give estimates that are too short.
        for _ in 0..8 {
            site.submit(Wish::new("ann", 1, 2, rng.i64(10..HOUR), limited));
        }
        site.run_for(HOUR);
        for _ in 0..8 {
            site.submit(Wish::new("ann", 1, 2, rng.i64(HOUR..3 * HOUR), limited));
        }
        site.plan();
        let first = site.submit(Wish::new(
            "bob",
            rng.u32(1..=NODES),
            rng.u32(2..=GPUS),
            DAY,
            limited,
        ));
        let mut alone = site.clone();
        while alone.waiting.contains_key(&first) {
            alone.pass(HOUR);
            alone.plan();
        } // Since when only jobs out of turn are in its way. Without time limits, ordinary backfill
        // can delay it too.
        let mut due = None;
        while site.waiting.contains_key(&first) {
            while site.waiting.len() < 12 {
                let (user, gpus) = (format!("u{}", rng.u32(..6)), rng.u32(1..=GPUS));
                let wish = if rng.bool() {
                    short(&user, gpus, rng.i64(1..=SHORT))
                } else {
                    Wish {
                        limit: Some(30 * DAY),
                        ..tried(&user, 1, gpus, rng.i64(1..=2 * SHORT))
                    }
                };
                site.submit(wish);
            }
            site.pass(HOUR);
            assert!(due.is_none_or(|due| site.now <= due + SHORT), "seed {seed}");
            assert!(!limited || site.now <= alone.now + SHORT, "seed {seed}");
            while let Some(plan) = site.step() {
                overtaken += plan.starts.iter().filter(|it| it.out_of_turn).count();
            }
            let (out_of_turn, others): (Vec<_>, Vec<_>) = site
                .ends
                .keys()
                .partition(|it| site.attempts(it).last().unwrap().out_of_turn);
            let users = BTreeSet::from_iter(out_of_turn.iter().map(|it| &site.wishes[*it].user));
            assert_eq!(users.len(), out_of_turn.len(), "seed {seed}");
            let has_room = |node: &u32| {
                let on = others
                    .iter()
                    .filter(|it| site.nodes_of(it).contains(&format!("nodes/n{node}")));
                on.map(|it| site.wishes[*it].gpus).sum::<u32>() + site.wishes[&first].gpus <= GPUS
            };
            let fits = (1..=NODES).filter(has_room).count() >= site.wishes[&first].nodes as usize;
            due = due.or(Some(site.now)).filter(|_| fits);
        }
    }
    assert!(overtaken > 50, "only {overtaken} jobs started out of turn");
}

#[test]
fn one_short_job_of_a_user_goes_first_and_cannot_extend_its_limit() {
    let (mut site, gang) = Site::full(1);
    let [first, second] = [(); 2].map(|()| site.submit(short("ann", 1, 300)));
    site.run_for(HOUR);
    assert_eq!(
        site.waiting.len(),
        2 - usize::from(site.ends.contains_key(&second))
    );
    assert!(site.attempts(&first)[0].out_of_turn && site.waiting.contains_key(&gang));
    assert!(site.attempts(&second).iter().all(|it| !it.out_of_turn));
    let refusal = site.extend(&first).unwrap_err();
    assert!(refusal.contains("cannot be extended"), "{refusal}");
    site.run_for(300);
    assert!(site.ends.contains_key(&gang));
}

#[test]
fn a_job_that_has_its_turn_is_no_trial_and_can_extend_its_limit() {
    let mut site = Site::new(QueueOrder::Fairshare, false);
    let names = [short("ann", 1, 300), tried("bob", 1, 1, DAY)].map(|wish| site.submit(wish));
    site.plan();
    for name in names {
        let attempt = &site.attempts(&name)[0];
        assert_eq!((attempt.out_of_turn, attempt.trial_seconds), (false, 0));
        site.extend(&name).unwrap();
    }
}

#[test]
fn a_stopped_trial_uses_no_retry_and_the_job_keeps_its_place() {
    let (mut site, gang) = Site::full(1);
    let job = site.submit(tried("ann", 1, GPUS, 2 * HOUR));
    site.submit(Wish::new("ann", 1, GPUS, 2 * HOUR, false));
    assert!(
        site.explain(&job)
            .trial
            .contains("waits for a trial of 10m")
    );
    assert!(site.explain(&gang).suggests_trial && !site.explain(&job).suggests_trial);
    site.run_for(HOUR);
    assert!(
        site.explain(&job)
            .trial
            .starts_with("this is a trial of 10m")
    );
    assert_eq!(
        placement::next_change(&site.state, &site.time())
            .unwrap()
            .seconds,
        site.now + SHORT
    );
    site.run_for(SHORT);
    assert!(site.ends.contains_key(&gang));
    assert_eq!(site.attempts(&job)[0].errors[0].code, "TrialEnded");
    let mut stopped = Job::clone(&site.state.job(&job).unwrap());
    assert_eq!(stopped.retry_count, 0);
    let status = stopped.attempts[0].nodes[0].status.get_or_insert_default();
    status.metrics.push(PrintedMetric::default());
    assert_eq!(trainyard_shared::job::log_metrics::metrics(&stopped), []);
    assert_eq!(site.explain(&job).queue_position, 1);
    site.run_for(DAY);
    let real = &site.attempts(&job)[1];
    assert_eq!((real.out_of_turn, real.trial_seconds), (false, 0));
}

#[test]
fn a_trial_continues_if_the_job_has_its_turn_by_then() {
    let (mut site, gang) = Site::full(1);
    let job = site.submit(tried("ann", 1, GPUS, 2 * HOUR));
    site.run_for(HOUR + 60);
    site.apply(Kind::TerminateJob(store::TerminateJob {
        name: gang,
        ..Default::default()
    }));
    site.submit(Wish::new("ann", 1, GPUS, 2 * HOUR, false));
    site.run_for(3 * HOUR);
    let [only] = site.attempts(&job).try_into().unwrap();
    assert_eq!(only.outcome(), AttemptOutcome::Succeeded);
    assert!(site.explain(&job).trial.contains("continued"));
}

#[test]
fn a_trial_does_not_continue_on_nodes_that_are_reserved_for_an_earlier_job() {
    let (mut site, _) = Site::full(NODES);
    let job = site.submit(tried("ann", 1, 1, 2 * DAY));
    site.run_for(HOUR + SHORT);
    assert_eq!(site.attempts(&job)[0].errors[0].code, "TrialEnded");
    assert!(site.waiting.contains_key(&job));
}

#[test]
fn jobs_that_wait_behind_a_reservation_do_not_close_its_nodes_to_trials() {
    let (mut site, _) = Site::full(NODES);
    for _ in 0..20 {
        site.submit(Wish::new("bob", 1, GPUS, 2 * DAY, true));
    }
    site.run_for(HOUR);
    for _ in 0..3 {
        let job = site.submit(tried("ann", 1, GPUS, 5));
        site.run_for(5);
        assert_eq!(site.attempts(&job)[0].outcome(), AttemptOutcome::Succeeded);
    }
}

#[test]
fn a_sweep_has_one_trial_and_each_of_its_short_jobs_can_go_first() {
    for (limit, expected) in [(2 * DAY, 1), (SHORT, 2)] {
        let (mut site, _) = Site::full(1);
        for _ in 0..NODES {
            site.submit(Wish::new("bob", 1, GPUS, 9 * DAY, true));
        }
        let limits = JobConstraints {
            max_wall_clock_time: Some(seconds(limit)),
            trial: true,
            ..Default::default()
        };
        site.apply(Kind::CreateJobArray(store::CreateJobArray {
            job: Some(Job {
                name: job("sweep"),
                uid: "sweep".into(),
                user: "ann".into(),
                spec: Some(JobSpec {
                    constraints: Some(limits.into()),
                    ..spec(1)
                }),
                ..Job::default()
            }),
            sweep: Some(ParameterSweep {
                parameters: vec![SweepParameter {
                    name: "I".into(),
                    values: (0..20).map(|i| i.to_string()).collect(),
                    ..Default::default()
                }],
                ..Default::default()
            }),
            ..Default::default()
        }));
        let names = Vec::from_iter((0..20).map(|index| job(&format!("sweep-{index}"))));
        for name in &names {
            site.wishes
                .insert(name.clone(), Wish::new("ann", 1, GPUS, 5, false));
            site.waiting.insert(name.clone(), site.now);
        }
        site.run_for(DAY);
        let attempts = names.iter().flat_map(|name| site.attempts(name));
        assert_eq!(attempts.filter(|it| it.out_of_turn).count(), expected);
    }
}

#[test]
fn a_trial_is_not_the_start_that_a_dependent_waits_for() {
    let (mut site, _) = Site::full(1);
    let name = site.submit(tried("ann", 1, GPUS, DAY));
    for (wait, id) in [(0, "before"), (HOUR, "during"), (SHORT, "after")] {
        site.run_for(wait);
        let start = JobDependency {
            job: Some(ResourceId { id: name.clone() }),
            condition: DependencyCondition::Start.into(),
            ..Default::default()
        };
        let spec = Some(JobSpec {
            depends_on: vec![start],
            ..spec(NODES + 1)
        });
        let job = Some(Job {
            name: job(id),
            uid: id.into(),
            spec,
            ..Job::default()
        });
        site.apply(Kind::CreateJob(store::CreateJob {
            job,
            ..Default::default()
        }));
    }
    let waits = |site: &Site| {
        ["before", "during", "after"].map(|id| site.state.job(&job(id)).unwrap().waiting_for.len())
    };
    assert_eq!(waits(&site), [1; 3]);
    site.run_for(DAY);
    assert_eq!(waits(&site), [0; 3]);
}

#[test]
fn a_trial_on_a_silent_node_may_have_finished_and_is_not_stopped() {
    let (mut site, _) = Site::full(1);
    let job = site.submit(tried("ann", 1, 1, 2 * SHORT));
    site.run_for(HOUR);
    site.away = site.nodes_of(&job).into_iter().collect();
    site.run_for(2 * SHORT);
    assert_eq!(site.attempts(&job)[0].outcome(), AttemptOutcome::Succeeded);
}

#[test]
fn the_first_node_removes_the_output_of_a_trial_before_the_others_and_only_once() {
    use OutputReset::{Remove, Unspecified, Wait};
    let mut site = Site::new(QueueOrder::Fairshare, false);
    site.submit(Wish::new("ann", NODES, GPUS, HOUR, true));
    site.plan();
    site.submit(Wish::new("bob", NODES, GPUS, HOUR, true));
    let job = site.submit(tried("ann", 2, GPUS, DAY));
    site.run_for(2 * HOUR + SHORT);
    let (attempt, nodes) = (site.attempts(&job).remove(1), site.nodes_of(&job));
    let orders = |site: &Site| {
        let order = |node: &String| site.state.desired(node).assignments[0].output_reset();
        nodes.iter().map(order).collect::<Vec<_>>()
    };
    assert_eq!(orders(&site), [Remove, Wait]);
    for (node, expected) in nodes.iter().zip([[Wait, Remove], [Unspecified; 2]]) {
        site.apply(Kind::ReportAttempts(store::ReportAttempts {
            node: node.clone(),
            session_epoch: site.state.node(node).unwrap().session_epoch,
            attempts: vec![ObservedAttempt {
                job: job.clone(),
                uid: job.clone(),
                attempt: attempt.number,
                epoch: attempt.epoch,
                status: Some(AttemptNodeStatus {
                    has_reset_output: true,
                    ..status(AttemptNodePhase::Preparing)
                }),
                ..Default::default()
            }],
            ..Default::default()
        }));
        assert_eq!(orders(&site), expected);
    }
}
