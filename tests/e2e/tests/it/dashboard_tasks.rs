//! What users come to the dashboard for: everyday questions, bulk actions, and submitting a job
//! with the form.

use serde_json::json;
use trainyard_e2e::browser::Browser;
use trainyard_e2e::cluster::{
    CLUSTER, Cluster, EXPERIMENT, JobFile, WORKSPACE, in_experiment, text,
};
use trainyard_e2e::hosts::GpuDriver;

use crate::dashboard::{serve, sign_in, site, start};
use crate::dashboard_users::{Session, assert_has, contributor, submit_as, sweep};

#[test]
fn bulk_actions_respect_rights_and_the_form_creates_an_experiment() {
    // The cluster has no node, so every job stays queued.
    let cluster = start(1, 0);
    let ann = Session {
        cluster: &cluster,
        token: contributor(&cluster, "ann"),
    };
    let job = JobFile::custom("true");
    submit_as(&cluster, &ann.token, "own", &job);
    submit_as(&cluster, &ann.token, "lr", &sweep("true"));
    cluster.submit("foreign", &job).unwrap();
    cluster
        .command(["workspace", "create", "-n", "secret"])
        .unwrap();
    let listed = |filter: &str| {
        let options = ["--filter", filter, "-o", "name"];
        cluster
            .command(in_experiment(&["job", "list"], &options))
            .unwrap()
            .lines()
            .count()
    };
    let pick = |name: &str| format!("job:{WORKSPACE}/{EXPERIMENT}/{name}=1");

    let list = ann.send("/ui/jobs", &[]);
    assert_has(
        &list,
        &[
            "All 5 matching",
            "Mine <span class=\"quiet\">4<",
            "3 queued",
        ],
    );
    let question = ann.ask(
        &list,
        &["do=hold", &pick("own"), &pick("foreign"), &pick("lr")],
    );
    assert_has(&question, &["Hold 1 job?", "your role does not allow it"]);
    assert_has(
        &ann.post(&question, "/ui/change", &[]),
        &["<h1>1 job held</h1>"],
    );
    assert_eq!(listed("state = held"), 1);
    assert_has(
        &ann.send("/ui/jobs?workspace=secret", &[]),
        &["Not allowed"],
    );

    // A job that is created after the list was shown is not among "all matching".
    let list = ann.send("/ui/jobs?q=LR", &[]);
    submit_as(&cluster, &ann.token, "lr-late", &job);
    let cancelled = ann.post(&ann.ask(&list, &["do=cancel", "all=1"]), "/ui/change", &[]);
    assert_has(&cancelled, &["<h1>3 jobs cancelled</h1>"]);
    assert_eq!((listed("state = cancelled"), listed("name ~ LR*")), (3, 4));
    let question = ann.ask(&list, &["do=retry", &pick("lr-1"), &pick("own")]);
    assert_has(
        &ann.post(&question, "/ui/change", &[]),
        &["<h1>1 job queued again</h1>"],
    );

    // One user's name is part of another's.
    submit_as(&cluster, &contributor(&cluster, "joanna"), "hers", &job);
    assert_eq!((listed("user:ann"), listed("user ~ *ann*")), (5, 6));
    assert_has(&ann.send("/ui/jobs?q=user:ann", &[]), &["All 5 matching"]);

    let form = ann.send("/ui/submit", &[]);
    let place = format!("place={WORKSPACE}/new");
    let fields = [
        place.as_str(),
        "name=first",
        "command=echo hello",
        "time=2h",
    ];
    let submit = |more: &[&str]| ann.post(&form, "/ui/submit", &[&fields, more].concat());
    let (right, experiment) = (
        format!("cluster={CLUSTER}"),
        ["experiment", "show", "-w", WORKSPACE, "-n", "new"],
    );
    assert_has(&submit(&[&right]), &["does not exist. Correct the name"]);
    assert_has(
        &submit(&["cluster=none", "create=1"]),
        &["1 error", "href=\"#cluster\""],
    );
    assert_has(
        &submit(&[&right, "create=1", "check=1"]),
        &["will be created", "The job cannot start"],
    );
    assert!(
        cluster.command(experiment).is_err(),
        "a refused or checked job creates nothing"
    );
    // A job that cannot start is submitted only after that was shown.
    let warned = submit(&[&right, "create=1"]);
    assert_has(&warned, &["Submit anyway"]);
    ann.post(
        &warned,
        "/ui/submit",
        &[&fields[..], &[&right, "create=1"]].concat(),
    );
    let shown = cluster
        .json(vec![
            "job", "show", "-w", WORKSPACE, "-e", "new", "-n", "first",
        ])
        .unwrap();
    assert_eq!(text(&shown, "/user"), "ann");
}

