//! Packs files into a tar archive that only its owner can read. Unchanged files always give the
//! same bytes: the archive has no owners, and no real times of directories.

use std::collections::BTreeMap;
use std::fs::{File, Permissions};
use std::io::{self, BufWriter, Seek};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tar::{Builder, EntryType, Header};
use trainyard_proto::v1::{ArchivePieces, FileCheck};
use trainyard_runtime::copy::{CheckedReader, archive};

use crate::error::Error;
use crate::storage::client::sha256_of;
use crate::storage::tree::{Entry, Kind, failed};

/// Modification time of directories, in seconds since 1970: the year 2000. The real time changes
/// whenever an ignored file is created.
const DIRECTORY_TIME: u64 = 946_684_800;

/// An archive in an unnamed temporary file.
pub(super) struct Archive {
    pub(super) file: File,
    pub(super) size: u64,
    /// Its SHA-256.
    pub(super) digest: Vec<u8>,
    pub(super) pieces: ArchivePieces,
    /// What happened to each regular file while it was packed.
    pub(super) checks: BTreeMap<PathBuf, FileCheck>,
}

/// Packs these entries, and the generated files in `extra` by their paths.
pub(super) fn make(files: &[Entry], extra: &[(String, String)]) -> Result<Archive, Error> {
    let temporary = |error| failed(&std::env::temp_dir(), &error);
    let file = tempfile::tempfile().map_err(temporary)?;
    // The upload preserves the mode.
    file.set_permissions(Permissions::from_mode(0o600))
        .map_err(temporary)?;
    let mut builder = Builder::new(BufWriter::with_capacity(1 << 20, file));
    let mut checks = BTreeMap::new();
    for file in files {
        let check = append(&mut builder, file).map_err(|error| failed(&file.source, &error))?;
        checks.extend(check.map(|check| (file.below.clone(), check)));
    }
    for (path, text) in extra {
        let mut header = new_header(0o644, text.len() as u64);
        header.set_mtime(DIRECTORY_TIME);
        builder
            .append_data(&mut header, path, text.as_bytes())
            .map_err(temporary)?;
    }
    finish(builder, checks).map_err(temporary)
}

/// The header of an entry that belongs to root.
fn new_header(mode: u32, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_uid(0);
    header.set_gid(0);
    header.set_mode(mode);
    header.set_size(size);
    header
}

fn append(builder: &mut Builder<BufWriter<File>>, file: &Entry) -> io::Result<Option<FileCheck>> {
    let mut header = new_header(file.attributes.mode, file.size);
    // `tar` warns about times up to 0.
    header.set_mtime(file.attributes.modified_seconds.max(1).unsigned_abs());
    let name = header_name(builder, &file.below)?;
    match &file.kind {
        Kind::Link(target) => {
            header.set_entry_type(EntryType::Symlink);
            return builder
                .append_link(&mut header, name, target)
                .map(|()| None);
        }
        Kind::Directory => {
            header.set_entry_type(EntryType::Directory);
            header.set_mtime(DIRECTORY_TIME);
            return builder
                .append_data(&mut header, name, io::empty())
                .map(|()| None);
        }
        Kind::File => header.set_entry_type(EntryType::Regular),
    }
    let content = match File::open(&file.source) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Ok(Some(FileCheck {
                is_changed: true,
                ..FileCheck::default()
            }));
        }
        opened => opened?,
    };
    let mut reader = CheckedReader::new(&content)?;
    let size = reader.status().len();
    header.set_size(size);
    builder.append_data(&mut header, name, &mut reader)?;
    let mut check = reader.finish(&file.below.to_string_lossy(), drop)?;
    check.is_changed |= size < file.size;
    Ok(Some(check))
}

/// The name to give to the crate `tar`, which refuses some long names that are not UTF-8. Such a
/// name is written here as a GNU long name, which overrides the name in the next header.
fn header_name<'a>(builder: &mut Builder<BufWriter<File>>, path: &'a Path) -> io::Result<&'a Path> {
    if path.to_str().is_some() {
        return Ok(path);
    }
    let name = [path.as_os_str().as_encoded_bytes(), b"\0"].concat();
    let mut header = new_header(0o644, name.len() as u64);
    header.set_entry_type(EntryType::GNULongName);
    builder.append_data(&mut header, "@LongLink", name.as_slice())?;
    Ok(Path::new("long-name"))
}

