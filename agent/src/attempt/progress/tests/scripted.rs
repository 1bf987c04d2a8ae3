//! Scripted jobs, sampled once a second with a stall timeout of ten seconds. Each trains for five
//! seconds, and then hangs or falls quiet.

use std::collections::BTreeMap;

use trainyard_proto::v1::ProgressWatch;
use trainyard_shared::job::samples::{Python, Sample, Sleep, Wait};

use crate::attempt::progress::lines::Shown;
use crate::attempt::progress::monitor::{Monitor, Observation};
use crate::attempt::progress::threads::Counters;
use crate::attempt::ranks::{Member, Role};
use crate::node::inventory::gpus::GpuLoad;
use crate::os::processes::{self, Process};
use Does::*;
use Outcome::*;

const TRAINING_S: u64 = 5;

/// What a thread does after the training.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Does {
    Block,
    /// Blocks until a child exits.
    Reap,
    Sleep(u64),
    /// Blocks on a lock with a timeout.
    Pause,
    /// Polls for five seconds, and then sleeps for a minute. The sample of that second fails.
    SleepUnseen,
    /// Wakes up with the same variables.
    Poll,
    /// Polls or spins in a thread that runs no Python code.
    PollNatively,
    SpinNatively,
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
    /// Spins for five seconds, and then computes. From then on, every sample fails.
    ComputeUnseen,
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
pub(super) enum Outcome {
    Proven,
    Suspected,
    /// Suspected, but probably working.
    Patient,
    Healthy,
}

pub(super) struct Scripted {
    pub(super) role: Role,
    pub(super) is_python: bool,
    pub(super) is_in_background: bool,
    pub(super) frame: &'static str,
    /// The main thread first. With each, whether it already ran during the training.
    pub(super) threads: Vec<(Does, bool)>,
}

pub(super) fn python(role: Role, main: Does) -> Scripted {
    Scripted {
        role,
        is_python: true,
        is_in_background: false,
        frame: "main (train.py:1)",
        threads: vec![(main, true)],
    }
}

pub(super) fn rank(main: Does) -> Scripted {
    python(Role::Rank, main)
}

impl Scripted {
    pub(super) fn with(mut self, does: Does, is_old: bool) -> Self {
        self.threads.push((does, is_old));
        self
    }

    pub(super) fn at(self, frame: &'static str) -> Self {
        Self { frame, ..self }
    }

    pub(super) fn native(self) -> Self {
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
                ticks: 100
                    * seconds(matches!(
                        does,
                        Compute
                            | ComputeUnseen
                            | Spin
                            | SpinUnseen
                            | SpinNatively
                            | Advance
                            | Circle
                    )),
                switches: trained * u64::from(*does != Wake)
                    + seconds(*does == Race) / 3
                    + seconds(*does == SleepUnseen).min(5)
                    + seconds(!matches!(
                        does,
                        Block | Pause | Listen | Reap | Race | SleepUnseen | Does::Sleep(_)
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
        let spinning = (pid..).zip(&self.threads).filter(|(_, (does, _))| {
            matches!(does, Spin | SpinUnseen | SpinNatively | ComputeUnseen)
        });
        let place = match (
            self.threads[0].0,
            (second + u64::from(pid.cast_unsigned()) / 100) % 7,
        ) {
            (SpinUnseen, 0) => return Sample::default(),
            (SleepUnseen, _) if second == TRAINING_S + 5 => return Sample::default(),
            (ComputeUnseen, _) if second > TRAINING_S + 5 => return Sample::default(),
            (SpinUnseen, 1..5) => "",
            _ => "libcuda",
        };
        let waits = (pid..)
            .zip(&self.threads)
            .map(|(id, (does, _))| match does {
                Listen => (id, Wait::Outside),
                Watch | Pause => (id, Wait::TimedLock),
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
                native_threads: (pid..)
                    .zip(&self.threads)
                    .filter(|(_, (does, _))| matches!(does, PollNatively | SpinNatively))
                    .map(|(id, _)| id)
                    .collect(),
                rank: None,
            }),
            spinning: spinning.map(|(id, _)| (id, place.to_owned())).collect(),
            waits: waits.collect(),
            sockets: Vec::new(),
            sleep: match self.threads[0].0 {
                SleepUnseen if second > TRAINING_S + 5 => Some(Sleep::Length(60_000)),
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
pub(super) fn outcome_with(job: &[Scripted], gpus: &[GpuLoad], has_sampler: bool) -> Outcome {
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

pub(super) fn outcome(job: &[Scripted]) -> Outcome {
    outcome_with(job, &[], true)
}
