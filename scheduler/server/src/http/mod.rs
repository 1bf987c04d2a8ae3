//! The HTTP port of a scheduler. It is disabled unless the configuration has `[http]`.
//!
//! The health check needs no authentication. Metrics are available to the local host and to clients
//! with the configured metrics token. Everything else requires an API token. Connections, headers
//! and bodies are limited, and a response must start before a timeout.

mod batchai;
mod body;
mod goodput;
mod local_user;
mod metrics;
mod schedulers;
mod sign_in;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::header::{CONTENT_TYPE, HOST, WWW_AUTHENTICATE};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Extension, Router};
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use trainyard_dashboard::auth::SingleSignOn;
use trainyard_dashboard::pages::FirstStorage;
use trainyard_http::Site;
use trainyard_runtime::daemon::web::{self, Caller, Certificate, LocalPrivilege};
use trainyard_runtime::daemon::{prometheus, spawn};
use trainyard_runtime::tls::TlsError;

use crate::config::Config;
use crate::context::Context;
use crate::pki::certificates::hosts;
use crate::router::request::MAX_CLIENT_BYTES;

pub use sign_in::Tokens;

/// Longest time until a response starts. Its body has no limit, because a log may grow for days.
const LONGEST: Duration = Duration::from_secs(60);
/// For how long a page of metrics counts, however many ask.
const FRESH: Duration = Duration::from_secs(1);
/// Purpose of the key of request ids.
const REQUEST_IDS: &str = "ids of HTTP requests";

/// The sockets, before anything is answered.
#[derive(Debug)]
pub struct Ports {
    main: TcpListener,
    certificate: Option<Arc<Certificate>>,
    plain: Option<TcpListener>,
}

/// Why the HTTP port cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum PortError {
    /// The address cannot be bound.
    #[error(
        "http.{key}: cannot listen on {address}: {source}; stop the process that uses the address, or configure another address"
    )]
    Listen {
        /// The key in `[http]`.
        key: &'static str,
        /// The value of that key.
        address: String,
        /// The error of `bind`.
        source: std::io::Error,
    },
    /// The certificate cannot be loaded or created.
    #[error("http.certificate: {0}")]
    Certificate(TlsError),
}

impl Ports {
    /// Listens where the configuration says, if it does.
    pub async fn open(config: &Config) -> Result<Option<Self>, PortError> {
        let Some(http) = &config.http else {
            return Ok(None);
        };
        let main = listen("listen", &http.listen).await?;
        let bound = main.local_addr().map_err(|source| PortError::Listen {
            key: "listen",
            address: http.listen.clone(),
            source,
        })?;
        let certificate = http
            .settings
            .certificate(bound, &config.tls_dir, hosts(config))
            .map_err(PortError::Certificate)?;
        let plain = match &http.plain_listen {
            None => None,
            Some(address) => Some(listen("plain_listen", address).await?),
        };
        Ok(Some(Self {
            main,
            certificate,
            plain,
        }))
    }

    /// Where the main one is.
    pub fn address(&self) -> Option<SocketAddr> {
        self.main.local_addr().ok()
    }
}

async fn listen(key: &'static str, address: &str) -> Result<TcpListener, PortError> {
    let bound = TcpListener::bind(address).await;
    bound.map_err(|source| PortError::Listen {
        key,
        address: address.to_owned(),
        source,
    })
}

/// Serves until the task is ended.
pub fn serve(context: &Arc<Context>, ports: Ports, site: Site) -> JoinHandle<()> {
    let scheme = if ports.certificate.is_some() {
        "https"
    } else {
        "http"
    };
    if let Some(address) = ports.address() {
        tracing::info!("{scheme}://{address}/ serves the dashboard and metrics");
        let listen = context.config.http.as_ref().map_or("", |http| &http.listen);
        let member = context.address_of(context.config.member_id);
        let member = member.unwrap_or_else(|| context.config.listen.clone());
        let url = || schedulers::dashboard_url(scheme, listen, address.port(), &member);
        context.dashboard_url.get_or_init(url);
    }
    let storage = (context.config.http.as_ref()).and_then(|http| http.first_storage.clone());
    let routes = routes(Arc::clone(context), site).layer(Extension(FirstStorage(storage)));
    let has_provider = context.logins.provider.is_some();
    let routes = move |is_tls| {
        if has_provider {
            routes.clone().layer(Extension(SingleSignOn { is_tls }))
        } else {
            routes.clone()
        }
    };
    let (main, local) = (routes(ports.certificate.is_some()), routes(false));
    spawn::spawn(async move {
        let main = web::serve(ports.main, ports.certificate, main);
        match ports.plain {
            None => main.await,
            Some(plain) => {
                tokio::join!(main, web::serve(plain, None, local));
            }
        }
    })
}

