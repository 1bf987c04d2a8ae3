//! The setting `max_token_lifetime`, and the table `[oidc]`: the identity provider for single
//! sign-on.

use std::path::{Path, PathBuf};

use serde::Deserialize;
use toml::Spanned;
use trainyard_runtime::daemon::proxy::Proxy;
use trainyard_shared::text::duration;
use url::{Host, Url};

use super::error::{ConfigError, ErrorAt};

const DAY_S: i64 = 24 * 3_600;
/// The longest lifetime of an API token on any site: ten years.
pub const MAX_TOKEN_LIFETIME_S: i64 = 3_653 * DAY_S;

/// The lines that `init` writes.
pub(crate) const NEW_SITE: &str = "\
# No API token lasts longer.
max_token_lifetime = \"365d\"
";

/// How users get and keep API tokens.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LoginConfig {
    /// Seconds after its creation at which any API token expires at the latest.
    pub max_token_lifetime_s: Option<i64>,
    /// The identity provider.
    pub oidc: Option<OidcConfig>,
}

/// [Single sign-on](docs/admin/single-sign-on.md), which is off without this table. Use the same
/// table on every scheduler.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct OidcConfig {
    /// The provider's issuer URL. It must use HTTPS, except on a loopback address.
    pub issuer: String,
    /// Trainyard's client ID at the provider.
    pub client_id: String,
    /// File that contains the client's secret. Default: a public client.
    pub client_secret_file: Option<PathBuf>,
    /// A second client for the device flow, which Google needs. The provider must send the same
    /// `sub` to both clients. Default: one client for both flows.
    pub device_client_id: Option<String>,
    /// File that contains the secret of `device_client_id`.
    pub device_client_secret_file: Option<PathBuf>,
    /// Scopes to request in addition to `openid`. Some providers also need `groups`. Default:
    /// `["profile", "email"]`.
    pub scopes: Vec<String>,
    /// Claim that [names a new user](docs/admin/single-sign-on.md#names-of-users). Default:
    /// `email`.
    pub username_claim: String,
    /// Claim that lists a user's groups. Write a nested claim as `realm_access.roles`. Default:
    /// `groups`.
    pub groups_claim: String,
    /// Whether a first sign-in is linked to an existing user of the same name. Default: false.
    pub link_existing_users: bool,
    /// CA certificates that verify the provider in addition to the CAs that the host trusts, in PEM
    /// format. Default: none.
    pub ca: Option<PathBuf>,
    /// [HTTP proxy](docs/admin/systemd.md#send-requests-through-a-proxy) for the provider. It may
    /// differ between schedulers. Default: none.
    pub proxy: Option<Proxy>,
    /// How long a sign-in and the roles of its groups are valid. At most 90 days. Default: `"12h"`.
    pub session_lifetime: String,
    /// The same in seconds.
    #[serde(skip)]
    pub session_lifetime_s: i64,
}

impl Default for OidcConfig {
    fn default() -> Self {
        Self {
            issuer: String::new(),
            client_id: String::new(),
            client_secret_file: None,
            device_client_id: None,
            device_client_secret_file: None,
            scopes: vec!["profile".to_owned(), "email".to_owned()],
            username_claim: "email".to_owned(),
            groups_claim: "groups".to_owned(),
            link_existing_users: false,
            ca: None,
            proxy: None,
            session_lifetime: "12h".to_owned(),
            session_lifetime_s: DAY_S / 2,
        }
    }
}

/// Parses a URL to which secrets may be sent: HTTPS, or HTTP on a loopback address.
pub fn secure_url(text: &str) -> Option<Url> {
    let url = Url::parse(text).ok()?;
    let is_loopback = match url.host()? {
        Host::Domain(name) => name == "localhost",
        Host::Ipv4(address) => address.is_loopback(),
        Host::Ipv6(address) => address.is_loopback(),
    };
    let is_secure = url.scheme() == "https" || url.scheme() == "http" && is_loopback;
    let is_plain = url.username().is_empty() && url.password().is_none();
    (is_secure && is_plain).then_some(url)
}

