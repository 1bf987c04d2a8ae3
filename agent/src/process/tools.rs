//! Installs this program where the processes of jobs can run it, also in containers.
//! `trainyard-run` starts this copy.
//!
//! A container has a different C library or none, so the copy includes the program's loader and
//! libraries. The directory also has the `trainyard` command and the socket for job credentials. It
//! contains nothing secret, and every user of the host may read it.
//!
//! No file is a hard link, or a change of modes, owners or SELinux labels in the data directory
//! would also change the host's C library.

use std::ffi::{CStr, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use nix::sys::statvfs::{FsFlags, statvfs};
use parking_lot::Mutex;
use trainyard_shared::job::shell::quote;

use crate::os::file::replace;

/// This program, whatever an upgrade does to its file.
const SELF: &str = "/proc/self/exe";
const PROGRAM: &str = "trainyard-agent";
/// The command line program, which packages install beside this one.
const CLIENT: &str = "trainyard";
/// The program of the Slurm commands, which is in `lib/trainyard-agent` of the agent's package, or
/// else beside this one.
const SLURM: &str = "trainyard-slurm";
const SLURM_COMMANDS: [&str; 12] = [
    "sacct", "sacctmgr", "salloc", "sbatch", "scancel", "scontrol", "seff", "sinfo", "squeue",
    "srun", "sshare", "sstat",
];
/// The parts of glibc that a Rust program may need. The linker keeps only those that it uses, so
/// the commands can need one that the agent has not loaded.
const LIBC_PARTS: [&str; 5] = [
    "libm.so.6",
    "libdl.so.2",
    "libpthread.so.0",
    "librt.so.1",
    "libutil.so.1",
];
/// `BASH_ENV` in a container whose image has its own. bash expands that value before it uses it as
/// a file name, and so does this.
const BASH_ENV: &str = r#"eval "trainyard_file=\"${TRAINYARD_IMAGE_BASH_ENV-}\""
if [ -r "$trainyard_file" ]; then . "$trainyard_file"; fi
for trainyard_file in "${AZ_BATCHAI_JOB_TEMP-}/.bashrc" "${AZ_BATCHAI_JOB_TEMP-}/.home/.bashrc"; do
    if [ -r "$trainyard_file" ]; then . "$trainyard_file"; fi
done
unset trainyard_file
"#;

/// The copy of this program that jobs can run.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tools {
    /// The directory; containers see it at the same path.
    pub dir: PathBuf,
    /// File name of the loader; `None`: the program needs none.
    pub loader: Option<String>,
    /// The installed program, if the directory is mounted with `noexec`.
    pub original: Option<PathBuf>,
}

