//! Secrets of jobs, clusters and storage: encrypted (*sealed*) before they reach the log, and
//! decrypted for the nodes that need them.
//!
//! All schedulers have the same key, `secrets.pem`, next to their certificates. A secret is blank
//! in its resource and stored separately in the state in encrypted form, so a scheduler's data, a
//! backup or an API response reveals nothing.
//!
//! A secret must never reach the log, the disk, a response or an error unencrypted.

use std::path::{Path, PathBuf};

use prost::Message as _;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::digest::{SHA256, digest};
use ring::hmac;
use ring::rand::{SecureRandom as _, SystemRandom};
use tonic::Status;
use trainyard_core::{State, sealed_parts};
use trainyard_proto::v1::{
    Desired, EnvironmentVariable, EnvironmentVariableWithSecretValue, JobSpec, NodeSetup,
    PrivateRegistryCredentials, RegistryLogin, RemoteStorage, RemoteVolume, SharedDirectory,
    SlurmSettings, StorageCredentials,
};
use trainyard_runtime::tls::{self, TlsError};
use trainyard_shared::job::encrypted_variables::{self, is_encrypted};
use trainyard_shared::job::remote_storage;
use trainyard_store::v1::SecretValues;

use crate::rpc::status;

/// Name of the file.
pub const KEY_FILE: &str = "secrets.pem";
/// The label of the PEM blocks.
const TAG: &str = "TRAINYARD SECRETS KEY";
const KEY_LEN: usize = 32;
/// Length of the key ID that prefixes sealed data.
const ID_LEN: usize = 8;
/// Most bytes of scripts and environments in one message to an agent.
const MAX_SCRIPTS_BYTES: usize = 32 << 20;
const HINT: &str = "copy it from the certificate authority's directory or from another scheduler";

/// The keys of this scheduler: the first seals, all of them open.
#[derive(Debug, Default)]
pub struct Keyring(Vec<Key>);

#[derive(Debug)]
struct Key {
    id: [u8; ID_LEN],
    key: LessSafeKey,
    /// Makes keys for other purposes.
    base: hmac::Key,
}

/// Why secrets cannot be decrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DecryptError {
    /// They were sealed with a key that is not here.
    #[error(
        "its secrets were encrypted with a key that this scheduler does not have; give all schedulers the same {KEY_FILE}"
    )]
    OtherKey,
    /// The sealed data is missing or has been altered.
    #[error("its secrets are damaged or lost; create it again")]
    Damaged,
}

/// The text of a key file with a new key.
///
/// # Errors
/// The system gives no random bytes.
pub fn new_key() -> Result<String, std::io::Error> {
    let mut key = [0; KEY_LEN];
    SystemRandom::new()
        .fill(&mut key)
        .map_err(|_| std::io::Error::other("the operating system returned no random bytes"))?;
    Ok(pem::encode(&pem::Pem::new(TAG, key)))
}

impl Keyring {
    /// Reads the key file in `dir`. `None`: there is none, as in a group that an older release
    /// made.
    ///
    /// # Errors
    /// It cannot be read or holds something else.
    pub fn load(dir: &Path) -> Result<Option<Self>, TlsError> {
        let path = dir.join(KEY_FILE);
        path.exists().then(|| Self::read(&path)).transpose()
    }

    /// Reads a key file.
    ///
    /// # Errors
    /// It cannot be read or holds something else.
    pub fn read(path: &Path) -> Result<Self, TlsError> {
        let text = tls::read_key(path, HINT).map_err(|error| match error {
            // The usual advice is about certificates.
            TlsError::KeyExposed { path, mode } => TlsError::Content {
                path,
                what: format!("can be read by every user of this machine (mode {mode:o})"),
                hint: "run `chmod 600` on the file. If another user may have read it, treat the secrets of jobs and the keys in backups as compromised",
            },
            other => other,
        })?;
        Self::parse(path, &text)
    }

    fn parse(path: &Path, text: &str) -> Result<Self, TlsError> {
        let wrong = |what: String| TlsError::Content {
            path: PathBuf::from(path),
            what,
            hint: HINT,
        };
        let blocks = pem::parse_many(text).map_err(|error| wrong(error.to_string()))?;
        let keys: Option<Vec<Key>> = blocks
            .iter()
            .map(|block| Key::new(block.contents()).filter(|_| block.tag() == TAG))
            .collect();
        keys.filter(|keys| !keys.is_empty())
            .map(Self)
            .ok_or_else(|| wrong(format!("contains no {TAG}")))
    }

