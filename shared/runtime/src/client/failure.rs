//! Classifies failed requests: whether they can be retried, whether they may have been applied, and
//! what to tell the user.

use std::collections::HashMap;
use std::error::Error;
use std::time::Duration;

use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::causes::{chain, is_refused_by_tls};
use crate::rpc::overload;
use crate::rpc::overload::is_refused_for;
use trainyard_shared::rpc::reason;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The connection could not be made or broke.
    Broken,
    /// One side rejected the other's certificate. A retry helps only on another scheduler.
    Certificate,
    /// The scheduler answered that it cannot serve just now.
    Unavailable,
    /// The scheduler is overloaded and asks for a retry after this delay. Nothing was applied.
    Busy(Duration),
    /// The scheduler is connected and does not answer.
    Silent,
    /// The scheduler calls the credential expired. Its clock may be wrong, or that of the scheduler
    /// that issued the credential.
    Expired,
    /// A final error from the scheduler, which is not retried.
    Answer,
}

/// A failed attempt.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) kind: Kind,
    pub(super) status: Status,
    /// The message for users, including the scheduler's address.
    pub(super) text: String,
}

impl Failure {
    /// A call to this address that ended with `status`.
    pub(super) fn of_call(address: &str, status: Status) -> Self {
        let kind = kind_of(&status);
        let cause = match (kind, status.source()) {
            (Kind::Broken | Kind::Certificate, Some(source)) => chain(source),
            _ => status.message().to_owned(),
        };
        Self {
            kind,
            text: format!("{address}: {cause}"),
            status,
        }
    }

    /// A connection that could not be made.
    pub(super) fn of_connect(address: &str, error: &(dyn Error + Send + Sync + 'static)) -> Self {
        let kind = if is_refused_by_tls(error) {
            Kind::Certificate
        } else {
            Kind::Broken
        };
        Self::local(kind, format!("{address}: {}", chain(error)))
    }

    /// Every scheduler failed.
    pub(super) fn all(failures: Vec<Failure>) -> Self {
        let certificate =
            !failures.is_empty() && failures.iter().all(|f| f.kind == Kind::Certificate);
        let texts: Vec<String> = failures.into_iter().map(|failure| failure.text).collect();
        let kind = if certificate {
            Kind::Certificate
        } else {
            Kind::Broken
        };
        Self::local(kind, texts.join("; "))
    }

    /// The call's deadline passed without a response.
    pub(super) fn silent(address: &str) -> Self {
        Self::local(
            Kind::Silent,
            format!("{address}: connected, but no response"),
        )
    }

    /// The timeout for one scheduler passed. Another scheduler may respond.
    pub(super) fn slow(address: &str) -> Self {
        Self {
            kind: Kind::Broken,
            ..Self::silent(address)
        }
    }

    /// The deadline passed before any connection was made.
    pub(super) fn no_connection() -> Self {
        Self::local(Kind::Broken, "no connection".to_owned())
    }

    /// Adds the text of an earlier failure.
    pub(super) fn after(mut self, earlier: Option<String>) -> Self {
        if let Some(earlier) = earlier {
            self.text = format!("{}; before that: {earlier}", self.text);
        }
        self
    }

    fn local(kind: Kind, text: String) -> Self {
        Self {
            kind,
            status: Status::unavailable(text.clone()),
            text,
        }
    }

    /// Whether a retry may give another result.
    pub(super) fn may_repeat(&self) -> bool {
        self.kind != Kind::Answer
    }

    /// Whether the call may have been applied although it failed.
    pub(super) fn may_be_done(&self) -> bool {
        self.may_repeat()
            && !matches!(self.kind, Kind::Busy(_) | Kind::Expired)
            && !is_refused_for(&self.status, reason::NOT_LEADER)
    }

    /// The error for a change whose outcome is unknown.
    pub(super) fn uncertain(self) -> Status {
        let text = format!(
            "it is not known whether the change was applied: {}; check the resource, and repeat the change if necessary",
            self.text
        );
        let mut details = ErrorDetails::new();
        details.set_error_info(reason::LEADERSHIP_LOST, reason::DOMAIN, HashMap::new());
        Status::with_error_details(Code::Aborted, text, details)
    }

    /// Whether the scheduler is overloaded. Another scheduler would forward the call to the same
    /// leader.
    pub(super) fn is_busy(&self) -> bool {
        matches!(self.kind, Kind::Busy(_))
    }

    /// Whether the scheduler answers, but a node that it asked does not.
    pub(super) fn is_of_node(&self) -> bool {
        is_refused_for(&self.status, reason::NODE_UNREACHABLE)
    }

    /// Whether the connection must be dropped.
    pub(super) fn is_broken(&self) -> bool {
        matches!(self.kind, Kind::Broken | Kind::Certificate | Kind::Silent)
    }
}

fn kind_of(status: &Status) -> Kind {
    // Only statuses that tonic builds from connection errors have a source. They are not the
    // scheduler's response, whatever their code: a connection closed for exceeding a limit gives
    // RESOURCE_EXHAUSTED.
    match status.source() {
        Some(source) if is_refused_by_tls(source) => return Kind::Certificate,
        Some(_) => return Kind::Broken,
        None => {}
    }
    match status.code() {
        Code::Unavailable => Kind::Unavailable,
        Code::Aborted if is_refused_for(status, reason::LEADERSHIP_LOST) => Kind::Unavailable,
        Code::ResourceExhausted => overload::delay(status).map_or(Kind::Answer, Kind::Busy),
        Code::Unauthenticated if is_expired(status) => Kind::Expired,
        _ => Kind::Answer,
    }
}

fn is_expired(status: &Status) -> bool {
    let info = status.get_details_error_info();
    info.is_some_and(|info| info.metadata.contains_key(reason::EXPIRED_KEY))
}