fn finish(
    builder: Builder<BufWriter<File>>,
    checks: BTreeMap<PathBuf, FileCheck>,
) -> io::Result<Archive> {
    let mut file = builder.into_inner()?.into_inner()?;
    let (whole, pieces) = std::thread::scope(|scope| {
        let pieces = scope.spawn(|| archive::pieces(&file, || {}));
        (sha256_of(&file), pieces.join())
    });
    let (digest, size) = whole?;
    file.rewind()?;
    Ok(Archive {
        file,
        size,
        digest: digest.finish().as_ref().to_vec(),
        // Without them, all of the archive is sent.
        pieces: pieces.ok().transpose()?.unwrap_or_default(),
        checks,
    })
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;

    use super::*;

    fn walk(dir: &Path) -> Vec<Entry> {
        super::super::walk::walk(dir, u64::MAX, &mut Default::default()).unwrap()
    }

    #[test]
    fn tar_reads_the_archive_and_its_name_is_that_of_the_content() {
        let place = tempfile::tempdir().unwrap();
        let (from, to) = (place.path().join("from"), place.path().join("to"));
        let long = format!("{}/{}", "d".repeat(90), "f".repeat(90));
        std::fs::create_dir_all(from.join("d".repeat(90))).unwrap();
        std::fs::create_dir(&to).unwrap();
        std::fs::write(from.join(&long), "x".repeat(1_000)).unwrap();
        std::fs::write(from.join("run.sh"), "#!/bin/sh\n").unwrap();
        std::fs::set_permissions(from.join("run.sh"), Permissions::from_mode(0o700)).unwrap();
        std::os::unix::fs::symlink("run.sh", from.join("link")).unwrap();
        let files = walk(&from);
        let first = make(&files, &[]).unwrap();
        let status = std::process::Command::new("tar")
            .args(["-xpf", "-", "-C"])
            .arg(&to)
            .stdin(first.file)
            .status();
        assert!(status.unwrap().success());
        assert_eq!(std::fs::read(to.join(&long)).unwrap(), vec![b'x'; 1_000]);
        let mode = to.join("link").metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o700);

        std::fs::create_dir(to.join("d".repeat(90)).join(".git")).unwrap();
        let copied = walk(&to);
        assert_eq!(make(&copied, &[]).unwrap().digest, first.digest);
        std::fs::write(to.join("run.sh"), "#!/bin/sh\n\n").unwrap();
        let changed = walk(&to);
        assert_ne!(make(&changed, &[]).unwrap().digest, first.digest);
    }

    #[test]
    fn long_links_and_names_beyond_ascii_survive() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (name, target) = (
            format!("x{}", "é".repeat(100)),
            format!("../{}", "t".repeat(150)),
        );
        std::os::unix::fs::symlink(&target, from.path().join(&name)).unwrap();
        let latin1 = OsStr::from_bytes(&[0xfc; 255]);
        std::os::unix::fs::symlink(&target, from.path().join(latin1)).unwrap();
        let files = walk(from.path());
        let status = std::process::Command::new("tar")
            .args(["-xpf", "-", "-C"])
            .arg(to.path())
            .stdin(make(&files, &[]).unwrap().file)
            .status();
        assert!(status.unwrap().success());
        for name in [OsStr::new(&name), latin1] {
            let link = to.path().join(name);
            assert_eq!(link.read_link().unwrap(), Path::new(&target));
        }
    }

    #[test]
    fn a_file_that_shrinks_is_changed() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("log"), "long").unwrap();
        let files = walk(dir.path());
        std::fs::write(dir.path().join("log"), "l").unwrap();
        assert!(make(&files, &[]).unwrap().checks[Path::new("log")].is_changed);
    }
}
