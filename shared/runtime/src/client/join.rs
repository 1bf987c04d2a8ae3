//! Joins an installation with a join token: requests a certificate, and starts the systemd unit of
//! the daemon that uses it.
//!
//! The schedulers are first authenticated by the CA fingerprint in the token. Only then do they
//! receive the token. They never receive the private key.

use std::error::Error;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Endpoint;
use tonic::{Code, Status};
use trainyard_grpc::certificate_service_client::CertificateServiceClient;
use trainyard_proto::v1::{JoinGroupRequest, JoinGroupResponse};

use crate::causes::{causes, is_refused_by_tls};
use crate::client::check_address;
use crate::rpc::overload::is_refused_for;
use crate::tls::{self, Identity, JoinToken, PendingKey, Role, TlsError};
use trainyard_shared::rpc::reason::MEMBER_JOINING;

/// Where an agent keeps its data and the directories of jobs.
const AGENT_DATA: &str = "/var/lib/trainyard-agent";
/// How long to retry while no scheduler responds. A new scheduler needs a few seconds to start.
const PATIENCE: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(500);
/// Timeout for one scheduler, including the time to add a new member to the group.
const ANSWER_WAIT: Duration = Duration::from_secs(15);
/// How long a joining scheduler waits for earlier ones to catch up, and how often it retries.
const TURN_WAIT: Duration = Duration::from_secs(600);
const TURN_PAUSE: Duration = Duration::from_secs(1);

/// Why a host did not join.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// An address is malformed.
    #[error("--scheduler: {0:?} is not HOST:PORT, such as s1:7400")]
    Address(String),
    /// The scheduler's CA does not match the token's fingerprint.
    #[error(
        "{0} does not have the certificate authority that this join token was created for, so the token was not sent. It belongs to \
         another installation; check the address, or create a token on that scheduler"
    )]
    Stranger(String),
    /// TLS refuses the scheduler for another reason, such as the time.
    #[error("the join token was not sent to {0}: {1}")]
    Untimely(String, String),
    /// No scheduler responds.
    #[error(
        "no scheduler responds ({0}): check that trainyard-scheduler is running there, and that this host can reach its port"
    )]
    Silent(String),
    /// The schedulers rejected the request.
    #[error("{0}")]
    Refused(String),
    /// Another scheduler is joining, and only one may join at a time.
    #[error("{0}")]
    NotYet(String),
    /// The new certificate cannot be requested, used or saved.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

/// Requests a certificate for the daemon that `request` describes, and saves it in `tls_dir`. A
/// retry with the same directory does not count as another use of the token.
pub async fn join(
    schedulers: &[String],
    token: &JoinToken,
    tls_dir: &Path,
    request: JoinGroupRequest,
) -> Result<(Identity, JoinGroupResponse), JoinError> {
    join_in_turn(schedulers, token, tls_dir, request, |_| {}).await
}

/// Renews the expired certificate in `tls_dir` of the node `wanted`, or of any node. The node keeps
/// its key and its place. `None`: there is no such certificate, or the schedulers do not accept it,
/// so the host must [`join`] as a new one.
pub async fn return_as_node(
    schedulers: &[String],
    token: &JoinToken,
    tls_dir: &Path,
    wanted: Option<&str>,
) -> Result<Option<(String, JoinGroupResponse)>, JoinError> {
    let Some(expired) = Identity::load_any(tls_dir)
        .ok()
        .filter(Identity::has_expired)
    else {
        return Ok(None);
    };
    check_addresses(schedulers)?;
    let node = match expired.role() {
        Role::Node(node) if wanted.is_none_or(|wanted| wanted == node) => node.clone(),
        _ => return Ok(None),
    };
    let request = JoinGroupRequest {
        token: token.value(),
        certificate_request: expired.request()?,
        expired_certificate: expired.certificate().to_owned(),
        node: node.clone(),
        ..JoinGroupRequest::default()
    };
    let answer = match ask(schedulers, token, &request).await {
        Err(JoinError::Refused(_)) => return Ok(None),
        answer => answer?,
    };
    let renewed = expired.renewed(answer.authority.clone(), answer.certificate.clone())?;
    renewed.save(tls_dir)?;
    Ok(Some((node, answer)))
}