fn routes(context: Arc<Context>, site: Site) -> Router {
    let site = match context.secrets.derive(REQUEST_IDS).first() {
        Some(key) => site.with_key(key),
        None => site,
    };
    let site = site.with_schedulers(Arc::new(schedulers::Probe::new(Arc::clone(&context))));
    let batchai = batchai::router(&context, site.clone());
    Router::new()
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(ready))
        .route("/metrics", get(scrape))
        .with_state(Arc::clone(&context))
        .merge(trainyard_dashboard::router(site))
        .merge(batchai)
        .layer(DefaultBodyLimit::max(MAX_CLIENT_BYTES))
        .layer(from_fn_with_state(context, guard))
        .layer(Extension(Arc::new(LastPage::default())))
}

/// Bounds and counts every request.
async fn guard(State(context): State<Arc<Context>>, mut request: Request, next: Next) -> Response {
    let begun = Instant::now();
    let part = part(request.uri().path());
    // HTTP/2 names the host in the address instead.
    if let Some(host) = request.uri().authority().cloned()
        && !request.headers().contains_key(HOST)
        && let Ok(host) = HeaderValue::from_str(host.as_str())
    {
        request.headers_mut().insert(HOST, host);
    }
    let caller = request.extensions().get::<Caller>().copied();
    let handling = body::within(context.load.budget(), request, next);
    let answer = async {
        match caller {
            Some(caller) => trainyard_http::answer(caller.address.ip(), handling).await,
            None => handling.await,
        }
    };
    let answer = tokio::time::timeout(LONGEST, answer).await;
    let answer = answer.unwrap_or_else(|_| {
        let text = "the request timed out after a minute; try again later\n";
        (StatusCode::SERVICE_UNAVAILABLE, text).into_response()
    });
    let code = answer.status().as_u16();
    context.meters.requests.count(part, code, begun.elapsed());
    answer
}

/// What a request is for, as it is counted.
fn part(path: &str) -> &'static str {
    match path {
        "/healthz" | "/readyz" => "health",
        "/metrics" => "metrics",
        "/" | "/ui" => "ui",
        path if path.starts_with("/ui/") => "ui",
        _ => "api",
    }
}

/// Ready means: a leader is known, so that this member can answer or pass on any call.
async fn ready(State(context): State<Arc<Context>>) -> (StatusCode, &'static str) {
    if context.log.status().borrow().leader.is_some() {
        (StatusCode::OK, "ok\n")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "no leader is known\n")
    }
}

/// The page of metrics that was made last, and when. Its lock is also the turn to make the next.
#[derive(Debug, Default)]
struct LastPage(Mutex<Option<(Instant, String)>>);

async fn may_read_metrics(
    config: &Config,
    caller: Option<Caller>,
    privilege: &LocalPrivilege,
    headers: &HeaderMap,
) -> bool {
    let Some(http) = &config.http else {
        return false;
    };
    if http.settings.admits(None, headers) {
        return true;
    }
    let Some(local) = caller.filter(|caller| http.settings.admits(Some(caller), headers)) else {
        return false;
    };
    if !config.restrict_local_metrics {
        return true;
    }
    let look_up = async || {
        let found = tokio::task::spawn_blocking(move || local_user::is_privileged(local.address));
        // The kernel's table can miss a socket while others come and go, so a refusal is not
        // remembered.
        found.await.unwrap_or(false).then_some(()).ok_or(())
    };
    privilege.0.get_or_try_init(look_up).await.is_ok()
}

async fn scrape(
    State(context): State<Arc<Context>>,
    Extension(last): Extension<Arc<LastPage>>,
    caller: Option<Extension<Caller>>,
    privilege: Option<Extension<LocalPrivilege>>,
    headers: HeaderMap,
) -> Response {
    let caller = caller.map(|Extension(caller)| caller);
    let Extension(privilege) = privilege.unwrap_or_default();
    if !may_read_metrics(&context.config, caller, &privilege, &headers).await {
        let text = "to read metrics, send http.metrics_token of scheduler.toml as a bearer token\n";
        return (
            StatusCode::UNAUTHORIZED,
            [(WWW_AUTHENTICATE, "Bearer")],
            text,
        )
            .into_response();
    }
    let page = tokio::task::spawn_blocking(move || {
        let mut last = last.0.lock();
        match &*last {
            Some((made, page)) if made.elapsed() < FRESH => page.clone(),
            _ => {
                let members = crate::services::Members(Arc::clone(&context));
                let runtime = tokio::runtime::Handle::current();
                let warnings = runtime.block_on(members.own_warnings());
                let page = metrics::page(&context, warnings.len());
                *last = Some((Instant::now(), page.clone()));
                page
            }
        }
    });
    match page.await {
        Ok(page) => ([(CONTENT_TYPE, prometheus::CONTENT_TYPE)], page).into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}
