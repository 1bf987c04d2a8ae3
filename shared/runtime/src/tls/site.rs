//! A site's existing CA, which signs the CA of a new installation.
//!
//! The site's key is needed only for that one signature, so no scheduler ever has it. Trainyard's
//! programs trust only the installation's own CA, so other certificates that the site has issued
//! give no access.

use std::fmt;
use std::path::{Path, PathBuf};

use rcgen::{Issuer, KeyPair};
use x509_parser::prelude::X509Certificate;

use super::authority::Authority;
use super::error::TlsError;
use super::{bundle, files, role};
use trainyard_shared::text::time::readable_seconds;

const HINT: &str = "the directory's ca.pem must contain a CA certificate followed by its issuers, and ca.key must contain that CA's key";

/// The certificate, chain and key of a site's own CA.
pub struct Site {
    /// The certificate itself, in PEM.
    certificate: String,
    /// The chain from this certificate upwards, without the root, which peers already have.
    above: String,
    key: KeyPair,
    end_s: i64,
}

/// Omits the private key.
impl fmt::Debug for Site {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Site").finish_non_exhaustive()
    }
}

impl Site {
    /// Reads `ca.pem`, which may include its issuers, and `ca.key` in `dir`.
    ///
    /// # Errors
    /// They cannot sign a CA. The message says what to request from the site.
    pub fn load(dir: &Path) -> Result<Self, TlsError> {
        let path = dir.join("ca.pem");
        let text = files::read(&path, HINT)?;
        let key_path = dir.join(super::authority::KEY_FILE);
        let key = files::read_key(&key_path, HINT)?;
        let wrong = |path: &PathBuf, what: String| TlsError::Content {
            path: path.clone(),
            what,
            hint: HINT,
        };
        let unreadable = |what: String| wrong(&path, what);
        let chain = bundle::split(&text)
            .map_err(|error| unreadable(format!("contains no valid PEM certificates ({error})")))?;
        let parsed: Result<Vec<_>, _> = chain.iter().map(|(_, der)| role::parse(der)).collect();
        let parsed = parsed.map_err(|error| unreadable(error.to_string()))?;
        let [own, ..] = parsed.as_slice() else {
            return Err(unreadable("contains no PEM certificate".to_owned()));
        };
        check(own).map_err(unreadable)?;
        check_order(&parsed).map_err(unreadable)?;
        let key =
            KeyPair::from_pem(&key).map_err(|error| wrong(&key_path, unread_key(&key, &error)))?;
        if own.public_key().subject_public_key.data.as_ref() != key.public_key_raw() {
            let what =
                "is not the key of the first certificate in the ca.pem in the same directory";
            return Err(wrong(&key_path, what.to_owned()));
        }
        let end_s = own.validity().not_after.timestamp();
        let is_root =
            |certificate: &X509Certificate<'_>| certificate.issuer() == certificate.subject();
        let below_root = chain.iter().zip(&parsed).filter(|(_, one)| !is_root(one));
        let above = below_root.map(|((text, _), _)| text.as_str()).collect();
        let certificate = chain
            .first()
            .map_or_else(String::new, |(text, _)| text.clone());
        Ok(Self {
            certificate,
            above,
            key,
            end_s,
        })
    }

    /// Creates and signs an installation's CA.
    pub fn authority(&self, cluster_id: &str) -> Result<Authority, TlsError> {
        let issuer = Issuer::from_ca_cert_pem(&self.certificate, &self.key)?;
        Authority::below(cluster_id, &issuer, self.end_s, &self.above)
    }
}

/// Checks that the certificate may currently sign a CA certificate.
fn check(own: &X509Certificate<'_>) -> Result<(), String> {
    let constraints = own.basic_constraints().ok().flatten();
    let constraints = constraints.map(|found| found.value);
    if !constraints.is_some_and(|found| found.ca) {
        return Err(
            "the first certificate is not a CA certificate (no CA flag): request one with `basicConstraints = CA:TRUE`"
                .to_owned(),
        );
    }
    if constraints.is_some_and(|found| found.path_len_constraint == Some(0)) {
        return Err(
            "the first certificate allows no intermediate CA (path length 0), but the schedulers need their own: request one with path \
             length 1 or none"
                .to_owned(),
        );
    }
    let usage = own.key_usage().ok().flatten();
    if usage.is_some_and(|usage| !usage.value.key_cert_sign()) {
        return Err(
            "the first certificate may not sign other certificates: request one with the key usage `keyCertSign`"
                .to_owned(),
        );
    }
    let (now, validity) = (jiff::Timestamp::now(), own.validity());
    let at = |seconds| jiff::Timestamp::from_second(seconds).unwrap_or_default();
    let (from, end) = (
        at(validity.not_before.timestamp()),
        at(validity.not_after.timestamp()),
    );
    let shown = |time: jiff::Timestamp| readable_seconds(time.as_second());
    if end <= now {
        return Err(format!(
            "the first certificate expired at {}; this host's clock shows {}",
            shown(end),
            shown(now)
        ));
    }
    if from > now {
        return Err(format!(
            "the first certificate is not valid before {}; this host's clock shows {}",
            shown(from),
            shown(now)
        ));
    }
    Ok(())
}

