//! Calls the file system as the kernel would, on a store in memory.

mod caching;
mod errors;
mod logs;
mod memory;
mod writers;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::bucket::{Bucket, Settings};
use crate::closer::Closing;
use crate::files::Access;
use crate::tree::{Inode, Kind, ROOT, is_stale, join, split};
use memory::Memory;

/// The number of this thread.
fn caller() -> u32 {
    rustix::thread::gettid().as_raw_nonzero().get() as u32
}

struct Mount {
    bucket: Arc<Bucket>,
    directory: tempfile::TempDir,
}

impl Mount {
    fn new(store: &Memory) -> Self {
        Self::with_cache(store, 1 << 20)
    }

    fn with_cache(store: &Memory, cache_bytes: u64) -> Self {
        Self::with(store, |settings| settings.cache_bytes = cache_bytes)
    }

    fn declared(store: &Memory) -> Self {
        Self::with(store, |settings| {
            settings.refresh = Duration::from_secs(3600)
        })
    }

    fn with(store: &Memory, change: impl FnOnce(&mut Settings)) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut settings = Settings {
            directory: directory.path().to_owned(),
            cache_bytes: 1 << 20,
            cache: directory.path().join("cache"),
            own_directories: vec!["own".to_owned()],
            ..Settings::default()
        };
        change(&mut settings);
        let bucket = Arc::new(Bucket::new(settings, Box::new(store.clone())).unwrap());
        Self { bucket, directory }
    }

    fn find(&self, path: &str) -> io::Result<Inode> {
        let mut names = path.split_terminator('/');
        names.try_fold(ROOT, |parent, name| {
            Ok(self.bucket.lookup(parent, name, caller())?.inode)
        })
    }

    fn place<'a>(&self, path: &'a str) -> (Inode, &'a str) {
        let _ = self.find(path);
        (self.find(split(path).0).unwrap(), split(path).1)
    }

    fn open(&self, path: &str, access: Access) -> Inode {
        let Ok(inode) = self.find(path) else {
            let (parent, name) = self.place(path);
            return self
                .bucket
                .create(parent, name, Kind::File, access)
                .unwrap()
                .inode;
        };
        if let Err(error) = self.bucket.open(inode, access, caller()) {
            assert!(is_stale(&error), "{error}");
            return self.open(path, access);
        }
        inode
    }

    fn append(&self, inode: Inode, text: &str) {
        let size = self.bucket.node(inode).unwrap().size;
        self.bucket.write(inode, size, text.as_bytes()).unwrap();
    }

    fn close(&self, inode: Inode) -> io::Result<()> {
        self.close_as(inode, Access::Write)
    }

    fn close_as(&self, inode: Inode, access: Access) -> io::Result<()> {
        let mut flushed = Ok(());
        if !self.bucket.try_flush(inode, access) {
            flushed = self.bucket.flush(inode, |_| Closing::Last);
        }
        self.bucket.remove_open(inode, true);
        let _ = self.bucket.release(inode);
        flushed
    }

    fn save(&self, path: &str, text: &str) {
        let inode = self.open(path, Access::Replace);
        self.append(inode, text);
        self.close(inode).unwrap();
    }

    /// Opens, appends and closes.
    fn log(&self, path: &str, text: &str) {
        let inode = self.open(path, Access::Append);
        self.append(inode, text);
        self.close_as(inode, Access::Append).unwrap();
    }

    /// Does what the timer would do in a minute.
    fn wait(&self) {
        let later = Instant::now() + Duration::from_secs(60);
        self.bucket.upload_due(later).unwrap();
    }

    fn load(&self, path: &str) -> Option<String> {
        let (bucket, inode) = (&self.bucket, self.find(path).ok()?);
        let data = bucket.while_open(inode, Access::Read, caller(), || {
            bucket.read(inode, 0, 10_000)
        });
        String::from_utf8(data.unwrap()).ok()
    }

    fn mkdir(&self, path: &str) {
        let (parent, name) = self.place(path);
        self.bucket.create_directory(parent, name).unwrap();
    }

    fn delete(&self, path: &str) -> io::Result<()> {
        let (parent, name) = self.place(path);
        self.bucket.delete(parent, name)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.bucket.rename(self.place(from), self.place(to))
    }

    fn files(&self, directory: &str) -> BTreeMap<String, String> {
        let mut files = BTreeMap::new();
        for (name, _, kind) in self.bucket.list(self.find(directory).unwrap()).unwrap() {
            let path = join(directory, &name);
            match kind {
                Kind::Directory => files.extend(self.files(&path)),
                _ => files.extend([(path.clone(), self.load(&path).unwrap())]),
            }
        }
        files
    }
}

