//! Talks OpenID Connect to the identity provider: the authorization code flow and the device flow,
//! both with PKCE.
//!
//! The provider's keys are fetched for every ID token, so a new key is accepted, and a withdrawn
//! key refused, at once. Codes, tokens and the client's secret must never appear in an error.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use http::header::{ACCEPT, AUTHORIZATION, USER_AGENT};
use http::request::Builder;
use http::{Request, StatusCode};
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom as _, SystemRandom};
use serde_json::Value;
use tokio::sync::{Semaphore, watch};
use tonic::Status;
use trainyard_proto::v1::{OidcIdentity, StartSingleSignOnResponse};
use trainyard_runtime::daemon::proxy::Connector;
use trainyard_runtime::daemon::trust::read_ca;
use trainyard_shared::text::escape;
use trainyard_store::v1::{LoginFlow, ProviderAccount};
use url::{Url, form_urlencoded};

use super::claims;
use super::client::{Client, is_pending, is_refused};
use super::discovery::Endpoints;
use super::gaps::Gaps;
use crate::config::login::{OidcConfig, secure_url};
use crate::external::http_client::HttpClient;
use crate::rpc::status;

/// The deadline of one request to the provider.
const DEADLINE: Duration = Duration::from_secs(10);
/// The largest response of the provider.
const MAX_BYTES: usize = 256 << 10;
/// Most concurrent requests to the provider.
const MAX_REQUESTS: usize = 64;
/// How long the provider's endpoints are cached.
const CACHE_TIME: Duration = Duration::from_secs(60);
/// The pause before a provider that failed its check is checked again.
const CHECK_PAUSE: Duration = Duration::from_secs(20);
/// The longest time that a user has to sign in.
const FLOW_S: u32 = 900;
/// The errors with which a browser can return in OAuth 2.0.
const CALLBACK_ERRORS: [&str; 7] = [
    "access_denied",
    "invalid_request",
    "invalid_scope",
    "server_error",
    "temporarily_unavailable",
    "unauthorized_client",
    "unsupported_response_type",
];
/// The advice for a user while the provider is unavailable.
const TRY_LATER: &str = "try again later, or use an API token or an invitation";
const DEVICE_GRANT: &str = "urn:ietf:params:oauth:grant-type:device_code";

/// The configured identity provider.
pub struct Provider {
    config: OidcConfig,
    client: Client,
    device_client: Option<Client>,
    /// What the check at the start has found, until it passes or a user signs in.
    problem: watch::Sender<Option<String>>,
    http: HttpClient,
    requests: Semaphore,
    endpoints: Mutex<Option<(Instant, Arc<Endpoints>)>>,
}

impl std::fmt::Debug for Provider {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Provider").finish_non_exhaustive()
    }
}

/// How far a sign-in has got.
#[derive(Debug)]
pub enum Progress {
    /// The user has not finished yet.
    Pending {
        /// Whether the provider wants fewer requests.
        slow_down: bool,
    },
    /// The provider has authenticated this account.
    Done(ProviderAccount, Gaps),
}

/// A sign-in that cannot succeed. The text may quote the provider, but not the caller: each text
/// gets its own audit record.
pub fn refused(text: &str) -> Status {
    status::precondition(status::SIGN_IN_REFUSED, "", escape::bounded(text, 600))
}

/// The refusal for one of OAuth's error codes.
fn refused_by_provider(code: &str) -> Status {
    refused(&match code {
        "invalid_grant" => "the identity provider rejected the code of this sign-in, which was already used or has expired; sign in again".to_owned(),
        "expired_token" => "the code of this sign-in has expired; sign in again".to_owned(),
        "access_denied" => "the sign-in was cancelled or denied at the identity provider; sign in again, or ask an administrator".to_owned(),
        _ => format!(
            "the identity provider refused the sign-in with the error {:?}; ask an administrator to compare [oidc] in scheduler.toml \
             with the client's registration, and to read the scheduler's log",
            escape::bounded(code, 40)
        ),
    })
}

fn text<'a>(json: &'a Value, key: &str) -> &'a str {
    json[key].as_str().unwrap_or_default()
}