    /// Whether it can seal.
    #[must_use]
    pub fn has_key(&self) -> bool {
        !self.0.is_empty()
    }

    /// Derives keys for another purpose. They are equal on all schedulers and reveal nothing about
    /// these keys.
    pub fn derive(&self, purpose: &str) -> Vec<[u8; KEY_LEN]> {
        let keys = self.0.iter().filter_map(|key| {
            let tag = hmac::sign(&key.base, purpose.as_bytes());
            tag.as_ref().try_into().ok()
        });
        keys.collect()
    }

    /// Seals values. Nothing for none.
    pub fn seal(&self, values: &SecretValues) -> Option<Vec<u8>> {
        let seal = |values: &SecretValues| self.seal_for("", values.encode_to_vec());
        if values.encrypted_variables.is_empty() && values.registry_logins.is_empty() {
            return seal(values);
        }
        let mut others = values.clone();
        let variables = SecretValues {
            encrypted_variables: std::mem::take(&mut others.encrypted_variables),
            registry_logins: std::mem::take(&mut others.registry_logins),
            ..SecretValues::default()
        };
        let has_others = others != SecretValues::default();
        let others = if has_others {
            seal(&others)?
        } else {
            Vec::new()
        };
        Some(sealed_parts::join(&others, &seal(&variables)?))
    }

