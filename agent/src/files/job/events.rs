//! Decides which TensorBoard event files are an attempt's, and reads their new scalars. Runs in the
//! helper process, as the job's user.
//!
//! Files of other runs must not count. A file must have been modified since the attempt started. In
//! a directory that other jobs may use too, one of the attempt's processes must have it open, or
//! its name must have this host and such a process.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{self, BufReader, Seek, SeekFrom};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use serde::{Deserialize, Serialize};

use super::event_format::read_record;
use super::event_search::{NAME_PART, find};
use super::thinning::Thinning;
use crate::isolation::paths::{AsUser, UserPath, beneath};

/// Most event files of an attempt, and most tags of a file in one request.
pub(crate) const FILES_MAX: usize = 1_024;
pub(crate) const TAGS_MAX: usize = 4_096;
/// Most tags of a file that get points in one request: one more than the agent keeps.
const CURVES_MAX: usize = 257;
/// Longest tag.
const TAG_MAX: usize = 512;
/// Time for reading all files.
const READ_TIME: Duration = Duration::from_secs(2);

/// Where to search, and what has been read.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Search {
    /// Directories of this job alone.
    pub own: Vec<UserPath>,
    /// Directories that other jobs may use too.
    pub shared: Vec<UserPath>,
    /// When the attempt started.
    pub since: SystemTime,
    /// For the search in each directory.
    pub time: Duration,
    /// Processes of the attempt.
    pub pids: BTreeSet<i32>,
    /// The event files that they have had open, by inode.
    pub open: BTreeMap<u64, UserPath>,
    /// By [`NewScalars::file`].
    pub known: BTreeMap<String, KnownFile>,
}

/// A file that an earlier search has found.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct KnownFile {
    /// Where it was.
    pub path: UserPath,
    /// Bytes that have been read.
    pub offset: u64,
}

/// The result of a [`Search`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Events {
    /// The oldest first.
    pub files: Vec<NewScalars>,
    /// Whether the time was enough for all directories.
    pub is_complete: bool,
    /// Whether a process on this host that is not known as the attempt's has written a file.
    pub has_unknown_writer: bool,
}

/// What one file has gained.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewScalars {
    /// Identifies the file.
    pub file: String,
    /// Where it is.
    pub path: UserPath,
    /// Name of the file's directory.
    pub directory: String,
    /// Bytes that have been read now.
    pub offset: u64,
    /// Whether the time ran out before the end of the file.
    pub has_more: bool,
    /// Whether tags were left out.
    pub has_too_many_tags: bool,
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

/// Reads what is new. Files and directories that cannot be read are left out.
pub(super) fn read(user: &AsUser<'_>, search: &Search) -> Events {
    let known = search.known.iter();
    let mut files: BTreeMap<_, _> = known
        .map(|(file, it)| (file.clone(), it.path.clone()))
        .collect();
    for (inode, path) in &search.open {
        files.insert(identity(user.path(path), *inode), path.clone());
    }
    let host = nix::unistd::gethostname().unwrap_or_default();
    let own = search.own.iter().map(|root| (root, true));
    let (mut is_complete, mut has_unknown_writer) = (true, false);
    for (root, is_own) in own.chain(search.shared.iter().map(|root| (root, false))) {
        let Ok(opened) = user.open_own_directory(root) else {
            continue;
        };
        let deadline = Instant::now() + search.time;
        is_complete &= find(&opened, search.since, deadline, |path, inode| {
            let file = identity(&path, inode);
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let writer = writer(&name, &host.to_string_lossy());
            let is_ours = is_own || writer.is_some_and(|it| search.pids.contains(&it));
            has_unknown_writer |= writer.is_some() && !is_ours;
            // One more than is kept shows that there are too many.
            if files.contains_key(&file)
                || is_ours && files.len() <= FILES_MAX && path.to_str().is_some()
            {
                files.insert(file, root.join(&path));
            }
        });
    }
    let deadline = Instant::now() + READ_TIME;
    let read = |(file, path)| read_file(user, path, file, search, deadline).ok()?;
    Events {
        files: files.into_iter().filter_map(read).collect(),
        is_complete,
        has_unknown_writer,
    }
}

