//! Two mounts that write the same files.

use std::collections::BTreeSet;

use super::memory::Conditions;
use super::*;

fn two_mounts(conditions: Conditions) -> (Memory, [Mount; 2]) {
    let store = Memory::default();
    store.0.lock().conditions = conditions;
    let mounts = [Mount::new(&store), Mount::with_cache(&store, 64)];
    (store, mounts)
}

const STORES: [Conditions; 3] = [
    Conditions::Honoured,
    Conditions::Ignored,
    Conditions::AlwaysRefused,
];

#[test]
fn a_file_that_was_only_opened_replaces_nothing() {
    for conditions in STORES {
        for access in [Access::Write, Access::Append, Access::Replace] {
            for (exists, is_idle_last) in
                [(false, false), (false, true), (true, false), (true, true)]
            {
                let (store, [busy, idle]) = two_mounts(conditions);
                if exists {
                    store.write("log", "old ");
                }
                let inodes = [&busy, &idle].map(|mount| mount.open("log", access));
                busy.append(inodes[0], "lines");
                let mut closes = [(&busy, inodes[0]), (&idle, inodes[1])];
                closes.rotate_left(usize::from(!is_idle_last));
                closes
                    .iter()
                    .for_each(|(mount, inode)| mount.close(*inode).unwrap());
                assert_eq!(store.texts().len(), 1);
                assert!(idle.load("log").unwrap().ends_with("lines"), "{access:?}");
            }
        }
    }
}

#[test]
fn a_conflict_keeps_both_versions_and_affects_only_its_file() {
    for conditions in STORES {
        let (store, [first, second]) = two_mounts(conditions);
        first.save("rows", "head ");
        let inode = second.open("rows", Access::Append);
        second.append(inode, "b");
        first.log("rows", "b");
        first.wait();
        second.close(inode).unwrap();
        // Later appends start from the stored version.
        for _ in 0..3 {
            first.log("rows", "1");
            second.log("rows", "2");
            [&first, &second].into_iter().for_each(Mount::wait);
        }
        second.save("z.pt", "weights");
        let texts = store.texts();
        assert_eq!(
            Vec::from_iter(texts.values()),
            ["head b121212", "head b", "weights"]
        );
        let [message] = second.bucket.record.conflicts().try_into().unwrap();
        assert!(message.ends_with(texts.keys().nth(1).unwrap()), "{message}");
        second.save("rows", "rewritten");
        assert_eq!(store.texts()["rows"], "rewritten");
    }
}

#[test]
fn a_change_between_the_comparison_and_the_upload_is_a_conflict() {
    let (store, [mount, _]) = two_mounts(Conditions::Honoured);
    let other = store.clone();
    store.before("put", move || other.write("log", "theirs"));
    mount.log("log", "ours");
    assert_eq!(Vec::from_iter(store.texts().values()), ["theirs", "ours"]);
}

#[test]
fn an_append_to_a_deleted_file_is_stored_and_reported() {
    let (store, [first, second]) = two_mounts(Conditions::Honoured);
    first.log("part", "row");
    let inode = first.open("part", Access::Append);
    first.append(inode, "row");
    second.delete("part").unwrap();
    first.close(inode).unwrap();
    assert_eq!(store.texts()["part"], "rowrow");
    assert!(first.bucket.record.conflicts()[0].contains("deleted"));
}

#[test]
fn a_rewrite_and_a_copy_of_the_same_bytes_are_no_conflicts() {
    for (access, texts) in [(Access::Replace, ["a", "b"]), (Access::Write, ["same"; 2])] {
        let (store, mounts) = two_mounts(Conditions::Honoured);
        let inodes = mounts.each_ref().map(|mount| mount.open("file", access));
        for ((mount, inode), text) in mounts.iter().zip(inodes).zip(texts) {
            mount.append(inode, &text.repeat(10));
            mount.close(inode).unwrap();
        }
        assert_eq!(
            Vec::from_iter(store.texts().into_values()),
            [texts[1].repeat(10)]
        );
    }
}

#[test]
fn an_upload_whose_response_was_lost_is_no_conflict_with_itself() {
    let (store, [mount, _]) = two_mounts(Conditions::Honoured);
    for text in ["1", "2"] {
        store.0.lock().lost_responses = 1;
        mount.log("log", text);
        mount.wait();
    }
    assert_eq!(Vec::from_iter(store.texts().values()), ["12"]);
}

