//! The REST protocol of Batch AI in front of real schedulers: what its clients stumble over.

use std::pin::Pin;
use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderMap, Request, StatusCode};
use http_body_util::BodyExt as _;
use serde_json::{Value as Json, json};
use tonic::Status;
use tower::ServiceExt as _;
use trainyard_http::{SignIn, Site};
use trainyard_proto::v1::{
    BatchAiError, ExportStatus, Observed, StorageBinding, agent_message, storage_binding,
};
use trainyard_rest::{Settings, router};
use trainyard_scheduler::config::Config;

use crate::access::{at_newest_level, new_token};
use crate::common::{FakeAgent, Group, create_job, furnish, within};

const BASE: &str = "/subscriptions/s/resourceGroups/g/providers/Microsoft.BatchAI";
const VERSION: &str = "api-version=2018-05-01";

/// Knows one token.
struct Alice(String);

impl SignIn for Alice {
    fn user<'a>(
        &'a self,
        token: &'a str,
    ) -> Pin<Box<dyn Future<Output = Result<String, Status>> + Send + 'a>> {
        Box::pin(async move {
            match token {
                _ if token == self.0 => Ok("admin".to_owned()),
                _ => Err(Status::unauthenticated("no such API token")),
            }
        })
    }
}

struct Answer {
    status: StatusCode,
    headers: HeaderMap,
    body: String,
}

impl Answer {
    fn json(&self) -> Json {
        serde_json::from_str(&self.body).unwrap_or_default()
    }

    /// The resource of a success.
    fn made(&self) -> Json {
        assert_eq!(self.status, StatusCode::OK, "{}", self.body);
        self.json()
    }

    fn refused(&self, status: u16) -> String {
        assert_eq!(self.status.as_u16(), status, "{}", self.body);
        let error = &self.json()["error"];
        assert!(error["message"].is_string(), "{}", self.body);
        error["code"].as_str().unwrap().to_owned()
    }
}

/// With the API token that it accepts.
struct Front(Router, String);

impl Front {
    async fn of(group: &Group) -> Self {
        at_newest_level(group).await;
        let token = new_token(group, 0, "admin").await.value;
        let site = Site::new(
            group.channel(0, "members/1"),
            Arc::new(Alice(token.clone())),
        );
        let share = StorageBinding {
            share: "share".to_owned(),
            target: Some(storage_binding::Target::HostPath("/srv/share".to_owned())),
            ..Default::default()
        };
        Self(
            router(
                site,
                Settings {
                    resource_group: "trainyard".to_owned(),
                    shares: vec![share],
                    sizes: [("*".to_owned(), String::new())].into(),
                    ..Settings::default()
                },
            ),
            token,
        )
    }

    /// Sends a request as it is.
    async fn send(&self, method: &str, address: &str, token: &str, body: String) -> Answer {
        let request = Request::builder()
            .method(method)
            .uri(address)
            .header("host", "front:8443")
            .header("authorization", format!("Bearer {token}"))
            .header("content-type", "application/json; charset=utf-8")
            .body(Body::from(body))
            .unwrap();
        let response = self.0.clone().oneshot(request).await.unwrap();
        let (parts, body) = response.into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        Answer {
            status: parts.status,
            headers: parts.headers,
            body: String::from_utf8(body.to_vec()).unwrap(),
        }
    }

    /// A request for something below the provider.
    async fn call(&self, method: &str, path: &str, body: Json) -> Answer {
        let query = if path.contains('?') { "&" } else { "?" };
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let address = format!("{BASE}/{path}{query}{VERSION}");
        self.send(method, &address, &self.1, body).await
    }

    async fn get(&self, path: &str) -> Answer {
        self.call("GET", path, Json::Null).await
    }

    /// A request for something of the subscription.
    async fn subscription(&self, method: &str, path: &str, body: Json) -> Json {
        let address = format!("/subscriptions/s/{path}?{VERSION}");
        self.send(method, &address, &self.1, body.to_string())
            .await
            .made()
    }

    async fn accounts(&self) -> Vec<String> {
        let path = "providers/Microsoft.Storage/storageAccounts";
        let list = self.subscription("GET", path, json!({})).await;
        let accounts = list["value"].as_array().unwrap().iter();
        accounts
            .map(|account| account["name"].as_str().unwrap().to_owned())
            .collect()
    }

