//! The containers of an attempt's steps on this node.
//!
//! Each container has a background task that starts it, waits until it is no longer needed and
//! removes it, so the attempt's runner never waits for a runtime. A container with a name stays
//! until the attempt ends. One without a name is shared by the steps that use its image at the same
//! time. A container is recorded before it is created, and a restarted agent adopts it from that
//! record.
//!
//! A failure concerns only the step. Its tasks must then not run at all.

mod inside;
mod pytorch;
mod versions;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::JoinSet;
use trainyard_proto::v1::{ImageBinding, StepContainer, StepMount, image_binding};
use trainyard_runtime::daemon::spawn;
use trainyard_shared::job::image::{names_registry, qualified};
use trainyard_shared::validate;

use super::{ContainerError, ContainerSpec, Login, Runtime, Started, Starter};
use crate::files::execution_log::ExecutionLog;
use crate::isolation::container::Container;
use crate::os::file::{load_json, replace_json};
use crate::os::removal::remove_tree;
use crate::process::shim;
use inside::Users;
pub(crate) use inside::{Inside, JobPaths};
pub(crate) use versions::Versions;

/// Most containers of steps that an attempt has on a node at one time.
const MAX_CONTAINERS: usize = 32;
/// How often an unnamed container is checked for tasks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The directory of the records, in the attempt's state directory.
const RECORDS: &str = "containers";
/// Joins the name of the attempt's container and the number of a step's.
const INFIX: &str = "-step";

/// What the steps of an attempt need to get containers.
#[derive(Debug)]
pub(crate) struct Setup {
    /// How to start a container, and the container except for its image; or why this node cannot.
    pub(crate) template: Result<(Starter, ContainerSpec), String>,
    pub(crate) bindings: Vec<ImageBinding>,
    pub(crate) paths: Arc<JobPaths>,
    /// The job's own container, if it has one. It is not started if its image is bound to the host.
    pub(crate) job: Option<(StepContainer, Option<Started>)>,
    pub(crate) versions: Arc<Versions>,
    pub(crate) state_dir: PathBuf,
    /// Directory and name of the execution log.
    pub(crate) log: (PathBuf, String),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Record {
    name: String,
    image: String,
    /// Source, target and whether it is read-only, for the latest step with mounts.
    mounts: Vec<(String, String, bool)>,
    started: Option<Started>,
}

enum Origin {
    /// It was started before the agent restarted.
    Adopted,
    /// It has yet to be started, with the step's registry login.
    New(Option<Login>),
}

/// `None` while the container starts.
type Outcome = watch::Receiver<Option<Result<Started, String>>>;

#[derive(Debug)]
struct Entry {
    record: Record,
    outcome: Outcome,
    users: Users,
    is_retired: bool,
}

#[derive(Debug, Default)]
struct State {
    entries: BTreeMap<u64, Entry>,
    next: u64,
    tasks: JoinSet<()>,
    is_closed: bool,
}

#[derive(Debug)]
struct Shared {
    setup: Setup,
    state: Mutex<State>,
    /// Whether a container has exited under its tasks.
    is_lost: watch::Sender<bool>,
}

/// A handle to the containers. The default is that of a job whose steps cannot have any.
#[derive(Debug, Clone, Default)]
pub(crate) struct StepContainers(Option<Arc<Shared>>);

impl StepContainers {
    /// Adopts the containers that are recorded.
    pub(crate) fn open(setup: Setup) -> Self {
        let state = Mutex::default();
        let is_lost = watch::Sender::new(false);
        let shared = Arc::new(Shared {
            setup,
            state,
            is_lost,
        });
        let mut state = shared.state.lock();
        for number in recorded(&shared.setup.state_dir) {
            state.next = state.next.max(number + 1);
            if let Some(record) = load_json(&shared.file(number, "json")) {
                let users = load_json(&shared.file(number, "tasks")).unwrap_or_default();
                shared.add(&mut state, number, record, users, Origin::Adopted);
            }
        }
        drop(state);
        Self(Some(shared))
    }

    /// The job's own container, if it has one.
    pub(crate) fn of_job(&self) -> Result<Option<Inside>, String> {
        let Some(shared) = &self.0 else {
            return Ok(None);
        };
        let job = shared.setup.job.as_ref();
        job.map(|(wanted, started)| shared.inside(wanted.clone(), started.as_ref()))
            .transpose()
    }

