//! The size of the cache, and how long its files count as unchanged.

use std::os::unix::fs::MetadataExt;

use super::*;

fn old_files(count: usize, name: impl Fn(usize) -> String) -> Memory {
    let store = Memory::default();
    store.0.lock().is_in_the_past = true;
    (0..count).for_each(|number| store.write(&name(number), "image"));
    store
}

#[test]
fn open_files_stay_within_the_cache() {
    let store = Memory::default();
    let text = |file: usize| {
        (0..500)
            .map(|at| format!("{file}{at:03}"))
            .collect::<String>()
    };
    (0..3).for_each(|file| store.write(&file.to_string(), &text(file)));
    let mount = Mount::with_cache(&store, 128);
    let read = |file: usize| {
        let (inode, text) = (mount.open(&file.to_string(), Access::Read), text(file));
        let mut random = fastrand::Rng::with_seed(file as u64);
        let jumps = (0..200).map(|_| random.usize(..1990));
        for offset in (0..2000).step_by(10).chain(jumps) {
            let data = mount.bucket.read(inode, offset as u64, 10).unwrap();
            assert_eq!(data, text.as_bytes()[offset..offset + 10]);
            // Each reader and each download ahead of them may have made room for one block.
            assert!(mount.bucket.cache.bytes() <= 128 + 3 * 16 + 64);
        }
    };
    std::thread::scope(|scope| (0..3).for_each(|file| drop(scope.spawn(move || read(file)))));
}

#[test]
fn a_written_file_leaves_the_disk_when_it_is_stored() {
    let store = Memory::default();
    let mount = Mount::with_cache(&store, 0);
    let name = "events.out.tfevents.1";
    mount.log(name, &"1".repeat(100));
    mount.log(name, "2");
    let used = || {
        let files = mount.directory.path().join("files").read_dir().unwrap();
        files
            .map(|file| file.unwrap().metadata().unwrap().size())
            .sum::<u64>()
    };
    assert_eq!(used(), 101);
    mount.wait();
    assert_eq!(used(), 0);
    assert_eq!(mount.load(name).unwrap().len(), 101);
}

#[test]
fn an_open_costs_one_request_unless_old_files_are_declared_unchanged() {
    let name = |number| format!("set/{}/{number}.jpg", number % 10);
    let store = old_files(100, name);
    store.write("own/last.pt", "900");
    let [plain, declared] = [Mount::new(&store), Mount::declared(&store)];
    let epoch =
        |mount: &Mount| (0..100).for_each(|number| drop(mount.load(&name(number)).unwrap()));
    [&plain, &declared].into_iter().for_each(epoch);
    assert_eq!(store.requests_of(|| epoch(&plain)), ["stat"; 100]);
    assert_eq!(store.requests_of(|| epoch(&declared)), [""; 0]);

    store.write(&name(11), "other");
    assert_eq!(plain.load(&name(11)).unwrap(), "other");
    // The declaration covers neither the job's output nor a new name, even if that seems old.
    for (path, text) in [("own/last.pt", "1000"), ("set/1/new", "1")]
        .into_iter()
        .cycle()
        .take(4)
    {
        let text = format!("{text}{}", store.0.lock().history.len());
        store.write(path, &text);
        assert_eq!(declared.load(path), Some(text));
    }
}

#[test]
fn a_job_that_waits_long_for_unchanged_files_is_told_once() {
    let mount = Mount::new(&Memory::default());
    mount.bucket.count_vain_wait(Duration::from_secs(6));
    assert_eq!(mount.bucket.record.notes(), [""; 0]);
    (0..4).for_each(|_| mount.bucket.count_vain_wait(Duration::from_secs(6)));
    let [note] = mount.bucket.record.notes().try_into().unwrap();
    assert!(note.contains("12 s") && note.contains("refreshSeconds"));
}

