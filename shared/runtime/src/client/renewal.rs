//! Renews certificates before they expire, by requesting a new certificate for the same key from
//! the schedulers.
//!
//! Every failure is retried. There is time for that, because renewal starts when the certificate is
//! a week old.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::sync::watch;
use tonic::Status;
use trainyard_grpc::certificate_service_client::CertificateServiceClient;
use trainyard_proto::v1::RenewCertificateRequest;

use crate::client::{Client, ClientConfig, DEFAULT_TIMEOUT};
use crate::tls::{Authority, Identity, Live, TlsError};

/// Where the scheduler of this host has the CA.
pub const LOCAL_AUTHORITY: &str = "/etc/trainyard/scheduler/tls";
/// Time between checks. Jitter is added, so that hosts that joined together do not renew together.
const INTERVAL: Duration = Duration::from_secs(3_600);
/// First delay before retrying to get a certificate from a new CA. It doubles with each retry.
const RETRY: Duration = Duration::from_secs(1);
/// Timeout for one scheduler, so that a hung or leaderless scheduler leaves time to try the others.
const TURN: Duration = Duration::from_secs(5);

/// Why a certificate was not renewed.
#[derive(Debug, thiserror::Error)]
pub enum RenewalError {
    /// The schedulers rejected the request, or none responded.
    #[error("{}", .0.message())]
    Refused(Box<Status>),
    /// The new certificate is not valid yet, and the current one can wait.
    #[error("the scheduler's clock is days ahead of this host's; correct the one that is wrong")]
    Clock,
    /// The client configuration is invalid.
    #[error(transparent)]
    Client(#[from] crate::client::ConfigError),
    /// The new certificate cannot be requested, used or saved.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// Requests a new certificate for the same holder and key.
pub async fn renew(identity: &Identity, servers: &[String]) -> Result<Identity, RenewalError> {
    renew_as(identity, identity, servers).await
}

/// Renews the expired certificate in `tls_dir` if this user can read the key of its CA, as root on
/// a scheduler's host can. The schedulers decide, so a revoked certificate stays revoked. Blocks.
/// `None`: the certificate has not expired or is not this user's, or the key is not here.
pub(super) fn renew_expired(
    tls_dir: &Path,
    servers: &[String],
) -> Option<Result<(), RenewalError>> {
    // Root may run a command with another user's configuration, whose files could name anyone.
    let is_own = |path: &Path| {
        path.metadata()
            .is_ok_and(|it| it.uid() == nix::unistd::geteuid().as_raw())
    };
    if !(is_own(tls_dir) && is_own(&tls_dir.join("key.pem")) && is_own(&tls_dir.join("cert.pem"))) {
        return None;
    }
    let expired = Identity::load_any(tls_dir)
        .ok()
        .filter(Identity::has_expired)?;
    // Where `init` puts the key: by default, with `--dir`, and with `--out`.
    let places = [LOCAL_AUTHORITY, "../../tls", "../../../authority"].into_iter();
    let mut authorities = places.filter_map(|place| Authority::load(&tls_dir.join(place)).ok());
    let authority = authorities.find(|it| it.cluster_id() == expired.cluster_id())?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .ok()?;
    let renew = move || {
        let caller = authority.issue(expired.role())?;
        let renewed = runtime.block_on(renew_as(&caller, &expired, servers))?;
        Ok(renewed.save(tls_dir)?)
    };
    // The calling thread may belong to a runtime.
    std::thread::scope(|scope| scope.spawn(renew).join().ok())
}

async fn renew_as(
    caller: &Identity,
    identity: &Identity,
    servers: &[String],
) -> Result<Identity, RenewalError> {
    let client = Client::new(ClientConfig {
        servers: servers.to_vec(),
        credentials: caller.clone().into(),
        timeout: DEFAULT_TIMEOUT,
    })?;
    let expired = (caller != identity).then(|| identity.certificate().to_owned());
    let request = RenewCertificateRequest {
        certificate_request: identity.request()?,
        expired_certificate: expired.unwrap_or_default(),
    };
    let answer = client.unary_in_turns(TURN, |channel| {
        let request = request.clone();
        let mut stub = CertificateServiceClient::new(channel);
        async move { stub.renew_certificate(request).await }
    });
    let answer = answer
        .await
        .map_err(|status| RenewalError::Refused(Box::new(status)))?;
    let renewed = identity.renewed(answer.authority, answer.certificate)?;
    // The schedulers would refuse it once their clock is corrected.
    let now_s = jiff::Timestamp::now().as_second();
    if renewed.is_early(now_s) && !identity.is_urgent(now_s) {
        return Err(RenewalError::Clock);
    }
    Ok(renewed)
}

/// Which certificate a daemon should have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RenewalTarget {
    /// ID of the CA that must have issued the certificate. Empty means any.
    pub authority: String,
    /// The period over which daemons spread their renewals.
    pub window: Duration,
    /// `HOST:PORT` of schedulers to try in addition to the configured ones.
    pub schedulers: Vec<String>,
}

impl RenewalTarget {
    fn is_met(&self, live: &Live) -> bool {
        self.authority.is_empty() || live.identity().issuer() == self.authority
    }
}

/// Renews a daemon's certificate whenever it is due. Also loads a certificate that an administrator
/// puts into `dir`.
pub async fn keep(
    live: Live,
    dir: PathBuf,
    servers: Vec<String>,
    mut wanted: watch::Receiver<RenewalTarget>,
) {
    let mut retry = RETRY;
    loop {
        let now = wanted.borrow_and_update().clone();
        if !now.is_met(&live) {
            tokio::time::sleep(now.window.mul_f64(fastrand::f64())).await;
        }
        let known = [&servers[..], &now.schedulers].concat();
        if let Err(error) = look(&live, &dir, &known, &now).await {
            let end = live.identity().expires();
            tracing::warn!(%end, "the certificate of this node could not be renewed yet: {error}");
        }
        let pause = if now.is_met(&live) { INTERVAL } else { retry };
        retry = if now.is_met(&live) {
            RETRY
        } else {
            (retry * 2).min(INTERVAL)
        };
        tokio::select! {
            () = tokio::time::sleep(pause.mul_f64(0.8 + 0.4 * fastrand::f64())) => {}
            Ok(()) = wanted.changed() => {}
        }
    }
}

async fn look(
    live: &Live,
    dir: &Path,
    servers: &[String],
    wanted: &RenewalTarget,
) -> Result<(), RenewalError> {
    apart(live, dir, take_new).await?;
    let identity = live.identity();
    if identity.is_due(jiff::Timestamp::now().as_second()) || !wanted.is_met(live) {
        let renewed = renew(&identity, servers).await?;
        let end = renewed.expires();
        let keep = move |live: &Live, dir: &Path| {
            live.keep(dir, |now| Ok(with_trust_of(now, &identity, renewed)))
        };
        apart(live, dir, keep).await?;
        tracing::info!(%end, "the certificate was renewed");
    }
    Ok(())
}

/// Returns `renewed`, with the current trusted CAs if they changed during the request. The response
/// may predate that change, and a daemon that forgot a new CA could no longer reach any scheduler.
fn with_trust_of(now: &Identity, before: &Identity, renewed: Identity) -> Identity {
    if now.authority() == before.authority() {
        return renewed;
    }
    let trusting = renewed.trusting(now.authority().to_owned());
    trusting.unwrap_or(renewed)
}

/// Accesses the identity's files on a blocking thread, so that a slow disk does not delay
/// heartbeats.
async fn apart(
    live: &Live,
    dir: &Path,
    work: impl FnOnce(&Live, &Path) -> Result<(), TlsError> + Send + 'static,
) -> Result<(), TlsError> {
    let (live, dir) = (live.clone(), dir.to_owned());
    let done = tokio::task::spawn_blocking(move || work(&live, &dir)).await;
    // The runtime is shutting down.
    done.unwrap_or(Ok(()))
}

/// Switches to the identity in `dir`, if it has changed and has the same role. Blocks on the disk
/// and on concurrent writers.
///
/// # Errors
/// TLS rejects the new identity.
pub fn take_new(live: &Live, dir: &Path) -> Result<(), TlsError> {
    let _writing = live.writing();
    let now = live.identity();
    match Identity::load(dir) {
        Ok(found) if found.role() == now.role() && found != now => live.replace(found),
        // Unreadable files are no reason to drop a working identity.
        Ok(_) | Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::Role;

    #[test]
    fn renewal_keeps_a_ca_that_was_added_during_the_request() {
        let old = Authority::create("c").unwrap();
        let before = old.issue(&Role::Node("a".into())).unwrap();
        let new = old.successor().unwrap();
        let both = format!("{}{}", new.certificate(), old.certificate());
        let now = before.trusting(both.clone()).unwrap();
        let kept = with_trust_of(&now, &before, before.clone());
        assert_eq!(kept.authority(), both);
        let kept = with_trust_of(&before, &before, now);
        assert_eq!(kept.authority(), both);
    }
}
