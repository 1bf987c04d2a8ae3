//! The data directory of a private site, which only its owner can enter.
//!
//! ```text
//! config.toml                  for clients: the scheduler's address, or why there is none
//! scheduler.toml agent.toml    the user's own settings, if any
//! authority/ state/ backup     the CA, the scheduler's data, and its state at the last start
//! storage/                     contexts, results and logs of jobs
//! allocations/N/               one start: its claim, certificates, settings and the daemons' logs
//! ```

use std::fmt::Display;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use toml::{Table, Value};
use trainyard_runtime::client::discovery::{self, PRIVATE_CONFIG};
use trainyard_runtime::client::{Client, ConfigFile};
use trainyard_runtime::daemon::atomic_file;

use crate::api::Api;
use crate::error::{Error, cannot};

const ALLOCATIONS: &str = "allocations";

/// The directory, as an absolute path in UTF-8. It may not exist yet.
#[derive(Debug)]
pub(super) struct SiteDir(pub(super) PathBuf);

impl SiteDir {
    /// The directory that `--data` names, or that of the client configuration, or the default.
    pub(super) fn find(data: Option<&Path>, config: Option<&Path>) -> Result<Self, Error> {
        let of_config = || Some(Self::of_config(config?)?.0);
        let path = data.map(Path::to_owned).or_else(of_config);
        let path = path.or_else(discovery::private_data).ok_or_else(|| {
            Error::failure(
                "this account has no default directory for a private site; pass `--data DIR`",
            )
        })?;
        let path = std::path::absolute(&path).map_err(cannot("use", &path))?;
        if path.to_str().is_none() {
            return Err(cannot("use", &path)(
                "its name is not UTF-8; pass another `--data DIR`",
            ));
        }
        Ok(Self(path))
    }

    /// The site that this client configuration belongs to, if it is a private one.
    pub(super) fn of_config(config: &Path) -> Option<Self> {
        let site = Self(std::path::absolute(config).ok()?.parent()?.to_owned());
        site.allocations().is_dir().then_some(site)
    }

    /// Creates the directory if necessary, and closes it to other users.
    pub(super) fn prepare(&self) -> Result<(), Error> {
        let path = &self.0;
        fs::create_dir_all(path).map_err(cannot("create", path))?;
        let owner = fs::metadata(path).map_err(cannot("read", path))?.uid();
        if owner != nix::unistd::geteuid().as_raw() {
            return Err(cannot("use", path)(
                "it belongs to another user; pass another `--data DIR`",
            ));
        }
        let mut entries = fs::read_dir(path).map_err(cannot("read", path))?.flatten();
        let is_foreign = |entry: fs::DirEntry| {
            entry.file_name() != "agent.toml" && entry.file_name() != "scheduler.toml"
        };
        if entries.any(is_foreign) && !self.allocations().is_dir() {
            return Err(cannot("use", path)(
                "it is not empty and is not a private site; pass another `--data DIR`",
            ));
        }
        fs::set_permissions(path, fs::Permissions::from_mode(0o700))
            .and_then(|()| fs::create_dir_all(self.allocations()))
            .and_then(|()| fs::create_dir_all(self.storage()))
            .map_err(cannot("write to", path))
    }

    pub(super) fn allocations(&self) -> PathBuf {
        self.0.join(ALLOCATIONS)
    }

    pub(super) fn storage(&self) -> PathBuf {
        self.0.join("storage")
    }

    pub(super) fn client_config(&self) -> PathBuf {
        self.0.join(PRIVATE_CONFIG)
    }

    /// Tells clients where the scheduler is.
    pub(super) fn publish(&self, address: &str, tls_dir: &Path) -> Result<(), Error> {
        let config = table([
            ("servers", vec![address].into()),
            ("tls_dir", path_value(tls_dir)),
        ]);
        write(&self.client_config(), config)
    }

    /// Tells clients why there is no scheduler.
    pub(super) fn withdraw(&self, message: &str) -> Result<(), Error> {
        let config = table([
            ("servers", Value::Array(Vec::new())),
            ("unavailable", message.into()),
        ]);
        write(&self.client_config(), config)
    }

    /// What users are told between allocations.
    pub(super) fn not_running(&self, why: &str) -> String {
        format!(
            "your private site is not running: {why}; to continue the queue, submit your batch script again unless it is pending, and run \
             `trainyard private wait`. Results and logs are in {}",
            self.storage().display()
        )
    }

    /// Adds the user's settings in the file `name` to the generated ones.
    pub(super) fn add_settings(&self, name: &str, settings: &mut Table) -> Result<(), Error> {
        let path = self.0.join(name);
        let own = discovery::read_defaults(&path).map_err(Error::failure)?;
        for (key, value) in own {
            if settings.insert(key.clone(), value).is_some() {
                return Err(cannot("use", &path)(format!(
                    "a private site sets `{key}` itself; remove it"
                )));
            }
        }
        Ok(())
    }
}

/// A client with the certificate of this configuration. An API token in the environment is for
/// another site.
pub(super) fn connect(config: &Path) -> Result<Api, Error> {
    use trainyard_runtime::client::{ClientConfig, Credentials, DEFAULT_TIMEOUT};
    let client = ConfigFile::load(config).and_then(|file| {
        Client::new(ClientConfig {
            credentials: Credentials::load(&file.tls_dir, None)?,
            servers: file.servers,
            timeout: DEFAULT_TIMEOUT,
        })
    });
    client.map(Api::new).map_err(Error::failure)
}

/// Replaces a file in one step.
pub(super) fn write(path: &Path, content: impl Display) -> Result<(), Error> {
    atomic_file::replace_durably(path, content.to_string().as_bytes(), 0o600)
        .map_err(cannot("write", path))
}

pub(super) fn table<const N: usize>(entries: [(&str, Value); N]) -> Table {
    entries
        .into_iter()
        .map(|(key, value)| (key.to_owned(), value))
        .collect()
}

pub(super) fn path_value(path: &Path) -> Value {
    path.display().to_string().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_with_other_files_is_left_alone() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("train.py"), "").unwrap();
        let error = SiteDir(dir.path().to_owned()).prepare().unwrap_err();
        assert!(error.to_string().contains("not empty"), "{error}");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn clients_are_told_why_there_is_no_scheduler() {
        let dir = tempfile::tempdir().unwrap();
        let site = SiteDir(dir.path().join("site"));
        site.prepare().unwrap();
        assert_eq!(fs::metadata(&site.0).unwrap().mode() & 0o777, 0o700);
        site.withdraw("job \"7\" ended").unwrap();
        let error = ConfigFile::load(&site.client_config()).unwrap_err();
        assert_eq!(error.to_string(), "job \"7\" ended");
    }
}