/// Checks the settings. `base`: what paths are relative to.
pub(super) fn check(
    max_token_lifetime: Option<&Spanned<String>>,
    oidc: Option<&Spanned<OidcConfig>>,
    base: &Path,
    at: ErrorAt<'_>,
) -> Result<LoginConfig, ConfigError> {
    let max = max_token_lifetime.map(|text| {
        seconds(text.get_ref(), MAX_TOKEN_LIFETIME_S)
            .map_err(|why| at(text.span().start, format!("max_token_lifetime: {why}")))
    });
    let oidc = oidc.map(|table| {
        checked(table.get_ref().clone(), base)
            .map_err(|why| at(table.span().start, format!("oidc.{why}")))
    });
    Ok(LoginConfig {
        max_token_lifetime_s: max.transpose()?,
        oidc: oidc.transpose()?,
    })
}

fn seconds(text: &str, most: i64) -> Result<i64, String> {
    let seconds = duration::parse(text).map_err(|e| e.to_string())?.seconds;
    if (1..=most).contains(&seconds) {
        Ok(seconds)
    } else {
        Err(format!(
            "must be between a second and {} days",
            most / DAY_S
        ))
    }
}

fn checked(mut config: OidcConfig, base: &Path) -> Result<OidcConfig, String> {
    let is_word = |text: &String| !text.is_empty() && text.bytes().all(|b| b.is_ascii_graphic());
    let issuer = secure_url(&config.issuer).filter(|_| is_word(&config.issuer));
    let rules = [
        (
            issuer.is_some_and(|url| url.query().is_none() && url.fragment().is_none()),
            "issuer: write the provider's issuer URL, such as https://login.example.org/realms/lab; only a loopback address may use http",
        ),
        (
            !config.client_id.is_empty(),
            "client_id: is missing; write the ID under which Trainyard is registered at the provider",
        ),
        (
            (config.device_client_id.as_ref())
                .map_or(config.device_client_secret_file.is_none(), is_word),
            "device_client_id: write the ID of the client that is registered for the device flow",
        ),
        (
            config.scopes.iter().all(is_word),
            "scopes: write each scope as a separate word, such as [\"profile\", \"email\", \"groups\"]",
        ),
        (
            is_word(&config.username_claim),
            "username_claim: write the name of a claim, such as email or preferred_username",
        ),
        (
            is_word(&config.groups_claim),
            "groups_claim: write the name of a claim, such as groups",
        ),
    ];
    if let Some((_, problem)) = rules.into_iter().find(|(holds, _)| !holds) {
        return Err(problem.to_owned());
    }
    config.session_lifetime_s = seconds(&config.session_lifetime, 90 * DAY_S)
        .map_err(|why| format!("session_lifetime: {why}"))?;
    for path in [
        &mut config.ca,
        &mut config.client_secret_file,
        &mut config.device_client_secret_file,
    ]
    .into_iter()
    .flatten()
    {
        *path = base.join(&path);
    }
    Ok(config)
}

#[cfg(test)]
mod tests {
    use crate::config::{Config, Overrides};

    #[test]
    fn mistakes_name_their_setting() {
        let parse = |text: &str| {
            let text = format!("member_id = 1\nlisten = 'a:1'\njoin = ['b:1']\n{text}");
            Config::parse("s.toml".as_ref(), &text, &Overrides::default())
        };
        let table = "[oidc]\nissuer = 'https://id.example'\nclient_id = 'ty'\n";
        let login = parse(&format!("max_token_lifetime = '30d'\n{table}"));
        let login = login.unwrap().login;
        assert_eq!(login.max_token_lifetime_s, Some(30 * 86_400));
        assert_eq!(login.oidc.unwrap().session_lifetime_s, 12 * 3_600);
        assert!(parse(&table.replace("https://id.example", "http://127.0.0.1:9")).is_ok());
        for (text, setting) in [
            ("max_token_lifetime = '0s'".to_owned(), "max_token_lifetime"),
            (table.replace("https", "http"), "oidc.issuer"),
            (table.replace("example", "example?a"), "oidc.issuer"),
            (table.replace("'ty'", "''"), "oidc.client_id"),
            (format!("{table}scopes = ['a b']"), "oidc.scopes"),
            (
                format!("{table}session_lifetime = '91d'"),
                "oidc.session_lifetime",
            ),
        ] {
            let error = parse(&text).unwrap_err().to_string();
            assert!(error.contains(setting), "{error}");
        }
    }
}
