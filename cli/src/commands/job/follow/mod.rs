//! Follows a job until it finishes. State changes and the reason for waiting go to stderr, and the
//! tasks' output to stdout and stderr. The shared client resumes streams after lost connections and
//! leader changes. Detaching never affects the job.
//!
//! One loop handles all events, so lines from different files never mix. [`narrator`] turns job
//! states into sentences, one [`pump`] per file delivers its bytes, [`label`] identifies their rank
//! and stream, and [`lines`] keeps lines whole.

mod cursor;
pub(crate) mod group;
mod interrupt;
mod label;
mod lines;
mod narrator;
mod options;
mod pump;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};
use trainyard_proto::v1::{
    Attempt, AttemptPhase, ExecutionState, Job, ListJobFilesRequest, StreamLogsRequest,
};
use trainyard_shared::job::accessors::{former_nodes, has_ended};
use trainyard_shared::names::JobName;

pub(crate) use label::{Label, has_reported_all_files, prefixes, reported_files};
pub(crate) use lines::Lines;
pub(crate) use options::{Attempts, Options};

use super::explain::{trial_advice, waiting_text};
use super::logs::start::Start;
use super::outcome::result;
use super::state::exit_status;
use crate::api::Api;
use crate::api::errors::{describe, is_not_found};
use crate::args::job_name::flags;
use crate::error::Error;
use crate::output::console::Console;
use crate::output::text::copy_notice;
use cursor::Cursor;
use interrupt::Choice;
use narrator::{Line, Narrator};
use pump::{Event, Key, Message, pump};

/// How often to poll for a job's waiting reason and its files. Neither causes an event.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// Timeout for one poll. It can be short, because polls repeat.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);
/// How often progress bars are printed.
const PICTURE_EVERY: Duration = Duration::from_secs(1);
/// Timeout for the final file listing after the job has ended.
const LAST_ASK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the last bytes of a job that has ended may take without any progress.
const LAST_BYTES_TIMEOUT: Duration = Duration::from_secs(15);
/// Pieces of files that wait to be printed; a piece holds at most 64 KiB.
const PENDING_EVENTS: usize = 32;

pub(crate) struct Follow {
    api: Api,
    name: JobName,
    console: Console,
    options: Options,
    /// Only lines that contain this text are printed.
    only: Option<String>,
    /// The job's name in each line, if other jobs are followed too.
    tag: Option<String>,
    story: Narrator,
    /// The waiting reason that was last printed.
    explained: String,
    /// Whether the user has just submitted the job, and has not been told about trials yet.
    suggests_trial: bool,
    /// The last state of the job.
    job: Option<Job>,
    /// Every file that was found; `None` once all of it is printed.
    files: BTreeMap<Key, Option<(Label, Lines)>>,
    /// The positions in the files that were opened.
    cursors: BTreeMap<Key, Cursor>,
    /// The files whose end could not be read.
    unread: BTreeSet<Key>,
    pumps: JoinSet<()>,
    events: mpsc::Sender<Message>,
    ended: watch::Sender<bool>,
}

impl Follow {
    pub(crate) fn new(api: Api, name: JobName, console: Console, options: Options) -> Self {
        // The real channel is made by `run`, which holds its other end.
        let (events, _) = mpsc::channel(1);
        Self {
            api,
            name,
            console,
            options,
            only: None,
            tag: None,
            story: Narrator::default(),
            explained: String::new(),
            suggests_trial: options.asks,
            job: None,
            files: BTreeMap::new(),
            cursors: BTreeMap::new(),
            unread: BTreeSet::new(),
            pumps: JoinSet::new(),
            events,
            ended: watch::Sender::new(false),
        }
    }

    /// Prints only lines that hold this text.
    pub(crate) fn only(mut self, text: Option<&str>) -> Self {
        self.only = text.map(str::to_owned);
        self
    }

