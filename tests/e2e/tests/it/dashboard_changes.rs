//! What the dashboard changes. Each form is used in a browser, is sent again from a page that was
//! loaded before, and is sent by a user who may not use it.

use std::fs;

use serde_json::json;
use trainyard_e2e::browser::Browser;
use trainyard_e2e::cluster::{Cluster, EXPERIMENT, JobFile, WORKSPACE, in_experiment, text};

use crate::dashboard::{sign_in, sign_out, site, start, start_empty};
use crate::dashboard_users::{Session, assert_has, contributor, submit_as, sweep};

/// Ann's browser, another window of hers, and Bob's.
struct Desk<'a> {
    browser: Browser,
    ann: Session<'a>,
    bob: Session<'a>,
}

impl<'a> Desk<'a> {
    fn open(cluster: &'a Cluster) -> Self {
        let [ann, bob] = ["ann", "bob"].map(|name| Session {
            cluster,
            token: contributor(cluster, name),
        });
        let browser = Browser::open(cluster.host("desk")).unwrap();
        sign_in(&browser, &site(cluster, 1), &ann.token);
        browser.wait_text("main h1", "Overview").unwrap();
        Self { browser, ann, bob }
    }

    fn go(&self, address: &str) {
        let site = site(self.ann.cluster, 1);
        self.browser.go(&format!("{site}{address}")).unwrap();
    }

    /// Follows the link to a change, and returns the page with its form.
    fn ask(&self, address: &str, verb: &str) -> String {
        self.go(address);
        self.browser
            .click(&format!("main a[href*='do={verb}']"))
            .unwrap();
        self.browser.wait_text("#covered", "ann").unwrap();
        let address = self.browser.address().unwrap();
        let address = &address[address.find("/ui").unwrap()..];
        let question = self.ann.send(address, &[]);
        // Bob is offered nothing, and Ann's form with his secret changes nothing.
        let his = self.bob.send(address, &[]);
        assert_has(&his, &["Nothing to", "your role does not allow it"]);
        let before = self.jobs();
        let forged = question.replace(secret(&question), secret(&his));
        self.bob.post(&forged, "/ui/change", &["limit=1m"]);
        assert_eq!(self.jobs(), before);
        question
    }

    fn confirm(&self, place: &str, said: &str) {
        self.browser.click("#change button").unwrap();
        self.browser.wait_text(place, said).unwrap();
    }

    /// Sends a form again, which must change nothing.
    fn repeat(&self, question: &str, fields: &[&str]) {
        let before = self.jobs();
        assert_has(
            &self.ann.post(question, "/ui/change", fields),
            &["<h1>0 jobs", "not changed"],
        );
        assert_eq!(self.jobs(), before);
    }

    fn jobs(&self) -> String {
        let list = in_experiment(&["job", "list"], &["-o", "json"]);
        self.ann.cluster.command(list).unwrap()
    }
}

fn secret(page: &str) -> &str {
    let (_, rest) = page.split_once("name=\"secret\" value=\"").unwrap();
    rest.split_once('"').unwrap().0
}

fn page_of(job: &str) -> String {
    format!("/ui/jobs/{WORKSPACE}/{EXPERIMENT}/{job}")
}

fn list_of(cluster: &Cluster, job: &str) -> String {
    format!(
        "/ui/jobs?array={}",
        text(&cluster.show(job).unwrap(), "/array/uid")
    )
}

