//! The roles that certificates give to their holders, and the server names that go with them.

use std::fmt;
use std::str::FromStr;

use rustls_pki_types::CertificateDer;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{FromDer, X509Certificate};

use super::error::TlsError;
use trainyard_shared::names;

/// The kind of server that a client expects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Server {
    /// A scheduler.
    Member,
    /// An agent.
    Node,
}

impl Server {
    /// The DNS name in the certificate of such a server.
    #[must_use]
    pub fn domain_name(self) -> &'static str {
        match self {
            Server::Member => "member.trainyard",
            Server::Node => "node.trainyard",
        }
    }
}

/// Scheme of the URI that carries the role.
const SCHEME: &str = "trainyard://";
/// How long before its issue a certificate becomes valid, to allow for clock skew.
pub(super) const BACKDATED_S: i64 = 24 * 3_600;
const ID_RULE: &str = "use 1 to 64 letters, digits, `-`, `_`, `.` and `@`";

/// The kind and name of a certificate's holder.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// A scheduler, by its number in the replication group.
    Member(u64),
    /// An agent, by the id of its node.
    Node(String),
    /// A person or program that calls the client services.
    Client(String),
}

impl Role {
    /// Checks that the role's name is allowed in a certificate.
    pub fn check(&self) -> Result<(), TlsError> {
        let (what, name, rule) = match self {
            Role::Member(0) => ("member", "0", "scheduler IDs start at 1".to_owned()),
            Role::Member(_) => return Ok(()),
            Role::Node(name) => match names::check_node_id(name) {
                Ok(()) => return Ok(()),
                Err(error) => ("node", name.as_str(), error.to_string()),
            },
            Role::Client(name) if is_plain(name) => return Ok(()),
            Role::Client(name) => ("client", name.as_str(), ID_RULE.to_owned()),
        };
        Err(TlsError::Name {
            what,
            name: name.to_owned(),
            rule,
        })
    }

    /// The DNS name that clients verify for this role. `None` for a client.
    pub(super) fn dns_name(&self) -> Option<&'static str> {
        match self {
            Role::Member(_) => Some(Server::Member.domain_name()),
            Role::Node(_) => Some(Server::Node.domain_name()),
            Role::Client(_) => None,
        }
    }

    /// The URI that carries the role.
    pub(super) fn uri(&self, cluster_id: &str) -> String {
        format!("{SCHEME}{cluster_id}/{self}")
    }
}

/// `member/1`, `node/NAME`, `client/NAME`.
impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Role::Member(id) => write!(f, "member/{id}"),
            Role::Node(name) => write!(f, "node/{name}"),
            Role::Client(name) => write!(f, "client/{name}"),
        }
    }
}

/// The inverse of `Display`.
impl FromStr for Role {
    type Err = TlsError;

    fn from_str(text: &str) -> Result<Self, TlsError> {
        let malformed =
            || TlsError::Certificate(format!("{text:?} is not a member, node or client role"));
        let (kind, name) = text.split_once('/').ok_or_else(malformed)?;
        let role = match kind {
            "member" => Role::Member(name.parse().map_err(|_| malformed())?),
            "node" => Role::Node(name.to_owned()),
            "client" => Role::Client(name.to_owned()),
            _ => return Err(malformed()),
        };
        role.check()?;
        Ok(role)
    }
}

fn is_plain(name: &str) -> bool {
    (1..=64).contains(&name.len())
        && name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.' | b'@'))
}

/// Checks the id of a group of schedulers: 1 to 64 letters, digits, `-`, `_`, `.` and `@`, a UUID
/// by custom.
pub(super) fn check_cluster_id(cluster_id: &str) -> Result<(), TlsError> {
    if is_plain(cluster_id) {
        return Ok(());
    }
    Err(TlsError::Name {
        what: "cluster id",
        name: cluster_id.to_owned(),
        rule: ID_RULE.to_owned(),
    })
}

/// URI of the authority's own certificate.
pub(super) fn authority_uri(cluster_id: &str) -> String {
    format!("{SCHEME}{cluster_id}/authority")
}

/// The fields that Trainyard reads from a peer's certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certified {
    /// The installation that issued the certificate.
    pub cluster_id: String,
    /// The certificate's holder.
    pub role: Role,
    /// Serial number, in hexadecimal digits.
    pub serial: String,
    /// When it was issued, in seconds since 1970.
    pub issued_s: i64,
    /// When the certificate expires, in seconds since 1970.
    pub expires_s: i64,
    /// The issuing CA: the first digits of its key identifier.
    pub authority: String,
}