    /// The container for the tasks of a step, which is started first if necessary. That can take
    /// minutes. Cancelling loses nothing.
    pub(crate) async fn enter(
        &self,
        wanted: Option<&StepContainer>,
        login: Option<Login>,
    ) -> Result<Option<Inside>, String> {
        let Some(wanted) = wanted else {
            let inherit = |inside| Inside {
                is_inherited: true,
                warning: String::new(),
                ..inside
            };
            return Ok(self.of_job()?.map(inherit));
        };
        let shared = self.0.as_ref();
        let shared = shared
            .ok_or("only the steps of a job with slurmSettings can have their own container")?;
        if let Some(violation) = validate::step_container(wanted).first() {
            return Err(format!(
                "container.{}: {}",
                violation.field, violation.message
            ));
        }
        Box::pin(shared.enter(wanted.clone(), login))
            .await
            .map(Some)
    }

    /// Returns when a container has exited under its tasks.
    pub(crate) async fn until_lost(self) {
        let Some(shared) = self.0 else {
            return std::future::pending().await;
        };
        let _ = shared
            .is_lost
            .subscribe()
            .wait_for(|is_lost| *is_lost)
            .await;
    }

    /// The running container that was started last.
    pub(crate) fn latest(&self) -> Option<Container> {
        let state = self.0.as_ref()?.state.lock();
        let started = state.entries.values().flat_map(|it| &it.record.started);
        started.map(|it| it.container).rfind(Container::is_running)
    }

    /// Interrupts all starts and accepts no further ones. [`remove_all`] then removes the
    /// containers.
    pub(crate) async fn close(&self) {
        let Some(shared) = &self.0 else { return };
        let mut tasks = {
            let mut state = shared.state.lock();
            state.is_closed = true;
            std::mem::take(&mut state.tasks)
        };
        tasks.shutdown().await;
    }
}

impl Entry {
    /// Whether a step waits for the container, or has a task in it. Forgets the tasks that have
    /// exited.
    fn is_used(&self) -> bool {
        if Arc::strong_count(&self.users) > 1 {
            // A listed task may not have its directory yet.
            return true;
        }
        let mut tasks = self.users.lock();
        tasks.retain(|task| task.exists() && !matches!(shim::read_exit(task), Ok(Some(_))));
        !tasks.is_empty()
    }

    fn is_alive(&self) -> bool {
        match &*self.outcome.borrow() {
            None => true,
            Some(outcome) => outcome.as_ref().is_ok_and(|it| it.container.is_running()),
        }
    }

    /// Whether a further step may enter it.
    fn is_available(&self) -> bool {
        let is_starting = self.outcome.borrow().is_none();
        !self.is_retired
            && self.is_alive()
            && (!self.record.name.is_empty() || is_starting || self.is_used())
    }
}

impl Shared {
    fn file(&self, number: u64, extension: &str) -> PathBuf {
        self.setup
            .state_dir
            .join(RECORDS)
            .join(format!("{number}.{extension}"))
    }

    fn binding(&self, image: &str) -> Option<&image_binding::Target> {
        let mut bindings = self.setup.bindings.iter();
        bindings.find(|it| it.image == image)?.target.as_ref()
    }

    /// `started` is `None` for an image that is bound to the host.
    fn inside(&self, wanted: StepContainer, started: Option<&Started>) -> Result<Inside, String> {
        let image = match started {
            Some(started) => started.container.environment(),
            None => Ok(check_mounts_on_host(&wanted).map(|()| BTreeMap::new())?),
        };
        Ok(Inside {
            container: started.map(|it| it.container),
            image: image.map_err(|error| format!("the container has exited: {error}"))?,
            directory: started.map(|it| it.directory.clone()).unwrap_or_default(),
            entrypoint: started.map(|it| it.entrypoint.clone()).unwrap_or_default(),
            warning: started.map(|it| it.warning.clone()).unwrap_or_default(),
            wanted,
            is_inherited: false,
            paths: Arc::clone(&self.setup.paths),
            users: None,
        })
    }

    async fn enter(
        self: &Arc<Self>,
        mut wanted: StepContainer,
        login: Option<Login>,
    ) -> Result<Inside, String> {
        if let Some((job, started)) = &self.setup.job
            && !job.name.is_empty()
            && job.name == wanted.name
        {
            check_same_image(&wanted, &job.image)?;
            if wanted.mounts.is_empty() {
                wanted.mounts.clone_from(&job.mounts);
            }
            return self.inside(wanted, started.as_ref());
        }
        let bound = self.binding(&wanted.image);
        if let Some(image_binding::Target::Host(_)) = bound {
            return self.inside(wanted, None);
        }
        let (starter, _) = self.setup.template.as_ref().map_err(String::clone)?;
        if bound.is_none() {
            starter.runtime.check_file(&wanted.image)?;
        }
        let (number, mut outcome, users) = self.find_or_start(&mut wanted, login)?;
        let outcome = outcome.wait_for(Option::is_some).await.ok();
        let started = outcome
            .and_then(|it| it.clone())
            .ok_or("the job is stopping")??;
        Ok(Inside {
            users: Some((users, self.file(number, "tasks"))),
            ..self.inside(wanted, Some(&started))?
        })
    }