/// [`NewScalars::file`]. One root may be inside another, and a directory may be renamed.
fn identity(path: &Path, inode: u64) -> String {
    format!("{} {inode}", path.file_name().unwrap_or_default().display())
}

/// The process in a name of the form `events.out.tfevents.TIME.HOST.PID.NUMBER`, if it ran on this
/// host.
fn writer(name: &str, host: &str) -> Option<i32> {
    let (_, rest) = name.split_once(NAME_PART)?.1.split_once('.')?;
    let rest = rest.strip_prefix(host)?.strip_prefix('.')?;
    rest.split('.').next()?.parse().ok()
}

/// `None`: the file is from before the attempt, or has nothing new.
fn read_file(
    user: &AsUser<'_>,
    path: UserPath,
    file: String,
    search: &Search,
    deadline: Instant,
) -> io::Result<Option<NewScalars>> {
    let (directory, name) = path.split().ok_or(io::ErrorKind::InvalidInput)?;
    let mut opened = beneath::open_file(&user.open_own_directory(&directory)?, name.as_ref())?;
    let metadata = opened.metadata()?;
    let mut offset = search.known.get(&file).map_or(0, |known| known.offset);
    // The job may see another file at that path.
    let is_same = identity(name.as_ref(), metadata.ino()) == file;
    if !is_same || metadata.modified()? < search.since || offset >= metadata.size() {
        return Ok(None);
    }
    opened.seek(SeekFrom::Start(offset))?;
    let mut reader = BufReader::new(opened);
    let mut tags: Vec<(String, [f64; 3])> = Vec::new();
    let (mut positions, mut has_too_many_tags) = (HashMap::new(), false);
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
            let known = positions.get(&tag).and_then(|at: &usize| tags.get_mut(*at));
            if value.is_finite() {
                bad_ends.remove(&tag);
            } else if known.is_some() || bad_ends.len() < TAGS_MAX && tag.len() <= TAG_MAX {
                let before = known.as_ref().map(|(_, values)| values[2].to_bits());
                bad_ends.entry(tag.clone()).or_insert((0, before)).0 += 1;
            }
            if let Some((_, values)) = known {
                *values = [values[0].min(finite), values[1].max(finite), value];
            } else if tags.len() < TAGS_MAX && tag.len() <= TAG_MAX {
                positions.insert(tag.clone(), tags.len());
                tags.push((tag, [finite, finite, value]));
            } else {
                has_too_many_tags = true;
            }
        }
    };
    let directory = user.path(&directory).file_name().unwrap_or_default();
    let tags = tags
        .into_iter()
        .map(|(tag, it)| (tag, it.map(f64::to_bits)));
    Ok(Some(NewScalars {
        file,
        directory: directory.to_string_lossy().into_owned(),
        path,
        offset,
        has_more,
        has_too_many_tags,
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
            time: Duration::from_secs(60),
            open: BTreeMap::new(),
            known: BTreeMap::new(),
        }
    }

    fn run(search: &Search) -> Vec<NewScalars> {
        AsUser::during(&Credentials::own(), |user| Ok(read(user, search).files)).unwrap()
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
        let (known, offset) = (new.path, new.offset);
        search.known.insert(
            new.file,
            KnownFile {
                path: known,
                offset,
            },
        );
        search.own.clear();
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
        let open = root.path().join("host/events.out.tfevents.1.elsewhere.7.0");
        let inode = open.metadata().unwrap().ino();
        for (inode, count) in [(inode, 2), (inode + 1, 1)] {
            search.open = [(inode, open.clone().into())].into();
            assert_eq!(run(&search).len(), count);
        }
    }
}
