//! Who can open a stream into a job, which agent it reaches, and when it ends.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use tonic::{Code, Request, Response, Status, Streaming};
use trainyard_grpc::access_service_client::AccessServiceClient;
use trainyard_grpc::certificate_service_client::CertificateServiceClient;
use trainyard_grpc::inside_service_client::InsideServiceClient;
use trainyard_grpc::job_service_client::JobServiceClient;
use trainyard_grpc::node_inside_service_server::{NodeInsideService, NodeInsideServiceServer};
use trainyard_grpc::step_service_client::StepServiceClient;
use trainyard_grpc::storage_service_client::StorageServiceClient;
use trainyard_proto::v1::*;
use trainyard_runtime::client::{CANCELLED_JOBS, RUNNING_JOB};
use trainyard_runtime::tls::{self, Authority, Server};
use trainyard_scheduler::pki::certificates::admit;

use crate::access::{new_token, user};
use crate::common::{FakeAgent, Group, create_job, furnish, job_request, within};

const W: &str = "workspaces/w";
const JOB: &str = "workspaces/w/experiments/e/jobs/j";
/// As the documentation promises.
const SOON: Duration = Duration::from_secs(5);
const PIECE: usize = 64 * 1024;

/// An agent whose commands write without end and read nothing. Signals when a command's caller is
/// gone.
struct Flood(mpsc::UnboundedSender<()>);

type Answers<T> = ReceiverStream<Result<T, Status>>;

#[tonic::async_trait]
impl NodeInsideService for Flood {
    type ExecHereStream = Answers<ExecResponse>;
    type ForwardHereStream = Answers<ForwardResponse>;
    type StoreHereStream = Answers<StorageResponse>;

