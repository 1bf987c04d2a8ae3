//! When API tokens expire, and when their users are warned.
//!
//! `max_token_lifetime` is applied whenever a token is checked, so it also shortens the tokens that
//! were created before it was set.

use prost_types::{Duration, Timestamp};
use tonic::Status;
use trainyard_proto::v1::Token;
use trainyard_shared::text::{duration, time};

use crate::config::login::{LoginConfig, MAX_TOKEN_LIFETIME_S};
use crate::context::Context;
use crate::rpc::status;

const HOUR_S: i64 = 3_600;
/// The lifetime of a token whose request names none.
const DEFAULT_S: i64 = 90 * 24 * HOUR_S;
/// How long before its expiry a token's user is warned, unless the site's tokens are short-lived.
const WARNING_S: i64 = 7 * 24 * HOUR_S;

/// The time that many seconds after `time`, in whole seconds.
pub fn after(time: Timestamp, seconds: i64) -> Timestamp {
    time::from_seconds(time.seconds.saturating_add(seconds))
}

/// When a token that is created by a sign-in expires. `wanted_s`: `None` for the default.
pub fn end_of_login(config: &LoginConfig, wanted_s: Option<i64>, now: Timestamp) -> Timestamp {
    let most = config.max_token_lifetime_s.unwrap_or(MAX_TOKEN_LIFETIME_S);
    after(now, wanted_s.unwrap_or(DEFAULT_S).min(most))
}

/// When a new token expires.
///
/// # Errors
/// The request asks for more than the site allows.
pub fn end_of_new(
    config: &LoginConfig,
    token: &Token,
    now: Timestamp,
) -> Result<Timestamp, Status> {
    let Some(end) = token.expire_time else {
        return Ok(end_of_login(config, None, now));
    };
    let most = config.max_token_lifetime_s;
    if end.seconds <= after(now, most.unwrap_or(MAX_TOKEN_LIFETIME_S)).seconds {
        return Ok(end);
    }
    let text = match most {
        None => "is more than ten years in the future; choose an earlier time".to_owned(),
        Some(seconds) => format!(
            "is later than this site's max_token_lifetime of {} allows; choose an earlier time",
            duration::exact(&Duration { seconds, nanos: 0 })
        ),
    };
    Err(status::invalid_field("token.expire_time", text))
}

/// When an existing token expires under the site's limit.
pub fn end_of(config: &LoginConfig, token: &Token) -> Timestamp {
    let end = token.expire_time.unwrap_or_default();
    let latest = token.creation_time.zip(config.max_token_lifetime_s);
    let latest = latest.map(|(created, most)| after(created, most));
    latest.filter(|it| it.seconds < end.seconds).unwrap_or(end)
}

/// When the token expires, if that is soon.
pub fn warning(config: &LoginConfig, token: &Token, now: Timestamp) -> Option<Timestamp> {
    let period = if token.single_sign_on {
        HOUR_S
    } else {
        (config.max_token_lifetime_s).map_or(WARNING_S, |most| WARNING_S.min(most / 4))
    };
    Some(end_of(config, token)).filter(|end| end.seconds <= after(now, period).seconds)
}

/// The leader's advice for a site without a limit.
pub fn notice(context: &Context) -> Option<String> {
    let leads = context.leadership.borrow().is_some();
    (leads && context.config.login.max_token_lifetime_s.is_none()).then(|| {
        "users can create API tokens that last ten years: add `max_token_lifetime = \"365d\"` at the top of each scheduler.toml, \
         and restart the schedulers one at a time; this also ends older tokens"
            .to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn day(number: i64) -> Timestamp {
        after(Timestamp::default(), number * 24 * HOUR_S)
    }

    fn limit(days: i64) -> LoginConfig {
        LoginConfig {
            max_token_lifetime_s: Some(day(days).seconds),
            ..Default::default()
        }
    }

    fn token(end: i64) -> Token {
        Token {
            creation_time: Some(day(0)),
            expire_time: Some(day(end)),
            ..Token::default()
        }
    }

    #[test]
    fn the_limit_shortens_old_tokens_and_the_default_and_refuses_longer_ones() {
        assert_eq!(end_of(&limit(30), &token(3_000)), day(30));
        assert_eq!(end_of(&limit(30), &token(5)), day(5));
        let new = |token| end_of_new(&limit(30), &token, day(0));
        assert_eq!(new(Token::default()).unwrap(), day(30));
        assert_eq!(new(token(30)).unwrap(), day(30));
        assert!(new(token(31)).unwrap_err().message().contains("30d"));
        let too_late = end_of_new(&LoginConfig::default(), &token(4_000), day(0));
        assert!(too_late.unwrap_err().message().contains("ten years"));
    }

    #[test]
    fn short_lived_tokens_warn_later() {
        let none = LoginConfig::default();
        assert_eq!(warning(&none, &token(90), day(82)), None);
        assert_eq!(warning(&none, &token(90), day(83)), Some(day(90)));
        assert_eq!(warning(&limit(8), &token(90), day(5)), None);
        assert_eq!(warning(&limit(8), &token(90), day(6)), Some(day(8)));
        let session = Token {
            single_sign_on: true,
            ..token(1)
        };
        assert_eq!(warning(&none, &session, day(0)), None);
        assert!(warning(&none, &session, after(day(1), -HOUR_S)).is_some());
    }
}
