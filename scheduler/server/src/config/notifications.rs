//! The table `[notifications]`: which destinations users may choose, and the mail server. Nothing
//! is allowed by default.

use std::num::NonZeroU32;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use toml::Spanned;
use trainyard_proto::v1::NotificationChannel;
use trainyard_runtime::daemon::proxy::Proxy;
use trainyard_shared::job::notifications::{email_domain, is_domain};
use url::Url;

use super::address::check_address;
use super::error::{ConfigError, ErrorAt};

/// Longest URL of a webhook.
const MAX_URL: usize = 2_048;
/// The defaults of the hourly limits. People read email and Slack, and programs read webhooks.
const MESSAGES_PER_HOUR: u32 = 100;
const WEBHOOKS_PER_HOUR: u32 = 10_000;

/// Where notifications may go, and how they are sent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct NotificationsConfig {
    /// URLs at or below which users may create [webhooks](docs/admin/monitoring.md#notifications).
    /// Default: none.
    pub allowed_webhooks: Vec<String>,
    /// HTTP proxy for webhooks and Slack. Default: none.
    pub proxy: Option<Proxy>,
    /// Hosts of `allowed_webhooks` that are reached without the proxy.
    pub no_proxy: Vec<String>,
    /// Domains to which email may be sent. Default: none.
    pub allowed_email_domains: Vec<String>,
    /// Domain that completes a user's name to their default address. It must be an allowed domain.
    /// Default: none.
    pub default_email_domain: Option<String>,
    /// The sender's address.
    pub email_from: Option<String>,
    /// `HOST:PORT` of the mail server. Default: no email is sent.
    pub smtp_server: Option<String>,
    /// `starttls` (the server must offer it), `tls` (usually port 465) or `none`. Default:
    /// `starttls`.
    pub smtp_tls: SmtpTls,
    /// Account on the mail server. It requires TLS. Default: no authentication.
    pub smtp_user: Option<String>,
    /// File that contains the password of `smtp_user`.
    pub smtp_password_file: Option<PathBuf>,
    /// CA certificates that verify webhooks and the mail server in addition to the CAs that the
    /// host trusts, in PEM format. Default: none.
    pub ca: Option<PathBuf>,
    /// Most emails, and most Slack messages, of one user in an hour. The rest become
    /// [summaries](docs/reference/request-limits.md#hourly-limits). Default: 100.
    pub messages_per_hour: Option<NonZeroU32>,
    /// Most webhook requests of one user in an hour. The rest become summaries. Default: 10,000.
    pub webhooks_per_hour: Option<NonZeroU32>,
}

/// How the connection to the mail server is encrypted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SmtpTls {
    /// With STARTTLS, which the server must offer.
    #[default]
    Starttls,
    /// From the first byte.
    Tls,
    /// Not at all.
    None,
}

/// Checks the table. `base`: what paths are relative to.
pub(super) fn check(
    file: Option<&Spanned<NotificationsConfig>>,
    base: &Path,
    at: ErrorAt<'_>,
) -> Result<NotificationsConfig, ConfigError> {
    let Some(file) = file else {
        return Ok(NotificationsConfig::default());
    };
    let mut config = file.get_ref().clone();
    let checked = config.check();
    checked.map_err(|problem| at(file.span().start, format!("notifications.{problem}")))?;
    for path in [&mut config.ca, &mut config.smtp_password_file]
        .into_iter()
        .flatten()
    {
        *path = base.join(&path);
    }
    Ok(config)
}