/// Whether each certificate was issued by the next one.
fn check_order(chain: &[X509Certificate<'_>]) -> Result<(), String> {
    for (place, pair) in (1..).zip(chain.windows(2)) {
        if let [one, above] = pair
            && (one.issuer() != above.subject()
                || one.verify_signature(Some(above.public_key())).is_err())
        {
            return Err(format!(
                "certificate {} did not issue certificate {place}: order the certificates so that each is followed by its issuer",
                place + 1
            ));
        }
    }
    Ok(())
}

fn unread_key(text: &str, error: &rcgen::Error) -> String {
    let other = ["ENCRYPTED", "EC PRIVATE KEY", "RSA PRIVATE KEY"];
    if other.iter().any(|label| text.contains(label)) {
        "must be an unencrypted PKCS #8 key; convert it with `openssl pkcs8 -topk8 -nocrypt -in OLD -out ca.key`"
            .to_owned()
    } else {
        format!("not a PEM private key ({error})")
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, DnType, IsCa, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
        date_time_ymd,
    };

    use super::*;
    use crate::tls::{Identity, Role};

    fn params(name: &str, is_ca: IsCa) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = is_ca;
        params
    }

    fn any_depth() -> IsCa {
        IsCa::Ca(BasicConstraints::Unconstrained)
    }

    fn new_key() -> KeyPair {
        KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap()
    }

    fn write(dir: &Path, certificates: &str, key: &str) {
        std::fs::write(dir.join("ca.pem"), certificates).unwrap();
        files::write_key(&dir.join("ca.key"), key).unwrap();
    }

    #[test]
    fn a_group_gets_an_authority_below_an_intermediate_one() {
        let dir = tempfile::tempdir().unwrap();
        let (root_key, key) = (new_key(), new_key());
        let root = params("Root", any_depth()).self_signed(&root_key).unwrap();
        let issuer = Issuer::from_ca_cert_pem(&root.pem(), &root_key).unwrap();
        let own = params("Site", any_depth())
            .signed_by(&key, &issuer)
            .unwrap();
        write(dir.path(), &(own.pem() + &root.pem()), &key.serialize_pem());
        let authority = Site::load(dir.path()).unwrap().authority("c").unwrap();
        let identity = authority.issue(&Role::Member(1)).unwrap();
        assert_eq!(identity.cluster_id(), "c");
        let shown = bundle::split(identity.certificate()).unwrap();
        assert_eq!(
            shown.len(),
            3,
            "its own, the group's and the site's; the root is known"
        );
        let trusted = bundle::split(identity.authority()).unwrap();
        assert_eq!(
            trusted.len(),
            1,
            "whom else the site has certified is a stranger"
        );
        let member = dir.path().join("member");
        identity.save(&member).unwrap();
        authority.save_key(&member).unwrap();
        assert_eq!(Identity::load(&member).unwrap(), identity);
        let again = Authority::load(&member).unwrap();
        assert_eq!(again.chain(), authority.chain());

        write(
            dir.path(),
            &(root.pem() + &own.pem()),
            &root_key.serialize_pem(),
        );
        let error = Site::load(dir.path()).unwrap_err().to_string();
        assert!(
            error.contains("certificate 2 did not issue certificate 1"),
            "{error}"
        );
    }

    #[test]
    fn an_unusable_site_ca_is_explained() {
        let dir = tempfile::tempdir().unwrap();
        let key = new_key();
        let refused = |params: CertificateParams, text: &str, words: &str| {
            write(dir.path(), &params.self_signed(&key).unwrap().pem(), text);
            let error = Site::load(dir.path()).unwrap_err().to_string();
            assert!(error.contains(words), "{words}: {error}");
        };
        let own = key.serialize_pem();
        let flat = IsCa::Ca(BasicConstraints::Constrained(0));
        refused(params("x", IsCa::ExplicitNoCa), &own, "no CA flag");
        refused(params("x", IsCa::NoCa), &own, "no CA flag");
        refused(params("x", flat), &own, "path length 0");
        let mut expired = params("x", any_depth());
        expired.not_after = date_time_ymd(2020, 1, 1);
        refused(expired, &own, "expired at 2020-01-01");
        let mut early = params("x", any_depth());
        early.not_before = date_time_ymd(4000, 1, 1);
        refused(early, &own, "is not valid before 4000-01-01");
        let mut other = params("x", any_depth());
        other.key_usages = vec![KeyUsagePurpose::CrlSign];
        refused(other, &own, "keyCertSign");
        let good = || params("x", any_depth());
        refused(good(), &new_key().serialize_pem(), "is not the key of");
        refused(good(), "x", "not a PEM private key");
        let sec1 = "-----BEGIN EC PRIVATE KEY-----\nAAAA\n-----END EC PRIVATE KEY-----\n";
        refused(good(), sec1, "openssl pkcs8 -topk8");
        std::fs::write(dir.path().join("ca.pem"), "x").unwrap();
        let error = Site::load(dir.path()).unwrap_err().to_string();
        assert!(error.contains("contains no PEM certificate"), "{error}");
        std::fs::remove_file(dir.path().join("ca.pem")).unwrap();
        let error = Site::load(dir.path()).unwrap_err().to_string();
        assert!(error.contains("cannot read"), "{error}");
    }
}
