//! Finds the TensorBoard event files of an attempt and reads their new scalars. Runs in the helper
//! process, as the job's user.
//!
//! Files of other runs must not count. A file must have been modified since the attempt started,
//! and in a directory that other jobs may use too, its name must have this host and one of the
//! attempt's processes. The search follows no link and enters no mount.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, BufReader, Seek, SeekFrom};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use nix::dir::{Dir, Type};
use nix::fcntl::OFlag;
use serde::{Deserialize, Serialize};

use super::checkpoints::open;
use super::event_format::read_record;
use super::thinning::Thinning;
use crate::isolation::paths::{AsUser, UserPath, beneath};

/// Most event files of an attempt, and most tags of a file in one request.
pub(crate) const FILES_MAX: usize = 64;
const TAGS_MAX: usize = 256;
/// Most tags of a file that get points in one request.
const CURVES_MAX: usize = 128;
/// Longest tag.
const TAG_MAX: usize = 512;
/// Levels of directories, entries of one directory, and directories of one root that are searched.
const DEPTH_MAX: usize = 8;
const ENTRIES_MAX: usize = 2_000;
const DIRECTORIES_MAX: usize = 1_000;
/// Time for the search in one root, and for reading all files.
const SEARCH_TIME: Duration = Duration::from_millis(500);
const READ_TIME: Duration = Duration::from_secs(2);
/// Parts of the names of directories that are searched first.
const LIKELY: [&str; 6] = ["log", "run", "tensorboard", "tb", "out", "version"];
/// Directories that have many files and no events.
const SKIPPED: [&str; 3] = ["site-packages", "node_modules", "__pycache__"];

/// Where to search, and what has been read.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Search {
    /// Directories of this job alone.
    pub own: Vec<UserPath>,
    /// Directories that other jobs may use too.
    pub shared: Vec<UserPath>,
    /// When the attempt started.
    pub since: SystemTime,
    /// Processes of the attempt.
    pub pids: BTreeSet<i32>,
    /// Bytes that have been read, by [`NewScalars::file`].
    pub offsets: BTreeMap<String, u64>,
}

/// What one file has gained.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewScalars {
    /// Identifies the file.
    pub file: String,
    /// Name of the file's directory.
    pub directory: String,
    /// Bytes that have been read now.
    pub offset: u64,
    /// Whether the time ran out before the end of the file.
    pub has_more: bool,
    /// For each tag the lowest, the highest and the last value. They are bits, because JSON has no
    /// NaN.
    pub tags: Vec<(String, [u64; 3])>,
    /// For each tag that ends with values that are not finite: their number, and the bits of the
    /// last finite value before them.
    #[serde(default)]
    pub bad_ends: BTreeMap<String, (u32, Option<u64>)>,
    /// Points for the curves of the first tags.
    pub points: NewPoints,
}

/// For each tag some of its new values, the last among them: their numbers from 0, their steps and
/// their bits.
pub type NewPoints = BTreeMap<String, Vec<(u64, i64, u64)>>;

/// Collects [`NewPoints`].
#[derive(Default)]
struct PointCollector {
    points: NewPoints,
    /// With whether the last point is there only because it is the last.
    thinnings: BTreeMap<String, (Thinning, bool)>,
}

impl PointCollector {
    fn add(&mut self, tag: &str, step: i64, value: f64) {
        if !self.points.contains_key(tag) && self.points.len() < CURVES_MAX && tag.len() <= TAG_MAX
        {
            self.points.insert(tag.to_owned(), Vec::new());
            self.thinnings.insert(tag.to_owned(), Default::default());
        }
        if let Some(points) = self.points.get_mut(tag)
            && let Some((thinning, is_spare)) = self.thinnings.get_mut(tag)
        {
            let number = points.last().map_or(0, |(number, ..)| number + 1);
            if std::mem::replace(is_spare, !thinning.keeps(number, value)) {
                points.pop();
            }
            points.push((number, step, value.to_bits()));
        }
    }
}