/// A new mount for each moment at which the power could have failed during `work`.
fn after_power_cuts(store: &Memory, work: impl FnOnce()) -> Vec<Mount> {
    let start = store.0.lock().history.len();
    work();
    let state = store.0.lock();
    let moments = state.history[start..].iter().chain([&state.objects]);
    let mount = |objects| {
        let left = Memory::default();
        left.0.lock().objects.clone_from(objects);
        Mount::new(&left)
    };
    moments.map(mount).collect()
}

#[test]
fn close_waits_out_an_outage() {
    let store = Memory::default();
    let mount = Mount::new(&store);
    let inode = mount.open("a", Access::Write);
    mount.append(inode, "weights");
    assert_eq!(mount.bucket.record.unsent().unwrap().len(), 1);
    store.0.lock().outage = 41;
    mount.close(inode).unwrap();
    assert_eq!(Mount::new(&store).load("a").unwrap(), "weights");
    assert!(mount.bucket.record.unsent().unwrap().is_empty());
}

#[test]
fn an_old_checkpoint_leaves_only_after_the_new_one_even_if_that_is_open() {
    let store = Memory::default();
    let mount = Mount::new(&store);
    mount.save("1", "old");
    mount.append(mount.open("2", Access::Write), "new");
    for next in after_power_cuts(&store, || mount.delete("1").unwrap()) {
        assert!(next.load("1").is_some() || next.load("2").unwrap() == "new");
    }
}

#[test]
fn a_renamed_directory_appears_with_the_shards_of_all_nodes_or_not_at_all() {
    let store = Memory::default();
    let [first, second] = [Mount::new(&store), Mount::new(&store)];
    first.mkdir("partial");
    first.append(first.open("partial/0", Access::Write), "still open");
    second.mkdir("partial/more");
    second.save("partial/more/1", "one");
    for next in after_power_cuts(&store, || first.rename("partial", "final").unwrap()) {
        // The first lookup lists the parent, and the second asks for the name.
        if next.find("final").or_else(|_| next.find("final")).is_err() {
            next.save("partial/0", "again");
            next.rename("partial", "final").unwrap();
        }
        assert_eq!(next.files("final").len(), 2);
    }
    assert_eq!(
        Vec::from_iter(second.files("").keys()),
        ["final/0", "final/more/1"]
    );
    first.mkdir("other");
    let refused = first.rename("other", "final").unwrap_err();
    assert_eq!(refused.raw_os_error(), Some(libc::ENOTEMPTY));
}

#[test]
fn a_rename_drops_what_an_interrupted_one_has_left() {
    let store = Memory::default();
    store.0.lock().is_in_the_past = true;
    let mount = Mount::new(&store);
    mount.mkdir("partial");
    mount.save("partial/old", "shard");
    let mut interrupted = after_power_cuts(&store, || mount.rename("partial", "final").unwrap());
    interrupted.retain(|next| next.find("final").is_err());
    assert!(interrupted.len() > 2);
    for next in interrupted {
        next.mkdir("other");
        next.save("other/new", "shard");
        next.rename("other", "final").unwrap();
        assert_eq!(Vec::from_iter(next.files("final").keys()), ["final/new"]);
    }
}

#[test]
fn a_later_attempt_sees_the_order_of_its_checkpoints_and_their_changes() {
    let store = Memory::default();
    store.0.lock().is_in_the_past = true;
    let [writer, resumed] = [Mount::new(&store), Mount::declared(&store)];
    let steps = ["own", "own/500", "own/1000"];
    for step in steps {
        writer.mkdir(step);
        writer.save(&join(step, "model"), "old");
    }
    let times = steps.map(|step| {
        resumed
            .bucket
            .node(resumed.find(step).unwrap())
            .unwrap()
            .modified
    });
    assert!(times.is_sorted_by(|earlier, later| earlier < later));
    assert_eq!(resumed.load("own/model").unwrap(), "old");
    writer.save("own/model", "new");
    assert_eq!(resumed.load("own/model").unwrap(), "new");
}

