//! The pages of the schedulers, in a real browser and over real daemons.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::time::Duration;

use trainyard_e2e::browser::Browser;
use trainyard_e2e::cluster::{CLUSTER, Cluster, EXPERIMENT, JobFile, WORKSPACE, in_experiment};
use trainyard_e2e::wait_until;

const PORT: u16 = 7480;

/// A cluster whose schedulers serve pages, and a host with a browser.
pub(crate) fn start(schedulers: u64, nodes: usize) -> Cluster {
    let builder = Cluster::builder().schedulers(schedulers).nodes(nodes);
    serve(builder.host("desk").prepare().unwrap(), nodes)
}

/// Starts a prepared cluster, and gives it a workspace.
pub(crate) fn serve(cluster: Cluster, nodes: usize) -> Cluster {
    let cluster = start_empty(cluster);
    cluster.open_workspace(nodes).unwrap();
    cluster
}

/// Gives the schedulers of a prepared cluster an HTTP port, and starts everything.
pub(crate) fn start_empty(mut cluster: Cluster) -> Cluster {
    for (id, address) in cluster.members().to_vec() {
        let file = cluster
            .install()
            .join(format!("members/{id}/scheduler.toml"));
        let mut file = OpenOptions::new().append(true).open(file).unwrap();
        writeln!(file, "\n[http]\nlisten = \"{}:{PORT}\"", address.ip()).unwrap();
    }
    for (_, scheduler) in cluster.schedulers() {
        scheduler.daemon.start().unwrap();
    }
    for node in cluster.nodes() {
        node.daemon.start().unwrap();
    }
    cluster.wait_ready().unwrap();
    cluster.wait_feature_level().unwrap();
    cluster
}

/// Where a member serves its pages.
pub(crate) fn site(cluster: &Cluster, member: u64) -> String {
    let mut members = cluster.members().iter();
    let (_, address) = members.find(|(id, _)| *id == member).unwrap();
    format!("https://{}:{PORT}", address.ip())
}

pub(crate) fn sign_in(browser: &Browser, site: &str, token: &str) {
    browser.go(&format!("{site}/ui")).unwrap();
    browser.write("#token", token).unwrap();
    browser.click("button.main").unwrap();
}

/// Waits for the answer: the next address would cancel the request.
pub(crate) fn sign_out(browser: &Browser) {
    browser.click("form.out button").unwrap();
    browser.wait_text("form.sign-in", "API token").unwrap();
}

/// Submits a job file as people do.
fn submit(browser: &Browser, name: &str, file: &str) {
    browser.click("a.new").unwrap();
    browser.click("button[value=file]").unwrap();
    browser
        .wait_text("form.submit", "Job specification")
        .unwrap();
    for (field, value) in [
        ("place", format!("{WORKSPACE}/{EXPERIMENT}")),
        ("cluster", format!("{WORKSPACE}/{CLUSTER}")),
        ("name", name.to_owned()),
    ] {
        let field = format!("input[name={field}]");
        browser.write(&field, &value).unwrap();
    }
    browser.write("#text", file).unwrap();
    browser.click(".submit button.main").unwrap();
}

