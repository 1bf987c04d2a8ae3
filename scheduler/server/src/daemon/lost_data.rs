//! Keeps an initial scheduler that has lost its data from starting as if it had never run.
//!
//! It would vote under its old identity, and could elect a leader that lacks acknowledged entries.
//! The evidence of an earlier run is outside the data directory: a marker beside the certificate,
//! and what the other schedulers know. Without a marker, it waits until a majority has responded.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::Status;
use tonic::body::Body;
use tonic::transport::Server;
use trainyard_core::levels::Level;
use trainyard_replication::store::data_dir;
use trainyard_runtime::daemon::atomic_file;
use trainyard_runtime::daemon::spawn;
use trainyard_runtime::rpc::http2;
use trainyard_runtime::tls::Live;

use super::error::RunError;
use crate::config::Config;
use crate::peers;
use crate::rpc::channels::Channels;

/// The file in `tls_dir`, which contains the ID of the installation.
const MARKER: &str = "has-data";
/// How long another scheduler may take to respond.
const WAIT: Duration = Duration::from_secs(2);
/// Between two rounds of questions.
const PAUSE: Duration = Duration::from_millis(100);
/// Other schedulers recognise this text.
const WAITING: &str =
    "this scheduler has no data yet, and waits until a majority of the schedulers is running";

fn is_initial(config: &Config) -> bool {
    config.join.is_empty()
}

fn is_marked(config: &Config, cluster_id: &str) -> bool {
    std::fs::read_to_string(config.tls_dir.join(MARKER)).is_ok_and(|id| id == cluster_id)
}

/// Refuses an empty data directory if this scheduler has run before. Returns the listener.
pub(super) async fn check(
    config: &Config,
    cluster_id: &str,
    identity: &Live,
    listener: TcpListener,
) -> Result<TcpListener, RunError> {
    if !is_initial(config) || !data_dir::is_unused(&config.data_dir) {
        return Ok(listener);
    }
    let lost = |witness| RunError::LostData {
        dir: config.data_dir.clone(),
        witness,
    };
    if is_marked(config, cluster_id) {
        return Err(lost(config.tls_dir.join(MARKER).display().to_string()));
    }
    if config.members.len() == 1 {
        return Ok(listener);
    }
    let listener = listener.into_std()?;
    let mut address = Some(listener.local_addr()?);
    let _serving = respond_waiting(TcpListener::from_std(listener.try_clone()?)?, identity);
    loop {
        let answers = ask_others(config, identity).await;
        if let Some((id, _)) = answers.iter().find(|(_, has_run)| **has_run) {
            return Err(lost(format!("scheduler {id}")));
        }
        if answers.len() >= config.members.len() / 2 {
            return Ok(TcpListener::from_std(listener)?);
        }
        if let Some(address) = address.take() {
            // Scripts wait for this line before they start the next scheduler.
            tracing::info!(
                "trainyard-scheduler ready member={} listen={address}",
                config.member_id
            );
            tracing::info!("{WAITING}");
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Responds to every call with [`WAITING`], until the guard is dropped.
fn respond_waiting(listener: TcpListener, identity: &Live) -> DropGuard {
    let done = CancellationToken::new();
    let incoming = identity.handshakes(http2::incoming(listener), WAIT, |_| None);
    let service = tower::service_fn(|_| async {
        Ok::<_, !>(Status::unavailable(WAITING).into_http::<Body>())
    });
    spawn::spawn(Server::builder().serve_with_incoming_shutdown(
        service,
        incoming,
        done.clone().cancelled_owned(),
    ));
    done.drop_guard()
}

/// The schedulers that respond, and whether each knows that this one has run.
async fn ask_others(config: &Config, identity: &Live) -> BTreeMap<u64, bool> {
    let (channels, own) = (Channels::new(identity.clone()), config.member_id);
    let mut asked = JoinSet::new();
    for other in config.members.iter().filter(|member| member.id != own) {
        let id = other.id;
        let Ok(channel) = channels.member(id, &other.address) else {
            continue;
        };
        asked.spawn(async move {
            let view = match tokio::time::timeout(WAIT, peers::list_stale(channel))
                .await
                .ok()?
            {
                Ok(view) => view,
                Err(status) => return (status.message() == WAITING).then_some((id, false)),
            };
            // The level rises only after every scheduler has connected.
            let has_risen = Level::new(view.feature_level) != Level::LOWEST;
            let has_heard = view
                .members
                .iter()
                .any(|member| member.id == own && member.feature_level > 0);
            Some((id, has_risen || has_heard))
        });
    }
    asked.join_all().await.into_iter().flatten().collect()
}

/// Writes the marker, once the data directory has a log.
pub(super) fn mark(config: &Config, cluster_id: &str) {
    let path = config.tls_dir.join(MARKER);
    if is_initial(config)
        && !is_marked(config, cluster_id)
        && let Err(error) = atomic_file::replace_durably(&path, cluster_id.as_bytes(), 0o600)
    {
        let path = path.display();
        tracing::warn!(%error, "cannot write {path}, so a loss of data_dir is noticed only while another scheduler runs");
    }
}