impl Certified {
    /// Parses a peer's certificates, which TLS must have verified already.
    ///
    /// # Errors
    /// They are not Trainyard certificates.
    pub fn read(certificates: &[CertificateDer<'_>]) -> Result<Self, TlsError> {
        let (cluster_id, role) = peer_role(certificates)?;
        let own = certificates
            .first()
            .ok_or_else(|| TlsError::Certificate("the peer presented no certificate".to_owned()))?;
        let certificate = parse(own)?;
        let validity = certificate.validity();
        Ok(Self {
            cluster_id,
            role,
            serial: serial(&certificate),
            issued_s: validity.not_before.timestamp() + BACKDATED_S,
            expires_s: validity.not_after.timestamp(),
            authority: issuer_id(&certificate),
        })
    }
}

/// Reads the cluster ID and role from a peer's first certificate, which TLS must have verified
/// already.
pub fn peer_role(certificates: &[CertificateDer<'_>]) -> Result<(String, Role), TlsError> {
    let own = certificates
        .first()
        .ok_or_else(|| TlsError::Certificate("the peer presented no certificate".to_owned()))?;
    let uri = trainyard_uri(own)?;
    let (cluster_id, role) = uri.split_once('/').unwrap_or_default();
    let role = role.parse()?;
    check_cluster_id(cluster_id)?;
    Ok((cluster_id.to_owned(), role))
}

/// The cluster id in the certificate of an authority.
pub(super) fn authority_cluster_id(certificate: &CertificateDer<'_>) -> Result<String, TlsError> {
    let uri = trainyard_uri(certificate)?;
    let cluster_id = uri
        .strip_suffix("/authority")
        .ok_or_else(|| TlsError::Certificate("not a CA certificate".to_owned()))?;
    check_cluster_id(cluster_id)?;
    Ok(cluster_id.to_owned())
}

/// The certificate's Trainyard URI, without the scheme. There must be exactly one, or the holder
/// would be ambiguous.
fn trainyard_uri(der: &CertificateDer<'_>) -> Result<String, TlsError> {
    let certificate = parse(der)?;
    let names = certificate.subject_alternative_name().map_err(|error| {
        TlsError::Certificate(format!(
            "cannot parse the subject alternative names: {error}"
        ))
    })?;
    let mut uris = names
        .iter()
        .flat_map(|names| names.value.general_names.iter())
        .filter_map(|name| match name {
            GeneralName::URI(uri) => uri.strip_prefix(SCHEME),
            _ => None,
        });
    match (uris.next(), uris.next()) {
        (Some(uri), None) => Ok(uri.to_owned()),
        (None, _) => Err(TlsError::Certificate(
            "it has no role; it was not issued by trainyard-scheduler".to_owned(),
        )),
        (Some(_), Some(_)) => Err(TlsError::Certificate("it has several roles".to_owned())),
    }
}

/// In hexadecimal, without leading zeros.
pub(super) fn serial(certificate: &X509Certificate<'_>) -> String {
    let digits = hex::encode(certificate.raw_serial());
    digits.trim_start_matches('0').to_owned()
}

/// First digits of the identifier of an authority's own key.
pub(super) fn key_id(certificate: &X509Certificate<'_>) -> String {
    let found =
        certificate
            .extensions()
            .iter()
            .find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::SubjectKeyIdentifier(id) => Some(digits(id.0)),
                _ => None,
            });
    found.unwrap_or_default()
}

/// The first digits of the issuer's key identifier.
fn issuer_id(certificate: &X509Certificate<'_>) -> String {
    let found =
        certificate
            .extensions()
            .iter()
            .find_map(|extension| match extension.parsed_extension() {
                ParsedExtension::AuthorityKeyIdentifier(id) => {
                    Some(digits(id.key_identifier.as_ref()?.0))
                }
                _ => None,
            });
    found.unwrap_or_default()
}

fn digits(id: &[u8]) -> String {
    hex::encode(id.get(..4).unwrap_or(id))
}

pub(super) fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, TlsError> {
    match X509Certificate::from_der(der) {
        Ok((_, certificate)) => Ok(certificate),
        Err(error) => Err(TlsError::Certificate(format!("unreadable: {error}"))),
    }
}
