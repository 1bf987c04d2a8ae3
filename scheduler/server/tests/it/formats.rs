//! The data directory of an earlier release opens with this one: its snapshot, its log, and the
//! state that they gave.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use prost::Message;
use tokio::net::TcpListener;
use trainyard_core::State;
use trainyard_core::levels::{self, Level};
use trainyard_proto::v1::{ProvisioningState, Workspace};
use trainyard_replication::transport::GrpcTransport;
use trainyard_replication::{Handle, Member, Options, Replication};
use trainyard_runtime::tls::{Authority, Role};
use trainyard_scheduler::config::{Config, Overrides};
use trainyard_scheduler::daemon::run::Daemon;
use trainyard_scheduler::replica::changes::Changes;
use trainyard_scheduler::replica::state_machine::{Decision, Machine, SharedState};
use trainyard_store::v1::{Command, CreateWorkspace, RaiseFeatureLevel, command::Kind};

use crate::common::within;

/// Whose data the fixture is.
const GROUP: &str = "formats";

/// Starts the only member of the group on a directory, without its daemon: nothing is written but
/// what the test proposes.
fn start(data: &Path) -> (Handle<Decision>, SharedState) {
    let (machine, state) = Machine::new(Arc::new(Changes::default()));
    let member = Member {
        id: 1,
        name: "members/1".into(),
        address: "127.0.0.1:1".into(),
    };
    let mut options = Options::new(data, GROUP, 1, vec![member]);
    options.snapshot_after_log_bytes = 128 * 1024;
    options.retain_log_bytes = 16 * 1024;
    // On a busy machine a snapshot would take the place of the log that is to be read.
    options.snapshot_after_applying_ms = 3_600_000;
    let runtime = tokio::runtime::Handle::current();
    let transport = GrpcTransport::new(&options, runtime, |_: &trainyard_replication::Peer| {
        Err(String::new())
    });
    (
        Replication::start(options, machine, transport).unwrap(),
        state,
    )
}

fn files(release: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../tests/data/formats")
        .join(release)
}

/// A copy of the data directory that the earlier release left.
fn unpack(release: &str, into: &Path) -> PathBuf {
    let unpacked = std::process::Command::new("tar")
        .arg("-xzf")
        .arg(files(release).join("member.tar.gz"))
        .arg("-C")
        .arg(into)
        .status();
    assert!(unpacked.unwrap().success());
    into.join("data")
}

#[tokio::test]
async fn the_data_of_earlier_releases_gives_the_same_state() {
    for (_, release) in trainyard_builders::releases::fixtures() {
        same_state(&release).await;
    }
}