    /// A step without mounts gets those of the named container.
    fn find_or_start(
        self: &Arc<Self>,
        wanted: &mut StepContainer,
        login: Option<Login>,
    ) -> Result<(u64, Outcome, Users), String> {
        let mut state = self.state.lock();
        let is_same = |it: &Record| {
            it.name == wanted.name && (!it.name.is_empty() || it.image == wanted.image)
        };
        let found = state
            .entries
            .iter()
            .find(|(_, it)| is_same(&it.record) && it.is_available());
        let number = match found {
            _ if state.is_closed => return Err("the job is stopping".to_owned()),
            Some((number, _)) => *number,
            None => self.create(&mut state, wanted, login)?,
        };
        let entry = state
            .entries
            .get_mut(&number)
            .ok_or("the job is stopping")?;
        let record = &mut entry.record;
        check_same_image(wanted, &record.image)?;
        if wanted.mounts.is_empty() {
            let mounts = record.mounts.iter().cloned();
            let mount = |(source, target, read_only)| StepMount {
                source,
                target,
                read_only,
            };
            wanted.mounts = mounts.map(mount).collect();
        } else if !record.name.is_empty() {
            let mounts = wanted.mounts.iter().cloned();
            record.mounts = mounts
                .map(|it| (it.source, it.target, it.read_only))
                .collect();
            store(&self.file(number, "json"), record);
        }
        Ok((number, entry.outcome.clone(), Arc::clone(&entry.users)))
    }

    fn create(
        self: &Arc<Self>,
        state: &mut State,
        wanted: &StepContainer,
        login: Option<Login>,
    ) -> Result<u64, String> {
        if wanted.image.is_empty() {
            return Err(format!(
                "this node has no container named {}; add --container-image",
                wanted.name
            ));
        }
        if state.entries.len() >= MAX_CONTAINERS {
            return Err(format!(
                "the job already has {MAX_CONTAINERS} containers on this node; use fewer names or images at the same time"
            ));
        }
        let record = Record {
            name: wanted.name.clone(),
            image: wanted.image.clone(),
            mounts: Vec::new(),
            started: None,
        };
        let number = state.next;
        state.next += 1;
        fs::create_dir_all(self.setup.state_dir.join(RECORDS))
            .and_then(|()| replace_json(&self.file(number, "json"), &record))
            .map_err(|error| format!("cannot record the container: {error}"))?;
        self.add(state, number, record, Vec::new(), Origin::New(login));
        Ok(number)
    }

    fn add(
        self: &Arc<Self>,
        state: &mut State,
        number: u64,
        record: Record,
        users: Vec<PathBuf>,
        origin: Origin,
    ) {
        let is_new = matches!(origin, Origin::New(_));
        let adopted = record
            .started
            .clone()
            .ok_or_else(|| "the agent restarted".to_owned());
        let (sender, outcome) = watch::channel((!is_new).then_some(adopted));
        let (shared, image) = (Arc::clone(self), record.image.clone());
        while state.tasks.try_join_next().is_some() {}
        state.tasks.spawn(spawn::boxed(async move {
            if let Origin::New(login) = origin {
                let outcome = shared.start(number, &image, login).await;
                sender.send_replace(Some(outcome));
            }
            shared.remove_when_unused(number).await;
        }));
        let entry = Entry {
            record,
            outcome,
            users: Arc::new(Mutex::new(users)),
            is_retired: false,
        };
        state.entries.insert(number, entry);
    }

    async fn start(
        &self,
        number: u64,
        image: &str,
        login: Option<Login>,
    ) -> Result<Started, String> {
        let (starter, template) = self.setup.template.as_ref().map_err(String::clone)?;
        let named = match self.binding(image) {
            Some(image_binding::Target::OtherImage(other)) => other,
            _ => image,
        };
        let image = qualified(named);
        let mut wanted = ContainerSpec {
            name: name_of(&template.name, number),
            image: image.clone(),
            ..template.clone()
        };
        wanted.access.is_local_name = !names_registry(named);
        wanted.access.own_logins.splice(..0, login);
        let (since, (directory, name)) = (Instant::now(), &self.setup.log);
        let mut log = ExecutionLog::open(directory, name.clone());
        let mut said = |line: &str| log.line(line);
        let started = match self
            .setup
            .versions
            .image(&starter.runtime, &wanted, &mut said)
            .await
        {
            Ok(image) => starter.start(&wanted, &image, said).await,
            Err(error) => Err(error),
        };
        let started =
            started.map_err(|error| format!("cannot run a container of {image}: {error}"));
        let started = started.inspect_err(|error| log.line(error))?;
        let took = since.elapsed().as_millis();
        log.line(&format!(
            "container of {image} for a step started in {took} ms"
        ));
        if let Some(entry) = self.state.lock().entries.get_mut(&number) {
            entry.record.started = Some(started.clone());
            store(&self.file(number, "json"), &entry.record);
        }
        Ok(started)
    }