#[test]
fn people_submit_a_job_follow_its_log_over_the_loss_of_the_leader_and_end_it() {
    let mut cluster = start(3, 1);
    let token = cluster.command(["token", "create"]).unwrap();
    let leader = cluster.leader().unwrap();
    let follower = if leader == 1 { 2 } else { 1 };
    let site = site(&cluster, follower);
    let browser = Browser::open(cluster.host("desk")).unwrap();

    sign_in(&browser, &site, "ty_nobody_knows");
    browser
        .wait_text("main", "This token is not valid")
        .unwrap();
    // The browser says so of every refusal.
    browser.complaints().unwrap();
    browser.write("#token", token.trim()).unwrap();
    browser.click("button.main").unwrap();
    browser.wait_text("#gpus", "0 of 4 used").unwrap();

    // A mistake is shown at its line, and nothing is lost of what was written.
    let script = "for i in $(seq 1 100000); do printf '\\033[32mstep\\033[0m %s <b>\\n' $i; sleep 0.05; done";
    let file = JobFile::custom(script).text();
    let wrong = file.replace("\"nodeCount\": 1", "\"nodeCount\": -1");
    submit(&browser, "steps", &wrong);
    browser.wait_text(".listing .problem", "nodeCount").unwrap();
    browser.complaints().unwrap();
    browser.write("#text", &file).unwrap();
    browser.click(".submit button.main").unwrap();

    browser.wait_text("#head", "running").unwrap();
    browser.wait_text("#terminal", "step 3 <b>").unwrap();
    let last = browser.text("#terminal").unwrap();
    cluster.scheduler(leader).daemon.kill().unwrap();
    let last: u32 = last
        .lines()
        .last()
        .unwrap()
        .split(' ')
        .nth(1)
        .unwrap()
        .parse()
        .unwrap();
    browser
        .wait_text("#terminal", &format!("step {} <b>", last + 100))
        .unwrap();
    let log = browser.text("#terminal").unwrap();
    let steps: Vec<&str> = log.lines().collect();
    let expected: Vec<String> = (1..=steps.len())
        .map(|step| format!("step {step} <b>"))
        .collect();
    assert_eq!(steps, expected, "nothing is missing or there twice");

    browser.click("#head a[href*='do=cancel']").unwrap();
    browser.click("#change button").unwrap();
    browser.wait_text("#head", "cancelled").unwrap();
    browser.complaints().unwrap();

    for page in [
        "",
        "/jobs",
        "/nodes",
        "/clusters",
        "/storage",
        "/usage",
        "/events",
        "/members",
    ] {
        browser.go(&format!("{site}/ui{page}")).unwrap();
        browser.wait_text("nav [aria-current=page]", "").unwrap();
        assert!(!browser.text("main h1").unwrap().is_empty(), "{page}");
    }
    browser.go(&format!("{site}/ui/nodes/node-1")).unwrap();
    browser.write("input[name=reason]", "new disks").unwrap();
    browser.click("form[action$=drain] button").unwrap();
    browser.wait_text("#head", "drained").unwrap();
    browser.click("form[action$=undrain] button").unwrap();
    browser.wait_text("#head", "idle").unwrap();
    let complaints = browser.complaints().unwrap();
    assert!(complaints.is_empty(), "{complaints:?}");
}

#[test]
fn a_log_stays_on_its_page_while_the_files_cannot_be_listed() {
    let mut cluster = start(1, 1);
    let token = cluster.command(["token", "create"]).unwrap();
    let browser = Browser::open(cluster.host("desk")).unwrap();
    sign_in(&browser, &site(&cluster, 1), token.trim());
    browser.wait_text("#gpus", "used").unwrap();
    let file = JobFile::custom("echo first step; sleep 600").text();
    submit(&browser, "steps", &file);
    browser.wait_text("#log-choice", "stdout").unwrap();
    browser.wait_text("#terminal", "first step").unwrap();

    cluster.node("node-1").daemon.kill().unwrap();
    // A change of the job refreshes its page.
    let update = in_experiment(&["job", "update"], &["steps", "--time", "2h"]);
    cluster.command(update).unwrap();
    browser.wait_text("#log-choice p.quiet", "node-1").unwrap();
    assert_eq!(browser.text("#terminal").unwrap().trim(), "first step");
}

