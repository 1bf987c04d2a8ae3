//! Options and sources of NFS mounts, which root passes to `mount`.
//!
//! Three parties contribute options: the operator (the file server), a job or cluster, and the
//! agent. Lists are parsed and merged, never joined as text, so a job cannot override or hide the
//! options of the other two.

use std::fmt;
use std::net::IpAddr;

use crate::text::shorten;

/// The default port of managed file servers. The host's own NFS server may have port 2049.
pub const MANAGED_PORT: u16 = 7424;

/// NFS versions that can be requested.
pub const NFS_VERSIONS: [&str; 5] = ["3", "4", "4.0", "4.1", "4.2"];

/// Options without a value that a job may set.
const JOB_FLAGS: &str = "ro rw defaults hard soft softerr intr nointr sync async ac noac cto nocto lock nolock acl noacl rdirplus \
    nordirplus sharecache nosharecache fsc nofsc atime noatime diratime nodiratime relatime norelatime strictatime noexec nosuid nodev \
    resvport tcp fg _netdev";
/// Options with a number that a job may set.
const JOB_NUMBERS: &str = "rsize wsize timeo retrans retry actimeo acregmin acregmax acdirmin acdirmax nconnect minorversion";

/// Why options or a source cannot be passed to `mount`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The option does not follow the grammar.
    #[error(
        "{0:?} is not a mount option; write NAME or NAME=VALUE, separated by commas, without spaces, control characters or unbalanced quotes"
    )]
    Syntax(String),
    /// The option is well formed, but only an operator may set it.
    #[error(
        "a job cannot set {0:?}; use options such as ro, hard, rsize, timeo, actimeo or vers, or ask an operator to set it on the file server"
    )]
    Reserved(String),
    /// The server's address.
    #[error("{0:?} is not a host name or IP address")]
    Host(String),
    /// The directory on the server.
    #[error("{0:?} is not an absolute path without `..` and control characters")]
    Path(String),
}

/// `NAME` or `NAME=VALUE`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct MountOption {
    name: String,
    value: Option<String>,
}

impl MountOption {
    fn parse(text: &str) -> Result<Self, Error> {
        let (name, value) = text
            .split_once('=')
            .map_or((text, None), |(name, value)| (name, Some(value)));
        let in_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.');
        let in_value = |c: char| c.is_ascii_graphic() && !matches!(c, '"' | '\'' | '\\');
        let is_valid = name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_')
            && name.chars().all(in_name)
            && value.is_none_or(|value| unquoted(value).chars().all(in_value));
        if !is_valid {
            return Err(Error::Syntax(excerpt(text)));
        }
        Ok(Self {
            name: name.to_owned(),
            value: value.map(str::to_owned),
        })
    }

    fn is_for_jobs(&self) -> bool {
        let among = |names: &str| names.split_whitespace().any(|name| name == self.name);
        match (self.name.as_str(), self.value.as_deref()) {
            (_, None) => among(JOB_FLAGS),
            ("vers" | "nfsvers", Some(version)) => NFS_VERSIONS.contains(&version),
            ("proto", Some(protocol)) => protocol == "tcp",
            ("lookupcache", Some(mode)) => matches!(mode, "all" | "none" | "pos" | "positive"),
            ("local_lock", Some(mode)) => matches!(mode, "all" | "none" | "flock" | "posix"),
            (_, Some(number)) => among(JOB_NUMBERS) && number.parse::<u32>().is_ok(),
        }
    }

    /// What the option controls. Options with the same setting override each other.
    fn setting(&self) -> &str {
        match self.name.strip_prefix("no").unwrap_or(&self.name) {
            "rw" | "defaults" => "ro",
            "soft" | "softerr" => "hard",
            "async" => "sync",
            "actimeo" | "acregmin" | "acregmax" | "acdirmin" | "acdirmax" => "ac",
            "diratime" | "relatime" | "strictatime" => "atime",
            "tcp" | "udp" | "rdma" => "proto",
            "local_lock" => "lock",
            "nfsvers" | "minorversion" | "v2" | "v3" | "v4" | "v4.0" | "v4.1" | "v4.2" => "vers",
            name => name,
        }
    }
}

impl fmt::Display for MountOption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.value {
            Some(value) => write!(f, "{}={value}", self.name),
            None => f.write_str(&self.name),
        }
    }
}

