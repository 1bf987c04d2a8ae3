//! One agent's session: the next message to send, and the reports that must be written to the log.
//!
//! Both directions carry complete views, so a session keeps no history: only the newest pending
//! report counts, and several changes of the desired state are sent as one message.

use std::collections::BTreeMap;

use trainyard_proto::v1::{
    Assignment, AttemptNodePhase, HeartbeatAck, KeptResults, Observed, SchedulerMessage,
    scheduler_message,
};
use trainyard_shared::job::trial;
use trainyard_shared::validate::stop_grace_ms;
use trainyard_store::v1::ReportAttempts;

use super::steps;
use crate::state::State;

/// One session, without its connection.
#[derive(Debug)]
pub struct Session {
    node: String,
    epoch: u64,
    /// Sequence of the newest view after Hello.
    sequence: u64,
    /// Heartbeat to acknowledge, and when it arrived; a newer one acknowledges the older ones too.
    ack: Option<(u64, u64)>,
    /// Whether the desired view changed since it was last sent.
    push: bool,
    /// The newest view that was not compared with the state yet.
    observed: Option<Observed>,
    /// UUIDs of the deleted jobs whose working directories the node keeps.
    deleted_jobs: Vec<String>,
    /// See [`Session::spared_jobs`], by UUID. `None` once an operator has had them stopped.
    spared: Option<BTreeMap<String, String>>,
    /// Reports of steps alone since the last heartbeat, and the view that waits for the next one.
    step_reports: u8,
    postponed: Option<Observed>,
}

impl Session {
    /// A session that was just accepted: the desired view is due.
    pub fn new(node: &str, epoch: u64) -> Self {
        Self {
            node: node.to_owned(),
            epoch,
            sequence: 0,
            ack: None,
            push: true,
            observed: None,
            deleted_jobs: Vec::new(),
            spared: Some(BTreeMap::new()),
            step_reports: 0,
            postponed: None,
        }
    }

    /// Resource name of the node.
    pub fn node(&self) -> &str {
        &self.node
    }

    /// Epoch of the session: the index of the log that registered the node for it.
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The lease was renewed by this heartbeat.
    pub fn renewed(&mut self, sequence: u64, now_ms: u64) {
        self.ack = Some((sequence, now_ms));
        self.step_reports = 0;
        self.observed = self.observed.take().or(self.postponed.take());
    }

    /// The agent said what it has.
    pub fn observed(&mut self, observed: Observed) {
        // Messages of a session come in order; this guards against an agent that sends an old view
        // again.
        if observed.sequence >= self.sequence {
            self.sequence = observed.sequence;
            self.observed = Some(observed);
            self.postponed = None;
        }
    }

    /// Marks the node's desired state for sending.
    pub fn desired_changed(&mut self) {
        self.push = true;
    }

    /// Whether there is something to say.
    pub fn has_message(&self) -> bool {
        self.push || self.ack.is_some()
    }

    /// The acknowledgement that is due. A lease depends on it, so it is sent first and without
    /// reading the state, which a long command may have locked.
    pub fn next_ack(&mut self) -> Option<SchedulerMessage> {
        let (sequence, leader_ms) = self.ack.take()?;
        let kind = scheduler_message::Kind::HeartbeatAck(HeartbeatAck {
            sequence,
            time: None,
            leader_ms,
        });
        Some(SchedulerMessage { kind: Some(kind) })
    }

    /// What goes out next. `usual_grace_ms` goes into each assignment whose job names no time of
    /// its own.
    pub fn next_message(&mut self, state: &State, usual_grace_ms: u64) -> SchedulerMessage {
        if let Some(ack) = self.next_ack() {
            return ack;
        }
        self.push = false;
        let mut desired = state.desired(&self.node);
        desired.deleted_jobs.clone_from(&self.deleted_jobs);
        desired.spared_jobs = self
            .spared
            .iter()
            .flat_map(BTreeMap::keys)
            .cloned()
            .collect();
        for assignment in &mut desired.assignments {
            assignment.stop_grace_ms = own_grace_ms(assignment).unwrap_or(usual_grace_ms);
            // No one will read the checkpoint of a trial.
            let last = state.jobs.attempt(&assignment.job);
            if state.is_user_suspended(&assignment.user) || last.is_some_and(trial::was_stopped) {
                assignment.kill_after_ms = usual_grace_ms;
            }
        }
        let kind = scheduler_message::Kind::Desired(desired);
        SchedulerMessage { kind: Some(kind) }
    }

