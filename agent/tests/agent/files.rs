//! The file service over real TLS connections.

use std::fs::{self, OpenOptions};
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Endpoint;
use tonic::{Code, Status, Streaming};
use trainyard_agent::files::job::JobFilesHelper;
use trainyard_agent::files::reader::{CHUNK_MAX, Files};
use trainyard_agent::layout::AttemptKey;
use trainyard_agent::observed::{AttemptFiles, Directory, ObservedState};
use trainyard_agent::os::inotify::Watcher;
use trainyard_agent::os::user::Credentials;
use trainyard_agent::rpc::files::FileService;
use trainyard_grpc::node_file_service_client::NodeFileServiceClient;
use trainyard_grpc::node_file_service_server::NodeFileServiceServer;
use trainyard_proto::v1::{
    AttemptNodeStatus, FileChunk, ListNodeFilesRequest, ObservedAttempt, ReadNodeFileRequest,
};
use trainyard_runtime::tls::{Authority, Role, Server};

use crate::node::{PATIENCE, PROGRAM};

type Client = NodeFileServiceClient<tonic::transport::Channel>;

/// A node with one attempt, whose files the test writes in the task's place.
struct Node {
    dir: tempfile::TempDir,
    observed: ObservedState,
    authority: Authority,
    address: SocketAddr,
    serving: tokio::task::JoinHandle<()>,
}

impl Node {
    async fn start() -> Node {
        let dir = tempfile::tempdir().unwrap();
        for name in ["spool", "stdouterr", "model", "model/deep"] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        let observed = ObservedState::default();
        let directory = |id: &str, name: &str| Directory {
            id: id.to_owned(),
            path: dir.path().join(name).into(),
            seen_as: None,
            lasting: Some(dir.path().join(name).into()),
            mount: None,
        };
        let files = AttemptFiles {
            spool: dir.path().join("spool"),
            directories: vec![
                directory("stdouterr", "stdouterr"),
                directory("MODEL", "model"),
                directory("GONE", "gone"),
            ],
            credentials: Some(Credentials::own()),
            alive: true,
            ..AttemptFiles::default()
        };
        let attempt = ObservedAttempt {
            uid: "u".to_owned(),
            attempt: 1,
            status: Some(AttemptNodeStatus {
                files: vec!["stdout.txt".to_owned(), "stderr.txt".to_owned()],
                ..AttemptNodeStatus::default()
            }),
            ..ObservedAttempt::default()
        };
        observed.put(attempt, true, files);
        let authority = Authority::create("c1").unwrap();
        let identity = authority.issue(&Role::Node("n1".to_owned())).unwrap();
        let service = Files::new(
            "nodes/n1".to_owned(),
            observed.clone(),
            JobFilesHelper::new(PathBuf::from(PROGRAM), Duration::from_secs(20)),
            Watcher::start().unwrap(),
        );
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = tonic::transport::Server::builder()
            .tls_config(identity.server_tls())
            .unwrap()
            .add_service(NodeFileServiceServer::new(FileService::new(
                service,
                "c1".to_owned(),
            )))
            .serve_with_incoming(TcpListenerStream::new(listener));
        Node {
            dir,
            observed,
            authority,
            address,
            serving: tokio::spawn(async move { server.await.unwrap() }),
        }
    }

    async fn client(&self, role: Role) -> Client {
        let identity = self.authority.issue(&role).unwrap();
        let channel = Endpoint::from_shared(format!("https://{}", self.address))
            .unwrap()
            .tls_config(identity.client_tls(Server::Node))
            .unwrap()
            .connect()
            .await
            .unwrap();
        NodeFileServiceClient::new(channel)
    }

    async fn member(&self) -> Client {
        self.client(Role::Member(1)).await
    }

    fn spool(&self, name: &str) -> PathBuf {
        self.dir.path().join("spool").join(name)
    }

    fn append(&self, name: &str, text: &str) {
        OpenOptions::new()
            .append(true)
            .create(true)
            .open(self.spool(name))
            .unwrap()
            .write_all(text.as_bytes())
            .unwrap();
    }