    /// Seals bytes so that only [`Keyring::open_for`] with the same purpose opens them. `None`:
    /// there is no key.
    pub fn seal_for(&self, purpose: &str, mut text: Vec<u8>) -> Option<Vec<u8>> {
        let Key { id, key, .. } = self.0.first()?;
        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new().fill(&mut nonce).ok()?;
        key.seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::from(purpose),
            &mut text,
        )
        .ok()?;
        Some([id.as_slice(), &nonce, &text].concat())
    }

    /// Opens what was sealed.
    ///
    /// # Errors
    /// It cannot be.
    pub fn open(&self, sealed: &[u8]) -> Result<SecretValues, DecryptError> {
        let (others, last) = sealed_parts::split(sealed).unwrap_or((&[], sealed));
        let mut opened = self.open_for("", last)?;
        if !others.is_empty() {
            // Two encoded messages in a row are decoded as one.
            opened.extend(self.open_for("", others)?);
        }
        SecretValues::decode(opened.as_slice()).map_err(|_| DecryptError::Damaged)
    }

    /// Opens what [`Keyring::seal_for`] sealed.
    ///
    /// # Errors
    /// The key is not here, or the bytes have changed.
    pub fn open_for(&self, purpose: &str, sealed: &[u8]) -> Result<Vec<u8>, DecryptError> {
        let (id, rest) = sealed
            .split_first_chunk::<ID_LEN>()
            .ok_or(DecryptError::Damaged)?;
        let (nonce, text) = rest
            .split_first_chunk::<NONCE_LEN>()
            .ok_or(DecryptError::Damaged)?;
        let mut keys = self.0.iter();
        let key = keys
            .find(|key| key.id == *id)
            .ok_or(DecryptError::OtherKey)?;
        let mut text = text.to_vec();
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let opened = key.key.open_in_place(nonce, Aad::from(purpose), &mut text);
        Ok(opened.map_err(|_| DecryptError::Damaged)?.to_vec())
    }

    /// Takes the values of secrets out of a new job or cluster, and gives them sealed; empty if it
    /// has none.
    ///
    /// # Errors
    /// This scheduler has no key.
    pub fn take(&self, from: &mut impl HasSecrets) -> Result<Vec<u8>, Status> {
        let values = extract(from);
        if values == SecretValues::default() {
            return Ok(Vec::new());
        }
        self.seal_or_refuse(&values)
    }

    /// Seals the values of a request.
    ///
    /// # Errors
    /// This scheduler has no key.
    pub fn seal_or_refuse(&self, values: &SecretValues) -> Result<Vec<u8>, Status> {
        self.seal(values).ok_or_else(|| {
            status::precondition(
                "NO_SECRETS_KEY",
                "secrets",
                format!(
                    "this installation has no key to encrypt secrets. `trainyard-scheduler issue --member` creates {KEY_FILE} in the \
                     certificate authority's directory; copy that file into the tls_dir of every scheduler and restart the schedulers"
                ),
            )
        })
    }

    /// Adds the decrypted secrets to a node's desired state. A failure to decrypt is sent to the
    /// node, which reports it to the user.
    pub fn fill(&self, desired: &mut Desired, state: &State) {
        defer_large_scripts(desired, state);
        let assignments = desired.assignments.iter_mut();
        let lists = assignments.flat_map(|it| [&mut it.cluster_volumes, &mut it.job_volumes]);
        for volumes in lists.chain(desired.setup.iter_mut().map(|order| &mut order.volumes)) {
            for remote in remote_storage::in_volumes(volumes) {
                remote.credentials = self.credentials_of(remote, state);
            }
        }
        for assignment in &mut desired.assignments {
            let needs_script = state.needs_script(assignment);
            if let Some(spec) = &mut assignment.spec {
                let sealed = state.sealed_secrets(&assignment.job);
                if !assignment.image.is_empty() {
                    assignment.registry_logins = self.logins_in(sealed).unwrap_or_default();
                }
                // An allocation may have nothing to seal.
                let is_allocation = spec.slurm_settings.iter().any(|it| it.allocation);
                let is_wanted = needs_script && (sealed.is_some() || !is_allocation);
                let kept_blank = spec.slurm_settings.take_if(|_| !is_wanted);
                let filled = self.put(spec, sealed);
                spec.slurm_settings = spec.slurm_settings.take().or(kept_blank);
                assignment.shortcoming = filled.err().map_or_else(String::new, |e| e.to_string());
            }
        }
        if let Some(order) = &mut desired.setup
            && let Some(task) = order.setup_task.take()
        {
            let mut setup = NodeSetup {
                setup_task: Some(task),
                ..NodeSetup::default()
            };
            let filled = self.put(&mut setup, state.sealed_secrets(&order.cluster));
            order.shortcoming = filled.err().map_or_else(String::new, |e| e.to_string());
            order.setup_task = setup.setup_task;
        }
    }

    /// Replaces the credentials of a binding with their sealed form.
    ///
    /// # Errors
    /// This scheduler has no key.
    pub fn seal_credentials(&self, remote: &mut RemoteStorage) -> Result<(), Status> {
        if let Some(credentials) = remote.credentials.take() {
            let values = remote_storage::values(&credentials).into_iter();
            remote.encrypted_credentials = self.seal_or_refuse(&SecretValues {
                variables: values
                    .chain([remote.url.as_str()])
                    .map(str::to_owned)
                    .collect(),
                ..SecretValues::default()
            })?;
        }
        Ok(())
    }

    /// Adds the credentials with which an agent mounts the storage of a directory.
    pub fn unlock(&self, mut directory: SharedDirectory, state: &State) -> SharedDirectory {
        if let Some(remote) = &mut directory.remote {
            remote.credentials = self.credentials_of(remote, state);
        }
        directory
    }

    /// Does not decrypt the job's script, which can be large.
    fn logins_in(&self, sealed: Option<&[u8]>) -> Option<Vec<RegistryLogin>> {
        let (_, kept) = sealed_parts::split(sealed?)?;
        Some(self.open(kept).ok()?.registry_logins)
    }

    fn credentials_of(&self, remote: &RemoteVolume, state: &State) -> Option<StorageCredentials> {
        let values = self.open(state.sealed_secrets(&remote.binding)?).ok()?;
        let [
            access_key_id,
            secret_access_key,
            account_key,
            sas_token,
            url,
        ] = <[String; 5]>::try_from(values.variables).ok()?;
        // The binding may have changed since the volume was resolved.
        (url == remote.url).then_some(StorageCredentials {
            access_key_id,
            secret_access_key,
            account_key,
            sas_token,
        })
    }

    fn put(&self, into: &mut impl HasSecrets, sealed: Option<&[u8]>) -> Result<(), DecryptError> {
        let has_script = into.slurm_settings().is_some() || into.environment().is_some();
        let has_encrypted = into.variables().iter().any(is_encrypted);
        let (variables, credentials) = into.places();
        if variables.is_empty() && credentials.is_none() && !has_script && !has_encrypted {
            return Ok(());
        }
        let values = self.open(sealed.ok_or(DecryptError::Damaged)?)?;
        encrypted_variables::restore(into.variables(), &values.encrypted_variables)
            .ok_or(DecryptError::Damaged)?;
        exchange(into, values);
        Ok(())
    }
}

