//! Samples the resource usage of the host and its attempts.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use tokio::time::Instant;
use trainyard_proto::v1::{
    AttemptMetrics, AttemptNodePhase, AttemptSample, GpuMetrics, NodeMetrics, NodeUsage,
    ObservedAttempt,
};
use trainyard_runtime::daemon::spawn;
use trainyard_shared::job::curve;
use trainyard_shared::job::gpu_sharing::card_of;

use super::recorder::{Reading, Recorder};
use super::{Metrics, RECORDER_FILE, age, measure, times};
use crate::layout::AttemptKey;
use crate::node::host::Host;
use crate::node::inventory::gpus::GpuLoad;
use crate::os::file::replace;
use crate::os::{clock, sys};

/// Longest wait for the driver in one sample.
const DRIVER_WAIT: Duration = Duration::from_secs(8);
/// Points of the curve that is sent with each sample.
const SENT_POINTS: u32 = 8;

/// Notes how long the logs of running jobs are.
async fn look_at_logs(host: &Arc<Host>) {
    let host = Arc::clone(host);
    let now_s = clock::unix_ms() / 1_000;
    let look = move || {
        for attempt in host.observed.attempts() {
            let status = attempt.status.as_ref();
            if status.is_none_or(|it| it.phase() != AttemptNodePhase::Running) {
                continue;
            }
            let key = key(&attempt);
            let spool = host.dirs.spool_dir(&key.uid, key.attempt);
            times::note(&spool, &host.node, now_s);
        }
    };
    let _ = tokio::task::spawn_blocking(look).await;
}

fn key(attempt: &ObservedAttempt) -> AttemptKey {
    AttemptKey::new(&attempt.uid, attempt.attempt)
}

fn now_ms() -> u64 {
    clock::boottime_ns() / 1_000_000
}

/// Samples for as long as the runtime lives, at least once in each `interval`.
pub fn start(host: &Arc<Host>, metrics: Metrics, interval: Duration) {
    let host = Arc::clone(host);
    spawn::spawn(async move {
        loop {
            let started = Instant::now();
            let interval = {
                let mut attempts = metrics.attempts.lock();
                let paces = attempts.paces.values();
                let paces = paces.map(|pace| Duration::from_secs((*pace).into()));
                attempts.interval = paces.fold(interval, Duration::min);
                attempts.interval
            };
            Box::pin(sample(&host, &metrics, interval.as_secs_f64())).await;
            sys::trim_heap();
            let next = (started + interval).max(Instant::now() + interval / 2);
            let _ = tokio::time::timeout_at(next, metrics.hurry.notified()).await;
        }
    });
}

async fn sample(host: &Arc<Host>, metrics: &Metrics, interval: f64) {
    look_at_logs(host).await;
    let is_due = |it: &Recorder| !it.gpus.is_empty() && it.is_due(age(it.begun_ns), interval);
    let wants_gpus = running(host).iter().any(|key| {
        let attempts = metrics.attempts.lock();
        attempts.recorders.get(key).is_some_and(is_due)
    });
    let gpus = if wants_gpus || !exited(host, metrics).is_empty() {
        read_gpus(host, metrics).await
    } else {
        Vec::new()
    };
    let keys: Vec<AttemptKey> = host.observed.attempts().iter().map(key).collect();
    let tasks = keys.iter().map(|key| {
        let state = host.dirs.state_dir(&key.uid, key.attempt);
        state.join("tasks")
    });
    let tasks: Vec<_> = tasks.collect();
    let seen = if tasks.is_empty() {
        Vec::new()
    } else {
        let look = move || {
            let tasks: Vec<_> = tasks.iter().map(|tasks| tasks.as_path()).collect();
            measure::tasks(&tasks)
        };
        // Many processes take some milliseconds, in which heartbeats must not wait.
        tokio::task::spawn_blocking(look).await.unwrap_or_default()
    };
    {
        let (attempts, loads) = (keys.into_iter().zip(seen).collect(), host.driver.loads());
        let mut tally = metrics.tally.lock();
        tally.take(now_ms(), measure::totals(), attempts);
        tally.take_gpus(now_ms(), &loads);
    }
    let files = record(host, metrics, interval, &gpus);
    metrics.sampled.send_replace(());
    if !files.is_empty() {
        // A failure costs only the part of the curve that was not reported when the agent restarts.
        let save = move || {
            files
                .iter()
                .for_each(|(path, text)| drop(replace(path, text)))
        };
        let _ = tokio::task::spawn_blocking(save).await;
    }
}

