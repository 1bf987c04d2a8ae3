//! `trainyard cert`: list, revoke, renew, authority. Also renews this client's certificate
//! automatically after a command has finished.

mod authority;

use std::path::Path;
use std::time::Duration;

use clap::{Args, Subcommand};
use prost_types::Timestamp;
use trainyard_proto::v1::{
    Certificate, ListAuthoritiesRequest, ListCertificatesRequest, RevokeCertificateRequest,
};
use trainyard_runtime::client::renewal;
use trainyard_runtime::daemon::atomic_file;
use trainyard_runtime::tls::{Identity, trusted};

use crate::args::YesArg;
use crate::context::Context;
use crate::error::Error;
use crate::output::console::{confirm, note};
use crate::output::table::Table;
use crate::output::text::{last_segment, now, time};

/// Longest that a command waits for its new certificate. The next one tries again.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);
/// A failed renewal causes a warning once the certificate expires within this time.
const WARN_BEFORE_S: i64 = 14 * 86_400;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the newest certificate of every scheduler, node and client that got one from a
    /// scheduler or is connected, and when it expires
    List,
    /// Revoke certificates and close the connections that use them
    Revoke(RevokeArgs),
    /// Renew this client's certificate now, before automatic renewal is due
    Renew,
    /// List or replace the certificate authority (CA) that issues all certificates
    #[command(subcommand)]
    Authority(authority::Command),
}

#[derive(Debug, Args)]
#[command(
    after_help = "To get a new certificate, join again with a new token from `trainyard node token create` or `trainyard member token create`."
)]
pub(crate) struct RevokeArgs {
    /// Owner of the certificates, as shown by `cert list` (node/gpu01, client/alice), or one
    /// certificate by serial number (serial/1a2b)
    #[arg(value_name = "NAME")]
    name: String,
    #[command(flatten)]
    yes: YesArg,
}

pub(crate) async fn run(context: &Context, command: Command) -> Result<u8, Error> {
    let api = context.api()?;
    match command {
        Command::Authority(command) => return authority::run(context, command).await,
        Command::List => {
            let answer = api.list_certificates(ListCertificatesRequest {}).await?;
            let known = api.list_authorities(ListAuthoritiesRequest {}).await?;
            let known = known.authorities;
            let newest = known.first().filter(|_| known.len() > 1);
            let newest = newest.map(|newest| newest.id.as_str());
            let now = now();
            context
                .output()
                .list(&answer.certificates, |all| table(all, &now, newest))?;
        }
        Command::Revoke(args) => {
            let name = args.name;
            let question = format!("Revoke {name} and close its connections?");
            let refusal = format!("{name} was not changed");
            confirm(args.yes.yes, &question, &refusal)?;
            let request = RevokeCertificateRequest { name };
            let revoked = api.revoke_certificate(request).await?;
            context.output().done("revoked", &revoked)?;
            for token in &revoked.join_tokens {
                let noun = if revoked.name.starts_with("member/") {
                    "member"
                } else {
                    "node"
                };
                note(&format!(
                    "the host joined with {token}, which has not expired. If that token has uses left, delete it: trainyard {noun} token delete -n {}",
                    last_segment(token)
                ));
            }
        }
        Command::Renew => {
            let Some((dir, servers)) = context.certificate() else {
                let text = "this client uses an API token and has no certificate to renew; to get a new token, run `trainyard token create`";
                return Err(Error::failure(text));
            };
            let old = Identity::load(dir).map_err(Error::failure)?;
            let new = renewal::renew(&old, servers).await;
            let new = new.map_err(Error::failure)?;
            new.save(dir).map_err(Error::failure)?;
            note(&format!(
                "renewed the certificate of {}; it expires at {}",
                new.role(),
                new.expires()
            ));
            let (name, end) = (new.role().to_string(), new.expires().to_string());
            let renewed = serde_json::json!({"name": name, "expireTime": end});
            context.output().only_value(&renewed)?;
        }
    }
    Ok(0)
}

