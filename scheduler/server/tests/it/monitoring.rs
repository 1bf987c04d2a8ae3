//! `deploy/monitoring` by Debian's real Prometheus: it scrapes a scheduler by TLS, knows every
//! metric that alerts and dashboard name, and tells of a lost node.

use std::collections::BTreeSet;
use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::{Child, Command};
use trainyard_core::levels::Level;
use trainyard_grpc::node_service_client::NodeServiceClient;
use trainyard_proto::v1::{
    NodeCondition, NodeConditionSeverity, NodeReservation, ReserveNodeRequest,
};
use trainyard_runtime::daemon::web::Settings;
use trainyard_scheduler::config::HttpConfig;

use crate::common::{FakeAgent, Group, create_job, furnish, within};
use crate::http::get;

fn shipped(file: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    root.join("deploy/monitoring").join(file)
}

/// Starts it with the shipped configuration, whose hosts and files are those of the test.
fn start(folder: &Path, scheduler: SocketAddr, ca: &Path) -> (Child, SocketAddr) {
    let config = fs::read_to_string(shipped("prometheus.yml")).unwrap();
    let (schedulers, _agents) = config.split_once("  # Agents,").unwrap();
    let token = folder.join("token");
    fs::write(&token, "0123456789abcdef").unwrap();
    let config = schedulers
        .replace("15s", "1s\n  evaluation_interval: 1s")
        .replace("alerts.yml", shipped("alerts.yml").to_str().unwrap())
        .replace("/etc/prometheus/trainyard/ca.pem", ca.to_str().unwrap())
        .replace("/etc/prometheus/trainyard/token", token.to_str().unwrap())
        .replace("'s1:7480', 's2:7480', 's3:7480'", &format!("'{scheduler}'"));
    let file = folder.join("prometheus.yml");
    fs::write(&file, config).unwrap();
    let free = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = free.local_addr().unwrap();
    drop(free);
    let started = Command::new("prometheus")
        .arg(format!("--config.file={}", file.display()))
        .arg(format!(
            "--storage.tsdb.path={}",
            folder.join("data").display()
        ))
        .arg(format!("--web.listen-address={address}"))
        .arg("--log.level=warn")
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .spawn();
    (
        started.expect("tests/setup/packages installs prometheus"),
        address,
    )
}

