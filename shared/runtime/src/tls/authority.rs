//! The certificate authority (CA) of an installation, which issues all of its certificates.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, PublicKeyData, SanType, SigningKey, date_time_ymd,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;

use super::bundle;
use super::error::TlsError;
use super::files::{self, PRIVATE, PUBLIC};
use super::identity::Identity;
use super::role::{self, Role};
use super::token::fingerprint;

const DAY: Duration = Duration::from_secs(24 * 3_600);
/// Lifetime of certificates that the schedulers renew.
pub(super) const RENEWED: Duration = DAY.saturating_mul(90);
/// Lifetime of the CA and of certificates that are never renewed: longer than the hardware's.
const LASTING: Duration = DAY.saturating_mul(3_652);
/// The path length constraint that marks a CA whose key the schedulers hold. Old data: an offline
/// CA has 0.
const SHARED_DEPTH: u8 = 1;
/// The file that contains the CA's private key.
pub const KEY_FILE: &str = "ca.key";
/// The optional file with the certificates that link this CA to another one.
const CHAIN_FILE: &str = "chain.pem";
const HINT: &str = "use the authority/ directory that `trainyard-scheduler init` created";

/// Issues certificates. Its key is the root of all trust in the group: it belongs on the hosts of
/// schedulers and nowhere else.
pub struct Authority {
    cluster_id: String,
    certificate: String,
    /// Presented with issued certificates, to link them to a CA that peers already trust.
    chain: String,
    key: KeyPair,
    is_shared: bool,
    id: String,
    end_s: i64,
}

/// Which file is invalid, and why.
enum Unusable {
    Certificate(String),
    Key(String),
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority")
            .field("cluster_id", &self.cluster_id)
            .finish_non_exhaustive()
    }
}

