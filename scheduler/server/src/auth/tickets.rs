//! Encodes and checks the credentials that agents hand to the users of login nodes and to jobs.
//!
//! A value is `tyv_` and a [`Ticket`] that is encrypted with the secrets key, so every scheduler
//! can check it and nothing is stored. Only the gRPC port accepts it. A value must never appear in
//! the log, the state or an error.

use std::net::IpAddr;

use prost::Message as _;
use tonic::Status;
use trainyard_core::access::Credential;
use trainyard_store::v1::Ticket;

use crate::context::Context;
use crate::peers;
use crate::rpc::status;

const PREFIX: &str = "tyv_";
/// Keeps a ticket apart from everything else that the key encrypts.
const PURPOSE: &str = "ticket";

/// Whether a bearer value is meant as a ticket.
pub fn is_ticket(value: &str) -> bool {
    value.starts_with(PREFIX)
}

/// The name of a ticket in the audit trail. Empty for one that could not be read.
pub fn credential(ticket: &Ticket) -> String {
    match (ticket.job.as_str(), ticket.host.as_str()) {
        ("", "") => String::new(),
        ("", host) => Credential::Host(host).to_string(),
        (job, _) => Credential::Job(job).to_string(),
    }
}

/// The value of a ticket.
///
/// # Errors
/// This scheduler has no secrets key.
pub fn seal(context: &Context, ticket: &Ticket) -> Result<String, Status> {
    let sealed = context.secrets.seal_for(PURPOSE, ticket.encode_to_vec());
    let sealed = sealed.ok_or_else(|| {
        let text = "this installation has no key for credentials; an administrator must copy secrets.pem into the tls_dir of every scheduler";
        status::precondition("NO_SECRETS_KEY", "secrets", text)
    })?;
    Ok(format!("{PREFIX}{}", hex::encode(&sealed)))
}

/// The ticket in a value, if a scheduler of this installation issued it.
pub fn open(context: &Context, value: &str) -> Option<Ticket> {
    let sealed = hex::decode(value.strip_prefix(PREFIX)?).ok()?;
    let bytes = context.secrets.open_for(PURPOSE, &sealed).ok()?;
    Ticket::decode(bytes.as_slice()).ok()
}

/// Checks the ticket of a new request. `from`: where the request comes from.
///
/// # Errors
/// UNAUTHENTICATED with the reason.
pub async fn sign_in(
    context: &Context,
    value: &str,
    from: Option<IpAddr>,
) -> Result<Ticket, Status> {
    let refused = |ticket: &Ticket, status: Status| {
        let what = ("SignIn", ticket.job.as_str());
        context.note_refusal((&ticket.user, &credential(ticket)), from, what, &status);
        status
    };
    let Some(ticket) = open(context, value) else {
        let why = "this credential is damaged, or belongs to another site; start the command again";
        return Err(refused(&Ticket::default(), status::unauthenticated(why)));
    };
    let is_behind = context.state().index() < ticket.revision;
    if is_behind {
        peers::catch_up(context).await?;
    }
    let now = context.clock.now();
    let checked = context.state().check_ticket(&ticket, Some(&now));
    let Err(refusal) = checked else {
        return Ok(ticket);
    };
    let is_only_late = context.state().check_ticket(&ticket, None).is_ok();
    let status = if is_only_late {
        status::expired(refusal.message)
    } else {
        status::unauthenticated(refusal.message)
    };
    Err(refused(&ticket, status))
}