/// Renews the client certificate once it is a week old, or if the schedulers report
/// different CAs. With an API token, only the CAs are updated.
pub(crate) async fn renew_if_due(context: &Context) {
    let heard = context
        .client()
        .map(|(client, dir)| (client.authorities(), dir));
    let heard = heard.filter(|(ids, _)| !ids.is_empty());
    let Some((dir, servers)) = context.certificate() else {
        if let Some((ids, dir)) = heard {
            trust(context, &ids, dir).await;
        }
        return;
    };
    let now_s = crate::api::clock::local().seconds;
    let is_due = |old: &Identity| {
        let is_outdated = heard.as_ref().is_some_and(|(ids, _)| {
            ids.first().is_none_or(|newest| newest != old.issuer()) || !knows(old.authority(), ids)
        });
        is_outdated || old.is_due(now_s)
    };
    let Some(old) = Identity::load(dir).ok().filter(is_due) else {
        return;
    };
    let renewed = match tokio::time::timeout(RENEWAL_TIMEOUT, renewal::renew(&old, servers)).await {
        Ok(Ok(new)) => new.save(dir).map_err(|error| error.to_string()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("the request to the schedulers timed out".to_owned()),
    };
    if let Err(error) = renewed
        && old.expires().as_second() - now_s < WARN_BEFORE_S
    {
        let end = crate::output::text::time_of_seconds(old.expires().as_second());
        note(&format!(
            "this client's certificate expires at {end} and could not be renewed: {error}"
        ));
    }
}

/// Whether a `ca.pem` has these authorities and no other.
fn knows(authorities: &str, ids: &[String]) -> bool {
    let known = trusted(authorities).unwrap_or_default();
    known.iter().map(|one| &one.id).eq(ids)
}

/// Writes the current CAs to the `ca.pem` of a client with an API token.
async fn trust(context: &Context, ids: &[String], dir: &Path) {
    let file = dir.join("ca.pem");
    if crate::input::read_text(&file).is_ok_and(|text| knows(&text, ids)) {
        return;
    }
    let Ok(api) = context.api() else { return };
    let asked = tokio::time::timeout(
        RENEWAL_TIMEOUT,
        api.list_authorities(ListAuthoritiesRequest {}),
    );
    // The next command tries again.
    let Ok(Ok(answer)) = asked.await else { return };
    let text: String = answer
        .authorities
        .iter()
        .map(|one| one.certificate.as_str())
        .collect();
    if let Err(error) = atomic_file::replace_durably(&file, text.as_bytes(), 0o644) {
        note(&format!(
            "the schedulers are switching to a new CA, but {} cannot be written: {error}. Until that file is updated, this client will \
             not be able to connect to them",
            file.display()
        ));
    }
}

/// `newest` is the new CA during a rotation.
fn table(certificates: &[Certificate], now: &Timestamp, newest: Option<&str>) -> String {
    let mut table = Table::new(&["NAME", "STATE", "EXPIRES", "SERIAL"]);
    for certificate in certificates {
        let ended = certificate
            .expire_time
            .is_some_and(|end| end.seconds <= now.seconds);
        let issued_s = certificate.issue_time.map_or(0, |issued| issued.seconds);
        let revoked = certificate
            .revoke_time
            .filter(|time| issued_s <= time.seconds);
        let state = match revoked {
            Some(at) => format!("revoked {}", time(Some(&at))),
            None if ended => "expired".to_owned(),
            None if certificate.connected => "connected".to_owned(),
            None => "valid".to_owned(),
        };
        let is_behind = newest.is_some_and(|newest| newest != certificate.authority);
        let state = if is_behind && revoked.is_none() && !ended {
            format!("{state}, from the old CA")
        } else {
            state
        };
        table.row([
            certificate.name.clone(),
            state,
            time(certificate.expire_time.as_ref()),
            certificate.serial.clone(),
        ]);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_that_is_newer_than_the_revocation_is_valid() {
        let at = |seconds| Some(Timestamp { seconds, nanos: 0 });
        let certificate = |name: &str, issued, end| Certificate {
            name: name.into(),
            serial: "1f".into(),
            issue_time: at(issued),
            expire_time: at(end),
            revoke_time: at(60),
            ..Certificate::default()
        };
        let all = [
            certificate("node/a", 60, 120),
            certificate("node/b", 61, 120),
        ];
        assert_eq!(
            table(&all, &Timestamp::default(), None),
            "NAME    STATE                         EXPIRES               SERIAL\n\
             node/a  revoked 1970-01-01T00:01:00Z  1970-01-01T00:02:00Z  1f\n\
             node/b  valid                         1970-01-01T00:02:00Z  1f\n"
        );
        let replaced = table(&all, &Timestamp::default(), Some("new"));
        assert!(
            replaced.contains("node/b  valid, from the old CA"),
            "{replaced}"
        );
    }
}
