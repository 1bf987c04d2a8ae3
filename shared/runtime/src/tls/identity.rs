//! The identity of a program: a certificate, its key, and the CA that the program trusts.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use rcgen::{CertificateParams, KeyPair};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use tokio_rustls::rustls::client::verify_server_name;
use tokio_rustls::rustls::server::ParsedCertificate;
use tonic::transport::{Certificate, ClientTlsConfig, Identity as TonicIdentity, ServerTlsConfig};
use trainyard_shared::text::time::readable_seconds;

use super::authority::RENEWED;
use super::error::TlsError;
use super::files::{self, PRIVATE, PUBLIC};
use super::role::{self, Certified, Role, Server};
use super::token::fingerprint;

/// Longest time that a handshake may take.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The age at which a certificate is renewed.
const RENEWAL_AGE_S: i64 = 7 * 86_400;
const HINT: &str =
    "create a new TLS directory with `trainyard-scheduler issue`, or join the host again";

/// A certificate, its key, and the authority it trusts.
#[derive(Clone, PartialEq, Eq)]
pub struct Identity {
    authority: String,
    certificate: String,
    key: String,
    cluster_id: String,
    role: Role,
    issued: jiff::Timestamp,
    expires: jiff::Timestamp,
    issuer: String,
}

/// Omits the private key.
impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity")
            .field("cluster_id", &self.cluster_id)
            .field("role", &self.role)
            .field("expires", &self.expires)
            .finish_non_exhaustive()
    }
}

impl Identity {
    /// Parses the three PEM texts, and checks that they belong together.
    pub fn new(authority: String, certificate: String, key: String) -> Result<Self, TlsError> {
        let (certified, der) = verify(&authority, &certificate)?;
        let parsed = role::parse(&der)?;
        let pair = KeyPair::from_pem(&key).map_err(|error| unreadable("the key", &error))?;
        if parsed.public_key().subject_public_key.data.as_ref() != pair.public_key_raw() {
            return Err(TlsError::Certificate("key.pem is not its key".to_owned()));
        }
        let time = |seconds| {
            jiff::Timestamp::from_second(seconds)
                .map_err(|error| unreadable("the validity period", &error))
        };
        Ok(Self {
            issued: time(certified.issued_s)?,
            expires: time(certified.expires_s)?,
            authority,
            certificate,
            key,
            cluster_id: certified.cluster_id,
            role: certified.role,
            issuer: certified.authority,
        })
    }

    /// Reads `ca.pem`, `cert.pem` and `key.pem` in `dir` and checks that they belong together, so
    /// that a mix-up shows here with a reason and not as a refused handshake.
    pub fn load(dir: &Path) -> Result<Self, TlsError> {
        let identity = Self::load_any(dir)?;
        identity.check_time(dir)?;
        Ok(identity)
    }

    /// Like [`load`](Self::load), but accepts an expired certificate.
    pub fn load_any(dir: &Path) -> Result<Self, TlsError> {
        Self::new(
            files::read(&dir.join("ca.pem"), HINT)?,
            files::read(&dir.join("cert.pem"), HINT)?,
            files::read_key(&dir.join("key.pem"), HINT)?,
        )
        .map_err(|error| TlsError::Content {
            path: dir.to_owned(),
            what: error.to_string(),
            hint: HINT,
        })
    }

    /// Fails if the certificate has expired by this host's clock. `dir` is used in the message.
    pub fn check_time(&self, dir: &Path) -> Result<(), TlsError> {
        let now = jiff::Timestamp::now();
        if self.expires > now {
            return Ok(());
        }
        Err(TlsError::Content {
            path: dir.join("cert.pem"),
            what: format!(
                "it expired at {}; this host's clock shows {}",
                readable_seconds(self.expires.as_second()),
                readable_seconds(now.as_second())
            ),
            hint: match self.role {
                Role::Node(_) => {
                    "run `trainyard node token create`, and then the `trainyard-agent join` command that it prints on this host; the node \
                     keeps its place"
                }
                Role::Client(_) => {
                    "ask an administrator for an invitation (`trainyard user invite`) or a new certificate (`trainyard-scheduler issue`)"
                }
                Role::Member(_) => HINT,
            },
        })
    }

