//! What becomes of the errors of a store.

use super::*;
use crate::store::Error;

/// What a program gets for a call that fails.
fn code<T>(mount: &Mount, result: io::Result<T>) -> i32 {
    mount.bucket.code(&result.err().unwrap())
}

#[test]
fn a_checkpoint_that_cannot_be_looked_up_is_not_replaced() {
    for error in [Error::Denied as fn(_) -> _, Error::Refused] {
        let store = Memory::default();
        store.write("last.pt", "900");
        let mount = Mount::new(&store);
        store.0.lock().refused = Some(("all", error));
        assert_eq!(code(&mount, mount.find("last.pt")), libc::EIO);
        store.0.lock().refused = None;
        let inode = mount.find("last.pt").unwrap();
        mount.bucket.open(inode, Access::Replace, 0).unwrap_err();
        mount.delete("last.pt").unwrap_err();
        assert_eq!(store.texts()["last.pt"], "900");
        assert!(
            mount
                .bucket
                .record
                .store_error()
                .unwrap()
                .contains("last.pt")
        );
    }
}

#[test]
fn a_denial_of_one_request_and_a_replaced_file_fail_no_job() {
    let store = Memory::default();
    store.write("a", &"1".repeat(100));
    let mount = Mount::new(&store);
    let inode = mount.open("a", Access::Read);
    store.0.lock().refused = Some(("get", Error::Denied));
    assert_eq!(code(&mount, mount.bucket.read(inode, 50, 1)), libc::EACCES);
    store.0.lock().refused = None;
    store.write("a", "2");
    assert_eq!(code(&mount, mount.bucket.read(inode, 50, 1)), libc::ESTALE);
    mount.save("b", "result");
    assert!(!mount.bucket.record.has_failed());
}

#[test]
fn a_file_that_was_denied_is_not_replaced_until_it_has_been_read() {
    let store = Memory::default();
    store.write("last.pt", "900");
    let mount = Mount::new(&store);
    let inode = mount.find("last.pt").unwrap();
    store.0.lock().refused = Some(("stat", Error::Denied));
    assert_eq!(code(&mount, mount.find("last.pt")), libc::EACCES);
    store.0.lock().refused = None;
    mount.save("tmp", "100");
    assert_eq!(code(&mount, mount.rename("tmp", "last.pt")), libc::EACCES);
    assert_eq!(
        code(&mount, mount.bucket.open(inode, Access::Replace, 0)),
        libc::EACCES
    );
    assert!(mount.bucket.record.notes()[0].contains("last.pt"));
    assert_eq!(mount.load("last.pt").unwrap(), "900");
    mount.rename("tmp", "last.pt").unwrap();
}

#[test]
fn a_declared_file_that_turns_out_to_be_replaced_is_looked_up_again() {
    let store = Memory::default();
    store.0.lock().is_in_the_past = true;
    store.write("a", &"1".repeat(100));
    let mount = Mount::declared(&store);
    let inode = mount.open("a", Access::Read);
    store.write("a", "2");
    assert_eq!(code(&mount, mount.bucket.read(inode, 50, 1)), libc::ESTALE);
    assert_eq!(mount.load("a").unwrap(), "2");
}

#[test]
fn a_request_that_no_program_has_asked_for_fails_no_job() {
    let store = Memory::default();
    store.write("set/a", "image");
    let (mount, other) = (Mount::new(&store), store.clone());
    // The first listing finds the directory, and the second is for its time.
    store.before("list", move || {
        let store = other.clone();
        other.before("list", move || {
            store.0.lock().refused = Some(("list", Error::Refused))
        });
    });
    assert_eq!(mount.load("set/a").unwrap(), "image");
    assert!(store.0.lock().refused.is_some() && !mount.bucket.record.has_failed());
}

#[test]
fn a_missing_bucket_is_no_empty_directory() {
    let store = Memory::default();
    let mount = Mount::new(&store);
    mount.save("log", "lines");
    store.0.lock().has_no_bucket = true;
    assert_eq!(code(&mount, mount.find("log")), libc::EIO);
    assert_eq!(code(&mount, mount.find("new")), libc::EIO);
    assert_eq!(code(&mount, mount.bucket.list(ROOT)), libc::EIO);
    assert!(
        mount
            .bucket
            .record
            .store_error()
            .unwrap()
            .contains("bucket")
    );
}

#[test]
fn a_lost_response_fails_no_rename() {
    let store = Memory::default();
    let (mount, other) = (Mount::new(&store), store.clone());
    mount.save("tmp", "weights");
    store.before("delete", move || other.0.lock().lost_responses = 1);
    let requests = store.requests_of(|| mount.rename("tmp", "last").unwrap());
    assert_eq!(requests.iter().filter(|kind| **kind == "copy").count(), 1);
    assert_eq!(Vec::from_iter(store.texts().keys()), ["last"]);
}