impl Tools {
    /// Brings the directory up to date. To be called once, when the agent starts.
    ///
    /// # Errors
    /// A file operation fails.
    pub fn install(dir: PathBuf) -> io::Result<Tools> {
        fs::create_dir_all(&dir)?;
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o755))?;
        place(Path::new(SELF), &dir.join(PROGRAM))?;
        let mut loader = None;
        for library in with_other_parts_of_libc(libraries()) {
            let Some(name) = library.file_name().and_then(|name| name.to_str()) else {
                continue;
            };
            place(&library, &dir.join(name))?;
            if name.starts_with("ld-") {
                loader = Some(name.to_owned());
            }
        }
        let is_noexec = statvfs(&dir)?.flags().contains(FsFlags::ST_NOEXEC);
        let original = is_noexec.then(std::env::current_exe).transpose()?;
        let tools = Tools {
            dir,
            loader,
            original,
        };
        let script = tools.bash_env();
        if !fs::read(&script).is_ok_and(|text| text == BASH_ENV.as_bytes()) {
            replace(&script, BASH_ENV.as_bytes())?;
        }
        fs::set_permissions(&script, fs::Permissions::from_mode(0o644))?;
        install_script(&tools.cuda_check(), &format!("{} cuda", tools.command()))?;
        Ok(tools)
    }

    /// The copy of this program.
    pub(crate) fn program(&self) -> PathBuf {
        self.dir.join(PROGRAM)
    }

    /// The script that tries CUDA in a container.
    pub(crate) fn cuda_check(&self) -> PathBuf {
        self.dir.join("trainyard-cuda-check")
    }

    /// The script that reads an image's `BASH_ENV`, and then the job's `.bashrc`.
    pub(crate) fn bash_env(&self) -> PathBuf {
        self.dir.join("bash-env")
    }

    /// Words for a shell that start the program.
    #[must_use]
    pub fn command(&self) -> String {
        self.command_of(PROGRAM)
    }

    /// As [`Self::command`], and also for a job on a host that cannot run the copy.
    pub(crate) fn command_in(&self, container: bool) -> String {
        let original = self.original.as_ref().filter(|_| !container);
        original.map_or_else(|| self.command(), |path| quote(&path.to_string_lossy()))
    }

    /// The directory with `trainyard` for containers.
    pub(crate) fn bin(&self) -> PathBuf {
        self.dir.join("bin")
    }

    /// Makes the host's `trainyard` available in containers, if it is installed beside this
    /// program. Blocks.
    pub(crate) fn install_client(&self) -> io::Result<()> {
        static INSTALLING: Mutex<()> = Mutex::new(());
        let _installing = INSTALLING.lock();
        let client = std::env::current_exe()?.with_file_name(CLIENT);
        if !client.is_file() {
            return Ok(());
        }
        place(&client, &self.dir.join(CLIENT))?;
        fs::create_dir_all(self.bin())?;
        fs::set_permissions(self.bin(), fs::Permissions::from_mode(0o755))?;
        install_script(&self.bin().join(CLIENT), &self.command_of(CLIENT))
    }

    /// The directory with the Slurm commands. Those for containers use the agent's libraries.
    pub(crate) fn slurm_bin(&self, in_container: bool) -> PathBuf {
        self.dir.join(if in_container {
            "slurm-container"
        } else {
            "slurm"
        })
    }

    /// Makes the Slurm commands available to jobs. Blocks.
    pub(crate) fn install_slurm(&self) -> io::Result<()> {
        /// The target of the links, and the versions of their directories, at the last check.
        static CHECKED: Mutex<Option<(PathBuf, [Version; 2])>> = Mutex::new(None);
        let mut checked = CHECKED.lock();
        let beside = std::env::current_exe()?.with_file_name(SLURM);
        let packaged = beside.with_file_name("../lib").join(PROGRAM).join(SLURM);
        let (original, copy) = (
            packaged.canonicalize().unwrap_or(beside),
            self.dir.join(SLURM),
        );
        place(&original, &copy).map_err(|error| {
            io::Error::new(error.kind(), format!("{}: {error}", original.display()))
        })?;
        let target = if self.original.is_some() {
            original
        } else {
            copy
        };
        let directories = [self.slurm_bin(false), self.slurm_bin(true)];
        let state = || {
            Some((
                target.clone(),
                [version(&directories[0])?, version(&directories[1])?],
            ))
        };
        if checked.is_some() && *checked == state() {
            return Ok(());
        }
        for directory in &directories {
            fs::create_dir_all(directory)?;
            fs::set_permissions(directory, fs::Permissions::from_mode(0o755))?;
        }
        for name in SLURM_COMMANDS {
            let link = self.slurm_bin(false).join(name);
            if !fs::read_link(&link).is_ok_and(|old| old == target) {
                let _ = fs::remove_file(&link);
                std::os::unix::fs::symlink(&target, &link)?;
            }
            install_script(
                &self.slurm_bin(true).join(name),
                &self.command_of(&format!("slurm/{name}")),
            )?;
        }
        *checked = state();
        Ok(())
    }

    fn command_of(&self, program: &str) -> String {
        let dir = quote(&self.dir.to_string_lossy());
        match &self.loader {
            Some(loader) => format!("{dir}/{loader} --library-path {dir} {dir}/{program}"),
            None => format!("{dir}/{program}"),
        }
    }
}

/// The inode and the change time of a directory, which follows its mode and its entries.
type Version = (u64, i64, i64);

fn version(directory: &Path) -> Option<Version> {
    let found = fs::metadata(directory).ok()?;
    Some((found.ino(), found.ctime(), found.ctime_nsec()))
}

/// Writes a script that runs a command, unless it is there already.
fn install_script(script: &Path, command: &str) -> io::Result<()> {
    // A library that an image preloads may not work with the host's C library.
    let text = format!("#!/bin/sh\nunset LD_PRELOAD\nexec {command} \"$@\"\n");
    if !fs::read_to_string(script).is_ok_and(|old| old == text) {
        replace(script, text.as_bytes())?;
    }
    if fs::metadata(script)?.mode() & 0o777 == 0o755 {
        return Ok(());
    }
    fs::set_permissions(script, fs::Permissions::from_mode(0o755))
}

/// Adds the [`LIBC_PARTS`] that are in the directory of the C library.
fn with_other_parts_of_libc(mut libraries: Vec<PathBuf>) -> Vec<PathBuf> {
    let libc = libraries.iter().find(|path| path.ends_with("libc.so.6"));
    if let Some(parts) = libc.map(|libc| LIBC_PARTS.map(|name| libc.with_file_name(name))) {
        libraries.extend(parts.into_iter().filter(|path| path.is_file()));
    }
    libraries
}

