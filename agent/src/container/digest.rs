//! Asks a registry for the digest of an image, where the runtime cannot or does not.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use reqwest::header::{ACCEPT, AUTHORIZATION};
use reqwest::redirect::Policy;
use reqwest::{Method, Response, StatusCode, Url};
use serde_json::Value;
use tokio::task::spawn_blocking;
use tokio_rustls::rustls;
use trainyard_runtime::daemon::outbound::{self, root_cause};
use trainyard_runtime::registry_logins;
use trainyard_shared::job::image::Reference;

use super::login::{Login, ROOT_LOGINS};

/// How long a registry may take to answer if the node has a copy of the image.
pub(super) const PROMPTLY: Duration = Duration::from_secs(10);
/// Where Docker Hub answers.
pub(super) const DOCKER_HUB: &str = "registry-1.docker.io";
/// Root's logins for enroot.
const NETRC: &str = "/root/.config/enroot/.credentials";
const MANIFESTS: &str = "application/vnd.oci.image.index.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, \
    application/vnd.oci.image.manifest.v1+json, application/vnd.docker.distribution.manifest.v2+json";
/// Most bytes of a response.
const RESPONSE_MAX: usize = 64 << 10;

pub(super) fn too_late() -> String {
    format!("no response within {} s", PROMPTLY.as_secs())
}

enum Failure {
    /// No connection with TLS came about, and no certificate was refused.
    NoTls(String),
    Other(String),
}

impl From<reqwest::Error> for Failure {
    fn from(error: reqwest::Error) -> Self {
        let error = error.without_url();
        let cause = root_cause(&error);
        match cause.downcast_ref() {
            Some(rustls::Error::InvalidCertificate(_)) => Failure::Other(cause.to_string()),
            _ if error.is_connect() => Failure::NoTls(cause.to_string()),
            _ => Failure::Other(cause.to_string()),
        }
    }
}

fn failure(why: impl ToString) -> Failure {
    Failure::Other(why.to_string())
}

/// The digest, or why there is none.
pub(super) async fn ask(image: &Reference, login: Option<&Login>) -> Result<String, String> {
    let asking = async {
        match ask_by("https", image, login).await {
            // As apptainer does.
            Err(Failure::NoTls(_)) if is_nearby(image.registry()) => {
                ask_by("http", image, login).await
            }
            answer => answer,
        }
    };
    let answer = tokio::time::timeout(PROMPTLY, asking).await;
    let answer = answer.map_err(|_| too_late())?;
    answer.map_err(|(Failure::NoTls(why) | Failure::Other(why))| why)
}

async fn ask_by(scheme: &str, image: &Reference, login: Option<&Login>) -> Result<String, Failure> {
    let host = match image.registry() {
        "docker.io" => DOCKER_HUB,
        host => host,
    };
    let (path, version) = (image.path(), image.version());
    let url = format!("{scheme}://{host}/v2/{path}/manifests/{version}");
    let url = Url::parse(&url).map_err(failure)?;
    // Registries do not count HEAD requests against their rate limits.
    let mut response = send(scheme, Method::HEAD, url.clone(), None).await?;
    if let Some(challenge) = header(&response, "www-authenticate") {
        let mut authorization = basic(image, login).await;
        // The realm of a Basic challenge can be a URL too.
        let is_bearer = challenge.to_ascii_lowercase().starts_with("bearer ");
        if let Some(realm) = parameter(challenge, "realm").filter(|_| is_bearer) {
            let query = [
                (
                    "service",
                    parameter(challenge, "service").unwrap_or_default(),
                ),
                ("scope", &format!("repository:{path}:pull")),
            ];
            let realm = Url::parse_with_params(realm, query).map_err(failure)?;
            let granted = send(scheme, Method::GET, realm, authorization).await?;
            authorization = Some(format!("Bearer {}", token(granted).await?));
        }
        response = send(scheme, Method::HEAD, url, authorization).await?;
    }
    let status = response.status();
    let is_digest = |digest: &&str| Reference::parse(&format!("x@{digest}")).is_ok();
    let digest = header(&response, "docker-content-digest").filter(is_digest);
    let digest = digest
        .filter(|_| status == StatusCode::OK)
        .map(str::to_owned);
    let status = status.as_u16();
    digest.ok_or_else(|| {
        failure(format!(
            "the registry responded with HTTP status {status} and no digest"
        ))
    })
}