#[test]
fn a_failed_job_is_retried_a_sweep_is_compared_and_two_hundred_pages_follow_a_log() {
    let mut cluster = start(1, 2);
    let site = site(&cluster, 1);
    let browser = Browser::open(cluster.host("desk")).unwrap();
    let token = cluster.command(["token", "create"]).unwrap();
    let role = format!("reader:{WORKSPACE}");
    let reader = ["user", "create", "-n", "ann", "--grant", &role];
    cluster.command(reader).unwrap();
    let reader = cluster
        .command(["token", "create", "--user", "ann"])
        .unwrap();
    cluster
        .command(["workspace", "create", "-n", "other"])
        .unwrap();

    sign_in(&browser, &site, token.trim());
    let mark = cluster.open_folder("marks").unwrap().join("mark");
    let mark = mark.display();
    let script = format!("if test -e {mark}; then echo fine; else touch {mark}; exit 3; fi");
    submit(&browser, "again", &JobFile::custom(&script).text());
    browser.wait_text("#why", "exit code 3").unwrap();
    let job = browser.address().unwrap();

    // Who may only read sees the same page without its actions, and nothing of another workspace.
    sign_out(&browser);
    sign_in(&browser, &site, reader.trim());
    browser.wait_text(".who", "ann").unwrap();
    browser.go(&job).unwrap();
    browser.wait_text("#why", "exit code 3").unwrap();
    let head = browser.text("#head").unwrap();
    assert!(
        !head.contains("Retry") && !head.contains("Submit"),
        "{head}"
    );
    let menu = browser.text("header").unwrap();
    assert!(menu.contains("Jobs") && !menu.contains("New job"), "{menu}");
    let complaints = browser.complaints().unwrap();
    assert!(complaints.is_empty(), "{complaints:?}");
    for (page, said) in [
        ("jobs/other/e/j", "Not allowed"),
        ("clusters/other/c", "Not allowed"),
        ("members", "Not allowed"),
        ("submit", "Not allowed"),
        ("storage", "Storage"),
        ("usage", "Usage"),
    ] {
        browser.go(&format!("{site}/ui/{page}")).unwrap();
        browser.wait_text("main h1", said).unwrap();
    }
    browser.complaints().unwrap();

    sign_out(&browser);
    sign_in(&browser, &site, token.trim());
    browser.wait_text("#gpus", "used").unwrap();
    browser.go(&job).unwrap();
    browser.click("#head form button").unwrap();
    browser.wait_text("#head", "succeeded").unwrap();

    let script = "for i in 1 2 3 4; do echo step=$i loss=$((PARAM_A * 10 + 9 - i)); done";
    let sweep =
        r#"{ "parameterSweep": { "parameters": [{ "name": "A", "values": ["3", "1", "2"] }] },"#;
    let file = JobFile::custom(script).text().replacen('{', sweep, 1);
    submit(&browser, "sweep", &file);
    browser.wait_text("#list", "sweep").unwrap();
    for job in ["sweep-0", "sweep-1", "sweep-2"] {
        cluster.wait(job).unwrap();
    }
    browser.click("a[href^='/ui/compare/']").unwrap();
    browser
        .wait_text("#list", "3 of 3 jobs printed loss")
        .unwrap();
    let table = browser.text("#list tbody").unwrap();
    let best = table.lines().find(|line| !line.trim().is_empty()).unwrap();
    assert!(best.contains("sweep-1") && best.contains("15"), "{table}");
    browser.wait_text("[data-load] .axis-name", "step").unwrap();
    browser.wait_text("main", "loss by A").unwrap();
    browser.click("#list tbody a").unwrap();
    browser.wait_text("#log-state", "complete").unwrap();
    browser.write("#log-search [name=q]", "LOSS=17").unwrap();
    browser.click("#log-search button").unwrap();
    browser.wait_text("#matches", "1 matching line").unwrap();
    browser.click("#matches a").unwrap();
    browser.wait_text("#terminal .found", "step=2").unwrap();
    browser.click("#panel a[href$='tab=metrics']").unwrap();
    browser.wait_text("#printed .metric", "15 to 18").unwrap();
    browser.wait_text(".chart-tools", "Smoothing").unwrap();
    browser.click("#printed .plot").unwrap();
    browser.wait_text(".chart-tip", "loss").unwrap();
    let complaints = browser.complaints().unwrap();
    assert!(complaints.is_empty(), "{complaints:?}");

    drop(browser);
    hear_of_a_change(&cluster, &site, token.trim());
    follow_from_many_pages(&mut cluster, &site, token.trim());
}

