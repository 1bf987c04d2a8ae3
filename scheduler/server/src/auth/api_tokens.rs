//! Creates and checks API tokens.
//!
//! A token has the form `ty_ID_SECRET`. The state stores the ID and a hash of the whole value. The
//! 160 random bits cannot be guessed, so a fast hash is sufficient. A token's value must never
//! appear in the log, the state or an error.

use std::net::IpAddr;

use http::HeaderMap;
use http::header::AUTHORIZATION;
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom as _, SystemRandom};
use tonic::Status;
use trainyard_core::State;
use trainyard_core::access::{Credential, TokenRefusal};
use trainyard_proto::v1::Token;
use trainyard_runtime::client::TOKEN_EXPIRY;
use trainyard_store::v1::EndSession;

use super::sessions::{self, Session};
use super::token_lifetime;
use crate::context::Context;
use crate::peers;
use crate::rpc::status;

/// The prefix of every token, by which people and secret scanners recognise one.
const PREFIX: &str = "ty_";
/// Letters of an id: 60 bits.
const ID_LEN: usize = 12;
/// Letters of a secret: 160 bits.
const SECRET_LEN: usize = 32;
/// Five bits each. None can be taken for another, and none separates.
const LETTERS: &[u8; 32] = b"abcdefghijkmnpqrstuvwxyz23456789";

/// A new value of a token.
#[derive(Debug)]
pub struct NewToken {
    /// Last segment of its name.
    pub id: String,
    /// For its holder alone.
    pub value: String,
    /// For the state.
    pub hash: Vec<u8>,
}

impl NewToken {
    /// Creates a token for a user. A repeated request ID gives the same token a new value, so that
    /// a retry after a lost response leaves no orphaned token.
    pub fn make(user: &str, request_id: &str) -> Result<Self, Status> {
        let mut random = [0; ID_LEN + SECRET_LEN];
        SystemRandom::new()
            .fill(&mut random)
            .map_err(|_| status::internal("the operating system returned no random bytes"))?;
        let (id, secret) = random.split_at(ID_LEN);
        let id = match request_id {
            "" => letters(id),
            _ => {
                let asked = digest(&SHA256, format!("{user}\n{request_id}").as_bytes());
                letters(asked.as_ref().get(..ID_LEN).unwrap_or(id))
            }
        };
        let value = format!("{PREFIX}{id}_{}", letters(secret));
        let hash = hash(&value);
        Ok(Self { id, value, hash })
    }
}

fn letters(bytes: &[u8]) -> String {
    let letter = |byte: &u8| char::from(LETTERS[usize::from(byte % 32)]);
    bytes.iter().map(letter).collect()
}

fn hash(value: &str) -> Vec<u8> {
    digest(&SHA256, value.as_bytes()).as_ref().to_vec()
}

/// The id in a value, if it looks like one.
fn id_of(value: &str) -> Option<&str> {
    let (id, secret) = value.strip_prefix(PREFIX)?.split_once('_')?;
    let is_plain = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric());
    let is_one = id.len() == ID_LEN && secret.len() == SECRET_LEN;
    (is_one && is_plain(id) && is_plain(secret)).then_some(id)
}

/// The API token or dashboard session behind a request, without its value.
#[derive(Debug)]
pub struct PresentedToken {
    id: String,
    proof: Proof,
}

#[derive(Debug)]
enum Proof {
    /// The hash of a token's value.
    Hash(Vec<u8>),
    Session(Session),
}

impl PresentedToken {
    /// Keeps what is needed to check this value again.
    pub fn new(value: &str) -> Self {
        match Session::parse(value) {
            Some(session) => Self {
                id: session.token_id.clone(),
                proof: Proof::Session(session),
            },
            None => Self {
                id: id_of(value).unwrap_or_default().to_owned(),
                proof: Proof::Hash(hash(value)),
            },
        }
    }

