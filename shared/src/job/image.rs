//! References to container images: `[REGISTRY[:PORT]/]PATH[:TAG][@DIGEST]`, by the grammar of the
//! OCI distribution project.
//!
//! Runtimes run as root and accept more than references in the same argument: options, files, and
//! transports such as `docker-archive:FILE`. The text of a [`Reference`] is never one of those.

use std::fmt;
use std::net::Ipv6Addr;

/// The words by which agents say that an image's CUDA is too new for a node.
pub const NEEDS_NEWER_DRIVER: &str = "the image needs a newer GPU driver";

/// Registry of images that name none.
const DOCKER_HUB: &str = "docker.io";
/// Longest registry and path together, in bytes.
const MAX_NAME: usize = 255;
/// Longest tag, in bytes.
const MAX_TAG: usize = 128;
/// Prefixes that podman reads as a local source. `docker` is missing on purpose: it is the name of
/// an image, and its transport needs `//`.
const TRANSPORTS: [&str; 10] = [
    "atomic",
    "containers-storage",
    "dir",
    "docker-archive",
    "docker-daemon",
    "oci",
    "oci-archive",
    "ostree",
    "sif",
    "tarball",
];

/// An image in a registry. It is displayed fully qualified: `ubuntu` as `docker.io/library/ubuntu`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reference {
    registry: String,
    path: String,
    tag: Option<String>,
    digest: Option<String>,
}

/// Why a text is not a [`Reference`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReferenceError {
    /// A path, a URL or a transport.
    #[error("it refers to a file or another source, not to an image in a registry")]
    Source,
    /// The part before the first slash.
    #[error("the registry must be a host name or IP address, with an optional port")]
    Registry,
    /// The repository.
    #[error("the name must be lowercase letters and digits, separated by `.`, `_`, `-` or `/`")]
    Path,
    /// The part after the colon.
    #[error(
        "the tag must be 1 to 128 letters, digits, `_`, `.` and `-`, and not start with `.` or `-`"
    )]
    Tag,
    /// The part after the `@`.
    #[error("the digest must be an algorithm and a hexadecimal hash, such as sha256:HASH")]
    Digest,
    /// Registry and path together.
    #[error("the name is longer than 255 characters")]
    Length,
}

impl Reference {
    /// Parses a reference. As for docker, the first component is a registry only if it contains `.`
    /// or `:`, or is `localhost`.
    ///
    /// # Errors
    /// The part that does not follow the grammar.
    pub fn parse(text: &str) -> Result<Self, ReferenceError> {
        if is_source(text) {
            return Err(ReferenceError::Source);
        }
        let (rest, digest) = split(text, '@');
        let (registry, rest) = match rest.split_once('/') {
            Some((first, rest)) if first.contains(['.', ':']) || first == "localhost" => {
                (Some(first), rest)
            }
            _ => (None, rest),
        };
        let (path, tag) = split(rest, ':');
        let length = registry.map_or(0, |registry| registry.len() + 1) + path.len();
        let checks = [
            (registry.is_none_or(is_registry), ReferenceError::Registry),
            (path.split('/').all(is_component), ReferenceError::Path),
            (tag.is_none_or(is_tag), ReferenceError::Tag),
            (digest.is_none_or(is_digest), ReferenceError::Digest),
            (length <= MAX_NAME, ReferenceError::Length),
        ];
        if let Some((_, error)) = checks.into_iter().find(|(holds, _)| !holds) {
            return Err(error);
        }
        let is_official = registry.is_none() && !path.contains('/');
        Ok(Self {
            registry: registry.unwrap_or(DOCKER_HUB).to_owned(),
            path: format!("{}{path}", if is_official { "library/" } else { "" }),
            tag: tag.map(str::to_owned),
            digest: digest.map(str::to_owned),
        })
    }

    /// Host of the registry, with its port if it has one.
    #[must_use]
    pub fn registry(&self) -> &str {
        &self.registry
    }

    /// The repository's name within its registry.
    #[must_use]
    pub fn path(&self) -> &str {
        &self.path
    }

    /// The digest, if it names one.
    #[must_use]
    pub fn digest(&self) -> Option<&str> {
        self.digest.as_deref()
    }

    /// What the registry is asked for: the digest, or else the tag.
    #[must_use]
    pub fn version(&self) -> &str {
        self.digest().or(self.tag.as_deref()).unwrap_or("latest")
    }

    /// Registry and path, without the tag and the digest.
    #[must_use]
    pub fn repository(&self) -> String {
        format!("{}/{}", self.registry, self.path)
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.registry, self.path)?;
        if let Some(tag) = &self.tag {
            write!(f, ":{tag}")?;
        }
        if let Some(digest) = &self.digest {
            write!(f, "@{digest}")?;
        }
        Ok(())
    }
}

/// An image's whole name: as for docker, what names no registry is Docker Hub's. podman would ask
/// which one is meant. Files and other sources, which only a binding may name, stay as they are.
#[must_use]
pub fn qualified(image: &str) -> String {
    Reference::parse(image).map_or_else(|_| image.to_owned(), |reference| reference.to_string())
}