/// An unguessable value for a URL.
fn random_text<const BYTES: usize>() -> Result<String, Status> {
    let mut bytes = [0; BYTES];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| {
        Status::internal("the system's random number generator failed; sign in again")
    })?;
    Ok(URL_SAFE_NO_PAD.encode(bytes))
}

impl Provider {
    pub(super) fn new(config: &OidcConfig) -> Result<Self, String> {
        let roots = config.ca.as_deref().map(read_ca).transpose();
        let route = Connector::new(config.proxy.as_ref(), &[]);
        let http =
            roots.and_then(|roots| HttpClient::new(&roots.unwrap_or_default(), route, DEADLINE));
        let client = Client::new(&config.client_id, config.client_secret_file.as_deref());
        let device_client = config.device_client_id.as_deref().map(|id| {
            let client = Client::new(id, config.device_client_secret_file.as_deref());
            client.map_err(|why| format!("oidc.device_client_secret_file: {why}"))
        });
        Ok(Self {
            config: config.clone(),
            client: client.map_err(|why| format!("oidc.client_secret_file: {why}"))?,
            device_client: device_client.transpose()?,
            problem: watch::Sender::new(None),
            http: http.map_err(|why| format!("oidc.ca: {why}"))?,
            requests: Semaphore::new(MAX_REQUESTS),
            endpoints: Mutex::default(),
        })
    }

    /// Its settings.
    pub fn config(&self) -> &OidcConfig {
        &self.config
    }

    /// Why single sign-on has not worked since the scheduler started, with the remedy.
    pub fn warning(&self) -> Option<String> {
        self.problem.borrow().clone()
    }

    /// Checks the provider until it passes, or until a sign-in proves that it works. Logs each new
    /// problem.
    pub async fn check_until_usable(&self) {
        while let Err(problem) = self.check().await {
            if self.problem.send_replace(Some(problem.clone())).as_ref() != Some(&problem) {
                tracing::warn!("{problem}");
            }
            tokio::time::sleep(CHECK_PAUSE).await;
            if self.warning().is_none() {
                return;
            }
        }
        self.problem.send_replace(None);
    }

    async fn check(&self) -> Result<(), String> {
        let named = |text: &str| format!("the identity provider {} {text}", self.config.issuer);
        let for_administrator = |status: Status| {
            let remedy = "check that it is running, and oidc.issuer, oidc.ca and oidc.proxy in scheduler.toml";
            status.message().replace(TRY_LATER, remedy)
        };
        let endpoints = self.endpoints().await.map_err(for_administrator)?;
        if let Some(problem) = endpoints.problem(&self.config) {
            return Err(named(problem));
        }
        let keys = self.get(&endpoints.jwks_uri, None).await;
        if keys.map_err(for_administrator)?["keys"][0].is_null() {
            return Err(named(
                "publishes no key; give it a signing key for RS256 or ES256",
            ));
        }
        for advice in endpoints.advice(&self.config) {
            tracing::warn!("{}", named(advice));
        }
        Ok(())
    }

    fn client(&self, flow: &LoginFlow) -> &Client {
        let own = self
            .device_client
            .as_ref()
            .filter(|_| flow.redirect_uri.is_empty());
        own.unwrap_or(&self.client)
    }

