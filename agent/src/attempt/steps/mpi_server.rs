//! The agent's side of a step's MPI server on this node: supervises it, reads its notes, and passes
//! its all-gathers to the first node.
//!
//! Each server has its own socket, which serves one request at a time. On the job's socket it could
//! queue behind steps that wait for it.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nix::fcntl::AtFlags;
use parking_lot::{Mutex, MutexGuard};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tonic::Status;
use trainyard_grpc::node_step_service_client::NodeStepServiceClient;
use trainyard_proto::v1::{NodeGatherRequest, StepContribution, StepGathered};
use trainyard_runtime::rpc::frame;

use super::context::{Context, changed, until};
use super::gather::Gathers;
use super::task_names::server_name;
use crate::attempt::ending::Origin;
use crate::attempt::monitor::{Control, Task};
use crate::attempt::reach::{Target, is_final};
use crate::launch::PRIVATE_STDOUT;
use crate::os::removal::remove_tree;
use crate::os::user::Credentials;
use crate::process::mpi::notes::Notes;
use crate::process::mpi::world::Paths;
use crate::process::shim::TaskSpec;

/// How much of the notes is read at once: those of about 100,000 programs.
const NOTES_MAX: u64 = 4 << 20;

/// A step without MPI has a server that never runs.
pub(super) struct MpiServer {
    context: Arc<Context>,
    gathers: Arc<Gathers>,
    step: u32,
    /// Present while it runs.
    control: watch::Sender<Option<Control>>,
    notes: Mutex<Option<Notes>>,
}

impl MpiServer {
    pub(super) fn new(context: Arc<Context>, gathers: Arc<Gathers>, step: u32) -> Arc<MpiServer> {
        Arc::new(MpiServer {
            context,
            gathers,
            step,
            control: watch::Sender::default(),
            notes: Mutex::default(),
        })
    }

    fn dir(&self) -> PathBuf {
        self.context.tasks_dir().join(server_name(self.step))
    }

    fn paths(&self) -> Paths {
        Paths::of(&self.context.scratch, self.step)
    }

    /// Notes that the step has a server for these ranks.
    pub(super) fn expect_ranks(&self, ranks: &[u32]) {
        *self.notes.lock() = Some(Notes::new(ranks));
    }

    /// Supervises a server that was started before the agent restarted.
    pub(super) async fn adopt(self: &Arc<Self>) {
        match self
            .context
            .monitor
            .adopt(Origin::MpiServer, &server_name(self.step))
            .await
        {
            Ok(Some(task)) => self.supervise(task),
            Ok(None) => drop(remove_tree(&self.dir())),
            Err(error) => tracing::warn!(%error, "cannot find an MPI server again"),
        }
    }

    /// Starts the server, unless it was started.
    pub(super) async fn start(self: &Arc<Self>, spec: &TaskSpec) -> Result<(), String> {
        if !self.dir().exists() {
            let task = self
                .context
                .monitor
                .spawn(Origin::MpiServer, spec, Vec::new())
                .await;
            self.supervise(
                task.map_err(|ended| format!("cannot start the MPI server: {}", ended.message()))?,
            );
        }
        Ok(())
    }

    /// Waits until tasks can connect.
    pub(super) async fn until_ready(&self) -> Result<(), String> {
        let mut writes = self.subscribe();
        while !self.notes().as_ref().is_some_and(|notes| notes.is_ready) {
            tokio::select! {
                () = changed(&mut writes) => {}
                () = self.until_exited() => return Err("the MPI server has exited; check that the job has enough memory, or use --mpi=none".to_owned()),
            }
        }
        Ok(())
    }

    pub(super) fn kill(&self) {
        self.control.borrow().iter().for_each(Control::kill);
    }

    pub(super) async fn until_exited(&self) {
        until(&self.control, Option::is_none).await;
    }

    /// Watches for new notes; see [`changed`].
    pub(super) fn subscribe(&self) -> Option<watch::Receiver<()>> {
        self.context.remote.watcher.subscribe(&self.dir()).ok()
    }

