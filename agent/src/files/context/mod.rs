//! Unpacks a job's context (hidden subcommand `unpack`). It is the first command of the job
//! preparation, so it has the job's user, limits and view of the storage.
//!
//! Of the nodes that share a working directory, the first to create the attempt's lock unpacks,
//! unless an earlier attempt did. The others wait until its whole preparation is done. If it fails,
//! the attempt ends on all nodes, and the next attempt has a new lock.
//!
//! A job that continues another finds that job's context in the directory, and [replaces](replace)
//! it.

mod extract;
pub(crate) mod manifest;
mod replace;
pub(crate) mod unchanged;

use std::fs::{self, File};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::{Component, Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;
use ring::digest::{Context, SHA256};
use trainyard_shared::job::storage::IMPORT_HOOK;

use crate::os::removal::remove_tree;

/// Twice what the clients send.
const MAX_BYTES: u64 = 2 << 30;
/// Starts the only line that a failed unpacking prints.
pub(crate) const FAILURE: &str = "cannot unpack the context: ";
const WRONG_FORMAT: &str = "send a tar archive without compression and without sparse files";
const POLL: Duration = Duration::from_millis(200);

#[derive(Debug, Parser)]
#[command(no_binary_name = true)]
struct Unpack {
    archive: PathBuf,
    sha256: String,
    /// The working directory, in the scratch directory.
    place: PathBuf,
    /// The directory on the storage to which `place` is a link.
    #[arg(long)]
    shared: Option<PathBuf>,
    /// `STATE/ATTEMPT/NODE`. Without it, another node unpacks the shared directory.
    #[arg(long)]
    claim: Option<PathBuf>,
    #[arg(long)]
    import_hook: bool,
    /// Whether another job may have unpacked its context there.
    #[arg(long = "continues")]
    continuation: bool,
    /// See `JobContext.overwrite`.
    #[arg(long)]
    overwrite: Vec<PathBuf>,
}

/// Entry point of the hidden subcommand.
pub fn main(arguments: impl Iterator<Item = String>) -> ExitCode {
    let Err(error) = Unpack::parse_from(arguments).run() else {
        return ExitCode::SUCCESS;
    };
    let causes = std::iter::successors(Some(&error as &dyn std::error::Error), |error| {
        error.source()
    });
    let causes: Vec<String> = causes.map(ToString::to_string).collect();
    eprintln!("{FAILURE}{}", causes.join(": "));
    ExitCode::FAILURE
}

impl Unpack {
    fn run(&self) -> io::Result<()> {
        let Some(shared) = &self.shared else {
            return self.unpack_once(&self.place, &self.place.with_file_name(manifest::STATE));
        };
        is_new(symlink(shared, &self.place))?;
        let Some(claim) = &self.claim else {
            return Ok(());
        };
        let lock = claim.with_file_name("");
        fs::create_dir_all(lock.with_file_name(""))?;
        if is_new(fs::create_dir(&lock))? {
            fs::create_dir(claim)?;
        }
        if !claim.is_dir() {
            // A listing makes an NFS client ask its server again.
            while !fs::read_dir(&lock)?
                .flatten()
                .any(|entry| entry.file_name() == ".done")
            {
                std::thread::sleep(POLL);
            }
            return Ok(());
        }
        self.unpack_once(shared, &lock.with_file_name(""))
    }

    /// `state` is the directory for the manifest, and for the digest of what is unpacked.
    fn unpack_once(&self, directory: &Path, state: &Path) -> io::Result<()> {
        let (unpacked, manifest) = (state.join("unpacked"), state.join(manifest::MANIFEST));
        // Old data: earlier releases left the file empty.
        let is_own =
            |digest: String| digest == self.sha256 || digest.is_empty() && !self.continuation;
        if fs::read_to_string(&unpacked).is_ok_and(is_own) {
            return Ok(());
        }
        let mut copy = self.checked_archive()?;
        let change = replace::plan(&copy, directory, &manifest, &self.overwrite)?;
        fs::create_dir_all(state)?;
        if unpacked.exists() {
            fs::remove_file(&unpacked)?;
        }
        let kept = change
            .map(|it| it.clear(&manifest))
            .transpose()?
            .unwrap_or_default();
        copy.rewind()?;
        let mut records = Vec::new();
        extract::extract(copy, directory, &kept, &mut records)?;
        if self.import_hook {
            let beside = directory.with_file_name(IMPORT_HOOK);
            // An interrupted attempt may have left it.
            let _ = remove_tree(&beside);
            fs::rename(directory.join(IMPORT_HOOK), beside)?;
        }
        replace::store(&manifest, &records)?;
        replace::store(&unpacked, self.sha256.as_bytes())
    }

    /// A copy of the archive whose entries can all be unpacked.
    fn checked_archive(&self) -> io::Result<File> {
        let mut copy = self.verified_copy()?;
        // The crate refuses to write through links that lead outside, but only skips these.
        for entry in tar::Archive::new(&copy).entries_with_seek()? {
            let mut entry = entry.map_err(|_| io::Error::other(WRONG_FORMAT))?;
            // The crate would unpack the map of such a file as its content.
            let mut records = entry.pax_extensions()?.into_iter().flatten().flatten();
            if records.any(|record| record.key_bytes().starts_with(b"GNU.sparse.")) {
                return Err(io::Error::other(WRONG_FORMAT));
            }
            let path = entry.path()?.into_owned();
            if path.is_absolute() || path.components().any(|part| part == Component::ParentDir) {
                return Err(io::Error::other(format!(
                    "{path:?} is outside its directory; pack relative paths"
                )));
            }
        }
        copy.rewind()?;
        Ok(copy)
    }

    /// A copy without a name, which no other user can change between the check and the unpacking.
    fn verified_copy(&self) -> io::Result<File> {
        let refuse = |why: &str| {
            let name = self.archive.display();
            io::Error::other(format!("{name} {why}; submit the job again with --context"))
        };
        let source = File::open(&self.archive)
            .map_err(|error| refuse(&format!("cannot be read: {error}")))?;
        let name = self.place.with_extension("tar");
        let mut copy = File::options()
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&name)?;
        fs::remove_file(name)?;
        let (mut source, mut digest, mut block) = (
            source.take(MAX_BYTES),
            Context::new(&SHA256),
            vec![0; 1 << 20],
        );
        while let count @ 1.. = source.read(&mut block)? {
            digest.update(&block[..count]);
            copy.write_all(&block[..count])?;
        }
        if source.limit() == 0 {
            return Err(refuse("is larger than 2 GiB"));
        }
        if hex::encode(digest.finish().as_ref()) != self.sha256 {
            return Err(refuse(
                "is not the archive that was submitted (SHA-256 mismatch)",
            ));
        }
        copy.rewind()?;
        Ok(copy)
    }
}

