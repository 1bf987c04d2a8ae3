//! Renews this scheduler's certificate, and refuses revoked certificates.
//!
//! Every scheduler has the key of the certificate authority and signs its own certificate, so
//! renewal needs no other scheduler. A revoked certificate is refused when a connection first
//! presents it. Open connections are closed as soon as this scheduler learns of the revocation.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::{Mutex, MutexGuard};
use prost_types::Timestamp;
use tonic::Status;
use trainyard_core::access::Credential;
use trainyard_proto::v1::Certificate;
use trainyard_runtime::client::renewal::take_new;
use trainyard_runtime::daemon::web;
use trainyard_runtime::tls::{
    AUTHORITY_KEY_FILE, Authority, Certified, Identity, Role, Server, TlsError,
};

use crate::config::Config;
use crate::context::Context;
use crate::rpc::status;

/// Between two looks at the own certificate.
const INTERVAL: Duration = Duration::from_secs(3_600);

/// Runs until the daemon stops.
pub async fn run(context: Arc<Context>) {
    let mut look = tokio::time::interval(INTERVAL);
    loop {
        tokio::select! {
            _ = look.tick() => {
                let shared = Arc::clone(&context);
                let kept = tokio::task::spawn_blocking(move || keep_new(&shared)).await;
                if let Ok(Err(error)) = kept {
                    tracing::warn!("the certificate of this scheduler could not be renewed: {error}");
                }
            }
            () = context.changes.certificates.notified() => close_revoked(&context),
            () = context.stopping.cancelled() => return,
        }
    }
}

/// Takes a newer certificate from the directory, or makes one when it is time. Waits for the disk.
fn keep_new(context: &Context) -> Result<(), TlsError> {
    let _writing = lock_identity_files();
    take_new(&context.identity, &context.config.tls_dir)?;
    match renew_own(&context.config, &context.identity.identity())? {
        Some(identity) => context.identity.replace(identity),
        None => Ok(()),
    }
}

/// Signs another certificate for this scheduler when it is time or a name of its host is missing,
/// if it has the authority's key.
///
/// # Errors
/// The files cannot be read or written.
pub fn renew_own(config: &Config, identity: &Identity) -> Result<Option<Identity>, TlsError> {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    let now_s = i64::try_from(since.unwrap_or_default().as_secs()).unwrap_or(i64::MAX);
    let hosts = hosts(config);
    // A scheduler that was away renews at its start, so it gains nothing by renewing early. With a
    // clock that is ahead, it would get a certificate that all others refuse.
    let is_due = identity.is_urgent(now_s) || hosts.iter().any(|host| identity.lacks_host(host));
    if !is_due || !config.tls_dir.join(AUTHORITY_KEY_FILE).exists() {
        return Ok(None);
    }
    let authority = Authority::load(&config.tls_dir)?;
    let signed = authority.sign_for_hosts(identity.role(), &identity.request()?, &hosts)?;
    let renewed = identity.renewed(identity.authority().to_owned(), signed.certificate)?;
    renewed.save(&config.tls_dir)?;
    tracing::info!(end = %renewed.expires(), "the certificate was renewed");
    Ok(Some(renewed))
}

/// The names under which clients may know this scheduler.
pub fn hosts(config: &Config) -> Vec<String> {
    let own = nix::unistd::gethostname().ok();
    let own = own
        .and_then(|name| name.into_string().ok())
        .filter(|name| name.is_ascii());
    let listed = config.members.iter().filter(|m| m.id == config.member_id);
    let addresses = listed.map(|member| member.address.as_str());
    let listens = config.http.as_ref().map(|http| http.listen.as_str());
    let names = addresses.chain([config.listen.as_str()]).chain(listens);
    // Prometheus may ask for a scheduler by its role, whatever the address.
    let role = Server::Member.domain_name();
    web::hosts(names.chain(own.as_deref()).chain([role]))
}

