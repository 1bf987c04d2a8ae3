//! `WatchJob`: sends a job now and after each change.
//!
//! A watcher holds only a wake-up and reads the newest state when its client is ready. A slow
//! client skips states and uses no extra memory.

use std::sync::Arc;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use trainyard_core::access::Need;
use trainyard_proto::v1::{Job, Role};
use trainyard_runtime::daemon::spawn;
use trainyard_shared::job::accessors::has_ended;

use super::stream::until_end;
use crate::auth::{Reader, open_streams};
use crate::context::Context;
use crate::context::term::Leadership;
use crate::replica::changes::Subscription;
use crate::rpc::status;

/// The stream of a watch.
pub type JobStream = ReceiverStream<Result<Job, Status>>;

/// Starts a watch of a job that exists. `leadership` is given for a linearizable watch: it then
/// ends with the term, so that a member that was cut off does not show an old state for ever.
pub fn start(
    context: Arc<Context>,
    leadership: Option<Arc<Leadership>>,
    name: &str,
) -> Result<JobStream, Status> {
    open_streams::require(&context, Need::Role(Role::Reader), name)?;
    let (subscription, uid) = context.subscribe_to_job(name)?;
    let (sender, receiver) = mpsc::channel(1);
    let (name, reader) = (name.to_owned(), Reader::current());
    spawn::spawn(async move {
        let watch = watch(&context, &reader, subscription, (&name, &uid), &sender);
        until_end(&context, leadership, &sender, watch).await;
    });
    Ok(ReceiverStream::new(receiver))
}

/// Sends states until the job has ended (`None`) or is gone.
async fn watch(
    context: &Context,
    reader: &Reader,
    mut subscription: Subscription,
    (name, uid): (&str, &str),
    sender: &mpsc::Sender<Result<Job, Status>>,
) -> Option<Status> {
    let mut shown = String::new();
    loop {
        // First the room, then the state: what is sent is the newest.
        let permit = sender.reserve().await.ok()?;
        let job = context
            .state()
            .job(name)
            .filter(|job| job.uid == uid)
            .filter(|job| job.etag != shown || shown.is_empty())
            .map(std::borrow::Cow::into_owned);
        match job {
            Some(job) => {
                shown.clone_from(&job.etag);
                let job = reader.view_of(context, job);
                let ended = has_ended(&job);
                permit.send(Ok(job));
                if ended {
                    return None;
                }
            }
            None => {
                drop(permit);
                let exists = context.state().job(name).is_some_and(|job| job.uid == uid);
                if !exists {
                    return Some(status::not_found(name));
                }
            }
        }
        subscription.changed().await;
    }
}
