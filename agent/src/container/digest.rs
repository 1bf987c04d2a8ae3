//! Asks a registry for the digest of an image, where the runtime cannot or does not.
//!
//! curl sends the requests, because it follows the host's certificates and proxy settings. It gets
//! passwords and tokens in a file in memory.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use trainyard_runtime::daemon::program::{self, Keep};
use trainyard_shared::job::image::Reference;

use super::command::plain;
use super::login::{HUB_OF_DOCKER, Login, LoginFile, ROOT_LOGINS};

/// How long a registry may take to answer if the node has a copy of the image.
pub(super) const PROMPTLY: Duration = Duration::from_secs(10);
/// Where Docker Hub answers.
pub(super) const DOCKER_HUB: &str = "registry-1.docker.io";
/// Root's logins for enroot.
const NETRC: &str = "/root/.config/enroot/.credentials";
const ACCEPT: &str = "Accept: application/vnd.oci.image.index.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, \
    application/vnd.oci.image.manifest.v1+json, application/vnd.docker.distribution.manifest.v2+json";
/// Most bytes of a response.
const RESPONSE_MAX: usize = 64 << 10;

pub(super) fn too_late() -> String {
    format!("no response within {} s", PROMPTLY.as_secs())
}

/// The digest, or why there is none.
pub(super) async fn ask(image: &Reference, login: Option<&Login>) -> Result<String, String> {
    let asking = async {
        match ask_by("https", image, login).await {
            // As apptainer does.
            Err(why) if why.starts_with("curl: (35)") && is_nearby(image.registry()) => {
                ask_by("http", image, login).await
            }
            answer => answer,
        }
    };
    let answer = tokio::time::timeout(PROMPTLY, asking).await;
    answer.unwrap_or_else(|_| Err(too_late()))
}

async fn ask_by(scheme: &str, image: &Reference, login: Option<&Login>) -> Result<String, String> {
    let host = match image.registry() {
        "docker.io" => DOCKER_HUB,
        host => host,
    };
    let (path, version) = (image.path(), image.version());
    let url = format!("{scheme}://{host}/v2/{path}/manifests/{version}");
    // Registries do not count HEAD requests against their rate limits.
    let head = ["--head", "--location", "--header", ACCEPT, "--url", &url];
    let mut response = curl(scheme, &head, None).await?;
    if let Some(challenge) = header(&response, "www-authenticate") {
        let mut authorization = basic(image.registry(), host, login);
        if let Some(realm) = parameter(challenge, "realm").filter(|it| it.contains("://")) {
            let service = format!(
                "service={}",
                parameter(challenge, "service").unwrap_or_default()
            );
            let scope = format!("scope=repository:{path}:pull");
            let query = ["--data-urlencode", &service, "--data-urlencode", &scope];
            let words = [&query[..], &["--get", "--url", realm]].concat();
            let body = curl(scheme, &words, authorization.as_deref()).await?;
            let body: Value = serde_json::from_str(&body).unwrap_or_default();
            let token = body["token"].as_str().or(body["access_token"].as_str());
            let token = token.filter(|it| it.bytes().all(|byte| byte.is_ascii_graphic()));
            authorization = Some(format!(
                "Bearer {}",
                token.ok_or("the registry refused the login")?
            ));
        }
        response = curl(scheme, &head, authorization.as_deref()).await?;
    }
    let status = response.lines().rfind(|line| line.starts_with("HTTP/"));
    let status = status
        .and_then(|line| line.split(' ').nth(1))
        .unwrap_or_default();
    let is_digest = |digest: &&str| Reference::parse(&format!("x@{digest}")).is_ok();
    let digest = header(&response, "docker-content-digest").filter(is_digest);
    let digest = digest.filter(|_| status == "200").map(str::to_owned);
    digest
        .ok_or_else(|| format!("the registry responded with HTTP status {status:.3} and no digest"))
}

/// Returns the output of curl. Only a request to a registry without TLS may be sent in the clear.
async fn curl(scheme: &str, words: &[&str], authorization: Option<&str>) -> Result<String, String> {
    let cannot = |error| format!("cannot run curl: {error}");
    let mut command = plain(Path::new("curl"));
    command.args(["--silent", "--show-error", "--globoff", "--proto"]);
    command.arg(format!("=https,{scheme}")).args(words);
    command.envs(super::proxy::variables());
    if let Some(value) = authorization {
        let file = LoginFile::new(format!("Authorization: {value}\n").as_bytes());
        let path = file.map_err(cannot)?.pass_to(&mut command);
        command.args(["--header", &format!("@{}", path.display())]);
    }
    let finished = program::run(&mut command, PROMPTLY, Keep::First(RESPONSE_MAX)).await;
    let finished = finished.map_err(cannot)?;
    if finished.status.is_some_and(|status| status.success()) {
        return Ok(finished.stdout);
    }
    Err(finished
        .stderr
        .lines()
        .next()
        .map_or_else(too_late, str::to_owned))
}

/// The job's login, or else root's, as the value of an `Authorization` header.
fn basic(registry: &str, host: &str, login: Option<&Login>) -> Option<String> {
    let encode = |user: &str, password: &str| STANDARD.encode(format!("{user}:{password}"));
    let key = if registry == "docker.io" {
        HUB_OF_DOCKER
    } else {
        registry
    };
    let of_docker = |path: &&str| {
        let file: Value = serde_json::from_slice(&std::fs::read(path).ok()?).ok()?;
        Some(file["auths"][key]["auth"].as_str()?.to_owned())
    };
    let of_enroot = || {
        let text = std::fs::read_to_string(NETRC).ok()?;
        let words: Vec<&str> = text.split_whitespace().collect();
        words.windows(6).find_map(|entry| match entry {
            ["machine", machine, "login", user, "password", password]
                if host.split(':').next() == Some(machine) =>
            {
                Some(encode(user, password))
            }
            _ => None,
        })
    };
    let secret = (login.map(|login| encode(&login.username, &login.password)))
        .or_else(|| ROOT_LOGINS.iter().find_map(of_docker))
        .or_else(of_enroot);
    secret.map(|secret| format!("Basic {secret}"))
}

/// The last value, which is that of the last response after redirects.
fn header<'r>(response: &'r str, name: &str) -> Option<&'r str> {
    let mut headers = response.lines().filter_map(|line| line.split_once(':'));
    Some(
        headers
            .rfind(|(key, _)| key.eq_ignore_ascii_case(name))?
            .1
            .trim(),
    )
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

    use super::*;

    /// A registry without TLS that hands out a token for the tag `1`.
    fn registry(digest: String) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let challenge = format!("Bearer realm=\"http://{address}/token\",service=\"a b\"");
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let mut request = [0; 4_096];
                let length = stream.read(&mut request).unwrap();
                let request = String::from_utf8_lossy(&request[..length]);
                let response = if request.starts_with("GET /token?service=a") {
                    "200 OK\r\n\r\n{\"token\": \"t\"}".to_owned()
                } else if !request.contains("Authorization: Bearer t\r\n") {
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
    #[ignore = "needs curl"]
    async fn a_registry_with_a_token_service_names_the_digest() {
        let digest = format!("sha256:{}", "a".repeat(64));
        let address = registry(digest.clone());
        let image = |tag| Reference::parse(&format!("{address}/a/b:{tag}")).unwrap();
        assert_eq!(ask(&image(1), None).await, Ok(digest));
        assert!(ask(&image(2), None).await.unwrap_err().contains("404"));
    }
}
