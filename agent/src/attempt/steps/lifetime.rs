//! The life of steps on the first node: admits and places them, reports them, and closes them when
//! their clients are done or gone.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::Status;
use trainyard_grpc::node_task_service_client::NodeTaskServiceClient;
use trainyard_proto::v1::{EndStepPartRequest, Step, StepStart, StepTaskExit};

use super::context::{Context, until};
use super::exits::combine;
use super::ledger::{Ledger, Record};
use super::link::allocation;
use super::parts::Parts;
use super::placement::{Placed, place};
use super::{claims, mpi_plan};
use crate::attempt::reach::{PAUSES, is_final};
use crate::os::clock;
use crate::os::machine::memory_bytes;

/// Open steps of an attempt. Further steps wait.
const OPEN_MAX: usize = 512;
/// Maximum length of a step's name in the status.
const NAME_MAX: usize = 64;
/// Time after which a step without a client is killed.
const CLIENT_WAIT: Duration = Duration::from_secs(60);
/// The wait for a client on another node, whose agent reports when the client exits. That agent may
/// be unreachable for a long time.
const FORWARDED_CLIENT_WAIT: Duration = Duration::from_secs(3_600);
/// Minimum time between two reports.
const REPORT_EVERY: Duration = Duration::from_secs(1);

/// The job's other nodes are assumed to have as much memory as this one.
static HOST_MIB: LazyLock<u64> = LazyLock::new(|| memory_bytes() >> 20);

pub(super) type Admitted = (Record, watch::Sender<Attendance>);

/// Whether a step can start.
pub(super) enum Admission {
    Admitted(Box<Admitted>),
    /// With the reason, for the user.
    Waiting(String),
}

/// The client of an open step.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Attendance {
    /// Counts the clients. A later one replaces an earlier one.
    pub(super) client: u64,
    pub(super) is_connected: bool,
    pub(super) is_closed: bool,
}

pub(super) struct Coordinator {
    pub(super) context: Arc<Context>,
    pub(super) parts: Arc<Parts>,
    ledger: Mutex<Ledger>,
    open: watch::Sender<BTreeMap<String, watch::Sender<Attendance>>>,
    /// While a report is pausing: whether another one is due.
    is_report_due: Mutex<Option<bool>>,
    /// Clients that have not received the end of their step.
    pub(super) sessions: watch::Sender<usize>,
    /// The ID of the first step that took the CPUs of other steps. Only its client is warned.
    pub(super) first_sharing: OnceLock<String>,
}

impl Coordinator {
    pub(super) fn new(context: Arc<Context>, parts: Arc<Parts>) -> Arc<Coordinator> {
        Arc::new(Coordinator {
            ledger: Mutex::new(Ledger::new(context.dir())),
            context,
            parts,
            open: watch::Sender::default(),
            is_report_due: Mutex::default(),
            sessions: watch::Sender::default(),
            first_sharing: OnceLock::new(),
        })
    }

    /// Takes over the steps that were open when the agent restarted.
    pub(super) fn load(self: &Arc<Self>) {
        let ids = self.ledger.lock().load();
        for id in ids {
            let ledger = self.ledger.lock();
            if let Some(record) = ledger.get(&id) {
                self.attend(record.clone(), ledger.is_closed(&id));
            }
        }
        self.report();
    }

    /// Waits until [`Self::try_admit`] succeeds.
    pub(super) async fn admit(
        self: &Arc<Self>,
        start: &StepStart,
        is_forwarded: bool,
    ) -> Result<Admitted, Status> {
        let mut changes = self.open.subscribe();
        loop {
            if let Admission::Admitted(admitted) = self.try_admit(start, is_forwarded)? {
                return Ok(*admitted);
            }
            tokio::select! {
                _ = changes.changed() => {}
                () = self.context.until_stopping() => return Err(stopping()),
            }
        }
    }

