//! Follows the TensorBoard event files of an attempt, and notes where a limit kept values from it.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::attempt::usage::process_ids;
use crate::files::job::event_search::NAME_PART;
use crate::files::job::events::{FILES_MAX, KnownFile, NewScalars, Search, TAGS_MAX};
use crate::isolation::paths::UserPath;
use crate::layout::Layout;
use crate::node::host::Host;

/// Longest wait for one read, apart from its search. The storage may hang.
const READ_TIME: Duration = Duration::from_secs(5);
/// Most process ids that are remembered.
const PIDS_MAX: usize = 8_192;

#[derive(Debug)]
pub(super) struct EventFiles {
    search: Search,
    /// The last search did not cover all directories.
    is_incomplete: bool,
    /// The last read did not reach the end of a file, or failed although there are files.
    pub(super) has_more: bool,
    has_too_many: bool,
    /// See [`crate::files::job::events::Events::has_unknown_writer`].
    has_unknown_writer: bool,
}

impl EventFiles {
    /// Only the first node searches the directories that all nodes share.
    pub(super) fn new(layout: &Layout, since: SystemTime) -> Self {
        let mut roots = vec![UserPath::from(&layout.job_root)];
        if layout.node_index == 0 {
            let outputs = layout.outputs.iter().map(|output| &output.path);
            for root in outputs.chain([&layout.on_host(&layout.work_dir)]) {
                if !roots.contains(root) {
                    roots.push(root.clone());
                }
            }
        }
        let is_own = |root: &UserPath| {
            let is_scratch = root.starts_with(&layout.job_root) && layout.volume_of(root).is_none();
            // Output directories are below a directory that is named after the job's UUID.
            is_scratch || root.to_string().contains(&layout.uid)
        };
        let (own, shared) = roots.into_iter().partition(is_own);
        Self {
            search: Search {
                own,
                shared,
                since,
                time: Duration::ZERO,
                pids: BTreeSet::new(),
                open: BTreeMap::new(),
                known: BTreeMap::new(),
            },
            is_incomplete: false,
            has_more: false,
            has_too_many: false,
            has_unknown_writer: false,
        }
    }

    /// Whether other jobs may write to a directory that is searched.
    pub(super) fn needs_processes(&self) -> bool {
        !self.search.shared.is_empty()
    }

    /// Notes the attempt's processes, by which its event files are recognised in a shared
    /// directory.
    pub(super) async fn list_processes(&mut self, layout: &Layout) {
        if !self.needs_processes() {
            return;
        }
        let tasks = layout.state_dir.join("tasks");
        let pids = spawn_blocking(move || process_ids(&tasks)).await;
        if self.search.pids.len() > PIDS_MAX {
            self.search.pids.clear();
        }
        self.search
            .pids
            .extend(pids.into_iter().flatten().take(PIDS_MAX));
    }

    /// Notes the event files that the attempt's processes have open, wherever they are, for the
    /// next read.
    pub(super) async fn list_open_files(&mut self, layout: &Layout) {
        let tasks = layout.state_dir.join("tasks");
        let list = move || Vec::from_iter(process_ids(&tasks).into_iter().flat_map(open_files));
        let open = spawn_blocking(list).await.unwrap_or_default();
        let on_host = |(path, inode): (PathBuf, u64)| (inode, layout.on_host(&path.into()));
        self.search.open.extend(open.into_iter().map(on_host));
        while self.search.open.len() > FILES_MAX {
            self.search.open.pop_last();
            self.has_too_many = true;
        }
    }

    /// Searches each directory for at most `time`, and returns what the files have gained. With no
    /// time, it only reads the known files.
    pub(super) async fn read(
        &mut self,
        host: &Host,
        layout: &Layout,
        time: Duration,
    ) -> Vec<NewScalars> {
        self.search.time = time;
        let roots = self.search.own.len() + self.search.shared.len();
        let wait = READ_TIME + time * u32::try_from(roots).unwrap_or(1);
        let user = &layout.user.credentials;
        let reading = Box::pin(host.share.read_events(user, self.search.clone()));
        let Ok(Ok(mut read)) = timeout(wait, reading).await else {
            self.has_more = !self.search.known.is_empty();
            self.is_incomplete |= !time.is_zero();
            return Vec::new();
        };
        self.search.open.clear();
        self.has_unknown_writer |= read.has_unknown_writer;
        if !time.is_zero() {
            self.is_incomplete = !read.is_complete;
        }
        let known = &mut self.search.known;
        read.files.retain(|new| {
            let has_room = known.len() < FILES_MAX || known.contains_key(&new.file);
            self.has_too_many |= !has_room || new.has_too_many_tags;
            if has_room {
                let (path, offset) = (new.path.clone(), new.offset);
                known.insert(new.file.clone(), KnownFile { path, offset });
            }
            has_room
        });
        self.has_more = read.files.iter().any(|new| new.has_more);
        read.files
    }

    /// Why values may be missing, after the last read.
    pub(super) fn gaps(&self) -> impl Iterator<Item = String> {
        let gaps = [
            self.has_more.then(|| {
                "the last values of TensorBoard's event files are missing, because the storage was too slow or the files too large".to_owned()
            }),
            self.is_incomplete.then(|| {
                "not all directories were searched for TensorBoard's event files, because there are too many or the storage is slow; below $TRAINYARD_OUTPUT they are found first".to_owned()
            }),
            (self.has_unknown_writer && self.search.known.is_empty()).then(|| {
                "new event files of TensorBoard were not read, because another job or a very short process wrote them; below $TRAINYARD_OUTPUT all are read".to_owned()
            }),
            self.has_too_many.then(|| {
                format!("a node reads {FILES_MAX} event files with {TAGS_MAX} tags each; the others were left out")
            }),
        ];
        gaps.into_iter().flatten()
    }
}

/// The paths and inodes of the event files that a process has open for writing. Touches none of
/// the files, whose storage may hang.
fn open_files(pid: i32) -> Vec<(PathBuf, u64)> {
    let process = Path::new("/proc").join(pid.to_string());
    let links = std::fs::read_dir(process.join("fd")).into_iter().flatten();
    let found = links.flatten().filter_map(|link| {
        let path = link.path().read_link().ok()?;
        let is_event_file = path.file_name()?.to_string_lossy().contains(NAME_PART);
        // The mode of the link is the descriptor's access mode.
        (is_event_file && path.to_str().is_some() && link.metadata().ok()?.mode() & 0o200 != 0)
            .then_some(())?;
        let info = std::fs::read_to_string(process.join("fdinfo").join(link.file_name())).ok()?;
        let inode = info.lines().find_map(|line| line.strip_prefix("ino:"))?;
        Some((path, inode.trim().parse().ok()?))
    });
    found.collect()
}