async fn same_state(release: &str) {
    let folder = tempfile::tempdir().unwrap();
    let (handle, state) = start(&unpack(release, folder.path()));
    let mut status = handle.status();
    let ready = status
        .wait_for(|status| status.ready)
        .await
        .unwrap()
        .clone();
    assert!(
        ready.snapshot_index > 0 && ready.applied > ready.snapshot_index,
        "{ready:?}"
    );
    let now = state.read().unwrap().clone();
    let expected = std::fs::read(files(release).join("member-state")).unwrap();
    let then = State::from_snapshot(&expected).unwrap();
    assert!(
        now.to_snapshot() == expected,
        "{release}: now {now:#?}\nthen {then:#?}"
    );
    handle.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_data_of_earlier_releases_rises_and_keeps_its_jobs_users_and_tokens() {
    let mut kept = [0; 3];
    for (_, release) in trainyard_builders::releases::fixtures() {
        let counts = rises(&release).await;
        kept = std::array::from_fn(|kind| kept[kind] + counts[kind]);
    }
    assert!(kept.iter().all(|count| *count > 0), "{kept:?}");
}

/// The jobs that are not being deleted, the users and the tokens.
fn contents(state: &State) -> [BTreeSet<String>; 3] {
    let jobs = state.jobs("workspaces/-/experiments/-", "", usize::MAX);
    let jobs = jobs
        .into_iter()
        .filter(|job| job.provisioning_state() != ProvisioningState::Deleting);
    let users = state.users("", usize::MAX);
    let tokens = users
        .iter()
        .flat_map(|user| state.tokens(&user.name, "", usize::MAX));
    [
        jobs.map(|job| {
            format!(
                "{} {} {:?}",
                job.name,
                job.uid,
                job.spec.map(|spec| spec.custom_toolkit_settings)
            )
        })
        .collect(),
        users.iter().map(|user| user.name.clone()).collect(),
        tokens.map(|token| token.name).collect(),
    ]
}

/// Returns how many jobs, users and tokens the data has.
async fn rises(release: &str) -> [usize; 3] {
    let folder = tempfile::tempdir().unwrap();
    let data = unpack(release, folder.path());
    let then =
        State::from_snapshot(&std::fs::read(files(release).join("member-state")).unwrap()).unwrap();
    // The first thing that a leader does to the state. Its loops then change the jobs.
    let mut risen = then.clone();
    for level in [Level::FLOOR, Level::NEWEST].map(Level::number) {
        let raise = Kind::RaiseFeatureLevel(RaiseFeatureLevel { level });
        let outcome = risen.apply(
            risen.index() + 1,
            &levels::command(raise, Default::default()),
        );
        outcome.reply.unwrap();
    }
    let risen = State::from_snapshot(&risen.to_snapshot()).unwrap();
    assert_eq!(contents(&risen), contents(&then), "{release}");

    let authority = Authority::create(GROUP).unwrap();
    let identity = authority.issue(&Role::Member(1)).unwrap();
    identity.save(&folder.path().join("tls")).unwrap();
    let text = "member_id = 1\n[[members]]\nid = 1\naddress = \"127.0.0.1:1\"\n";
    let file = folder.path().join("scheduler.toml");
    let config = Config::parse(&file, text, &Overrides::default()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let daemon = Daemon::start(config, Some(listener)).await.unwrap();
    let mut site = daemon.context.changes.level.subscribe();
    let newest = site.wait_for(|level| *level == Level::NEWEST);
    within("the new level", newest).await.unwrap();
    let level = then.feature_level().number();
    assert!(
        data.join(format!("level-{level}.backup")).exists(),
        "{release}"
    );
    assert_eq!(contents(&daemon.context.state())[1], contents(&then)[1]);
    let created = daemon
        .context
        .propose(Kind::CreateWorkspace(CreateWorkspace {
            workspace: Some(Workspace {
                name: "workspaces/new".into(),
                uid: "u".into(),
                ..Workspace::default()
            }),
            request_id: String::new(),
        }));
    within("a create", created).await.unwrap();
    daemon.stop().await;
    contents(&then).map(|all| all.len())
}

/// Makes the files for the release that this is: `member.tar.gz` and `member-state`. See the README
/// beside them.
#[tokio::test]
#[ignore = "writes files of this release; only to be run before a format changes"]
async fn write_files_of_this_release() {
    let out = PathBuf::from(std::env::var_os("TRAINYARD_FORMATS_OUT").expect("a folder"));
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().join("data");
    let (handle, state) = start(&data);
    let mut status = handle.status();
    status.wait_for(|status| status.ready).await.unwrap();
    let commands = std::fs::read(out.join("commands")).unwrap();
    let mut commands = commands.as_slice();
    while !commands.is_empty() {
        let command = Command::decode_length_delimited(&mut commands).unwrap();
        // The answer may be a refusal: the log holds those as well.
        let _ = handle.propose(command.encode_to_vec()).await.unwrap();
    }
    handle.stop().await;
    let status = status.borrow().clone();
    assert!(
        status.snapshot_index > 0 && status.applied > status.snapshot_index,
        "{status:?}"
    );
    let bytes = state.read().unwrap().to_snapshot();
    std::fs::write(out.join("member-state"), bytes).unwrap();
    let packed = std::process::Command::new("tar")
        .args(["--sparse", "--owner=0", "--group=0", "-czf"])
        .arg(out.join("member.tar.gz"))
        .arg("-C")
        .arg(folder.path())
        .arg("data")
        .status();
    assert!(packed.unwrap().success());
}
