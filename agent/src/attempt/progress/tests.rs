//! Scripted jobs, sampled once a second with a stall timeout of ten seconds. Each trains for five
//! seconds, and then hangs or falls quiet.

use std::collections::BTreeMap;

use trainyard_proto::v1::ProgressWatch;
use trainyard_shared::job::samples::{Python, Sample, Sleep, Wait};

use super::lines::Shown;
use super::monitor::{Monitor, Observation};
use super::threads::Counters;
use crate::attempt::ranks::{Member, Role};
use crate::node::inventory::gpus::GpuLoad;
use crate::os::processes::{self, Process};
use Does::*;
use Outcome::*;

const TRAINING_S: u64 = 5;
const JOIN: &str = "Thread.join (python/threading.py:1)";
const LOADER: &str = "_next_data (torch/utils/data/dataloader.py:1)";

/// What a thread does after the training.
#[derive(Clone, Copy, PartialEq)]
enum Does {
    Block,
    /// Blocks until a child exits.
    Reap,
    Sleep(u64),
    /// Wakes up with the same variables.
    Poll,
    /// Wakes up with other variables.
    Tick,
    /// Ticks every third second, between the reading of its counters and its sample.
    Race,
    /// Ticks, but slept during the training.
    Wake,
    /// Blocks until a client connects.
    Listen,
    /// Ticks whenever a lock times out.
    Watch,
    /// Spins. Some samples fail, and others see only the C library.
    SpinUnseen,
    /// Ticks, and writes as much as a monitor with a database.
    Store,
    /// Polls, and sends this many bytes a second.
    Upload(u64),
    /// Ticks, and prints this.
    Print(Shown),
    /// Uses a CPU with the same variables.
    Compute,
    Spin,
    /// Uses a CPU with other variables.
    Advance,
    /// The same, but returns to earlier values.
    Circle,
}

#[derive(Debug, PartialEq)]
enum Outcome {
    Proven,
    Suspected,
    /// Suspected, but probably working.
    Patient,
    Healthy,
}

struct Scripted {
    role: Role,
    is_python: bool,
    is_in_background: bool,
    frame: &'static str,
    /// The main thread first. With each, whether it already ran during the training.
    threads: Vec<(Does, bool)>,
}

fn python(role: Role, main: Does) -> Scripted {
    Scripted {
        role,
        is_python: true,
        is_in_background: false,
        frame: "main (train.py:1)",
        threads: vec![(main, true)],
    }
}

fn rank(main: Does) -> Scripted {
    python(Role::Rank, main)
}

impl Scripted {
    fn with(mut self, does: Does, is_old: bool) -> Self {
        self.threads.push((does, is_old));
        self
    }

    fn at(self, frame: &'static str) -> Self {
        Self { frame, ..self }
    }

    fn native(self) -> Self {
        Self {
            is_python: false,
            ..self
        }
    }

    fn counters(&self, pid: i32, second: u64) -> Vec<Counters> {
        let (trained, since) = (second.min(TRAINING_S), second.saturating_sub(TRAINING_S));
        let threads = (pid..)
            .zip(&self.threads)
            .filter(|(_, (_, is_old))| *is_old || since > 0);
        let counters = threads.map(|(id, (does, _))| {
            let is_trainer = id == pid && self.role == Role::Rank;
            let seconds = |is_active: bool| if is_active { since } else { 0 };
            Counters {
                pid,
                id,
                awaits_process: *does == Reap,
                awaits_lock_or_timer: *does == Block,
                ticks: 100
                    * seconds(matches!(
                        does,
                        Compute | Spin | SpinUnseen | Advance | Circle
                    )),
                switches: trained * u64::from(*does != Wake)
                    + seconds(*does == Race) / 3
                    + seconds(!matches!(
                        does,
                        Block | Listen | Reap | Race | Does::Sleep(_)
                    )),
                written: trained * u64::from(is_trainer) + seconds(matches!(does, Print(_))),
                ..Counters::default()
            }
        });
        counters.collect()
    }