#[test]
fn nightly_a_waiting_job_is_changed_and_a_set_is_handled_as_a_whole() {
    // The cluster has no node, so every job stays queued.
    let cluster = start(1, 0);
    let desk = Desk::open(&cluster);
    let browser = &desk.browser;
    cluster
        .command([
            "cluster", "create", "-w", WORKSPACE, "-n", "other", "-t", "0",
        ])
        .unwrap();
    submit_as(&cluster, &desk.ann.token, "one", &JobFile::custom("true"));
    let question = desk.ask(&page_of("one"), "change");
    browser.write("[name=limit]", "soon").unwrap();
    desk.confirm(".problem", "Time limit");
    browser.write("[name=limit]", "3h").unwrap();
    browser
        .click("[name=priority] option:nth-child(2)")
        .unwrap();
    browser.write("[name=cluster]", "other").unwrap();
    desk.confirm(".job-facts", "other");
    desk.ann.post(&question, "/ui/change", &["limit=3h"]);
    let job = cluster.show("one").unwrap().to_string();
    assert_has(&job, &["clusters/other", "\"low\"", "PT3H"]);

    let set = json!({"jobs": [
        {"name": "trainer", "command": "echo train"},
        {"name": "reward", "command": "echo serve", "service": true, "replicas": 2},
    ]});
    let form = desk.ann.send("/ui/submit?as=file", &[]);
    let (place, file) = (
        format!("place={WORKSPACE}/{EXPERIMENT}"),
        format!("text={set}"),
    );
    let warned = desk.ann.post(
        &form,
        "/ui/submit",
        &[&place, "name=rl", "cluster=other", &file],
    );
    desk.ann.post(
        &warned,
        "/ui/submit",
        &[&place, "name=rl", "cluster=other", &file],
    );
    let question = desk.ask(&page_of("rl-trainer"), "cancel");
    browser.wait_text("main h1", "Cancel 3 jobs?").unwrap();
    desk.confirm("#head", "cancelled");
    desk.repeat(&question, &[]);
    let question = desk.ask(&page_of("rl-trainer"), "retry");
    desk.confirm("#head", "Cancel the set");
    assert_eq!(
        cluster.show("rl-reward-1").unwrap()["executionState"],
        "queued"
    );
    // The old form does not undo what someone has done since.
    cluster
        .command(in_experiment(&["job", "cancel"], &["rl"]))
        .unwrap();
    desk.repeat(&question, &[]);

    desk.go(&page_of("rl-trainer"));
    browser.click("#head a[href^='/ui/submit']").unwrap();
    browser.write("#name", "rl2").unwrap();
    submit(browser, "Set rl2-*");
    let again = cluster.show("rl2-reward-1").unwrap().to_string();
    assert_has(&again, &["echo serve", "\"service\":true"]);
}

/// Submits the form of New job, also with warnings.
fn submit(browser: &Browser, title: &str) {
    browser.click(".submit button.main").unwrap();
    if browser.text("main h1").unwrap() == "New job"
        && browser.text("main").unwrap().contains("Submit anyway")
    {
        browser.click(".submit button.main").unwrap();
    }
    browser.wait_text("main h1", title).unwrap();
}

#[test]
fn nightly_a_sweep_is_retried_submitted_again_browsed_and_deleted() {
    let cluster = start(1, 1);
    let desk = Desk::open(&cluster);
    let browser = &desk.browser;
    let wait =
        |sweep: &str| [0, 1, 2].map(|index| cluster.wait(&format!("{sweep}-{index}")).unwrap());
    submit_as(
        &cluster,
        &desk.ann.token,
        "lr",
        &sweep("echo rate $PARAM_A; [ $PARAM_A = 1 ]"),
    );
    assert_eq!(wait("lr"), [1, 0, 1]);
    let list = list_of(&cluster, "lr-0");
    let question = desk.ask(&list, "retry");
    desk.confirm("main h1", "2 jobs queued again");
    wait("lr");
    desk.repeat(&question, &[]);
    browser.back().unwrap();
    browser.wait_text("main h1", "Retry 2 jobs?").unwrap();

    desk.go(&list);
    browser.click("main a[href^='/ui/submit?like']").unwrap();
    browser.write("#name", "again").unwrap();
    submit(browser, "Array again-*");
    assert_eq!(wait("again"), [1, 0, 1]);
    assert_eq!(cluster.log("again-2", "stdout.txt").unwrap(), "rate 2\n");

    let folder = cluster.open_folder("logs/<i>data").unwrap();
    fs::write(folder.join("<b>.html"), "<script>alert(1)</script>").unwrap();
    desk.go("/ui/storage");
    browser.click("main a[href$='/logs']").unwrap();
    browser.click("#files a[href*='data']").unwrap();
    browser.wait_text(".file-path", "<i>data").unwrap();
    browser.click("#files td.name a").unwrap();
    browser
        .wait_text("#preview", "<script>alert(1)</script>")
        .unwrap();
    let file = format!("/ui/storage/{WORKSPACE}/logs/file?directory=%3Ci%3Edata&file=%3Cb%3E.html");
    assert_eq!(
        desk.bob.send(&file, &[]).trim_end(),
        "<script>alert(1)</script>"
    );
    cluster
        .command(["workspace", "create", "-n", "other"])
        .unwrap();
    cluster
        .command(["user", "create", "-n", "eve", "--grant", "owner:other"])
        .unwrap();
    let token = cluster
        .command(["token", "create", "--user", "eve"])
        .unwrap();
    let eve = Session {
        cluster: &cluster,
        token: token.trim().to_owned(),
    };
    assert!(!eve.send(&file, &[]).contains("alert(1)"));

    let logs = || {
        let mut find = std::process::Command::new("find");
        let found = trainyard_e2e::output(find.arg(cluster.logs()).args(["-name", "stdout.txt"]));
        found.unwrap()
    };
    let before = logs();
    let question = desk.ask(&page_of("again-0"), "delete");
    desk.confirm("main h1", "1 job deleted");
    desk.repeat(&question, &["files=remove"]);
    assert_eq!(logs(), before);
    let question = desk.ask(&list, "delete");
    browser.click("[name=files][value=remove]").unwrap();
    desk.confirm("main h1", "3 jobs deleted");
    desk.repeat(&question, &["files=remove"]);
    assert_eq!(logs().lines().count(), 3, "{}", logs());
    assert_eq!(browser.complaints().unwrap(), [""; 0]);
}