/// Only a request to a registry without TLS may be sent in the clear, and only one for a manifest
/// follows redirects.
async fn send(
    scheme: &str,
    method: Method,
    url: Url,
    authorization: Option<String>,
) -> Result<Response, Failure> {
    let mut client = outbound::client_of_agent()
        .map_err(failure)?
        .https_only(scheme == "https");
    let is_manifest = method == Method::HEAD;
    if is_manifest {
        client = client.redirect(Policy::default());
    }
    let mut request = client.build()?.request(method, url);
    if is_manifest {
        request = request.header(ACCEPT, MANIFESTS);
    }
    if let Some(value) = authorization {
        request = request.header(AUTHORIZATION, value);
    }
    Ok(request.send().await?)
}

/// The token in the response of a registry's token service.
async fn token(mut response: Response) -> Result<String, Failure> {
    let mut body = Vec::new();
    while body.len() < RESPONSE_MAX
        && let Some(chunk) = response.chunk().await?
    {
        body.extend(chunk);
    }
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    let token = body["token"].as_str().or(body["access_token"].as_str());
    token
        .map(str::to_owned)
        .ok_or_else(|| failure("the registry refused the login"))
}

/// The job's login, or else root's, as the value of an `Authorization` header.
async fn basic(image: &Reference, login: Option<&Login>) -> Option<String> {
    let login = match login {
        Some(login) => login.clone(),
        None => {
            let files = [ROOT_LOGINS[0], ROOT_LOGINS[1], NETRC].map(PathBuf::from);
            let image = image.to_string();
            let search = move || registry_logins::search(&files, [image]);
            Login::from(spawn_blocking(search).await.ok()?.logins.first()?)
        }
    };
    let secret = STANDARD.encode(format!("{}:{}", login.username, login.password));
    Some(format!("Basic {secret}"))
}

fn header<'r>(response: &'r Response, name: &str) -> Option<&'r str> {
    response.headers().get(name)?.to_str().ok()
}

fn parameter<'c>(challenge: &'c str, name: &str) -> Option<&'c str> {
    challenge
        .split_once(&format!("{name}=\""))?
        .1
        .split('"')
        .next()
}

/// Whether a registry is on this host or has a private address.
fn is_nearby(registry: &str) -> bool {
    let host = registry.split(':').next().unwrap_or_default();
    let address = host.parse::<Ipv4Addr>();
    host == "localhost" || address.is_ok_and(|it| it.is_loopback() || it.is_private())
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpListener;

    use trainyard_proto::v1::{ImageSourceRegistry, PrivateRegistryCredentials};

    use super::*;

    /// A registry without TLS that hands out a token for the tag `1`.
    fn registry(digest: String) -> String {
        registry_with("Bearer", "Bearer t", digest)
    }

    fn registry_with(scheme: &str, accepted: &'static str, digest: String) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let challenge = format!("{scheme} realm=\"http://{address}/token\",service=\"a b\"");
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let mut request = [0; 4_096];
                let length = stream.read(&mut request).unwrap();
                let request = String::from_utf8_lossy(&request[..length]);
                let response = if request.starts_with("GET /token?service=a") {
                    "200 OK\r\n\r\n{\"token\": \"t\"}".to_owned()
                } else if !request.contains(&format!("authorization: {accepted}\r\n")) {
                    format!("401 Unauthorized\r\nWww-Authenticate: {challenge}\r\n\r\n")
                } else if request.starts_with("HEAD /v2/a/b/manifests/1 ") {
                    format!("200 OK\r\nDocker-Content-Digest: {digest}\r\n\r\n")
                } else {
                    "404 Not Found\r\n\r\n".to_owned()
                };
                let _ = write!(stream, "HTTP/1.0 {response}");
            }
        });
        address
    }

    #[tokio::test]
    async fn a_registry_with_a_token_service_names_the_digest() {
        let digest = format!("sha256:{}", "a".repeat(64));
        let address = registry(digest.clone());
        let image = |tag| Reference::parse(&format!("{address}/a/b:{tag}")).unwrap();
        assert_eq!(ask(&image(1), None).await, Ok(digest));
        assert!(ask(&image(2), None).await.unwrap_err().contains("404"));
    }

    #[tokio::test]
    async fn a_basic_challenge_gets_the_login_even_if_its_realm_is_a_url() {
        let digest = format!("sha256:{}", "a".repeat(64));
        let address = registry_with("Basic", "Basic dTpw", digest.clone());
        let image = format!("{address}/a/b:1");
        let source = ImageSourceRegistry {
            image: image.clone(),
            credentials: Some(PrivateRegistryCredentials {
                username: "u".into(),
                password: "p".into(),
                ..PrivateRegistryCredentials::default()
            }),
            ..ImageSourceRegistry::default()
        };
        let login = Login::of(&source, &image);
        let image = Reference::parse(&image).unwrap();
        assert_eq!(ask(&image, login.as_ref()).await, Ok(digest));
    }
}
