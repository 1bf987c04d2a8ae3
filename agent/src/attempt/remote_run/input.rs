//! Feeds the stdin of commands that other nodes of a job have started on this node.
//!
//! Bytes go directly into the command's pipe without buffering, so a full pipe blocks the sender.
//! After a restart of either agent the sender repeats what was not confirmed. The input must never
//! have a gap or end early: the shim keeps the pipe open until everything has arrived.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tonic::Status;
use trainyard_proto::v1::{TaskInput, WriteTaskRequest};

use super::{Remote, RunnerRequest, Stage, checked, task_name};
use crate::attempt::input_pipe::InputPipe;
use crate::layout::AttemptKey;
use crate::process::shim;

/// A lock for each command, by attempt and ID: a repeated request may overtake a broken one.
#[derive(Debug, Clone, Default)]
pub(super) struct Inputs(Arc<Mutex<BTreeMap<(AttemptKey, String), Shared>>>);

type Shared = Arc<tokio::sync::Mutex<()>>;

impl Inputs {
    fn of(&self, key: AttemptKey, id: &str) -> Shared {
        let mut all = self.0.lock();
        Arc::clone(all.entry((key, id.to_owned())).or_default())
    }

    /// The attempt has ended here.
    pub(super) fn forget(&self, key: &AttemptKey) {
        let mut all = self.0.lock();
        all.retain(|(attempt, _), _| attempt != key);
    }
}

impl Remote {
    /// Gives a command the next bytes for `caller`. Returns whether it reads no more.
    pub(crate) async fn write(
        &self,
        caller: &str,
        request: &WriteTaskRequest,
    ) -> Result<bool, Status> {
        let id = checked(&request.id)?;
        let open = self
            .admitted(caller, &request.uid, request.attempt, Stage::Preparing)
            .await?;
        let key = AttemptKey::new(&request.uid, request.attempt);
        let dir = open.tasks.join(task_name(id));
        if matches!(shim::read_exit(&dir), Ok(Some(_))) {
            return Ok(true);
        }
        let lock = self.inputs.of(key, id);
        let _writing = lock.lock().await;
        let (id, chunk) = (id.to_owned(), request.input.clone().unwrap_or_default());
        match deliver(&dir, &chunk).await {
            Ok(true) if chunk.last => {
                let (ended, response) = oneshot::channel();
                let order = RunnerRequest::EndInput { id, ended };
                let _ = open.orders.send(Box::new(order)).await;
                let stopping = |_| Status::unavailable("the job or the agent is stopping");
                response.await.map(|()| true).map_err(stopping)
            }
            Ok(is_reading) => Ok(!is_reading),
            Err(error) => {
                let why = format!("the command's stdin could not be continued: {error}");
                let status = Status::failed_precondition(&why);
                let order = RunnerRequest::Abort { id, why };
                let _ = open.orders.send(Box::new(order)).await;
                Err(status)
            }
        }
    }
}

/// Writes the bytes of a chunk that are new. Returns whether the command still reads.
async fn deliver(task_dir: &Path, chunk: &TaskInput) -> io::Result<bool> {
    let Some(mut pipe) = InputPipe::open(task_dir).await? else {
        return Ok(false);
    };
    loop {
        let known = pipe.offset().checked_sub(chunk.offset);
        let known =
            known.ok_or_else(|| io::Error::other("a part was lost when an agent restarted"))?;
        let rest = chunk.data.get(known as usize..).unwrap_or_default();
        if rest.is_empty() {
            return Ok(true);
        }
        pipe.writable().await?;
        if !pipe.write(rest).await? {
            return Ok(false);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::{AsRawFd, OwnedFd};

    use trainyard_proto::v1::{Assignment, AttemptNode};

    use super::*;
    use crate::os::inotify::Watcher;

    fn piece(offset: u64, data: &str, last: bool) -> WriteTaskRequest {
        WriteTaskRequest {
            uid: "u".into(),
            attempt: 1,
            id: "i".into(),
            input: Some(TaskInput {
                offset,
                data: data.into(),
                last,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    /// An attempt with a command `i` whose stdin this is.
    fn open(
        dir: &std::path::Path,
        write: &OwnedFd,
    ) -> (Remote, tokio::sync::mpsc::Receiver<Box<RunnerRequest>>) {
        let remote = Remote::new(Watcher::start().unwrap(), None);
        let assignment = Assignment {
            uid: "u".into(),
            attempt: 1,
            nodes: vec![AttemptNode {
                node: "nodes/a".into(),
                ..AttemptNode::default()
            }],
            ..Assignment::default()
        };
        let task = dir.join(task_name("i"));
        if !task.exists() {
            std::fs::create_dir(&task).unwrap();
            let path = format!("/proc/self/fd/{}", write.as_raw_fd());
            std::os::unix::fs::symlink(path, task.join(shim::INPUT)).unwrap();
        }
        let orders = remote.open(&assignment, dir.to_owned(), Stage::Launched);
        (remote, orders)
    }

    #[tokio::test]
    async fn a_command_gets_every_byte_once_or_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let (read, write) = nix::unistd::pipe().unwrap();
        let (remote, mut orders) = open(dir.path(), &write);
        for (offset, data) in [(0, "one "), (0, "one two "), (8, "three")] {
            let closed = remote.write("nodes/a", &piece(offset, data, false)).await;
            assert!(!closed.unwrap());
        }
        let mut got = [0; 64];
        let length = nix::unistd::read(&read, &mut got).unwrap();
        assert_eq!(&got[..length], b"one two three");
        assert!(
            remote
                .write("nodes/b", &piece(13, "x", false))
                .await
                .is_err()
        );

        // The next agent continues where this one stopped, and refuses a gap.
        let (remote, _orders) = open(dir.path(), &write);
        for (offset, data) in [(0, "one "), (8, "three"), (13, "x")] {
            let closed = remote.write("nodes/a", &piece(offset, data, false)).await;
            assert!(!closed.unwrap());
        }
        let length = nix::unistd::read(&read, &mut got).unwrap();
        assert_eq!(&got[..length], b"x");
        let lost = remote.write("nodes/a", &piece(15, "x", false)).await;
        assert!(lost.unwrap_err().message().contains("an agent restarted"));

        let (remote, mut orders_now) = open(dir.path(), &write);
        let runner = async {
            match *orders_now.recv().await.unwrap() {
                RunnerRequest::EndInput { ended, .. } => ended.send(()).unwrap(),
                other => panic!("{other:?}"),
            }
        };
        let last = piece(14, "", true);
        let (closed, ()) = tokio::join!(remote.write("nodes/a", &last), runner);
        assert!(closed.unwrap());
        assert!(orders.try_recv().is_err());
        drop(read);
        assert!(
            remote
                .write("nodes/a", &piece(14, "x", false))
                .await
                .unwrap()
        );
    }
}