#[test]
fn a_rename_takes_along_what_another_writer_adds_meanwhile() {
    for (conditions, moment) in [
        (Conditions::Honoured, "delete"),
        (Conditions::Ignored, "copy"),
        (Conditions::AlwaysRefused, "copy"),
    ] {
        let (store, [mount, _]) = two_mounts(conditions);
        mount.save("log", "ours");
        let other = store.clone();
        store.before(moment, move || other.write("log", "ours and theirs"));
        mount.rename("log", "log.1").unwrap();
        assert_eq!(Vec::from_iter(store.texts().keys()), ["log.1"]);
        assert_eq!(mount.load("log.1").unwrap(), "ours and theirs");
    }
}

/// Appends unique records to shared logs, replaces and reads shared checkpoints, and returns the
/// records.
fn use_shared_files(mount: &Mount, store: &Memory, seed: u64) -> Vec<String> {
    let (mut random, mut records) = (fastrand::Rng::with_seed(seed), Vec::new());
    let (mut open, bucket) = (Vec::new(), &mount.bucket);
    for step in 0..120 {
        let [log, checkpoint] = ["log", "pt"].map(|kind| format!("{kind}{}", random.u8(..2)));
        let record = format!("{seed}-{step};");
        match random.u8(..12) {
            0..3 => {
                mount.log(&log, &record);
                records.push(record);
            }
            3 => open.push(mount.open(&log, Access::Append)),
            4 if !open.is_empty() => {
                mount.append(open[random.usize(..open.len())], &record);
                records.push(record);
            }
            5 => open
                .drain(..)
                .for_each(|inode| mount.close_as(inode, Access::Append).unwrap()),
            6 => mount.wait(),
            7 => store.0.lock().lost_responses = 1,
            8 => mount.save(
                &checkpoint,
                &format!("{}$", record.repeat(random.usize(1..12))),
            ),
            9 => {
                mount.save(&format!("new{seed}"), &format!("{}$", record.repeat(7)));
                mount.rename(&format!("new{seed}"), &checkpoint).unwrap();
            }
            _ => {
                let inode = mount.open(&checkpoint, Access::Read);
                let parts = (0..20).map(|part| bucket.read(inode, part * 9, 9));
                match parts.collect::<io::Result<Vec<_>>>() {
                    Ok(parts) => {
                        let text = String::from_utf8(parts.concat()).unwrap();
                        let found = BTreeSet::from_iter(text.split(';'));
                        assert!(
                            found.len() == 2 && text.ends_with(";$"),
                            "seed {seed}: {text}"
                        );
                    }
                    Err(error) => assert!(is_stale(&error), "seed {seed}: {error}"),
                }
                bucket.remove_open(inode, false);
            }
        }
    }
    open.drain(..).for_each(|inode| mount.close(inode).unwrap());
    mount.wait();
    records
}

#[test]
fn two_mounts_never_mix_versions_and_lose_nothing_without_an_error() {
    let mut conflicts = 0;
    for seed in 0..60 {
        let (store, mounts) = two_mounts(Conditions::Honoured);
        (0..2).for_each(|number| store.write(&format!("pt{number}"), "first;$"));
        let records = std::thread::scope(|scope| {
            let (store, mounts) = (&store, &mounts);
            let start = |at: usize| {
                scope.spawn(move || use_shared_files(&mounts[at], store, seed * 2 + at as u64))
            };
            [0, 1]
                .map(start)
                .map(|thread| thread.join().unwrap())
                .concat()
        });
        let named = mounts
            .iter()
            .flat_map(|mount| mount.bucket.record.conflicts());
        let named: Vec<String> = named.collect();
        let mut stored = BTreeSet::new();
        for (key, text) in store.texts() {
            let is_named = || named.iter().any(|message| message.ends_with(&key));
            if key.starts_with("log") && (!key.contains('.') || is_named()) {
                stored.extend(text.split_inclusive(';').map(str::to_owned));
            }
        }
        assert_eq!(stored, BTreeSet::from_iter(records), "seed {seed}");
        conflicts += named.len();
    }
    assert!(conflicts > 0);
}