    /// Workspace, experiment and a cluster without nodes, as programs make them.
    async fn furnish(&self) {
        let workspace = json!({"location": "eastus"});
        self.call("PUT", "workspaces/w", workspace).await.made();
        self.call("PUT", "workspaces/w/experiments/e", Json::Null)
            .await
            .made();
        self.call("PUT", "workspaces/w/clusters/c", cluster())
            .await
            .made();
    }
}

/// As every program sends it: with a user, a password and a key that no one here needs.
fn cluster() -> Json {
    json!({"properties": {
        "vmSize": "STANDARD_D1", "vmPriority": "dedicated", "scaleSettings": {"manual": {"targetNodeCount": 0}},
        "userAccountSettings": {"adminUserName": "demoUser", "adminUserPassword": "secret"},
        "nodeSetup": {"mountVolumes": mounts()},
    }})
}

fn mounts() -> Json {
    json!({"azureFileShares": [{
        "accountName": "a", "azureFileUrl": "https://a.file.core.windows.net/share", "credentials": {"accountKey": "secret"},
        "relativeMountPath": "afs", "fileMode": "0777", "directoryMode": "0777",
    }]})
}

fn job(command: &str) -> Json {
    json!({"properties": {
        "cluster": {"id": format!("{BASE}/workspaces/w/clusters/c")}, "nodeCount": 1, "schedulingPriority": "normal",
        "stdOutErrPathPrefix": "$AZ_BATCHAI_JOB_MOUNT_ROOT/afs", "mountVolumes": mounts(),
        "customToolkitSettings": {"commandLine": command},
    }})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn programs_of_batch_ai_run_through_from_their_own_workspace_to_its_end() {
    let group = Group::start(1).await;
    group.leader().await;
    let front = Front::of(&group).await;
    front.furnish().await;
    let shown = front.get("workspaces/w/clusters/c").await.made();
    let properties = &shown["properties"];
    assert_eq!(properties["provisioningState"], "succeeded");
    assert_eq!(properties["vmSize"], "STANDARD_D1");
    assert_eq!(
        properties["userAccountSettings"],
        json!({"adminUserName": "demoUser"})
    );
    assert!(!shown.to_string().contains("secret"));

    // The share of the site is there at once.
    let jobs = "workspaces/w/experiments/e/jobs";
    let made = front.call("PUT", &format!("{jobs}/j"), job("true")).await;
    let first = made.made();
    assert_eq!(first["properties"]["executionState"], "queued");
    let again = front.call("PUT", &format!("{jobs}/j"), job("true")).await;
    let segment = |job: &Json| job["properties"]["jobOutputDirectoryPathSegment"].clone();
    assert_eq!(segment(&again.made()), segment(&first));
    let other = front.call("PUT", &format!("{jobs}/j"), job("false")).await;
    assert_eq!(other.refused(409), "PropertyChangeNotAllowed");

    // A job that has not started has no files, which is no error.
    let files = format!("{jobs}/j/listOutputFiles?outputdirectoryid=stdouterr&directory=.");
    let files = front.call("POST", &files, Json::Null).await;
    assert_eq!(files.made(), json!({"value": []}));
    let end = format!("{jobs}/j/terminate");
    front.call("POST", &end, Json::Null).await.made();
    let ended = front.get(&format!("{jobs}/j")).await.made();
    let info = &ended["properties"]["executionInfo"];
    assert_eq!(
        (&info["exitCode"], &info["errors"][0]["code"]),
        (&json!(143), &json!("JobTerminated"))
    );
    assert!(info["startTime"].is_string() && info["endTime"].is_string());

    // Deleted and made again with the same content: a new job.
    let gone = front.call("DELETE", &format!("{jobs}/j"), Json::Null).await;
    assert_eq!(gone.status, StatusCode::OK, "{}", gone.body);
    let gone = front.call("DELETE", &format!("{jobs}/j"), Json::Null).await;
    assert_eq!(gone.status, StatusCode::NO_CONTENT);
    for _ in 0..2 {
        let made = front.call("PUT", &format!("{jobs}/j"), job("true")).await;
        assert_ne!(segment(&made.made()), segment(&first));
    }

    // A resource group goes with its workspaces, once they are empty.
    let delete_group = async || {
        let address = "/subscriptions/s/resourcegroups/g?api-version=2018-05-01";
        front.send("DELETE", address, &front.1, String::new()).await
    };
    assert_eq!(
        delete_group().await.refused(409),
        "PropertyChangeNotAllowed"
    );
    let gone = front.call("DELETE", "workspaces/w", Json::Null).await;
    assert_eq!(gone.status, StatusCode::OK, "{}", gone.body);
    assert_eq!(
        front.get("workspaces/w").await.refused(404),
        "WorkspaceNotFound"
    );
    let path = "workspaces/empty/experiments/e";
    front
        .call("PUT", "workspaces/empty", json!({}))
        .await
        .made();
    front.call("PUT", path, Json::Null).await.made();
    let gone = delete_group().await;
    assert_eq!(gone.status, StatusCode::OK, "{}", gone.body);
    front.get("workspaces/empty").await.refused(404);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_have_pages_and_each_group_its_own_workspaces() {
    let group = Group::start(1).await;
    group.leader().await;
    let front = Front::of(&group).await;
    // Made by the command: of the group of the configuration.
    furnish(&group.admin(0), 0).await;
    create_job(&group.admin(0), "j").await;
    for name in ["a", "b"] {
        let path = format!("workspaces/{name}");
        front.call("PUT", &path, json!({})).await.made();
    }
    let mut names = Vec::new();
    let mut next = format!("{BASE}/workspaces?{VERSION}&maxresults=1");
    loop {
        let page = front
            .send("GET", &next, &front.1, String::new())
            .await
            .made();
        let found = page["value"].as_array().unwrap();
        assert!(found.len() <= 1, "{page}");
        names.extend(found.iter().map(|workspace| workspace["name"].clone()));
        // Absent on the last page.
        let Some(link) = page.get("nextLink") else {
            break;
        };
        let link = link.as_str().unwrap();
        next = link.strip_prefix("http://front:8443").unwrap().to_owned();
        assert!(
            !next.contains(['{', '}']) && next.contains(VERSION),
            "{next}"
        );
    }
    assert_eq!(names, ["a", "b"]);
    assert_eq!(
        front.get("workspaces/w").await.refused(404),
        "WorkspaceNotFound"
    );
    let there = format!(
        "/subscriptions/s/resourcegroups/Trainyard/providers/microsoft.batchai/workspaces/w?{VERSION}"
    );
    let there = front.send("GET", &there, &front.1, String::new()).await;
    assert_eq!(there.made()["location"], "local");
    let taken = front.call("PUT", "workspaces/w", json!({})).await;
    assert_eq!(taken.refused(409), "PropertyChangeNotAllowed");
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_requests_get_a_reason_and_no_5xx() {
    let group = Group::start(1).await;
    group.leader().await;
    let front = Front::of(&group).await;
    front.furnish().await;
    let address = format!("{BASE}/workspaces?{VERSION}");
    let unknown = front.send("GET", &address, "ty_2", String::new()).await;
    assert_eq!(unknown.refused(401), "AuthenticationFailed");
    assert_eq!(unknown.headers["www-authenticate"], "Bearer");
    let large = " ".repeat(10 << 20);
    let address = format!("{BASE}/workspaces/w/experiments/e/jobs/j?{VERSION}");
    let large = front.send("PUT", &address, &front.1, large).await;
    assert_eq!(large.refused(413), "RequestEntityTooLarge");
    let jobs = "workspaces/w/experiments/e/jobs";
    let mut elsewhere = job("true");
    elsewhere["properties"]["cluster"]["id"] = format!("{BASE}/workspaces/w/clusters/none").into();
    let mut two = job("true");
    two["properties"]["customMpiSettings"] = json!({"commandLine": "true"});
    for (method, path, body, status) in [
        ("PUT", format!("{jobs}/j"), elsewhere, 400),
        ("PUT", format!("{jobs}/j"), two, 400),
        ("PUT", format!("{jobs}/j"), json!({"properties": {}}), 400),
        ("PUT", "workspaces/b%C3%BCcher".to_owned(), json!({}), 400),
        (
            "PUT",
            "workspaces/none/experiments/e".to_owned(),
            Json::Null,
            404,
        ),
        (
            "GET",
            "workspaces/none/experiments".to_owned(),
            Json::Null,
            404,
        ),
        (
            "GET",
            "workspaces/w/experiments/none/jobs".to_owned(),
            Json::Null,
            404,
        ),
        ("GET", format!("{jobs}/none"), Json::Null, 404),
        ("GET", "clusters/c".to_owned(), Json::Null, 400),
        ("GET", "workspaces?maxresults=0".to_owned(), Json::Null, 400),
        ("POST", "workspaces/w".to_owned(), Json::Null, 405),
    ] {
        let answer = front.call(method, &path, body).await;
        answer.refused(status);
        assert!(answer.body.is_ascii(), "{}", answer.body);
    }
    let older = format!("{BASE}/workspaces?api-version=2018-03-01");
    let older = front.send("GET", &older, &front.1, String::new()).await;
    assert_eq!(older.refused(400), "InvalidApiVersionParameter");
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_takes_time_says_how_long_to_wait() {
    // The stand-in for an agent sends no heartbeats.
    let patient = |config: &mut Config| {
        config.lease.lease_ms = 60_000;
        config.lease.heartbeat_ms = 20_000;
    };
    let group = Group::start_with(1, patient).await;
    group.leader().await;
    let front = Front::of(&group).await;
    front.furnish().await;
    let hello = FakeAgent::hello("node-1", "127.0.0.1:1");
    let mut agent = FakeAgent::open(group.channel(0, "nodes/node-1"), hello)
        .await
        .unwrap();
    let bare = json!({"properties": {"scaleSettings": {"manual": {"targetNodeCount": 0}}}});
    let path = "workspaces/w/clusters/bare";
    front.call("PUT", path, bare).await.made();
    let scale = json!({"properties": {"scaleSettings": {"manual": {"targetNodeCount": 1}}}});
    front.call("PATCH", path, scale).await.made();
    let mut sleep = job("sleep 600");
    sleep["properties"]["cluster"]["id"] = format!("{BASE}/{path}").into();
    let path = "workspaces/w/experiments/e/jobs/j";
    front.call("PUT", path, sleep).await.made();
    let desired = agent
        .desired(|desired| !desired.assignments.is_empty())
        .await;

    // The agent does not say that the job has ended.
    let end = format!("{path}/terminate");
    let accepted = front.call("POST", &end, Json::Null).await;
    assert_eq!(accepted.status, StatusCode::ACCEPTED);
    let link = |answer: &Answer, header: &str| {
        assert_eq!(answer.headers["retry-after"], "1");
        let link = answer.headers[header].to_str().unwrap().to_owned();
        link.strip_prefix("http://front:8443").unwrap().to_owned()
    };
    let operation = link(&accepted, "azure-asyncoperation");
    let location = link(&accepted, "location");
    let goes = front.send("GET", &operation, &front.1, String::new()).await;
    assert_eq!(goes.made()["status"], "InProgress");
    assert_eq!(goes.headers["retry-after"], "1");
    let goes = front.send("GET", &location, &front.1, String::new()).await;
    assert_eq!(goes.status, StatusCode::ACCEPTED);
    agent
        .drive(&group.admin(0), &desired.assignments[0], 143)
        .await;
    let done = front.send("GET", &operation, &front.1, String::new()).await;
    let done = done.made();
    assert_eq!(done["status"], "Succeeded");
    let id = format!("{BASE}/{path}");
    assert_eq!(done["properties"]["resourceId"], json!(id));
    let done = front.send("GET", &location, &front.1, String::new()).await;
    assert_eq!(done.status, StatusCode::OK);
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn storage_accounts_stay_listed_after_their_job_is_deleted() {
    let group = Group::start(1).await;
    group.leader().await;
    let front = Front::of(&group).await;
    front.furnish().await;
    // A new front has an empty cache, like another scheduler.
    assert_eq!(Front::of(&group).await.accounts().await, ["a"]);
    let mut body = job("true");
    body["properties"]["mountVolumes"] = json!({
        "azureFileShares": [{"azureFileUrl": "https://files.file.core.windows.net/share", "relativeMountPath": "afs"}],
        "azureBlobFileSystems": [
            {"accountName": "blobs", "containerName": "share", "relativeMountPath": "named"},
            {"containerName": "share", "relativeMountPath": "unnamed"},
        ],
    });
    let path = "workspaces/w/experiments/e/jobs/j";
    let shown = front.call("PUT", path, body).await.made();
    let volumes = &shown["properties"]["mountVolumes"];
    assert_eq!(volumes["azureFileShares"][0]["accountName"], "files");
    assert_eq!(
        volumes["azureBlobFileSystems"][1]["accountName"],
        "trainyard"
    );
    let all = ["a", "blobs", "files", "trainyard"];
    assert_eq!(Front::of(&group).await.accounts().await, all);

    front.call("DELETE", path, Json::Null).await.made();
    let tags = json!({"tags": {"team": "blue"}});
    let patched = front.call("PATCH", "workspaces/w", tags.clone()).await;
    assert_eq!(patched.made()["tags"], tags["tags"]);
    assert_eq!(Front::of(&group).await.accounts().await, all);
    front.call("PUT", path, shown).await.made();

    // Without the workspace's tag, only a scheduler that has shown the job knows its accounts.
    let reader = Front::of(&group).await;
    reader.get("workspaces/w/experiments/e/jobs").await.made();
    front
        .call("DELETE", "workspaces/w", Json::Null)
        .await
        .made();
    assert_eq!(reader.accounts().await, all[1..]);
    assert_eq!(front.accounts().await, all[1..]);
    assert!(Front::of(&group).await.accounts().await.is_empty());
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resource_group_keeps_its_location() {
    let group = Group::start(1).await;
    group.leader().await;
    let front = Front::of(&group).await;
    let at = |location: &str| json!({ "location": location });
    let location = async |front: &Front, method: &str| {
        front
            .subscription(method, "resourcegroups/g", json!({}))
            .await["location"]
            .clone()
    };
    front
        .subscription("PUT", "resourceGroups/G", at("eastus"))
        .await;
    assert_eq!(location(&front, "GET").await, "eastus");
    assert_eq!(location(&front, "PATCH").await, "eastus");
    let list = front.subscription("GET", "resourcegroups", json!({})).await;
    assert_eq!(list["value"][0]["location"], "eastus");

    // Another scheduler takes it from the workspaces. What it answered before that does not
    // conflict later.
    let other = Front::of(&group).await;
    assert_eq!(location(&other, "GET").await, "local");
    other.call("PUT", "workspaces/a", at("local")).await.made();
    other.call("PUT", "workspaces/a", at("eastus")).await.made();
    for same in ["eastus", "East US", "local"] {
        front.call("PUT", "workspaces/w", at(same)).await.made();
    }
    front
        .call("PUT", "workspaces/w", at("westus"))
        .await
        .refused(409);
    assert_eq!(location(&other, "GET").await, "eastus");

    // Unlike the names of groups, those of resources are case-sensitive.
    front.get("workspaces/W").await.refused(404);
    front
        .subscription("DELETE", "resourcegroups/g", json!({}))
        .await;
    assert_eq!(location(&front, "GET").await, "local");
    group.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_file_server_reports_the_cause() {
    // The stand-in for an agent sends no heartbeats.
    let patient = |config: &mut Config| {
        config.lease.lease_ms = 60_000;
        config.lease.heartbeat_ms = 20_000;
    };
    let group = Group::start_with(1, patient).await;
    group.leader().await;
    let front = Front::of(&group).await;
    front.furnish().await;
    let mut hello = FakeAgent::hello("node-1", "127.0.0.1:1");
    hello.inventory.as_mut().unwrap().can_export = true;
    let mut agent = FakeAgent::open(group.channel(0, "nodes/node-1"), hello)
        .await
        .unwrap();
    let path = "workspaces/w/fileServers/nfs";
    let body = json!({"properties": {"vmSize": "STANDARD_D1", "dataDisks": {"diskSizeInGB": 1, "diskCount": 1}}});
    let accepted = front.call("PUT", path, body).await;
    assert_eq!(accepted.status, StatusCode::ACCEPTED, "{}", accepted.body);
    let desired = agent.desired(|desired| !desired.exports.is_empty()).await;
    let cause = "No IP address found for 127.0.0.1";
    let observed = Observed {
        sequence: 1,
        exports: vec![ExportStatus {
            file_server: path.to_owned(),
            uid: desired.exports[0].uid.clone(),
            errors: vec![BatchAiError {
                code: "ExportFailed".to_owned(),
                message: cause.to_owned(),
                ..BatchAiError::default()
            }],
            ..ExportStatus::default()
        }],
        ..Observed::default()
    };
    agent.send(agent_message::Kind::Observed(observed)).await;
    let poll = async |header: &str| {
        let link = accepted.headers[header].to_str().unwrap();
        let link = link.strip_prefix("http://front:8443").unwrap();
        front.send("GET", link, &front.1, String::new()).await
    };
    within("the failure", async {
        while poll("location").await.status == StatusCode::ACCEPTED {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    })
    .await;
    for header in ["location", "azure-asyncoperation"] {
        let answer = poll(header).await.json();
        let message = answer["error"]["message"].as_str().unwrap();
        assert!(message.ends_with(cause), "{message}");
    }
    let shown = front.get(path).await.made();
    assert_eq!(shown["properties"]["errors"][0]["message"], cause);
    group.stop().await;
}
