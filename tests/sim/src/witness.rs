//! Observes the whole cluster at once, which is impossible in a real cluster, and checks these
//! invariants:
//!
//! - Schedulers apply the same commands at the same indexes, skip none, and their states have the
//!   same bytes.
//! - A term has one leader.
//! - An acknowledged command is in the log at the reported index, and a read shows everything
//!   acknowledged before it started.
//! - One request ID creates one resource.
//! - No GPU belongs to two tasks, and no two attempts of a job have live tasks at the same (true)
//!   time.
//! - A finished job has no live task and never starts again. An attempt runs one task on a node
//!   each time the node is assigned to it.
//! - No job of a set runs without the others, and no service after them.
//! - No attempt is stopped for its time limit early or after it exited in time, and no run time
//!   depends on a wall clock.
//! - If leases outlast every fault, no job loses its attempt unless one of its hosts lost power.
//! - If one host fails every job, no job with a retry fails, and no job fails because its program
//!   never started.
//!
//! The witness never takes part: nothing in the cluster may query it.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use prost::Message as _;
use trainyard_core::{Change, Reply, State};
use trainyard_history::records::{Answer, Op, Records};
use trainyard_history::{DEFAULT_STEPS, History, Verdict, check};
use trainyard_proto::v1::{
    AttemptNode, AttemptNodePhase, AttemptOutcome, AttemptPhase, Job, SetPhase,
};
use trainyard_replication::{AppliedEntry, Encode, StateMachine};
use trainyard_scheduler::replica::state_machine::{Decision, Machine, SharedState};
use trainyard_shared::job::accessors::has_ended;
use trainyard_store::v1::{Command, command::Kind};

use crate::clock::Nanos;
use crate::job_checks::{
    BadHostCheck, Numbers, Timing, shares_files, wrongly_requeued, wrongly_resized, wrongly_started,
};
use crate::situations::{self, Situation};

/// States are compared at each index that this divides: encoding one is dear.
const COMPARE_EVERY: u64 = 16;

/// A task that lives.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Task {
    job: String,
    gpus: Vec<u32>,
    whole_node: bool,
    /// All singletons have the same display name.
    is_singleton: bool,
}

/// Which task: UUID of the job, attempt, host.
type TaskKey = (String, u32, usize);

/// Observes a history and checks its invariants.
#[derive(Debug, Default)]
pub(crate) struct Witness {
    ledger: Arc<Mutex<Ledger>>,
    tasks: BTreeMap<TaskKey, Task>,
    /// Every task that ever lived, with the epoch of its part.
    begun: BTreeSet<(TaskKey, u64)>,
    leaders: BTreeMap<u64, u64>,
    /// Highest index that a client knows of.
    seen: u64,
    violation: Option<String>,
    /// Nodes whose hosts have lost their power, if leases outlast every other fault.
    pub(crate) rebooted: Option<BTreeSet<String>>,
    /// When attempts really started and exited.
    pub(crate) timing: Timing,
    /// What has happened in the steps of jobs.
    pub(crate) steps: crate::step_checks::Steps,
    numbers: Numbers,
    pub(crate) trials: crate::trials::Trials,
    /// The image in which each job's first task started, by the job's UUID.
    images: BTreeMap<String, String>,
    /// One host fails every job, and no job fails by its own fault.
    pub(crate) has_bad_host: bool,
    pub(crate) bad_host: BadHostCheck,
    /// Tasks that were started.
    pub(crate) tasks_started: u64,
    /// What clients asked and were told of registers.
    pub(crate) history: History<Op, Answer>,
}

/// What the log held, as the first member that applied it saw it.
#[derive(Debug, Default)]
struct Ledger {
    commands: BTreeMap<u64, Vec<u8>>,
    state: State,
    digests: BTreeMap<u64, u64>,
    changed: BTreeSet<String>,
    holdings: Holdings,
    requests: BTreeMap<String, String>,
    /// UUIDs of jobs that have their result.
    ended: BTreeSet<String>,
    situations: BTreeSet<Situation>,
    violation: Option<String>,
}

fn lock(ledger: &Mutex<Ledger>) -> MutexGuard<'_, Ledger> {
    ledger.lock().unwrap_or_else(PoisonError::into_inner)
}

fn digest(state: &State) -> u64 {
    let mut hasher = DefaultHasher::new();
    state.to_snapshot().hash(&mut hasher);
    hasher.finish()
}

impl Witness {
    /// Something that must never be. The first one counts.
    pub(crate) fn accuse(&mut self, what: impl FnOnce() -> String) {
        if self.violation.is_none() {
            self.violation = Some(what());
        }
    }

    /// Records that a rare situation has occurred.
    pub(crate) fn saw(&self, situation: Situation) {
        lock(&self.ledger).situations.insert(situation);
    }

