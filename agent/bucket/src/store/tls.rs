//! Decides which certificates of a store are trusted.

use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{self, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};

/// Trusts the host's authorities, and those of `SSL_CERT_FILE` and `SSL_CERT_DIR`.
pub(super) fn config() -> Result<ClientConfig, Error> {
    #[expect(
        deprecated,
        reason = "ring has no post-quantum key exchange; see docs/dev/dependencies.md"
    )]
    let provider = crypto::ring::default_provider();
    let verifier = Verifier(provider.signature_verification_algorithms);
    let builder = ClientConfig::builder_with_provider(Arc::new(provider));
    let builder = builder.with_safe_default_protocol_versions()?.dangerous();
    Ok(builder
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth())
}

struct Trusted {
    certificates: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
}

/// Read at the first handshake, which a store without TLS never has.
static TRUSTED: std::sync::LazyLock<Trusted> = std::sync::LazyLock::new(|| {
    let mut certificates = rustls_native_certs::load_native_certs().certs;
    if std::env::var_os("SSL_CERT_FILE").is_some() && std::env::var_os("SSL_CERT_DIR").is_none() {
        for directory in ["/etc/ssl/certs", "/etc/pki/tls/certs"].map(Path::new) {
            let found = rustls_native_certs::load_certs_from_paths(None, Some(directory));
            certificates.extend(found.certs);
        }
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates.iter().cloned());
    Trusted {
        certificates,
        roots,
    }
});

/// The usual checks, except that a server may present a trusted authority's own certificate, as
/// after `openssl req -x509`.
#[derive(Debug)]
struct Verifier(WebPkiSupportedAlgorithms);

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(own)?;
        let roots = &TRUSTED.roots;
        match verify_server_cert_signed_by_trust_anchor(&parsed, roots, chain, now, self.0.all) {
            // An expired certificate has an error of its own.
            Err(Error::InvalidCertificate(CertificateError::Other(_)))
                if TRUSTED.certificates.contains(own) => {}
            checked => checked?,
        }
        verify_server_name(&parsed, name).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
