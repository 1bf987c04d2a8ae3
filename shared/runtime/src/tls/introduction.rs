//! The first connection to an installation, when only the fingerprint of its CA is known.
//!
//! The server must present the CA certificate with that fingerprint, and its own certificate,
//! signed by that CA or by a CA that it has signed. The client presents no certificate.

use std::sync::Arc;

use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::client::WebPkiServerVerifier;
use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::crypto::{
    CryptoProvider, verify_tls12_signature, verify_tls13_signature,
};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use tonic::transport::{ClientTlsConfig, Endpoint};

use super::identity::HANDSHAKE_TIMEOUT;
use super::role::Server;
use super::token::JoinToken;
use super::token::fingerprint;

/// Lets an endpoint reach the schedulers of this token and no other.
///
/// # Errors
/// TLS cannot be set up.
pub fn introduce(
    endpoint: Endpoint,
    token: &JoinToken,
) -> Result<Endpoint, tonic::transport::Error> {
    introduce_by_fingerprint(endpoint, token.authority())
}

/// Lets an endpoint reach only the schedulers whose CA has this fingerprint.
///
/// # Errors
/// TLS cannot be set up.
pub fn introduce_by_fingerprint(
    endpoint: Endpoint,
    authority: &[u8],
) -> Result<Endpoint, tonic::transport::Error> {
    let tls = ClientTlsConfig::new()
        .domain_name(Server::Member.domain_name())
        .timeout(HANDSHAKE_TIMEOUT);
    let verifier = ByFingerprint {
        authority: authority.to_vec(),
        provider: super::provider(),
    };
    endpoint.tls_config_with_verifier(tls, Arc::new(verifier))
}

#[derive(Debug)]
struct ByFingerprint {
    authority: Vec<u8>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for ByFingerprint {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let mut shown = others.iter();
        let authority = shown
            .find(|other| fingerprint(other).as_slice() == self.authority)
            .ok_or(Error::InvalidCertificate(CertificateError::UnknownIssuer))?;
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone().into_owned())?;
        let provider = Arc::clone(&self.provider);
        WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider)
            .build()
            .map_err(|error| Error::General(error.to_string()))?
            .verify_server_cert(own, others, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, own, signed, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, own, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = self.provider.signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}