/// The attempts whose tasks are running.
fn running(host: &Host) -> Vec<AttemptKey> {
    let attempts = host.observed.attempts();
    let running = attempts.iter().filter(|attempt| {
        let status = attempt.status.as_ref();
        status.is_some_and(|it| it.phase() == AttemptNodePhase::Running)
    });
    running.map(key).collect()
}

/// The attempts under an idle-GPU policy that hold GPUs here without a task, because their tasks
/// run on other nodes.
fn exited(host: &Host, metrics: &Metrics) -> Vec<AttemptKey> {
    let attempts = host.observed.attempts();
    let exited = attempts.iter().filter(|attempt| {
        let status = attempt.status.as_ref();
        status.is_some_and(|it| it.phase() == AttemptNodePhase::Exited)
    });
    let paces = &metrics.attempts.lock().paces;
    exited
        .map(key)
        .filter(|it| paces.contains_key(it))
        .collect()
}

/// Queries the driver. Returns nothing if the driver is slow or has a fault, because its last
/// readings are then outdated.
async fn read_gpus(host: &Host, metrics: &Metrics) -> Vec<GpuMetrics> {
    let works = || {
        let offer = host.driver.offer();
        offer.is_some_and(|it| it.borrow().as_ref().is_some_and(|it| it.fault.is_empty()))
    };
    let is_fresh = works()
        && tokio::time::timeout(DRIVER_WAIT, host.driver.check())
            .await
            .is_ok();
    if is_fresh && works() {
        gpus(host, metrics)
    } else {
        Vec::new()
    }
}

/// The last known loads of an attempt's GPUs.
pub(crate) fn loads_of(host: &Host, metrics: &Metrics, key: &AttemptKey) -> Vec<GpuLoad> {
    let own = metrics
        .attempts
        .lock()
        .recorders
        .get(key)
        .map(|recorder| recorder.gpus.clone());
    let cards: BTreeSet<u32> = own.into_iter().flatten().map(card_of).collect();
    let offered = host.driver.offer().and_then(|offer| offer.borrow().clone());
    let gpus = offered.map(|offer| offer.gpus).unwrap_or_default();
    let is_own = |load: &GpuLoad| {
        gpus.iter()
            .any(|gpu| gpu.uuid == load.uuid && cards.contains(&gpu.index))
    };
    host.driver
        .loads()
        .iter()
        .filter(|load| is_own(load))
        .cloned()
        .collect()
}

/// The GPUs in the driver's last response whose utilisation is known.
fn gpus(host: &Host, metrics: &Metrics) -> Vec<GpuMetrics> {
    let loads = host.driver.loads();
    let offer = host.driver.offer();
    let offered = offer.and_then(|offer| offer.borrow().clone());
    let gpus = offered.iter().flat_map(|offer| &offer.gpus);
    let gpus = gpus.filter_map(|gpu| {
        let load = loads.iter().find(|load| load.uuid == gpu.uuid)?;
        let idle_ms = metrics.tally.lock().idle_ms(&gpu.uuid, now_ms());
        Some(GpuMetrics {
            index: gpu.index,
            busy_percent: load.busy_percent,
            memory_bytes: load.memory_bytes,
            total_memory_bytes: gpu.memory_bytes,
            idle_seconds: idle_ms.unwrap_or(0) / 1_000,
            job: String::new(),
        })
    });
    gpus.collect()
}