/// Reads what is new, the oldest file first. Files and directories that cannot be read are left
/// out.
pub(super) fn read(user: &AsUser<'_>, search: &Search) -> Vec<NewScalars> {
    let own = search.own.iter().map(|root| (root, true));
    let roots = own.chain(search.shared.iter().map(|root| (root, false)));
    let roots =
        roots.filter_map(|(root, is_own)| Some((user.open_own_directory(root).ok()?, is_own)));
    let roots: Vec<(OwnedFd, bool)> = roots.collect();
    let host = nix::unistd::gethostname().unwrap_or_default();
    let mut files = BTreeMap::new();
    for (root, is_own) in &roots {
        for (directory, name, inode) in find(root) {
            // One root may be inside another.
            let file = format!("{name} {inode}");
            let is_ours = *is_own
                || search.offsets.contains_key(&file)
                || writer(&name, &host.to_string_lossy())
                    .is_some_and(|it| search.pids.contains(&it));
            if is_ours {
                files.entry(file).or_insert((root, directory.join(name)));
            }
        }
    }
    let deadline = Instant::now() + READ_TIME;
    let read = files
        .into_iter()
        .filter_map(|(file, (root, path))| read_file(root, &path, file, search, deadline).ok()?);
    read.take(FILES_MAX).collect()
}

/// The process in a name of the form `events.out.tfevents.TIME.HOST.PID.NUMBER`, if it ran on this
/// host.
fn writer(name: &str, host: &str) -> Option<i32> {
    let (_, rest) = name.split_once(".tfevents.")?.1.split_once('.')?;
    let rest = rest.strip_prefix(host)?.strip_prefix('.')?;
    rest.split('.').next()?.parse().ok()
}

/// The directories, names and inodes of event files below a root.
fn find(root: &OwnedFd) -> Vec<(PathBuf, String, u64)> {
    let deadline = Instant::now() + SEARCH_TIME;
    let mut found = Vec::new();
    let mut queues = [VecDeque::from([PathBuf::from(".")]), VecDeque::new()];
    for _ in 0..DIRECTORIES_MAX {
        let next = queues.iter_mut().find_map(VecDeque::pop_front);
        let Some(path) = next.filter(|_| Instant::now() < deadline) else {
            break;
        };
        let Ok(mut directory) = open(root, &path, OFlag::O_DIRECTORY).and_then(Dir::from_fd) else {
            continue;
        };
        for entry in directory.iter().take(ENTRIES_MAX).flatten() {
            let name = entry.file_name().to_string_lossy();
            // Some file systems do not report the type.
            let may_be = |kind| entry.file_type().is_none_or(|it| it == kind);
            if name.starts_with('.') || SKIPPED.contains(&&*name) {
                continue;
            }
            if name.contains(".tfevents.") && may_be(Type::File) {
                let has_room = found.len() < ENTRIES_MAX;
                found.extend(has_room.then(|| (path.clone(), name.into_owned(), entry.ino())));
            } else if may_be(Type::Directory) && path.components().count() <= DEPTH_MAX {
                let below = path.join(&*name);
                let is_likely = LIKELY.iter().any(|it| below.to_string_lossy().contains(it));
                let queue = &mut queues[usize::from(!is_likely)];
                if queue.len() < DIRECTORIES_MAX {
                    queue.push_back(below);
                }
            }
        }
    }
    found
}

