//! Brings the join tokens that `init` printed into the log, once the group runs.
//!
//! `init` leaves them beside the certificates, by their hashes. The file goes when they are in the log, so that one that was taken back
//! stays away.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use trainyard_core::RefusalKind;
use trainyard_proto::store::v1::{CreateJoinToken, command::Kind};

use super::retry::{After, after};
use crate::context::Context;

/// Name of the file: messages of the log, each behind its length.
pub const FIRST_TOKENS: &str = "join-tokens";
/// Pause while the group does not know such commands yet.
const PAUSE: Duration = Duration::from_millis(100);

/// Runs until the file is gone.
pub(super) async fn run(context: Arc<Context>) {
    let path = context.config.tls_dir.join(FIRST_TOKENS);
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return,
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "the first join tokens cannot be read; make others: trainyard node token create");
            return;
        }
    };
    let mut rest = bytes.as_slice();
    while let Ok(first) = CreateJoinToken::decode_length_delimited(&mut rest) {
        loop {
            match context.decide(Kind::CreateJoinToken(first.clone())).await {
                Ok(Err(refusal)) if refusal.kind == RefusalKind::FeatureLevel => {}
                // Known: this member led before and could not remove the file.
                Ok(_) => break,
                Err(error) => match after("first join tokens", &error) {
                    After::Retry => {}
                    After::End => return,
                },
            }
            tokio::time::sleep(PAUSE).await;
        }
        if rest.is_empty() {
            break;
        }
    }
    if let Err(error) = std::fs::remove_file(&path) {
        tracing::warn!(path = %path.display(), %error, "remove this file: its join tokens are known by now");
    }
}
