//! Tests of the pages over HTTP, with fake schedulers. Tests that need a browser are in
//! `tests/e2e`.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "a test stops at the first surprise"
)]
#![allow(missing_docs, unreachable_pub)]

#[path = "../sample_site/cluster.rs"]
mod cluster;
#[path = "../sample_site/grpc.rs"]
mod grpc;
#[path = "../sample_site/job_files.rs"]
mod job_files;
mod job_page;
#[path = "../sample_site/people.rs"]
mod people;
#[path = "../sample_site/places.rs"]
mod places;
#[path = "../sample_site/sample.rs"]
mod sample;
#[path = "../sample_site/search.rs"]
mod search;
mod site;
#[path = "../sample_site/summaries.rs"]
mod summaries;

mod job_list;

use std::sync::Mutex;

use axum::body::Body;
use http::header::{CONTENT_SECURITY_POLICY, COOKIE, HOST, LOCATION, ORIGIN, SET_COOKIE};
use http::{HeaderMap, Request, StatusCode};
use http_body_util::BodyExt as _;
use prost::Message as _;
use tokio::sync::mpsc;
use tower::ServiceExt as _;
use trainyard_proto::v1::{ChangeJobsRequest, CreateJobRequest, ReserveNodeRequest};

use cluster::EVIL;
use sample::{Change, Sample};

struct Pages {
    router: axum::Router,
    changes: Mutex<mpsc::UnboundedReceiver<Change>>,
}

struct Answer {
    status: StatusCode,
    headers: HeaderMap,
    text: String,
}

impl Pages {
    async fn open() -> Self {
        let (sample, changes) = Sample::new();
        Self {
            router: trainyard_dashboard::router(people::site(sample).await),
            changes: Mutex::new(changes),
        }
    }

    async fn send(&self, request: Request<Body>) -> Answer {
        let (parts, body) = self
            .router
            .clone()
            .oneshot(request)
            .await
            .unwrap()
            .into_parts();
        let bytes = body.collect().await.unwrap().to_bytes();
        Answer {
            status: parts.status,
            headers: parts.headers,
            text: String::from_utf8(bytes.to_vec()).unwrap(),
        }
    }

    async fn get(&self, token: &str, address: &str) -> Answer {
        let request = Request::get(address).header(COOKIE, format!("trainyard={token}"));
        self.send(request.body(Body::empty()).unwrap()).await
    }

    async fn post(&self, token: &str, address: &str, form: &str) -> Answer {
        let request = Request::post(address)
            .header(COOKIE, format!("trainyard={token}"))
            .header(HOST, "yard:1")
            .header(ORIGIN, "https://yard:1")
            .header("content-type", "application/x-www-form-urlencoded");
        self.send(request.body(Body::from(form.to_owned())).unwrap())
            .await
    }

    /// The CSRF field that this user's forms must send.
    async fn secret(&self, token: &str) -> String {
        let page = self.get(token, "/ui/submit").await.text;
        let (_, rest) = page.split_once("name=\"secret\" value=\"").unwrap();
        format!("secret={}", rest.split_once('"').unwrap().0)
    }

    /// The requests that have created a job, without those that only checked one.
    fn created(&self) -> Vec<CreateJobRequest> {
        let all = self.changed().into_iter();
        all.map(|(_, _, request)| CreateJobRequest::decode(&*request).unwrap())
            .filter(|request| !request.validate_only)
            .collect()
    }

    fn changed(&self) -> Vec<Change> {
        let mut changes = self.changes.lock().unwrap();
        std::iter::from_fn(|| changes.try_recv().ok()).collect()
    }
}

const PAGES: &[&str] = &[
    "/ui",
    "/ui/jobs",
    "/ui/jobs?state=running&user=alice",
    "/ui/jobs?array=sweep-1",
    "/ui/jobs/vision/resnet/train-00001",
    "/ui/jobs/vision/resnet/train-00042",
    "/ui/jobs/vision/resnet/train-00900",
    "/ui/compare/vision/sweeps?array=sweep-1",
    "/ui/compare/vision/resnet",
    "/ui/nodes",
    "/ui/nodes/gpu0017",
    "/ui/clusters",
    "/ui/clusters/vision/h100",
    "/ui/storage",
    "/ui/usage",
    "/ui/events",
    "/ui/members",
    "/ui/health",
    "/ui/gpus",
    "/ui/nodes?view=table",
    "/ui/workspaces",
    "/ui/workspaces/vision",
    "/ui/change?do=delete&job:vision/resnet/train-00042=1",
];