/// A page also draws itself again after a long silence, which would hide that it hears nothing.
fn hear_of_a_change(cluster: &Cluster, site: &str, token: &str) {
    let file = cluster.open_folder("marks").unwrap().join("signs");
    let mut page = cluster.host("desk").command("curl");
    page.args(["-skN", "-b", &format!("trainyard={token}"), "-o"]);
    page.arg(&file);
    page.arg(format!("{site}/ui/live?on=workspaces/"));
    let mut page = page.spawn().unwrap();
    let hears = |name: &str| {
        // Without data a browser does not pass it on.
        let sign = format!("event: {name}\ndata: ");
        wait_until(&sign, Duration::from_secs(60), || {
            let heard = std::fs::read_to_string(&file).unwrap_or_default();
            Ok(heard.contains(&sign).then_some(()))
        })
        .unwrap();
    };
    hears("begin");
    cluster
        .command(["workspace", "create", "-n", "third"])
        .unwrap();
    hears("change");
    page.kill().unwrap();
    page.wait().unwrap();
}

/// Two hundred pages follow a log in bounded memory, and others go on.
fn follow_from_many_pages(cluster: &mut Cluster, site: &str, token: &str) {
    const PAGES: usize = 200;
    let marks = cluster.open_folder("marks").unwrap();
    let go = marks.join("go");
    // Everybody reads all of it, and then waits for the last line.
    let script = format!(
        "seq 1 20000; until test -e {}; do sleep 0.2; done; echo the last line",
        go.display()
    );
    cluster.submit("long", &JobFile::custom(&script)).unwrap();
    cluster
        .wait_job("long", "runs", |job| job["executionState"] == "running")
        .unwrap();
    let before = memory(cluster);

    let address = format!("{site}/ui/jobs/{WORKSPACE}/{EXPERIMENT}/long/follow");
    let mut wanted = String::new();
    for page in 0..PAGES {
        let file = marks.join(format!("page-{page}"));
        wanted.push_str(&format!("url = {address}\noutput = {}\n", file.display()));
    }
    let wanted = cluster.write("pages", &wanted).unwrap();
    // As many browsers: each has a connection of its own.
    let mut browsers = cluster.host("desk").command("curl");
    browsers.args([
        "-skN",
        "--no-progress-meter",
        "--http1.1",
        "--parallel",
        "--parallel-immediate",
        "--retry",
        "50",
        "--retry-all-errors",
        "--retry-delay",
        "1",
        "--parallel-max",
    ]);
    browsers.args([
        &PAGES.to_string(),
        "-b",
        &format!("trainyard={token}"),
        "-K",
        &wanted,
    ]);
    let mut browsers = browsers.spawn().unwrap();
    let page = |number: usize| {
        std::fs::read_to_string(marks.join(format!("page-{number}"))).unwrap_or_default()
    };
    let all_say = |said: &str| {
        wait_until("every page has it", Duration::from_secs(180), || {
            std::thread::sleep(Duration::from_millis(500));
            Ok((0..PAGES)
                .all(|number| page(number).contains(said))
                .then_some(()))
        })
        .unwrap();
    };
    all_say("20000");
    let after = memory(cluster);
    assert!(
        after < before + (200 << 10),
        "{before} KiB became {after} KiB"
    );
    cluster
        .submit("other", &JobFile::custom("echo hello"))
        .unwrap();
    assert_eq!(cluster.wait("other").unwrap(), 0);
    std::fs::write(&go, "").unwrap();
    all_say("the last line");
    browsers.kill().unwrap();
    browsers.wait().unwrap();
}

/// KiB that the first scheduler has in memory.
fn memory(cluster: &mut Cluster) -> u64 {
    let pid = cluster.scheduler(1).daemon.pid().unwrap();
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    line.unwrap()
        .trim()
        .trim_end_matches(" kB")
        .parse()
        .unwrap()
}