    /// Finds the step with this ID, or records a new one if it can start.
    pub(super) fn try_admit(
        self: &Arc<Self>,
        start: &StepStart,
        is_forwarded: bool,
    ) -> Result<Admission, Status> {
        let mut ledger = self.ledger.lock();
        let attendance = self.open.borrow().get(&start.id).cloned();
        if let Some((record, attendance)) = ledger.get(&start.id).zip(attendance)
            && !attendance.borrow().is_closed
        {
            return Ok(Admission::Admitted(Box::new((record.clone(), attendance))));
        }
        if start.attempt != 0 || ledger.is_closed(&start.id) || ledger.get(&start.id).is_some() {
            return Err(Status::not_found(
                "the step has ended: it was killed when its client was gone, or the job was restarted",
            ));
        }
        if self.parts.is_stopping() {
            return Err(stopping());
        }
        let assignment = self.context.assignment();
        let running = ledger.running().map(|record| &record.plan);
        let totals = claims::totals(&assignment, &self.context.cpus, *HOST_MIB);
        let Placed {
            mut plan,
            lacks,
            shares_cpus,
        } = place(&assignment, &totals, start, running).map_err(Status::failed_precondition)?;
        if let Some(resource) = lacks {
            return Ok(Admission::Waiting(format!(
                "other steps hold the {resource} that this step needs, and --overlap was not given"
            )));
        }
        if self.open.borrow().len() >= OPEN_MAX {
            return Ok(Admission::Waiting(format!(
                "the job is running {OPEN_MAX} steps"
            )));
        }
        plan.set_mpi(mpi_plan::interface(&assignment, start));
        let task_count = plan.task_nodes.len() as u32;
        if start.input_rank.is_some_and(|rank| rank >= task_count) {
            return Err(Status::invalid_argument(format!(
                "the rank that gets stdin must be below {task_count}"
            )));
        }
        let nodes = plan.task_nodes.iter();
        let allocations: BTreeMap<u32, String> = nodes
            .map(|it| (*it, allocation(&assignment, *it)))
            .collect();
        let mask = self.context.goal.borrow().mask.clone();
        let step = Step {
            name: mask.text(&start.name).chars().take(NAME_MAX).collect(),
            nodes: allocations.keys().copied().collect(),
            task_count,
            cpus: task_count.saturating_mul(plan.cpus_per_task),
            start_time: Some(clock::wall()),
            ..Step::default()
        };
        let record = ledger.add(Record {
            id: start.id.clone(),
            plan,
            step,
            allocations,
            is_forwarded,
        });
        drop(ledger);
        let record = record.map_err(|error| {
            let message = format!("cannot record the step on the job's first node: {error}");
            self.context.monitor.fault(None, message.clone());
            Status::failed_precondition(message)
        })?;
        if shares_cpus {
            self.first_sharing.get_or_init(|| start.id.clone());
        }
        self.report();
        Ok(Admission::Admitted(Box::new((
            record.clone(),
            self.attend(record, false),
        ))))
    }

    /// Watches a step until it is closed, and then removes it from all its nodes.
    fn attend(self: &Arc<Self>, record: Record, is_closed: bool) -> watch::Sender<Attendance> {
        let attendance = watch::Sender::new(Attendance {
            is_closed,
            ..Attendance::default()
        });
        self.open.send_modify(|open| {
            open.insert(record.id.clone(), attendance.clone());
        });
        if mpi_plan::has_server(&record.plan) {
            self.parts
                .gathers
                .open(record.plan.number, &record.step.nodes);
        }
        let (this, watched) = (Arc::clone(self), attendance.clone());
        self.context.spawn(async move {
            loop {
                until(&watched, |it| !it.is_connected || it.is_closed).await;
                tokio::select! {
                    () = until(&watched, |it| it.is_connected || it.is_closed) => {}
                    () = this.until_abandoned(&record) => watched.send_modify(|it| it.is_closed = true),
                }
                if watched.borrow().is_closed {
                    return this.close(record).await;
                }
            }
        });
        attendance
    }

    /// Only time with a session counts: without schedulers, a client outside the job cannot return.
    async fn until_abandoned(&self, record: &Record) {
        let wait = if record.is_forwarded {
            FORWARDED_CLIENT_WAIT
        } else {
            CLIENT_WAIT
        };
        self.context.metrics.connected_for(wait).await;
    }