    /// Writes `ca.pem`, `cert.pem` and `key.pem` (mode 0600) into `dir`, which is made if it is
    /// missing.
    pub fn save(&self, dir: &Path) -> Result<(), TlsError> {
        files::make_dir(dir)?;
        files::write(&dir.join("key.pem"), &self.key, PRIVATE)?;
        // Write the CAs first, because a new CA may have issued the certificate.
        files::write(&dir.join("ca.pem"), &self.authority, PUBLIC)?;
        files::write(&dir.join("cert.pem"), &self.certificate, PUBLIC)
    }

    /// Reads another's certificate in PEM, which may have expired. Also returns the hash of its
    /// key, as in [`Signed::key_hash`](super::Signed::key_hash).
    ///
    /// # Errors
    /// No CA that this identity trusts has issued it.
    pub fn examine(&self, certificate: &str) -> Result<(Certified, [u8; 32]), TlsError> {
        let (certified, der) = verify(&self.authority, certificate)?;
        let key = fingerprint(&role::parse(&der)?.public_key().subject_public_key.data);
        Ok((certified, key))
    }

    /// Whether the certificate has expired by this host's clock.
    #[must_use]
    pub fn has_expired(&self) -> bool {
        self.expires <= jiff::Timestamp::now()
    }

    /// Id of the group of schedulers that it belongs to.
    #[must_use]
    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// The scheduler, node or client that the certificate identifies.
    #[must_use]
    pub fn role(&self) -> &Role {
        &self.role
    }

    /// The end of the certificate's validity.
    #[must_use]
    pub fn expires(&self) -> jiff::Timestamp {
        self.expires
    }

    /// Id of the authority that has issued its certificate.
    #[must_use]
    pub fn issuer(&self) -> &str {
        &self.issuer
    }

    /// Returns this identity with other trusted CAs.
    ///
    /// # Errors
    /// None of them issued its certificate.
    pub fn trusting(&self, authorities: String) -> Result<Self, TlsError> {
        Self::new(authorities, self.certificate.clone(), self.key.clone())
    }

    /// The certificate in PEM.
    #[must_use]
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// Certificates of the authorities that it trusts, in PEM.
    #[must_use]
    pub fn authority(&self) -> &str {
        &self.authority
    }

    pub(super) fn key(&self) -> &str {
        &self.key
    }

    /// Whether renewal is due: after a week, so that a holder can stay away for eleven. `now_s` is
    /// in seconds since 1970.
    #[must_use]
    pub fn is_due(&self, now_s: i64) -> bool {
        let (from_s, end_s) = (self.issued.as_second(), self.expires.as_second());
        // An installation whose schedulers lack the CA's key has certificates that last for years.
        let is_old = now_s - from_s > RENEWAL_AGE_S && end_s - now_s < RENEWED.as_secs() as i64;
        is_old || self.is_urgent(now_s)
    }

    /// Whether renewal cannot wait: the certificate is not valid yet, or less than a third of its
    /// lifetime is left.
    #[must_use]
    pub fn is_urgent(&self, now_s: i64) -> bool {
        let (from_s, end_s) = (self.issued.as_second(), self.expires.as_second());
        self.is_early(now_s) || (end_s - now_s).saturating_mul(3) < end_s - from_s
    }

    /// Whether the certificate was issued by a clock that is far ahead of `now_s`.
    #[must_use]
    pub fn is_early(&self, now_s: i64) -> bool {
        now_s < self.issued.as_second().saturating_sub(role::BACKDATED_S)
    }

    /// Whether a client that expects this host name or address would refuse the certificate.
    #[must_use]
    pub fn lacks_host(&self, host: &str) -> bool {
        let lacks = || {
            let der = CertificateDer::from_pem_slice(self.certificate().as_bytes()).ok()?;
            let parsed = ParsedCertificate::try_from(&der).ok()?;
            Some(verify_server_name(&parsed, &host.try_into().ok()?).is_err())
        };
        lacks() == Some(true)
    }

