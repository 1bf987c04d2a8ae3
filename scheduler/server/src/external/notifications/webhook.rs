//! Delivers a notification with an HTTP POST: as signed JSON, or in Slack's format.

use std::time::Duration;

use http::{Request, header};
use prost_types::Timestamp;
use ring::hmac;
use url::Url;

use super::content::Content;
use super::failure::{Failure, Scope};
use crate::external::http_client::HttpClient;

/// Parts of a URL that are at least this long may be its secret.
const SECRET_BYTES: usize = 6;

/// Sends signed JSON if there is a key, and Slack's format otherwise.
pub(super) async fn send(
    client: &HttpClient,
    url: &Url,
    key: Option<&str>,
    content: &Content,
    now: &Timestamp,
) -> Result<(), Failure> {
    let mut request = Request::post(url.as_str())
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::USER_AGENT, "Trainyard")
        .header("x-trainyard-delivery", &content.id)
        .header("x-trainyard-event", content.event);
    let body = key
        .map_or_else(|| content.slack(), |_| content.json())
        .to_string();
    if let Some(key) = key {
        request = request
            .header("x-trainyard-timestamp", now.seconds)
            .header("x-trainyard-signature", signature(key, now.seconds, &body));
    }
    let request = request.body(body.into_bytes()).map_err(Failure::new)?;
    let response = client.send(request).await.map_err(Failure::new)?;
    let status = response.status();
    if status.is_success() {
        return Ok(());
    }
    let note = if status.is_redirection() {
        "; redirects are not followed".to_owned()
    } else {
        quoted_reason(response.body(), url)
    };
    let pause = response.headers().get(header::RETRY_AFTER);
    let pause = pause.and_then(|it| it.to_str().ok()?.parse().ok());
    Err(Failure {
        scope: match status.as_u16() {
            400 | 413 | 422 => Scope::Message,
            0..400 | 408 | 429 | 502..=504 => Scope::All,
            _ if pause.is_some() => Scope::All,
            401..500 => Scope::MessageOrAll,
            _ => Scope::Temporary,
        },
        retry_after: pause.map(Duration::from_secs),
        ..Failure::new(format!("the server responded with HTTP {status}{note}"))
    })
}

/// The body of a refusal, after a colon. Servers may repeat the URL, which is a secret. Empty for a
/// web page.
fn quoted_reason(body: &[u8], url: &Url) -> String {
    let mut text = String::from_utf8_lossy(body).trim().to_owned();
    if text.is_empty() || text.starts_with('<') {
        return String::new();
    }
    let target = &url[url::Position::BeforePath..];
    let decoded: String = url::form_urlencoded::parse(target.as_bytes())
        .map(|(name, value)| format!("{name}={value}&"))
        .collect();
    let parts = [target, decoded.as_str()]
        .into_iter()
        .flat_map(|form| form.split(['/', '?', '&', '=', ' ']));
    for part in parts.filter(|part| part.len() >= SECRET_BYTES) {
        text = text.replace(part, "***");
    }
    format!(
        ": {}",
        text.split_whitespace().collect::<Vec<_>>().join(" ")
    )
}

fn signature(key: &str, seconds: i64, body: &str) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes());
    let tag = hmac::sign(&key, format!("{seconds}.{body}").as_bytes());
    format!("sha256={}", hex::encode(tag.as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_quoted_without_the_secret_of_the_url() {
        let url = "https://chat.example.org/in/s3cr3t-path?key=abc%3Adef"
            .parse()
            .unwrap();
        let quoted = |body: &str| quoted_reason(body.as_bytes(), &url);
        assert_eq!(quoted("channel_is_archived\n"), ": channel_is_archived");
        assert_eq!(
            quoted("no route\n /in/s3cr3t-path?key=abc%3Adef for abc:def"),
            ": no route /in/***?key=*** for ***"
        );
        assert_eq!(quoted("<html>Forbidden</html>"), "");
    }
}
