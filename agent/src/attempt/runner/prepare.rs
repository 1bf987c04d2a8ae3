//! The steps up to the barrier: volumes, directories, the job preparation, and the barrier itself.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::timeout;
use trainyard_proto::v1::{Assignment, AttemptNodePhase, AttemptPhase, volume};
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::job::files::NAMED_WORKDIR;
use trainyard_shared::text::plural;

use super::Runner;
use crate::attempt::interrupt::{Interrupt, Step, interruptible, took};
use crate::attempt::problem::Problem;
use crate::attempt::traces;
use crate::files::job::JobFilesError;
use crate::isolation::paths::UserPath;
use crate::isolation::paths::job_dirs::JobDirectory;
use crate::launch::{self, Preflight};
use crate::layout::Layout;
use crate::observed::Directory;
use crate::os::clock;
use crate::os::network::free_ports;
use crate::process::helper::Helper;
use crate::storage::workdir;

/// Longest search for a free port.
const PORT_MAX: Duration = Duration::from_secs(10);
/// The times of files lag the clock by less than this.
const FILE_CLOCK_TICK: Duration = Duration::from_millis(12);

impl Runner {
    /// Mounts and directories.
    pub(super) async fn make_ready(&mut self, layout: &Layout) -> Step<()> {
        layout.create_local_dirs().map_err(|error| {
            Problem::node(&self.assignment, "the directories of the job", &error)
        })?;
        self.host
            .observed
            .set_files(&self.key, |files| files.views.clone_from(&layout.views));
        if !self.progress.prepared {
            if self.progress.directories.is_empty() {
                self.find_earlier_output(layout).await;
            }
            self.check_working_directory(layout, false).await?;
            self.mount(layout).await?;
            self.check_working_directory(layout, true).await?;
            self.reset_output(layout).await?;
            self.create_directories(layout).await?;
            self.link_inputs(layout).await?;
        }
        if !layout.has_stdouterr {
            return Ok(());
        }
        self.log.publish(
            &self.share,
            &layout.stdouterr_dir,
            self.key.attempt,
            self.progress.log_on_share,
        );
        Ok(())
    }

    /// The job preparation.
    pub(super) async fn prepare(&mut self, layout: &Layout) -> Step<()> {
        if self.progress.prepared {
            return Ok(());
        }
        if let Some(plan) = launch::preparation(&self.assignment, layout) {
            let started = Instant::now();
            self.begin_step(traces::Step::Prepare);
            self.log.line("job preparation: started");
            self.start(layout, &plan).await?;
            let ended = self.interruptible_end().await?;
            let (exit_code, problem) = self.judge(&plan, &ended).await;
            self.log.line(&format!(
                "job preparation: exited with status {exit_code} after {}",
                took(started)
            ));
            if let Some(problem) = problem {
                return Err(problem.into());
            }
            self.progress.prepared_ms = Some(clock::unix_ms());
            tokio::time::sleep(FILE_CLOCK_TICK).await;
        }
        self.progress.prepared = true;
        self.store();
        Ok(())
    }

    /// Fails the attempt if its user may not enter its working directory. A missing one may still
    /// be created by the job preparation.
    async fn check_working_directory(&mut self, layout: &Layout, on_volume: bool) -> Step<()> {
        let path = layout.on_host(&layout.work_dir);
        if path == layout.job_root || layout.volume_of(&path).is_some() != on_volume {
            return Ok(());
        }
        let (share, paths) = (Arc::clone(&self.share), [path.clone()]);
        let enter = move |deadline| {
            let (share, path) = (share.within(deadline), path.clone());
            async move { share.enter(&path).await }
        };
        let usual = self.host.share.deadline;
        let error = match self
            .on_storage(ErrorCode::LaunchError, &paths, usual, enter)
            .await?
        {
            Ok(()) | Err(JobFilesError::Missing(_)) => return Ok(()),
            // The image may have the directory. The container's start decides.
            Err(_) if !on_volume && !self.assignment.image.is_empty() => return Ok(()),
            Err(error) => error,
        };
        let path = &layout.work_dir;
        let message = format!("workingDirectory: the job's user cannot enter {path}: {error}");
        Err(Problem::launch(&self.assignment, message).into())
    }

    /// Fails the attempt if a directory that needs no volume could not be created.
    pub(super) async fn check_host_directories(&mut self, layout: &Layout) -> Step<()> {
        let mut wanted = layout.directories.clone();
        wanted.retain(|directory| directory.volume.is_none());
        let checked = self.use_directories(wanted, false).await?;
        checked.map_err(|error| Problem::directory(&self.assignment, &error).into())
    }