/// `None`: the file is from before the attempt, or has nothing new.
fn read_file(
    root: &OwnedFd,
    path: &Path,
    file: String,
    search: &Search,
    deadline: Instant,
) -> io::Result<Option<NewScalars>> {
    let mut opened = beneath::open_file(root, path)?;
    let metadata = opened.metadata()?;
    let mut offset = search.offsets.get(&file).copied().unwrap_or(0);
    if metadata.modified()? < search.since || offset >= metadata.size() {
        return Ok(None);
    }
    opened.seek(SeekFrom::Start(offset))?;
    let mut reader = BufReader::new(opened);
    let mut tags: Vec<(String, [f64; 3])> = Vec::new();
    let mut bad_ends: BTreeMap<String, (u32, Option<u64>)> = BTreeMap::new();
    let mut curves = PointCollector::default();
    let has_more = loop {
        if Instant::now() >= deadline {
            break true;
        }
        let Ok((size, step, scalars)) = read_record(&mut reader, metadata.size() - offset) else {
            break false;
        };
        offset += size;
        for (tag, value) in scalars {
            curves.add(&tag, step, value);
            // `min` and `max` ignore NaN.
            let finite = if value.is_finite() { value } else { f64::NAN };
            let known = tags.iter_mut().find(|(known, _)| *known == tag);
            if value.is_finite() {
                bad_ends.remove(&tag);
            } else if known.is_some() || bad_ends.len() < TAGS_MAX && tag.len() <= TAG_MAX {
                let before = known.as_ref().map(|(_, values)| values[2].to_bits());
                bad_ends.entry(tag.clone()).or_insert((0, before)).0 += 1;
            }
            if let Some((_, values)) = known {
                *values = [values[0].min(finite), values[1].max(finite), value];
            } else if tags.len() < TAGS_MAX && tag.len() <= TAG_MAX {
                tags.push((tag, [finite, finite, value]));
            }
        }
    };
    let directory = path.parent().and_then(Path::file_name).unwrap_or_default();
    let tags = tags
        .into_iter()
        .map(|(tag, it)| (tag, it.map(f64::to_bits)));
    Ok(Some(NewScalars {
        file,
        directory: directory.to_string_lossy().into_owned(),
        offset,
        has_more,
        tags: tags.collect(),
        bad_ends,
        points: curves.points,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::os::user::Credentials;

    /// Written by PyTorch's `SummaryWriter`: `loss` as simple values 0.9, 0.1 and NaN, `acc` as
    /// tensors of 0.25 and 0.5, `exact` as a tensor of a double, and a text, a histogram and
    /// hyperparameters.
    const EVENTS: &[u8] = include_bytes!("../../../tests/data/scalars.tfevents");

    fn search() -> Search {
        Search {
            own: Vec::new(),
            shared: Vec::new(),
            since: SystemTime::now() - Duration::from_secs(60),
            pids: BTreeSet::from([7]),
            offsets: BTreeMap::new(),
        }
    }

    fn run(search: &Search) -> Vec<NewScalars> {
        AsUser::during(&Credentials::own(), |user| Ok(read(user, search))).unwrap()
    }

    fn shown(new: &NewScalars) -> String {
        let tags = new.tags.iter();
        tags.map(|(tag, it)| format!("{tag}{:?}", it.map(f64::from_bits)))
            .collect()
    }

    #[test]
    fn scalars_of_both_forms_are_read_once_and_only_when_complete() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(root.path().join("a/b")).unwrap();
        let path = root.path().join("a/b/events.out.tfevents.1.x");
        let mut search = search();
        search.own.push(root.path().into());
        std::fs::write(&path, &EVENTS[..EVENTS.len() - 1]).unwrap();
        let new = run(&search).remove(0);
        assert_eq!(
            shown(&new),
            "acc[0.25, 0.5, 0.5]exact[0.3, 0.3, 0.3]loss[0.1, 0.9, 0.1]"
        );
        let loss = new.points["loss"].iter();
        let loss: Vec<_> = loss
            .map(|(number, step, bits)| (*number, *step, f64::from_bits(*bits)))
            .collect();
        assert_eq!(loss, [(0, 0, 0.9), (1, 0, 0.1)]);
        search.offsets.insert(new.file, new.offset);
        let mut damaged = EVENTS.to_vec();
        damaged[EVENTS.len() - 5] ^= 1;
        std::fs::write(&path, damaged).unwrap();
        assert_eq!(shown(&run(&search)[0]), "");
        std::fs::write(&path, EVENTS).unwrap();
        assert_eq!(shown(&run(&search)[0]), "loss[NaN, NaN, NaN]");
    }

    #[test]
    fn files_of_other_runs_are_left_out() {
        let root = tempfile::tempdir().unwrap();
        let host = nix::unistd::gethostname().unwrap().into_string().unwrap();
        let write = |directory: &str, writer: &str| {
            let directory = root.path().join(directory);
            std::fs::create_dir(&directory).unwrap();
            let path = directory.join(format!("events.out.tfevents.1.{writer}.0"));
            std::fs::write(&path, EVENTS).unwrap();
            std::fs::File::open(path).unwrap()
        };
        write("ours", &format!("{host}.7"));
        write("process", &format!("{host}.8"));
        write("host", "elsewhere.7");
        let earlier = write("earlier", &format!("{host}.7"));
        earlier.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        std::os::unix::fs::symlink("ours", root.path().join("link")).unwrap();
        let mut search = search();
        search.shared.push(root.path().into());
        let found: Vec<String> = run(&search).into_iter().map(|it| it.directory).collect();
        assert_eq!(found, ["ours"]);
    }
}
