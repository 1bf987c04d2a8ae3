//! `trainyard cert`: list, revoke, renew, and the authority. The command also renews its own certificate by itself, after it has done what it was asked for.

mod authority;

use std::path::Path;
use std::time::Duration;

use clap::{Args, Subcommand};
use prost_types::Timestamp;
use trainyard_proto::v1::{
    Certificate, ListAuthoritiesRequest, ListCertificatesRequest, RevokeCertificateRequest,
};
use trainyard_shared::client::renewal;
use trainyard_shared::daemon::atomic_file;
use trainyard_shared::tls::{Identity, trusted};

use crate::output::console::{confirm, note};
use crate::context::Context;
use crate::error::Error;
use crate::args::YesArg;
use crate::output::table::Table;
use crate::output::text::{last_segment, now, time};

/// Longest that a command waits for its new certificate. The next one tries again.
const PATIENCE: Duration = Duration::from_secs(5);
/// From then on people are told that it cannot be renewed.
const TOLD_BEFORE_S: i64 = 14 * 86_400;

/// See the head of this file.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the newest certificate of everybody who got one from a scheduler or is connected
    List,
    /// Refuse certificates from now on, on open connections too
    Revoke(RevokeArgs),
    /// Get another certificate for this client, though its time has not come
    Renew,
    /// The authority that issues all certificates, and its replacement
    #[command(subcommand)]
    Authority(authority::Command),
}

#[derive(Debug, Args)]
#[command(
    after_help = "To get a new certificate, join again with a new token: `trainyard node token create`, `trainyard member token create`."
)]
pub(crate) struct RevokeArgs {
    /// Whose, as `cert list` names them: node/gpu01, client/alice; or one alone by its number: serial/1a2b
    #[arg(value_name = "NAME")]
    name: String,
    #[command(flatten)]
    yes: YesArg,
}

/// Does what the command says.
pub(crate) async fn run(context: &Context, command: Command) -> Result<u8, Error> {
    let api = context.api()?;
    match command {
        Command::Authority(command) => return authority::run(context, command).await,
        Command::List => {
            let answer = api.list_certificates(ListCertificatesRequest {}).await?;
            let known = api.list_authorities(ListAuthoritiesRequest {}).await;
            // An older scheduler has one and does not know the question.
            let known = known.map(|known| known.authorities).unwrap_or_default();
            let newest = known.first().filter(|_| known.len() > 1);
            let newest = newest.map(|newest| newest.id.as_str());
            let now = now();
            context
                .output()
                .list(&answer.certificates, |all| table(all, &now, newest))?;
        }
        Command::Revoke(args) => {
            let name = args.name;
            let question = format!("Refuse {name} from now on, and close its connections?");
            if !confirm(args.yes.yes, &question)? {
                return Err(Error::failure(format!("{name} was left as it is")));
            }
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
                    "it joined with {token}, which has not expired; if that token has uses left, delete it: trainyard {noun} token delete -n {}",
                    last_segment(token)
                ));
            }
        }
        Command::Renew => {
            let Some((dir, servers)) = context.certificate() else {
                let text = "this client shows an API token and has no certificate: `trainyard token create` makes another token";
                return Err(Error::failure(text));
            };
            let failure = |error: &dyn std::fmt::Display| Error::failure(error.to_string());
            let old = Identity::load(dir).map_err(|error| failure(&error))?;
            let new = renewal::renew(&old, servers).await;
            let new = new.map_err(|error| failure(&error))?;
            new.save(dir).map_err(|error| failure(&error))?;
            note(&format!(
                "{} has a certificate until {}",
                new.role(),
                new.expires()
            ));
        }
    }
    Ok(0)
}

/// Renews the certificate that was shown when less than a third of its life is left, or when the schedulers have said that other authorities
/// count than this client knows. Who has an API token needs only these.
pub(crate) async fn renew_in_time(context: &Context) {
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
    let renewed = match tokio::time::timeout(PATIENCE, renewal::renew(&old, servers)).await {
        Ok(Ok(new)) => new.save(dir).map_err(|error| error.to_string()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("the schedulers did not answer in time".to_owned()),
    };
    if let Err(error) = renewed
        && old.expires().as_second() - now_s < TOLD_BEFORE_S
    {
        let end = old.expires();
        note(&format!(
            "the certificate of this client ends at {end} and could not be renewed: {error}"
        ));
    }
}

/// Whether a `ca.pem` has these authorities and no other.
fn knows(authorities: &str, ids: &[String]) -> bool {
    let known = trusted(authorities).unwrap_or_default();
    known.iter().map(|one| &one.id).eq(ids)
}

/// Puts the authorities that count into the `ca.pem` of a client with an API token.
async fn trust(context: &Context, ids: &[String], dir: &Path) {
    let file = dir.join("ca.pem");
    if std::fs::read_to_string(&file).is_ok_and(|text| knows(&text, ids)) {
        return;
    }
    let Ok(api) = context.api() else { return };
    let asked = tokio::time::timeout(PATIENCE, api.list_authorities(ListAuthoritiesRequest {}));
    // The next command tries again.
    let Ok(Ok(answer)) = asked.await else { return };
    let text: String = answer
        .authorities
        .iter()
        .map(|one| one.certificate.as_str())
        .collect();
    if let Err(error) = atomic_file::replace_durably(&file, text.as_bytes(), 0o644) {
        note(&format!(
            "the schedulers get certificates of another authority, and {} cannot be written: {error}; without it this client will not reach \
             them",
            file.display()
        ));
    }
}

/// `newest`: the authority that takes the place of another one now.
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
        let state = match is_behind && revoked.is_none() && !ended {
            true => format!("{state}, of the old authority"),
            false => state,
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
            replaced.contains("node/b  valid, of the old authority"),
            "{replaced}"
        );
    }
}