#[tokio::test]
async fn every_page_shows_text_as_text_and_runs_no_foreign_script() {
    let pages = Pages::open().await;
    for address in PAGES {
        let page = pages.get("ty_alice", address).await;
        assert_eq!(page.status, StatusCode::OK, "{address}: {}", page.text);
        assert!(
            page.text.contains("<h1>") && page.text.contains("alice"),
            "{address}"
        );
        assert!(
            !page.text.contains("<script>") && !page.text.contains(" style="),
            "{address}"
        );
        let policy = page.headers[CONTENT_SECURITY_POLICY].to_str().unwrap();
        assert!(
            policy.starts_with("default-src 'none'; script-src 'self';"),
            "{policy}"
        );
        assert!(!policy.contains("unsafe"), "{policy}");
    }
    let usage = pages.get("ty_alice", "/ui/usage").await.text;
    assert!(usage.contains("&lt;script&gt;") && !usage.contains(EVIL));
}

#[tokio::test]
async fn an_array_is_one_row_and_the_list_continues_behind_it() {
    let pages = Pages::open().await;
    let first = pages.get("ty_alice", "/ui/jobs").await.text;
    assert_eq!(first.matches(">lr-*</a>").count(), 1, "{first}");
    assert!(first.contains("1,000 jobs") && first.contains("692 queued, 8 running, 9 failed"));
    assert_eq!(first.matches("<tr").count(), 51);
    let (_, next) = first.split_once("rel=\"next\" href=\"").unwrap();
    let next = next.split_once('"').unwrap().0.replace("&amp;", "&");
    let second = pages.get("ty_alice", &next).await.text;
    let names = |page: &str| -> Vec<String> {
        page.split("/ui/jobs/vision/resnet/")
            .skip(1)
            .map(|rest| rest.split('"').next().unwrap().to_owned())
            .collect()
    };
    let all = [names(&first), names(&second)].concat();
    let expected: Vec<String> = (0..100)
        .filter(|n| *n != 3)
        .map(|n| format!("train-{n:05}"))
        .collect();
    assert_eq!(all, expected[..all.len()]);
    assert!(all.len() > 95, "{}", all.len());
}

#[tokio::test]
async fn printed_metrics_become_curves_and_the_best_jobs_come_first() {
    let pages = Pages::open().await;
    let one = pages
        .get("ty_alice", "/ui/jobs/vision/sweeps/lr-5/curves")
        .await;
    assert_eq!(
        one.text.matches("class=\"line\"").count(),
        2,
        "{}",
        one.text
    );
    assert!(
        one.text.contains(">epoch</span>") && one.text.contains("span&quot;:[1.0,40.0]"),
        "{}",
        one.text
    );
    let address = "/ui/compare/vision/sweeps";
    let page = pages
        .get("ty_alice", &format!("{address}?array=sweep-1"))
        .await;
    let rows: Vec<&str> = page.text.split("value=\"vision/sweeps/").skip(1).collect();
    assert!(
        rows.len() == 50 && rows[0].contains(">0.1</strong>"),
        "{}",
        page.text
    );
    assert!(
        page.text.contains("308 of 1,000 jobs printed"),
        "{}",
        page.text
    );
    let most = pages
        .get("ty_alice", &format!("{address}?metric=loss&best=highest"))
        .await;
    assert!(most.text.contains(">4.3</strong>"), "{}", most.text);
    let curves = format!("{address}/curves?metric=loss&job=lr-1&job=lr-2&job=gone&job=lr-3");
    let curves = pages.get("ty_alice", &curves).await.text;
    let (loss, usage) = curves.split_once("<h2>GPU utilisation").unwrap();
    assert_eq!(loss.matches("class=\"line\"").count(), 3, "{loss}");
    assert!(usage.contains("<title>lr-1</title>"), "{usage}");
}