    /// Its name in the audit trail.
    pub fn credential(&self) -> Credential<'_> {
        match self.proof {
            Proof::Hash(_) => Credential::Token(&self.id),
            Proof::Session(_) => Credential::Session(&self.id),
        }
    }

    /// UNAUTHENTICATED if it does not work any more.
    pub fn check(&self, context: &Context) -> Result<(), Status> {
        let found = self.token(context, &context.state()).map(drop);
        found.map_err(|why| status::unauthenticated(why.to_string()))
    }

    /// Adds a warning to the headers of a response if the token expires soon.
    pub fn warn(&self, context: &Context, headers: &mut HeaderMap) {
        let (now, state) = (context.clock.now(), context.state());
        let hash = self.hash(context, &state);
        let token = hash.and_then(|hash| state.token(&self.id, hash));
        let end = token.and_then(|it| token_lifetime::warning(&context.config.login, it, now));
        if let Some(end) = end {
            headers.insert(TOKEN_EXPIRY, end.seconds.into());
        }
    }

    /// The value of a new dashboard session. `None`: this is a session itself, or there is no key.
    pub fn start_session(&self, context: &Context) -> Option<String> {
        let Proof::Hash(hash) = &self.proof else {
            return None;
        };
        let (keys, now_ns) = (sessions::keys(context), sessions::now_ns(context));
        Some(sessions::start(keys.first()?, &self.id, hash, now_ns))
    }

    /// Whether it has the form of a dashboard session.
    pub fn is_session(&self) -> bool {
        matches!(self.proof, Proof::Session(_))
    }

    /// The command that ends this session. `None`: it is no session, or has ended already.
    pub fn ending(&self, context: &Context) -> Option<EndSession> {
        let Proof::Session(session) = &self.proof else {
            return None;
        };
        let state = context.state();
        let token = state.token(&self.id, self.hash(context, &state)?)?;
        Some(EndSession {
            token: token.name.clone(),
            expiry_nanos: session.end_ns,
        })
    }

    /// The hash of the token's value. A valid session stands for it.
    fn hash<'a>(&'a self, context: &Context, state: &'a State) -> Option<&'a [u8]> {
        match &self.proof {
            Proof::Hash(hash) => Some(hash),
            Proof::Session(session) => state.token_hash(&self.id).filter(|hash| {
                session.is_valid(&sessions::keys(context), hash, sessions::now_ns(context))
                    && !state.has_ended_session(&self.id, session.end_ns)
            }),
        }
    }

    /// The token, unless it has expired, has outlived `max_token_lifetime` or has lost its source.
    fn token<'a>(&self, context: &Context, state: &'a State) -> Result<&'a Token, TokenRefusal> {
        let present = super::present(context);
        let Some(hash) = self.hash(context, state) else {
            let is_known = state.token_hash(&self.id).is_some();
            return Err(if is_known {
                TokenRefusal::SessionEnded
            } else {
                TokenRefusal::Unknown
            });
        };
        state.token_holder(&self.id, hash, &present.now)?;
        let token = state.token(&self.id, hash).ok_or(TokenRefusal::Unknown)?;
        if token_lifetime::end_of(&context.config.login, token).seconds <= present.now.seconds {
            return Err(TokenRefusal::Expired(token.name.clone()));
        }
        let checked = state.check_token_source(token, &present);
        checked.map_err(|lapsed| TokenRefusal::Lapsed(token.name.clone(), lapsed))?;
        Ok(token)
    }

    /// The name of the token's user, for a new request.
    fn use_now(&self, context: &Context) -> Result<String, TokenRefusal> {
        let (now_s, state) = (context.clock.now().seconds, context.state());
        let token = self.token(context, &state)?;
        if context.audit.token_uses.note(token, now_s) {
            context.audit.some.notify_one();
        }
        Ok(user_of(&token.name).to_owned())
    }
}

/// The API token of a request: `authorization: Bearer VALUE`.
pub fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, value) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme
        .eq_ignore_ascii_case("bearer")
        .then_some(value.trim())
}

