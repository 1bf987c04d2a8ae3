//! The HTTP port: health, and metrics for whoever may read them.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use trainyard_scheduler::config::HttpConfig;

use crate::common::{FakeAgent, Group, create_job, furnish, within};

/// The answer to a GET, with its head.
pub(crate) async fn get(address: SocketAddr, path: &str, headers: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    within("an answer", stream.read_to_string(&mut answer))
        .await
        .unwrap();
    answer
}

pub(crate) async fn group(size: usize) -> Group {
    Group::start_with(size, |config| {
        config.http = Some(HttpConfig {
            listen: "127.0.0.1:0".to_owned(),
            ..Default::default()
        });
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_reports_the_site_and_each_scheduler_itself() {
    let group = group(3).await;
    let leader = group.leader().await;
    let admin = group.admin(leader);
    furnish(&admin, 1).await;
    create_job(&admin, "j").await;
    let address = |member: usize| {
        group.daemons[member]
            .as_ref()
            .unwrap()
            .http_address
            .unwrap()
    };
    let page = get(address(leader), "/metrics", "").await;
    for line in [
        "HTTP/1.1 200 OK\r",
        "content-type: text/plain; version=0.0.4; charset=utf-8\r",
        "trainyard_raft_is_leader 1",
        "trainyard_raft_members{part=\"voter\"} 3",
        "trainyard_queued_jobs{workspace=\"w\",cluster=\"c\",reason=\"nodes\"} 1",
        "trainyard_workspace_queued_jobs{workspace=\"w\"} 1",
        "trainyard_agent_sessions 0",
        "grpc_server_handled_total{grpc_service=\"trainyard.v1.JobService\",grpc_method=\"CreateJob\",grpc_code=\"OK\"} 1",
    ] {
        assert!(
            page.lines()
                .any(|found| found == line.trim_end_matches('\r')),
            "{line}\n{page}"
        );
    }
    assert!(
        !page.contains("trainyard_propose_duration_seconds_count 0"),
        "{page}"
    );
    let other = get(address((leader + 1) % 3), "/metrics", "").await;
    assert!(other.contains("trainyard_raft_is_leader 0"), "{other}");
    assert!(!other.contains("trainyard_queued_jobs"), "{other}");
    for path in ["/healthz", "/readyz"] {
        assert!(
            get(address(0), path, "").await.ends_with("\r\n\r\nok\n"),
            "{path}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_through_a_proxy_need_a_token() {
    let group = group(1).await;
    let address = group.daemons[0].as_ref().unwrap().http_address.unwrap();
    let refused = get(address, "/metrics", "x-forwarded-for: 10.0.0.1\r\n").await;
    assert!(refused.starts_with("HTTP/1.1 401 "), "{refused}");
    assert!(refused.contains("www-authenticate: Bearer"), "{refused}");
    assert!(refused.contains("metrics_token"), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root"]
async fn a_new_site_refuses_metrics_to_other_accounts_of_its_host() {
    let group = group(1).await;
    let address = group.daemons[0].as_ref().unwrap().http_address.unwrap();
    assert!(
        get(address, "/metrics", "")
            .await
            .starts_with("HTTP/1.1 200 ")
    );
    assert!(nix::unistd::geteuid().is_root(), "needs root");
    let script = format!(
        "exec 3<>/dev/tcp/127.0.0.1/{}; printf 'GET /metrics HTTP/1.1\\r\\nhost: x\\r\\n\\r\\n' >&3; head -1 <&3",
        address.port()
    );
    let mut job = std::process::Command::new("bash");
    std::os::unix::process::CommandExt::uid(&mut job, 65_534).args(["-c", &script]);
    let answer = tokio::task::spawn_blocking(move || job.output().unwrap())
        .await
        .unwrap();
    assert!(answer.stdout.starts_with(b"HTTP/1.1 401 "), "{answer:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_scheduler_counts_the_warnings_that_the_leader_lists_for_it() {
    use trainyard_grpc::member_service_client::MemberServiceClient;
    use trainyard_proto::v1::ListMembersRequest;

    let group = Group::start_with(3, |config| {
        config.raft.max_snapshot_bytes += config.member_id;
        config.http = Some(HttpConfig {
            listen: "127.0.0.1:0".to_owned(),
            ..Default::default()
        });
    })
    .await;
    let mut client = MemberServiceClient::new(group.admin(group.leader().await));
    within("equal counts", async {
        loop {
            let listed = client.list_members(ListMembersRequest {}).await.unwrap();
            let members = listed.into_inner().members;
            let warnings = members.iter().flat_map(|member| &member.warnings);
            let mut agree = warnings.filter(|it| it.contains("settings differ")).count() == 2;
            for (member, daemon) in members.iter().zip(group.daemons.iter().flatten()) {
                let page = get(daemon.http_address.unwrap(), "/metrics", "").await;
                let count = member.warnings.len();
                agree &= page.contains(&format!("\ntrainyard_scheduler_warnings {count}\n"));
            }
            if agree {
                break;
            }
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drained_node_that_is_silent_and_holds_a_job_is_a_problem() {
    use trainyard_grpc::node_service_client::NodeServiceClient;
    use trainyard_proto::v1::{NodeReservation, ReserveNodeRequest};

    let group = Group::start_with(1, |config| {
        config.lease.lease_ms = 60_000;
        config.lease.heartbeat_ms = 400;
        config.http = Some(HttpConfig {
            listen: "127.0.0.1:0".to_owned(),
            ..Default::default()
        });
    })
    .await;
    let admin = group.admin(group.leader().await);
    furnish(&admin, 1).await;
    let address = group.daemons[0].as_ref().unwrap().http_address.unwrap();
    let until = async |line: &str| {
        while !get(address, "/metrics", "").await.contains(line) {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    };
    let hello = FakeAgent::hello("node-1", "127.0.0.1:1");
    let agent = FakeAgent::open(group.channel(0, "nodes/node-1"), hello);
    let agent = agent.await.unwrap();
    create_job(&admin, "j").await;
    let runs = "trainyard_running_jobs{workspace=\"w\",cluster=\"c\"} 1";
    within("the job's start", until(runs)).await;
    let drain = ReserveNodeRequest {
        name: "nodes/node-1".to_owned(),
        reservation: Some(NodeReservation::default()),
        deadline_after: None,
        clear_deadline: false,
    };
    NodeServiceClient::new(admin)
        .reserve_node(drain)
        .await
        .unwrap();
    drop(agent);
    let problem = "trainyard_node_problem{node=\"node-1\",state=\"silent\"} 1";
    within("the problem", until(problem)).await;
}