/// A list of well-formed options. It is displayed as the argument of `mount -o`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MountOptions(Vec<MountOption>);

impl MountOptions {
    /// Parses an operator's options, which may have any name.
    ///
    /// # Errors
    /// The first option that is not well formed.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let options: Result<_, _> = items(text).map(MountOption::parse).collect();
        options.map(Self)
    }

    /// Parses a job's options.
    ///
    /// # Errors
    /// The first option that is not well formed, or that a job may not set.
    pub fn parse_for_job(text: &str) -> Result<Self, Error> {
        let options = Self::parse(text)?;
        match options.0.iter().find(|option| !option.is_for_jobs()) {
            Some(option) => Err(Error::Reserved(excerpt(&option.to_string()))),
            None => Ok(options),
        }
    }

    /// The options in `text` that a job may set, without the others. For stored jobs, which an
    /// earlier release may have accepted.
    #[must_use]
    pub fn allowed_for_job(text: &str) -> Self {
        let options = items(text).filter_map(|item| MountOption::parse(item).ok());
        Self(options.filter(MountOption::is_for_jobs).collect())
    }

    /// Adds the requested options that do not conflict with these. The one exception is `ro`, which
    /// replaces `rw`.
    #[must_use]
    pub fn merge(mut self, mut requested: Self) -> Self {
        let access = requested.0.iter().rfind(|option| option.setting() == "ro");
        if access.is_some_and(|option| option.name == "ro") {
            self.0.retain(|option| option.setting() != "ro");
            requested
                .0
                .retain(|it| it.setting() != "ro" || it.name == "ro");
        }
        let is_set =
            |option: &MountOption| self.0.iter().any(|it| it.setting() == option.setting());
        requested.0.retain(|option| !is_set(option));
        self.0.append(&mut requested.0);
        self
    }

    /// Removes the options that select an NFS version, and returns the version that they select.
    pub fn take_version(&mut self) -> Option<String> {
        let last = |names: &[&str]| {
            let found = self.0.iter().rfind(|it| names.contains(&it.name.as_str()));
            found.and_then(|option| option.value.clone())
        };
        let version = match (last(&["vers", "nfsvers"]), last(&["minorversion"])) {
            (major, Some(minor)) if major.as_deref().is_none_or(|major| major == "4") => {
                Some(format!("4.{minor}"))
            }
            (version, _) => version,
        };
        self.0.retain(|option| option.setting() != "vers");
        version
    }
}

impl fmt::Display for MountOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let options: Vec<String> = self.0.iter().map(ToString::to_string).collect();
        f.write_str(&options.join(","))
    }
}

/// The argument of `mount -o` for a volume: its version, its options, and last `nosuid,nodev`,
/// which override all before them.
///
/// # Errors
/// The version or an option is not well formed.
pub fn for_mount(version: &str, options: &str) -> Result<String, Error> {
    let mut all = MountOptions::parse(options)?;
    let version = version.trim();
    if version.contains(',') {
        return Err(Error::Syntax(excerpt(version)));
    }
    if !version.is_empty() {
        all.0
            .insert(0, MountOption::parse(&format!("vers={version}"))?);
    }
    all.0.extend(MountOptions::parse("nosuid,nodev")?.0);
    Ok(all.to_string())
}

/// Whether the text is a host name or an IP address, with or without brackets.
#[must_use]
pub fn is_host(address: &str) -> bool {
    let bare = address.strip_prefix('[').and_then(|a| a.strip_suffix(']'));
    let in_name = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_');
    bare.unwrap_or(address).parse::<IpAddr>().is_ok()
        || !(address.is_empty() || address.starts_with('-')) && address.bytes().all(in_name)
}

/// Checks the two parts of a source `HOST:PATH`.
///
/// # Errors
/// `mount` could read the host as an option, or the path could leave the export.
pub fn check_source(address: &str, path: &str) -> Result<(), Error> {
    if !is_host(address) {
        return Err(Error::Host(excerpt(address)));
    }
    let climbs = path.split('/').any(|segment| segment == "..");
    if !path.starts_with('/') || climbs || path.contains(char::is_control) {
        return Err(Error::Path(excerpt(path)));
    }
    Ok(())
}

fn items(text: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    let items = text.split(move |c| {
        is_quoted ^= c == '"';
        c == ',' && !is_quoted
    });
    let trimmed = items.map(|item| item.trim_matches(' '));
    trimmed.filter(|item| !item.is_empty())
}

