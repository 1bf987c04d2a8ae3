//! Finds what the symbolic links in a job's directory `outputs` lead to, so that removing its
//! context breaks no link that the job made. Targets are compared as text, and never opened.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::ops::Bound;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

use nix::dir::{Dir, Type};
use nix::fcntl::{OFlag, readlinkat};
use nix::sys::stat::Mode;

use crate::files::channel::{Abort, AgentChannel};
use crate::isolation::paths::beneath;

/// Links and their targets, both below `outputs`.
pub(super) type Links = BTreeMap<PathBuf, PathBuf>;

/// The links in `outputs` that lead to something in its directory `context`.
pub(super) fn find(
    storage: &OwnedFd,
    outputs: &Path,
    context: &str,
    channel: &mut AgentChannel,
) -> Result<Links, Abort> {
    let (mut links, mut waiting) = (Links::new(), vec![PathBuf::new()]);
    while let Some(below) = waiting.pop() {
        let Ok(directory) = beneath::open_without_links(storage, &outputs.join(&below)) else {
            continue;
        };
        let flags = OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let entries = Dir::openat(&directory, ".", flags, Mode::empty());
        for entry in entries.into_iter().flatten().map_while(Result::ok) {
            channel.report_progress(0)?;
            let name = OsStr::from_bytes(entry.file_name().to_bytes());
            if name == "." || name == ".." || entry.file_type() == Some(Type::File) {
                continue;
            }
            let Ok(target) = readlinkat(&directory, name) else {
                waiting.push(below.join(name));
                continue;
            };
            let target = resolve(outputs, &below, target.as_ref());
            let target = target.filter(|target| target.starts_with(context));
            links.extend(target.map(|target| (below.join(name), target)));
        }
    }
    Ok(links)
}

/// The path below `outputs` that a link in `directory` names. The job saw the storage at another
/// path, but with the same last two components, the first of which is the job's UUID.
fn resolve(outputs: &Path, directory: &Path, target: &Path) -> Option<PathBuf> {
    let mut whole = outputs.join(directory);
    for part in target.components() {
        match part {
            Component::ParentDir => drop(whole.pop()),
            Component::CurDir => {}
            part => whole.push(part),
        }
    }
    let is_top = |path: &&Path| path.iter().rev().take(2).eq(outputs.iter().rev().take(2));
    let top = whole.ancestors().find(is_top)?;
    whole.strip_prefix(top).ok().map(Path::to_owned)
}

/// What the job's `own` links lead to, directly or through the `packed` links of its context.
pub(super) fn needed(own: Links, mut packed: Links) -> BTreeSet<PathBuf> {
    let (mut needed, mut waiting) = (BTreeSet::new(), Vec::from_iter(own.into_values()));
    while let Some(target) = waiting.pop() {
        let after = packed.range::<Path, _>((Bound::Excluded(&*target), Bound::Unbounded));
        let inside = after.map(|(link, _)| link.as_path());
        let inside = inside.take_while(|link| link.starts_with(&target));
        let reached = Vec::from_iter(inside.chain(target.ancestors()).map(Path::to_owned));
        for link in reached {
            if let Some(next) = packed.remove(&link) {
                waiting.push(next);
                needed.insert(link);
            }
        }
        needed.insert(target);
    }
    needed
}