    /// Starts the authorization code flow or, without `redirect_uri`, the device flow. The response
    /// lacks the encrypted flow.
    ///
    /// # Errors
    /// The provider does not respond, or refuses.
    pub async fn start(
        &self,
        redirect_uri: &str,
        now_s: i64,
    ) -> Result<(LoginFlow, StartSingleSignOnResponse), Status> {
        let endpoints = self.endpoints().await?;
        let verifier = random_text::<32>()?;
        let challenge = URL_SAFE_NO_PAD.encode(digest(&SHA256, verifier.as_bytes()));
        let others = self.config.scopes.iter().filter(|it| *it != "openid");
        let scope = others.fold("openid".to_owned(), |all, one| format!("{all} {one}"));
        let common = [
            ("scope", scope.as_str()),
            ("code_challenge", challenge.as_str()),
            ("code_challenge_method", "S256"),
        ];
        let mut flow = LoginFlow {
            id: random_text::<16>()?,
            issuer: self.config.issuer.clone(),
            verifier,
            redirect_uri: redirect_uri.to_owned(),
            ..LoginFlow::default()
        };
        let mut response = StartSingleSignOnResponse {
            lifetime_seconds: FLOW_S,
            ..StartSingleSignOnResponse::default()
        };
        if redirect_uri.is_empty() {
            let endpoint = endpoints.device_authorization_endpoint.as_ref().ok_or_else(|| {
                refused("the identity provider does not support the device flow; run `trainyard login --browser`")
            })?;
            let device = self
                .post(self.client(&flow), &endpoints, endpoint, &common)
                .await?;
            let device = device.map_err(|code| {
                let refusal = refused_by_provider(&code);
                let hint =
                    "if the client may not use the device flow, run `trainyard login --browser`";
                refused(&format!("{}; {hint}", refusal.message()))
            })?;
            let number = |key: &str| device[key].as_u64().and_then(|it| u32::try_from(it).ok());
            // The last is Google's spelling.
            let pages = [
                "verification_uri_complete",
                "verification_uri",
                "verification_url",
            ];
            let page = pages.iter().find_map(|key| device[key].as_str());
            response.url = self.url(page.unwrap_or_default())?.into();
            response.user_code = escape::bounded(text(&device, "user_code"), 64);
            response.interval_seconds = number("interval").unwrap_or(5).clamp(1, 60);
            response.lifetime_seconds = number("expires_in").unwrap_or(FLOW_S).min(FLOW_S);
            text(&device, "device_code").clone_into(&mut flow.device_code);
        } else {
            flow.nonce = random_text::<16>()?;
            let mut url = self.url(&endpoints.authorization_endpoint)?;
            url.query_pairs_mut().extend_pairs(common).extend_pairs([
                ("response_type", "code"),
                ("client_id", self.config.client_id.as_str()),
                ("redirect_uri", redirect_uri),
                ("state", flow.id.as_str()),
                ("nonce", flow.nonce.as_str()),
            ]);
            (response.url, response.state) = (url.into(), flow.id.clone());
        }
        flow.expires_s = now_s.saturating_add(response.lifetime_seconds.into());
        Ok((flow, response))
    }

    /// Exchanges the flow's code for an ID token, and verifies it.
    ///
    /// # Errors
    /// The provider does not respond or refuses, or its response is invalid.
    pub async fn finish(&self, flow: &LoginFlow, callback_query: &str) -> Result<Progress, Status> {
        let code;
        let mut form = vec![("code_verifier", flow.verifier.as_str())];
        if flow.redirect_uri.is_empty() {
            let device_code = flow.device_code.as_str();
            form.extend([("grant_type", DEVICE_GRANT), ("device_code", device_code)]);
        } else {
            code = code_of(flow, callback_query)?;
            form.extend([
                ("grant_type", "authorization_code"),
                ("code", code.as_str()),
                ("redirect_uri", flow.redirect_uri.as_str()),
            ]);
        }
        let endpoints = self.endpoints().await?;
        match self
            .post(
                self.client(flow),
                &endpoints,
                &endpoints.token_endpoint,
                &form,
            )
            .await?
        {
            Ok(tokens) => self.account(&endpoints, flow, &tokens).await,
            Err(code) if is_pending(&code) => {
                let slow_down = code == "slow_down";
                Ok(Progress::Pending { slow_down })
            }
            Err(code) => Err(refused_by_provider(&code)),
        }
    }