/// A whole value may stand in double quotes, as an SELinux context with commas must.
fn unquoted(value: &str) -> &str {
    let inner = value
        .strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'));
    inner.unwrap_or(value)
}

fn excerpt(text: &str) -> String {
    shorten::cut(text, 160).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_operator_may_quote_a_value() {
        let context = r#"context="system_u:object_r:nfs_t:s0:c1,c2""#;
        let mounted = for_mount("", &format!("ro,{context}"));
        assert_eq!(mounted, Ok(format!("ro,{context},nosuid,nodev")));
        assert!(MountOptions::parse_for_job(context).is_err());
        assert!(MountOptions::parse_for_job(r#"timeo="1""#).is_err());
    }

    #[test]
    fn stray_quotes_and_control_characters_are_refused_for_everyone() {
        for text in [
            "x-a=\"", "a='", "a=\\", "ro\n", "a b", "-o", "=1", "a=\u{1b}",
        ] {
            let refused = for_mount("4.1", text);
            assert!(matches!(refused, Err(Error::Syntax(_))), "{text:?}");
        }
        assert!(for_mount("4.1,suid", "").is_err());
        assert_eq!(
            for_mount("3", " sec=krb5p, ,suid").unwrap(),
            "vers=3,sec=krb5p,suid,nosuid,nodev"
        );
    }

    #[test]
    fn a_job_sets_only_harmless_options() {
        let harmless = "rw,hard,nolock,rsize=1048576,timeo=600,vers=4.2,proto=tcp,lookupcache=pos";
        let parsed = MountOptions::parse_for_job(harmless).unwrap();
        assert_eq!(parsed.to_string(), harmless);
        let reserved = "noresvport port=1 addr=10.0.0.1 mountaddr=10.0.0.1 mounthost=h clientaddr=::1 sec=none suid dev exec remount \
            bind rbind move loop bg user X-mount.subdir=x x-mount.mkdir helper=x context=x rsize=x ro=1 vers=9 proto=rdma RO";
        for option in reserved.split_whitespace() {
            let text = format!("hard,{option}");
            let refused = MountOptions::parse_for_job(&text);
            assert_eq!(refused, Err(Error::Reserved(option.to_owned())));
            assert_eq!(MountOptions::allowed_for_job(&text).to_string(), "hard");
        }
    }

    #[test]
    fn the_operators_options_win() {
        for (operator, job, merged) in [
            ("ro,port=9", "rw,hard,port=8,x-a=\"", "ro,port=9,hard"),
            ("ro", "ro,rw", "ro"),
            ("ro", "defaults", "ro"),
            ("ro", "rw,ro", "ro"),
            ("rw,hard", "ro,soft", "hard,ro"),
            (
                "noac,udp,nolock",
                "actimeo=9,proto=tcp,lock",
                "noac,udp,nolock",
            ),
            (
                "nfsvers=3,rsize=1",
                "vers=4,rsize=2,wsize=2",
                "nfsvers=3,rsize=1,wsize=2",
            ),
        ] {
            let options = MountOptions::parse(operator).unwrap();
            let options = options.merge(MountOptions::allowed_for_job(job));
            assert_eq!(options.to_string(), merged);
        }
    }

    #[test]
    fn the_version_is_taken_out() {
        for (text, version) in [
            ("hard", None),
            ("vers=4,hard,nfsvers=3", Some("3")),
            ("vers=4,minorversion=2,hard", Some("4.2")),
        ] {
            let mut options = MountOptions::parse(text).unwrap();
            assert_eq!(options.take_version().as_deref(), version);
            assert_eq!(options.to_string(), "hard");
        }
    }

    #[test]
    fn a_source_is_a_host_and_an_absolute_path() {
        for host in ["nas.example.org", "10.0.0.1", "fd00::1", "[fd00::1]"] {
            assert_eq!(check_source(host, "/a b/c"), Ok(()));
        }
        for host in ["", "--bind", "a:/b", "a,b", "LABEL=x", "/dev/sda"] {
            assert!(matches!(check_source(host, "/"), Err(Error::Host(_))));
        }
        for path in ["", "a", "/a/../b", "/a\n"] {
            assert!(matches!(check_source("nas", path), Err(Error::Path(_))));
        }
    }
}