impl Authority {
    /// Creates a self-signed CA. `cluster_id` usually comes from [`Self::new_cluster_id`].
    pub fn create(cluster_id: &str) -> Result<Self, TlsError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let certificate = own_params(cluster_id, &key)?.self_signed(&key)?.pem();
        Self::parse(&certificate, String::new(), &key.serialize_pem())
    }

    /// Creates a CA to replace this one. It is cross-signed, so peers that trust only the old CA
    /// accept its certificates.
    pub fn successor(&self) -> Result<Self, TlsError> {
        Self::create(&self.cluster_id)?.after(self)
    }

    /// Cross-signs this CA with `old`.
    ///
    /// # Errors
    /// The CAs belong to different installations.
    pub fn after(mut self, old: &Self) -> Result<Self, TlsError> {
        if self.cluster_id != old.cluster_id {
            return Err(TlsError::Certificate(format!(
                "the new certificate authority belongs to installation {}, but this is installation {}",
                self.cluster_id, old.cluster_id
            )));
        }
        let mut params = own_params(&self.cluster_id, &self.key)?;
        params.use_authority_key_identifier_extension = true;
        end_by(&mut params, old.end_s);
        let issuer = Issuer::from_ca_cert_pem(&old.certificate, &old.key)?;
        let vouched = params.signed_by(&self.key, &issuer)?.pem();
        self.chain.insert_str(0, &vouched);
        Ok(self)
    }

    /// Creates an intermediate CA under a site's CA. `above` is the chain from the site's CA
    /// upwards.
    pub(super) fn below(
        cluster_id: &str,
        issuer: &Issuer<'_, impl SigningKey>,
        end_s: i64,
        above: &str,
    ) -> Result<Self, TlsError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut params = own_params(cluster_id, &key)?;
        params.use_authority_key_identifier_extension = true;
        end_by(&mut params, end_s);
        let certificate = params.signed_by(&key, issuer)?.pem();
        let chain = format!("{certificate}{above}");
        Self::parse(&certificate, chain, &key.serialize_pem())
    }

    /// A new random id for a group of schedulers.
    #[must_use]
    pub fn new_cluster_id() -> String {
        uuid::Uuid::new_v4().to_string()
    }

    /// Reads `ca.pem` and `ca.key` in `dir`. During a rotation `ca.pem` contains two CAs, and the
    /// key selects one.
    pub fn load(dir: &Path) -> Result<Self, TlsError> {
        let (path, key_path) = (dir.join("ca.pem"), dir.join(KEY_FILE));
        let certificates = files::read(&path, HINT)?;
        let key = files::read_key(&key_path, HINT)?;
        let chain = dir.join(CHAIN_FILE);
        let chain = if chain.exists() {
            files::read(&chain, HINT)?
        } else {
            String::new()
        };
        Self::assemble(&certificates, chain, &key).map_err(|unusable| {
            let (path, what) = match unusable {
                Unusable::Certificate(what) => (path, what),
                Unusable::Key(what) => (key_path, what),
            };
            TlsError::Content {
                path,
                what,
                hint: HINT,
            }
        })
    }

    /// Builds a CA from PEM texts.
    ///
    /// # Errors
    /// A text is malformed, or the key matches no certificate.
    pub fn parse(certificates: &str, chain: String, key: &str) -> Result<Self, TlsError> {
        Self::assemble(certificates, chain, key).map_err(|unusable| match unusable {
            Unusable::Certificate(what) | Unusable::Key(what) => TlsError::Certificate(what),
        })
    }

    fn assemble(certificates: &str, chain: String, key: &str) -> Result<Self, Unusable> {
        let unreadable = |error: &dyn fmt::Display| {
            Unusable::Certificate(format!("not a PEM certificate ({error})"))
        };
        CertificateDer::from_pem_slice(certificates.as_bytes()).map_err(|e| unreadable(&e))?;
        let certificates = bundle::split(certificates).map_err(|e| unreadable(&e))?;
        let key = KeyPair::from_pem(key)
            .map_err(|error| Unusable::Key(format!("not a PEM private key ({error})")))?;
        for (certificate, der) in certificates {
            let wrong = |error: TlsError| Unusable::Certificate(error.to_string());
            let cluster_id = role::authority_cluster_id(&der).map_err(wrong)?;
            let certified = role::parse(&der).map_err(wrong)?;
            if certified.public_key().subject_public_key.data.as_ref() != key.public_key_raw() {
                continue;
            }
            let constraints = certified.basic_constraints().ok().flatten();
            let depth = constraints.and_then(|found| found.value.path_len_constraint);
            return Ok(Self {
                cluster_id,
                is_shared: depth == Some(u32::from(SHARED_DEPTH)),
                id: role::key_id(&certified),
                end_s: certified.validity().not_after.timestamp(),
                certificate,
                chain,
                key,
            });
        }
        Err(Unusable::Key(
            "not the key of the ca.pem in the same directory".to_owned(),
        ))
    }

    /// Writes `ca.pem` and `ca.key` (mode 0600) into `dir`, which is made if it is missing.
    pub fn save(&self, dir: &Path) -> Result<(), TlsError> {
        files::make_dir(dir)?;
        self.save_key(dir)?;
        files::write(&dir.join("ca.pem"), &self.certificate, PUBLIC)
    }

    /// Writes `ca.key` (mode 0600) and the chain into a scheduler's TLS directory.
    pub fn save_key(&self, dir: &Path) -> Result<(), TlsError> {
        let chain = dir.join(CHAIN_FILE);
        if !self.chain.is_empty() || chain.exists() {
            // Write the chain first: without it, peers would not trust what the key signs.
            files::write(&chain, &self.chain, PUBLIC)?;
        }
        files::write(&dir.join(KEY_FILE), &self.key.serialize_pem(), PRIVATE)
    }

    /// Identifies this CA within the installation, as in
    /// [`Certified::authority`](super::Certified::authority).
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// When the certificate expires, in seconds since 1970.
    #[must_use]
    pub fn end_s(&self) -> i64 {
        self.end_s
    }

    /// The PEM chain that is presented with the certificates that this CA issues.
    #[must_use]
    pub fn chain(&self) -> &str {
        &self.chain
    }

    /// Id of the group of schedulers.
    #[must_use]
    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// Whether this CA was created for the schedulers to hold its key and issue certificates.
    #[must_use]
    pub fn is_shared(&self) -> bool {
        self.is_shared
    }

    /// Its certificate in PEM.
    #[must_use]
    pub fn certificate(&self) -> &str {
        &self.certificate
    }

    /// The private key in PEM, for another scheduler that will issue certificates.
    #[must_use]
    pub fn key(&self) -> String {
        self.key.serialize_pem()
    }

    /// The SHA-256 of the CA's certificate in DER.
    pub fn fingerprint(&self) -> Result<[u8; 32], TlsError> {
        let der = CertificateDer::from_pem_slice(self.certificate.as_bytes());
        let der = der.map_err(|error| TlsError::Certificate(error.to_string()))?;
        Ok(fingerprint(&der))
    }

    /// Makes a key and a certificate for that role.
    pub fn issue(&self, role: &Role) -> Result<Identity, TlsError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let life = if self.is_shared { RENEWED } else { LASTING };
        let signed = self.certify(role, &key, life, &[])?;
        Identity::new(
            self.certificate.clone(),
            signed.certificate,
            key.serialize_pem(),
        )
    }

    /// Issues a certificate with `role` for the key of a PKCS#10 request in PEM. The request's
    /// other fields are ignored.
    ///
    /// # Errors
    /// The request or the role is invalid.
    pub fn sign(&self, role: &Role, request: &str) -> Result<Signed, TlsError> {
        self.sign_for_hosts(role, request, &[])
    }

    /// As [`Self::sign`], for a server that clients also know by these names and addresses.
    pub fn sign_for_hosts(
        &self,
        role: &Role,
        request: &str,
        hosts: &[String],
    ) -> Result<Signed, TlsError> {
        let request = CertificateSigningRequestParams::from_pem(request)?;
        self.certify(role, &request.public_key, RENEWED, hosts)
    }

    fn certify(
        &self,
        role: &Role,
        key: &impl PublicKeyData,
        life: Duration,
        hosts: &[String],
    ) -> Result<Signed, TlsError> {
        role.check()?;
        if self.end_s <= jiff::Timestamp::now().as_second() {
            return Err(TlsError::Certificate(format!(
                "the certificate authority expired at {}; restore a backup with `trainyard-scheduler restore --out`, which creates a new one",
                trainyard_shared::text::time::readable_seconds(self.end_s)
            )));
        }
        let mut params = self.params(&format!("Trainyard {role}"), life);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.subject_alt_names = vec![SanType::URI(
            role.uri(&self.cluster_id).as_str().try_into()?,
        )];
        if let Some(name) = role.dns_name() {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
            params
                .subject_alt_names
                .push(SanType::DnsName(name.try_into()?));
            add_hosts(&mut params, hosts)?;
        }
        let issuer = Issuer::from_ca_cert_pem(&self.certificate, &self.key)?;
        let certificate = params.signed_by(key, &issuer)?;
        let parsed = role::parse(certificate.der())?;
        Ok(Signed {
            serial: role::serial(&parsed),
            issued_s: parsed.validity().not_before.timestamp() + role::BACKDATED_S,
            expires_s: parsed.validity().not_after.timestamp(),
            key_hash: fingerprint(key.der_bytes()),
            certificate: certificate.pem() + &self.chain,
        })
    }
}