    async fn account(
        &self,
        endpoints: &Endpoints,
        flow: &LoginFlow,
        tokens: &Value,
    ) -> Result<Progress, Status> {
        let config = &self.config;
        let key_set = self.get(&endpoints.jwks_uri, None).await?;
        let keys = key_set["keys"].as_array();
        let keys = keys.ok_or_else(|| self.unavailable("its key set is malformed"))?;
        let now_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64();
        let parties = (config.issuer.as_str(), self.client(flow).id.as_str());
        let id = claims::verify(parties, keys, text(tokens, "id_token"), &flow.nonce, now_s);
        let id = id.map_err(|why| {
            refused(&format!(
                "the identity provider's ID token {why}; ask an administrator to check [oidc] in scheduler.toml"
            ))
        })?;
        let (mut name, mut groups) = (claims::username(config, &id), claims::groups(config, &id));
        self.problem.send_replace(None);
        let mut lacks_verified = id["email_verified"].is_null();
        // Providers may leave these claims out of the ID token.
        if let Some(endpoint) = &endpoints.userinfo_endpoint
            && (name.is_none() || groups.is_none())
        {
            let more = self
                .get(endpoint, Some(text(tokens, "access_token")))
                .await?;
            if more["sub"] != id["sub"] {
                return Err(refused(
                    "the identity provider's user info belongs to another account than its ID token; sign in again",
                ));
            }
            lacks_verified &= more["email_verified"].is_null();
            name = name.or_else(|| claims::username(config, &more));
            groups = groups.or_else(|| claims::groups(config, &more));
        }
        let gaps = Gaps {
            email_verified: lacks_verified && config.username_claim == "email",
            groups: groups.is_none(),
            overage: claims::has_overage(config, &id),
        };
        let account = ProviderAccount {
            identity: Some(OidcIdentity {
                issuer: config.issuer.clone(),
                subject: text(&id, "sub").to_owned(),
            }),
            username: name.unwrap_or_default(),
            groups: groups.unwrap_or_default(),
            ..ProviderAccount::default()
        };
        Ok(Progress::Done(account, gaps))
    }

    async fn endpoints(&self) -> Result<Arc<Endpoints>, Status> {
        let cached = self.endpoints.lock().clone();
        if let Some((_, known)) = cached.filter(|(time, _)| time.elapsed() < CACHE_TIME) {
            return Ok(known);
        }
        let issuer = &self.config.issuer;
        let base = issuer.trim_end_matches('/');
        let url = format!("{base}/.well-known/openid-configuration");
        let found = serde_json::from_value::<Endpoints>(self.get(&url, None).await?);
        let found = found.map_err(|error| self.unavailable(&format!("discovery: {error}")))?;
        if found.issuer != *issuer {
            return Err(refused(&format!(
                "the identity provider has the wrong issuer, {} instead of {issuer}; ask an administrator to correct oidc.issuer in \
                 scheduler.toml",
                escape::bounded(&found.issuer, 200)
            )));
        }
        let found = Arc::new(found);
        *self.endpoints.lock() = Some((Instant::now(), Arc::clone(&found)));
        Ok(found)
    }