/// The name of the user whose API token this is. `from`: where the call comes from.
///
/// # Errors
/// UNAUTHENTICATED with the reason.
pub async fn sign_in(
    context: &Context,
    value: &str,
    from: Option<IpAddr>,
) -> Result<String, Status> {
    authenticate(context, value, from, false).await
}

/// As [`sign_in`], but also accepts a dashboard session.
///
/// # Errors
/// UNAUTHENTICATED with the reason.
pub async fn sign_in_to_dashboard(
    context: &Context,
    value: &str,
    from: Option<IpAddr>,
) -> Result<String, Status> {
    authenticate(context, value, from, true).await
}

async fn authenticate(
    context: &Context,
    value: &str,
    from: Option<IpAddr>,
    accepts_sessions: bool,
) -> Result<String, Status> {
    let presented = PresentedToken::new(value);
    let refused = |token: Option<&str>, status: Status| {
        let credential = token.map_or_else(String::new, |_| presented.credential().to_string());
        let token = token.unwrap_or_default();
        let who = (user_of(token), credential.as_str());
        context.note_refusal(who, from, ("SignIn", token), &status);
        status
    };
    if sessions::is_session(value) && !accepts_sessions {
        let why = "this is a session of the dashboard, which the API does not accept; create an API token with `trainyard token create`";
        return Err(refused(None, status::unauthenticated(why)));
    }
    if presented.id.is_empty() {
        let why = "this is not an API token: a token has the form ty_ID_SECRET and 48 characters; copy the whole value";
        return Err(refused(None, status::unauthenticated(why)));
    }
    let look = || presented.use_now(context);
    let mut found = look();
    if found == Err(TokenRefusal::Unknown) {
        // It is made up, or too new to be known here. During the wait, its sender can fill the
        // request's window.
        let from = from.map_or_else(String::new, |address| address.to_string());
        let mut charge = context.load.budget().for_anonymous(from);
        charge.set(charge.window_bytes)?;
        peers::catch_up(context).await?;
        found = look();
    }
    found.map_err(|why| match why {
        TokenRefusal::Expired(_) => refused(why.token(), status::expired(why.to_string())),
        _ => refused(why.token(), status::unauthenticated(why.to_string())),
    })
}

/// The name of the user whose token this is, by its resource name.
fn user_of(token: &str) -> &str {
    token.split('/').nth(1).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_tells_its_id_and_nothing_else_does() {
        let token = NewToken::make("users/ann", "").unwrap();
        assert_eq!(token.value.len(), 48);
        assert_eq!(id_of(&token.value), Some(&*token.id));
        assert_eq!(hash(&token.value), token.hash);
        let cut = &token.value[..47];
        for wrong in [
            "",
            "ty_",
            "ty__",
            "ty_a_b",
            cut,
            &format!("{cut}é"),
            &format!("{cut} "),
        ] {
            assert_eq!(id_of(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn a_repeated_request_makes_the_same_token_with_another_value() {
        let make = |user, request| NewToken::make(user, request).unwrap();
        let (first, repeat) = (make("users/a", "r"), make("users/a", "r"));
        assert_eq!(first.id, repeat.id);
        assert_ne!(first.value, repeat.value);
        assert_ne!(first.id, make("users/b", "r").id);
        assert_ne!(make("users/a", "").id, make("users/a", "").id);
    }

    #[test]
    fn the_scheme_is_read_without_regard_to_case() {
        let of = |text: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(AUTHORIZATION, text.parse().unwrap());
            bearer(&headers).map(str::to_owned)
        };
        assert_eq!(of("Bearer ty_a").as_deref(), Some("ty_a"));
        assert_eq!(of("bearer  ty_a").as_deref(), Some("ty_a"));
        assert_eq!(of("Basic ty_a"), None);
        assert_eq!(of("ty_a"), None);
    }
}
