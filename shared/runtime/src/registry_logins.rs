//! Finds an account's login for an image in the files of podman, Docker, apptainer and enroot.
//!
//! These files can name programs that print the password. They run as the account that owns the
//! files, as they do for those tools. The Python package has the same rules in `_registry.py`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use trainyard_proto::v1::RegistryLogin;
use trainyard_shared::job::image::Reference;

use crate::text_file;

/// Most logins of one request.
pub const MAX_LOGINS: usize = 16;
/// What Docker calls Docker Hub in its file.
pub const HUB_OF_DOCKER: &str = "https://index.docker.io/v1/";
const HUB: &str = "docker.io";
const HUB_ALIASES: [&str; 3] = ["index.docker.io", "registry-1.docker.io", "auth.docker.io"];
/// The name of enroot's file. All others have Docker's format.
const NETRC: &str = ".credentials";

/// A user name and a password.
type Pair = (String, String);

/// The logins to send with a job.
#[derive(Debug, Default)]
pub struct Found {
    /// At most one for each registry.
    pub logins: Vec<RegistryLogin>,
    /// For each login, a sentence that says where it is from.
    pub remarks: Vec<String>,
    /// The files that could not be read.
    pub warnings: Vec<String>,
}

/// The logins of this process's user for these images.
pub fn of_user(images: impl IntoIterator<Item = impl AsRef<str>>) -> Found {
    search(&files(|name| std::env::var_os(name)), images)
}