/// Adds the sample to the curves of the running attempts, and passes it on to the session. Returns
/// the files to save.
fn record(
    host: &Host,
    metrics: &Metrics,
    interval: f64,
    gpus: &[GpuMetrics],
) -> Vec<(PathBuf, Vec<u8>)> {
    let known: BTreeSet<AttemptKey> = host.observed.attempts().iter().map(key).collect();
    let (running, exited) = (running(host), exited(host, metrics));
    let (mut files, mut samples) = (Vec::new(), Vec::new());
    let mut attempts = metrics.attempts.lock();
    attempts.recorders.retain(|key, _| known.contains(key));
    attempts.paces.retain(|key, _| known.contains(key));
    for key in exited {
        if let Some(recorder) = attempts.recorders.get_mut(&key) {
            let own = recorder.gpus.iter().filter_map(|index| {
                let card = gpus.iter().find(|gpu| gpu.index == card_of(*index))?;
                Some(GpuMetrics {
                    index: *index,
                    ..card.clone()
                })
            });
            let own = own.collect();
            recorder.add_after_exit(age(recorder.begun_ns), own);
        }
    }
    for key in running {
        let tally = metrics.tally.lock();
        let (Some(recorder), Some(used)) = (attempts.recorders.get_mut(&key), tally.of(&key))
        else {
            continue;
        };
        let now = age(recorder.begun_ns);
        if !recorder.is_due(now, interval) {
            continue;
        }
        // A replica has the readings of its card.
        let of_card = |index: u32| gpus.iter().find(|gpu| gpu.index == card_of(index));
        let own = (recorder.gpus.iter()).filter_map(|index| Some((*index, of_card(*index)?)));
        let own = own.map(|(index, gpu)| GpuMetrics {
            index,
            idle_seconds: 0,
            total_memory_bytes: 0,
            ..gpu.clone()
        });
        let reading = Reading {
            cpu_ms: used.cpu_ms,
            memory_bytes: used.memory_bytes,
            gpus: own.collect(),
        };
        recorder.add(now, interval, reading);
        if let Some(usage) = recorder.report(now) {
            host.observed.set_usage(&key, usage);
        }
        let file = host
            .dirs
            .state_dir(&key.uid, key.attempt)
            .join(RECORDER_FILE);
        files.extend(serde_json::to_vec(&*recorder).ok().map(|text| (file, text)));
        if let Some(gpus) = recorder.last_gpus().filter(|_| !recorder.gpus.is_empty()) {
            let mut usage = recorder.usage().cloned();
            if let Some(curve) = usage.as_mut().and_then(|it| it.curve.as_mut()) {
                *curve = curve::coarsened(curve, SENT_POINTS);
            }
            samples.push(AttemptSample {
                uid: key.uid,
                attempt: key.attempt,
                gpus: gpus.to_vec(),
                usage,
            });
        }
    }
    host.observed.set_sample(NodeUsage { attempts: samples });
    files
}

/// The latest sample, with the curve of the job `usage_of_job`.
pub(crate) fn latest(host: &Host, metrics: &Metrics, usage_of_job: &str) -> NodeMetrics {
    let gpus = gpus(host, metrics);
    // In the same order as in `record`.
    let recorded = metrics.attempts.lock();
    let tally = metrics.tally.lock();
    let attempts = host.observed.attempts().into_iter();
    let attempts = attempts.filter_map(|attempt| {
        let used = tally.of(&key(&attempt))?;
        let recorder = recorded.recorders.get(&key(&attempt));
        let recorder = recorder.filter(|_| attempt.job == usage_of_job);
        Some(AttemptMetrics {
            usage: recorder.and_then(Recorder::usage).cloned(),
            cpus: used.cpus,
            average_cpus: used.average_cpus(),
            memory_bytes: used.memory_bytes,
            peak_memory_bytes: used.peak_memory_bytes,
            processes: u32::try_from(used.processes).unwrap_or(u32::MAX),
            job: attempt.job,
            attempt: attempt.attempt,
        })
    });
    NodeMetrics {
        node: format!("nodes/{}", host.node),
        time: Some(SystemTime::now().into()),
        cpus: tally.cpus,
        memory_bytes: tally.memory_bytes(),
        gpus,
        attempts: attempts.collect(),
        ..NodeMetrics::default()
    }
}