#[test]
fn the_mounts_of_a_binding_download_each_version_once() {
    let (store, node) = (
        old_files(20, |it| it.to_string()),
        tempfile::tempdir().unwrap(),
    );
    store.write("long", &"block".repeat(20));
    let job = |binding: &str| {
        let mount = Mount::with(&store, |settings| {
            (settings.cache, settings.cache_scope) = (node.path().to_owned(), binding.to_owned());
        });
        assert_eq!(mount.files(""), store.texts());
    };
    let downloads = |binding, jobs| {
        let together = || {
            std::thread::scope(|scope| (0..jobs).for_each(|_| drop(scope.spawn(|| job(binding)))))
        };
        let requests = store.requests_of(together);
        requests.iter().filter(|kind| **kind == "get").count()
    };
    assert_eq!([downloads("a", 4), downloads("a", 1)], [27, 0]);
    store.write("7", "IMAGE");
    assert_eq!([downloads("a", 1), downloads("b", 1)], [1, 27]);
}

#[test]
fn saving_through_a_temporary_name_takes_seven_requests() {
    let store = Memory::default();
    let mount = Mount::new(&store);
    for text in ["new", "replaced"] {
        let requests = store.requests_of(|| {
            let _ = mount.find("tmp");
            let created = mount
                .bucket
                .create(ROOT, "tmp", Kind::File, Access::Replace);
            let inode = created.unwrap().inode;
            mount.append(inode, text);
            mount.close(inode).unwrap();
            mount.rename("tmp", "last").unwrap();
        });
        assert_eq!(requests.len(), 7, "{requests:?}");
    }
}

#[test]
fn a_name_is_found_among_many_that_begin_like_it() {
    let store = old_files(30, |number| format!("shard-{number}"));
    let mount = Mount::new(&store);
    assert!(mount.find("shard").is_err());
    for (key, kind) in [
        ("shard.rclonelink", Kind::Link),
        ("shard", Kind::File),
        ("shard/x", Kind::Directory),
    ] {
        store.0.lock().objects.retain(|key, _| key.contains('-'));
        store.write(key, "text");
        assert_eq!(
            mount
                .bucket
                .node(mount.find("shard").unwrap())
                .unwrap()
                .kind,
            kind
        );
    }
}

#[test]
fn a_large_directory_is_not_listed_for_one_name() {
    let store = old_files(200, |number| format!("{number:03}.jpg"));
    let mount = Mount::declared(&store);
    assert_eq!(mount.load("199.jpg").unwrap(), "image");
    assert_eq!(
        store.requests_of(|| drop(mount.load("198.jpg"))),
        ["stat", "get"]
    );
    assert_eq!(mount.load("200.jpg"), None);
    assert_eq!(mount.bucket.list(ROOT).unwrap().len(), 200);
}

#[test]
fn the_repeated_append_succeeds_although_another_thread_finds_a_later_version() {
    let store = Memory::default();
    store.write("log", "1");
    let mount = Mount::new(&store);
    let first = mount.find("log").unwrap();
    store.write("log", "12");
    mount.bucket.open(first, Access::Append, 1).unwrap_err();
    let second = mount.bucket.lookup(ROOT, "log", 1).unwrap().inode;
    store.write("log", "123");
    mount.bucket.lookup(ROOT, "log", 2).unwrap();
    mount.bucket.open(second, Access::Append, 1).unwrap();
    mount.close(second).unwrap();
    assert_eq!(mount.load("log").unwrap(), "123");
}

#[test]
fn the_repeated_open_succeeds_although_the_file_changes_again() {
    let store = Memory::default();
    store.write("latest", "900");
    let mount = Mount::new(&store);
    let first = mount.find("latest").unwrap();
    store.write("latest", "1000");
    assert!(is_stale(
        &mount
            .bucket
            .open(first, Access::Read, caller())
            .unwrap_err()
    ));
    store.write("latest", "1100");
    assert_eq!(mount.load("latest").unwrap(), "1000");
    assert_eq!(mount.load("latest").unwrap(), "1100");
}
