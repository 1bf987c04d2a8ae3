//! Gives a client access to a workspace's storage, through a helper process that runs as the
//! client's user. See [`crate::files::workspace`].
//!
//! Messages are relayed unchanged. A helper that stays silent when a response is due is stuck on
//! the storage, and is killed.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;
use tokio::sync::mpsc;
use tonic::{Code, Status, Streaming};
use trainyard_proto::v1::storage_start::Operation;
use trainyard_proto::v1::{
    NodeStorageRequest, SharedDirectory, StorageRequest, StorageResponse, storage_request,
    storage_response::Kind,
};

use crate::files::workspace::StorageLocation;
use crate::isolation::paths::UserPath;
use crate::layout::environment::Environment;
use crate::layout::{absolute, cluster_ids};
use crate::node::host::Host;
use crate::process::program::{HelperProcess, Role, write_line};
use crate::storage::on_demand::{Access, Mounter};
use crate::storage::volumes::{self, KnownMounts};
use trainyard_runtime::rpc::{frame, overload};
use trainyard_shared::job::remote_storage::bucket;
use trainyard_shared::rpc::reason::STORAGE_NOT_MOUNTED;

type ResponseSender = mpsc::Sender<Result<StorageResponse, Status>>;

#[derive(Debug)]
pub(crate) struct StorageHelper {
    helper: HelperProcess,
    deadline: Duration,
    root: UserPath,
    /// The mount of remote storage.
    access: Option<Arc<Access>>,
    writes: bool,
    /// The storage's directory on the host, whose mount point is learned if the operation succeeds.
    on_host: Option<(PathBuf, Arc<KnownMounts>)>,
}

pub(crate) async fn begin(
    host: &Host,
    place: &SharedDirectory,
    first: &StorageRequest,
) -> Result<StorageHelper, Status> {
    let on_host = (place.remote.is_none() && place.path.starts_with('/'))
        .then(|| (PathBuf::from(&place.path), Arc::clone(&host.mounted.known)));
    if let Some((path, mounts)) = &on_host
        && let Some(refusal) = mounts.refusal(path, &host.node)
    {
        return Err(overload::unavailable_for(STORAGE_NOT_MOUNTED, refusal));
    }
    host.facts.owners.learn(&host.helper, &place.user).await;
    let access = host.mount_on_demand(place).await?;
    let known = find(host, place, access.as_deref())?;
    let writes = !matches!(&first.kind, Some(storage_request::Kind::Start(start))
        if matches!(start.operation, Some(Operation::List(_) | Operation::Read(_) | Operation::ReadFiles(_))));
    let start = async {
        let mut helper = host.share.program.start_helper(Role::Store)?;
        let mut request = Vec::new();
        write_line(&mut request, &known)?;
        request.extend(frame::encode(first));
        helper.input.write_all(&request).await?;
        Ok::<_, std::io::Error>(helper)
    };
    let helper = start
        .await
        .map_err(|error| Status::unavailable(format!("the helper process failed: {error}")))?;
    Ok(StorageHelper {
        helper,
        access,
        writes,
        on_host,
        deadline: host.share.deadline,
        root: known.root,
    })
}

/// Finds the storage on this node, and the account that runs the client's jobs.
fn find(
    host: &Host,
    place: &SharedDirectory,
    access: Option<&Access>,
) -> Result<StorageLocation, Status> {
    let refuse = |error: crate::layout::LayoutError| Status::failed_precondition(error.to_string());
    let dirs = &host.dirs;
    let mounts = match place.cluster.as_str() {
        "" => dirs.mounts(),
        cluster => {
            let [workspace, cluster] = cluster_ids(cluster).map_err(refuse)?;
            dirs.mounts().join(workspace).join(cluster)
        }
    };
    let text = mounts.to_string_lossy().into_owned();
    let environment: Environment = [("AZ_BATCHAI_MOUNT_ROOT".to_owned(), text)].into();
    let mounted = access.map(|access| access.target().to_owned());
    let root = match &mounted {
        Some(target) => UserPath::from(target),
        None => absolute("path", &place.path, &environment).map_err(refuse)?,
    };
    let exports = host.observed.exports().into_iter();
    let exports = exports.map(|export| export.directory);
    let exports = exports.filter(|directory| !directory.is_empty() && root.starts_with(directory));
    // The outermost one: users can replace the directories in it.
    let export = exports.min_by_key(String::len).map(Into::into);
    let top = mounted
        .or(export)
        .or_else(|| volumes::holding(&mounts, &root));
    // The agent's own data is never served.
    let may = top.is_some() || !root.starts_with(&dirs.data);
    if !may {
        let text = "the storage is no longer mounted on this node; try again in a moment";
        return Err(Status::failed_precondition(text));
    }
    Ok(StorageLocation {
        root,
        top,
        has_owners: place
            .remote
            .as_ref()
            .is_none_or(|remote| bucket(&remote.url).is_none()),
        client: place.user.clone(),
        user: host.account_for(place)?,
        sharing: host.facts.isolation.sharing,
    })
}

