//! The client against schedulers that refuse, vanish, freeze and break off.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::net::TcpListener;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};
use trainyard_fake_scheduler::{FakeScheduler, Script, client};
use trainyard_grpc::job_service_client::JobServiceClient;
use trainyard_grpc::member_service_client::MemberServiceClient;
use trainyard_proto::v1::{
    DeleteJobRequest, ExecutionState, Job, ListMembersRequest, StreamLogsRequest, WatchEvent,
    WatchEventType, WatchRequest,
};
use trainyard_runtime::client::Client;
use trainyard_runtime::rpc::overload;
use trainyard_runtime::tls::{Authority, Role};
use trainyard_shared::rpc::reason;

use crate::support::{Relay, authority, dead};

const LONG: Duration = Duration::from_secs(20);

async fn list(client: &Client) -> Result<String, Status> {
    let reply = client
        .unary(|channel| async move {
            MemberServiceClient::new(channel)
                .list_members(ListMembersRequest {})
                .await
        })
        .await?;
    Ok(reply.cluster_id)
}

async fn delete(client: &Client) -> Result<(), Status> {
    client
        .delete(|channel| async move {
            JobServiceClient::new(channel)
                .delete_job(DeleteJobRequest::default())
                .await
        })
        .await
}

async fn member(authority: &Authority, scheduler: &Script) -> SocketAddr {
    let identity = authority.issue(&Role::Member(1)).unwrap();
    FakeScheduler::scripted(scheduler).serve(&identity).await
}

fn leadership_lost(domain: &str) -> Status {
    let mut details = ErrorDetails::new();
    details.set_error_info(reason::LEADERSHIP_LOST, domain, HashMap::new());
    Status::with_error_details(Code::Aborted, "the leader changed", details)
}

fn quota_exceeded() -> Status {
    let mut details = ErrorDetails::new();
    details.set_error_info(reason::QUOTA_EXCEEDED, reason::DOMAIN, HashMap::new());
    Status::with_error_details(Code::ResourceExhausted, "10 of 10 jobs", details)
}