    async fn exec_here(
        &self,
        unread: Request<Streaming<NodeExecRequest>>,
    ) -> Result<Response<Self::ExecHereStream>, Status> {
        let (sender, receiver) = mpsc::channel(1);
        let gone = self.0.clone();
        tokio::spawn(async move {
            let kind = Some(exec_response::Kind::Stdout(vec![0; PIECE]));
            let output = ExecResponse { kind };
            while sender.send(Ok(output.clone())).await.is_ok() {}
            drop(unread);
            let _ = gone.send(());
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn forward_here(
        &self,
        _: Request<Streaming<NodeForwardRequest>>,
    ) -> Result<Response<Self::ForwardHereStream>, Status> {
        Err(Status::aborted("reached"))
    }

    async fn get_progress_here(
        &self,
        _: Request<trainyard_proto::v1::GetProgressHereRequest>,
    ) -> Result<Response<trainyard_proto::v1::GetProgressHereResponse>, Status> {
        Err(Status::aborted("reached"))
    }

    async fn get_stacks_here(
        &self,
        _: Request<trainyard_proto::v1::InsideTarget>,
    ) -> Result<Response<trainyard_proto::v1::NodeStacks>, Status> {
        Err(Status::aborted("reached"))
    }

    async fn save_stacks_here(
        &self,
        _: Request<trainyard_proto::v1::SaveStacksHereRequest>,
    ) -> Result<Response<trainyard_proto::v1::SaveStacksHereResponse>, Status> {
        Err(Status::aborted("reached"))
    }

    async fn store_here(
        &self,
        _: Request<Streaming<NodeStorageRequest>>,
    ) -> Result<Response<Self::StoreHereStream>, Status> {
        Err(Status::aborted("reached"))
    }
}

/// A site where ann's job runs on node-1.
struct Site {
    group: Group,
    /// Of the agent of node-1.
    address: String,
    gone: mpsc::UnboundedReceiver<()>,
    _agent: FakeAgent,
}

impl Site {
    async fn start() -> Self {
        Self::with_schedulers(1).await
    }

    async fn with_schedulers(count: usize) -> Self {
        let group = Group::start_with(count, |config| {
            config.administrators = vec!["admin".into()];
            config.lease.lease_ms = 120_000;
        })
        .await;
        let leader = group.leader().await;
        furnish(&group.admin(0), 1).await;
        let ann = user(&group, "ann", &[(Role::Contributor, W)]).await;
        let created = ann.unary(|calls| async move {
            JobServiceClient::new(calls)
                .create_job(job_request("j", ""))
                .await
        });
        created.await.unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (signal, gone) = mpsc::unbounded_channel();
        let server = tonic::transport::Server::builder()
            .tls_config(group.identity("nodes/node-1").server_tls())
            .unwrap()
            .add_service(NodeInsideServiceServer::new(Flood(signal)));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        let hello = FakeAgent::hello("node-1", &address);
        let mut agent = FakeAgent::open(group.channel(leader, "nodes/node-1"), hello)
            .await
            .unwrap();
        let desired = agent.desired(|d| !d.assignments.is_empty()).await;
        let status = AttemptNodeStatus {
            phase: AttemptNodePhase::Running.into(),
            ..AttemptNodeStatus::default()
        };
        agent.observe(&desired.assignments[0], status).await;
        agent.desired(|d| d.revision > desired.revision).await;
        Self {
            group,
            address,
            gone,
            _agent: agent,
        }
    }

    /// Waits until both directions of an open command have stalled.
    async fn stall(&mut self) {
        tokio::time::sleep(Duration::from_millis(1_200)).await;
        assert!(self.gone.try_recv().is_err(), "it ended too early");
    }

    async fn ends(&mut self) {
        let gone = tokio::time::timeout(SOON, self.gone.recv()).await;
        gone.expect("the command must end");
    }
}

pub(crate) fn without_certificate(group: &Group, member: usize) -> Channel {
    let authority = group.identity("clients/admin").authority().to_owned();
    let tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(authority))
        .domain_name(Server::Member.domain_name());
    let endpoint = Endpoint::from_shared(format!("https://{}", group.addresses[member]));
    endpoint.unwrap().tls_config(tls).unwrap().connect_lazy()
}

pub(crate) fn bearing<T>(token: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let value = format!("Bearer {token}").parse().unwrap();
    request.metadata_mut().insert("authorization", value);
    request
}

/// Starts a command in the job, or on `node`, and sends input without end.
async fn exec(
    channel: Channel,
    token: &str,
    node: &str,
) -> Result<Streaming<ExecResponse>, Status> {
    let start = exec_request::Kind::Start(ExecStart {
        job: JOB.into(),
        node: node.into(),
        ..ExecStart::default()
    });
    let input = std::iter::repeat(exec_request::Kind::Input(vec![0; PIECE]));
    let messages = tokio_stream::iter(std::iter::once(start).chain(input));
    let request = bearing(token, messages.map(|kind| ExecRequest { kind: Some(kind) }));
    let mut inside = InsideServiceClient::new(channel);
    let answer = match node {
        "" => inside.exec_job(request).await,
        _ => inside.exec_node(request).await,
    };
    answer.map(Response::into_inner)
}

/// Reads what was on its way, up to the error.
pub(crate) async fn refusal<T>(mut stream: Streaming<T>) -> Status {
    let end = async {
        loop {
            match stream.message().await {
                Ok(message) => assert!(message.is_some(), "it ended as if complete"),
                Err(status) => return status,
            }
        }
    };
    tokio::time::timeout(SOON, end)
        .await
        .expect("the stream must end")
}

async fn delete_token(group: &Group, token: CreateTokenResponse) {
    let name = token.token.unwrap().name;
    let mut access = AccessServiceClient::new(group.admin(0));
    access
        .delete_token(DeleteTokenRequest { name })
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn steps_are_for_the_user_of_the_job_and_are_audited_without_their_environment() {
    let site = Site::start().await;
    crate::access::at_newest_level(&site.group).await;
    user(&site.group, "bob", &[(Role::Contributor, W)]).await;
    // The agent of this site does not have the service.
    for (name, code, text) in [
        ("ann", Code::Unimplemented, "nodes/node-1"),
        ("bob", Code::PermissionDenied, "bob"),
    ] {
        let token = new_token(&site.group, 0, name).await.value;
        let mut steps = StepServiceClient::new(without_certificate(&site.group, 0));
        let kind = Some(step_request::Kind::Start(StepStart {
            job: JOB.into(),
            environment: vec![b"KEY=hunter2".to_vec()],
            ..StepStart::default()
        }));
        let run = steps
            .run_step(bearing(&token, tokio_stream::once(StepRequest { kind })))
            .await;
        let hold = HoldAllocationRequest {
            job: JOB.into(),
            exit_code: None,
        };
        for refused in [
            run.unwrap_err(),
            steps
                .hold_allocation(bearing(&token, hold))
                .await
                .unwrap_err(),
        ] {
            assert_eq!(refused.code(), code, "{refused}");
            assert!(refused.message().contains(text), "{refused}");
        }
    }
    let mut access = AccessServiceClient::new(site.group.admin(0));
    let records = within("the records", async {
        loop {
            let trail = access
                .list_audit_records(ListAuditRecordsRequest::default())
                .await;
            let mut records = trail.unwrap().into_inner().records;
            records.retain(|record| ["RunStep", "HoldAllocation"].contains(&&*record.action));
            if records.len() >= 3 {
                break records;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
    let mut actions: Vec<_> = records
        .iter()
        .map(|it| (&*it.user, &*it.action, &*it.resource))
        .collect();
    actions.sort_unstable();
    assert_eq!(
        actions,
        [
            ("ann", "RunStep", JOB),
            ("bob", "HoldAllocation", JOB),
            ("bob", "RunStep", JOB)
        ]
    );
    assert!(!format!("{records:?}").contains("hunter2"));
    site.group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_serves_commands_ports_and_storage() {
    let site = Site::with_schedulers(3).await;
    let follower = site.group.admin((site.group.leader().await + 1) % 3);
    for node in ["", "node-1"] {
        let mut output = exec(follower.clone(), "", node).await.unwrap();
        assert!(within("output", output.message()).await.unwrap().is_some());
    }

    let kind = Some(forward_request::Kind::Start(ForwardStart {
        job: JOB.into(),
        ..ForwardStart::default()
    }));
    let forwarded = InsideServiceClient::new(follower.clone())
        .forward_job(tokio_stream::once(ForwardRequest { kind }))
        .await;
    assert_eq!(forwarded.unwrap_err().message(), "nodes/node-1: reached");

    // The follower looks for the storage only after it has caught up.
    let request = |operation| {
        let kind = Some(storage_request::Kind::Start(StorageStart {
            workspace: W.into(),
            storage: "missing".into(),
            operation: Some(operation),
            ..StorageStart::default()
        }));
        tokio_stream::once(StorageRequest { kind })
    };
    let mut storage = StorageServiceClient::new(follower);
    let list = request(storage_start::Operation::List(StorageList::default()));
    let delete = request(storage_start::Operation::Delete(StorageDelete::default()));
    for refused in [
        storage.read_storage(list).await.unwrap_err(),
        storage.change_storage(delete).await.unwrap_err(),
    ] {
        assert!(refused.message().contains("has no storage"), "{refused}");
    }
    site.group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_command_ends_with_its_token_or_role() {
    let mut site = Site::start().await;
    let channel = without_certificate(&site.group, 0);
    let mut access = AccessServiceClient::new(site.group.admin(0));

    let token = new_token(&site.group, 0, "ann").await;
    let output = exec(channel, &token.value, "").await.unwrap();
    site.stall().await;
    delete_token(&site.group, token).await;
    site.ends().await;
    assert_eq!(refusal(output).await.code(), Code::Unauthenticated);

    let soon = std::time::SystemTime::now() + Duration::from_secs(2);
    let request = CreateTokenRequest {
        parent: "users/ann".into(),
        token: Some(Token {
            expire_time: Some(soon.into()),
            ..Token::default()
        }),
        ..CreateTokenRequest::default()
    };
    let token = access.create_token(request).await.unwrap().into_inner();
    let output = exec(without_certificate(&site.group, 0), &token.value, "")
        .await
        .unwrap();
    site.ends().await;
    assert!(refusal(output).await.message().contains("expired"));

    let token = new_token(&site.group, 0, "ann").await;
    let output = exec(without_certificate(&site.group, 0), &token.value, "")
        .await
        .unwrap();
    site.stall().await;
    let request = RevokeRoleRequest {
        name: "users/ann".into(),
        role: Role::Contributor.into(),
        workspace: W.into(),
    };
    access.revoke_role(request).await.unwrap();
    site.ends().await;
    assert_eq!(refusal(output).await.code(), Code::PermissionDenied);
    site.group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deletion_ends_the_users_command_and_certificate_and_names_running_jobs() {
    let mut site = Site::start().await;
    let authority = Authority::load(&site.group.path("authority")).unwrap();
    let identity = authority.issue(&tls::Role::Client("ann".into())).unwrap();
    let ann = site.group.channel_as(0, identity.clone());
    create_job(&ann, "queued").await;
    let _unread = exec(ann, "", "").await.unwrap();
    site.stall().await;
    let request = DeleteUserRequest {
        name: "users/ann".into(),
        ..DeleteUserRequest::default()
    };
    let mut access = AccessServiceClient::new(site.group.admin(0));
    let answer = access.delete_user(request).await.unwrap();
    assert_eq!(answer.metadata().get(RUNNING_JOB).unwrap(), JOB);
    assert_eq!(answer.metadata().get(CANCELLED_JOBS).unwrap(), "1");
    site.ends().await;
    user(&site.group, "ann", &[(Role::Contributor, W)]).await;
    let mut old = AccessServiceClient::new(site.group.channel_as(0, identity));
    assert!(old.who_am_i(WhoAmIRequest {}).await.is_err());
    site.group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_enters_the_job_of_another_user_and_an_owner_does_not() {
    let site = Site::start().await;
    for (name, role, code) in [
        ("olga", (Role::Owner, W), Code::PermissionDenied),
        ("otto", (Role::Operator, ""), Code::Aborted),
    ] {
        user(&site.group, name, &[role]).await;
        let token = new_token(&site.group, 0, name).await.value;
        let channel = without_certificate(&site.group, 0);
        let kind = Some(forward_request::Kind::Start(ForwardStart {
            job: JOB.into(),
            ..ForwardStart::default()
        }));
        let request = bearing(&token, tokio_stream::once(ForwardRequest { kind }));
        let forwarded = InsideServiceClient::new(channel.clone())
            .forward_job(request)
            .await;
        assert_eq!(forwarded.unwrap_err().code(), code);
        assert_eq!(exec(channel, &token, "").await.is_ok(), name == "otto");
    }
    site.group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_agent_that_is_meant_is_reached_and_not_after_its_revocation() {
    let mut site = Site::start().await;
    let hello = FakeAgent::hello("node-2", &site.address);
    let _other = FakeAgent::open(site.group.channel(0, "nodes/node-2"), hello)
        .await
        .unwrap();
    let refused = exec(site.group.admin(0), "", "node-2").await.unwrap_err();
    let words = "the address of node/node-2 leads to node/node-1";
    assert!(refused.message().contains(words), "{refused}");

    let _unread = exec(site.group.admin(0), "", "node-1").await.unwrap();
    let name = "node/node-1".to_owned();
    let mut certificates = CertificateServiceClient::new(site.group.admin(0));
    certificates
        .revoke_certificate(RevokeCertificateRequest { name })
        .await
        .unwrap();
    site.ends().await;
    let refused = exec(site.group.admin(0), "", "node-1").await.unwrap_err();
    assert!(refused.message().contains("revoked"), "{refused}");
    site.group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_certificate_is_refused_though_a_resumed_tls_session_shows_it() {
    let group = Group::start(1).await;
    let context = &group.daemons[0].as_ref().unwrap().context;
    let shown = |left_s: i64| tls::Certified {
        cluster_id: context.cluster_id.clone(),
        role: tls::Role::Client("ann".into()),
        serial: "1f".into(),
        issued_s: 0,
        expires_s: context.clock.now().seconds + left_s,
        authority: String::new(),
    };
    admit(context, &shown(60), None).unwrap();
    let refused = admit(context, &shown(-1), None).unwrap_err();
    assert!(refused.message().contains("has expired"), "{refused}");
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_streams_through_a_follower_and_its_http_port_end_with_their_token() {
    let group = crate::http::group(3).await;
    let follower = (group.leader().await + 1) % 3;
    furnish(&group.admin(follower), 0).await;
    create_job(&group.admin(follower), "j").await;
    user(&group, "ann", &[(Role::Reader, W)]).await;
    let token = new_token(&group, follower, "ann").await;
    let mut jobs = JobServiceClient::new(without_certificate(&group, follower));
    let request = bearing(&token.value, WatchJobRequest { name: JOB.into() });
    let watch = jobs.watch_job(request).await.unwrap().into_inner();
    let request = StreamLogsRequest {
        name: JOB.into(),
        follow: true,
        ..StreamLogsRequest::default()
    };
    let logs = jobs
        .stream_logs(bearing(&token.value, request))
        .await
        .unwrap()
        .into_inner();
    let address = group.daemons[follower].as_ref().unwrap().http_address;
    let mut page = TcpStream::connect(address.unwrap()).await.unwrap();
    let request = format!(
        "GET /ui/live HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncookie: trainyard={}\r\n\r\n",
        token.value
    );
    page.write_all(request.as_bytes()).await.unwrap();
    let mut seen = Vec::new();
    while !String::from_utf8_lossy(&seen).contains("event: begin") {
        assert!(within("the page", page.read_buf(&mut seen)).await.unwrap() > 0);
    }

    delete_token(&group, token).await;
    assert_eq!(refusal(watch).await.code(), Code::Unauthenticated);
    assert_eq!(refusal(logs).await.code(), Code::Unauthenticated);
    let ended = tokio::time::timeout(SOON, page.read_to_end(&mut seen)).await;
    ended.expect("the page is still told of changes").unwrap();
    group.stop().await;
}