    /// Creates directories, or only checks that they could be created.
    pub(super) async fn use_directories(
        &mut self,
        wanted: Vec<JobDirectory>,
        creates: bool,
    ) -> Step<Result<(), JobFilesError>> {
        let paths: Vec<UserPath> = wanted.iter().map(JobDirectory::path).collect();
        let share = Arc::clone(&self.share);
        let call = move |deadline| {
            let (share, wanted) = (share.within(deadline), wanted.clone());
            async move {
                if creates {
                    share.create_directories(wanted).await
                } else {
                    share.check_directories(wanted).await
                }
            }
        };
        let usual = self.host.share.deadline;
        self.on_storage(ErrorCode::OutputDirectoryError, &paths, usual, call)
            .await
    }

    async fn create_directories(&mut self, layout: &Layout) -> Step<()> {
        let started = Instant::now();
        let made = if layout.directories.is_empty() {
            Ok(Ok(()))
        } else {
            self.use_directories(layout.directories.clone(), true).await
        };
        if made.is_err() {
            self.host.cluster_mounts.mark_suspect();
        }
        if let Err(error) = made? {
            self.log
                .line(&format!("creating directories failed: {error}"));
            self.host.cluster_mounts.mark_suspect();
            return Err(Problem::directory(&self.assignment, &error).into());
        }
        if layout.has_stdouterr {
            self.log.line(&format!(
                "created {} and {} in {}",
                layout.stdouterr_dir,
                plural::count(layout.outputs.len() as u64, "output directory"),
                took(started)
            ));
            self.set_earlier_logs_aside(layout).await?;
        }
        self.progress.directories = directories(&self.assignment, layout);
        self.store();
        let directories = self.progress.directories.clone();
        self.host
            .observed
            .set_files(&self.key, |files| files.directories = directories);
        Ok(())
    }

    /// A failure is not fatal, because each log is also renamed when its name is used again.
    async fn set_earlier_logs_aside(&mut self, layout: &Layout) -> Step<()> {
        let logs = &self.assignment.earlier_logs;
        // Once the directories are recorded, the names may be this attempt's.
        if logs.is_empty() || !self.progress.directories.is_empty() {
            return Ok(());
        }
        let renaming = self.share.set_logs_aside(&layout.stdouterr_dir, logs);
        if let Err(error) = interruptible(&mut self.goal, renaming).await? {
            self.log.line(&format!(
                "the logs of earlier attempts were not renamed: {error}"
            ));
        }
        Ok(())
    }

    /// Fails the attempt if its script, interpreter or working directory is missing.
    pub(super) async fn preflight(&mut self, layout: &Layout, preflight: &Preflight) -> Step<()> {
        let files = preflight
            .files
            .iter()
            .map(|(_, file)| preflight.cwd.join(file.clone()));
        let programs = preflight.programs.iter().map(|(_, program)| program);
        let programs = programs.map(|program| preflight.cwd.join(program.as_str()));
        let paths = files.chain(programs).chain(preflight.directory.clone());
        let paths: Vec<UserPath> = paths.map(|path| layout.on_host(&path)).collect();
        let (program, usual) = (
            self.host.helper.program().clone(),
            self.host.helper.deadline(),
        );
        let (preflight, user) = (preflight.clone(), layout.user.credentials.clone());
        let (container, sandbox) = (self.progress.container, self.sandbox(layout));
        let check = move |deadline| {
            let helper = Helper::new(&program, deadline);
            let (preflight, user, sandbox) = (preflight.clone(), user.clone(), sandbox.clone());
            async move { preflight.check(&helper, &user, container, sandbox).await }
        };
        let checked = self
            .on_storage(ErrorCode::LaunchError, &paths, usual, check)
            .await?;
        checked.map_err(|error| {
            self.log.line(&format!("launch refused: {error}"));
            Problem::launch(&self.assignment, error.to_string()).into()
        })
    }