    fn sample(&self, pid: i32, second: u64) -> Sample {
        let state = |threads: &[(Does, bool)]| {
            second
                * u64::from(threads.iter().any(|(does, _)| {
                    matches!(
                        does,
                        Tick | Watch | Store | Wake | Print(_) | Advance | Circle
                    )
                }))
        };
        let spinning = (pid..)
            .zip(&self.threads)
            .filter(|(_, (does, _))| matches!(does, Spin | SpinUnseen));
        let place = match (
            self.threads[0].0,
            (second + u64::from(pid.cast_unsigned()) / 100) % 7,
        ) {
            (SpinUnseen, 0) => return Sample::default(),
            (SpinUnseen, 1..5) => "",
            _ => "libcuda",
        };
        let waits = (pid..)
            .zip(&self.threads)
            .map(|(id, (does, _))| match does {
                Listen => (id, Wait::Outside),
                Watch => (id, Wait::TimedLock),
                _ => (id, Wait::Inside),
            });
        Sample {
            pid,
            python: self.is_python.then(|| Python {
                frames: vec![self.frame.to_owned()],
                main_state: Some(match self.threads[0].0 {
                    Race => (second + 1 - TRAINING_S) / 3,
                    _ => state(&self.threads[..1]),
                }),
                next_states: match self.threads[0].0 {
                    Advance => vec![second],
                    Circle => vec![0, second],
                    _ => Vec::new(),
                },
                other_state: state(&self.threads[1..]),
                rank: None,
            }),
            spinning: spinning.map(|(id, _)| (id, place.to_owned())).collect(),
            waits: waits.collect(),
            sockets: Vec::new(),
            sleep: match self.threads[0].0 {
                Does::Sleep(seconds) => Some(Sleep::Length(seconds * 1_000)),
                _ => None,
            },
            other_sleeps: (pid..)
                .zip(&self.threads)
                .skip(1)
                .filter_map(|(id, (does, _))| match does {
                    Does::Sleep(seconds) => Some((id, Sleep::Length(seconds * 1_000))),
                    _ => None,
                })
                .collect(),
            connections: match self.threads[0].0 {
                Race => [(1, 0)].into(),
                Upload(rate) => [(1, rate * second)].into(),
                _ => BTreeMap::new(),
            },
            error: String::new(),
        }
    }
}

/// What the leader would make of the job 30 s after its training. The first process is the parent
/// of children and, if it is a shell, of all others.
fn outcome_with(job: &[Scripted], gpus: &[GpuLoad], has_sampler: bool) -> Outcome {
    let watch = ProgressWatch {
        sample_after_ms: 2_000,
        timeout_ms: 10_000,
        is_single_node: true,
        ..ProgressWatch::default()
    };
    let own = processes::get(i32::try_from(std::process::id()).unwrap()).unwrap();
    let all = || (100..).step_by(100).zip(job);
    let mut monitor = Monitor::default();
    let member = |(pid, scripted): (i32, &Scripted)| Member {
        process: Process {
            pid,
            parent: if pid > 100 && (scripted.role == Role::Child || job[0].role == Role::Shell) {
                100
            } else {
                1
            },
            ignored: if scripted.is_in_background {
                u32::MAX
            } else {
                0
            },
            ..own
        },
        role: scripted.role,
        rank: None,
        is_python: scripted.is_python,
        pipe: None,
    };
    monitor.ranks.members = all().map(member).collect();
    for second in 1..=TRAINING_S + 30 {
        let counters = all().flat_map(|(pid, scripted)| scripted.counters(pid, second));
        monitor.ranks.threads.advance(counters.collect(), 1_000);
        let printed = job
            .iter()
            .flat_map(|scripted| &scripted.threads)
            .filter_map(|(does, _)| match does {
                Print(shown) => Some(*shown),
                _ => None,
            });
        let seen = Observation {
            logs: if second <= TRAINING_S {
                Some(Shown::Step)
            } else {
                printed.max()
            },
            has_worked: job
                .iter()
                .any(|scripted| scripted.threads.contains(&(Store, true))),
            ..Observation::default()
        };
        if monitor.is_quiet(&watch, second * 1_000) {
            assert!(
                second > TRAINING_S,
                "a job that prints steps is not sampled"
            );
            let wanted: Vec<i32> = monitor
                .ranks
                .targets()
                .iter()
                .map(|target| target.pid)
                .collect();
            let sample = |(pid, scripted): (i32, &Scripted)| {
                (
                    pid,
                    if has_sampler {
                        scripted.sample(pid, second)
                    } else {
                        Sample::default()
                    },
                )
            };
            let samples: BTreeMap<_, _> = all()
                .filter(|(pid, _)| wanted.contains(pid))
                .map(sample)
                .collect();
            monitor.ranks.add_samples(samples);
        }
        monitor.note(&seen, gpus, &watch, second * 1_000);
    }
    let report = monitor.report(&watch);
    let ranks = report.ranks.unwrap();
    match report.progress_age_ms.unwrap() {
        ..10_000 => Healthy,
        _ if ranks.still_ms >= 20_000 || ranks.awaits_peers && ranks.waiting_ms >= 20_000 => Proven,
        _ if ranks.still_ms > 0 || ranks.doubt.is_empty() => panic!("{ranks:?}"),
        _ if report.is_computing => Patient,
        _ => Suspected,
    }
}

