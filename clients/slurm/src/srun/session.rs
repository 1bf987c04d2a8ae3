//! Follows a step from its start to its end: relays output, input and signals, and resumes after a
//! broken stream.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use tokio::sync::{mpsc, watch};
use tonic::{Code, Status};
use tonic_types::StatusExt;
use trainyard_proto::v1::step_event::Kind;
use trainyard_proto::v1::{StepBegin, StepOutput, StepSignal, StepStart};
use trainyard_runtime::client::is_outage;
use trainyard_runtime::client::step_socket::OTHER_JOB;
use trainyard_runtime::client::terminal::{self, RawMode};
use trainyard_shared::rpc::backoff::Backoff;

use super::input;
use super::lines::Stream;
use super::link::{Link, Route, is_temporary};
use super::policy::{Action, Policy, Progress, Rules};
use super::resume::Resume;
use super::sinks::{Plan, Sinks};
use super::target::Target;
use crate::error::Error;
use crate::signals::{Signals, exit_status};

const FIRST_PAUSE: Duration = Duration::from_millis(5);
const LAST_PAUSE: Duration = Duration::from_millis(500);
/// A break is reported when it has lasted this long. A restart of a daemon is shorter.
const REPORT_AFTER: Duration = Duration::from_secs(15);
/// How long `srun` tries to start a step. It tries to resume one for as long as the job may be
/// running.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// While its reader takes no output, `srun` cannot see the end of its stream. It opens a new one
/// this often, because the agent kills a step that has had no client for a minute.
const RENEW_AFTER: Duration = Duration::from_secs(20);
/// How long it tries to reach tasks that it only has to kill.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// Everything about a step that the options decide.
#[derive(Debug)]
pub(super) struct Step {
    pub(super) start: StepStart,
    pub(super) rules: Rules,
    pub(super) plan: Plan,
    pub(super) input: Option<File>,
    /// Whether `input` is the stdin of `srun`.
    pub(super) reads_stdin: bool,
    pub(super) quiet: bool,
    pub(super) verbose: bool,
}

/// The time since the last event.
struct Break {
    since: Instant,
    reason: String,
    /// No scheduler responds. The job outlasts that, so a step waits to start.
    is_outage: bool,
    is_reported: bool,
    has_new_credentials: bool,
}

struct Session {
    target: Target,
    link: Link,
    /// The link that is being renewed. Closing it before the new one has begun would kill the step.
    old_link: Option<Link>,
    last_event: Instant,
    resume: Resume,
    policy: Policy,
    sinks: Sinks,
    /// Until the step has started.
    input: Option<(File, mpsc::Sender<Vec<u8>>)>,
    has_terminal: bool,
    raw: Option<RawMode>,
    has_started: bool,
    has_waited: bool,
    has_write_error: bool,
    broken: Option<Break>,
    backoff: Backoff,
    quiet: bool,
    verbose: bool,
}

/// Runs the step, and returns its exit status. The steps in other components share `progress`.
pub(super) async fn run(
    target: Target,
    step: Step,
    signals: &mut Signals,
    progress: &watch::Sender<Progress>,
) -> Result<u8, Error> {
    let (sender, mut chunks) = mpsc::channel(1);
    let mut session = Session {
        link: Link::open(target.route.clone(), step.start.clone(), Duration::ZERO),
        old_link: None,
        last_event: Instant::now(),
        target,
        has_terminal: step.start.terminal.is_some(),
        has_waited: false,
        resume: Resume::new(step.start),
        policy: Policy::new(step.rules),
        sinks: Sinks::new(step.plan).map_err(cannot_start)?,
        input: step.input.map(|file| (file, sender)),
        raw: None,
        has_started: false,
        has_write_error: false,
        broken: None,
        backoff: Backoff::new(FIRST_PAUSE, LAST_PAUSE),
        quiet: step.quiet,
        verbose: step.verbose,
    };
    let end = session.follow(signals, &mut chunks, progress).await;
    progress.send_modify(|all| all.is_over |= end.is_err());
    session.link.close(&session.target.route).await;
    if let Ok(End::Quit(status)) = end {
        return Ok(status);
    }
    session.sinks.finish_all();
    while session.sinks.is_writing() {
        tokio::select! {
            result = session.sinks.written() => session.note_write(result),
            signal = signals.next_stop() => return Ok(exit_status(signal)),
        }
    }
    end.map(|_| session.policy.status().max(session.has_write_error.into()))
}

enum End {
    Exited,
    Quit(u8),
}