/// A certificate that an authority has just signed.
#[derive(Debug, Clone)]
pub struct Signed {
    /// In PEM.
    pub certificate: String,
    /// In hexadecimal digits.
    pub serial: String,
    /// When it was issued, in seconds since 1970.
    pub issued_s: i64,
    /// When the certificate expires, in seconds since 1970.
    pub expires_s: i64,
    /// Fingerprint of its public key.
    pub key_hash: [u8; 32],
}

impl Authority {
    /// Issues an HTTPS certificate and its key, both in PEM. The certificate has no role, so it
    /// gives no access to Trainyard's services.
    ///
    /// # Errors
    /// A host is neither a DNS name nor an IP address.
    pub fn issue_site(&self, hosts: &[String]) -> Result<(String, String), TlsError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut params = self.params("Trainyard HTTP", RENEWED);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        add_hosts(&mut params, hosts)?;
        let issuer = Issuer::from_ca_cert_pem(&self.certificate, &self.key)?;
        let certificate = params.signed_by(&key, &issuer)?;
        Ok((certificate.pem() + &self.chain, key.serialize_pem()))
    }

    /// Common parameters of issued certificates, which expire no later than the CA.
    fn params(&self, subject: &str, life: Duration) -> CertificateParams {
        let mut params = params(subject, life);
        params.use_authority_key_identifier_extension = true;
        end_by(&mut params, self.end_s);
        params
    }
}

fn add_hosts(params: &mut CertificateParams, hosts: &[String]) -> Result<(), TlsError> {
    for host in hosts {
        params.subject_alt_names.push(match host.parse() {
            Ok(address) => SanType::IpAddress(address),
            Err(_) => SanType::DnsName(host.as_str().try_into()?),
        });
    }
    Ok(())
}

/// The parameters of a CA certificate, whether self-signed or not.
fn own_params(cluster_id: &str, key: &KeyPair) -> Result<CertificateParams, TlsError> {
    role::check_cluster_id(cluster_id)?;
    let mut params = params(&format!("Trainyard authority {cluster_id}"), LASTING);
    // Two authorities of one group need names that differ.
    let id = fingerprint(key.public_key_raw());
    let id = hex::encode(&id[..8]);
    params
        .distinguished_name
        .push(DnType::OrganizationalUnitName, id);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(SHARED_DEPTH));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.subject_alt_names = vec![SanType::URI(
        role::authority_uri(cluster_id).as_str().try_into()?,
    )];
    Ok(params)
}

/// What all certificates have in common: a subject and the time they are valid.
fn params(subject: &str, life: Duration) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    // X.509 limits common names to 64 characters. The URI has the full name.
    let subject: String = subject.chars().take(64).collect();
    params.distinguished_name.push(DnType::CommonName, subject);
    let now_s = jiff::Timestamp::now().as_second();
    // Backdate the certificate for hosts whose clocks are behind.
    let from_s = now_s.saturating_sub(role::BACKDATED_S);
    let from = date_time_ymd(1970, 1, 1) + Duration::from_secs(from_s.unsigned_abs());
    params.not_before = from;
    params.not_after = from + Duration::from_secs(role::BACKDATED_S.unsigned_abs()) + life;
    params
}

/// Caps the validity at the issuer's expiry, `end_s`, in seconds since 1970.
fn end_by(params: &mut CertificateParams, end_s: i64) {
    let end = date_time_ymd(1970, 1, 1) + Duration::from_secs(end_s.max(0).unsigned_abs());
    params.not_after = params.not_after.min(end);
}