fn outcome(job: &[Scripted]) -> Outcome {
    outcome_with(job, &[], true)
}

#[test]
fn a_hang_is_proven_when_every_rank_waits() {
    assert_eq!(outcome(&[rank(Block), rank(Block)]), Proven);
    assert_eq!(outcome(&[rank(Spin).with(Spin, true), rank(Block)]), Proven);
    assert_eq!(outcome(&[rank(Does::Sleep(1_000))]), Proven);
    assert_eq!(outcome(&[rank(Block).native()]), Proven);
    assert_eq!(
        outcome(&[python(Role::Launcher, Tick), rank(Block)]),
        Proven
    );
}

#[test]
fn a_wait_for_something_outside_is_a_hang_only_if_other_ranks_wait_too() {
    let barrier = || rank(Block).at("barrier (torch/distributed/distributed_c10d.py:1)");
    for waits in [Poll, Listen] {
        assert_eq!(outcome(&[rank(waits)]), Suspected);
        assert_eq!(outcome(&[rank(waits), rank(Block)]), Suspected);
        assert_eq!(outcome(&[rank(waits), rank(Spin)]), Proven);
        assert_eq!(outcome(&[rank(waits), barrier()]), Proven);
    }
}

#[test]
fn poor_samples_of_64_ranks_hide_neither_a_hang_nor_work() {
    for (last, expected) in [(Block, Proven), (Compute, Patient), (Advance, Healthy)] {
        let mut job: Vec<Scripted> = (1..64)
            .map(|_| rank(SpinUnseen).with(Spin, true).with(Tick, true))
            .collect();
        job.push(rank(last));
        assert_eq!(outcome(&job), expected);
    }
}

#[test]
fn a_thread_that_wakes_from_a_timed_lock_is_no_work() {
    for is_old in [true, false] {
        let queue = "Queue.get (python/queue.py:1)";
        assert_eq!(
            outcome(&[rank(Block).at(queue).with(Watch, is_old)]),
            Proven
        );
        assert_eq!(
            outcome(&[rank(Block).at(JOIN).with(Watch, is_old)]),
            Suspected
        );
    }
}

#[test]
fn the_load_of_a_display_or_a_neighbour_is_not_the_jobs() {
    for (busy_percent, processes, expected) in [
        (0, vec![], Proven),
        (90, vec![(7, 90, 37)], Proven),
        (90, vec![(7, 40, 20), (100, 50, 17)], Patient),
    ] {
        let gpu = GpuLoad {
            busy_percent,
            memory_busy_percent: 37,
            processes,
            ..GpuLoad::default()
        };
        assert_eq!(outcome_with(&[rank(Block)], &[gpu], true), expected);
    }
}

#[test]
fn monitors_hide_no_hang() {
    for monitor in [Tick, Print(Shown::News), Print(Shown::Nothing)] {
        assert_eq!(outcome(&[rank(Block).with(monitor, true)]), Proven);
        assert_eq!(
            outcome(&[
                rank(Poll).at(LOADER).with(monitor, true),
                python(Role::Child, Poll)
            ]),
            Proven
        );
        assert_eq!(
            outcome(&[rank(Block), python(Role::Child, monitor)]),
            Suspected
        );
        assert_eq!(
            outcome(&[rank(Block), python(Role::Other, monitor).native()]),
            Proven
        );
    }
}