impl NotificationsConfig {
    fn check(&self) -> Result<(), String> {
        for (index, entry) in self.allowed_webhooks.iter().enumerate() {
            let url = parse(entry).map_err(|why| format!("allowed_webhooks[{index}]: {why}"))?;
            if url.query().is_some() || entry.contains('*') {
                return Err(format!(
                    "allowed_webhooks[{index}]: write one host and an optional path, without `?` or `*`, such as https://hooks.slack.com/services/"
                ));
            }
        }
        if let Some(server) = &self.smtp_server {
            check_address(server).map_err(|why| format!("smtp_server: {why}"))?;
        }
        let sends_email = self.smtp_server.is_some();
        let domains = &self.allowed_email_domains;
        let default = self.default_email_domain.as_deref();
        let is_webhook_host = |host: &String| {
            let mut urls = self
                .allowed_webhooks
                .iter()
                .filter_map(|entry| parse(entry).ok());
            urls.any(|url| {
                url.host_str()
                    .is_some_and(|name| name.eq_ignore_ascii_case(host))
            })
        };
        let rules = [
            (
                self.no_proxy.iter().all(is_webhook_host),
                "no_proxy: write hosts of allowed_webhooks, without a port or a wildcard, such as chat.example.org",
            ),
            (
                domains.iter().all(|it| is_domain(it)),
                "allowed_email_domains: write plain domains, such as example.org",
            ),
            (
                sends_email || domains.is_empty(),
                "smtp_server: is missing; allowed_email_domains needs a mail server, such as \"mail.example.org:587\"",
            ),
            (
                !sends_email || self.email_from.as_deref().and_then(email_domain).is_some(),
                "email_from: write the sender's plain address, such as trainyard@example.org",
            ),
            (
                default.is_none_or(|it| self.allows_domain(it)),
                "default_email_domain: must also be in allowed_email_domains",
            ),
            (
                self.smtp_user.is_some() == self.smtp_password_file.is_some(),
                "smtp_user: set both smtp_user and smtp_password_file, or neither",
            ),
            (
                self.smtp_user.is_none() || self.smtp_tls != SmtpTls::None,
                "smtp_tls: a password is never sent unencrypted; write \"starttls\" or \"tls\"",
            ),
        ];
        let broken = rules.into_iter().find(|(holds, _)| !holds);
        broken.map_or(Ok(()), |(_, problem)| Err(problem.to_owned()))
    }

    /// Most messages of one user on this channel in an hour.
    pub fn hourly_limit(&self, channel: NotificationChannel) -> u32 {
        let (setting, default) = match channel {
            NotificationChannel::Webhook => (self.webhooks_per_hour, WEBHOOKS_PER_HOUR),
            _ => (self.messages_per_hour, MESSAGES_PER_HOUR),
        };
        setting.map_or(default, NonZeroU32::get)
    }

    fn allows_domain(&self, domain: &str) -> bool {
        let mut domains = self.allowed_email_domains.iter();
        domains.any(|it| it.eq_ignore_ascii_case(domain))
    }

    /// Checks that email may be sent to this address.
    ///
    /// # Errors
    /// Why not.
    pub fn allow_email(&self, address: &str) -> Result<(), String> {
        let domain =
            email_domain(address).ok_or("write a plain email address, such as ada@example.org")?;
        if self.allows_domain(domain) {
            Ok(())
        } else {
            Err(format!(
                "email to {domain} is not allowed; an operator can add the domain to notifications.allowed_email_domains in scheduler.toml"
            ))
        }
    }

    /// The normalized URL, if webhooks may be sent there. Requests must use the result, not the
    /// text.
    ///
    /// # Errors
    /// Why not, without the path of the URL.
    pub fn allow_webhook(&self, text: &str) -> Result<Url, String> {
        let url = parse(text)?;
        let allowed = self.allowed_webhooks.iter();
        let is_allowed = allowed.filter_map(|it| parse(it).ok()).any(|entry| {
            let rest = url.path().strip_prefix(entry.path().trim_end_matches('/'));
            entry.origin() == url.origin()
                && rest.is_some_and(|it| it.is_empty() || it.starts_with('/'))
        });
        if is_allowed {
            Ok(url)
        } else {
            Err(format!(
                "this URL at {} is not allowed; an operator can add it to notifications.allowed_webhooks in scheduler.toml",
                url.origin().ascii_serialization()
            ))
        }
    }
}