/// The first login in these files for the registry of each image.
pub fn search(files: &[PathBuf], images: impl IntoIterator<Item = impl AsRef<str>>) -> Found {
    let mut found = Found::default();
    let images = images.into_iter();
    for image in images.filter_map(|image| Reference::parse(image.as_ref()).ok()) {
        let registry = image.registry();
        for file in files {
            let is_known = found.logins.iter().any(|it| it.registry == registry);
            if is_known || found.logins.len() == MAX_LOGINS {
                break;
            }
            match read(file, &image) {
                Ok(None) => {}
                Ok(Some((username, password))) => {
                    found.remarks.push(format!(
                        "sending your login for {registry} from {} as a secret; --no-registry-login prevents that",
                        file.display()
                    ));
                    found.logins.push(RegistryLogin {
                        registry: registry.to_owned(),
                        username,
                        password,
                    });
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => found.warnings.push(format!(
                    "cannot read a login for {registry} from {}: {error}; if the image is private, log in again",
                    file.display()
                )),
            }
        }
    }
    found.warnings.dedup();
    found
}

/// The places that the tools use, in the order in which they are searched.
fn files(variable: impl Fn(&str) -> Option<OsString>) -> Vec<PathBuf> {
    let path = |name| {
        variable(name)
            .filter(|it| !it.is_empty())
            .map(PathBuf::from)
    };
    let below = |base: Option<PathBuf>, name| base.map(|base| base.join(name));
    let home = |name| below(path("HOME"), name);
    let config = |name| below(path("XDG_CONFIG_HOME").or_else(|| home(".config")), name);
    let temporary = path("TMPDIR").unwrap_or_else(|| "/tmp".into());
    let podman = below(path("XDG_RUNTIME_DIR"), "containers/auth.json");
    let files = [
        path("REGISTRY_AUTH_FILE"),
        podman.or_else(|| of_podman_without_session(&temporary)),
        config("containers/auth.json"),
        below(path("DOCKER_CONFIG").or(home(".docker")), "config.json"),
        home(".apptainer/docker-config.json"),
        below(path("ENROOT_CONFIG_PATH").or(config("enroot")), NETRC),
    ];
    files.into_iter().flatten().collect()
}

/// Where podman's releases keep logins without `XDG_RUNTIME_DIR`, as after `su` or in cron. Any
/// user can create these names in `/tmp`, so the directory must be the account's own.
fn of_podman_without_session(temporary: &Path) -> Option<PathBuf> {
    let uid = nix::unistd::getuid().as_raw();
    let places = [
        (format!("/run/user/{uid}").into(), "containers/auth.json"),
        (format!("/run/containers/{uid}").into(), "auth.json"),
        (
            temporary.join(format!("storage-run-{uid}")),
            "containers/auth.json",
        ),
        (
            temporary.join(format!("podman-run-{uid}")),
            "containers/auth.json",
        ),
    ];
    let is_own = |directory: &PathBuf| directory.symlink_metadata().is_ok_and(|it| it.uid() == uid);
    let own = places
        .into_iter()
        .filter(|(directory, _)| is_own(directory));
    own.map(|(directory, name)| directory.join(name))
        .find(|file| file.is_file())
}

fn read(file: &Path, image: &Reference) -> io::Result<Option<Pair>> {
    // After `su`, `XDG_RUNTIME_DIR` is that of another user.
    if !file.is_file() {
        return Ok(None);
    }
    let text = text_file::open(file)?;
    let pair = if file.ends_with(NETRC) {
        of_enroot(&text, image)?
    } else if text.trim().is_empty() {
        None
    } else {
        of_docker(&text, image)?
    };
    Ok(pair.filter(|(user, password)| !user.is_empty() && !password.is_empty()))
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct DockerFile {
    auths: BTreeMap<String, DockerEntry>,
    cred_helpers: BTreeMap<String, String>,
    creds_store: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct DockerEntry {
    auth: String,
    identitytoken: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct HelperAnswer {
    username: String,
    secret: String,
}

fn of_docker(text: &str, image: &Reference) -> io::Result<Option<Pair>> {
    // The parser's own message can quote a password.
    let file: DockerFile = serde_json::from_str(text).map_err(|error| {
        io::Error::other(format!("line {} is not in Docker's format", error.line()))
    })?;
    if let Some((key, helper)) = closest(&file.cred_helpers, image) {
        return ask_helper(helper, key);
    }
    let Some((key, entry)) = closest(&file.auths, image) else {
        // A store can have logins that the file does not list. It fails for one that it lacks.
        let store = Some(&file.creds_store).filter(|it| !it.is_empty());
        return Ok(store.and_then(|it| ask_helper(it, image.registry()).ok()?));
    };
    if entry.auth.is_empty() && !file.creds_store.is_empty() {
        return ask_helper(&file.creds_store, key);
    }
    let decoded = STANDARD.decode(&entry.auth).ok();
    let decoded = decoded.and_then(|bytes| String::from_utf8(bytes).ok());
    let decoded = decoded.ok_or_else(|| io::Error::other("its `auth` is not base64"))?;
    Ok(decoded.split_once(':').map(|(user, password)| {
        // Azure's registries take the token as the password.
        let password = match password {
            "" => &entry.identitytoken,
            password => password,
        };
        (user.to_owned(), password.to_owned())
    }))
}

/// The entry with the longest key that covers the image. podman's keys can have a namespace, and
/// Docker's can be URLs, whose path means nothing.
fn closest<'e, T>(entries: &'e BTreeMap<String, T>, image: &Reference) -> Option<(&'e str, &'e T)> {
    let repository = format!("{}/{}/", canonical(image.registry()), image.path());
    let covering = entries.iter().filter_map(|(key, entry)| {
        let url = key.split_once("://").map(|(_, rest)| rest);
        let name = url.unwrap_or(key).trim_end_matches('/');
        let (host, namespace) = name.split_once('/').unwrap_or((name, ""));
        let prefix = match namespace {
            _ if url.is_some() || namespace.is_empty() => format!("{}/", canonical(host)),
            namespace => format!("{}/{namespace}/", canonical(host)),
        };
        (repository.starts_with(&prefix)).then_some((prefix.len(), key.as_str(), entry))
    });
    let longest = covering.max_by_key(|(length, ..)| *length);
    longest.map(|(_, key, entry)| (key, entry))
}

fn canonical(host: &str) -> &str {
    if HUB_ALIASES.contains(&host) {
        HUB
    } else {
        host
    }
}

fn ask_helper(helper: &str, key: &str) -> io::Result<Option<Pair>> {
    let program = format!("docker-credential-{helper}");
    let answer = output(Command::new(&program).arg("get"), key, &program)?;
    let answer: HelperAnswer = serde_json::from_str(&answer)
        .map_err(|_| io::Error::other(format!("{program} printed no login")))?;
    Ok(Some((answer.username, answer.secret)))
}

/// enroot ignores a registry's port, and lets the shell expand a password that starts with `$`.
fn of_enroot(text: &str, image: &Reference) -> io::Result<Option<Pair>> {
    let registry = canonical(image.registry());
    let host = registry.rsplit_once(':').map_or(registry, |(host, _)| host);
    let mut words = Vec::new();
    for line in text.lines().map(str::trim) {
        let mut rest = line;
        while let Some(word) = (rest.split_whitespace().next()).filter(|_| !line.starts_with('#')) {
            words.push((word, rest));
            rest = rest[word.len()..].trim_start();
        }
    }
    let entry = words.windows(6).find_map(|entry| match *entry {
        [
            ("machine", _),
            (machine, _),
            ("login", _),
            (user, _),
            ("password", _),
            password,
        ] if [registry, host].contains(&canonical(machine)) => Some((user.to_owned(), password)),
        _ => None,
    });
    Ok(match entry {
        None => None,
        Some((user, (_, rest))) if rest.starts_with('$') => {
            let script = format!("printf %s \"{rest}\"");
            let mut shell = Command::new("sh");
            let password = output(shell.args(["-c", &script]), "", "its password's command")?;
            if password.is_empty() {
                return Err(io::Error::other("its password expands to nothing"));
            }
            Some((user, password))
        }
        Some((user, (password, _))) => Some((user, password.to_owned())),
    })
}

fn output(command: &mut Command, input: &str, name: &str) -> io::Result<String> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let started = command.stderr(Stdio::null()).spawn();
    let mut child = started.map_err(|error| io::Error::other(format!("{name}: {error}")))?;
    // A program that does not read its input still answers.
    let _ = (child.stdin.take()).map(|mut stdin| stdin.write_all(input.as_bytes()));
    let done = child.wait_with_output()?;
    let text = String::from_utf8(done.stdout).ok();
    (text.filter(|_| done.status.success()))
        .ok_or_else(|| io::Error::other(format!("{name} failed")))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::Value;

    use super::*;

    /// The Python package's tests read the same cases.
    #[test]
    fn an_image_gets_only_the_login_of_its_registry() {
        let cases = include_str!("../../../tests/data/registry-logins.json");
        for case in serde_json::from_str::<Vec<Value>>(cases).unwrap() {
            let home = tempfile::tempdir().unwrap();
            for (name, content) in case["files"].as_object().unwrap() {
                let file = home.path().join(name);
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                let text = content.as_str().map_or(content.to_string(), str::to_owned);
                fs::write(file, text).unwrap();
            }
            let files = files(|name| (name == "HOME").then(|| home.path().into()));
            for (image, expected) in case["logins"].as_object().unwrap() {
                let found = search(&files, [image, image]);
                let logins = found.logins.iter();
                let logins =
                    logins.map(|it| format!("{} {} {}", it.registry, it.username, it.password));
                let warnings = found.warnings.iter().map(|_| "warning".to_owned());
                let told = Vec::from_iter(warnings.take(1).chain(logins)).join(", ");
                assert_eq!(told, expected.as_str().unwrap(), "{image}");
                assert!(!found.warnings.concat().contains("geheim"));
            }
        }
    }

    #[test]
    fn podmans_file_is_found_without_a_session_but_not_in_another_users_directory() {
        let temporary = tempfile::tempdir().unwrap();
        let uid = nix::unistd::getuid();
        let directory = temporary.path().join(format!("podman-run-{uid}"));
        let file = directory.join("containers/auth.json");
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(&file, "{}").unwrap();
        let found = || files(|name| (name == "TMPDIR").then(|| temporary.path().into()));
        assert!(found().contains(&file));
        if uid.is_root() {
            std::os::unix::fs::chown(&directory, Some(1), None).unwrap();
            assert!(!found().contains(&file));
        }
    }
}