    /// Creates a PKCS#10 request in PEM for renewal with the same key.
    pub fn request(&self) -> Result<String, TlsError> {
        request(&KeyPair::from_pem(&self.key)?)
    }

    /// Returns this identity with a new certificate for the same key.
    ///
    /// # Errors
    /// The certificate does not match the key or the CA.
    pub fn renewed(&self, authority: String, certificate: String) -> Result<Self, TlsError> {
        Self::new(authority, certificate, self.key.clone())
    }

    /// Server TLS that requires a client certificate from the same CA. The server must authorise
    /// calls itself, with [`peer_role`](super::peer_role). It also presents the CA certificate, for
    /// clients that know only its fingerprint.
    #[must_use]
    pub fn server_tls(&self) -> ServerTlsConfig {
        let chain = format!("{}{}", self.certificate, self.authority);
        ServerTlsConfig::new()
            .identity(TonicIdentity::from_pem(chain, &self.key))
            .client_ca_root(Certificate::from_pem(&self.authority))
            .timeout(HANDSHAKE_TIMEOUT)
    }

    /// Client TLS that verifies the server's role instead of its address.
    #[must_use]
    pub fn client_tls(&self, server: Server) -> ClientTlsConfig {
        ClientTlsConfig::new()
            .domain_name(server.domain_name())
            .ca_certificate(Certificate::from_pem(&self.authority))
            .identity(TonicIdentity::from_pem(&self.certificate, &self.key))
            .timeout(HANDSHAKE_TIMEOUT)
    }
}

fn unreadable(what: &str, error: &dyn fmt::Display) -> TlsError {
    TlsError::Certificate(format!("cannot parse {what}: {error}"))
}

/// Checks that one of the CAs has signed the certificate. Ignores the time.
fn verify(
    authorities: &str,
    certificate: &str,
) -> Result<(Certified, CertificateDer<'static>), TlsError> {
    let authorities = CertificateDer::pem_slice_iter(authorities.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| unreadable("the CA certificate", &error))?;
    let der = CertificateDer::from_pem_slice(certificate.as_bytes())
        .map_err(|error| unreadable("the certificate", &error))?;
    let certified = Certified::read(std::slice::from_ref(&der))?;
    let parsed = role::parse(&der)?;
    let mut issued_by_one = false;
    for authority in &authorities {
        let trusted = role::parse(authority)?;
        issued_by_one |= role::authority_cluster_id(authority)? == certified.cluster_id
            && parsed.issuer() == trusted.subject()
            && parsed.verify_signature(Some(trusted.public_key())).is_ok();
    }
    if !issued_by_one {
        return Err(TlsError::Certificate(
            "it was not issued by the certificate authority in ca.pem".to_owned(),
        ));
    }
    Ok((certified, der))
}

/// Creates a PKCS#10 request in PEM for this key.
pub(super) fn request(key: &KeyPair) -> Result<String, TlsError> {
    Ok(CertificateParams::default().serialize_request(key)?.pem()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::Authority;

    #[test]
    fn a_certificate_is_renewed_after_a_week() {
        let authority = Authority::create("c").unwrap();
        let identity = authority.issue(&Role::Client("a".to_owned())).unwrap();
        let day = |days: i64| identity.issued.as_second() + days * 86_400;
        assert_eq!(identity.expires.as_second(), day(90));
        assert!(!identity.is_due(day(7)));
        assert!(identity.is_due(day(8)));
        assert!(!identity.is_urgent(day(59)));
        assert!(identity.is_urgent(day(61)));
        let signed = authority.sign(identity.role(), &identity.request().unwrap());
        let newer = identity.renewed(identity.authority.clone(), signed.unwrap().certificate);
        assert_eq!(newer.unwrap().key, identity.key);
    }
}