#[test]
fn a_second_undrain_keeps_the_reservations() {
    let cluster = start(1, 1);
    let token = cluster.command(["token", "create"]).unwrap();
    let [admin, ann] =
        [token.trim().to_owned(), contributor(&cluster, "ann")].map(|token| Session {
            cluster: &cluster,
            token,
        });
    let node = |words: &str| cluster.command(format!("node {words}").split(' ')).unwrap();
    let reasons = || {
        let shown = cluster.show_node("node-1").unwrap().to_string();
        ["disks", "firmware", "fans"].map(|reason| shown.contains(reason))
    };
    node("drain node-1 --reason disks");
    let page = admin.send("/ui/nodes/node-1", &[]);
    node("reserve node-1 --from 2099-01-01T08:00 --to 2099-01-02T08:00 --reason firmware");
    let undrain = |user: &Session<'_>, page: &str| user.post(page, "/ui/nodes/node-1/undrain", &[]);
    undrain(
        &ann,
        &page.replace(secret(&page), secret(&ann.send("/ui", &[]))),
    );
    assert_eq!(reasons(), [true, true, false]);
    for _ in 0..2 {
        undrain(&admin, &page);
        assert_eq!(reasons(), [false, true, false]);
    }
    node("drain node-1 --reason fans");
    undrain(&admin, &page);
    assert_eq!(reasons(), [false, true, true]);
}

#[test]
fn nightly_the_first_job_of_a_site_is_typed_once_and_created_once() {
    let cluster = start_empty(Cluster::builder().nodes(1).host("desk").prepare().unwrap());
    let token = cluster.command(["token", "create"]).unwrap();
    let browser = Browser::open(cluster.host("desk")).unwrap();
    sign_in(&browser, &site(&cluster, 1), token.trim());
    browser.click("a.new").unwrap();
    browser
        .wait_text("main", "This site has no cluster yet")
        .unwrap();
    browser.write("#name", "first").unwrap();
    browser.write("#command", "echo hello").unwrap();
    browser.click("button[value=file]").unwrap();
    browser.wait_text("#text", "command: echo hello").unwrap();
    submit(&browser, "first");
    browser.wait_text("#terminal", "hello").unwrap();
    let job = browser.address().unwrap();
    browser.back().unwrap();
    submit(&browser, "first");
    assert_eq!(browser.address().unwrap(), job);

    // Signing out leaves the token valid.
    sign_out(&browser);
    sign_in(&browser, &site(&cluster, 1), token.trim());
    browser.wait_text("main h1", "Overview").unwrap();
}