    async fn close(self: &Arc<Self>, record: Record) {
        let stored = self.ledger.lock().close(&record.id);
        if let Err(error) = stored {
            tracing::warn!(%error, "cannot record the end of a step");
        }
        let mut ending = JoinSet::new();
        for (node, held) in record.allocations {
            let this = Arc::clone(self);
            ending.spawn(async move { this.end_part(record.plan.number, node, &held).await });
        }
        let exits = ending.join_all().await.into_iter();
        let highest = exits.reduce(combine).unwrap_or_default();
        let was_running = self.ledger.lock().running().any(|it| it.id == record.id);
        if was_running {
            self.finish(&record.id, &highest);
            let _ = self.ledger.lock().store();
        }
        self.parts.gathers.close(record.plan.number);
        self.ledger.lock().remove(&record.id);
        self.open.send_modify(|open| drop(open.remove(&record.id)));
    }

    async fn end_part(&self, number: u32, node: u32, held: &str) -> StepTaskExit {
        let context = &self.context;
        if node == context.assignment().node_index {
            return self.parts.remove(number).await;
        }
        let mut pauses = PAUSES;
        while allocation(&context.assignment(), node) == held {
            let request = EndStepPartRequest {
                uid: context.key.uid.clone(),
                attempt: context.key.attempt,
                number,
            };
            let end = |channel| async {
                let mut agent = NodeTaskServiceClient::new(channel);
                agent.end_step_part(request).await
            };
            match context.call(node, end).await {
                Ok(exit) => return exit.into_inner(),
                Err(status) if is_final(status.code()) || context.is_stopping() => break,
                Err(_) => tokio::time::sleep(pauses.next(None, fastrand::f64())).await,
            }
        }
        killed()
    }

    /// The steps whose tasks have not all exited.
    pub(super) fn running(&self) -> Vec<Step> {
        self.ledger
            .lock()
            .running()
            .map(|record| record.step.clone())
            .collect()
    }

    /// Notes that the client stops a step at its time limit.
    pub(super) fn time_out(&self, id: &str) {
        if let Err(error) = self.ledger.lock().time_out(id) {
            tracing::warn!(%error, "cannot record the timeout of a step");
        }
    }

    /// Notes that all tasks of a step have exited.
    pub(super) fn finish(self: &Arc<Self>, id: &str, highest: &StepTaskExit) -> Step {
        let step = self.ledger.lock().finish(id, highest);
        // Waiting steps need not wait for this step's client.
        self.open.send_modify(|_| ());
        self.report();
        step.unwrap_or_default()
    }

    /// Ends the steps that are still running when the attempt ends. Returns the latest steps.
    pub(super) fn finish_all(&self) -> Vec<Step> {
        let mut ledger = self.ledger.lock();
        let running = ledger.running().map(|it| (it.id.clone(), it.plan.number));
        for (id, number) in running.collect::<Vec<_>>() {
            ledger.finish(&id, &self.parts.highest(number).unwrap_or_else(killed));
        }
        ledger.latest()
    }

    /// Puts the steps into the attempt's status, now or at the end of the current pause.
    fn report(self: &Arc<Self>) {
        if self.is_report_due.lock().replace(true).is_some() {
            return;
        }
        let this = Arc::clone(self);
        self.context.spawn(async move {
            while this.take_report() {
                let (context, steps) = (&this.context, this.ledger.lock().latest());
                context.observed.set_steps(&context.key, steps);
                tokio::time::sleep(REPORT_EVERY).await;
            }
        });
    }

    fn take_report(&self) -> bool {
        let mut is_due = self.is_report_due.lock();
        let was_due = *is_due == Some(true);
        *is_due = was_due.then_some(false);
        was_due
    }
}

fn stopping() -> Status {
    Status::failed_precondition("the job is stopping, and starts no more steps")
}

/// The result of tasks whose node cannot tell.
fn killed() -> StepTaskExit {
    StepTaskExit {
        exit_code: 128 + libc::SIGKILL,
        signal: libc::SIGKILL,
        ..StepTaskExit::default()
    }
}
