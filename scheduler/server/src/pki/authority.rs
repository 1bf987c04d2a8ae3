//! The certificate authority (CA) of a running installation, and its replacement. The state lists
//! the trusted CAs, and each scheduler updates its own files to match.
//!
//! The key of a new CA is stored in the state, encrypted with the [secrets](crate::secrets) key, so
//! every scheduler has it regardless of which one leads. Certificates from the new CA are presented
//! with a cross-certificate from the old CA, so peers that do not know about the change yet still
//! trust them.

use std::sync::Arc;
use std::time::Duration;

use tonic::Status;
use trainyard_proto::v1::{
    self as proto, Certificate, RemoveAuthorityRequest, RemoveAuthorityResponse,
    ReplaceAuthorityRequest, Trust,
};
use trainyard_runtime::client::renewal;
use trainyard_runtime::tls::{self, Authority};
use trainyard_shared::text::time;
use trainyard_store::v1::command::Kind;
use trainyard_store::v1::{self as store, KeptAuthority, SecretValues};

use crate::context::Context;
use crate::pki::certificates;
use crate::rpc::status;

/// Between two tries to get this member a certificate of the new authority.
const RETRY: Duration = Duration::from_secs(2);
/// Time that each node has for its renewal, on average.
const PER_NODE_MS: u64 = 5;
/// Days before its end from which on the authority is warned of: all certificates have to change
/// until then.
const WARNED_DAYS: i64 = 180;
/// Names that a sentence lists.
const NAMED: usize = 8;

/// Keeps the files of this member as the state wants them, until the daemon stops.
pub async fn follow(context: Arc<Context>) {
    let mut trust = context.changes.trust.subscribe();
    let mut said = String::new();
    loop {
        trust.mark_unchanged();
        let done = match take_over(&context).await {
            Ok(()) => renew_own(&context).await,
            Err(error) => Err(error),
        };
        let failed = done.is_err();
        if let Err(error) = done
            && said != error
        {
            tracing::warn!(
                "this scheduler cannot switch to the new certificate authority yet: {error}"
            );
            said = error;
        }
        tokio::select! {
            // The sender lives as long as the context.
            _ = trust.changed() => {}
            () = tokio::time::sleep(RETRY), if failed => {}
            () = context.stopping.cancelled() => return,
        }
    }
}

/// Trusts the authorities that count, and has the key of the one that issues.
async fn take_over(context: &Arc<Context>) -> Result<(), String> {
    let context = Arc::clone(context);
    apart(move || adopt(&context)).await
}

/// Writes files apart from the tasks: a slow disk must not hold up heartbeats.
async fn apart(write: impl FnOnce() -> Result<(), String> + Send + 'static) -> Result<(), String> {
    let written = tokio::task::spawn_blocking(write).await;
    written.map_err(|error| error.to_string())?
}

fn adopt(context: &Context) -> Result<(), String> {
    let _writing = certificates::lock_identity_files();
    let kept = context.state().authorities().to_vec();
    let public: Vec<&proto::Authority> = kept.iter().filter_map(|k| k.authority.as_ref()).collect();
    let (Some(newest), Some(issuing)) = (kept.first(), public.first()) else {
        return Ok(());
    };
    let ids: Vec<&str> = public
        .iter()
        .map(|authority| authority.id.as_str())
        .collect();
    context.changes.authorities.send_replace(ids.join(","));
    let dir = &context.config.tls_dir;
    let text = |error: tls::TlsError| error.to_string();
    let bundle: String = public.iter().map(|one| one.certificate.as_str()).collect();
    let own = context.identity.identity();
    let known = Authority::load(dir)
        .ok()
        .filter(|known| known.id() == issuing.id);
    let authority = match known {
        Some(known) => known,
        None => open(context, newest, issuing)?,
    };
    if own.authority() != bundle || own.issuer() != issuing.id {
        // In one step: who joins by a new token knows the new authority alone.
        let trusting = if own.issuer() == issuing.id {
            own.trusting(bundle)
        } else {
            own.request().and_then(|request| {
                let signed = authority.sign_for_hosts(
                    own.role(),
                    &request,
                    &super::certificates::hosts(&context.config),
                )?;
                own.renewed(bundle, signed.certificate)
            })
        };
        let trusting = trusting.map_err(text)?;
        trusting.save(dir).map_err(text)?;
        context.identity.replace(trusting).map_err(text)?;
        tracing::info!(
            trusted = ids.join(", "),
            "the trusted certificate authorities have changed"
        );
    }
    // After `ca.pem`, which must hold what belongs to the key.
    if !Authority::load(dir).is_ok_and(|known| known.id() == issuing.id) {
        authority.save_key(dir).map_err(text)?;
    }
    Ok(())
}

