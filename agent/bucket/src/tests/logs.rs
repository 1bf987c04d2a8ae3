//! TensorBoard's event files and open logs.

use super::*;

const EVENTS: &str = "events.out.tfevents.1";

fn puts(store: &Memory, work: impl FnOnce()) -> usize {
    let requests = store.requests_of(work);
    requests.iter().filter(|kind| **kind == "put").count()
}

#[test]
fn the_traffic_of_an_event_file_follows_time() {
    let store = Memory::default();
    let mount = Mount::new(&store);
    mount.log(EVENTS, "0");
    assert_eq!(store.texts()[EVENTS], "0");
    for round in 1..4 {
        let appends = || (0..50).for_each(|_| mount.log(EVENTS, "x"));
        assert!(store.requests_of(appends).len() <= 1);
        assert_eq!(
            puts(&store, || mount.bucket.upload_due(Instant::now()).unwrap()),
            0
        );
        assert_eq!(puts(&store, || mount.wait()), 1);
        assert_eq!(store.texts()[EVENTS].len(), 1 + round * 50);
    }
    assert!(mount.bucket.record.unsent().unwrap().is_empty());
}

#[test]
fn only_an_append_to_an_event_file_is_left_to_the_background() {
    let store = Memory::default();
    let mount = Mount::new(&store);
    for count in 1..4 {
        mount.log("rows", "1");
        assert_eq!(store.texts()["rows"].len(), count);
    }
    for text in ["one", "two"] {
        mount.save(EVENTS, text);
        assert_eq!(store.texts()[EVENTS], text);
    }
    let requests = Mount::with(&store, |settings| settings.is_for_requests = true);
    (0..2).for_each(|_| requests.log(EVENTS, "!"));
    assert_eq!(store.texts()[EVENTS], "two!!");
}

#[test]
fn no_delete_or_rename_overtakes_an_append() {
    for renames in [false, true] {
        let store = Memory::default();
        let mount = Mount::new(&store);
        mount.save("busy", "");
        mount.log(EVENTS, "1");
        mount.log(EVENTS, "2");
        mount.open(EVENTS, Access::Append);
        let change = || {
            if renames {
                mount.rename("busy", "done").unwrap()
            } else {
                mount.delete("busy").unwrap()
            }
        };
        for next in after_power_cuts(&store, change) {
            let is_unchanged = next.find("busy").is_ok() && next.find("done").is_err();
            assert!(is_unchanged || next.load(EVENTS).unwrap() == "12");
        }
    }
}

#[test]
fn open_logs_are_sent_but_half_a_checkpoint_is_not() {
    let store = Memory::default();
    let mount = Mount::new(&store);
    mount.save("last.pt", "good\0");
    for (path, access, text) in [
        ("last.pt", Access::Replace, "PK\n\0half"),
        ("loss.csv", Access::Replace, "1,0.5\n"),
        ("records", Access::Append, "\0"),
        ("events.out.tfevents.1", Access::Replace, "\0"),
    ] {
        mount.append(mount.open(path, access), text);
    }
    mount.wait();
    assert_eq!(store.texts().len(), 4);
    assert_eq!(store.texts()["last.pt"], "good\0");
}

#[test]
fn a_log_that_is_replaced_by_a_checkpoint_is_no_longer_sent_while_open() {
    let store = Memory::default();
    let mount = Mount::new(&store);
    (0..2).for_each(|_| mount.log("file", "1"));
    mount.append(mount.open("file", Access::Replace), "\0half");
    mount.wait();
    assert_eq!(store.texts()["file"], "11");
}

#[test]
fn appends_continue_during_an_upload_and_are_sent_later() {
    let store = Memory::default();
    let mount = Mount::new(&store);
    let (inode, bucket) = (mount.open("log", Access::Append), mount.bucket.clone());
    mount.append(inode, "12");
    store.before("put", move || {
        assert!(bucket.try_write(inode, 1, b"x").is_none());
        bucket.try_write(inode, 2, b"3").unwrap().unwrap();
    });
    mount.wait();
    assert_eq!(store.texts()["log"], "12");
    mount.wait();
    assert_eq!(store.texts()["log"], "123");
}

#[test]
fn a_killed_program_leaves_the_complete_checkpoint_in_place() {
    let store = Memory::default();
    let mount = Mount::new(&store);
    mount.save("last.pt", "complete");
    let inode = mount.open("last.pt", Access::Replace);
    mount.append(inode, "{\n");
    mount.bucket.flush(inode, |_| Closing::Killed).unwrap();
    mount.close(inode).unwrap();
    assert_eq!(mount.load("last.pt").unwrap(), "complete");
    assert_eq!(store.texts()["last.pt.trainyard-partial"], "{\n");
    assert_eq!(mount.bucket.record.notes().len(), 1);
    mount.save("last.pt", "next");
    assert_eq!(store.texts()["last.pt"], "next");
}
