//! Which jobs are proven to hang, and how their pace is learned.

mod scripted;

use trainyard_proto::v1::ProgressWatch;

use self::scripted::Does::{self, *};
use self::scripted::Outcome::*;
use self::scripted::{Scripted, outcome, outcome_with, python, rank};
use super::lines::Shown;
use super::monitor::{Monitor, Observation, rest_ms};
use crate::attempt::ranks::Role;
use crate::node::inventory::gpus::GpuLoad;

const JOIN: &str = "Thread.join (python/threading.py:1)";
const LOADER: &str = "_next_data (torch/utils/data/dataloader.py:1)";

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
fn samples_rest_until_the_job_moves_or_reaches_its_timeout() {
    let watch = ProgressWatch {
        sample_after_ms: 60_000,
        timeout_ms: 600_000,
        ..ProgressWatch::default()
    };
    assert_eq!(
        [50, 4_600].map(|cost| rest_ms(cost, &watch)),
        [5_000, 120_000]
    );
    let warns_early = ProgressWatch {
        sample_after_ms: 400,
        ..watch.clone()
    };
    assert_eq!(rest_ms(4_600, &warns_early), 2_000);
    let seen = |logs| Observation {
        logs: Some(logs),
        ..Observation::default()
    };
    let monitor = Monitor::default();
    assert!(!monitor.is_urgent(&seen(Shown::Repeat), &watch, 599_000));
    assert!(monitor.is_urgent(&seen(Shown::Step), &watch, 1_000));
    assert!(monitor.is_urgent(&seen(Shown::Nothing), &watch, 600_000));
}

#[test]
fn old_samples_of_a_running_rank_prove_no_hang() {
    assert_eq!(outcome(&[rank(Spin), rank(Spin)]), Proven);
    assert_eq!(outcome(&[rank(ComputeUnseen), rank(Spin)]), Suspected);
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
        (90, vec![(Some(7), 90, 37)], Proven),
        (90, vec![(None, 90, 37)], Patient),
        (90, vec![(Some(7), 40, 20), (Some(100), 50, 17)], Patient),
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
fn new_threads_of_nccl_beside_a_python_monitor_hide_no_hang() {
    let monitored = || rank(Spin).with(Tick, true);
    for thread in [PollNatively, SpinNatively] {
        assert_eq!(outcome(&[monitored().with(thread, false)]), Proven);
    }
    assert_eq!(outcome(&[monitored().with(Tick, false)]), Patient);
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
fn no_hang_is_proven_until_a_sample_shows_how_each_rank_waits() {
    assert_eq!(outcome(&[rank(SleepUnseen)]), Patient);
    assert_eq!(outcome(&[rank(Pause)]), Proven);
    assert_eq!(outcome(&[rank(Pause).native(), rank(Spin)]), Suspected);
    for waits in [Block, Reap, Does::Sleep(60)] {
        assert_eq!(outcome_with(&[rank(waits)], &[], false), Suspected);
    }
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