fn open(
    context: &Context,
    kept: &KeptAuthority,
    public: &proto::Authority,
) -> Result<Authority, String> {
    let values = context.secrets.open(&kept.sealed_key);
    let values = values.map_err(|_| {
        "the CA's key is encrypted, and this scheduler's secrets.pem does not decrypt it: copy secrets.pem from another scheduler".to_owned()
    })?;
    let key = values.variables.first().map_or("", String::as_str);
    Authority::parse(&public.certificate, kept.chain.clone(), key)
        .map_err(|error| error.to_string())
}

/// Has the leader issue a certificate for this member, so that the group knows of it.
async fn renew_own(context: &Arc<Context>) -> Result<(), String> {
    let own = context.identity.identity();
    let newest = context.changes.authorities.borrow().clone();
    let newest = newest.split(',').next().unwrap_or_default();
    let name = own.role().to_string();
    let is_known = |known: &Certificate| known.name == name && known.authority == newest;
    if newest.is_empty() || context.state().certificates().any(is_known) {
        return Ok(());
    }
    let members = context.log.status().borrow().members.clone();
    let addresses: Vec<String> = members.into_iter().map(|member| member.address).collect();
    let renewed = tokio::select! {
        renewed = renewal::renew(&own, &addresses) => renewed.map_err(|error| error.to_string())?,
        () = context.stopping.cancelled() => return Ok(()),
    };
    if renewed.issuer() != newest {
        return Err("the leader still issues certificates with the old CA".to_owned());
    }
    let shared = Arc::clone(context);
    let keep = move || {
        let _writing = certificates::lock_identity_files();
        let kept = renewed.save(&shared.config.tls_dir);
        let kept = kept.and_then(|()| shared.identity.replace(renewed));
        kept.map_err(|error| error.to_string())
    };
    apart(keep).await?;
    tracing::info!(
        authority = newest,
        "this scheduler has a certificate from the new certificate authority"
    );
    Ok(())
}

/// Makes another authority, or takes the one that came with the request.
pub async fn replace(
    context: &Arc<Context>,
    request: ReplaceAuthorityRequest,
) -> Result<proto::Authority, Status> {
    let old = certificates::authority(context)?;
    let unusable = |error: tls::TlsError| status::invalid_field("certificate", error.to_string());
    let new = if request.certificate.is_empty() {
        old.successor()
    } else {
        Authority::parse(&request.certificate, request.chain, &request.key)
            .and_then(|new| new.after(&old))
    };
    let new = new.map_err(unusable)?;
    let sealed = context.secrets.seal(&SecretValues {
        variables: vec![new.key()],
        ..SecretValues::default()
    });
    let sealed_key = sealed.ok_or_else(|| {
        let text = "the key of a new certificate authority must be encrypted for the schedulers, and this installation has no encryption key. \
            `trainyard-scheduler issue --member` creates secrets.pem in the CA's directory; copy that file into the tls_dir of every \
            scheduler and restart the schedulers";
        status::precondition("NO_SECRETS_KEY", "authority", text)
    })?;
    let made = public(&new);
    let command = Kind::ReplaceAuthority(store::ReplaceAuthority {
        old: Some(KeptAuthority {
            authority: Some(public(&old)),
            ..KeptAuthority::default()
        }),
        new: Some(KeptAuthority {
            authority: Some(made.clone()),
            chain: new.chain().to_owned(),
            sealed_key,
        }),
    });
    context.propose(command).await?;
    tracing::warn!(
        new = made.id,
        old = old.id(),
        "the certificate authority is being replaced"
    );
    // What is asked for from now on is of the new one.
    take_over(context).await.map_err(status::internal)?;
    Ok(made)
}

/// Stops trusting the old authority, unless that would unintentionally lock out a certificate's
/// holder.
pub async fn remove(
    context: &Context,
    request: RemoveAuthorityRequest,
) -> Result<RemoveAuthorityResponse, Status> {
    let (newest, tokens) = {
        let state = context.state();
        let newest = match state.authorities() {
            [newest, _, ..] => newest.authority.clone(),
            _ => None,
        };
        (newest, state.join_tokens(&context.clock.now()))
    };
    let newest = newest.ok_or_else(|| {
        let text = "there is one authority alone: `trainyard cert authority replace` makes another";
        status::precondition("ONE_AUTHORITY", "authority", text)
    })?;
    let since = newest.creation_time.map_or(0, |time| time.seconds);
    let is_older =
        |token: &proto::JoinToken| token.creation_time.is_none_or(|made| made.seconds < since);
    let tokens = tokens.into_iter().filter(is_older);
    let answer = RemoveAuthorityResponse {
        locked_out: outdated_certificates(context),
        join_tokens: tokens.map(|token| token.name).collect(),
    };
    if request.validate_only {
        return Ok(answer);
    }
    if !answer.locked_out.is_empty() && !request.force {
        let text = format!(
            "{} would be locked out, because their certificates are from the old certificate authority: wait until the certificates \
             are renewed, or force the removal",
            names(&answer.locked_out)
        );
        return Err(status::precondition("LOCKED_OUT", "authority", text));
    }
    let command = Kind::RemoveAuthority(store::RemoveAuthority {
        stays: newest.id.clone(),
    });
    context.propose(command).await?;
    tracing::warn!(
        stays = newest.id,
        "the old certificate authority is no longer trusted"
    );
    Ok(answer)
}