    /// Everything that the server has noted so far. `None` if the step has no server.
    pub(super) fn notes(&self) -> MutexGuard<'_, Option<Notes>> {
        let mut guard = self.notes.lock();
        if let Some(notes) = &mut *guard
            && let Ok(mut file) = File::open(self.dir().join(PRIVATE_STDOUT))
            && file.seek(io::SeekFrom::Start(notes.offset)).is_ok()
        {
            let mut bytes = Vec::new();
            let _ = file.take(NOTES_MAX).read_to_end(&mut bytes);
            notes.read(&bytes);
        }
        guard
    }

    /// Removes the files of a server that has exited. Blocks.
    pub(super) fn remove(&self) {
        let _ = remove_tree(&self.dir());
    }

    fn supervise(self: &Arc<Self>, task: Task) {
        self.control.send_replace(task.control());
        let this = Arc::clone(self);
        self.context.spawn(async move {
            tokio::select! {
                _ = task.wait() => {}
                never = this.relay() => match never {},
            }
            // Neither call follows a link.
            let paths = this.paths();
            let _ = std::fs::remove_file(paths.agent_socket);
            let _ = tokio::task::spawn_blocking(move || remove_tree(&paths.directory)).await;
            this.control.send_replace(None);
        });
    }

    async fn relay(&self) -> ! {
        match self.listen() {
            Ok(listener) => loop {
                let served = async { self.respond(listener.accept().await?.0).await };
                if served.await.is_err() {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            },
            Err(error) => {
                // The tasks then fail instead of waiting.
                tracing::warn!(%error, "cannot listen for an MPI server");
                self.kill();
                std::future::pending().await
            }
        }
    }

    /// The job can replace the socket at any time, so its owner is changed only through a
    /// descriptor that was checked.
    fn listen(&self) -> io::Result<UnixListener> {
        let (path, _directory) = frame::shorten(&self.paths().agent_socket)?;
        let _ = std::fs::remove_file(&path);
        let listener = UnixListener::bind(&path)?;
        let socket = File::options()
            .read(true)
            .custom_flags(libc::O_PATH | libc::O_NOFOLLOW)
            .open(&path)?;
        let found = socket.metadata()?;
        if !found.file_type().is_socket() || found.nlink() != 1 {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        nix::unistd::fchownat(
            &socket,
            "",
            Some(self.uid().into()),
            None,
            AtFlags::AT_EMPTY_PATH,
        )?;
        Ok(listener)
    }

    fn uid(&self) -> u32 {
        let own = Credentials::own();
        if own.is_root() {
            self.context.user.uid
        } else {
            own.uid
        }
    }

    /// After an error the server calls again.
    async fn respond(&self, mut server: UnixStream) -> io::Result<()> {
        if server.peer_cred()?.uid() != self.uid() {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        let result = match self.gather(frame::receive(&mut server).await?).await {
            Ok(result) => result,
            Err(status) if is_final(status.code()) => StepGathered {
                error: format!("the nodes cannot exchange data: {}", status.message()),
                ..StepGathered::default()
            },
            Err(status) => return Err(io::Error::other(status)),
        };
        frame::send(&mut server, &result).await
    }

    async fn gather(&self, contribution: StepContribution) -> Result<StepGathered, Status> {
        let context = &self.context;
        if context.assignment().node_index == 0 {
            return self.gathers.gather(self.step, 0, contribution).await;
        }
        let first = Target {
            index: 0,
            name: &context.node_name(0),
            step: Some(self.step),
        };
        context
            .monitor
            .reach(first, || context.connect(0), |_| async {})
            .await?;
        let request = NodeGatherRequest {
            target: Some(context.target()),
            number: self.step,
            contribution: Some(contribution),
        };
        let call = |channel| async {
            NodeStepServiceClient::new(channel)
                .gather_here(request)
                .await
        };
        Ok(context.call(0, call).await?.into_inner())
    }
}