impl StorageHelper {
    /// Relays messages until the operation finishes or the client disconnects.
    pub(crate) async fn run(self, requests: Streaming<NodeStorageRequest>, out: ResponseSender) {
        let StorageHelper {
            helper,
            access,
            writes,
            on_host,
            deadline,
            root,
        } = self;
        let HelperProcess {
            process,
            input,
            mut output,
        } = helper;
        // The helper's first message does not depend on the client.
        let turn = Turn::default();
        let hung = || {
            let seconds = deadline.as_secs();
            Status::unavailable(format!(
                "{root}: no response within {seconds} s; the storage is hung"
            ))
        };
        let is_slow = async || match &access {
            Some(access) => access.is_transferring().await,
            None => false,
        };
        let broken = || access.as_ref().filter(|_| writes)?.check().err();
        let (mut spoken, mut given) = (false, 0);
        let answers = async {
            loop {
                let answer = frame::receive::<StorageResponse>(&mut output);
                tokio::pin!(answer);
                let answer = loop {
                    match tokio::time::timeout(deadline, &mut answer).await {
                        Ok(answer) => break answer,
                        Err(_) if spoken && turn.goes_on(&mut given) => {}
                        Err(_) if is_slow().await => {}
                        Err(_) => return Some(hung()),
                    }
                };
                let Ok(answer) = answer else {
                    return Some(Status::unavailable(
                        "the helper process exited early; try again",
                    ));
                };
                spoken = true;
                turn.has_spoken.store(true, Ordering::Relaxed);
                let last = match &answer.kind {
                    Some(Kind::Failure(failure)) => {
                        let mut status = Status::new(Code::from(failure.code), &failure.message);
                        if let Some(removed) = &failure.removed {
                            trainyard_runtime::rpc::partial_removal::attach(&mut status, removed);
                        }
                        return Some(broken().unwrap_or(status));
                    }
                    Some(Kind::End(_)) => true,
                    _ => false,
                };
                if last && let Some((path, mounts)) = &on_host {
                    mounts.learn(path, path);
                }
                if last && writes && access.is_some() {
                    // The helper closes its last file after this message.
                    while tokio::time::timeout(deadline, process.exited())
                        .await
                        .is_err()
                    {
                        if !is_slow().await {
                            return Some(hung());
                        }
                    }
                    if let Some(status) = broken() {
                        return Some(status);
                    }
                }
                if out.send(Ok(answer)).await.is_err() || last {
                    return None;
                }
            }
        };
        let end = tokio::select! {
            end = answers => end,
            stuck = feed(input, requests, &turn, deadline) => stuck.then(hung),
            () = out.closed() => None,
        };
        if let Some(status) = end {
            let _ = out.send(Err(status)).await;
        }
    }
}

/// Tells a hung helper from one that waits for its client.
#[derive(Debug, Default)]
struct Turn {
    waits_for_client: AtomicBool,
    /// Messages that the helper has taken.
    given: AtomicU64,
    /// Set by each message of the helper, which reads nothing while it syncs many files.
    has_spoken: AtomicBool,
}

impl Turn {
    /// Whether the helper's silence is harmless: it waits for the client, or has read a message
    /// since `given`.
    fn goes_on(&self, given: &mut u64) -> bool {
        let before = std::mem::replace(given, self.given.load(Ordering::Relaxed));
        self.waits_for_client.load(Ordering::Relaxed) || before != *given
    }
}

/// Gives the helper what the client sends. Returns when the client is gone, or whether the helper
/// takes nothing any more.
async fn feed(
    mut input: pipe::Sender,
    mut requests: Streaming<NodeStorageRequest>,
    turn: &Turn,
    deadline: Duration,
) -> bool {
    loop {
        turn.waits_for_client.store(true, Ordering::Relaxed);
        let request = match requests.message().await {
            Ok(Some(NodeStorageRequest {
                request: Some(request),
                ..
            })) => request,
            Ok(Some(_)) => continue,
            // The client has sent everything, and waits for the response.
            Ok(None) => {
                turn.waits_for_client.store(false, Ordering::Relaxed);
                return std::future::pending().await;
            }
            Err(_) => return false,
        };
        turn.waits_for_client.store(false, Ordering::Relaxed);
        let given = async {
            frame::send(&mut input, &request).await?;
            input.flush().await
        };
        tokio::pin!(given);
        loop {
            turn.has_spoken.store(false, Ordering::Relaxed);
            match tokio::time::timeout(deadline, &mut given).await {
                Ok(Ok(())) => break,
                // The helper has exited, and its last message says why.
                Ok(Err(_)) => return std::future::pending().await,
                Err(_) if turn.has_spoken.load(Ordering::Relaxed) => {}
                Err(_) => return true,
            }
        }
        turn.given.fetch_add(1, Ordering::Relaxed);
    }
}