/// Parses a URL, which resolves `..` in its path. It refuses the forms that another parser might
/// read differently.
fn parse(text: &str) -> Result<Url, &'static str> {
    if text.len() > MAX_URL || text.contains(|c: char| !c.is_ascii_graphic() || c == '\\') {
        return Err(
            "the URL is too long, or contains a space, a backslash or a character that is not printable ASCII",
        );
    }
    let url = Url::parse(text).ok();
    let url = url.filter(|it| matches!(it.scheme(), "http" | "https"));
    let url = url.ok_or("write a URL that starts with https:// or http://")?;
    if !url.username().is_empty() || url.password().is_some() || url.fragment().is_some() {
        return Err("the URL must not contain a user name, a password or `#`");
    }
    let path = url.path().to_ascii_lowercase();
    let escapes = ["%2f", "%5c", "%2e", "%25", "%3b", "%00", ";"];
    if escapes.iter().any(|it| path.contains(it)) || path.split('/').any(|it| it.starts_with(".."))
    {
        return Err(
            "the URL's path must not contain `;`, or an encoded slash, dot or percent sign",
        );
    }
    Ok(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(text: &str) -> Result<NotificationsConfig, String> {
        let config: NotificationsConfig = toml::from_str(text).map_err(|it| it.to_string())?;
        config.check().map(|()| config)
    }

    #[test]
    fn a_webhook_must_have_the_origin_and_the_path_of_an_entry() {
        let site =
            config("allowed_webhooks = ['https://hooks.example/team', 'http://chat.example:81']")
                .unwrap();
        for good in [
            "https://hooks.example/team",
            "https://HOOKS.example:443/team/secret?a=b",
            "http://chat.example:81/secret",
        ] {
            assert!(site.allow_webhook(good).is_ok(), "{good}");
            assert!(NotificationsConfig::default().allow_webhook(good).is_err());
        }
        for bad in [
            "http://hooks.example/team/secret",
            "https://hooks.example:444/team/secret",
            "https://hooks.example.other.example/team/secret",
            "https://hooks.example@other.example/team/secret",
            "https://other.example\\@hooks.example/team/secret",
            "https://user:secret@hooks.example/team/",
            "https://other.example/#https://hooks.example/team/secret",
            "https://hooks.example/teams/secret",
            "https://hooks.example/team/../secret",
            "https://hooks.example/team/%2e%2E/secret",
            "https://hooks.example/team/..%2Fsecret",
            "https://hooks.example/team/%252e%252e/secret",
            "https://hooks.example/team/..;/secret",
            "https://hooks.example/team/secret\r\nHost: other.example",
            "http://chat.example:811/secret",
            "http://chat.example/secret",
            "file:///team/secret",
        ] {
            let error = site.allow_webhook(bad).unwrap_err();
            assert!(!error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn email_needs_a_server_a_sender_and_an_allowed_domain() {
        let mail = "smtp_server = 'mail:25'\nemail_from = 'ty@lab.example'\nallowed_email_domains = ['lab.example']\n";
        let site = config(mail).unwrap();
        assert_eq!(site.allow_email("ada@LAB.example"), Ok(()));
        for bad in [
            "ada@sub.lab.example",
            "ada@otherlab.example",
            "ada@lab.example.org",
        ] {
            assert!(site.allow_email(bad).is_err(), "{bad}");
        }
        for (text, key) in [
            (
                "allowed_email_domains = ['lab.example']".to_owned(),
                "smtp_server",
            ),
            ("no_proxy = ['.example']".to_owned(), "no_proxy"),
            ("smtp_server = 'mail:25'".to_owned(), "email_from"),
            (
                "allowed_webhooks = ['https://*.example/']".to_owned(),
                "allowed_webhooks[0]",
            ),
            (
                format!("{mail}default_email_domain = 'other.example'"),
                "default_email_domain",
            ),
            (format!("{mail}smtp_user = 'u'"), "smtp_user"),
            (
                format!("{mail}smtp_user = 'u'\nsmtp_password_file = 'f'\nsmtp_tls = 'none'"),
                "smtp_tls",
            ),
        ] {
            assert!(config(&text).unwrap_err().starts_with(key), "{text}");
        }
    }
}
