//! Parses PEM bundles of certificates, and builds TLS server configurations from them.

use std::sync::Arc;

use rustls_pki_types::pem::{self, PemObject};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::server::danger::ClientCertVerifier;

use super::error::TlsError;
use super::role;

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

/// Splits a bundle into certificates, each as PEM and DER.
pub(super) fn split(text: &str) -> Result<Vec<(String, CertificateDer<'static>)>, pem::Error> {
    let blocks = text.split_inclusive(END);
    let blocks = blocks.filter_map(|block| Some(block.split_once(BEGIN)?.1));
    let blocks = blocks.map(|rest| {
        let block = format!("{BEGIN}{rest}\n");
        let der = CertificateDer::from_pem_slice(block.as_bytes())?;
        Ok((block, der))
    });
    blocks.collect()
}

/// A CA from a trust bundle.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trusted {
    /// Identifies the CA within the installation.
    pub id: String,
    /// Its certificate in PEM.
    pub certificate: String,
    /// When the certificate expires, in seconds since 1970.
    pub end_s: i64,
}

/// Parses the CAs in the text of a `ca.pem`.
pub fn trusted(text: &str) -> Result<Vec<Trusted>, TlsError> {
    let certificates = split(text).map_err(|error| TlsError::Certificate(error.to_string()))?;
    let read = |(certificate, der): (String, CertificateDer<'static>)| {
        let parsed = role::parse(&der)?;
        Ok(Trusted {
            id: role::key_id(&parsed),
            end_s: parsed.validity().not_after.timestamp(),
            certificate,
        })
    };
    certificates.into_iter().map(read).collect()
}

/// The certificates of a text, the holder's own first.
pub(crate) fn chain(text: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    CertificateDer::pem_slice_iter(text.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|error| format!("not a list of PEM certificates ({error})"))
}

pub(crate) fn private_key(text: &str) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_slice(text.as_bytes())
        .map_err(|error| format!("not a PEM private key ({error})"))
}

/// The cryptography of every connection.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange; see docs/dev/dependencies.md"
)]
#[must_use]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// A server configuration that presents `chain`. Without `clients`, it requests no client
/// certificate.
pub(crate) fn server(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    clients: Option<Arc<dyn ClientCertVerifier>>,
    protocols: &[&[u8]],
) -> Result<Arc<ServerConfig>, String> {
    let builder = ServerConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?;
    let builder = match clients {
        Some(clients) => builder.with_client_cert_verifier(clients),
        None => builder.with_no_client_auth(),
    };
    let mut config = builder
        .with_single_cert(chain, key)
        .map_err(|error| error.to_string())?;
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    Ok(Arc::new(config))
}
