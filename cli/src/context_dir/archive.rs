//! Packs files into a tar archive. The same content always gives the same bytes: the archive has no real times and no owners.

use std::fs::File;
use std::io::{self, BufWriter, Read, Seek};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use tar::{Builder, EntryType, Header};

use super::walk::{ContextFile, failed};
use crate::error::Error;
use crate::storage::client::sha256_of;

/// Modification time of all files, in seconds since 1970: the year 2000. `tar` warns about 0.
const TIME: u64 = 946_684_800;

/// An archive in an unnamed temporary file.
pub(super) struct Archive {
    pub(super) file: File,
    pub(super) size: u64,
    /// SHA-256 in hexadecimal.
    pub(super) digest: String,
}

/// Packs these files of the directory `root`.
pub(super) fn make(root: &Path, files: &[ContextFile]) -> Result<Archive, Error> {
    let temporary = |error| failed(&std::env::temp_dir(), &error);
    let file = tempfile::tempfile().map_err(temporary)?;
    let mut builder = Builder::new(BufWriter::with_capacity(1 << 20, file));
    for file in files {
        let path = root.join(&file.below);
        append(&mut builder, &path, file).map_err(|error| failed(&path, &error))?;
    }
    finish(builder).map_err(temporary)
}

fn append(
    builder: &mut Builder<BufWriter<File>>,
    path: &Path,
    file: &ContextFile,
) -> io::Result<()> {
    let mut header = Header::new_gnu();
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(TIME);
    header.set_size(file.size);
    if let Some(target) = &file.link {
        header.set_entry_type(EntryType::Symlink);
        header.set_mode(0o777);
        return builder.append_link(&mut header, &file.below, target);
    }
    let content = File::open(path)?;
    let is_executable = content.metadata()?.permissions().mode() & 0o100 != 0;
    header.set_entry_type(EntryType::Regular);
    header.set_mode(if is_executable { 0o755 } else { 0o644 });
    // The content must have the size in the header, even if the file changes meanwhile.
    let mut content = content.take(file.size);
    builder.append_data(&mut header, &file.below, &mut content)?;
    match content.limit() {
        0 => Ok(()),
        _ => Err(io::Error::other(
            "the file became shorter while it was read; try again",
        )),
    }
}

fn finish(builder: Builder<BufWriter<File>>) -> io::Result<Archive> {
    let mut file = builder.into_inner()?.into_inner()?;
    let (digest, size) = sha256_of(&file)?;
    file.rewind()?;
    let digest = trainyard_shared::text::hex::encode(digest.finish().as_ref());
    Ok(Archive { file, size, digest })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tar_reads_the_archive_and_its_name_is_that_of_the_content() {
        let place = tempfile::tempdir().unwrap();
        let (from, to) = (place.path().join("from"), place.path().join("to"));
        let long = format!("{}/{}", "d".repeat(90), "f".repeat(90));
        std::fs::create_dir_all(from.join("d".repeat(90))).unwrap();
        std::fs::create_dir(&to).unwrap();
        std::fs::write(from.join(&long), "x".repeat(1_000)).unwrap();
        std::fs::write(from.join("run.sh"), "#!/bin/sh\n").unwrap();
        std::fs::set_permissions(from.join("run.sh"), std::fs::Permissions::from_mode(0o700))
            .unwrap();
        std::os::unix::fs::symlink("run.sh", from.join("link")).unwrap();
        let files = super::super::walk::walk(&from).unwrap();
        let first = make(&from, &files).unwrap();
        let status = std::process::Command::new("tar")
            .args(["-xf", "-", "-C"])
            .arg(&to)
            .stdin(first.file)
            .status();
        assert!(status.unwrap().success());
        assert_eq!(std::fs::read(to.join(&long)).unwrap(), vec![b'x'; 1_000]);
        let mode = to.join("link").metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o755);

        let copied = super::super::walk::walk(&to).unwrap();
        assert_eq!(make(&to, &copied).unwrap().digest, first.digest);
        std::fs::write(to.join("run.sh"), "#!/bin/sh\n\n").unwrap();
        let changed = super::super::walk::walk(&to).unwrap();
        assert_ne!(make(&to, &changed).unwrap().digest, first.digest);
    }

    #[test]
    fn long_links_and_names_beyond_ascii_survive() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (name, target) = (
            format!("x{}", "é".repeat(100)),
            format!("../{}", "t".repeat(150)),
        );
        std::os::unix::fs::symlink(&target, from.path().join(&name)).unwrap();
        let files = super::super::walk::walk(from.path()).unwrap();
        let status = std::process::Command::new("tar")
            .args(["-xf", "-", "-C"])
            .arg(to.path())
            .stdin(make(from.path(), &files).unwrap().file)
            .status();
        assert!(status.unwrap().success());
        assert_eq!(
            to.path().join(name).read_link().unwrap(),
            Path::new(&target)
        );
    }

    #[test]
    fn a_file_that_shrinks_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("log"), "long").unwrap();
        let files = super::super::walk::walk(dir.path()).unwrap();
        std::fs::write(dir.path().join("log"), "l").unwrap();
        let error = make(dir.path(), &files).err().unwrap();
        assert!(error.to_string().contains("became shorter"), "{error}");
    }
}