    /// Follows until the job has ended and its last byte is printed, or until Ctrl-C.
    pub(crate) async fn run(mut self) -> Result<u8, Error> {
        let (events, mut arriving) = mpsc::channel(PENDING_EVENTS);
        self.events = events;
        let mut jobs = self.api.client().watch_job(self.name.to_string());
        let mut ask = interval(ASK_EVERY);
        ask.set_missed_tick_behavior(MissedTickBehavior::Delay);
        if self.options.is_quiet {
            ask.reset();
        }
        let mut pictures = interval(PICTURE_EVERY);
        pictures.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let interrupt = tokio::signal::ctrl_c();
        tokio::pin!(interrupt);
        let is_alone = self.tag.is_none();
        let mut termination = pin!(crate::wait::terminated());
        let mut last_progress = Instant::now();
        while !*self.ended.borrow() || self.is_open() {
            let ended = *self.ended.borrow();
            tokio::select! {
                _ = &mut interrupt, if is_alone => {
                    self.interrupted().await?;
                    interrupt.set(tokio::signal::ctrl_c());
                }
                () = &mut termination, if is_alone => {
                    self.leave();
                    return Err(Error::Terminated);
                }
                Some(event) = arriving.recv() => {
                    last_progress = Instant::now();
                    self.print(event)?;
                }
                job = jobs.message(), if !ended => {
                    last_progress = Instant::now();
                    match job {
                        Ok(Some(job)) => self.take(job)?,
                        Ok(None) => self.finish_files().await,
                        Err(status) if is_not_found(&status) && self.job.is_some() => {
                            return Err(Error::failure(format!("{} was deleted", self.name)));
                        }
                        Err(status) => return Err(status.into()),
                    }
                }
                _ = ask.tick(), if self.is_queued() || (!ended && self.lacks_files()) => {
                    if self.is_queued() {
                        self.explain().await;
                    } else {
                        self.search_files(ASK_TIMEOUT).await;
                    }
                }
                _ = pictures.tick() => self.show_pictures()?,
                () = sleep_until(last_progress + LAST_BYTES_TIMEOUT), if ended => {
                    self.give_up_files();
                    break;
                }
            }
        }
        self.conclude()
    }

    /// A new state of the job.
    fn take(&mut self, job: Job) -> Result<(), Error> {
        for line in self.story.tell(&job) {
            match line {
                Line::Routine(_) | Line::Lasts(_) | Line::Queued if self.tag.is_some() => {}
                Line::Routine(_) if self.options.is_quiet => self.console.done_waiting(),
                Line::Lasts(text) if self.options.is_quiet => {
                    self.console.waiting_on_terminal(&said(&text))
                }
                Line::Happened(text) | Line::Routine(text) => {
                    self.console.done_waiting();
                    self.say(&text);
                }
                Line::Lasts(text) => self.console.waiting(&said(&text)),
                Line::Queued => {
                    self.explained.clear();
                    self.console.waiting_on_terminal(&said("queued"));
                }
            }
        }
        self.open_files(&job)?;
        // Files that appear later are printed from their start.
        self.options.start = Start::Whole;
        let ended = has_ended(&job);
        self.job = Some(job);
        if ended {
            self.console.done_waiting();
        }
        Ok(())
    }

    /// Starts a pump for each file that the nodes have reported.
    fn open_files(&mut self, job: &Job) -> Result<(), Error> {
        let Some(attempts) = &mut self.options.logs else {
            return Ok(());
        };
        if *attempts == Attempts::Latest
            && let Some(latest) = job.attempts.last()
        {
            // Mark earlier attempts' files as printed, and then follow all attempts.
            for attempt in job
                .attempts
                .iter()
                .filter(|attempt| attempt.number < latest.number)
            {
                for file in reported_files(attempt) {
                    self.files.insert((attempt.number, file), None);
                }
            }
            *attempts = Attempts::All;
        }
        let wanted = *attempts;
        for attempt in &job.attempts {
            if matches!(wanted, Attempts::Only(number) if number != attempt.number) {
                continue;
            }
            if attempt.min_nodes > 0 {
                self.note_writers(attempt)?;
            }
            for file in reported_files(attempt) {
                self.open(job, (attempt.number, file));
            }
        }
        Ok(())
    }

    /// Forgets the files whose writer has returned or was replaced, so that they are opened again.
    fn note_writers(&mut self, attempt: &Attempt) -> Result<(), Error> {
        for part in &attempt.nodes {
            for file in part.status.iter().flat_map(|status| &status.files) {
                let key = (attempt.number, file.clone());
                let cursor = self.cursors.entry(key.clone()).or_default();
                if cursor.pump.is_none() || cursor.epoch == part.epoch {
                    (cursor.node, cursor.epoch) = (part.node.clone(), part.epoch);
                    continue;
                }
                // A node that could not join only announced the file, so anything that was read
                // came from the new writer.
                let mut former = former_nodes(attempt).iter().flat_map(|part| &part.status);
                if attempt.elastic.is_some() && !former.any(|status| status.files.contains(file)) {
                    cursor.node.clone_from(&part.node);
                }
                cursor.move_to(&part.node, part.epoch);
                self.close(&key)?;
                self.files.remove(&key);
            }
        }
        Ok(())
    }

