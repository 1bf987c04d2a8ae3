//! Sends OpenDAL's requests, and repeats each that fails, so that an error in one page or part does
//! not restart a whole listing or upload. Every response that is no success becomes a
//! [`Rejection`], so that its status and its code are not read from a text.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use http::header::{CONTENT_LENGTH, RANGE};
use http::{HeaderMap, Method, Request, Response};
use opendal_core::raw::{format_content_md5_iter, percent_decode_path, percent_encode_path};
use opendal_core::{Buffer, Error, ErrorKind, HttpBody, HttpTransport, Result};
use reqwest::redirect::Policy;
use tokio::time::{sleep, timeout};
use tokio_rustls::rustls;
use trainyard_runtime::daemon::outbound;

use super::address::Service;
use super::azure;
use super::errors::{self, Rejection};
use super::signing::Signer;
use super::unfinished::Unfinished;

const CONNECT_MAX: Duration = Duration::from_secs(15);
/// How long a store may be silent. TCP notices a lost connection sooner.
const SILENCE_MAX: Duration = Duration::from_secs(300);
/// The slowest upload that is not taken for silence.
const SLOWEST_BYTES_PER_SECOND: u64 = 16 << 10;
/// The first and the longest pause before a request is sent again.
const PAUSES: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));
const REJECTION_BYTES: usize = 64 << 10;

#[derive(Clone)]
pub(super) struct Transport {
    client: reqwest::Client,
    service: Service,
    signer: Signer,
    pub(super) unfinished: Arc<Unfinished>,
    /// Whether a request that has failed is sent again.
    pub(super) repeats: bool,
    /// Added to the request that starts a multipart upload.
    pub(super) object_headers: HeaderMap,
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

fn parameter<'a>(request: &'a Request<Buffer>, name: &str) -> Option<&'a str> {
    let pairs = request.uri().query()?.split('&');
    let mut pairs = pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs.find(|pair| pair.0 == name).map(|pair| pair.1)
}

fn starts_upload(request: &Request<Buffer>) -> bool {
    request.method() == Method::POST && parameter(request, "uploads").is_some()
}

/// The ID of the upload that a request completes or aborts.
fn ended_upload(request: &Request<Buffer>) -> Option<String> {
    let id = parameter(request, "uploadId").filter(|_| request.method() != Method::PUT);
    id.map(percent_decode_path)
}

impl Transport {
    pub(super) fn new(service: &Service, unfinished: Unfinished) -> io::Result<Self> {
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
            service: service.clone(),
            signer: Signer::Anonymous,
            unfinished: Arc::new(unfinished),
            repeats: true,
            object_headers: HeaderMap::new(),
        })
    }

    /// Shares the connections, and signs for this region.
    pub(super) fn in_region(&self, region: &str) -> Self {
        Self {
            signer: Signer::new(&self.service, region),
            ..self.clone()
        }
    }

    /// Adds what OpenDAL omits.
    fn complete(&self, request: &mut Request<Buffer>) -> Result<()> {
        if starts_upload(request) {
            request.headers_mut().extend(self.object_headers.clone());
        }
        // Google and Ceph require it even without a body.
        if [Method::PUT, Method::POST].contains(request.method()) {
            let length = request.body().len().into();
            request.headers_mut().insert(CONTENT_LENGTH, length);
        }
        if azure::is_listing(request) {
            azure::ask_for_metadata(request)?;
        }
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
        Ok(())
    }

    async fn send(&self, request: &Request<Buffer>) -> Result<Response<HttpBody>> {
        let signed = self.signer.sign(request.clone()).await?;
        let body = request.body().to_bytes();
        let limit = SILENCE_MAX + Duration::from_secs(body.len() as u64 / SLOWEST_BYTES_PER_SECOND);
        let url = signed.uri().to_string();
        let sent = self.client.request(request.method().clone(), url);
        let sent = sent.headers(signed.headers().clone()).body(body).send();
        let mut response = within(limit, sent).await?;
        if !response.status().is_success() {
            return Err(rejection(response).await);
        }
        let (status, mut headers) = (response.status(), std::mem::take(response.headers_mut()));
        azure::keep_copy_status(&mut headers);
        // OpenDAL would name it in a copy, which needs a further permission. The ETag suffices.
        headers.remove("x-amz-version-id");
        let chunks = stream::try_unfold(response, |mut response| async move {
            let chunk = within(SILENCE_MAX, response.chunk()).await?;
            Ok(chunk.map(|chunk| (Buffer::from(chunk), response)))
        });
        let mut body = HttpBody::new(Box::pin(chunks.fuse()), None);
        // Only an object's data is streamed, so that a broken connection repeats any other request.
        if !request.headers().contains_key(RANGE) {
            let bytes = body.to_buffer().await?.to_bytes();
            let mut text = String::from_utf8_lossy(&bytes).into_owned();
            if azure::is_listing(request) {
                text = azure::keep_metadata(&text);
            } else if let Some(id) = azure::element(&text, "UploadId")
                && starts_upload(request)
            {
                let object = request.uri().to_string();
                let object = object.split('?').next().unwrap_or_default();
                let url = format!("{object}?uploadId={}", percent_encode_path(id));
                // A full disk is no reason to keep data from the store.
                let _ = self.unfinished.add(id, &url);
            }
            // Amazon can report the failure of a completion in the body of a success.
            if let Some(id) = ended_upload(request).filter(|_| !text.contains("<Error>")) {
                self.unfinished.end(&id, true);
            }
            body = HttpBody::new(stream::iter([Ok(Buffer::from(text))]), None);
        }
        let mut response = Response::new(body);
        (*response.status_mut(), *response.headers_mut()) = (status, headers);
        Ok(response)
    }
}

impl HttpTransport for Transport {
    async fn fetch(&self, mut request: Request<Buffer>) -> Result<Response<HttpBody>> {
        self.complete(&mut request)?;
        let (mut failed, mut pause) = (None, PAUSES.0);
        let patience = |error: &Error| {
            rejection_of(error).map_or_else(|| meaning(error).patience(), Rejection::patience)
        };
        let result = loop {
            match self.send(&request).await {
                Err(error)
                    if self.repeats
                        && failed.get_or_insert_with(Instant::now).elapsed() < patience(&error) => {
                }
                result => break result,
            }
            sleep(pause).await;
            pause = PAUSES.1.min(pause * 2);
        };
        if let Some(id) = ended_upload(&request).filter(|_| request.method() == Method::DELETE) {
            self.unfinished.end(&id, false);
        }
        result
    }
}