/// Leaves out the newest assignments if their scripts would make the message too large for an
/// agent. They follow once the earlier scripts have started. An assignment that was sent stays,
/// because those before it can only become fewer.
fn defer_large_scripts(desired: &mut Desired, state: &State) {
    let starting = desired
        .assignments
        .iter()
        .filter(|it| state.needs_script(it));
    let mut starting: Vec<_> = starting.map(|it| (it.epoch, it.job.clone())).collect();
    starting.sort();
    let mut bytes = 0;
    let fitting = starting.iter().take_while(|(_, job)| {
        bytes += state.sealed_secrets(job).map_or(0, <[u8]>::len);
        bytes <= MAX_SCRIPTS_BYTES
    });
    let fitting = fitting.count();
    for (_, job) in starting.into_iter().skip(fitting) {
        desired.assignments.retain(|it| it.job != job);
    }
}

impl Key {
    fn new(bytes: &[u8]) -> Option<Self> {
        let mut id = [0; ID_LEN];
        id.copy_from_slice(digest(&SHA256, bytes).as_ref().get(..ID_LEN)?);
        let key = UnboundKey::new(&AES_256_GCM, bytes).ok()?;
        Some(Self {
            id,
            key: LessSafeKey::new(key),
            base: hmac::Key::new(hmac::HMAC_SHA256, bytes),
        })
    }
}

/// The secret variables of a resource, and its credentials for a container registry.
type SecretPlaces<'a> = (
    &'a mut [EnvironmentVariableWithSecretValue],
    Option<&'a mut PrivateRegistryCredentials>,
);

/// A resource that can contain secrets.
pub trait HasSecrets {
    /// The fields that hold them.
    fn places(&mut self) -> SecretPlaces<'_>;

    /// Settings whose script and environment are sealed too.
    fn slurm_settings(&mut self) -> Option<&mut SlurmSettings> {
        None
    }

    /// The submitter's environment, if a job of another toolkit inherits it.
    fn environment(&mut self) -> Option<&mut Vec<String>> {
        None
    }

    /// The variables of which some may be encrypted.
    fn variables(&mut self) -> &mut [EnvironmentVariable] {
        &mut []
    }
}

impl HasSecrets for JobSpec {
    fn variables(&mut self) -> &mut [EnvironmentVariable] {
        &mut self.environment_variables
    }

    fn environment(&mut self) -> Option<&mut Vec<String>> {
        self.inherit_environment
            .then_some(&mut self.caller_environment)
    }

    fn places(&mut self) -> SecretPlaces<'_> {
        let settings = self.container_settings.as_mut();
        let registry = settings.and_then(|settings| settings.image_source_registry.as_mut());
        let credentials = registry.and_then(|registry| registry.credentials.as_mut());
        (&mut self.secrets, credentials)
    }

    fn slurm_settings(&mut self) -> Option<&mut SlurmSettings> {
        self.slurm_settings.as_deref_mut()
    }
}

impl HasSecrets for NodeSetup {
    fn places(&mut self) -> SecretPlaces<'_> {
        let task = self.setup_task.as_mut();
        (task.map_or(&mut [], |task| &mut task.secrets), None)
    }
}

/// Takes the secret values out of a resource.
pub fn extract(from: &mut impl HasSecrets) -> SecretValues {
    exchange(from, SecretValues::default())
}