    fn close(&self, name: &str) {
        let key = AttemptKey {
            uid: "u".to_owned(),
            attempt: 1,
        };
        self.observed.set_files(&key, |files| {
            files.closed.insert(name.to_owned());
        });
    }

    fn end(&self) {
        let key = AttemptKey {
            uid: "u".to_owned(),
            attempt: 1,
        };
        self.observed.set_files(&key, |files| files.alive = false);
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

fn ask(id: &str, directory: &str, file: &str) -> ReadNodeFileRequest {
    ReadNodeFileRequest {
        uid: "u".to_owned(),
        attempt: 1,
        output_directory_id: id.to_owned(),
        directory: directory.to_owned(),
        file: file.to_owned(),
        ..ReadNodeFileRequest::default()
    }
}

fn follow(mut request: ReadNodeFileRequest) -> ReadNodeFileRequest {
    request.follow = true;
    request
}

async fn chunk(stream: &mut Streaming<FileChunk>) -> Option<FileChunk> {
    tokio::time::timeout(PATIENCE, stream.message())
        .await
        .unwrap()
        .unwrap()
}

async fn text(stream: &mut Streaming<FileChunk>) -> Result<String, Status> {
    let mut text = Vec::new();
    while let Some(chunk) = tokio::time::timeout(PATIENCE, stream.message())
        .await
        .unwrap()?
    {
        assert!(chunk.data.len() <= CHUNK_MAX);
        text.extend_from_slice(&chunk.data);
    }
    Ok(String::from_utf8(text).unwrap())
}

async fn read(client: &mut Client, request: ReadNodeFileRequest) -> Result<String, Status> {
    text(&mut client.read_node_file(request).await?.into_inner()).await
}

#[tokio::test]
async fn a_resumed_download_ends_with_the_checksum_of_the_whole_file() {
    let node = Node::start().await;
    let content = b"old weights\0\0";
    fs::write(node.dir.path().join("model/last.pt"), content).unwrap();
    let mut client = node.member().await;
    for (offset, rest) in [(4, &content[4..]), (99, &content[..0])] {
        let request = ReadNodeFileRequest {
            offset,
            verify: true,
            ..ask("MODEL", "", "last.pt")
        };
        let mut stream = client.read_node_file(request).await.unwrap().into_inner();
        let (mut data, mut check) = (Vec::new(), None);
        while let Some(next) = chunk(&mut stream).await {
            data.extend_from_slice(&next.data);
            check = next.check;
        }
        let check = check.unwrap();
        assert_eq!((data.as_slice(), check.is_changed), (rest, rest.is_empty()));
        assert_eq!(
            check.sha256,
            ring::digest::digest(&ring::digest::SHA256, content).as_ref()
        );
    }
}

#[tokio::test]
async fn lines_arrive_as_they_are_written_and_the_stream_ends_with_the_writer() {
    let node = Node::start().await;
    let mut client = node.member().await;
    // The file is not there yet.
    let request = follow(ask("stdouterr", "", "stdout.txt"));
    let mut stream = client.read_node_file(request).await.unwrap().into_inner();
    node.append("stdout.txt", "one\n");
    assert_eq!(chunk(&mut stream).await.unwrap().data, "one\n");
    node.append("stdout.txt", "two\n");
    let second = chunk(&mut stream).await.unwrap();
    assert_eq!(
        (second.offset, second.data.as_ref()),
        (4, b"two\n".as_ref())
    );
    // Bytes written just before the end are not lost.
    node.append("stdout.txt", "three\n");
    node.close("stdout.txt");
    assert_eq!(text(&mut stream).await.unwrap(), "three\n");

    let mut resumed = ask("stdouterr", ".", "stdout.txt");
    resumed.offset = 4;
    assert_eq!(read(&mut client, resumed).await.unwrap(), "two\nthree\n");
}

#[tokio::test]
async fn a_slow_reader_delays_nothing_else() {
    let node = Node::start().await;
    let mut client = node.member().await;
    let request = follow(ask("stdouterr", "", "stdout.txt"));
    let mut stream = client.read_node_file(request).await.unwrap().into_inner();
    // Far more than all buffers hold, without a reader.
    let block = "x".repeat(1 << 20);
    for _ in 0..24 {
        node.append("stdout.txt", &block);
    }
    node.close("stdout.txt");
    // Another reader is served meanwhile.
    let mut other = ask("stdouterr", "", "stdout.txt");
    other.offset = (24 << 20) - 3;
    assert_eq!(read(&mut client, other).await.unwrap(), "xxx");
    assert_eq!(text(&mut stream).await.unwrap().len(), 24 << 20);
}

/// The shim keeps the start of a long log only on the share.
#[tokio::test]
async fn the_start_of_a_long_log_is_read_from_the_share() {
    use std::os::unix::fs::FileExt;
    const FREED: u64 = 1 << 20;
    let node = Node::start().await;
    let mut client = node.member().await;
    let spool = fs::File::create(node.spool("stdout.txt")).unwrap();
    spool.write_all_at(b"end\n", FREED).unwrap();
    let begin = "b".repeat(FREED.try_into().unwrap());
    let share = node.dir.path().join("stdouterr/stdout.txt");
    fs::write(share, format!("{begin}end\n")).unwrap();
    let mut request = ask("stdouterr", "", "stdout.txt");
    let whole = read(&mut client, request.clone()).await.unwrap();
    assert_eq!(whole, format!("{begin}end\n"));
    request.offset = FREED;
    assert_eq!(read(&mut client, request).await.unwrap(), "end\n");
}

#[tokio::test]
async fn a_reader_skips_output_that_was_left_out_and_gets_the_notice() {
    use std::os::unix::fs::FileExt;
    const GAP: u64 = 1 << 20;
    const REST: &[u8] = b"\ntrainyard: output left out: the reason\nend\0\0";
    let node = Node::start().await;
    let mut client = node.member().await;
    let spool = fs::File::create(node.spool("a.txt")).unwrap();
    spool.write_all_at(REST, GAP).unwrap();
    let share = fs::File::create(node.dir.path().join("stdouterr/b.txt")).unwrap();
    share.write_all_at(b"\0start", 0).unwrap();
    share.write_all_at(REST, GAP).unwrap();
    for (name, start) in [("a.txt", &b""[..]), ("b.txt", b"\0start")] {
        let stream = client.read_node_file(ask("stdouterr", "", name)).await;
        let mut stream = stream.unwrap().into_inner();
        let (mut bytes, mut gaps) = (Vec::new(), Vec::new());
        while let Some(chunk) = chunk(&mut stream).await {
            gaps.extend(chunk.after_gap.then_some(chunk.offset));
            bytes.extend(chunk.data);
        }
        assert_eq!((bytes, gaps), ([start, REST].concat(), vec![GAP]), "{name}");
    }
}

#[tokio::test]
async fn a_file_that_never_comes_ends_with_the_attempt() {
    let node = Node::start().await;
    let mut client = node.member().await;
    let request = follow(ask("stdouterr", "", "stderr.txt"));
    let mut stream = client.read_node_file(request).await.unwrap().into_inner();
    node.end();
    assert_eq!(text(&mut stream).await.unwrap_err().code(), Code::NotFound);
    let gone = read(&mut client, ask("stdouterr", "", "other.txt")).await;
    assert_eq!(gone.unwrap_err().code(), Code::NotFound);
}

#[tokio::test]
async fn output_directories_are_listed_read_and_followed() {
    let node = Node::start().await;
    let mut client = node.member().await;
    let model = node.dir.path().join("model");
    fs::write(model.join("a.bin"), "aaa").unwrap();
    fs::write(model.join("deep/b.bin"), "bb").unwrap();
    let list = |id: &str, directory: &str| ListNodeFilesRequest {
        uid: "u".to_owned(),
        attempt: 1,
        output_directory_id: id.to_owned(),
        directory: directory.to_owned(),
        ..Default::default()
    };
    let listed = client.list_node_files(list("MODEL", "")).await.unwrap();
    let listed: Vec<_> = listed
        .into_inner()
        .files
        .into_iter()
        .map(|file| (file.name, file.is_directory, file.size_bytes, file.node))
        .collect();
    let node_name = "nodes/n1".to_owned();
    assert_eq!(
        listed,
        [
            ("a.bin".to_owned(), false, 3, node_name.clone()),
            ("deep".to_owned(), true, 0, node_name)
        ]
    );
    let deep = read(&mut client, ask("MODEL", "deep", "b.bin")).await;
    assert_eq!(deep.unwrap(), "bb");

    let request = follow(ask("MODEL", "", "log"));
    let mut stream = client.read_node_file(request).await.unwrap().into_inner();
    fs::write(model.join("log"), "first").unwrap();
    assert_eq!(chunk(&mut stream).await.unwrap().data, "first");
    node.end();
    assert_eq!(text(&mut stream).await.unwrap(), "");

    for (id, directory, code) in [
        ("GONE", "", Code::NotFound),
        ("NONE", "", Code::NotFound),
        ("MODEL", "nothing", Code::NotFound),
        ("MODEL", "..", Code::InvalidArgument),
        ("MODEL", "/etc", Code::InvalidArgument),
    ] {
        let error = client.list_node_files(list(id, directory)).await;
        assert_eq!(error.unwrap_err().code(), code, "{id} {directory}");
    }
}

#[tokio::test]
async fn the_directory_of_logs_shows_the_spool_and_what_the_job_put_there() {
    let node = Node::start().await;
    let mut client = node.member().await;
    node.append("stdout.txt", "12345");
    let share = node.dir.path().join("stdouterr");
    fs::write(share.join("stdout.txt"), "123").unwrap();
    fs::write(share.join("own.txt"), "own").unwrap();
    let request = ListNodeFilesRequest {
        uid: "u".to_owned(),
        attempt: 1,
        output_directory_id: "stdouterr".to_owned(),
        directory: ".".to_owned(),
        ..Default::default()
    };
    let listed = client.list_node_files(request).await.unwrap().into_inner();
    let listed: Vec<_> = listed
        .files
        .iter()
        .map(|file| (file.name.as_str(), file.size_bytes))
        .collect();
    assert_eq!(listed, [("own.txt", 3), ("stdout.txt", 5)]);
    let own = read(&mut client, ask("stdouterr", "", "own.txt")).await;
    assert_eq!(own.unwrap(), "own");
}

#[tokio::test]
async fn nothing_outside_is_read() {
    let node = Node::start().await;
    let mut client = node.member().await;
    let model = node.dir.path().join("model");
    fs::write(node.dir.path().join("secret"), "s").unwrap();
    symlink("../secret", model.join("link")).unwrap();
    symlink("/etc/passwd", model.join("passwd")).unwrap();
    symlink("../secret", node.spool("link")).unwrap();
    for request in [
        ask("MODEL", "", "link"),
        ask("MODEL", "", "passwd"),
        ask("MODEL", "..", "secret"),
        ask("MODEL", "", "../secret"),
        ask("MODEL", "deep/../..", "secret"),
        ask("stdouterr", "", "link"),
        follow(ask("MODEL", "", "link")),
    ] {
        let shown = format!("{request:?}");
        assert!(read(&mut client, request).await.is_err(), "{shown}");
    }
}

#[tokio::test]
async fn members_only() {
    let node = Node::start().await;
    for role in [Role::Node("n2".to_owned()), Role::Client("x".to_owned())] {
        let mut client = node.client(role).await;
        let error = read(&mut client, ask("stdouterr", "", "stdout.txt")).await;
        assert_eq!(error.unwrap_err().code(), Code::PermissionDenied);
    }
}
