//! Resolves symbolic links in the path of the data directory, because the kernel lists mounts by
//! their real paths.
//!
//! The path must not change within a boot: the records of mounts and the names of containers depend
//! on it, so those of running jobs would be removed as leftovers.

use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::os::file::replace_durably;

/// Present once an agent has used the resolved path. Without it, release 0.2.0 keeps the unresolved
/// path of an even older agent until the next boot, and starts jobs there.
const MARKER: &str = "resolved";

/// The path to use for the absolute path `configured`, which need not exist yet.
pub(super) fn choose(configured: &Path, boot_id: &str) -> PathBuf {
    let real = configured.ancestors().find_map(|existing| {
        let mut real = existing.canonicalize().ok()?;
        real.extend(configured.strip_prefix(existing).ok()?);
        Some(real)
    });
    let Some(real) = real.filter(|real| real != configured) else {
        return configured.to_owned();
    };
    let last_boot = fs::read_to_string(real.join("boot")).unwrap_or_default();
    if last_boot.trim_end() != boot_id || real.join(MARKER).exists() {
        return real;
    }
    tracing::warn!(
        "data_dir: an earlier agent used {} without resolving its symbolic link, so NFS and command mounts do not work until the host is rebooted",
        configured.display()
    );
    configured.to_owned()
}

/// Records the choice for later starts. Call it before the boot is recorded.
pub(super) fn note(configured: &Path, chosen: &Path) -> io::Result<()> {
    let marker = chosen.join(MARKER);
    if chosen == configured || marker.exists() {
        return Ok(());
    }
    replace_durably(&marker, b"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_resolved_but_never_under_the_jobs_of_an_earlier_agent() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path().canonicalize().unwrap();
        fs::create_dir(root.join("disk")).unwrap();
        std::os::unix::fs::symlink("disk", root.join("link")).unwrap();
        let (configured, real) = (root.join("link/a/data"), root.join("disk/a/data"));
        assert_eq!(choose(&configured, "1"), real);

        fs::create_dir_all(&real).unwrap();
        fs::write(real.join("boot"), "1\n").unwrap();
        note(&configured, &choose(&configured, "1")).unwrap();
        assert_eq!(choose(&configured, "1"), configured);

        note(&configured, &choose(&configured, "2")).unwrap();
        fs::write(real.join("boot"), "2\n").unwrap();
        assert_eq!(choose(&configured, "2"), real);
    }
}
