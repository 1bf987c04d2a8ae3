//! Download links for job files, which programs fetch without an Authorization header.
//!
//! A link contains the requesting user's API token and the name of one file, encrypted with a key
//! that all schedulers have. The link therefore expires with the token, grants no more than the
//! user's own rights, and works on any scheduler. No one else can read or forge its content.

use std::fmt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SecureRandom as _, SystemRandom};
use serde_json::json;

/// Binds the ciphertext to its use as a link.
const PURPOSE: &[u8] = b"batchai link";

/// One file of a job.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct File {
    /// Resource name of the job.
    pub(crate) job: String,
    /// UUID of the job.
    pub(crate) uid: String,
    pub(crate) attempt: u32,
    /// `stdouterr` or the id of an output directory.
    pub(crate) output_directory_id: String,
    /// Directory below it.
    pub(crate) directory: String,
    pub(crate) name: String,
}

/// Why a link cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Useless {
    Expired,
    Broken,
}

/// Seals and opens links.
pub(crate) struct LinkCipher(Vec<LessSafeKey>);

impl fmt::Debug for LinkCipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sealer").finish_non_exhaustive()
    }
}

impl LinkCipher {
    /// Uses the schedulers' shared keys. Without any, links work only on this scheduler until it
    /// restarts.
    pub(crate) fn new(keys: &[[u8; 32]]) -> Self {
        let mut own = [0; 32];
        let keys = if keys.is_empty() && SystemRandom::new().fill(&mut own).is_ok() {
            std::slice::from_ref(&own)
        } else {
            keys
        };
        let keys = keys.iter().filter_map(|key| {
            let key = UnboundKey::new(&AES_256_GCM, key).ok()?;
            Some(LessSafeKey::new(key))
        });
        Self(keys.collect())
    }

    /// Encrypts the link's payload. `None` if the system returns no random bytes.
    pub(crate) fn seal(&self, token: &str, file: &File, life: Duration) -> Option<String> {
        let end = (now() + life).as_secs();
        let text = json!([
            token,
            end,
            file.job,
            file.uid,
            file.attempt,
            file.output_directory_id,
            file.directory,
            file.name
        ]);
        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new().fill(&mut nonce).ok()?;
        let mut sealed = text.to_string().into_bytes();
        let key = self.0.first()?;
        let once = Nonce::assume_unique_for_key(nonce);
        key.seal_in_place_append_tag(once, Aad::from(PURPOSE), &mut sealed)
            .ok()?;
        Some(URL_SAFE_NO_PAD.encode([nonce.as_slice(), &sealed].concat()))
    }

    /// The token and the file of a link.
    pub(crate) fn open(&self, link: &str) -> Result<(String, File), Useless> {
        let (end, opened) = self.read(link).ok_or(Useless::Broken)?;
        if now().as_secs() > end {
            return Err(Useless::Expired);
        }
        Ok(opened)
    }

    fn read(&self, link: &str) -> Option<(u64, (String, File))> {
        let sealed = URL_SAFE_NO_PAD.decode(link).ok()?;
        let (nonce, sealed) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let text = self.0.iter().find_map(|key| {
            let mut text = sealed.to_vec();
            let nonce = Nonce::assume_unique_for_key(*nonce);
            let opened = key.open_in_place(nonce, Aad::from(PURPOSE), &mut text);
            Some(opened.ok()?.to_vec())
        })?;
        let (token, end, job, uid, attempt, output_directory_id, directory, name) =
            serde_json::from_slice(&text).ok()?;
        let file = File {
            job,
            uid,
            attempt,
            output_directory_id,
            directory,
            name,
        };
        Some((end, (token, file)))
    }
}

fn now() -> Duration {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_works_on_every_scheduler_until_it_expires() {
        let file = File {
            job: "workspaces/w/experiments/e/jobs/j".to_owned(),
            attempt: 2,
            name: "stdout.txt".to_owned(),
            ..File::default()
        };
        let (old, new) = ([1; 32], [2; 32]);
        let minute = Duration::from_secs(60);
        let link = LinkCipher::new(&[old])
            .seal("ty_secret", &file, minute)
            .unwrap();
        assert!(!link.contains("ty_"));
        let other = LinkCipher::new(&[new, old]);
        assert_eq!(
            other.open(&link),
            Ok(("ty_secret".to_owned(), file.clone()))
        );
        assert_eq!(LinkCipher::new(&[new]).open(&link), Err(Useless::Broken));
        let mut changed = link.into_bytes();
        changed[30] ^= 1;
        let changed = String::from_utf8(changed).unwrap();
        assert_eq!(other.open(&changed), Err(Useless::Broken));
        let past = LinkCipher(vec![]);
        assert_eq!(past.seal("t", &file, minute), None);
    }

    #[test]
    fn without_a_key_a_link_works_on_one_scheduler() {
        let (here, there) = (LinkCipher::new(&[]), LinkCipher::new(&[]));
        let link = here
            .seal("t", &File::default(), Duration::from_secs(60))
            .unwrap();
        assert!(here.open(&link).is_ok());
        assert_eq!(there.open(&link), Err(Useless::Broken));
    }
}