#[test]
fn nightly_a_selection_survives_updates_and_an_array_is_cancelled_at_once() {
    let cluster = start(1, 0);
    let ann = contributor(&cluster, "ann");
    let job = JobFile::custom("true");
    submit_as(&cluster, &ann, "first", &job);
    submit_as(&cluster, &ann, "lr", &sweep("true"));
    let browser = Browser::open(cluster.host("desk")).unwrap();
    sign_in(&browser, &site(&cluster, 1), &ann);
    browser.click("nav a[href='/ui/jobs']").unwrap();
    browser.click("input[name$='/first']").unwrap();
    submit_as(&cluster, &ann, "second", &job);
    browser.wait_text("#list", "second").unwrap();
    browser.wait_text("#selected", "1 job selected").unwrap();
    browser.click("button[value=hold]").unwrap();
    browser.click("#change button").unwrap();
    browser.wait_text("main h1", "1 job held").unwrap();
    assert_eq!(cluster.show("first").unwrap()["held"], true);

    browser.click("main a.main").unwrap();
    browser.click("td.details a[href*='do=cancel']").unwrap();
    browser.click("#change button").unwrap();
    browser.wait_text("main h1", "3 jobs cancelled").unwrap();
    assert_eq!(browser.complaints().unwrap(), [""; 0]);
}

/// A site on which ann has a finished sweep, a failed job and a waiting job, and bob's notebook
/// holds all GPUs without using them.
fn lifelike_site() -> (Cluster, GpuDriver, String) {
    let builder = Cluster::builder().nodes(1).gpus_of_driver().host("desk");
    let mut cluster = builder.prepare().unwrap();
    let directory = cluster.folder().join("driver");
    let driver = GpuDriver::install(&cluster.node("node-1").host, &directory).unwrap();
    driver.says("count 2\nbusy 0000\nbusy 1000\n").unwrap();
    let cluster = serve(cluster, 1);
    let (ann, bob) = (contributor(&cluster, "ann"), contributor(&cluster, "bob"));
    let policy = [
        "cluster", "policy", "-w", WORKSPACE, "-n", CLUSTER, "--order", "fifo",
    ];
    cluster.command(policy).unwrap();

    let train = "for i in 1 2 3 4; do echo step=$i loss=$((PARAM_A * 10 + 9 - i)); done";
    submit_as(&cluster, &ann, "sweep", &sweep(train));
    let fail = "echo 'RuntimeError: CUDA out of memory' >&2; exit 1";
    submit_as(&cluster, &ann, "broken", &JobFile::custom(fail));
    let limit = json!({ "maxWallClockTime": "PT2H" });
    submit_as(
        &cluster,
        &bob,
        "notebook",
        &JobFile::custom("sleep 3600").set("constraints", limit),
    );
    cluster
        .wait_job("notebook", "runs", |job| job["executionState"] == "running")
        .unwrap();
    submit_as(&cluster, &ann, "next", &JobFile::custom("true"));
    (cluster, driver, ann)
}