/// Refuses a certificate that was revoked or has expired.
///
/// # Errors
/// UNAUTHENTICATED with the time and the way out.
pub fn admit(context: &Context, shown: &Certified, from: Option<IpAddr>) -> Result<(), Status> {
    let name = shown.role.to_string();
    let revoked = context.changes.revocations();
    let now = context.clock.now();
    let refused = match revoked.time_of(&name, &shown.serial, shown.issued_s) {
        Some(time) => status::unauthenticated(format!(
            "this certificate of {name} was revoked at {}: to get a new certificate, join again with a new join token, or have an administrator run `trainyard-scheduler issue` on a scheduler's host",
            trainyard_shared::text::time::readable(&time)
        )),
        None if is_expired_client(shown, &now) => status::unauthenticated(format!(
            "this certificate of {name} has expired; ask an administrator for a new one"
        )),
        None => return Ok(()),
    };
    let credential = Credential::Certificate(&shown.serial).to_string();
    let what = ("SignIn", &*format!("serial/{}", shown.serial));
    context.note_refusal((&name, &credential), from, what, &refused);
    Err(refused)
}

/// TLS checks the expiry neither on an open connection nor when a session is resumed. Daemons are
/// left out: they renew their certificates and keep their connections.
pub fn is_expired_client(shown: &Certified, now: &Timestamp) -> bool {
    matches!(shown.role, Role::Client(_)) && shown.expires_s < now.seconds
}

fn close_revoked(context: &Context) {
    context
        .channels
        .refuse(context.state().revoked_certificates());
    let closed = context.connections.close(|shown| {
        let name = shown.role.to_string();
        let state = context.state();
        let revoked = state.revoked(&name, &shown.serial, shown.issued_s);
        revoked.is_some() || !state.trusts(&shown.authority)
    });
    if closed > 0 {
        let text = "closed connections whose certificates are no longer valid";
        tracing::warn!(closed, "{text}");
    }
}

/// The authority, if this member has its key.
///
/// # Errors
/// FAILED_PRECONDITION with the way out.
pub fn authority(context: &Context) -> Result<Authority, Status> {
    Authority::load(&context.config.tls_dir).map_err(|error| {
        tracing::warn!("cannot issue certificates: {error}");
        let text = "this installation cannot issue certificates: copy ca.key from the certificate authority's directory into the tls_dir of \
            each scheduler, readable only by the scheduler's user; or create the host's files with `trainyard-scheduler issue`";
        status::precondition("NO_AUTHORITY_KEY", "", text)
    })
}

/// The newest certificate of everybody who got one from a scheduler or is connected to this one,
/// and what was revoked, by name.
pub fn known(context: &Context) -> BTreeMap<String, Certificate> {
    let seconds = |seconds| Some(Timestamp { seconds, nanos: 0 });
    let state = context.state();
    let mut all: BTreeMap<String, Certificate> = state
        .certificates()
        .map(|known| (known.name.clone(), known.clone()))
        .collect();
    for shown in context.connections.certificates() {
        let name = shown.role.to_string();
        let known = all.entry(name.clone()).or_default();
        // Of two of one second, that in the state is what its holder got last.
        let is_newer = known.issue_time.is_none_or(|t| t.seconds < shown.issued_s);
        if is_newer {
            *known = Certificate {
                name,
                serial: shown.serial,
                issue_time: seconds(shown.issued_s),
                expire_time: seconds(shown.expires_s),
                authority: shown.authority,
                ..Certificate::default()
            };
        }
        known.connected = true;
    }
    for revoked in state.revoked_certificates() {
        let known = all.entry(revoked.name.clone());
        known.or_insert_with(|| revoked.clone()).revoke_time = revoked.revoke_time;
    }
    all
}

/// Serialises writes to this scheduler's identity files, by two tasks and a service.
static WRITING: Mutex<()> = Mutex::new(());

/// To be held while the files of this member's identity are written.
pub fn lock_identity_files() -> MutexGuard<'static, ()> {
    WRITING.lock()
}