    pub(crate) fn situations(&self) -> BTreeSet<Situation> {
        lock(&self.ledger).situations.clone()
    }

    /// What was wrong, if anything.
    pub(crate) fn verdict(&mut self) -> Option<String> {
        if self.violation.is_none() {
            self.violation = lock(&self.ledger).violation.take();
        }
        self.violation.clone()
    }

    /// A state machine for a member that is watched while it applies.
    pub(crate) fn watch(&self, member: u64, machine: Machine, state: SharedState) -> Watched {
        Watched {
            member,
            machine,
            state,
            ledger: Arc::clone(&self.ledger),
        }
    }

    /// A member leads a term.
    pub(crate) fn leads(&mut self, member: u64, term: u64) {
        let first = *self.leaders.entry(term).or_insert(member);
        if first != member {
            self.accuse(|| format!("members {first} and {member} both lead term {term}"));
        }
    }

    /// A client got the answer to a command or a read that reflects `index`.
    pub(crate) fn answered(&mut self, index: u64) {
        self.seen = self.seen.max(index);
    }

    /// What a read that begins now must at least reflect.
    pub(crate) fn seen(&self) -> u64 {
        self.seen
    }

    /// A command was acknowledged.
    pub(crate) fn acknowledged(&mut self, index: u64, request_id: &str) {
        let ledger = lock(&self.ledger);
        let known = ledger.commands.get(&index);
        let same = known.is_some_and(|bytes| request_of(bytes).as_deref() == Some(request_id));
        drop(ledger);
        if !same {
            self.accuse(|| {
                format!("request {request_id} was acknowledged at index {index}, where the log has something else")
            });
        }
    }

    /// A host launches a task of the job in this version of its image.
    pub(crate) fn image_used(&mut self, job: &str, uid: &str, id: &str) {
        let first = self.images.entry(uid.to_owned()).or_insert(id.to_owned());
        if first != id {
            let what = format!("{job} runs in the image '{id}' after '{first}'");
            self.violation.get_or_insert(what);
        }
    }

    /// A task lives from now on.
    pub(crate) fn task_started(
        &mut self,
        host: usize,
        job: &Job,
        (attempt, epoch): (u32, u64),
        gpus: Vec<u32>,
        whole_node: bool,
    ) {
        self.tasks_started += 1;
        let task = Task {
            job: job.name.clone(),
            gpus,
            whole_node,
            is_singleton: job.spec.iter().any(|spec| spec.singleton),
        };
        for ((uid, other, place), living) in &self.tasks {
            if *uid == job.uid && *other != attempt {
                let name = &job.name;
                let what = format!(
                    "attempt {attempt} of {name} starts on n{host} while attempt {other} still runs on n{place}"
                );
                self.violation.get_or_insert(what);
            }
            if *uid != job.uid && task.is_singleton && living.is_singleton {
                let what = format!(
                    "the singletons {} and {} run together",
                    job.name, living.job
                );
                self.violation.get_or_insert(what);
            }
            let meet = *place == host
                && *uid != job.uid
                && (living.whole_node
                    || task.whole_node
                    || living.gpus.iter().any(|gpu| task.gpus.contains(gpu)));
            if meet {
                let what = format!(
                    "{} starts on n{host} with GPUs that {} still uses",
                    job.name, living.job
                );
                self.violation.get_or_insert(what);
            }
        }
        let key = (job.uid.clone(), attempt, host);
        if !self.begun.insert((key.clone(), epoch)) || self.tasks.contains_key(&key) {
            let what = format!(
                "attempt {attempt} of {} runs a second time on n{host}",
                job.name
            );
            self.violation.get_or_insert(what);
        }
        self.tasks.insert(key, task);
    }

    /// Nothing is left of a task.
    pub(crate) fn task_ended(&mut self, host: usize, uid: &str, attempt: u32) {
        self.tasks.remove(&(uid.to_owned(), attempt, host));
    }

