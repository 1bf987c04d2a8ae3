//! The signed-in user of a request: the session in the cookie, the user's rights, and the secret
//! that protects forms against cross-site requests.

use http::HeaderMap;
use http::header::COOKIE;
use maud::{Html, html};
use ring::hmac;
use tonic::Status;
use trainyard_http::{Calls, Scheduler, Site, User};

use crate::auth::rights::Rights;
use crate::view::text::hex;

pub(crate) const NAME: &str = "trainyard";

/// Longest token that is looked at.
pub(crate) const MAX_TOKEN: usize = 512;

/// The name of the CSRF field.
pub(crate) const SECRET: &str = "secret";

/// The message that is signed to derive the CSRF secret.
const PURPOSE: &[u8] = b"an action of the dashboard";

/// A user who has signed in.
#[derive(Debug)]
pub(crate) struct Visitor {
    user: User,
    rights: Rights,
    schedulers: Vec<Scheduler>,
    secret: String,
}

impl Visitor {
    /// Authenticates a token, and loads its user's rights.
    pub(crate) async fn of(site: &Site, token: &str) -> Result<Self, Status> {
        let user = site.visitor(token).await?;
        Ok(Self {
            rights: Rights::of(&user).await,
            schedulers: site.schedulers().await,
            secret: secret(token),
            user,
        })
    }

    pub(crate) fn name(&self) -> &str {
        self.user.name()
    }

    /// A channel to the schedulers that acts as the visitor.
    pub(crate) fn calls(&self) -> Calls {
        self.user.calls()
    }

    /// Which schedulers responded when the request arrived.
    pub(crate) fn schedulers(&self) -> &[Scheduler] {
        &self.schedulers
    }

    pub(crate) fn rights(&self) -> &Rights {
        &self.rights
    }

    /// The CSRF secret that each form must send back.
    pub(crate) fn secret(&self) -> &str {
        &self.secret
    }
}

/// The sessions in the cookies. The first one counts.
pub(crate) fn tokens(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let first = |name: &str| cookies(headers, name).find(|token| fits(token));
    [first(&link_cookie(own_port(headers))), first(NAME)]
        .into_iter()
        .flatten()
}

/// The session of the request.
pub(crate) fn token(headers: &HeaderMap) -> Option<&str> {
    tokens(headers).next()
}

/// Name of the cookie that a sign-in link sets. Browsers share cookies between the ports of a host,
/// so the name contains the port: installations on one host then keep their own sessions.
pub(crate) fn link_cookie(port: u16) -> String {
    format!("{NAME}-{port}")
}

/// The port that the browser has asked for; 0 if it is the scheme's default.
pub(crate) fn own_port(headers: &HeaderMap) -> u16 {
    let host = headers.get(http::header::HOST);
    let port = host.and_then(|host| host.to_str().ok()?.rsplit_once(':')?.1.parse().ok());
    port.unwrap_or_default()
}

/// The values of the cookies with this name. Those of other applications can have any bytes.
pub(crate) fn cookies<'a>(headers: &'a HeaderMap, wanted: &str) -> impl Iterator<Item = &'a str> {
    let cookies = headers.get_all(COOKIE).iter();
    cookies
        .flat_map(|cookies| cookies.as_bytes().split(|byte| *byte == b';'))
        .filter_map(|cookie| str::from_utf8(cookie).ok()?.trim().split_once('='))
        .filter(move |(name, _)| *name == wanted)
        .map(|(_, value)| value)
}

/// Whether a text has the form of a token and is safe in a cookie.
pub(crate) fn fits(token: &str) -> bool {
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte);
    (1..=MAX_TOKEN).contains(&token.len()) && token.bytes().all(allowed)
}

/// Derives the CSRF secret from the token, which other sites do not know.
pub(crate) fn secret(token: &str) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, token.as_bytes());
    hex(hmac::sign(&key, PURPOSE).as_ref())
}

/// The hidden field of each form.
pub(crate) fn hidden(visitor: &Visitor) -> Html {
    html! { input type="hidden" name=(SECRET) value=(visitor.secret()); }
}