/// Puts these values into the resource, and returns the previous ones.
fn exchange(resource: &mut impl HasSecrets, values: SecretValues) -> SecretValues {
    let (mut script, mut environment) = Default::default();
    if let Some(slurm) = resource.slurm_settings() {
        script = std::mem::replace(&mut slurm.script, values.script);
        environment = std::mem::replace(&mut slurm.environment, values.environment);
    } else if let Some(own) = resource.environment() {
        environment = own.drain(..).map(String::into_bytes).collect();
        own.extend(values.environment.into_iter().flat_map(String::from_utf8));
    }
    let (variables, credentials) = resource.places();
    let mut new = values.variables.into_iter();
    let replace = |place: &mut String, new: String| std::mem::replace(place, new);
    SecretValues {
        script,
        environment,
        encrypted_variables: Vec::new(),
        registry_logins: Vec::new(),
        variables: variables
            .iter_mut()
            .map(|variable| replace(&mut variable.value, new.next().unwrap_or_default()))
            .collect(),
        registry_password: credentials.map_or_else(String::new, |credentials| {
            replace(&mut credentials.password, values.registry_password)
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trainyard_proto::v1::{Assignment, ContainerSettings, ImageSourceRegistry};

    fn keyring(text: &str) -> Keyring {
        Keyring::parse(Path::new("k"), text).unwrap()
    }

    #[test]
    fn a_key_that_all_users_can_read_is_refused_with_advice_for_this_key() {
        use std::os::unix::fs::PermissionsExt as _;
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), new_key().unwrap()).unwrap();
        std::fs::set_permissions(file.path(), std::fs::Permissions::from_mode(0o644)).unwrap();
        let said = Keyring::read(file.path()).err().unwrap().to_string();
        assert!(
            said.contains("chmod 600") && !said.contains("certificate"),
            "{said}"
        );
    }

    fn job() -> JobSpec {
        let credentials = PrivateRegistryCredentials {
            username: "u".into(),
            password: "geheim".into(),
            ..PrivateRegistryCredentials::default()
        };
        JobSpec {
            secrets: vec![EnvironmentVariableWithSecretValue {
                name: "TOKEN".into(),
                value: "hush".into(),
                ..EnvironmentVariableWithSecretValue::default()
            }],
            container_settings: Some(Box::new(ContainerSettings {
                image_source_registry: Some(ImageSourceRegistry {
                    credentials: Some(credentials),
                    ..ImageSourceRegistry::default()
                }),
                ..ContainerSettings::default()
            })),
            ..JobSpec::default()
        }
    }

    #[test]
    fn secrets_are_removed_when_sealed_and_restored_when_opened() {
        let keys = keyring(&new_key().unwrap());
        let mut spec = job();
        let sealed = keys.take(&mut spec).unwrap();
        let visible = [spec.encode_to_vec(), sealed.clone()].concat();
        for secret in ["hush", "geheim"] {
            let found = visible
                .windows(secret.len())
                .any(|w| w == secret.as_bytes());
            assert!(!found, "{secret}");
        }
        assert_eq!(spec.secrets[0].name, "TOKEN");
        keys.put(&mut spec, Some(&sealed)).unwrap();
        assert_eq!(spec, job());
        assert!(keys.take(&mut JobSpec::default()).unwrap().is_empty());
    }

    #[test]
    fn a_new_key_seals_and_the_old_one_still_opens() {
        let (old, new) = (new_key().unwrap(), new_key().unwrap());
        let mut spec = job();
        let sealed = keyring(&old).take(&mut spec).unwrap();
        let both = keyring(&format!("{new}{old}"));
        assert!(both.open(&sealed).is_ok());
        assert_eq!(keyring(&new).open(&sealed), Err(DecryptError::OtherKey));
        let sealed = both.take(&mut job()).unwrap();
        assert!(keyring(&new).open(&sealed).is_ok());
        let mut spoilt = sealed.clone();
        *spoilt.last_mut().unwrap() ^= 1;
        assert_eq!(both.open(&spoilt), Err(DecryptError::Damaged));
        assert_eq!(both.open(&sealed[..5]), Err(DecryptError::Damaged));
    }

    #[test]
    fn without_a_key_secrets_are_refused_and_a_node_is_told_why() {
        let none = Keyring::default();
        let error = none.take(&mut job()).unwrap_err();
        assert!(error.message().contains(KEY_FILE), "{error}");
        let mut desired = Desired {
            assignments: vec![Assignment {
                spec: Some(job()),
                ..Assignment::default()
            }],
            ..Desired::default()
        };
        none.fill(&mut desired, &State::default());
        assert!(desired.assignments[0].shortcoming.contains("lost"));
    }

    #[test]
    fn a_key_file_must_hold_keys() {
        for text in [
            "",
            "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n",
        ] {
            let error = Keyring::parse(Path::new("dir/secrets.pem"), text).unwrap_err();
            assert!(error.to_string().starts_with("dir/secrets.pem"), "{error}");
        }
    }
}
