//! Scenarios of object stores: the life of their credentials, and attempts that wait for uploads.

use AttemptNodePhase::{Cleaned, Exited};
use trainyard_proto::v1::*;
use trainyard_store::v1 as store;
use trainyard_store::v1::command::Kind;

use crate::world::{W, World, spec, status};

fn workspace(url: &str, sealed: &[u8]) -> Workspace {
    let remote = RemoteStorage {
        url: url.into(),
        encrypted_credentials: sealed.to_vec(),
        ..Default::default()
    };
    Workspace {
        name: W.into(),
        storage_bindings: vec![StorageBinding {
            share: "data".into(),
            target: Some(storage_binding::Target::Remote(remote)),
            ..Default::default()
        }],
        ..Workspace::default()
    }
}

/// Returns the credentials that the state has afterwards.
fn bind(w: &mut World, url: &str, sealed: &[u8]) -> Vec<u8> {
    w.ok(Kind::UpdateWorkspace(store::UpdateWorkspace {
        workspace: Some(workspace(url, sealed)),
        update_mask: Some(prost_types::FieldMask {
            paths: vec!["storage_bindings".into()],
        }),
    }));
    assert_eq!(
        w.state.workspace(W).unwrap().storage_bindings,
        workspace(url, b"").storage_bindings
    );
    let secrets = w.state.all_sealed_secrets();
    secrets.flat_map(|(_, sealed)| sealed.to_vec()).collect()
}

#[test]
fn credentials_stay_only_with_their_url_and_their_workspace() {
    let mut w = World::new(1, 0);
    w.rise();
    assert_eq!(bind(&mut w, "s3://a", b"one"), b"one");
    assert_eq!(bind(&mut w, "s3://a", b""), b"one");
    assert_eq!(bind(&mut w, "s3://a", b"two"), b"two");
    assert_eq!(bind(&mut w, "s3://b", b""), b"");
    bind(&mut w, "s3://b", b"three");
    w.delete(W).unwrap();
    w.sweep(100);
    w.plan();
    w.sweep(100);
    assert_eq!(w.state.all_sealed_secrets().count(), 0);
}

#[test]
fn only_operators_bind_remote_storage() {
    let (w, current) = (World::new(1, 0), workspace("s3://a", b""));
    let needs_operator = |wanted| w.state.binding_for_operators(&current, &wanted).is_some();
    assert!(needs_operator(workspace("gluster://h/v", b"")));
    assert!(needs_operator(workspace("s3://a", b"other keys")));
    assert!(!needs_operator(current.clone()));
}

fn cached(phase: AttemptNodePhase) -> AttemptNodeStatus {
    AttemptNodeStatus {
        has_write_cache: true,
        exit_code: Some(0),
        ..status(phase)
    }
}

/// The program of the job `j` has succeeded, and its node uploads.
fn uploading() -> World {
    let mut w = World::new(1, 4);
    w.rise();
    w.submit("j", 1);
    w.plan();
    w.report_status("n1", "j", cached(Exited));
    w
}

#[test]
fn a_job_succeeds_only_with_its_files_in_the_store() {
    let mut w = uploading();
    w.report("n1", "j", Cleaned);
    assert_eq!(w.execution("j"), ExecutionState::Succeeded);

    let mut w = uploading();
    w.lose("n1");
    assert_eq!(w.execution("j"), ExecutionState::Queued);

    let (mut w, mut refused) = (uploading(), cached(Cleaned));
    refused.errors.push(BatchAiError {
        code: "UploadFailed".into(),
        ..BatchAiError::default()
    });
    w.report_status("n1", "j", refused);
    assert_eq!(w.execution("j"), ExecutionState::Failed);
    assert_eq!(w.error_code("j"), "UploadFailed");
}

fn cleaned_with(code: &str) -> AttemptNodeStatus {
    let mut cleaned = status(Cleaned);
    cleaned.errors.push(BatchAiError {
        code: code.into(),
        ..BatchAiError::default()
    });
    cleaned
}

/// The job `j` has a retry left, and runs.
fn with_retry() -> World {
    let mut w = World::new(1, 4);
    w.rise();
    let mut spec = spec(1);
    spec.constraints.get_or_insert_default().max_retry_count = 1;
    w.try_job("j", spec, "").unwrap();
    w.plan();
    w
}

#[test]
fn a_conflict_fails_a_job_for_good_and_an_error_of_the_store_uses_a_retry() {
    for (code, attempts) in [("FileConflict", 1), ("ObjectStoreError", 2)] {
        let mut w = with_retry();
        for _ in 0..attempts {
            assert_ne!(w.execution("j"), ExecutionState::Failed);
            w.plan();
            w.report_status("n1", "j", cached(Exited));
            w.report_status("n1", "j", cleaned_with(code));
        }
        assert_eq!(w.execution("j"), ExecutionState::Failed);
        assert_eq!(w.error_code("j"), code);
    }
}

#[test]
fn a_later_attempt_does_not_hide_a_conflict() {
    let mut w = with_retry();
    w.exit("n1", "j", 1);
    w.report_status("n1", "j", cleaned_with("FileConflict"));
    w.plan();
    w.report_status("n1", "j", cached(Exited));
    w.report("n1", "j", Cleaned);
    assert_eq!(w.error_code("j"), "FileConflict");
}

#[test]
fn an_upload_waits_until_the_job_is_cancelled() {
    let mut w = uploading();
    let wait = |w: &World| w.state.desired("nodes/n1").assignments[0].upload_wait_seconds;
    assert_eq!(wait(&w), u32::MAX);
    w.terminate("j");
    assert_eq!(wait(&w), 15);
}
