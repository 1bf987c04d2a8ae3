//! Client credentials: a certificate from the schedulers' CA, or an API token that is sent with
//! each request.
//!
//! The value of a token must never be printed, logged or included in an error.

use std::fmt;
use std::fs::File;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;

use serde::Deserialize;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Certificate, Channel, ClientTlsConfig};
use tonic::{Request, Status};

use super::config_error::ConfigError;
use super::local::AgentCredential;
use crate::tls::{Identity, Server};
use trainyard_shared::text::{file, token};

/// Metadata that is the same in all retries of a request, so that a delete or a cancellation is
/// applied once. It is not a field, because schedulers refuse fields from newer releases.
pub const REQUEST_ID: &str = "trainyard-request-id";
/// Takes precedence over a token in any file.
const TOKEN_VARIABLE: &str = "TRAINYARD_TOKEN";
/// Limit for reading a token file; a token has fewer than 100 bytes.
const MAX_FILE_BYTES: usize = 64 << 10;
/// Maximum length of `traceparent`. Version 00 has 55 bytes.
const PARENT_MAX: usize = 256;

/// How a client authenticates.
#[derive(Debug, Clone)]
pub enum Credentials {
    /// A client certificate, for mutual TLS.
    Certificate(Box<Identity>),
    /// A user's API token.
    Token {
        /// Certificate of the schedulers' authority, in PEM.
        authority: String,
        /// The `authorization` header of each call.
        header: MetadataValue<Ascii>,
    },
    /// The user or job that the agent of this host identifies.
    Agent(Arc<AgentCredential>),
}

impl From<Identity> for Credentials {
    fn from(identity: Identity) -> Self {
        Self::Certificate(Box::new(identity))
    }
}

/// The value of an API token.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub struct ApiToken(String);

impl fmt::Debug for ApiToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ApiToken")
    }
}

impl ApiToken {
    /// Reads `TRAINYARD_TOKEN`. `None` if it is unset or blank.
    #[must_use]
    pub fn of_environment() -> Option<Self> {
        let value = std::env::var(TOKEN_VARIABLE).ok()?;
        (!token::trim(&value).is_empty()).then_some(Self(value))
    }

    /// Reads a file that contains only the token and is not world-readable.
    pub fn read(path: &Path) -> Result<Self, ConfigError> {
        let text = File::open(path).and_then(|opened| file::read(opened, MAX_FILE_BYTES));
        let text = text.map_err(|error| ConfigError::Token {
            path: path.to_owned(),
            error,
        })?;
        check_private(path)?;
        Ok(Self(text))
    }
}

/// Refuses a file with a token that every user of the machine can read.
pub(super) fn check_private(path: &Path) -> Result<(), ConfigError> {
    let metadata = std::fs::metadata(path).map_err(|error| ConfigError::Token {
        path: path.to_owned(),
        error,
    })?;
    let mode = metadata.permissions().mode() & 0o777;
    if mode & 0o007 != 0 {
        return Err(ConfigError::Exposed {
            path: path.to_owned(),
            mode,
        });
    }
    Ok(())
}

impl Credentials {
    /// With a token, loads only `ca.pem` from `tls_dir`. Otherwise loads the client certificate
    /// too.
    pub fn load(tls_dir: &Path, token: Option<ApiToken>) -> Result<Self, ConfigError> {
        let Some(ApiToken(value)) = token else {
            return Ok(Identity::load(tls_dir)?.into());
        };
        let path = tls_dir.join("ca.pem");
        let authority = crate::text_file::open(&path)
            .map_err(|error| ConfigError::Authority { path, error })?;
        let value = token::trim(&value);
        let header = format!("Bearer {value}").parse::<MetadataValue<Ascii>>();
        let mut header = header
            .ok()
            .filter(|_| value.starts_with("ty_") || value.starts_with("tyv_"))
            .ok_or(ConfigError::NoToken)?;
        header.set_sensitive(true);
        Ok(Self::Token { authority, header })
    }

    /// TLS to a scheduler.
    pub(super) fn tls(&self) -> ClientTlsConfig {
        match self {
            Self::Certificate(identity) => identity.client_tls(Server::Member),
            Self::Token { authority, .. } => trusting(authority),
            Self::Agent(credential) => trusting(&credential.authority),
        }
    }

    pub(super) fn shown(&self, request_id: Option<&str>) -> CallMetadata {
        let token = match self {
            Self::Certificate(_) => None,
            Self::Token { header, .. } => Some(header.clone()),
            Self::Agent(credential) => Some(credential.header()),
        };
        CallMetadata {
            token,
            parent: parent(),
            request_id: request_id.and_then(|id| id.parse().ok()),
        }
    }
}

/// An authenticated channel to a scheduler, for the generated gRPC stubs.
pub type Calls = InterceptedService<Channel, CallMetadata>;

/// Adds the API token and the parent span to each call, if the client has them.
#[derive(Debug, Clone)]
pub struct CallMetadata {
    token: Option<MetadataValue<Ascii>>,
    parent: Option<MetadataValue<Ascii>>,
    request_id: Option<MetadataValue<Ascii>>,
}

/// The W3C `traceparent` that this program inherited in its environment.
fn parent() -> Option<MetadataValue<Ascii>> {
    let text = std::env::var("TRACEPARENT").ok()?;
    let text = Some(text.trim()).filter(|text| (1..=PARENT_MAX).contains(&text.len()));
    text?.parse().ok()
}

impl Interceptor for CallMetadata {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        let metadata = request.metadata_mut();
        if let Some(token) = &self.token {
            metadata.insert("authorization", token.clone());
        }
        if let Some(parent) = &self.parent {
            metadata.insert("traceparent", parent.clone());
        }
        if let Some(id) = &self.request_id {
            metadata.insert(REQUEST_ID, id.clone());
        }
        Ok(request)
    }
}

/// TLS for a client without a certificate, which trusts the schedulers of this authority.
pub(super) fn trusting(authority: &str) -> ClientTlsConfig {
    ClientTlsConfig::new()
        .domain_name(Server::Member.domain_name())
        .ca_certificate(Certificate::from_pem(authority))
}
