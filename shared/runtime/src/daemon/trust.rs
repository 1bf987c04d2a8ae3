//! Decides which certificates of servers outside the installation are trusted: those of the host's
//! authorities, of `SSL_CERT_FILE` and `SSL_CERT_DIR`, and of a setting `ca`.

use std::env;
use std::fmt::Display;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use tokio_rustls::rustls::client::danger::{
    HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier,
};
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{self, WebPkiSupportedAlgorithms};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};

/// Reads the certificates of a setting `ca`.
///
/// # Errors
/// The file cannot be read, or contains no valid certificate.
pub fn read_ca(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let cannot = |error: &dyn Display| format!("{} cannot be read: {error}", path.display());
    let text = crate::text_file::open(path).map_err(|error| cannot(&error))?;
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    let all = all.map_err(|error| cannot(&error))?;
    if all.is_empty() {
        return Err(format!("{} contains no certificate", path.display()));
    }
    for certificate in &all {
        let added = RootCertStore::empty().add(certificate.clone());
        added.map_err(|error| cannot(&error))?;
    }
    Ok(all)
}

/// The usual checks, except that a server may present a trusted authority's own certificate, as
/// after `openssl req -x509`.
#[derive(Debug)]
pub(super) struct Verifier {
    algorithms: WebPkiSupportedAlgorithms,
    extra: Vec<CertificateDer<'static>>,
    /// Read at the first handshake, which a server without TLS never has.
    trusted: OnceLock<(Vec<CertificateDer<'static>>, RootCertStore)>,
}

impl Verifier {
    pub(super) fn new(extra: &[CertificateDer<'static>]) -> Arc<Self> {
        Arc::new(Self {
            algorithms: crate::tls::provider().signature_verification_algorithms,
            extra: extra.to_vec(),
            trusted: OnceLock::new(),
        })
    }

    fn load(&self) -> (Vec<CertificateDer<'static>>, RootCertStore) {
        let mut certificates = rustls_native_certs::load_native_certs().certs;
        // The library takes this file as a replacement for the host's authorities.
        if env::var_os("SSL_CERT_FILE").is_some() && env::var_os("SSL_CERT_DIR").is_none() {
            for directory in ["/etc/ssl/certs", "/etc/pki/tls/certs"].map(Path::new) {
                let found = rustls_native_certs::load_certs_from_paths(None, Some(directory));
                certificates.extend(found.certs);
            }
        }
        certificates.extend_from_slice(&self.extra);
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        (certificates, roots)
    }
}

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
        let (certificates, roots) = self.trusted.get_or_init(|| self.load());
        match verify_server_cert_signed_by_trust_anchor(
            &parsed,
            roots,
            chain,
            now,
            self.algorithms.all,
        ) {
            // An expired certificate has an error of its own.
            Err(Error::InvalidCertificate(CertificateError::Other(_)))
                if certificates.contains(own) => {}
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
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_authoritys_own_certificate_is_accepted_only_if_it_is_trusted_and_for_its_name() {
        let mut wanted = rcgen::CertificateParams::new(["id.example".to_owned()]).unwrap();
        wanted.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let signed = wanted.self_signed(&rcgen::KeyPair::generate().unwrap());
        let own = [signed.unwrap().der().clone()];
        let accepts = |extra, name: &'static str| {
            let (verifier, name) = (Verifier::new(extra), name.try_into().unwrap());
            let checked = verifier.verify_server_cert(&own[0], &[], &name, &[], UnixTime::now());
            checked.is_ok()
        };
        assert!(accepts(&own, "id.example"));
        assert!(!accepts(&own, "other.example") && !accepts(&[], "id.example"));
    }
}
