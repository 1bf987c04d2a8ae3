//! The provider's discovery document, and whether it describes a provider that Trainyard can use.
//! Nothing here uses the network.

use serde::Deserialize;
use serde_json::Value;

use super::signature::Algorithm;
use crate::config::login::{OidcConfig, secure_url};

/// What is needed of the discovery document.
#[derive(Deserialize)]
pub(super) struct Endpoints {
    pub(super) issuer: String,
    pub(super) authorization_endpoint: String,
    pub(super) token_endpoint: String,
    pub(super) jwks_uri: String,
    pub(super) userinfo_endpoint: Option<String>,
    pub(super) device_authorization_endpoint: Option<String>,
    pub(super) token_endpoint_auth_methods_supported: Option<Vec<String>>,
    #[serde(default)]
    id_token_signing_alg_values_supported: Value,
    #[serde(default)]
    response_types_supported: Value,
    #[serde(default)]
    code_challenge_methods_supported: Value,
}

/// Whether the provider has published this list, and it has no usable entry.
fn lacks(list: &Value, is_usable: impl Fn(&Value) -> bool) -> bool {
    list.as_array()
        .is_some_and(|all| !all.is_empty() && !all.iter().any(is_usable))
}

impl Endpoints {
    /// Why sign-ins cannot work, with the remedy, to follow the provider's name.
    pub(super) fn problem(&self, config: &OidcConfig) -> Option<&'static str> {
        let is_accepted = |name: &Value| Algorithm::named(name).is_some();
        let methods = Value::from(self.token_endpoint_auth_methods_supported.clone());
        let urls = [
            &self.authorization_endpoint,
            &self.token_endpoint,
            &self.jwks_uri,
        ];
        let problems = [
            (
                urls.iter().any(|url| secure_url(url).is_none()),
                "has endpoints that do not use HTTPS; correct its public URL",
            ),
            (
                lacks(&self.id_token_signing_alg_values_supported, is_accepted),
                "signs ID tokens with no algorithm that Trainyard accepts; give it a signing key for RS256 or ES256",
            ),
            (
                lacks(&self.response_types_supported, |kind| kind == "code"),
                "does not offer the authorization code flow; enable that flow",
            ),
            (
                lacks(&self.code_challenge_methods_supported, |method| {
                    method == "S256"
                }),
                "does not offer PKCE with S256; enable that method",
            ),
            (
                config.client_secret_file.is_some()
                    && lacks(&methods, |method| {
                        method == "client_secret_basic" || method == "client_secret_post"
                    }),
                "accepts no client secret; enable client_secret_post, or register a public client and remove oidc.client_secret_file",
            ),
        ];
        problems
            .into_iter()
            .find_map(|(applies, text)| applies.then_some(text))
    }

    /// What will fail for some users, in the same form.
    pub(super) fn advice(&self, config: &OidcConfig) -> Vec<&'static str> {
        let is_entra = self.issuer.starts_with("https://login.microsoftonline.");
        let is_google = self.issuer == "https://accounts.google.com";
        let advice = [
            (
                self.device_authorization_endpoint.is_none(),
                "does not offer the device flow; enable it, or tell users to run `trainyard login --browser`",
            ),
            (
                is_entra && config.username_claim == "email",
                "marks no email address as verified, so new users are refused; set oidc.username_claim = \"preferred_username\"",
            ),
            (
                is_google && config.groups_claim == "groups",
                "sends no groups, so new users are refused; set oidc.groups_claim = \"hd\" to grant roles to a domain",
            ),
            (
                is_google && config.device_client_id.is_none(),
                "needs separate clients for browsers and the device flow; set oidc.device_client_id",
            ),
        ];
        advice
            .into_iter()
            .filter_map(|(applies, text)| applies.then_some(text))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn with(key: &str, value: Value) -> Endpoints {
        let url = "https://id.example";
        let mut document = json!({
            "issuer": url, "authorization_endpoint": url, "token_endpoint": url, "jwks_uri": url, "device_authorization_endpoint": url,
            "id_token_signing_alg_values_supported": ["HS256", "new", "RS256"],
        });
        document[key] = value;
        serde_json::from_value(document).unwrap()
    }

    #[test]
    fn an_unsuitable_provider_is_named_with_the_remedy() {
        let config = OidcConfig {
            client_secret_file: Some("secret".into()),
            ..OidcConfig::default()
        };
        let good = with("response_types_supported", json!(["token", "code"]));
        assert_eq!(
            (good.problem(&config), good.advice(&config).len()),
            (None, 0)
        );
        for (key, value, remedy) in [
            ("token_endpoint", json!("http://id.example"), "public URL"),
            (
                "id_token_signing_alg_values_supported",
                json!(["HS256"]),
                "RS256",
            ),
            ("response_types_supported", json!(["id_token"]), "that flow"),
            ("code_challenge_methods_supported", json!(["plain"]), "S256"),
            (
                "token_endpoint_auth_methods_supported",
                json!(["private_key_jwt"]),
                "public client",
            ),
        ] {
            assert!(
                with(key, value).problem(&config).unwrap().contains(remedy),
                "{key}"
            );
        }
        let entra = with("issuer", json!("https://login.microsoftonline.com/t/v2.0"));
        assert!(entra.advice(&config)[0].contains("preferred_username"));
    }
}