fn is_new(created: io::Result<()>) -> io::Result<bool> {
    match created {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        created => created.map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use tar::EntryType::{self, Directory, Link, Regular, Symlink};

    use super::*;

    fn packed(root: &Path, entries: &[(EntryType, &str, &str)]) -> Unpack {
        let mut builder = tar::Builder::new(Vec::new());
        for (kind, name, target) in entries {
            let mut header = tar::Header::new_gnu();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_link_name_literal(target).unwrap();
            header.set_entry_type(*kind);
            header.set_mode(0o4777);
            header.set_size(0);
            header.set_cksum();
            builder.append(&header, io::empty()).unwrap();
        }
        let bytes = builder.into_inner().unwrap();
        fs::write(root.join("archive"), &bytes).unwrap();
        Unpack {
            archive: root.join("archive"),
            sha256: hex::encode(ring::digest::digest(&SHA256, &bytes).as_ref()),
            place: root.join("context"),
            shared: None,
            claim: None,
            import_hook: false,
            continuation: false,
            overwrite: Vec::new(),
        }
    }

    #[test]
    fn an_archive_changes_nothing_outside_its_directory() {
        let cases: [&[_]; 7] = [
            &[(Regular, "../other/file", "")],
            &[(Symlink, "a", "../other"), (Regular, "a/file", "")],
            &[(Symlink, "a", "../other"), (Regular, "a/new/file", "")],
            &[(Symlink, "a", "../other"), (Directory, "a", "")],
            &[(Symlink, "a", "../other"), (Directory, "a/", "")],
            &[(Symlink, "a", "../other/file"), (Regular, "a", "")],
            &[(Link, "a", "../other/file"), (Regular, "a", "")],
        ];
        for entries in cases {
            let root = tempfile::tempdir().unwrap();
            let other = root.path().join("other");
            fs::create_dir(&other).unwrap();
            fs::write(other.join("file"), "kept").unwrap();
            let mode = other.metadata().unwrap().permissions().mode();
            let _ = packed(root.path(), entries).run();
            assert_eq!(
                fs::read(other.join("file")).unwrap(),
                b"kept",
                "{entries:?}"
            );
            assert_eq!(other.read_dir().unwrap().count(), 1, "{entries:?}");
            assert_eq!(
                other.metadata().unwrap().permissions().mode(),
                mode,
                "{entries:?}"
            );
        }
    }

    #[test]
    fn compressed_and_sparse_archives_are_refused() {
        for option in ["--gzip", "--sparse"] {
            let root = tempfile::tempdir().unwrap();
            let mut unpack = packed(root.path(), &[]);
            File::create(root.path().join("holes"))
                .unwrap()
                .set_len(1 << 20)
                .unwrap();
            let mut tar = std::process::Command::new("tar");
            tar.args(["--format=pax", option, "-cf", "archive", "holes"]);
            assert!(tar.current_dir(&root).status().unwrap().success());
            let bytes = fs::read(&unpack.archive).unwrap();
            unpack.sha256 = hex::encode(ring::digest::digest(&SHA256, &bytes).as_ref());
            assert_eq!(unpack.run().unwrap_err().to_string(), WRONG_FORMAT);
        }
    }

    fn continuation(root: &Path, files: &[(&str, &str)]) -> Unpack {
        let mut builder = tar::Builder::new(Vec::new());
        for (name, text) in files {
            let mut header = tar::Header::new_gnu();
            header.set_mode(0o644);
            header.set_size(text.len() as u64);
            builder
                .append_data(&mut header, name, text.as_bytes())
                .unwrap();
        }
        let (bytes, mut unpack) = (builder.into_inner().unwrap(), packed(root, &[]));
        fs::write(&unpack.archive, &bytes).unwrap();
        unpack.sha256 = hex::encode(ring::digest::digest(&SHA256, &bytes).as_ref());
        unpack.continuation = true;
        unpack
    }

    #[test]
    fn what_a_job_created_outlasts_contexts_that_have_the_same_paths() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join("context").join(name);
        let unpack = |files: &[(&str, &str)]| continuation(root.path(), files).run().unwrap();
        unpack(&[("code", "1"), ("linked/file", "1")]);
        fs::remove_dir_all(at("linked")).unwrap();
        fs::create_dir(at("directory")).unwrap();
        symlink("directory", at("linked")).unwrap();
        let own = ["older", "same", "linked/file"];
        for name in own {
            fs::write(at(name), "job").unwrap();
        }
        let read = || own.map(|name| fs::read_to_string(at(name)).unwrap());
        for conflict in ["older", "linked/file", "directory"] {
            let files = [("code", "2"), (conflict, "2")];
            let error = continuation(root.path(), &files)
                .run()
                .unwrap_err()
                .to_string();
            assert!(
                error.contains(&format!("--overwrite {conflict}")),
                "{error}"
            );
            assert_eq!(read(), ["job"; 3]);
            assert_eq!(fs::read_to_string(at("code")).unwrap(), "1");
        }
        let downloaded = [("same", "job"), ("linked/file", "1"), ("code", "2")];
        for files in [&downloaded[..], &[("code", "3")]] {
            unpack(files);
            assert_eq!(read(), ["job"; 3]);
            let code = fs::read_to_string(at("code")).unwrap();
            assert_eq!(code, files.last().unwrap().1);
        }
        let mut chosen = continuation(root.path(), &[("older", "mine"), ("same", "mine")]);
        chosen.overwrite = vec!["./older".into()];
        assert!(chosen.run().unwrap_err().to_string().contains("same"));
        chosen.overwrite.push("same".into());
        chosen.run().unwrap();
        assert_eq!(read(), ["mine", "mine", "job"]);
    }

    #[test]
    fn a_file_of_an_interrupted_unpacking_is_not_taken_for_the_jobs() {
        let root = tempfile::tempdir().unwrap();
        continuation(root.path(), &[("code", "1")]).run().unwrap();
        let second = continuation(root.path(), &[("code", "22"), ("new", "22")]);
        let manifest = root.path().join(manifest::STATE).join(manifest::MANIFEST);
        let archive = File::open(&second.archive).unwrap();
        let change = replace::plan(&archive, &second.place, &manifest, &[]);
        change.unwrap().unwrap().clear(&manifest).unwrap();
        fs::write(second.place.join("new"), "2").unwrap();
        second.run().unwrap();
        assert_eq!(fs::read(second.place.join("new")).unwrap(), b"22");
    }

    #[test]
    fn a_new_context_replaces_the_earlier_one_and_keeps_what_the_job_wrote() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join("context").join(name);
        let unpack = |files: &[(&str, &str)]| continuation(root.path(), files).run().unwrap();
        let first = ["code", "state", "both", "dropped", "old/module", "became"];
        unpack(&first.map(|name| (name, "1")));
        for name in ["state", "both", "dropped", "checkpoint"] {
            fs::write(at(name), "job").unwrap();
        }
        // A local test run must not replace the job's checkpoint.
        assert!(continuation(root.path(), &[("both", "2")]).run().is_err());
        // The job's changes also outlast a third context.
        for version in ["2", "3"] {
            let files = [
                ("code", version),
                ("state", "1"),
                ("both", version),
                ("became/x", ""),
            ];
            let mut next = continuation(root.path(), &files);
            next.overwrite
                .extend((version == "2").then(|| "both".into()));
            next.run().unwrap();
            let names = ["code", "state", "both", "dropped", "checkpoint", "became/x"];
            let found = names.map(|name| fs::read_to_string(at(name)).unwrap());
            assert_eq!(found, [version, "job", version, "job", "job", ""]);
            assert!(!at("old").exists());
        }
    }

    #[test]
    fn a_shared_directory_is_unpacked_once_from_the_submitted_archive() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        let attempt = |number: u32| Unpack {
            shared: Some(at("shared")),
            claim: Some(at(&format!("state/{number}/node"))),
            ..packed(root.path(), &[(Regular, "file", "")])
        };
        let first = attempt(1);
        fs::write(&first.archive, "other").unwrap();
        assert!(first.run().unwrap_err().to_string().contains("mismatch"));
        attempt(2).run().unwrap();
        assert_eq!(
            at("context/file").metadata().unwrap().permissions().mode() & 0o7777,
            0o777
        );
        fs::write(at("context/file"), "checkpoint").unwrap();
        attempt(3).run().unwrap();
        assert_eq!(fs::read(at("shared/file")).unwrap(), b"checkpoint");
    }
}
