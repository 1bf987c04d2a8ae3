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
            // Each reader may hold two blocks, beside those that are on their way.
            assert!(mount.bucket.cache.lock().bytes <= 128 + 3 * 32 + 64);
        }
    };
    std::thread::scope(|scope| (0..3).for_each(|file| drop(scope.spawn(move || read(file)))));
}

#[test]
fn a_written_file_leaves_the_disk_when_it_is_stored() {
    let store = Memory::default();
    let mount = Mount::with_cache(&store, 0);
    mount.log("log", &"1".repeat(100));
    mount.log("log", "2");
    let used = || {
        let files = mount.directory.path().join("files").read_dir().unwrap();
        files
            .map(|file| file.unwrap().metadata().unwrap().size())
            .sum::<u64>()
    };
    assert_eq!(used(), 101);
    mount.wait();
    assert_eq!(used(), 0);
    assert_eq!(mount.load("log").unwrap().len(), 101);
}

#[test]
fn a_data_set_costs_no_requests_but_other_old_files_are_checked() {
    let name = |number| format!("set/{}/{number}.jpg", number % 10);
    let store = old_files(100, name);
    store.write("set/1/latest", "900");
    let mount = Mount::with(&store, |settings| settings.refresh_old = Duration::ZERO);
    let epoch = || (0..100).for_each(|number| drop(mount.load(&name(number)).unwrap()));
    assert_eq!(mount.load("set/1/latest").unwrap(), "900");
    epoch();
    assert!(store.requests_of(epoch).is_empty());
    // One change casts doubt on its directory.
    store.write("set/1/latest", "1000");
    assert_eq!(mount.load("set/1/latest").unwrap(), "1000");
    store.write(&name(11), "other");
    assert_eq!(mount.load(&name(11)).unwrap(), "other");
    assert!(store.requests_of(|| drop(mount.load(&name(12)))).is_empty());
}

#[test]
fn a_large_directory_is_not_listed_for_one_name() {
    let store = old_files(200, |number| format!("{number:03}.jpg"));
    let mount = Mount::new(&store);
    assert_eq!(mount.load("199.jpg").unwrap(), "image");
    assert_eq!(
        store.requests_of(|| drop(mount.load("198.jpg"))),
        ["stat", "get"]
    );
    assert_eq!(mount.load("200.jpg"), None);
    assert_eq!(mount.bucket.list(ROOT).unwrap().len(), 200);
}

#[test]
fn a_missing_bucket_is_no_empty_directory() {
    let store = Memory::default();
    let mount = Mount::new(&store);
    mount.save("log", "lines");
    store.0.lock().has_no_bucket = true;
    let errors = [
        mount.find("log").err(),
        mount.find("new").err(),
        mount.bucket.list(ROOT).err(),
    ];
    for error in errors {
        assert_eq!(error.unwrap().kind(), io::ErrorKind::PermissionDenied);
    }
    assert!(mount.bucket.record.refusal().unwrap().contains("bucket"));
}

#[test]
fn the_repeated_open_succeeds_although_the_file_changes_again() {
    let store = Memory::default();
    store.write("latest", "900");
    let mount = Mount::new(&store);
    let first = mount.find("latest").unwrap();
    store.write("latest", "1000");
    assert!(is_stale(
        &mount.bucket.open(first, Access::Read).unwrap_err()
    ));
    store.write("latest", "1100");
    assert_eq!(mount.load("latest").unwrap(), "1000");
    assert_eq!(mount.load("latest").unwrap(), "1100");
}