/// The scheduler's own messages for these reasons suggest `trainyard` commands.
fn explain(status: &Status) -> &str {
    match status
        .get_details_error_info()
        .map(|info| info.reason)
        .as_deref()
    {
        Some("JOB_ENDED") => "the job has finished or was requeued; sacct shows its state",
        Some("NOT_YET") => "the job is not running yet; squeue shows why",
        _ => status.message(),
    }
}

fn cannot_start(error: io::Error) -> Error {
    Error::failure(format!("cannot connect the step to this process: {error}"))
}

impl Session {
    async fn follow(
        &mut self,
        signals: &mut Signals,
        chunks: &mut mpsc::Receiver<Vec<u8>>,
        progress: &watch::Sender<Progress>,
    ) -> Result<End, Error> {
        let mut others = progress.subscribe();
        others.mark_changed();
        loop {
            let check_at = self.check_break()?;
            let wake_at = [self.policy.deadline(), check_at]
                .into_iter()
                .flatten()
                .min();
            let is_blocked = self.sinks.is_full() && self.link.is_open() && self.old_link.is_none();
            let actions = tokio::select! {
                biased;
                signal = signals.next() => self.signal(signal),
                () = tokio::time::sleep_until(wake_at.unwrap_or_else(Instant::now).into()), if wake_at.is_some() => {
                    self.policy.tick(Instant::now())
                }
                _ = others.changed() => self.policy.follow(*others.borrow(), Instant::now()),
                result = self.sinks.written(), if self.sinks.is_writing() => {
                    let failed = result.is_err();
                    self.note_write(result);
                    if failed { self.policy.lose_output() } else { Vec::new() }
                }
                chunk = chunks.recv(), if self.resume.wants_input() => {
                    self.link.send(self.resume.input(chunk.unwrap_or_default()));
                    Vec::new()
                }
                () = tokio::time::sleep_until((self.last_event + RENEW_AFTER).into()), if is_blocked => {
                    let link = Link::open(self.target.route.clone(), self.resume.start(), Duration::ZERO);
                    self.old_link = Some(std::mem::replace(&mut self.link, link));
                    Vec::new()
                }
                event = self.link.next(), if !is_blocked => match event {
                    Ok(Some(Kind::End(step))) => {
                        self.policy.count_status(step.exit_code);
                        return Ok(End::Exited);
                    }
                    Ok(Some(event)) => self.event(event)?,
                    Ok(None) => {
                        self.resume.requests().into_iter().for_each(|request| self.link.send(request));
                        Vec::new()
                    }
                    Err(status) => self.reconnect(status).await.map(|()| Vec::new())?,
                },
            };
            progress.send_if_modified(|all| {
                let before = *all;
                all.has_exit |= self.policy.progress.has_exit;
                all.is_over |= self.policy.progress.is_over;
                *all != before
            });
            for action in actions {
                match action {
                    Action::Forward(signal) => self.send_signal(signal, false),
                    Action::Stop(signal) => self.send_signal(signal, true),
                    Action::Note(text) => self.note(&text),
                    Action::Error(text) => self.error(&text),
                    Action::Quit(status) => return Ok(End::Quit(status)),
                }
            }
        }
    }

    fn send_signal(&mut self, signal: Signal, stops: bool) {
        self.link.send(self.resume.signal(StepSignal {
            number: 0,
            signal: signal as i32,
            unless_stopping: stops,
            is_timeout: stops && self.policy.has_timed_out,
        }));
    }

    fn signal(&mut self, signal: Signal) -> Vec<Action> {
        if signal != Signal::SIGWINCH {
            return self.policy.signal(signal, Instant::now());
        }
        if self.has_terminal {
            self.link.send(self.resume.resize(terminal::size()));
        }
        Vec::new()
    }

    fn event(&mut self, event: Kind) -> Result<Vec<Action>, Error> {
        self.backoff.reset();
        self.last_event = Instant::now();
        if matches!(event, Kind::Begin(_)) {
            self.old_link = None;
        }
        if self.broken.take().is_some_and(|broken| broken.is_reported) {
            self.note("connected again");
        }
        match event {
            Kind::Begin(begin) if !self.has_started => self.begin(&begin)?,
            Kind::Stdout(output) => self.output(Stream::Stdout, &output),
            Kind::Stderr(output) => self.output(Stream::Stderr, &output),
            Kind::InputOffset(offset) => self.resume.confirm_input(offset),
            Kind::Exit(exit) => {
                self.sinks.finish(exit.rank);
                return Ok(self.policy.exit(&exit, Instant::now()));
            }
            Kind::Warning(text) => self
                .sinks
                .remark(&format!("warning: {text}"), self.raw.is_some()),
            Kind::Waiting(reason) => {
                if !std::mem::replace(&mut self.has_waited, true) {
                    self.note(&format!("waiting: {reason}"));
                }
            }
            Kind::Mpi(status) => return Ok(self.policy.mpi(&status, Instant::now())),
            Kind::Begin(_) | Kind::End(_) | Kind::Error(_) => {}
        }
        Ok(Vec::new())
    }