    async fn get(&self, url: &str, bearer: Option<&str>) -> Result<Value, Status> {
        let mut request = Request::get(self.url(url)?.as_str());
        if let Some(token) = bearer {
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        match self.send(request, String::new()).await? {
            (StatusCode::OK, json) if json.is_object() => Ok(json),
            (code, _) => {
                Err(self.unavailable(&format!("{url} returned {code} without the expected JSON")))
            }
        }
    }

    /// Sends a form as the client. The inner error is the provider's error code.
    async fn post(
        &self,
        client: &Client,
        endpoints: &Endpoints,
        url: &str,
        fields: &[(&str, &str)],
    ) -> Result<Result<Value, String>, Status> {
        let url = self.url(url)?;
        let attempt = |method| {
            let (head, body) = client.request(method, &url, fields);
            self.send(head, body)
        };
        let (first, second) =
            client.methods(endpoints.token_endpoint_auth_methods_supported.as_deref());
        let (mut code, mut json) = attempt(first).await?;
        if let Some(second) = second.filter(|_| is_refused(code, text(&json, "error"))) {
            let (other_code, other_json) = attempt(second).await?;
            if !is_refused(other_code, text(&other_json, "error")) {
                if !other_code.is_server_error() {
                    client.prefer(second);
                }
                (code, json) = (other_code, other_json);
            }
        }
        let error = text(&json, "error");
        if !error.is_empty() && !is_pending(error) {
            // Not for the audit trail: Entra ID's descriptions all differ, and each text gets its
            // own record.
            let said = format!("{error}: {}", text(&json, "error_description"));
            tracing::warn!(
                "the identity provider refused a request: {}",
                client.loggable(&said, fields)
            );
        }
        match error {
            "" if code == StatusCode::OK && json.is_object() => Ok(Ok(json)),
            error if !error.is_empty() && !code.is_server_error() => Ok(Err(error.to_owned())),
            _ => Err(self.unavailable(&format!("{url} returned {code} without the expected JSON"))),
        }
    }

    /// The status and the body, which is null if it is not JSON.
    async fn send(&self, request: Builder, body: String) -> Result<(StatusCode, Value), Status> {
        let _permit = self.requests.try_acquire().map_err(|_| {
            let text = "too many sign-ins are waiting for the identity provider; try again later";
            status::overloaded(text, DEADLINE)
        })?;
        let request = request
            .header(ACCEPT, "application/json")
            .header(USER_AGENT, "trainyard");
        let request = request.body(body.into_bytes());
        let request = request.map_err(|error| self.unavailable(&error.to_string()))?;
        let response = self.http.fetch(request, MAX_BYTES).await;
        let response = response.map_err(|why| self.unavailable(&why))?;
        let json = serde_json::from_slice(response.body()).unwrap_or_default();
        Ok((response.status(), json))
    }

    fn url(&self, text: &str) -> Result<Url, Status> {
        secure_url(text).ok_or_else(|| self.unavailable("one of its URLs does not use HTTPS"))
    }

    /// Not UNAVAILABLE: another scheduler would have no more success.
    fn unavailable(&self, why: &str) -> Status {
        let text = format!(
            "the identity provider {} is unavailable ({}); {TRY_LATER}",
            self.config.issuer,
            escape::bounded(why, 200)
        );
        status::precondition("PROVIDER_UNAVAILABLE", "", text)
    }
}

/// The authorization code with which the browser returned, if the response belongs to this flow.
fn code_of(flow: &LoginFlow, query: &str) -> Result<String, Status> {
    let fields: BTreeMap<_, _> = form_urlencoded::parse(query.as_bytes()).collect();
    let field = |name: &str| fields.get(name).map(|value| &**value);
    if field("state") != Some(flow.id.as_str()) {
        return Err(refused(
            "this response of the identity provider belongs to another sign-in; sign in again",
        ));
    }
    if field("iss").is_some_and(|issuer| issuer != flow.issuer) {
        return Err(refused(
            "this response has the wrong issuer, so it is not from this site's identity provider; sign in again",
        ));
    }
    if let Some((error, description)) = field("error").zip(field("error_description")) {
        let said = escape::bounded(&format!("{error}: {description}"), 500);
        tracing::warn!("a browser reports that the identity provider refused its sign-in: {said}");
    }
    match (field("error"), field("code")) {
        (None, Some(code)) => Ok(code.to_owned()),
        (Some(error), _) if CALLBACK_ERRORS.contains(&error) => Err(refused_by_provider(error)),
        _ => Err(refused(
            "the identity provider returned no code; sign in again, or ask an administrator to check the provider's log",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_callback_needs_the_state_and_the_issuer_of_its_flow() {
        let flow = LoginFlow {
            id: "s".into(),
            issuer: "https://id.example".into(),
            ..LoginFlow::default()
        };
        let code = |query| code_of(&flow, query).map_err(|it| it.message().to_owned());
        let good = "code=a%2Fb&state=s&iss=https%3A%2F%2Fid.example";
        assert_eq!(code(good).unwrap(), "a/b");
        for (query, why) in [
            ("code=c", "another sign-in"),
            ("code=c&state=t", "another sign-in"),
            ("code=c&state=s&iss=x", "wrong issuer"),
            ("error=access_denied&state=s", "denied"),
            ("error=invented&code=c&state=s", "no code"),
        ] {
            assert!(code(query).unwrap_err().contains(why), "{query}");
        }
    }
}