/// Whether a reference starts with the host of a registry. `localhost` is none: podman names the
/// images that it builds `localhost/NAME`.
#[must_use]
pub fn names_registry(image: &str) -> bool {
    let first = image.split_once('/').map_or("", |(first, _)| first);
    first.contains(['.', ':'])
}

fn is_source(text: &str) -> bool {
    let has_transport = text.split_once(':').is_some_and(|(prefix, rest)| {
        rest.starts_with('/') || TRANSPORTS.iter().any(|t| t.eq_ignore_ascii_case(prefix))
    });
    has_transport || text.starts_with(['/', '.'])
}

fn split(text: &str, separator: char) -> (&str, Option<&str>) {
    text.split_once(separator)
        .map_or((text, None), |(first, rest)| (first, Some(rest)))
}

fn is_registry(text: &str) -> bool {
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !text.ends_with(']') => (host, Some(port)),
        _ => (text, None),
    };
    let is_label = |label: &str| {
        !label.is_empty()
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b == b'-')
    };
    let is_host = match host.strip_prefix('[').and_then(|h| h.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => host.split('.').all(is_label),
    };
    let is_port = |port: &str| !port.starts_with('+') && port.parse::<u16>().is_ok();
    is_host && port.is_none_or(is_port)
}

fn is_lower(c: char) -> bool {
    c.is_ascii_lowercase() || c.is_ascii_digit()
}

/// Lowercase words, separated by one dot, one or two underscores, or any number of dashes.
fn is_component(text: &str) -> bool {
    let is_separator = |s: &str| matches!(s, "." | "_" | "__") || s.bytes().all(|b| b == b'-');
    text.starts_with(is_lower) && text.ends_with(is_lower) && text.split(is_lower).all(is_separator)
}

fn is_tag(text: &str) -> bool {
    let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
    text.len() <= MAX_TAG
        && text.starts_with(is_word)
        && text.chars().all(|c| is_word(c) || matches!(c, '.' | '-'))
}

fn is_digest(text: &str) -> bool {
    let is_word = |word: &str| !word.is_empty() && word.chars().all(is_lower);
    text.split_once(':').is_some_and(|(algorithm, hash)| {
        algorithm.len() <= 32
            && algorithm.split(['+', '.', '_', '-']).all(is_word)
            && (32..=256).contains(&hash.len())
            && hash.bytes().all(|b| b.is_ascii_hexdigit())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_host_names_a_registry() {
        let named = ["docker.io/a", "localhost:5000/a", "r.example/a:1"];
        assert!(named.into_iter().all(names_registry));
        assert!(
            !["a:1.0", "a/b.c", "localhost/a"]
                .into_iter()
                .any(names_registry)
        );
    }

    #[test]
    fn references_are_displayed_fully_qualified() {
        let digest = format!("sha256:{}", "0f".repeat(32));
        for (text, qualified) in [
            ("ubuntu", "docker.io/library/ubuntu"),
            ("python:3.12", "docker.io/library/python:3.12"),
            ("docker:dind", "docker.io/library/docker:dind"),
            (
                "microsoft/cntk:2.5.1-gpu-python2.7-cuda9.0_X",
                "docker.io/microsoft/cntk:2.5.1-gpu-python2.7-cuda9.0_X",
            ),
            ("nvcr.io/nvidia/a__b--c.d:1", "nvcr.io/nvidia/a__b--c.d:1"),
            ("host:5000/x", "host:5000/x"),
            ("Registry.Example.org/x", "Registry.Example.org/x"),
            ("localhost/x:1", "localhost/x:1"),
            ("[fd00::1]:5000/x", "[fd00::1]:5000/x"),
            ("[fd00::1]/x", "[fd00::1]/x"),
        ] {
            assert_eq!(Reference::parse(text).unwrap().to_string(), qualified);
            let pinned = Reference::parse(&format!("{text}@{digest}")).unwrap();
            assert_eq!(pinned.to_string(), format!("{qualified}@{digest}"));
            assert_eq!(Reference::parse(&pinned.to_string()), Ok(pinned));
        }
    }

    #[test]
    fn files_transports_and_options_are_not_references() {
        use ReferenceError::{Digest, Length, Path, Registry, Source, Tag};
        for (text, error) in [
            ("docker-archive:etc/x.tar", Source),
            ("oci:dir", Source),
            ("dir:x", Source),
            // Also a registry `dir` with a port, but podman would read the directory /5000/x.
            ("dir:5000/x", Source),
            ("containers-storage:[overlay@/x]y", Source),
            ("docker-daemon:x:1", Source),
            ("docker://ubuntu", Source),
            ("/images/x.sif", Source),
            ("../x.sqsh", Source),
            ("unknown:etc/x.tar", Registry),
            ("-v.x/y", Registry),
            ("host:+1/y", Registry),
            ("--privileged", Path),
            ("", Path),
            ("a/../b", Path),
            ("a//b", Path),
            ("a.io/b#c", Path),
            ("Ubuntu", Path),
            ("a\nb", Path),
            ("a:", Tag),
            ("a:-x", Tag),
            ("a/b:c/d", Tag),
            ("a@sha256:12", Digest),
            (&"a".repeat(256), Length),
        ] {
            assert_eq!(Reference::parse(text), Err(error), "{text}");
        }
    }
}