    /// Whether there is a view that the state has not been compared with.
    pub fn has_view(&self) -> bool {
        self.observed.is_some()
    }

    /// The newest view, if the state does not know it yet. To be asked only when no report is on
    /// its way: the state lacks what that one will say.
    pub fn next_report(&mut self, state: &State) -> Option<ReportAttempts> {
        let mut observed = self.observed.take()?;
        prepare_report(&mut observed);
        self.note_deleted_jobs(state, &observed.kept);
        self.note_spared_jobs(state, &observed);
        if !state.report_differs(&self.node, self.epoch, &observed) {
            return None;
        }
        if steps::are_the_only_change(state, &self.node, self.epoch, &observed) {
            if self.step_reports == steps::REPORTS_PER_HEARTBEAT {
                self.postponed = Some(observed);
                return None;
            }
            self.step_reports += 1;
        }
        Some(ReportAttempts {
            node: self.node.clone(),
            session_epoch: self.epoch,
            attempts: observed.attempts,
            setup: observed.setup,
            exports: observed.exports,
            conditions: observed.conditions,
            dismissed: observed.dismissed,
            shut_down: observed.shut_down,
        })
    }

    /// The names of the jobs that the lost schedulers started here after the restored backup, and
    /// that still run. No job from that backup starts meanwhile, so none can run twice.
    pub fn spared_jobs(&self) -> Vec<String> {
        self.spared
            .iter()
            .flat_map(BTreeMap::values)
            .cloned()
            .collect()
    }

    /// Has the agent stop the spared jobs.
    pub fn stop_spared_jobs(&mut self) {
        self.push |= self.spared.take().is_some_and(|jobs| !jobs.is_empty());
    }

    fn note_spared_jobs(&mut self, state: &State, observed: &Observed) {
        let Some(spared) = &mut self.spared else {
            return;
        };
        let restored_at = state.recovery().map_or(0, |recovery| recovery.index);
        let unknown = observed.attempts.iter().filter(|it| {
            it.epoch < restored_at
                && it
                    .status
                    .as_ref()
                    .is_some_and(|status| status.phase() == AttemptNodePhase::Running)
                && !state.is_clean(&self.node, std::slice::from_ref(it))
        });
        let unknown: BTreeMap<_, _> = unknown.map(|it| (it.uid.clone(), it.job.clone())).collect();
        self.push |= unknown != *spared;
        *spared = unknown;
    }

    fn note_deleted_jobs(&mut self, state: &State, kept: &[KeptResults]) {
        let deleted = kept.iter().filter(|kept| {
            let job = state.jobs.lean(&kept.job);
            job.is_none_or(|job| job.uid != kept.uid)
        });
        let deleted: Vec<String> = deleted.map(|kept| kept.uid.clone()).collect();
        self.push |= !deleted.is_empty() && deleted != self.deleted_jobs;
        self.deleted_jobs = deleted;
    }
}

/// Brings a view into the form that is stored, and bounds its size. To be done to each view before
/// the log learns of it.
pub fn prepare_report(observed: &mut Observed) {
    let statuses = observed.attempts.iter_mut();
    for status in statuses.filter_map(|attempt| attempt.status.as_mut()) {
        status
            .usage
            .take_if(|usage| !crate::model::goodput::is_valid(usage));
        steps::bound(status);
        crate::model::subtasks::prepare_report(status);
        // Linux limits the name of an account to 256 bytes.
        if status.account.len() > 256 {
            status.account.clear();
        }
        let missing = &mut status.missing_files;
        missing.retain(|text| text.len() <= 1024);
        missing.truncate(4);
    }
}

fn own_grace_ms(assignment: &Assignment) -> Option<u64> {
    let constraints = assignment.spec.as_ref()?.constraints.as_ref()?;
    stop_grace_ms(constraints.stop_grace_time.as_ref()?)
}
