//! Packs files into an archive as `tar` reads it. The same content gives the same bytes: no times, no owners.

use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use ring::digest::{Context as Digest, SHA256};

use super::walk::Found;
use crate::error::Error;

/// Of headers, and what all parts are filled up to.
const BLOCK: usize = 512;
/// Longest name in a header.
const NAME_MAX: usize = 100;
/// Time of all files, in seconds since 1970: the year 2000. `tar` warns of 0.
const TIME: u64 = 946_684_800;

/// An archive in a file without a name.
pub(super) struct Archive {
    pub(super) file: File,
    pub(super) size: u64,
    /// SHA-256 in hexadecimal.
    pub(super) digest: String,
}

/// Packs these files of a directory.
pub(super) fn make(root: &Path, files: &[Found]) -> Result<Archive, Error> {
    let temporary =
        std::env::temp_dir().join(format!("trainyard-context-{}.tar", std::process::id()));
    let failed = |path: &Path, error: io::Error| {
        Error::failure(format!("--context: {}: {error}", path.display()))
    };
    let mut options = File::options();
    let opened = options
        .read(true)
        .write(true)
        .create_new(true)
        .open(&temporary);
    let file = opened.map_err(|error| failed(&temporary, error))?;
    // It goes with this process.
    std::fs::remove_file(&temporary).map_err(|error| failed(&temporary, error))?;
    let mut packing = Packing {
        out: BufWriter::with_capacity(1 << 20, file),
        digest: Digest::new(&SHA256),
        size: 0,
    };
    for found in files {
        let path = root.join(&found.below);
        packing
            .add(&path, found)
            .map_err(|error| failed(&path, error))?;
    }
    packing.finish().map_err(|error| failed(&temporary, error))
}

struct Packing {
    out: BufWriter<File>,
    digest: Digest,
    size: u64,
}

impl Packing {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.digest.update(bytes);
        self.size += bytes.len() as u64;
        self.out.write_all(bytes)
    }

    fn fill(&mut self) -> io::Result<()> {
        let used = usize::try_from(self.size % BLOCK as u64).unwrap_or(0);
        match used {
            0 => Ok(()),
            used => self.write(&[0; BLOCK][used..]),
        }
    }

    fn add(&mut self, path: &Path, found: &Found) -> io::Result<()> {
        let name = found.below.as_os_str().as_bytes();
        if let Some(target) = &found.link {
            self.header(name, target.as_os_str().as_bytes(), 0o777, 0, b'2')?;
            return Ok(());
        }
        let mut file = File::open(path)?;
        let mode = match file.metadata()?.permissions().mode() & 0o100 {
            0 => 0o644,
            _ => 0o755,
        };
        self.header(name, b"", mode, found.size, b'0')?;
        let mut left = found.size;
        let mut block = vec![0; 1 << 18];
        while left > 0 {
            let wanted = block.len().min(usize::try_from(left).unwrap_or(usize::MAX));
            match file.read(&mut block[..wanted])? {
                0 => return Err(io::Error::other("it became shorter meanwhile; try again")),
                count => {
                    self.write(&block[..count])?;
                    left -= count as u64;
                }
            }
        }
        self.fill()
    }

    /// Names that are too long come before, as data of their own.
    fn header(
        &mut self,
        name: &[u8],
        link: &[u8],
        mode: u32,
        size: u64,
        kind: u8,
    ) -> io::Result<()> {
        for (text, kind) in [(name, b'L'), (link, b'K')] {
            if text.len() > NAME_MAX {
                self.plain_header(b"././@LongLink", b"", 0o644, text.len() as u64 + 1, kind)?;
                self.write(text)?;
                self.write(&[0])?;
                self.fill()?;
            }
        }
        let short = |text: &'_ [u8]| text[..text.len().min(NAME_MAX)].to_vec();
        self.plain_header(&short(name), &short(link), mode, size, kind)
    }

    fn plain_header(
        &mut self,
        name: &[u8],
        link: &[u8],
        mode: u32,
        size: u64,
        kind: u8,
    ) -> io::Result<()> {
        let mut header = [0; BLOCK];
        let mut put = |at: usize, bytes: &[u8]| header[at..at + bytes.len()].copy_from_slice(bytes);
        put(0, name);
        put(100, format!("{mode:07o}").as_bytes());
        put(108, b"0000000");
        put(116, b"0000000");
        put(124, format!("{size:011o}").as_bytes());
        put(136, format!("{TIME:011o}").as_bytes());
        put(148, b"        ");
        put(156, &[kind]);
        put(157, link);
        put(257, b"ustar  ");
        let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
        header[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
        self.write(&header)
    }

    fn finish(mut self) -> Result<Archive, io::Error> {
        self.write(&[0; 2 * BLOCK])?;
        let mut file = self.out.into_inner().map_err(|error| error.into_error())?;
        file.rewind()?;
        let digest = self.digest.finish();
        Ok(Archive {
            file,
            size: self.size,
            digest: digest
                .as_ref()
                .iter()
                .map(|byte| format!("{byte:02x}"))
                .collect(),
        })
    }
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
}