#[test]
fn nightly_six_questions_take_two_clicks_and_no_page_is_wider_than_a_phone() {
    let (cluster, _driver, ann) = lifelike_site();
    let site = site(&cluster, 1);
    let browser = Browser::open(cluster.host("desk")).unwrap();
    sign_in(&browser, &site, &ann);
    browser.wait_text("main h1", "Overview").unwrap();
    let answer = |clicks: &[&str], place: &str, words: &[&str]| {
        assert!(clicks.len() <= 2);
        browser.go(&format!("{site}/ui")).unwrap();
        for link in clicks {
            browser.click(link).unwrap();
        }
        for words in words {
            browser.wait_text(place, words).unwrap();
        }
    };
    // Why did my job fail?
    answer(
        &["main a[href$='/broken']"],
        "#why",
        &["CUDA out of memory"],
    );
    // When will my job start?
    answer(
        &["main a[href$='/next']"],
        "#why",
        &["Expected start", "in 1 h"],
    );
    // Which run of this sweep is best?
    answer(
        &["main a[href^='/ui/compare/']"],
        "#verdict",
        &["sweep-1", "loss"],
    );
    // What happened last night?
    answer(&[], "#failed", &["broken", "sweep-"]);
    answer(&["nav a[href='/ui/events']"], "main", &["broken", "failed"]);
    // What did my team use this month?
    answer(
        &["nav a[href='/ui/usage']"],
        "main",
        &["This month", "GPU-hours", WORKSPACE, "ann", "bob"],
    );
    // Who holds idle GPUs?
    answer(
        &["nav a[href='/ui/gpus']"],
        "#jobs",
        &["notebook", "bob", "2 idle for"],
    );

    browser.set_width(400).unwrap();
    let place = format!("{WORKSPACE}/{EXPERIMENT}");
    let array = text(&cluster.show("sweep-0").unwrap(), "/array/uid").to_owned();
    let sections = [
        "",
        "/jobs",
        "/jobs?q=a%3D1",
        "/submit",
        "/submit?as=file",
        "/nodes",
        "/nodes/node-1",
        "/clusters",
        "/storage",
        "/usage",
        "/events",
        "/workspaces",
        "/gpus",
        "/health",
        "/members",
    ];
    let mut pages = sections.map(str::to_owned).to_vec();
    pages.extend([
        format!("/jobs?array={array}"),
        format!("/jobs/{place}/next"),
        format!("/jobs/{place}/notebook"),
        format!("/change?do=change&job:{place}/next=1"),
        format!("/change?do=delete&array:{place}/{array}=1"),
        format!("/storage/{WORKSPACE}/logs"),
        format!("/compare/{place}"),
        format!("/clusters/{WORKSPACE}/{CLUSTER}"),
        format!("/workspaces/{WORKSPACE}"),
    ]);
    for tab in ["log", "metrics", "resources", "files", "definition"] {
        pages.extend(["broken", "sweep-0"].map(|job| format!("/jobs/{place}/{job}?tab={tab}")));
    }
    // The administrator sees every page, and every button on it.
    browser.click("form.out button").unwrap();
    browser.wait_text("form.sign-in", "token").unwrap();
    sign_in(
        &browser,
        &site,
        cluster.command(["token", "create"]).unwrap().trim(),
    );
    browser.wait_text("main h1", "Overview").unwrap();
    for page in pages {
        browser.go(&format!("{site}/ui{page}")).unwrap();
        assert_eq!(browser.overflow().unwrap(), 0, "{page} is too wide");
        // A page that was not found would be narrow too, but the browser complains of it.
        assert_eq!(browser.complaints().unwrap(), [""; 0], "{page}");
    }
}

#[test]
fn the_jobs_of_a_set_are_listed_together() {
    let cluster = start(1, 0);
    let ann = Session {
        cluster: &cluster,
        token: contributor(&cluster, "ann"),
    };
    let entry = |name: &str, service: bool| {
        let command = json!({ "commandLine": "true" });
        json!({ "name": name, "service": service, "customToolkitSettings": command })
    };
    let set = json!({ "jobs": [entry("trainer", false), entry("reward", true)] });
    let file = cluster.write("rl.json", &set.to_string()).unwrap();
    let create = in_experiment(&["job", "create"], &["-n", "rl", "-f", &file]);
    cluster.command(create).unwrap();
    let uid = &cluster.show("rl-reward").unwrap()["array"]["uid"];
    let together = format!("/ui/jobs?array={}", uid.as_str().unwrap());
    assert_has(&ann.send("/ui/jobs", &[]), &["rl-*"]);
    assert_has(&ann.send(&together, &[]), &["rl-trainer", "rl-reward"]);
    let page = ann.send(&format!("/ui/jobs/{WORKSPACE}/{EXPERIMENT}/rl-reward"), &[]);
    assert_has(&page, &[&together, "a service"]);
}