#[test]
fn one_rank_or_worker_that_advances_is_progress() {
    assert_eq!(outcome(&[rank(Block), rank(Advance)]), Healthy);
    assert_eq!(
        outcome(&[rank(Block), python(Role::Child, Advance)]),
        Healthy
    );
    assert_eq!(
        outcome(&[rank(Block).at(JOIN).with(Advance, false)]),
        Healthy
    );
    assert_eq!(
        outcome(&[rank(Block).with(Print(Shown::Count), false)]),
        Healthy
    );
    assert_eq!(outcome(&[rank(Print(Shown::News))]), Healthy);
}

#[test]
fn possible_work_never_proves_a_hang() {
    assert_eq!(outcome(&[rank(Block), rank(Compute)]), Patient);
    assert_eq!(outcome(&[rank(Block), rank(Circle)]), Patient);
    assert_eq!(
        outcome(&[rank(Block), python(Role::Child, Circle)]),
        Patient
    );
    assert_eq!(outcome(&[rank(Block).with(Compute, true)]), Patient);
    assert_eq!(outcome(&[rank(Block).with(Tick, false)]), Patient);
    assert_eq!(outcome(&[rank(Tick)]), Patient);
    assert_eq!(outcome(&[rank(Race)]), Patient);
    assert_eq!(outcome(&[rank(Does::Sleep(60))]), Patient);
    assert_eq!(outcome(&[rank(Poll).native()]), Patient);
    assert_eq!(
        outcome(&[rank(Block).at(JOIN), python(Role::Child, Tick)]),
        Patient
    );
    assert_eq!(
        outcome(&[rank(Poll).at("BaseServer.serve_forever (python/socketserver.py:1)")]),
        Patient
    );
    assert_eq!(outcome(&[rank(Print(Shown::Nothing))]), Suspected);
    assert_eq!(
        outcome(&[rank(Spin).native(), rank(Block).native()]),
        Suspected
    );
    assert_eq!(outcome(&[rank(Block).at(JOIN).with(Tick, true)]), Patient);
    assert_eq!(
        outcome(&[rank(Block)
            .at("Queue.get (python/queue.py:1)")
            .with(Tick, true)]),
        Suspected
    );
    assert_eq!(outcome(&[rank(Poll).with(Tick, true)]), Suspected);
    assert_eq!(
        outcome(&[rank(Block).with(Print(Shown::Count), true)]),
        Suspected
    );
    assert_eq!(
        outcome(&[rank(Block), python(Role::Other, Tick)]),
        Suspected
    );
}

#[test]
fn a_transfer_is_work_but_a_poll_over_the_network_is_not() {
    assert_eq!(outcome(&[rank(Upload(1 << 20))]), Healthy);
    assert_eq!(outcome(&[rank(Upload(8 << 10))]), Patient);
    assert_eq!(outcome(&[rank(Upload(500))]), Suspected);
}

#[test]
fn slow_work_outside_the_variables_of_a_rank_prevents_a_proof() {
    let worker =
        |does| python(Role::Child, does).at("_worker_loop (torch/utils/data/_utils/worker.py:1)");
    assert_eq!(outcome(&[rank(Poll).at(LOADER), worker(Tick)]), Patient);
    assert_eq!(outcome(&[rank(Poll).at(LOADER), worker(Poll)]), Proven);
    assert_eq!(outcome(&[rank(Block).with(Wake, true)]), Patient);
    assert_eq!(outcome(&[rank(Block).with(Store, true)]), Patient);
    assert_eq!(
        outcome(&[rank(Poll).at("run (python/asyncio/runners.py:1)")]),
        Suspected
    );
    assert_eq!(
        outcome(&[rank(Block).at(JOIN).with(Poll, false)]),
        Suspected
    );
    let pause = || Scripted {
        threads: vec![(Does::Sleep(60), false)],
        ..python(Role::Child, Block).native()
    };
    assert_eq!(outcome(&[rank(Reap), pause()]), Patient);
    assert_eq!(outcome(&[rank(Block), pause()]), Proven);
    assert_eq!(
        outcome(&[rank(Block).at(JOIN).with(Does::Sleep(60), true)]),
        Patient
    );
    assert_eq!(outcome(&[rank(Block).with(Does::Sleep(60), true)]), Proven);
    assert_eq!(
        outcome(&[rank(Poll).at(LOADER), worker(Does::Sleep(60))]),
        Patient
    );
}