#[tokio::test]
async fn the_retry_delay_of_a_busy_scheduler_is_honoured() {
    let authority = authority();
    let delay = Duration::from_millis(300);
    let busy = || Script {
        refusals: Arc::new(Mutex::new(vec![overload::refusal("busy", delay)])),
        ..Default::default()
    };
    let (scheduler, idle) = (busy(), Script::default());
    // The idle scheduler would only forward the call to a busy leader.
    let servers = [
        member(&authority, &scheduler).await,
        member(&authority, &idle).await,
    ];
    loop {
        let begun = Instant::now();
        list(&client(&authority, &servers, LONG)).await.unwrap();
        // A client picks its first scheduler at random.
        if scheduler.calls.load(Ordering::SeqCst) > 0 {
            assert!(begun.elapsed() >= delay);
            assert_eq!(scheduler.calls.load(Ordering::SeqCst), 2);
            break;
        }
    }

    let scheduler = busy();
    let address = member(&authority, &scheduler).await;
    let hurried = client(&authority, &[address], delay / 2);
    let status = list(&hurried).await.unwrap_err();
    assert_eq!(
        overload::delay(&status),
        Some(delay),
        "the caller gets the scheduler's own words: {status}"
    );
    assert_eq!(scheduler.calls.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn a_credential_rejected_as_expired_is_tried_on_the_other_schedulers() {
    let authority = authority();
    let refusing = || {
        let facts = HashMap::from([(reason::EXPIRED_KEY.to_owned(), "true".to_owned())]);
        let details = ErrorDetails::with_error_info("UNAUTHENTICATED", reason::DOMAIN, facts);
        let expired = Status::with_error_details(Code::Unauthenticated, "expired", details);
        Script {
            refusals: Arc::new(Mutex::new(vec![expired; 100])),
            ..Default::default()
        }
    };
    let (ahead, other) = (refusing(), refusing());
    let refusers = [
        member(&authority, &ahead).await,
        member(&authority, &other).await,
    ];
    let status = list(&client(&authority, &refusers, LONG))
        .await
        .unwrap_err();
    assert_eq!(
        (status.code(), status.message()),
        (Code::Unauthenticated, "expired")
    );
    let calls = [&ahead, &other].map(|scheduler| scheduler.calls.load(Ordering::SeqCst));
    assert_eq!(calls, [1, 1]);

    let servers = [refusers[0], member(&authority, &Script::default()).await];
    // A client picks its first scheduler at random.
    while ahead.calls.load(Ordering::SeqCst) == 1 {
        list(&client(&authority, &servers, LONG)).await.unwrap();
    }
}

#[tokio::test]
async fn an_update_is_repeated_only_while_it_had_no_effect() {
    let authority = authority();
    let not_leader = {
        let mut details = ErrorDetails::new();
        details.set_error_info(reason::NOT_LEADER, reason::DOMAIN, HashMap::new());
        Status::with_error_details(Code::Unavailable, "this member does not lead", details)
    };
    let busy = overload::refusal("busy", Duration::from_millis(1));
    for (refusals, calls, uncertain) in [
        (vec![not_leader.clone(), busy], 3, false),
        (vec![leadership_lost(reason::DOMAIN)], 1, true),
        (vec![not_leader, Status::unavailable("stopping")], 2, true),
    ] {
        let scheduler = Script {
            refusals: Arc::new(Mutex::new(refusals)),
            ..Default::default()
        };
        let address = member(&authority, &scheduler).await;
        let updated = client(&authority, &[address], LONG)
            .update(|channel| async move {
                MemberServiceClient::new(channel)
                    .list_members(ListMembersRequest {})
                    .await
            })
            .await;
        assert_eq!(scheduler.calls.load(Ordering::SeqCst), calls);
        assert_eq!(updated.is_err(), uncertain);
        if let Err(status) = updated {
            assert_eq!(status.code(), Code::Aborted);
            assert!(status.message().contains("check the resource"), "{status}");
        }
    }
}

#[tokio::test]
async fn a_silent_scheduler_is_abandoned_after_its_turn() {
    let authority = authority();
    let silent = Script {
        silent: true,
        ..Script::default()
    };
    let servers = [
        member(&authority, &silent).await,
        member(&authority, &Script::default()).await,
    ];
    let turn = Duration::from_millis(200);
    // A client picks its first scheduler at random.
    while silent.calls.load(Ordering::SeqCst) == 0 {
        let begun = Instant::now();
        let client = client(&authority, &servers, LONG);
        let listed = client.unary_in_turns(turn, |channel| async move {
            let mut members = MemberServiceClient::new(channel);
            members.list_members(ListMembersRequest {}).await
        });
        listed.await.unwrap();
        assert!(begun.elapsed() < LONG / 2);
    }
}

#[tokio::test]
async fn a_frozen_scheduler_is_left_before_the_keep_alive_fails() {
    let authority = authority();
    let scripts = [Script::default(), Script::default()];
    let mut relays = Vec::new();
    for script in &scripts {
        relays.push(Relay::new(member(&authority, script).await, Vec::new()).await);
    }
    let servers = [relays[0].address, relays[1].address];
    let client = client(&authority, &servers, Duration::from_millis(3_500));
    list(&client).await.unwrap();
    let used = usize::from(scripts[1].calls.load(Ordering::SeqCst) > 0);
    relays[used].frozen.store(usize::MAX, Ordering::SeqCst);
    list(&client).await.unwrap();
}

#[tokio::test]
async fn a_slow_call_is_not_sent_to_another_scheduler() {
    let authority = authority();
    let slow = Script {
        silent: true,
        ..Script::default()
    };
    let servers = [
        member(&authority, &slow).await,
        member(&authority, &slow).await,
    ];
    let client = client(&authority, &servers, Duration::from_secs(2));
    assert_eq!(
        list(&client).await.unwrap_err().code(),
        Code::DeadlineExceeded
    );
    assert_eq!(slow.calls.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn scheduler_addresses_are_learnt_only_if_they_include_the_one_in_use() {
    let authority = authority();
    let scheduler = Script::default();
    let address = member(&authority, &scheduler).await;
    let client = client(&authority, &[address], LONG);
    list(&client).await.unwrap();
    assert_eq!(client.schedulers(), None, "it has named none");
    let hear = async |text: String| {
        *scheduler.schedulers.lock().unwrap() = text;
        list(&client).await.unwrap();
        client.schedulers()
    };
    let all = [address.to_string(), "s4:7400".to_owned()];
    assert_eq!(hear(all.join(",")).await, Some(all.to_vec()));
    assert_eq!(hear("s4:7400,s5:7400".into()).await, None, "by a tunnel");
    assert_eq!(hear(format!("{address},nonsense")).await, None);
}

#[tokio::test]
async fn a_dead_scheduler_is_skipped() {
    let authority = authority();
    let alive = member(&authority, &Script::default()).await;
    let client = client(&authority, &[dead().await, dead().await, alive], LONG);
    for _ in 0..3 {
        assert_eq!(list(&client).await.unwrap(), "0f0e client/admin");
    }
}

#[tokio::test]
async fn an_unresponsive_scheduler_is_skipped_quickly() {
    let authority = authority();
    let alive = member(&authority, &Script::default()).await;
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let servers = [silent.local_addr().unwrap(), alive];
    for _ in 0..4 {
        let client = client(&authority, &servers, LONG);
        let begun = Instant::now();
        list(&client).await.unwrap();
        assert!(begun.elapsed() < Duration::from_millis(1500));
    }
}

#[tokio::test]
async fn only_transient_errors_are_retried() {
    let authority = authority();
    for (status, calls, expected) in [
        (Status::unavailable("no leader"), 2, None),
        (leadership_lost(reason::DOMAIN), 2, None),
        (leadership_lost("elsewhere"), 1, Some(Code::Aborted)),
        (Status::aborted("etag"), 1, Some(Code::Aborted)),
        (overload::refusal("busy", Duration::from_millis(1)), 2, None),
        (quota_exceeded(), 1, Some(Code::ResourceExhausted)),
        (Status::not_found("job"), 1, Some(Code::NotFound)),
        (Status::internal("bug"), 1, Some(Code::Internal)),
        (Status::cancelled("no"), 1, Some(Code::Cancelled)),
        (Status::unknown("what"), 1, Some(Code::Unknown)),
        (
            Status::deadline_exceeded("slow"),
            1,
            Some(Code::DeadlineExceeded),
        ),
    ] {
        let scheduler = Script {
            refusals: Arc::new(Mutex::new(vec![status.clone()])),
            ..Default::default()
        };
        let address = member(&authority, &scheduler).await;
        let result = list(&client(&authority, &[address], LONG)).await;
        assert_eq!(
            result.err().map(|status| status.code()),
            expected,
            "{status}"
        );
        assert_eq!(scheduler.calls.load(Ordering::SeqCst), calls, "{status}");
    }
}

#[tokio::test]
async fn a_delete_whose_response_was_lost_succeeds() {
    let authority = authority();
    for (answers, expected) in [
        (vec![Status::not_found("none")], Some(Code::NotFound)),
        (
            vec![Status::unavailable("lost"), Status::not_found("none")],
            None,
        ),
        (vec![], None),
    ] {
        let scheduler = FakeScheduler::scripted(&Script {
            refusals: Arc::new(Mutex::new(answers)),
            ..Default::default()
        });
        scheduler.put_job(Job::default());
        let identity = authority.issue(&Role::Member(1)).unwrap();
        let address = scheduler.serve(&identity).await;
        let result = delete(&client(&authority, &[address], LONG)).await;
        assert_eq!(result.err().map(|status| status.code()), expected);
    }
}

#[tokio::test]
async fn an_outage_error_names_all_schedulers() {
    let authority = authority();
    let servers = [dead().await, dead().await];
    let client = client(&authority, &servers, Duration::from_millis(700));
    let begun = Instant::now();
    let status = list(&client).await.unwrap_err();
    assert!(begun.elapsed() < Duration::from_secs(2));
    assert_eq!(status.code(), Code::Unavailable);
    for server in servers {
        assert!(status.message().contains(&server.to_string()), "{status}");
    }
    assert!(status.message().contains("refused"), "{status}");
}

#[tokio::test]
async fn an_attempt_that_the_deadline_ends_keeps_the_earlier_error() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let client = client(&authority(), &[address], Duration::from_millis(1500));
    // The first connection is closed. The second stays in the backlog, without a handshake.
    let (result, ()) = tokio::join!(list(&client), async { drop(listener.accept().await) });
    let status = result.unwrap_err();
    let expected = format!("last error: no connection; before that: {address}: ");
    assert!(status.message().contains(&expected), "{status}");
}

fn log(length: usize) -> Arc<Vec<u8>> {
    // Every four bytes are unique, so a gap or a duplicate is detected.
    let bytes: Vec<u8> = (0..length as u32 / 4).flat_map(u32::to_le_bytes).collect();
    Arc::new(bytes)
}

#[tokio::test]
async fn logs_resume_at_the_next_byte_after_disconnects() {
    let authority = authority();
    let scheduler = Script {
        log: log(2_000_000),
        overlap: 12_345,
        ..Default::default()
    };
    let server = member(&authority, &scheduler).await;
    let relay = Relay::new(server, vec![100_000, 7_000, 555_555, 3_000]).await;
    let client = client(&authority, &[relay.address], LONG);
    let mut stream = client.stream_logs(StreamLogsRequest {
        name: "workspaces/w/experiments/e/jobs/j".to_owned(),
        offset: 5,
        ..Default::default()
    });
    let mut bytes = Vec::new();
    while let Some(chunk) = stream.message().await.unwrap() {
        assert_eq!(chunk.offset, 5 + bytes.len() as u64);
        assert!(!chunk.data.is_empty());
        bytes.extend_from_slice(&chunk.data);
    }
    assert!(bytes == scheduler.log[5..], "{} bytes", bytes.len());
    let requests = scheduler.log_requests.lock().unwrap();
    assert!(requests.len() >= 3, "{}", requests.len());
    // Later requests stay with the attempt and file of the first answer.
    let last = requests.last().unwrap();
    assert_eq!((last.attempt, last.file.as_str()), (3, "stdout.txt"));
}

#[tokio::test]
async fn a_frozen_scheduler_is_noticed() {
    let authority = authority();
    let scheduler = Script {
        log: log(10_000_000),
        ..Default::default()
    };
    let server = member(&authority, &scheduler).await;
    let relay = Relay::new(server, vec![]).await;
    let client = client(&authority, &[relay.address], LONG);
    let mut stream = client.stream_logs(StreamLogsRequest::default());
    let mut bytes = stream.message().await.unwrap().unwrap().data.to_vec();
    // The connection stays open but silent, so only pings detect the failure.
    relay.frozen.store(1, Ordering::SeqCst);
    let begun = Instant::now();
    while let Some(chunk) = stream.message().await.unwrap() {
        bytes.extend_from_slice(&chunk.data);
    }
    // Four seconds, and time for a busy machine.
    assert!(begun.elapsed() < LONG);
    assert!(bytes == *scheduler.log, "{} bytes", bytes.len());
    assert!(scheduler.log_requests.lock().unwrap().len() > 1);
}

#[tokio::test]
async fn a_gap_in_a_log_is_an_error() {
    let authority = authority();
    let scheduler = Script {
        log: log(40_000),
        gap: 1,
        ..Default::default()
    };
    let server = member(&authority, &scheduler).await;
    let client = client(&authority, &[server], LONG);
    let mut stream = client.stream_logs(StreamLogsRequest::default());
    assert_eq!(stream.message().await.unwrap_err().code(), Code::DataLoss);
}

fn state(etag: &str, state: ExecutionState) -> Job {
    Job {
        etag: etag.to_owned(),
        execution_state: state.into(),
        ..Default::default()
    }
}

#[tokio::test]
async fn a_watch_continues_until_the_job_ends() {
    let authority = authority();
    let scheduler = Script::default();
    let queued = state("1", ExecutionState::Queued);
    let running = state("2", ExecutionState::Running);
    let done = state("3", ExecutionState::Succeeded);
    *scheduler.watches.lock().unwrap() = vec![
        vec![queued.clone()],
        vec![queued.clone(), running.clone()],
        vec![running.clone(), done.clone()],
    ];
    let server = member(&authority, &scheduler).await;
    let client = client(&authority, &[server], LONG);
    let mut stream = client.watch_job("workspaces/w/experiments/e/jobs/j");
    let mut seen = Vec::new();
    while let Some(job) = stream.message().await.unwrap() {
        seen.push(job.etag);
    }
    assert_eq!(seen, ["1", "2", "3"]);

    let mut stream = client.watch_job("gone");
    assert_eq!(stream.message().await.unwrap_err().code(), Code::NotFound);
    assert!(stream.message().await.unwrap().is_none());
}

#[tokio::test]
async fn a_watch_outlasts_an_outage_only_if_a_scheduler_has_answered_before() {
    static REPORTS: Mutex<Vec<String>> = Mutex::new(Vec::new());
    let report = |text: &str| REPORTS.lock().unwrap().push(text.to_owned());
    let (authority, scheduler) = (authority(), Script::default());
    let timeout = Duration::from_millis(100);
    let unanswered = client(&authority, &[dead().await], timeout);
    unanswered.wait_through_outages(report);
    let status = unanswered.watch_job("j").message().await.unwrap_err();
    assert_eq!(status.code(), Code::Unavailable);

    // Streams that end without a message fail like those of a scheduler that is shutting down.
    let mut watches = vec![Vec::new(); 12];
    watches[0] = vec![state("1", ExecutionState::Running)];
    watches[11] = vec![state("2", ExecutionState::Succeeded)];
    *scheduler.watches.lock().unwrap() = watches;
    let client = client(&authority, &[member(&authority, &scheduler).await], timeout);
    client.wait_through_outages(report);
    let mut stream = client.watch_job("j");
    for etag in ["1", "2"] {
        assert_eq!(stream.message().await.unwrap().unwrap().etag, etag);
    }
    assert_eq!(
        *REPORTS.lock().unwrap(),
        [
            "no scheduler responds; still waiting",
            "a scheduler responds again"
        ]
    );
}

fn change(revision: u64, name: &str) -> WatchEvent {
    WatchEvent {
        revision,
        r#type: WatchEventType::Updated.into(),
        name: name.to_owned(),
        ..Default::default()
    }
}

#[tokio::test]
async fn a_watch_resumes_without_gaps_or_duplicates_until_its_revision_is_too_old() {
    let authority = authority();
    // A scheduler that ends its stream in the middle of revision 5, then one that sends that
    // revision whole.
    let scheduler = Script {
        changes: Arc::new(Mutex::new(vec![
            Ok(vec![change(3, "nodes/a"), change(5, "nodes/a")]),
            Ok(vec![
                change(5, "nodes/a"),
                change(5, "nodes/b"),
                change(6, "nodes/a"),
            ]),
            Err(Status::out_of_range("too old")),
        ])),
        ..Default::default()
    };
    let address = member(&authority, &scheduler).await;
    let mut events = client(&authority, &[address], LONG).watch(WatchRequest {
        prefixes: vec!["nodes/".to_owned()],
        start_revision: 2,
        ..Default::default()
    });
    let mut seen = Vec::new();
    let end = loop {
        match events.message().await {
            Ok(Some(event)) => seen.push((event.revision, event.name)),
            Ok(None) => panic!("a watch does not end by itself"),
            Err(status) => break status,
        }
    };
    let expected = [
        (3, "nodes/a"),
        (5, "nodes/a"),
        (5, "nodes/b"),
        (6, "nodes/a"),
    ];
    assert_eq!(
        seen,
        expected.map(|(revision, name)| (revision, name.to_owned()))
    );
    assert_eq!(end.code(), Code::OutOfRange);
    let asked: Vec<u64> = scheduler
        .change_requests
        .lock()
        .unwrap()
        .iter()
        .map(|request| request.start_revision)
        .collect();
    assert_eq!(asked, [2, 5, 6]);
}