    fn open(&mut self, job: &Job, key: Key) {
        if self.files.contains_key(&key) {
            return;
        }
        let Some(label) = Label::of(&key.1) else {
            return;
        };
        let of_attempt = self
            .files
            .keys()
            .filter(|(attempt, _)| *attempt == key.0)
            .map(|(_, file)| file.as_str());
        let several = prefixes(job, of_attempt.chain([key.1.as_str()]));
        if several {
            // A second task has appeared, so the first one's lines need a prefix too.
            let others = self
                .files
                .iter_mut()
                .filter(|((attempt, _), _)| *attempt == key.0);
            for (label, lines) in others.filter_map(|(_, slot)| slot.as_mut()) {
                lines.set_prefix(label.prefix_with(self.tag.as_deref(), true));
            }
        }
        let prefix = label.prefix_with(self.tag.as_deref(), several);
        let lines = Lines::new(prefix).only(self.only.as_deref());
        let cursor = self.cursors.entry(key.clone()).or_default();
        let start = match cursor.offset {
            0 => self.options.start,
            offset => Start::Offset(offset),
        };
        cursor.pump = Some(self.pumps.spawn(pump(
            self.api.clone(),
            StreamLogsRequest {
                name: self.name.to_string(),
                containing: self.only.clone().unwrap_or_default(),
                ..StreamLogsRequest::default()
            },
            key.clone(),
            cursor.epoch,
            (start, self.options.has_times),
            self.events.clone(),
            self.ended.subscribe(),
        )));
        self.unread.remove(&key);
        self.files.insert(key, Some((label, lines)));
    }

    /// The job has ended. Looks once more for files of tasks when none is known: a node may have
    /// been lost before it could report them.
    async fn finish_files(&mut self) {
        if self.lacks_files() {
            self.search_files(LAST_ASK_TIMEOUT).await;
        }
        self.ended.send_replace(true);
    }

    /// The attempt that is printed now, once its tasks may write.
    fn writing_attempt(&self) -> Option<u32> {
        let wanted = self.options.logs?;
        let latest = self.job.as_ref()?.attempts.last()?;
        let may_write = match latest.phase() {
            AttemptPhase::Run | AttemptPhase::Stop | AttemptPhase::Ended => true,
            AttemptPhase::Unspecified | AttemptPhase::Prepare => false,
        };
        match wanted {
            Attempts::Only(number) if number != latest.number => Some(number),
            Attempts::Only(_) | Attempts::All | Attempts::Latest => {
                may_write.then_some(latest.number)
            }
        }
    }

    /// Whether tasks write and no file of theirs is known.
    fn lacks_files(&self) -> bool {
        self.writing_attempt().is_some_and(|attempt| {
            let mut attempts = self.job.iter().flat_map(|job| &job.attempts);
            if attempts.any(|known| known.number == attempt && has_reported_all_files(known)) {
                return false;
            }
            let mut of_attempt = self.files.keys().filter(|(number, _)| *number == attempt);
            !of_attempt.any(|(_, file)| Label::of(file).is_some_and(|label| label.is_of_task()))
        })
    }

    /// Searches for files that the nodes have not reported. Errors are ignored, because the search
    /// repeats.
    async fn search_files(&mut self, patience: Duration) {
        let (Some(attempt), Some(job)) = (self.writing_attempt(), self.job.clone()) else {
            return;
        };
        let request = ListJobFilesRequest {
            name: self.name.to_string(),
            attempt,
            ..ListJobFilesRequest::default()
        };
        if let Ok(Ok(answer)) = timeout(patience, self.api.list_job_files(request)).await {
            for file in answer.files.into_iter().filter(|file| !file.is_directory) {
                self.open(&job, (attempt, file.name));
            }
        }
    }

    /// Whether any file is not yet fully printed.
    fn is_open(&self) -> bool {
        self.files.values().any(Option::is_some)
    }

    fn print(&mut self, (key, epoch, event): Message) -> Result<(), Error> {
        let cursor = self.cursors.get_mut(&key);
        let Some(cursor) = cursor.filter(|cursor| cursor.epoch == epoch) else {
            return Ok(());
        };
        match event {
            Event::Data(chunk) => {
                cursor.offset = chunk.offset.saturating_add(chunk.data.len() as u64);
                if let Some(Some((label, lines))) = self.files.get_mut(&key) {
                    let ready = lines
                        .at(chunk.offset)
                        .push_after(chunk.skipped_lines, &chunk.data);
                    label.write(&mut self.console, &ready)?;
                }
            }
            Event::Times(stamps) => {
                if let Some(Some((_, lines))) = self.files.get_mut(&key) {
                    lines.set_stamps(stamps);
                }
            }
            Event::End => self.close(&key)?,
            Event::EndOfCopy => {
                self.close(&key)?;
                self.console.line(&copy_notice(&key.1));
            }
            Event::Delayed(status) => {
                self.say(&format!("waiting for {}: {}", key.1, describe(&status)));
            }
            Event::Broken(status) => {
                self.close(&key)?;
                self.say(&format!(
                    "cannot read the rest of {}: {}",
                    key.1,
                    describe(&status)
                ));
                self.unread.insert(key);
            }
        }
        Ok(())
    }