    /// Looks at what the log has changed since the last call.
    pub(crate) fn look(&mut self, now: Nanos) {
        let mut ledger = lock(&self.ledger);
        let changed = std::mem::take(&mut ledger.changed);
        if changed.is_empty() {
            return;
        }
        let mut violation = None;
        for name in changed {
            let job = ledger.state.job(&name);
            violation = violation.or_else(|| self.timing.judge(job.as_ref()?, now));
            violation = violation.or_else(|| self.numbers.judge(job.as_ref()?));
            violation = violation.or_else(|| {
                let job = job.as_ref()?;
                wrongly_requeued(job, |number| {
                    let mut tasks = self.begun.iter().map(|(key, _)| key);
                    tasks.any(|(uid, attempt, _)| *uid == job.uid && *attempt == number)
                })
            });
            violation = violation.or_else(|| wrongly_resized(job.as_ref()?));
            violation = violation.or_else(|| shares_files(&ledger.state, job.as_ref()?));
            violation = violation.or_else(|| wrongly_started(job.as_ref()?));
            violation = violation.or_else(|| self.trials.judge(&ledger.state, job.as_ref()?));
            violation = violation.or_else(|| self.steps.judge(job.as_ref()?));
            let ended = job.as_ref().is_none_or(|job| has_ended(job));
            if self.has_bad_host && violation.is_none() {
                violation =
                    (job.as_deref()).and_then(|job| self.bad_host.judge(&ledger.state, job));
            }
            let task = self.tasks.iter().find(|(_, task)| task.job == name);
            if let Some(((uid, attempt, host), _)) = task
                && ended
                && job.is_none_or(|job| job.uid == *uid)
            {
                violation.get_or_insert(format!(
                    "{name} has ended, but a task of its attempt {attempt} still runs on n{host}"
                ));
            }
            let attempt = ledger
                .state
                .job(&name)
                .and_then(|job| job.attempts.last().cloned());
            if let Some(rebooted) = &self.rebooted
                && let Some(attempt) = attempt
                && attempt.outcome() == AttemptOutcome::NodeLost
                && !attempt
                    .nodes
                    .iter()
                    .any(|node| rebooted.contains(&node.node))
            {
                violation.get_or_insert(format!(
                    "{name} has lost its attempt {}, though no host of it lost its power",
                    attempt.number
                ));
            }
        }
        drop(ledger);
        if let Some(what) = violation {
            self.accuse(|| what);
        }
    }

    /// Runs `look` on the state that the whole log has made.
    pub(crate) fn with_state<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        look(&lock(&self.ledger).state)
    }

    /// Judges what clients were told of registers.
    pub(crate) fn judge(&mut self) {
        if let Verdict::Violation(violation) = check(&Records, &self.history, DEFAULT_STEPS) {
            self.accuse(|| format!("not linearizable: {violation}"));
        }
    }

    /// A number that stands for the final state.
    pub(crate) fn digest(&self) -> u64 {
        digest(&lock(&self.ledger).state)
    }
}

/// The request id of a command that creates something.
fn request_of(bytes: &[u8]) -> Option<String> {
    match Command::decode(bytes).ok()?.kind? {
        Kind::CreateWorkspace(create) => Some(create.request_id),
        Kind::CreateExperiment(create) => Some(create.request_id),
        Kind::CreateCluster(create) => Some(create.request_id),
        Kind::CreateJob(create) => Some(create.request_id),
        Kind::CreateJobSet(create) => Some(create.request_id),
        _ => Some(String::new()),
    }
}

/// Which job holds which part of which node: a GPU, or the whole.
#[derive(Debug, Default)]
struct Holdings {
    holders: BTreeMap<(String, Option<u32>), String>,
    parts: BTreeMap<String, Vec<(String, Option<u32>)>>,
}

impl Holdings {
    /// Takes over what an entry did to these jobs; tells what is held twice now.
    fn update(&mut self, state: &State, jobs: &BTreeSet<String>) -> Option<String> {
        for name in jobs {
            for part in self.parts.remove(name).into_iter().flatten() {
                self.holders.remove(&part);
            }
        }
        for name in jobs {
            let parts = state.job(name).map(|job| held(&job)).unwrap_or_default();
            for part in &parts {
                if let Some(other) = self.holders.insert(part.clone(), name.clone()) {
                    return Some(format!("{other} and {name} both hold {part:?}"));
                }
            }
            self.parts.insert(name.clone(), parts);
        }
        None
    }
}

/// What the last attempt of a job holds.
fn held(job: &Job) -> Vec<(String, Option<u32>)> {
    let Some(attempt) = job.attempts.last() else {
        return Vec::new();
    };
    if attempt.phase() == AttemptPhase::Ended {
        return Vec::new();
    }
    let is_over = |node: &&AttemptNode| {
        let phase = node.status.as_ref().map(|status| status.phase());
        !matches!(
            phase,
            Some(AttemptNodePhase::Cleaned | AttemptNodePhase::Lost)
        )
    };
    attempt
        .nodes
        .iter()
        .filter(is_over)
        .flat_map(|node| {
            let gpus = node.gpus.iter().map(|gpu| Some(*gpu));
            gpus.chain(node.whole_node.then_some(None))
                .map(|part| (node.node.clone(), part))
        })
        .collect()
}

/// The production state machine of a member under the eyes of the witness.
#[derive(Debug)]
pub(crate) struct Watched {
    member: u64,
    machine: Machine,
    state: SharedState,
    ledger: Arc<Mutex<Ledger>>,
}

