//! Sends OpenDAL's requests: connections, proxies and time limits. Every response that is no
//! success becomes a [`Rejection`], so that its status and its code are not read from a text.

use std::io;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use http::{HeaderMap, Method, Request, Response};
use opendal_core::raw::format_content_md5_iter;
use opendal_core::{Buffer, Error, ErrorKind, HttpBody, HttpTransport, Result};
use reqwest::redirect::Policy;
use tokio::time::{sleep, timeout};
use tokio_rustls::rustls;
use trainyard_runtime::daemon::outbound;

use super::address::{Address, Service};
use super::azure;
use super::errors::{self, Rejection};

const CONNECT_MAX: Duration = Duration::from_secs(15);
/// How long a store may be silent. TCP notices a lost connection sooner.
const SILENCE_MAX: Duration = Duration::from_secs(300);
/// The slowest upload that is not taken for silence.
const SLOWEST_BYTES_PER_SECOND: u64 = 16 << 10;
/// The pauses before a part is sent again. After them, its whole upload restarts.
const PART_PAUSES: [u64; 5] = [0, 1, 2, 4, 8];
const REJECTION_BYTES: usize = 64 << 10;

pub(super) struct Transport {
    client: reqwest::Client,
    service: Service,
}

/// Why a request has no response. Errors of TLS, the URL or a redirection are final.
fn no_response(error: reqwest::Error) -> Error {
    let error = error.without_url();
    let cause = outbound::root_cause(&error);
    let is_lasting = error.is_builder()
        || error.is_redirect()
        || error.is_connect() && cause.is::<rustls::Error>();
    let failure = Error::new(ErrorKind::Unexpected, cause.to_string());
    if is_lasting {
        return failure;
    }
    failure.set_temporary()
}

async fn within<T>(limit: Duration, work: impl Future<Output = reqwest::Result<T>>) -> Result<T> {
    let silent = |_| Error::new(ErrorKind::Unexpected, "no response").set_temporary();
    let result = timeout(limit, work).await.map_err(silent)?;
    result.map_err(no_response)
}

fn header(headers: &HeaderMap, name: &str) -> Option<String> {
    Some(headers.get(name)?.to_str().ok()?.to_owned())
}

async fn rejection(mut response: reqwest::Response) -> Error {
    let mut body = Vec::new();
    while body.len() < REJECTION_BYTES
        && let Ok(Some(chunk)) = within(SILENCE_MAX, response.chunk()).await
    {
        body.extend(chunk);
    }
    let body = String::from_utf8_lossy(&body);
    let element = |name: &str| azure::element(&body, name).map(str::to_owned);
    let code = element("Code").or_else(|| header(response.headers(), "x-ms-error-code"));
    let rejection = Rejection {
        status: response.status().as_u16(),
        code: code.unwrap_or_default(),
        message: element("Message").unwrap_or_default(),
        region: header(response.headers(), "x-amz-bucket-region").or_else(|| element("Region")),
    };
    Error::new(ErrorKind::Unexpected, "rejected").set_source(rejection)
}

pub(super) fn rejection_of(error: &Error) -> Option<&Rejection> {
    std::error::Error::source(error)?.downcast_ref()
}

/// What an error of OpenDAL means. It finds some errors itself, in the body of a success.
pub(super) fn meaning(error: &Error) -> errors::Error {
    if let Some(rejection) = rejection_of(error) {
        return rejection.error();
    }
    let message = errors::short(error.message());
    match error.kind() {
        ErrorKind::NotFound => errors::Error::NotFound,
        ErrorKind::ConditionNotMatch => errors::Error::Changed,
        _ if error.is_temporary() => errors::Error::Temporary(message),
        _ => errors::Error::Refused(message),
    }
}

impl Transport {
    pub(super) fn new(address: &Address) -> io::Result<Self> {
        // The other redirections may turn a change into a GET, whose success would mean nothing.
        let redirects = Policy::custom(|attempt| match attempt.status().as_u16() {
            307 | 308 if attempt.previous().len() < 10 => attempt.follow(),
            _ => attempt.stop(),
        });
        let builder = outbound::client_of_agent()?
            .connect_timeout(CONNECT_MAX)
            .redirect(redirects);
        Ok(Self {
            client: builder.build().map_err(io::Error::other)?,
            service: address.service.clone(),
        })
    }

    /// Adds the headers that OpenDAL omits. No signature covers them.
    fn complete(&self, request: &mut Request<Buffer>) {
        let added = match &self.service {
            // The store then refuses damaged data. Buckets with Object Lock require it.
            Service::S3 { .. } if request.method() == Method::PUT => {
                let is_copy = request.headers().contains_key("x-amz-copy-source");
                let sum = (!is_copy).then(|| format_content_md5_iter(request.body().clone()));
                sum.map(|sum| ("content-md5", sum))
            }
            // The token of a request does not cover the source of a copy.
            Service::Azure {
                sas_token: Some(token),
                ..
            } => header(request.headers(), "x-ms-copy-source")
                .map(|source| ("x-ms-copy-source", format!("{source}?{token}"))),
            _ => None,
        };
        if let Some((name, Ok(value))) = added.map(|(name, text)| (name, text.try_into())) {
            request.headers_mut().insert(name, value);
        }
    }

    async fn send(&self, request: &Request<Buffer>) -> Result<Response<HttpBody>> {
        let body = request.body().to_bytes();
        let limit = SILENCE_MAX + Duration::from_secs(body.len() as u64 / SLOWEST_BYTES_PER_SECOND);
        let url = request.uri().to_string();
        let sent = self.client.request(request.method().clone(), url);
        let sent = sent.headers(request.headers().clone()).body(body).send();
        let mut response = within(limit, sent).await?;
        if !response.status().is_success() {
            return Err(rejection(response).await);
        }
        let (status, mut headers) = (response.status(), std::mem::take(response.headers_mut()));
        azure::keep_copy_status(&mut headers);
        let chunks = stream::try_unfold(response, |mut response| async move {
            let chunk = within(SILENCE_MAX, response.chunk()).await?;
            Ok(chunk.map(|chunk| (Buffer::from(chunk), response)))
        });
        let mut body = HttpBody::new(Box::pin(chunks.fuse()), None);
        if azure::is_listing(request) {
            let listing = body.to_buffer().await?.to_bytes();
            let listing = azure::keep_metadata(&String::from_utf8_lossy(&listing));
            body = HttpBody::new(stream::iter([Ok(Buffer::from(listing))]), None);
        }
        let mut response = Response::new(body);
        (*response.status_mut(), *response.headers_mut()) = (status, headers);
        Ok(response)
    }
}

impl HttpTransport for Transport {
    async fn fetch(&self, mut request: Request<Buffer>) -> Result<Response<HttpBody>> {
        self.complete(&mut request);
        if let Service::Azure {
            account,
            key,
            sas_token,
        } = &self.service
            && azure::is_listing(&request)
        {
            let key = key.as_deref().filter(|_| sas_token.is_none());
            request = azure::ask_for_metadata(request, account, key).await?;
        }
        let query = request.uri().query().unwrap_or_default();
        let is_part = query.contains("partNumber=") || query.contains("blockid=");
        for seconds in PART_PAUSES.into_iter().filter(|_| is_part) {
            match self.send(&request).await {
                Err(error) if matches!(meaning(&error), errors::Error::Temporary(_)) => {
                    sleep(Duration::from_secs(seconds)).await;
                }
                result => return result,
            }
        }
        self.send(&request).await
    }
}