    fn begin(&mut self, begin: &StepBegin) -> Result<(), Error> {
        self.has_started = true;
        self.resume.started_in(begin.attempt);
        self.policy.start(self.target.number, begin, Instant::now());
        self.sinks
            .open(&self.target.fields(Some(begin.number)), &begin.task_nodes)?;
        if self.verbose {
            let (job, step) = (self.target.number, begin.number);
            for (rank, node) in begin.task_nodes.iter().enumerate() {
                self.note(&format!(
                    "launching StepId={job}.{step}: task {rank} on {node}"
                ));
            }
        }
        self.raw = self
            .has_terminal
            .then(RawMode::begin)
            .transpose()
            .map_err(cannot_start)?;
        let reader = self
            .input
            .take()
            .map(|(file, chunks)| input::read(file, chunks));
        reader.unwrap_or(Ok(())).map_err(cannot_start)
    }

    fn output(&mut self, stream: Stream, output: &StepOutput) {
        let source = (output.rank, stream);
        self.sinks.write(source, &output.data);
        if let Some(confirmation) = self.resume.count_output(source, output.data.len()) {
            self.link.send(confirmation);
        }
    }

    async fn reconnect(&mut self, status: Status) -> Result<(), Error> {
        let broken = self.broken.get_or_insert_with(|| Break {
            since: Instant::now(),
            reason: String::new(),
            is_outage: false,
            is_reported: false,
            has_new_credentials: false,
        });
        broken.is_outage = is_outage(&status);
        // The text of a broken connection comes from the HTTP/2 library.
        broken.reason = std::error::Error::source(&status)
            .map_or(status.message(), |_| "the connection was lost")
            .to_owned();
        let needs_new_route = match self.target.route {
            Route::Socket { .. } => status.code() == OTHER_JOB,
            // Another command may have renewed the user's certificate.
            Route::Scheduler { .. } => {
                status.code() == Code::Unauthenticated
                    && !std::mem::replace(&mut broken.has_new_credentials, true)
            }
        };
        if needs_new_route {
            self.target = Target::find(self.target.number).await?;
        } else if !is_temporary(&status) {
            return Err(self.failure(explain(&status)));
        }
        let pause = self.backoff.next(None, fastrand::f64());
        self.link = Link::open(self.target.route.clone(), self.resume.start(), pause);
        Ok(())
    }

    /// Reports a long break or gives up, and returns when to check again.
    fn check_break(&mut self) -> Result<Option<Instant>, Error> {
        let Some(broken) = self.broken.as_mut().filter(|_| !self.link.is_open()) else {
            return Ok(None);
        };
        let (duration, reason) = (broken.since.elapsed(), broken.reason.clone());
        let must_report =
            duration >= REPORT_AFTER && !std::mem::replace(&mut broken.is_reported, true);
        if (self.policy.is_aborted() && duration >= KILL_TIMEOUT)
            || (!self.has_started
                && !self.has_waited
                && !broken.is_outage
                && duration >= START_TIMEOUT)
        {
            return Err(self.failure(&reason));
        }
        if must_report {
            self.note(&format!("{reason}; trying again"));
        }
        Ok(Some(Instant::now() + Duration::from_secs(1)))
    }

    fn failure(&self, reason: &str) -> Error {
        let job = self.target.number;
        Error::failure(if self.has_started {
            format!("lost the step in job {job}: {reason}")
        } else {
            format!("Unable to create step for job {job}: {reason}")
        })
    }

    /// A closed pipe is not worth a message.
    fn note_write(&mut self, result: io::Result<()>) {
        if let Some(error) = result
            .err()
            .filter(|error| error.kind() != ErrorKind::BrokenPipe)
            && !std::mem::replace(&mut self.has_write_error, true)
        {
            self.error(&format!("cannot write the output of the tasks: {error}"));
        }
    }

    fn note(&mut self, text: &str) {
        if !self.quiet {
            self.sinks.remark(text, self.raw.is_some());
        }
    }

    fn error(&mut self, text: &str) {
        self.sinks
            .remark(&format!("error: {text}"), self.raw.is_some());
    }
}