impl Watched {
    fn index(&self) -> u64 {
        self.state
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .index()
    }

    fn compare(&self, ledger: &mut Ledger) {
        let state = self.state.read().unwrap_or_else(PoisonError::into_inner);
        if let Some(expected) = ledger.digests.get(&state.index())
            && *expected != digest(&state)
        {
            let (member, index) = (self.member, state.index());
            let what =
                format!("the state of member {member} at index {index} differs from the others'");
            ledger.violation.get_or_insert(what);
        }
    }
}

impl Ledger {
    /// Takes what a member that stood at `before` applies now.
    fn take(&mut self, member: u64, before: u64, entries: &[AppliedEntry<'_>]) {
        let mut last = before;
        for entry in entries {
            let index = entry.index;
            let next = self.commands.range(last + 1..).next();
            match next {
                Some((expected, _)) if *expected != index => {
                    let what = format!(
                        "member {member} applies index {index} after {last}, but {expected} comes next"
                    );
                    self.violation.get_or_insert(what);
                }
                Some((_, command)) if command != entry.command => {
                    let what = format!("member {member} applies another command at index {index}");
                    self.violation.get_or_insert(what);
                }
                Some(_) => {}
                None => self.learn(entry),
            }
            last = index;
        }
    }

    fn learn(&mut self, entry: &AppliedEntry<'_>) {
        self.commands.insert(entry.index, entry.command.to_vec());
        let Ok(command) = Command::decode(entry.command) else {
            return;
        };
        let outcome = self.state.apply(entry.index, &command);
        for change in &outcome.changes {
            if matches!(change, Change::Node(node) if situations::is_quarantined_again(&self.state, node))
            {
                self.situations.insert(Situation::RepeatedQuarantine);
            }
        }
        let changed = outcome
            .changes
            .into_iter()
            .filter_map(|change| match change {
                Change::Job(name) => Some(name),
                _ => None,
            });
        let mut changed: BTreeSet<String> = changed.collect();
        if let Some(twice) = self.holdings.update(&self.state, &changed) {
            self.violation.get_or_insert(twice);
        }
        for job in changed.iter().filter_map(|name| self.state.job(name)) {
            let wrong = started_on_drained(&self.state, &job);
            if let Some(what) = wrong.or_else(|| crate::set_checks::judge(&self.state, &job)) {
                self.violation.get_or_insert(what);
            }
            self.situations
                .extend(situations::of_job(&self.state, &command, &job));
            if has_ended(&job) && job.set_phase() == SetPhase::Unspecified {
                self.ended.insert(job.uid.clone());
            } else if self.ended.contains(&job.uid) {
                let what = format!(
                    "{} had ended and is {:?} again",
                    job.name,
                    job.execution_state()
                );
                self.violation.get_or_insert(what);
            }
        }
        self.changed.append(&mut changed);
        if let Ok(Reply::Job(job)) = &outcome.reply
            && let Some(Kind::CreateJob(create)) = &command.kind
            && !create.request_id.is_empty()
        {
            let first = self
                .requests
                .entry(create.request_id.clone())
                .or_insert_with(|| job.uid.clone());
            if *first != job.uid {
                let what = format!(
                    "request {} made {} twice, as {first} and as {}",
                    create.request_id, job.name, job.uid
                );
                self.violation.get_or_insert(what);
            }
        }
        if entry.index.is_multiple_of(COMPARE_EVERY) {
            self.digests.insert(self.state.index(), digest(&self.state));
        }
    }
}

impl StateMachine for Watched {
    type Outcome = Decision;

    fn apply(&mut self, entries: &[AppliedEntry<'_>]) -> Vec<Decision> {
        let before = self.index();
        let ledger = Arc::clone(&self.ledger);
        let mut ledger = lock(&ledger);
        ledger.take(self.member, before, entries);
        let decisions = self.machine.apply(entries);
        self.compare(&mut ledger);
        decisions
    }

    fn capture(&self) -> Encode {
        self.machine.capture()
    }

    fn restore(&mut self, index: u64, bytes: &[u8]) -> Result<(), String> {
        self.machine.restore(index, bytes)?;
        let ledger = Arc::clone(&self.ledger);
        self.compare(&mut lock(&ledger));
        Ok(())
    }
}

/// The violation, if the latest log entry has started this job on a drained host.
fn started_on_drained(state: &State, job: &Job) -> Option<String> {
    let attempt = job
        .attempts
        .last()
        .filter(|attempt| attempt.epoch == state.index())?;
    let nodes = attempt
        .nodes
        .iter()
        .filter_map(|part| state.node(&part.node));
    let mut drained = nodes.filter(|node| !node.reservations.is_empty());
    Some(format!(
        "{} starts on {}, which is drained",
        job.name,
        drained.next()?.name
    ))
}
