//! Registry credentials for pulling one image.
//!
//! The password must never be on a disk, in an argument or in a log. Runtimes require a file, so
//! the file is in memory, and only the runtime's process, which inherits it, has a path to it.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use tokio::process::Command;
use trainyard_proto::v1::{ImageSourceRegistry, RegistryLogin};
use trainyard_runtime::registry_logins::HUB_OF_DOCKER;
use trainyard_shared::job::image::qualified;

/// Where root's logins at registries are, for apptainer.
pub(super) const ROOT_LOGINS: [&str; 2] = [
    "/root/.apptainer/docker-config.json",
    "/root/.docker/config.json",
];

/// Whom the registry knows.
#[derive(Clone, PartialEq, Eq)]
pub struct Login {
    /// Host of the registry, as images name it.
    server: String,
    pub(super) username: String,
    pub(super) password: String,
}

/// Without the password.
impl std::fmt::Debug for Login {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Login")
            .field("server", &self.server)
            .field("username", &self.username)
            .finish_non_exhaustive()
    }
}

impl From<&RegistryLogin> for Login {
    fn from(login: &RegistryLogin) -> Self {
        Self {
            server: login.registry.clone(),
            username: login.username.clone(),
            password: login.password.clone(),
        }
    }
}

impl Login {
    /// Whether it is for the registry of this image, a whole name.
    pub(super) fn is_for(&self, image: &str) -> bool {
        self.server == server(image)
    }

    /// The credentials of a job for `image`, a whole name. They are for the registry that the job
    /// names: a workspace may bind its image to one of another registry, which must not get them,
    /// and for which the node's own logins count.
    #[must_use]
    pub fn of(registry: &ImageSourceRegistry, image: &str) -> Option<Login> {
        let credentials = registry.credentials.as_ref()?;
        let named = qualified(&registry.image);
        (server(&named) == server(image)).then(|| Login {
            server: server(image).to_owned(),
            username: credentials.username.clone(),
            password: credentials.password.clone(),
        })
    }

    /// A file in the form of enroot.
    ///
    /// # Errors
    /// A netrc file cannot hold these credentials, or the host is out of memory.
    pub(super) fn netrc(&self, registry: &str) -> io::Result<LoginFile> {
        let (user, password) = (&self.username, &self.password);
        if [user, password]
            .iter()
            .any(|it| it.contains(char::is_whitespace))
        {
            return Err(io::Error::other(
                "enroot does not accept a user name or password that contains spaces",
            ));
        }
        let host = registry.split(':').next().unwrap_or_default();
        // A shell would evaluate a password that starts with `$` on the first line. The last line
        // is for registries that redirect to a token service.
        let text = format!(
            "machine {host} login {user} \npassword {password}\ndefault login {user} password {password}\n"
        );
        LoginFile::new(text.as_bytes())
    }

    /// A file in the form that docker and podman share.
    ///
    /// # Errors
    /// The system has no memory for it.
    pub(super) fn file(&self) -> io::Result<LoginFile> {
        let secret = STANDARD.encode(format!("{}:{}", self.username, self.password));
        let mut servers = vec![self.server.as_str()];
        if self.server == "docker.io" {
            servers.push(HUB_OF_DOCKER);
        }
        let entries = servers
            .into_iter()
            .map(|server| (server.to_owned(), serde_json::json!({"auth": secret})));
        let entries: serde_json::Map<_, _> = entries.collect();
        LoginFile::new(serde_json::json!({"auths": entries}).to_string().as_bytes())
    }
}

/// Host of an image's registry, of its whole name.
fn server(image: &str) -> &str {
    image.split('/').next().unwrap_or_default()
}

/// A file in memory.
pub(super) struct LoginFile(File);

impl LoginFile {
    pub(super) fn new(text: &[u8]) -> io::Result<LoginFile> {
        let mut file = File::from(memfd_create("login", MFdFlags::MFD_CLOEXEC)?);
        file.write_all(text)?;
        Ok(LoginFile(file))
    }

    /// Lets a command inherit it, and gives the name that it has there.
    pub(super) fn pass_to(self, command: &mut Command) -> PathBuf {
        let file = self.0;
        let path = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
        let keep = move || {
            fcntl(&file, FcntlArg::F_SETFD(FdFlag::empty()))?;
            Ok(())
        };
        // SAFETY: one system call on a descriptor that the closure holds.
        #[allow(unsafe_code)]
        unsafe {
            command.pre_exec(keep)
        };
        path
    }

    /// As [`LoginFile::pass_to`], for programs that look for a file of this name in a directory.
    pub(super) fn link(
        self,
        command: &mut Command,
        directory: &Path,
        name: &str,
    ) -> io::Result<()> {
        std::fs::create_dir_all(directory)?;
        let link = directory.join(name);
        match std::fs::remove_file(&link) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => std::os::unix::fs::symlink(self.pass_to(command), link),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trainyard_proto::v1::PrivateRegistryCredentials;

    fn login(image: &str, bound: &str) -> Option<Login> {
        let credentials = PrivateRegistryCredentials {
            username: "u".into(),
            password: "geheim".into(),
            ..PrivateRegistryCredentials::default()
        };
        let registry = ImageSourceRegistry {
            image: image.into(),
            credentials: Some(credentials),
            ..ImageSourceRegistry::default()
        };
        Login::of(&registry, bound)
    }

    #[test]
    fn a_password_is_for_the_registry_that_the_job_names() {
        assert_eq!(login("host:5000/x", "elsewhere/host:5000/x"), None);
        let login = login("host:5000/x", "host:5000/y:1").unwrap();
        assert!(!format!("{login:?}").contains("geheim"));
    }

    /// What a command reads at the end of this path.
    async fn read(mut command: Command, path: &Path) -> String {
        let output = command.arg(path).output().await.unwrap();
        String::from_utf8(output.stdout).unwrap()
    }

    #[tokio::test]
    async fn only_the_runtime_can_read_it() {
        let mut command = Command::new("/bin/cat");
        let file = login("ubuntu", "docker.io/library/ubuntu")
            .unwrap()
            .file()
            .unwrap();
        let path = file.pass_to(&mut command);
        assert_eq!(read(Command::new("/bin/cat"), &path).await, "");
        assert_eq!(
            read(command, &path).await,
            r#"{"auths":{"docker.io":{"auth":"dTpnZWhlaW0="},"https://index.docker.io/v1/":{"auth":"dTpnZWhlaW0="}}}"#
        );

        let directory = tempfile::tempdir().unwrap();
        for _ in 0..2 {
            let mut command = Command::new("/bin/cat");
            let file = login("host:5000/x", "host:5000/x")
                .unwrap()
                .netrc("host:5000")
                .unwrap();
            file.link(&mut command, directory.path(), "there").unwrap();
            assert_eq!(
                read(command, &directory.path().join("there")).await,
                "machine host login u \npassword geheim\ndefault login u password geheim\n"
            );
        }
    }
}