    async fn remove_when_unused(&self, number: u64) {
        let retire = || {
            let mut state = self.state.lock();
            state.entries.get_mut(&number).is_none_or(|entry| {
                entry.is_retired = !entry.is_used() && !entry.is_available();
                entry.is_retired
            })
        };
        let has_orphans = || {
            let state = self.state.lock();
            let entry = state.entries.get(&number);
            entry.is_some_and(|it| it.record.started.is_some() && !it.is_alive() && it.is_used())
        };
        while !retire() {
            // A task may kill its container as the last thing that it does.
            let had_orphans = has_orphans();
            tokio::time::sleep(CHECK_INTERVAL).await;
            if had_orphans && has_orphans() {
                self.is_lost.send_replace(true);
            }
        }
        let Ok((starter, template)) = &self.setup.template else {
            return;
        };
        let name = name_of(&template.name, number);
        if let Err(error) = starter.runtime.remove(&name).await {
            // The attempt's cleanup tries again.
            tracing::warn!(name, %error, "cannot remove the container of a step");
            return;
        }
        for extension in ["tasks", "json"] {
            let _ = fs::remove_file(self.file(number, extension));
        }
        self.state.lock().entries.remove(&number);
    }
}

fn check_same_image(wanted: &StepContainer, image: &str) -> Result<(), String> {
    if wanted.image.is_empty() || qualified(&wanted.image) == qualified(image) {
        return Ok(());
    }
    let name = &wanted.name;
    Err(format!(
        "the container named {name} has the image {image}; choose another name"
    ))
}

/// An image that is bound to the host has no container in which a directory could have another
/// path.
fn check_mounts_on_host(wanted: &StepContainer) -> Result<(), String> {
    let mut mounts = wanted.mounts.iter();
    match mounts.find(|it| it.read_only || Path::new(&it.source) != Path::new(&it.target)) {
        Some(mount) => Err(format!(
            "cannot mount {} at {}, because the workspace binds {} to the host; remove the mount or the binding",
            mount.source, mount.target, wanted.image
        )),
        None => Ok(()),
    }
}

fn name_of(attempt: &str, number: u64) -> String {
    format!("{attempt}{INFIX}{number}")
}

/// The name of the attempt's own container, for a container of that attempt or of one of its steps.
pub(crate) fn attempt_of(name: &str) -> &str {
    match name.rsplit_once(INFIX) {
        Some((attempt, number)) if number.parse::<u64>().is_ok() => attempt,
        _ => name,
    }
}

/// The numbers of an attempt's recorded containers.
fn recorded(state_dir: &Path) -> Vec<u64> {
    let files = fs::read_dir(state_dir.join(RECORDS)).into_iter().flatten();
    let number = |file: fs::DirEntry| {
        file.file_name()
            .to_str()?
            .strip_suffix(".json")?
            .parse()
            .ok()
    };
    files.flatten().filter_map(number).collect()
}

/// Removes the recorded containers of an attempt, whose own container has the name `attempt`.
/// Returns the errors of the runtime, each with the container's first process if it is known.
pub(crate) async fn remove_all(
    runtime: &Runtime,
    attempt: &str,
    state_dir: &Path,
) -> Vec<(ContainerError, Option<Container>)> {
    let mut failed = Vec::new();
    for number in recorded(state_dir) {
        if let Err(error) = runtime.remove(&name_of(attempt, number)).await {
            let record: Option<Record> =
                load_json(&state_dir.join(RECORDS).join(format!("{number}.json")));
            let started = record.and_then(|it| it.started);
            failed.push((error, started.map(|it| it.container)));
        }
    }
    if failed.is_empty() {
        let _ = remove_tree(&state_dir.join(RECORDS));
    }
    failed
}

/// Updates a record. If that fails, a restarted agent removes the container early.
fn store(path: &Path, value: &impl Serialize) {
    if let Err(error) = replace_json(path, value) {
        tracing::warn!(path = %path.display(), %error, "cannot record the container of a step");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_container_of_a_step_belongs_to_its_attempt() {
        let attempt = "trainyard-a-step1-0123456789ab-1";
        assert_eq!(attempt_of(&name_of(attempt, 12)), attempt);
        assert_eq!(attempt_of(attempt), attempt);
    }
}