/// Like [`join`], but calls `say` once for each reason to wait.
pub async fn join_in_turn(
    schedulers: &[String],
    token: &JoinToken,
    tls_dir: &Path,
    mut request: JoinGroupRequest,
    mut say: impl FnMut(&str),
) -> Result<(Identity, JoinGroupResponse), JoinError> {
    check_addresses(schedulers)?;
    let key = PendingKey::open(tls_dir)?;
    request.token = token.value();
    request.certificate_request = key.request()?;
    let end = Instant::now() + TURN_WAIT;
    let mut said = String::new();
    let answer = loop {
        match ask(schedulers, token, &request).await {
            Err(JoinError::NotYet(why)) if Instant::now() < end => {
                if said != why {
                    say(&why);
                    said = why;
                }
                sleep(TURN_PAUSE).await;
            }
            asked => break asked?,
        }
    };
    let identity = key.finish(answer.authority.clone(), answer.certificate.clone())?;
    Ok((identity, answer))
}

fn check_addresses(schedulers: &[String]) -> Result<(), JoinError> {
    let wrong = schedulers.iter().find(|it| check_address(it).is_err());
    wrong.map_or(Ok(()), |address| Err(JoinError::Address(address.clone())))
}

/// Asks one scheduler after the other until one gives an answer.
async fn ask(
    schedulers: &[String],
    token: &JoinToken,
    request: &JoinGroupRequest,
) -> Result<JoinGroupResponse, JoinError> {
    let end = Instant::now() + PATIENCE;
    loop {
        let mut silent = String::new();
        for address in schedulers {
            let asked = timeout(ANSWER_WAIT, ask_one(address, token, request));
            match asked.await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(JoinError::Silent(why))) => silent = why,
                Ok(Err(error)) => return Err(error),
                Err(_) => silent = format!("{address}: no response; a firewall may block it"),
            }
        }
        if Instant::now() + PAUSE > end {
            return Err(JoinError::Silent(silent));
        }
        sleep(PAUSE).await;
    }
}

async fn ask_one(
    address: &str,
    token: &JoinToken,
    request: &JoinGroupRequest,
) -> Result<JoinGroupResponse, JoinError> {
    let silent = |why: &(dyn Error + 'static)| {
        let texts: Vec<String> = causes(why).map(ToString::to_string).collect();
        JoinError::Silent(format!("{address}: {}", texts.join(": ")))
    };
    let endpoint = Endpoint::from_shared(format!("https://{address}"));
    let endpoint = endpoint.and_then(|endpoint| tls::introduce(endpoint, token));
    let channel = match endpoint {
        Ok(endpoint) => endpoint.connect().await,
        Err(error) => return Err(silent(&error)),
    };
    let channel = channel.map_err(|error| match tls::explain_time(&error) {
        Some(why) => JoinError::Untimely(address.to_owned(), why),
        None if is_refused_by_tls(&error) => JoinError::Stranger(address.to_owned()),
        None => silent(&error),
    })?;
    let mut client = CertificateServiceClient::new(channel);
    let answer = client.join_group(request.clone()).await;
    answer.map(tonic::Response::into_inner).map_err(|status| {
        if repeatable(&status) {
            silent(&status)
        } else if is_refused_for(&status, MEMBER_JOINING) {
            JoinError::NotYet(status.message().to_owned())
        } else {
            JoinError::Refused(status.message().to_owned())
        }
    })
}

pub(super) fn repeatable(status: &Status) -> bool {
    status.source().is_some()
        || matches!(
            status.code(),
            Code::Unavailable | Code::Aborted | Code::ResourceExhausted
        )
}