/// All metrics that a file names.
fn named(file: &str) -> BTreeSet<String> {
    let text = fs::read_to_string(shipped(file)).unwrap();
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let ours = |word: &&str| {
        let families = ["trainyard_", "grpc_server_", "process_"];
        families.iter().any(|family| word.starts_with(family))
    };
    words.filter(ours).map(str::to_owned).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs prometheus"]
async fn prometheus_knows_every_metric_that_we_name_and_tells_of_a_lost_node() {
    let group = Group::start_with(3, |config| {
        config.http = Some(HttpConfig {
            listen: "127.0.0.1:0".to_owned(),
            settings: Settings {
                tls: Some(true),
                ..Settings::default()
            },
            ..Default::default()
        });
    })
    .await;
    let leader = group.leader().await;
    let daemon = group.daemons[leader].as_ref().unwrap();
    let mut level = daemon.context.changes.level.subscribe();
    let risen = level.wait_for(|level| *level == Level::NEWEST);
    drop(within("the newest level", risen).await.unwrap());
    let admin = group.admin(leader);
    furnish(&admin, 1).await;
    let mut hello = FakeAgent::hello("node-1", "127.0.0.1:1");
    let condition = NodeCondition {
        name: "ClockOff".to_owned(),
        severity: NodeConditionSeverity::Warning.into(),
        ..NodeCondition::default()
    };
    hello.observed.get_or_insert_default().conditions = vec![condition];
    let agent = FakeAgent::open(group.channel(leader, "nodes/node-1"), hello);
    drop(agent.await.unwrap());
    create_job(&admin, "waits").await;
    let scheduler = daemon.http_address.unwrap();
    let folder = tempfile::tempdir().unwrap();
    let ca = group.path("authority/ca.pem");
    let (_prometheus, address) = start(folder.path(), scheduler, &ca);
    let until = async |path: &str, words: &[String]| {
        let mut answer = String::new();
        for _ in 0..60 {
            tokio::time::sleep(Duration::from_millis(500)).await;
            if tokio::net::TcpStream::connect(address).await.is_ok() {
                answer = get(address, path, "").await;
            }
            if words.iter().all(|word| answer.contains(word.as_str())) {
                return;
            }
        }
        let missing: Vec<_> = words
            .iter()
            .filter(|w| !answer.contains(w.as_str()))
            .collect();
        panic!("{path} lacks {missing:?}:\n{answer}");
    };
    let lost = [
        "TrainyardNodeLost",
        "\"state\":\"firing\"",
        "\"node\":\"node-1\"",
    ];
    until("/api/v1/alerts", &lost.map(str::to_owned)).await;
    let metrics: BTreeSet<String> = named("alerts.yml")
        .into_iter()
        .chain(named("grafana.json"))
        .collect();
    assert!(metrics.len() > 20, "{metrics:?}");
    let quoted: Vec<String> = metrics.iter().map(|name| format!("\"{name}\"")).collect();
    until("/api/v1/label/__name__/values", &quoted).await;

    let drain = ReserveNodeRequest {
        name: "nodes/node-1".to_owned(),
        reservation: Some(NodeReservation::default()),
        deadline_after: None,
        clear_deadline: false,
    };
    let mut nodes = NodeServiceClient::new(admin.clone());
    nodes.reserve_node(drain).await.unwrap();
    let only_notices = "trainyard_node_conditions{node=%22node-1%22,severity=%22notice%22}%20unless%20on()%20trainyard_node_problem";
    let query = format!("/api/v1/query?query={only_notices}");
    until(&query, &["ClockOff".to_owned()]).await;
}

#[tokio::test]
#[ignore = "needs prometheus"]
async fn rules_and_metrics_pass_promtool() {
    let check = async |arguments: &[&str], input: Option<&Path>| {
        let input = input.map_or_else(Stdio::null, |path| fs::File::open(path).unwrap().into());
        let checked = Command::new("promtool")
            .args(arguments)
            .stdin(input)
            .output();
        let checked = within("promtool", checked)
            .await
            .expect("tests/setup/packages installs prometheus");
        let said = String::from_utf8_lossy(&checked.stderr).into_owned();
        assert!(
            checked.status.success() && said.trim().is_empty(),
            "{arguments:?}: {said}"
        );
    };
    check(
        &["check", "rules", shipped("alerts.yml").to_str().unwrap()],
        None,
    )
    .await;
    let tests = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/alerts.test.yml");
    check(&["test", "rules", tests], None).await;
    let config = shipped("prometheus.yml");
    check(
        &["check", "config", "--syntax-only", config.to_str().unwrap()],
        None,
    )
    .await;
    let group = crate::http::group(1).await;
    furnish(&group.admin(0), 1).await;
    let address = group.daemons[0].as_ref().unwrap().http_address.unwrap();
    let page = get(address, "/metrics", "").await;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("metrics");
    fs::write(&file, page.split_once("\r\n\r\n").unwrap().1).unwrap();
    check(&["check", "metrics"], Some(&file)).await;
    let manual = fs::read_to_string(shipped("../../docs/reference/generated/metrics.md")).unwrap();
    let metrics = page.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    for metric in metrics.filter_map(|line| line.split(' ').next()) {
        assert!(
            manual.contains(&format!("`{metric}`")),
            "docs/reference/generated/metrics.md lacks {metric}"
        );
    }
    // Each alert leads to a part of the page that there is.
    let pages = shipped("../../docs/admin/troubleshooting.md");
    let pages = fs::read_to_string(pages)
        .unwrap()
        .to_lowercase()
        .replace([',', '`'], "")
        .replace(' ', "-");
    let rules = fs::read_to_string(shipped("alerts.yml")).unwrap();
    let links: Vec<&str> = rules
        .lines()
        .filter_map(|line| line.split_once("troubleshooting.md#"))
        .map(|(_, link)| link)
        .collect();
    assert_eq!(links.len(), rules.matches("- alert:").count());
    for link in links {
        assert!(
            pages.lines().any(|line| line == format!("##-{link}")),
            "{link}"
        );
    }
}