/// The shared libraries of this process, under the names by which the loader looks for them.
/// `/proc/self/maps` has the targets of those links, such as `libc-2.28.so` for `libc.so.6`.
#[allow(unsafe_code)]
fn libraries() -> Vec<PathBuf> {
    unsafe extern "C" fn add(
        info: *mut libc::dl_phdr_info,
        _: libc::size_t,
        found: *mut libc::c_void,
    ) -> libc::c_int {
        // SAFETY: the loader passes a valid entry, whose name is null or NUL-terminated, and the
        // vector below.
        unsafe {
            if !(*info).dlpi_name.is_null() {
                let name = OsStr::from_bytes(CStr::from_ptr((*info).dlpi_name).to_bytes());
                (*found.cast::<Vec<PathBuf>>()).push(name.into());
            }
        }
        0
    }
    let mut found: Vec<PathBuf> = Vec::new();
    // SAFETY: `add` takes the pointer for what it is, and only during this call.
    unsafe { libc::dl_iterate_phdr(Some(add), (&raw mut found).cast()) };
    // The program itself and the kernel's vDSO have no path.
    found.retain(|path| path.components().count() > 1);
    found
}

/// Copies a file, unless the copy is current. A process may run the older copy: it is replaced,
/// never written to.
fn place(from: &Path, to: &Path) -> io::Result<()> {
    let source = fs::metadata(from)?;
    if fs::metadata(to).is_ok_and(|there| is_copy(&there, &source)) {
        return Ok(());
    }
    let beside = to.with_added_extension("new");
    let _ = fs::remove_file(&beside);
    let copy = || {
        let mut file = fs::File::create_new(&beside)?;
        io::copy(&mut fs::File::open(from)?, &mut file)?;
        file.set_permissions(fs::Permissions::from_mode(0o755))?;
        file.set_modified(source.modified()?)
    };
    let Err(error) = copy() else {
        return fs::rename(&beside, to);
    };
    let _ = fs::remove_file(&beside);
    // An upgraded agent must start on a full disk too, or its running jobs would be lost.
    if error.kind() == io::ErrorKind::StorageFull && to.exists() {
        tracing::warn!(path = %to.display(), "the disk is too full to update this file; free space and restart the agent");
        return Ok(());
    }
    Err(error)
}

fn is_copy(file: &fs::Metadata, source: &fs::Metadata) -> bool {
    file.nlink() == 1
        && file.mode() & 0o7777 == 0o755
        && file.len() == source.len()
        && file.modified().ok() == source.modified().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_program_runs_with_the_libraries_beside_it() {
        let root = tempfile::tempdir().unwrap();
        let tools = Tools::install(root.path().join("to ols")).unwrap();
        assert_eq!(Tools::install(tools.dir.clone()).unwrap(), tools);
        // This test is the program here: it lists its tests and ends.
        let list = format!("{} --list", tools.command());
        let output = std::process::Command::new("/bin/sh")
            .args(["-c", &list])
            .env_clear()
            .output()
            .unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(text.contains("the_program_runs_with"), "{output:?}");
    }

    #[test]
    fn the_parts_of_libc_are_installed_even_if_the_agent_does_not_use_them() {
        let mut loaded = libraries();
        loaded.retain(|path| path.ends_with("libc.so.6"));
        let all = with_other_parts_of_libc(loaded);
        assert!(all.iter().any(|path| path.ends_with("libm.so.6")));
        let root = tempfile::tempdir().unwrap();
        let tools = Tools::install(root.path().to_owned()).unwrap();
        for name in LIBC_PARTS {
            assert!(tools.dir.join(name).is_file(), "{name}");
        }
    }

    #[test]
    fn libraries_have_their_sonames() {
        let found = libraries();
        assert!(
            found.iter().any(|it| it.ends_with("libc.so.6")),
            "{found:?}"
        );
        assert!(found.iter().all(|path| path.is_file()), "{found:?}");
    }

    #[test]
    fn a_hard_link_is_replaced_by_a_copy() {
        let root = tempfile::tempdir().unwrap();
        let tools = Tools::install(root.path().join("tools")).unwrap();
        let library = tools.dir.join("libc.so.6");
        fs::hard_link(&library, root.path().join("link")).unwrap();
        Tools::install(tools.dir).unwrap();
        assert_eq!(library.metadata().unwrap().nlink(), 1);
    }
}