    /// Reports that this node is prepared and waits until all are.
    pub(super) async fn barrier(&mut self) -> Step<()> {
        let ports = launch::ports(&self.assignment, self.assignment.node_index as usize);
        if ports > 0 && !self.progress.launched {
            // Also for an attempt of one node, whose tasks may be several.
            let before = self.progress.status.rendezvous_port;
            self.progress.status.rendezvous_port = self.hold_ports(before, ports).await?;
        }
        let mut members = self
            .assignment
            .spec
            .iter()
            .flat_map(|spec| &spec.set_member);
        if members.any(|member| !member.restart_alone)
            && self.assignment.node_index == 0
            && !self.progress.launched
        {
            self.progress.status.set_port =
                self.hold_ports(self.progress.status.set_port, 1).await?;
        }
        let told = self.goal.borrow().assignment.phase();
        if told != AttemptPhase::Run && !self.progress.launched {
            self.begin_step(traces::Step::Barrier);
            self.measure_preparation();
            self.set_phase(AttemptNodePhase::Prepared);
            self.log.line("prepared; waiting for the other nodes");
        }
        let started = Instant::now();
        loop {
            let assignment = Arc::clone(&self.goal.borrow_and_update().assignment);
            if assignment.phase() == AttemptPhase::Run {
                self.assignment = assignment;
                self.check_complete()?;
                break;
            }
            let mut goal = self.goal.clone();
            let changed = async move { goal.changed().await };
            if self.serving(changed).await?.is_err() {
                std::future::pending::<()>().await;
            }
        }
        if told != AttemptPhase::Run {
            self.log
                .line(&format!("all nodes prepared after {}", took(started)));
        }
        Ok(())
    }

    /// Finds so many ports in a row that are free and keeps them until the launch. Returns the
    /// first.
    async fn hold_ports(&mut self, before: u32, count: u16) -> Step<u32> {
        let address = self
            .assignment
            .nodes
            .get(self.assignment.node_index as usize)
            .map_or_else(String::new, |node| node.address.clone());
        // A restarted agent holds the ports that it reported before, if they are still free.
        let before = u16::try_from(before).unwrap_or_default();
        // The address may be a name, and resolving one can take long.
        let finding = tokio::task::spawn_blocking(move || {
            if before == 0 {
                return free_ports(&address, count);
            }
            let held = (before..before.saturating_add(count))
                .filter_map(|port| std::net::TcpListener::bind((address.as_str(), port)).ok());
            Ok((before, held.collect()))
        });
        let found = interruptible(&mut self.goal, timeout(PORT_MAX, finding)).await?;
        match found {
            Ok(Ok(Ok((port, held)))) => {
                self.held_ports.extend::<Vec<_>>(held);
                Ok(port.into())
            }
            Ok(Ok(Err(error))) => Err(self.no_port(&error)),
            Ok(Err(error)) => Err(self.no_port(&std::io::Error::other(error))),
            Err(_) => Err(self.no_port(&std::io::Error::from(std::io::ErrorKind::TimedOut))),
        }
    }

    fn no_port(&self, error: &std::io::Error) -> Interrupt {
        Problem::node(
            &self.assignment,
            "no free ports for the rendezvous of the tasks",
            error,
        )
        .into()
    }
}

/// The paths of the output directories, during the attempt and after its volumes are unmounted.
fn directories(assignment: &Assignment, layout: &Layout) -> Vec<Directory> {
    let mounts: Vec<_> = layout
        .cluster_mounts(assignment)
        .into_iter()
        .chain(layout.volumes.clone())
        .collect();
    let stdouterr = std::iter::once(("stdouterr", &layout.stdouterr_dir));
    let outputs = layout.outputs.iter().map(|o| (o.id.as_str(), &o.path));
    let scratch = UserPath::from(&layout.job_root);
    let work = (workdir::ID, &scratch);
    let work_dir = layout.on_host(&layout.work_dir);
    let named = (work_dir != scratch).then_some((NAMED_WORKDIR, &work_dir));
    stdouterr
        .chain(outputs)
        // An output directory of that id stands before it and is found first.
        .chain(std::iter::once(work))
        .chain(named)
        .map(|(id, path)| {
            let mount = mounts
                .iter()
                .filter(|mount| path.starts_with(&mount.target))
                .max_by_key(|mount| mount.target.as_os_str().len());
            let lasting = match mount {
                Some(mount) => match (&mount.volume.source, path.strip_prefix(&mount.target)) {
                    (Some(volume::Source::HostPath(host)), Some(rest)) => {
                        Some(UserPath::from(host).join(rest))
                    }
                    _ => None,
                },
                // In the working directory only as far as that is kept.
                None => Some(path.clone()),
            };
            Directory {
                id: id.to_owned(),
                path: path.clone(),
                seen_as: layout.seen_as(path),
                lasting,
                // Volumes of the cluster stay mounted while the node is in it.
                mount: mount
                    .map(|mount| mount.target.clone())
                    .filter(|target| target.starts_with(&layout.mount_root)),
            }
        })
        .collect()
}