#[tokio::test]
async fn every_page_needs_a_token() {
    let pages = Pages::open().await;
    for address in PAGES {
        let page = pages.get("", address).await;
        assert_eq!(page.status, StatusCode::SEE_OTHER, "{address}");
        assert!(
            page.headers[LOCATION]
                .to_str()
                .unwrap()
                .starts_with("/ui/sign-in"),
            "{address}"
        );
    }
    let revoked = pages.get("ty_revoked", "/ui/jobs?user=a").await;
    assert_eq!(
        revoked.headers[LOCATION],
        "/ui/sign-in?next=%2Fui%2Fjobs%3Fuser%3Da&why=token"
    );
    let wrong = pages.post("", "/ui/sign-in", "token=ty_revoked").await;
    assert_eq!(wrong.status, StatusCode::UNAUTHORIZED);
    assert!(
        wrong.text.contains("This token is not valid") && !wrong.headers.contains_key(SET_COOKIE)
    );
    let right = pages
        .post("", "/ui/sign-in", "token=+ty_alice+&next=%2Fui%2Fjobs")
        .await;
    assert_eq!(
        (right.status, &right.headers[LOCATION]),
        (StatusCode::SEE_OTHER, &"/ui/jobs".parse().unwrap())
    );
    assert!(
        right.headers[SET_COOKIE]
            .to_str()
            .unwrap()
            .contains("trainyard=session-ty_alice; Path=/ui; HttpOnly; SameSite=Strict; Secure")
    );
}

#[tokio::test]
async fn a_link_signs_in_on_its_own_port_unless_a_page_sent_the_browser() {
    let pages = Pages::open().await;
    let get = |address: &str, host: &str, header: (&str, &str)| {
        let request = Request::get(address)
            .header(HOST, host)
            .header(header.0, header.1);
        pages.send(request.body(Body::empty()).unwrap())
    };
    for (token, host, from, status) in [
        (
            "ty_revoked",
            "127.0.0.1:1",
            "none",
            StatusCode::UNAUTHORIZED,
        ),
        ("", "127.0.0.1:1", "none", StatusCode::UNAUTHORIZED),
        (
            "ty_alice",
            "127.0.0.1:1",
            "cross-site",
            StatusCode::FORBIDDEN,
        ),
        (
            "ty_alice",
            "127.0.0.1:1",
            "same-site",
            StatusCode::FORBIDDEN,
        ),
    ] {
        let answer = get(
            &format!("/ui/link?token={token}"),
            host,
            ("sec-fetch-site", from),
        )
        .await;
        assert_eq!(answer.status, status, "{token} {from}");
        assert!(!answer.headers.contains_key(SET_COOKIE) && !answer.text.contains("ty_alice"));
    }
    for (host, is_secure) in [("127.0.0.1:1", false), ("yard:1", true)] {
        let answer = get("/ui/link?token=ty_alice", host, ("sec-fetch-site", "none")).await;
        assert_eq!(answer.headers[LOCATION], "/ui");
        let cookie = answer.headers[SET_COOKIE].to_str().unwrap();
        assert!(cookie.starts_with("trainyard-1=session-ty_alice; Path=/ui; HttpOnly"));
        assert_eq!(cookie.contains("Secure"), is_secure);
    }
    let cookies = ("cookie", "trainyard=ty_revoked; trainyard-1=ty_alice");
    assert_eq!(get("/ui", "yard:1", cookies).await.status, StatusCode::OK);
    assert_eq!(
        get("/ui", "yard:2", cookies).await.status,
        StatusCode::SEE_OTHER
    );
    let secret = pages.secret("ty_alice").await;
    let out = pages
        .post("; trainyard-1=ty_alice", "/ui/sign-out", &secret)
        .await;
    let mut removed = out.headers.get_all(SET_COOKIE).iter();
    assert!(removed.any(|cookie| cookie == "trainyard-1=; Path=/ui; Max-Age=0"));
}

#[tokio::test]
async fn the_cookie_of_another_application_locks_no_one_out() {
    let cookies = b"theme=gr\xfcn; name=J\xc3\xbcrgen; trainyard=ty_alice".as_slice();
    let request = Request::get("/ui").header(COOKIE, cookies);
    let page = Pages::open()
        .await
        .send(request.body(Body::empty()).unwrap())
        .await;
    assert_eq!(page.status, StatusCode::OK);
}

#[tokio::test]
async fn forbidden_actions_are_not_offered() {
    let pages = Pages::open().await;
    for address in PAGES {
        let page = pages.get("ty_nobody", address).await;
        assert_eq!(page.status, StatusCode::FORBIDDEN, "{address}");
        assert!(
            page.text.contains("--grant reader:WORKSPACE")
                && !page.text.contains("href=\"/ui/jobs"),
            "{address}: {}",
            page.text
        );
    }
    for (user, submits, reads_site) in [
        ("ty_alice", true, true),
        ("ty_carla", true, false),
        ("ty_reader", false, true),
    ] {
        let page = pages.get(user, "/ui").await.text;
        assert_eq!(page.contains("href=\"/ui/submit\""), submits, "{user}");
        assert_eq!(page.contains("href=\"/ui/health\""), reads_site, "{user}");
    }
    let refused = pages.get("ty_reader", "/ui/submit").await;
    assert_eq!(refused.status, StatusCode::FORBIDDEN);
    assert!(
        refused.text.contains("--grant contributor:WORKSPACE"),
        "{}",
        refused.text
    );
    let form = pages.get("ty_carla", "/ui/submit").await.text;
    assert!(
        form.contains("vision/h100") && !form.contains("speech/a100"),
        "{form}"
    );
}