#[test]
fn an_idle_service_is_no_hang_while_its_script_runs_something_else() {
    for (command, expected) in [(Does::Sleep(60), Patient), (Tick, Patient), (Block, Proven)] {
        let service = Scripted {
            is_in_background: true,
            ..rank(Block)
        };
        assert_eq!(
            outcome(&[
                python(Role::Shell, Block).native(),
                service,
                python(Role::Other, command).native()
            ]),
            expected
        );
    }
}

#[test]
fn without_samples_only_a_job_that_does_not_run_at_all_is_proven_to_hang() {
    assert_eq!(outcome_with(&[rank(Block)], &[], false), Proven);
    assert_eq!(outcome_with(&[rank(Poll)], &[], false), Patient);
    assert_eq!(
        outcome_with(&[rank(Block).with(Tick, true)], &[], false),
        Suspected
    );
}

#[test]
fn a_busy_gpu_counts_unless_it_may_wait_for_another() {
    let gpu = |memory_busy_percent| GpuLoad {
        busy_percent: 100,
        memory_busy_percent,
        ..GpuLoad::default()
    };
    assert_eq!(outcome_with(&[rank(Spin)], &[gpu(0)], true), Patient);
    assert_eq!(
        outcome_with(&[rank(Spin), rank(Block)], &[gpu(0), gpu(0)], true),
        Proven
    );
    assert_eq!(
        outcome_with(&[rank(Spin), rank(Block)], &[gpu(40), gpu(0)], true),
        Patient
    );
}

#[test]
fn a_restarted_agent_keeps_the_pace() {
    let directory = tempfile::tempdir().unwrap();
    let stored = r#"{"longest_pause_ms": 9000, "has_steps": true}"#;
    std::fs::write(directory.path().join(super::PACE_FILE), stored).unwrap();
    let mut watcher = super::Watcher::default();
    watcher.read(directory.path(), Vec::new());
    let report = watcher.report(&ProgressWatch::default());
    assert_eq!(
        (
            report.progress_age_ms,
            report.longest_pause_ms,
            report.has_steps
        ),
        (None, 9_000, true)
    );
}

#[test]
fn steps_before_the_first_poll_end_the_start_but_are_no_new_progress() {
    for (text, has_steps) in [("step 1\nstep 2\n", true), ("loading\n", false)] {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("stdout.txt");
        std::fs::write(&path, text).unwrap();
        let log = std::fs::File::open(&path).unwrap();
        let mut watcher = super::Watcher::default();
        watcher.read(directory.path(), vec![(log, path, super::Source::Stdout)]);
        let report = watcher.report(&ProgressWatch::default());
        assert_eq!(
            (report.has_steps, report.progress_age_ms),
            (has_steps, None)
        );
    }
}

#[test]
fn the_longest_pause_is_learned_from_the_first_step_on_and_not_from_an_outage() {
    let (mut monitor, watch) = (Monitor::default(), ProgressWatch::default());
    let step = Observation {
        logs: Some(Shown::Step),
        ..Observation::default()
    };
    let longest_after = |monitor: &mut Monitor, second: u64| {
        monitor.note(&Observation::default(), &[], &watch, (second - 1) * 1_000);
        monitor.note(&step, &[], &watch, second * 1_000);
        monitor.pace.longest_pause_ms
    };
    assert_eq!(longest_after(&mut monitor, 50), 0);
    assert_eq!(longest_after(&mut monitor, 60), 9_000);
    monitor.excuse(99_000);
    assert_eq!(longest_after(&mut monitor, 100), 9_000);
}
