//! Writes the join tokens that `init` printed to the log, once the installation is running.
//!
//! `init` stores their hashes next to the certificates. The file is deleted when the tokens are in
//! the log, so a token that is deleted later does not return.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use prost::Message as _;
use trainyard_store::v1::{CreateJoinToken, command::Kind};

use super::retry::{NextStep, after};
use crate::context::Context;
use crate::pki::FIRST_TOKENS;

/// Pause after the log was overloaded.
const PAUSE: Duration = Duration::from_millis(100);

/// Runs until the file is gone.
pub(super) async fn run(context: Arc<Context>) {
    let path = context.config.tls_dir.join(FIRST_TOKENS);
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return,
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "the initial join tokens cannot be read; create new ones with `trainyard node token create`");
            return;
        }
    };
    let mut rest = bytes.as_slice();
    while let Ok(first) = CreateJoinToken::decode_length_delimited(&mut rest) {
        loop {
            match context.decide(Kind::CreateJoinToken(first.clone())).await {
                // Known: this member led before and could not remove the file.
                Ok(_) => break,
                Err(error) if after("first join tokens", &error) == NextStep::End => return,
                Err(_) => {}
            }
            tokio::time::sleep(PAUSE).await;
        }
        if rest.is_empty() {
            break;
        }
    }
    if let Err(error) = std::fs::remove_file(&path) {
        tracing::warn!(path = %path.display(), %error, "remove this file: its join tokens are already in the log");
    }
}