#[tokio::test]
async fn a_site_without_anything_says_how_to_start() {
    let pages = Pages::open().await;
    for (address, said) in [
        ("/ui", "trainyard-agent join"),
        ("/ui/jobs", "There are no jobs yet."),
        ("/ui/nodes", "trainyard-agent join"),
        ("/ui/clusters", "trainyard cluster create"),
        ("/ui/storage", "trainyard file-server create"),
        ("/ui/usage", "No usage in this period."),
    ] {
        let page = pages.get("ty_new", address).await;
        assert!(
            page.status == StatusCode::OK && page.text.contains(said),
            "{address}: {}",
            page.text
        );
    }
}

#[tokio::test]
async fn an_action_needs_a_form_of_the_same_session_and_the_right_to_it() {
    let pages = Pages::open().await;
    let (job, node) = ("/ui/jobs/vision/resnet/train-00042", "/ui/nodes/gpu0001");
    let (secret, other) = (pages.secret("ty_alice").await, pages.secret("ty_bob").await);
    let cancel = "do=cancel&from-job=1&job:vision/resnet/train-00042=1";
    let question = pages.get("ty_alice", &format!("/ui/change?{cancel}")).await;
    let (_, rest) = question.text.split_once("name=\"shown\" value=\"").unwrap();
    let cancel = format!("{cancel}&shown={}", rest.split_once('"').unwrap().0);
    let send = async |user, secret: &str| {
        pages
            .post(user, "/ui/change", &format!("{secret}&{cancel}"))
            .await
    };
    for form in ["", "secret=", &other] {
        assert_eq!(
            send("ty_alice", form).await.status,
            StatusCode::FORBIDDEN,
            "{form}"
        );
    }
    for (user, offered) in [("ty_reader", false), ("ty_alice", true)] {
        for (address, action) in [
            (job, "do=cancel"),
            (job, "do=change"),
            (job, "do=delete"),
            ("/ui/jobs/vision/resnet/train-00900", "value=\"retry\""),
            (node, "/drain"),
        ] {
            let page = pages.get(user, address).await.text;
            assert_eq!(page.contains(action), offered, "{user} {action}");
        }
    }
    let refused = send("ty_reader", &pages.secret("ty_reader").await).await;
    assert_eq!(refused.status, StatusCode::FORBIDDEN);
    assert!(
        refused.text.contains("reader lacks the role contributor"),
        "{}",
        refused.text
    );
    assert!(pages.changed().is_empty());

    let done = send("ty_alice", &secret).await;
    assert_eq!(
        (done.status, &done.headers[LOCATION]),
        (StatusCode::SEE_OTHER, &job.parse().unwrap())
    );
    pages
        .post(
            "ty_alice",
            &format!("{node}/drain"),
            &format!("{secret}&reason=new+disks"),
        )
        .await;
    let changed = pages.changed();
    let verbs: Vec<_> = changed
        .iter()
        .map(|(user, verb, _)| (user.as_str(), verb.as_str()))
        .collect();
    assert_eq!(
        verbs,
        ["ChangeJobs", "ReserveNode"].map(|verb| ("alice", verb))
    );
    assert_eq!(
        ChangeJobsRequest::decode(&*changed[0].2).unwrap().names,
        ["workspaces/vision/experiments/resnet/jobs/train-00042"]
    );
    let drain = ReserveNodeRequest::decode(&*changed[1].2).unwrap();
    assert_eq!(
        (
            drain.name.as_str(),
            drain.reservation.unwrap().reason.as_str()
        ),
        ("nodes/gpu0001", "new disks")
    );
}

#[tokio::test]
async fn signing_out_needs_the_secret_and_works_with_a_token_that_is_gone() {
    let pages = Pages::open().await;
    let refused = pages.post("ty_alice", "/ui/sign-out", "").await;
    assert_eq!(refused.status, StatusCode::FORBIDDEN);
    assert!(!refused.headers.contains_key(SET_COOKIE));
    let secret = pages.secret("ty_alice").await;
    let done = pages.post("ty_alice", "/ui/sign-out", &secret).await;
    assert!(
        done.headers[SET_COOKIE]
            .to_str()
            .unwrap()
            .contains("Max-Age=0")
    );
    let nobody = pages.post("", "/ui/sign-out", "").await;
    assert_eq!(nobody.status, StatusCode::SEE_OTHER);
}