/// The content of a new agent's settings file.
#[must_use]
pub fn agent_toml(node: &str, schedulers: &[String], administrators: &[String]) -> String {
    // Administrators can become root on nodes anyway. `admin` is the first administrator of most
    // sites.
    let shared = match administrators {
        [] => list(&["admin".to_owned()]),
        known => list(known),
    };
    let one_host = !schedulers.is_empty() && schedulers.iter().all(|a| is_loopback(a));
    // The settings directory contains a key and is private, but jobs must reach their directories.
    // Several nodes on one host each need their own data directory.
    let data = if one_host { "data" } else { AGENT_DATA };
    let mut text = format!(
        "# Trainyard agent. Paths are relative to this file.\n\
         node = \"{node}\"\nschedulers = {}\ntls_dir = \"tls\"\ndata_dir = \"{data}\"\n\
         # Users who may run jobs under the shared account if they have none on this host. Jobs of other such users are refused.\n\
         shared_account_users = {shared}\n\
         # Images that the agent pulled are removed when no job has used them for this many days. 0 keeps them.\n\
         image_keep_days = 30\n",
        list(schedulers)
    );
    if one_host {
        // All on one host: nothing may be reachable from elsewhere.
        text.push_str("listen = \"127.0.0.1:0\"\naddress = \"127.0.0.1\"\n");
    }
    text
}

/// The start of every file from [`client_toml`].
const CLIENT: &str = "# Trainyard command and clients.";

/// The content of a new client configuration.
#[must_use]
pub fn client_toml(schedulers: &[String]) -> String {
    format!(
        "{CLIENT} Paths are relative to this file.\nservers = {}\ntls_dir = \"tls\"\n",
        list(schedulers)
    )
}

/// Replaces the scheduler addresses in a file from [`client_toml`], and keeps all other lines.
/// `None` if the file has another origin, or its `servers` line was reformatted.
#[must_use]
pub fn with_schedulers(file: &str, schedulers: &[String]) -> Option<String> {
    let is_meant = |line: &str| line.starts_with("servers = [") && line.trim_end().ends_with(']');
    if !file.starts_with(CLIENT) || file.lines().filter(|line| is_meant(line)).count() != 1 {
        return None;
    }
    let lines = file.split_inclusive('\n').map(|line| {
        if is_meant(line) {
            format!("servers = {}\n", list(schedulers))
        } else {
            line.to_owned()
        }
    });
    Some(lines.collect())
}

/// What an administrator must keep to restore a backup whose keys `key_file` decrypts. An empty
/// path: the backup has no keys.
#[must_use]
pub fn what_to_keep(key_file: &str) -> String {
    match key_file {
        "" => "this backup contains no keys or settings, so hosts and users need new certificates after a restore; to include keys and \
            settings, the scheduler needs a secrets.pem"
            .to_owned(),
        _ => format!(
            "to recover from the loss of all schedulers, keep two things on other hosts, separately from each other: a recent backup, \
             and the scheduler's {key_file}, which decrypts the keys in the backup"
        ),
    }
}

/// Formats addresses as a TOML array.
#[must_use]
pub fn list(addresses: &[String]) -> String {
    let quoted: Vec<String> = addresses.iter().map(|a| format!("\"{a}\"")).collect();
    format!("[{}]", quoted.join(", "))
}

fn is_loopback(address: &str) -> bool {
    address.starts_with("127.")
        || address.starts_with("localhost:")
        || address.starts_with("[::1]:")
}

/// Enables and starts a systemd unit. Returns false if that fails or systemd is not running.
#[must_use]
pub fn start_unit(unit: &str) -> bool {
    let systemctl = |verb: &str| {
        let status = Command::new("systemctl").args([verb, unit]).status();
        status.is_ok_and(|status| status.success())
    };
    // Restart, because a running daemon has read the old files.
    Path::new("/run/systemd/system").is_dir() && systemctl("enable") && systemctl("restart")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_addresses_of_generated_files_are_replaced() {
        let all = |names: &[&str]| -> Vec<String> { names.iter().map(|&n| n.to_owned()).collect() };
        let (old, new) = (all(&["s1:7400"]), all(&["s4:7400", "s5:7400"]));
        let file = client_toml(&old);
        assert_eq!(with_schedulers(&file, &new), Some(client_toml(&new)));
        let noted = file.replace("tls_dir", "# mine\r\ntls_dir");
        let changed = with_schedulers(&noted, &new).unwrap();
        assert_eq!(
            changed,
            client_toml(&new).replace("tls_dir", "# mine\r\ntls_dir")
        );
        for other in [
            "servers = [\"s1:7400\"]\ntls_dir = \"tls\"\n".to_owned(),
            file.replace("[\"s1:7400\"]", "[\n  \"s1:7400\",\n]"),
        ] {
            assert_eq!(with_schedulers(&other, &new), None, "{other}");
        }
    }
}
