//! Identifies the user of an API token for all routes on the HTTP port, through
//! [`crate::auth::sign_in`].

use std::pin::Pin;
use std::sync::Arc;

use tonic::Status;
use trainyard_http::{SignIn, caller_address};

use super::body;
use crate::auth;
use crate::context::Context;

/// The API tokens in the state.
#[derive(Debug)]
pub struct Tokens(pub Arc<Context>);

impl SignIn for Tokens {
    fn user<'a>(
        &'a self,
        token: &'a str,
    ) -> Pin<Box<dyn Future<Output = Result<String, Status>> + Send + 'a>> {
        Box::pin(async {
            let user = auth::sign_in(&self.0, token, caller_address()).await;
            user.inspect(|user| body::set_user(user))
        })
    }

    fn visitor<'a>(
        &'a self,
        cookie: &'a str,
    ) -> Pin<Box<dyn Future<Output = Result<String, Status>> + Send + 'a>> {
        Box::pin(async {
            let user = auth::sign_in_to_dashboard(&self.0, cookie, caller_address()).await;
            user.inspect(|user| body::set_user(user))
        })
    }

    fn session(&self, token: &str) -> Option<String> {
        auth::PresentedToken::new(token).start_session(&self.0)
    }

    fn refused(&self, user: &str, action: &str, status: &Status) {
        let from = caller_address();
        self.0.note_refusal((user, ""), from, (action, ""), status);
    }
}