    /// Prints the current state of progress bars in files whose lines have prefixes.
    fn show_pictures(&mut self) -> Result<(), Error> {
        for (label, lines) in self.files.values_mut().flatten() {
            label.write(&mut self.console, &lines.picture())?;
        }
        self.console.tick()
    }

    fn close(&mut self, key: &Key) -> Result<(), Error> {
        if let Some(slot) = self.files.get_mut(key)
            && let Some((label, mut lines)) = slot.take()
        {
            label.write(&mut self.console, &lines.finish())?;
        }
        Ok(())
    }

    /// Says which files are not complete.
    fn give_up_files(&mut self) {
        let open = self.files.iter().filter(|(_, slot)| slot.is_some());
        self.unread.extend(open.clone().map(|(key, _)| key.clone()));
        let open: Vec<&str> = open.map(|((_, file), _)| file.as_str()).collect();
        self.say(&format!(
            "timed out waiting for the end of {}; `trainyard status` shows whether the node can be reached; try again with: trainyard job logs {}",
            open.join(", "),
            flags(&self.name)
        ));
    }

    fn is_queued(&self) -> bool {
        self.job
            .as_ref()
            .is_some_and(|job| job.execution_state() == ExecutionState::Queued)
    }

    async fn explain(&mut self) {
        if let Ok(Ok(explanation)) =
            timeout(ASK_TIMEOUT, self.api.explain_job(self.name.as_str())).await
            && let Some(text) = waiting_text(&explanation)
            && text != self.explained
        {
            self.say(&text);
            self.explained = text;
            if let Some(advice) = trial_advice(&explanation)
                && std::mem::take(&mut self.suggests_trial)
            {
                self.say(advice);
            }
        }
    }

    /// Prints a permanent line.
    fn say(&mut self, text: &str) {
        let tag = self.tag.as_ref().map(|tag| format!("{tag}: "));
        self.console.line(&said(&(tag.unwrap_or_default() + text)));
    }

    /// Handles Ctrl-C. Returns an error if the command should exit.
    async fn interrupted(&mut self) -> Result<(), Error> {
        self.console.done_waiting();
        let choice = if self.options.asks && self.console.is_terminal() {
            interrupt::choice().await
        } else {
            Choice::Detach
        };
        match choice {
            Choice::Detach => {
                self.leave();
                return Err(Error::Interrupted);
            }
            Choice::Continue => {}
            Choice::Terminate => {
                self.api.terminate_job(self.name.as_str()).await?;
            }
        }
        Ok(())
    }

    /// Detaches, and leaves the job running.
    fn leave(&mut self) {
        self.console.done_waiting();
        let flags = flags(&self.name);
        self.say("detached; the job continues");
        self.say(&format!("follow it: trainyard job logs --follow {flags}"));
        self.say(&format!("cancel it: trainyard job cancel {flags}"));
    }

    fn conclude(mut self) -> Result<u8, Error> {
        self.console.done_waiting();
        let Some(job) = self.job.take() else {
            return Err(Error::failure(format!(
                "{}: the scheduler closed the stream without sending the job's state; try again",
                self.name
            )));
        };
        for line in result(&job).iter().filter(|_| self.options.has_result) {
            self.console.line(&said(line));
        }
        Ok(if self.options.own_exit_status {
            exit_status(&job)
        } else {
            self.lacks_output(&job).into()
        })
    }

    /// Whether a log of the last printed attempt was cut short. As without `--follow`, the logs of
    /// replaced nodes do not count.
    fn lacks_output(&self, job: &Job) -> bool {
        let last = job.attempts.iter().rfind(|attempt| {
            !matches!(self.options.logs, Some(Attempts::Only(number)) if number != attempt.number)
        });
        last.is_some_and(|attempt| {
            let reports = attempt.nodes.iter().flat_map(|part| &part.status);
            let mut files = reports.flat_map(|status| &status.files);
            files.any(|file| self.unread.contains(&(attempt.number, file.clone())))
        })
    }
}

/// Prefixes this command's messages, to distinguish them from the job's stderr.
fn said(text: &str) -> String {
    format!("trainyard: {text}")
}