#[tokio::test]
async fn an_invalid_job_file_is_refused_with_its_line_and_a_valid_one_is_accepted() {
    let pages = Pages::open().await;
    let secret = pages.secret("ty_alice").await;
    let form = |name: &str, text: &str| {
        let text = text.replace('\n', "%0D%0A").replace(' ', "+");
        format!(
            "{secret}&request=1&place=vision/resnet&cluster=vision/h100&name={name}&text={text}"
        )
    };
    let good = "nodeCount: 1\nstdOutErrPathPrefix: /tmp/logs\ncustomToolkitSettings:\n  commandLine: echo hello\n";
    let wrong = pages
        .post(
            "ty_alice",
            "/ui/submit",
            &form("a", &good.replace("nodeCount: 1", "nodeCount: many")),
        )
        .await;
    assert_eq!(wrong.status, StatusCode::UNPROCESSABLE_ENTITY);
    assert!(
        wrong.text.contains("1 error") && wrong.text.contains("Line 1</a>: nodeCount: "),
        "{}",
        wrong.text
    );
    assert!(pages.changed().is_empty());
    let taken = pages
        .post("ty_alice", "/ui/submit", &form("taken", good))
        .await;
    assert!(taken.text.contains("Choose another name"), "{}", taken.text);
    pages.changed();
    let done = pages.post("ty_alice", "/ui/submit", &form("a", good)).await;
    assert_eq!(done.headers[LOCATION], "/ui/jobs/vision/resnet/a");
    let spec = pages.created().remove(0).job.unwrap().spec.unwrap();
    assert_eq!(
        spec.custom_toolkit_settings.unwrap().command_line,
        "echo hello"
    );
    assert_eq!(spec.cluster.unwrap().id, "workspaces/vision/clusters/h100");
    let large = pages
        .post("ty_alice", "/ui/submit", &form("a", &"#".repeat(10 << 20)))
        .await;
    assert_eq!(large.status, StatusCode::PAYLOAD_TOO_LARGE);
    assert!(large.text.contains("1 MiB"), "{}", large.text);
}

#[tokio::test]
async fn a_deleted_resource_has_a_page_that_says_so() {
    let pages = Pages::open().await;
    for (address, said) in [
        ("/ui/jobs/vision/resnet/gone", "does not exist"),
        ("/ui/jobs/vision/resnet/gone?file=x", "does not exist"),
        ("/ui/jobs/vision/.../x", "page does not exist"),
        ("/ui/workspaces/gone", "does not exist"),
        ("/ui/nodes/gone", "does not exist"),
        ("/ui/odd/page", "page does not exist"),
    ] {
        let page = pages.get("ty_alice", address).await;
        assert_eq!(page.status, StatusCode::NOT_FOUND, "{address}");
        assert!(
            page.text.contains(said)
                && page.text.contains("<nav")
                && page.text.contains("/ui/sign-out"),
            "{address}: {}",
            page.text
        );
    }
}

#[tokio::test]
async fn the_overview_matches_status_and_the_schedulers_page_is_live() {
    let pages = Pages::open().await;
    let overview = pages.get("ty_alice", "/ui").await.text;
    for words in [
        "scheduler 3 at yard3.example.org:7443 does not respond",
        "2 nodes (gpu0017, gpu0401): accepts no jobs: DiskFull",
        "node gpu0002: GpuNotOffered: GPU 8 has fallen off the bus",
    ] {
        assert!(overview.contains(words), "{words}: {overview}");
    }
    let bad = pages.get("ty_alice", "/ui/nodes?state=bad").await.text;
    assert!(bad.contains("gpu0002") && !bad.contains("gpu0003"), "{bad}");
    let members = pages.get("ty_alice", "/ui/members").await.text;
    assert!(members.contains("data-live"), "{members}");
}

#[tokio::test]
async fn a_page_reloads_only_while_the_schedulers_do_not_answer() {
    let pages = Pages::open().await;
    let away = pages.get("ty_leaderless", "/ui").await;
    assert_eq!(away.status, StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(away.headers["refresh"], "5");
    let missing = pages.get("ty_alice", "/ui/nothing").await;
    assert!(!missing.headers.contains_key("refresh"));
}