#[test]
fn a_refused_upload_keeps_the_earlier_objects_and_its_data() {
    let store = Memory::default();
    let mount = Mount::new(&store);
    mount.save("last", "old");
    mount.save("best", "older");
    let before = mount.files("");
    store.0.lock().refuses_uploads = true;
    // As a shell does for `>`.
    let inode = mount.open("last", Access::Replace);
    mount.bucket.flush(inode, |_| Closing::Duplicate).unwrap();
    mount.append(inode, "new");
    mount.close(inode).unwrap_err();
    mount.delete("best").unwrap_err();
    mount.rename("last", "best").unwrap_err();
    assert_eq!(Mount::new(&store).files(""), before);
    let record = &mount.bucket.record;
    assert!(record.failure().unwrap().contains("QuotaExceeded"));
    assert_eq!(
        std::fs::read(&record.unsent().unwrap()[0].copy).unwrap(),
        b"new"
    );
}

#[test]
fn a_reader_never_gets_parts_of_two_versions() {
    let store = Memory::default();
    let [reader, writer] = [Mount::new(&store), Mount::new(&store)];
    writer.save("a", &"1".repeat(100));
    let inode = reader.open("a", Access::Read);
    writer.save("a", &"2".repeat(100));
    let error = reader.bucket.read(inode, 0, 100).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::ESTALE));
    let inode = reader.open("a", Access::Read);
    reader.delete("a").unwrap();
    assert_eq!(reader.bucket.read(inode, 0, 100).unwrap(), [b'2'; 100]);
}

#[test]
fn a_second_epoch_sends_one_request_and_the_cache_keeps_its_size() {
    let store = Memory::default();
    store.0.lock().is_in_the_past = true;
    let [writer, reader] = [Mount::with_cache(&store, 0), Mount::declared(&store)];
    (0..20).for_each(|number| writer.save(&number.to_string(), "image"));
    assert_eq!(
        writer
            .directory
            .path()
            .join("files")
            .read_dir()
            .unwrap()
            .count(),
        0
    );
    let first = reader.files("");
    assert_eq!(
        store.requests_of(|| assert_eq!(reader.files(""), first)),
        ["list"]
    );

    writer.save("0", "other");
    let inode = reader.open("0", Access::Write);
    reader.append(inode, "!");
    reader.close(inode).unwrap();
    assert_eq!(writer.load("0").unwrap(), "other!");
}

/// Each thread changes its own files through two mounts, and lists those of the others. Every
/// `open` must see the last `close`, although the files seem old and requests of all kinds fail.
#[test]
fn two_mounts_behave_like_one_file_system() {
    let store = Memory::default();
    store.0.lock().is_in_the_past = true;
    store.0.lock().errors = Some(fastrand::Rng::with_seed(1));
    let mounts = [Mount::new(&store), Mount::with_cache(&store, 64)];
    let run = |seed| {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut model: BTreeMap<String, String> = BTreeMap::new();
        for step in 0..400 {
            let mount = &mounts[random.usize(..2)];
            let [path, other] = [(); 2].map(|()| format!("{seed}-{}", random.u8(..4)));
            let text = random
                .alphabetic()
                .to_string()
                .repeat(random.usize(..3) * 25);
            match (random.u8(..7), model.get_mut(&path)) {
                (0, Some(known)) => {
                    let inode = mount.open(&path, Access::Write);
                    known.truncate(random.usize(..=known.len()));
                    mount.bucket.resize(inode, known.len() as u64).unwrap();
                    mount.append(inode, &text);
                    known.push_str(&text);
                    mount.close(inode).unwrap();
                }
                (1, _) => assert_eq!(mount.delete(&path).is_ok(), model.remove(&path).is_some()),
                (2, Some(_)) => {
                    mount.rename(&path, &other).unwrap();
                    let moved = model.remove(&path).unwrap();
                    model.insert(other.clone(), moved);
                }
                (4, _) => {
                    mount.log(&path, &text);
                    model.entry(path).or_default().push_str(&text);
                }
                (3, _) => {
                    let names = mount
                        .bucket
                        .list(ROOT)
                        .unwrap()
                        .into_iter()
                        .map(|entry| entry.0);
                    let own = names.filter(|name| name.starts_with(&format!("{seed}-")));
                    assert!(own.eq(model.keys().cloned()), "seed {seed}, step {step}");
                }
                _ => {
                    mount.save(&path, &text);
                    model.insert(path, text);
                }
            }
            let found = mounts[random.usize(..2)].load(&other);
            assert_eq!(
                found.as_ref(),
                model.get(&other),
                "seed {seed}, step {step}"
            );
        }
    };
    std::thread::scope(|scope| (0..4).for_each(|seed| drop(scope.spawn(move || run(seed)))));
    for mount in mounts {
        assert_eq!(mount.bucket.record.conflicts(), [""; 0]);
        assert!(!mount.bucket.record.has_failed());
    }
}