/// Whose newest certificate is not of the newest authority, as far as the group knows. Empty unless
/// the authority is being replaced.
pub fn outdated_certificates(context: &Context) -> Vec<Certificate> {
    let state = context.state();
    let [newest, _, ..] = state.authorities() else {
        return Vec::new();
    };
    let newest = newest
        .authority
        .as_ref()
        .map_or_else(String::new, |authority| authority.id.clone());
    let nodes = state.nodes("", usize::MAX);
    drop(state);
    let mut known = certificates::known(context);
    let nodes = nodes
        .iter()
        .map(|node| node.name.replacen("nodes/", "node/", 1));
    let members = context.log.status().borrow().members.clone();
    let members = members.iter().map(|member| format!("member/{}", member.id));
    for name in nodes.chain(members) {
        // It has not connected during this leader's term.
        known.entry(name.clone()).or_insert_with(|| Certificate {
            name,
            ..Certificate::default()
        });
    }
    let now_s = context.clock.now().seconds;
    let counts = |certificate: &Certificate| {
        let has_ended = certificate
            .expire_time
            .is_some_and(|end| end.seconds <= now_s);
        let issued_s = certificate.issue_time.map_or(0, |time| time.seconds);
        let is_revoked = certificate
            .revoke_time
            .is_some_and(|time| issued_s <= time.seconds);
        !has_ended && !is_revoked && !certificate.name.starts_with("serial/")
    };
    let known = known.into_values().filter(counts);
    known
        .filter(|certificate| certificate.authority != newest)
        .collect()
}

/// The authorities that count, the one that issues first.
pub fn list(context: &Context) -> Result<Vec<proto::Authority>, Status> {
    let kept = context.state().authorities().to_vec();
    if !kept.is_empty() {
        return Ok(kept.into_iter().filter_map(|kept| kept.authority).collect());
    }
    let own = context.identity.identity();
    let trusted =
        tls::trusted(own.authority()).map_err(|error| status::internal(error.to_string()))?;
    let public = |one: tls::Trusted| authority(one.id, one.certificate, one.end_s);
    Ok(trusted.into_iter().map(public).collect())
}

/// What agents have to know of certificates and schedulers.
pub fn trust(context: &Context) -> Trust {
    let state = context.state();
    let kept = state
        .authorities()
        .iter()
        .filter_map(|kept| kept.authority.as_ref());
    let mut trust = Trust {
        revoked: state.revoked_certificates().cloned().collect(),
        schedulers: context.addresses(),
        ..Trust::default()
    };
    for authority in kept {
        if trust.authority.is_empty() {
            trust.authority.clone_from(&authority.id);
        }
        trust.authorities.push_str(&authority.certificate);
    }
    let nodes = u64::try_from(state.node_count()).unwrap_or_default();
    trust.renewal_window_ms = nodes.saturating_mul(PER_NODE_MS);
    trust
}

/// What an administrator should know of it. The leader alone says it.
pub fn warning(context: &Context) -> Option<String> {
    context.leadership.borrow().as_ref()?;
    let all = list(context).ok()?;
    let (newest, old) = (all.first()?, all.get(1));
    if old.is_some() {
        let since = newest
            .creation_time
            .as_ref()
            .map_or_else(String::new, time::readable);
        let behind = outdated_certificates(context);
        return Some(if behind.is_empty() {
            format!(
                "the certificate authority was replaced at {since}, and all known certificates have been renewed: run `trainyard cert \
                 authority remove` to stop trusting the old CA"
            )
        } else {
            format!(
                "the replacement of the certificate authority started at {since}: {} {} a certificate from the old CA",
                names(&behind),
                if behind.len() == 1 {
                    "still has"
                } else {
                    "still have"
                }
            )
        });
    }
    let end = newest.expire_time?;
    let days = (end.seconds - context.clock.now().seconds).div_euclid(86_400);
    (days < WARNED_DAYS).then(|| {
        format!(
            "the certificate authority expires on {}, and all certificates expire with it: run `trainyard cert authority replace` to create a new CA",
            time::readable(&end)
        )
    })
}

/// `node/a, client/b and 3 more`.
fn names(certificates: &[Certificate]) -> String {
    let named = certificates.iter().take(NAMED).map(|one| one.name.as_str());
    let named = named.collect::<Vec<_>>().join(", ");
    match certificates.len().saturating_sub(NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}

fn public(one: &Authority) -> proto::Authority {
    authority(
        one.id().to_owned(),
        one.certificate().to_owned(),
        one.end_s(),
    )
}

fn authority(id: String, certificate: String, end_s: i64) -> proto::Authority {
    proto::Authority {
        id,
        certificate,
        creation_time: None,
        expire_time: Some(time::from_seconds(end_s)),
    }
}
