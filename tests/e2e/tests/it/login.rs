//! Users sign in with an invitation, and with a real OpenID Connect provider: from the command and
//! in the dashboard.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use serde_json::{Value, json};
use trainyard_e2e::browser::Browser;
use trainyard_e2e::cluster::{Cluster, Finished};
use trainyard_e2e::{output, wait_until};

use crate::clients::python_package;

const TIMEOUT: Duration = Duration::from_secs(90);

/// Runs `trainyard` with these words as the administrator.
fn admin(cluster: &Cluster, words: &str) -> String {
    cluster.command(words.split_whitespace()).unwrap()
}

/// The arguments for a command line with the profile of this computer.
fn on(computer: &str, line: &str) -> Vec<String> {
    let words = line.trim_start_matches("trainyard ");
    let words = format!("{words} --config {computer}/config.toml");
    words.split_whitespace().map(str::to_owned).collect()
}

fn attempt(cluster: &Cluster, computer: &str, line: &str) -> Finished {
    cluster.attempt(on(computer, line)).unwrap()
}

fn wait_audited(cluster: &Cluster, words: &str) {
    let probe = || {
        Ok(admin(cluster, "audit -o json")
            .contains(words)
            .then_some(()))
    };
    wait_until(&format!("the audit trail has {words:?}"), TIMEOUT, probe).unwrap();
}

#[test]
fn an_invited_user_signs_in_once_renews_and_signs_out() {
    let cluster = Cluster::builder().schedulers(1).nodes(0).start().unwrap();
    let line = admin(&cluster, "user invite ann --grant reader");
    assert_eq!(line.lines().count(), 1, "{line}");
    let run = |computer, line: &str| attempt(&cluster, computer, line);

    // Neither a configuration that is in the way nor a wrong fingerprint uses up the invitation.
    let in_the_way = cluster.attempt(line.split_whitespace().skip(1)).unwrap();
    in_the_way.refused(1, &["--force"]).unwrap();
    let (rest, last) = line.trim().split_at(line.trim().len() - 1);
    let other = format!("{rest}{}", if last == "A" { "B" } else { "A" });
    let refused = run("laptop", &other);
    refused.refused(1, &["certificate authority"]).unwrap();

    let said = run("laptop", &line).success().unwrap();
    assert!(said.starts_with("signed in as ann"), "{said}");
    let shown = run("laptop", "user show");
    assert!(
        shown.stdout.contains("reader") && shown.stderr.is_empty(),
        "{shown:?}"
    );
    run("other", &line).refused(1, &["already used"]).unwrap();

    let short = admin(&cluster, "token create --user ann --expires-after 2d");
    fs::write(cluster.folder().join("laptop/config.login/token"), &short).unwrap();
    let warned = run("laptop", "user show").stderr;
    assert!(
        warned.contains("expires in") && warned.contains("`trainyard login`"),
        "{warned}"
    );
    let program =
        "import asyncio, trainyard; from trainyard.v1.access_pb2 import WhoAmIRequest as W
client = trainyard.Client(); client.call(W()); client.call(W())
asyncio.run(trainyard.AsyncClient().call(W()))";
    let package = python_package(&cluster.open_folder("python").unwrap());
    let mut python = Command::new("/usr/bin/python3");
    python.args(["-c", program]).env("PYTHONPATH", package);
    python.env(
        "TRAINYARD_CONFIG",
        cluster.folder().join("laptop/config.toml"),
    );
    let warned = trainyard_e2e::cluster::run(python).unwrap().stderr;
    assert_eq!(warned.matches("token expires").count(), 2, "{warned}");
    let renewals = [(); 3].map(|()| {
        let mut login = cluster.raw_command().unwrap();
        login.args(on("laptop", "login")).spawn().unwrap()
    });
    for mut renewal in renewals {
        assert!(renewal.wait().unwrap().success());
    }
    assert_eq!(run("laptop", "user show").stderr, "");

    let tokens = || {
        admin(&cluster, "token list --user ann -o name")
            .lines()
            .count()
    };
    assert_eq!(tokens(), 5);
    run("laptop", "logout").success().unwrap();
    assert_eq!(tokens(), 4);
    run("laptop", "login")
        .refused(1, &["no single sign-on"])
        .unwrap();
}

/// Three schedulers, and the provider of `tests/data/oidc_provider.mjs` on their network.
struct Site {
    provider: Option<Child>,
    cluster: Cluster,
    directory: PathBuf,
    issuer: String,
}

impl Drop for Site {
    fn drop(&mut self) {
        self.stop_provider();
    }
}

impl Site {
    /// The provider is not started yet.
    fn start() -> Self {
        let builder = Cluster::builder().schedulers(3).nodes(0).host("desk");
        let mut cluster = builder.prepare().unwrap();
        let directory = cluster.open_folder("provider").unwrap();
        let address = cluster.net().address();
        let certificate = format!(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem -subj /CN=test \
             -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:{address}"
        );
        let mut openssl = Command::new("openssl");
        output(openssl.args(certificate.split(' ')).current_dir(&directory)).unwrap();
        let (issuer, ca) = (
            format!("https://{address}:9443"),
            directory.join("cert.pem"),
        );
        for (id, member) in cluster.members().to_vec() {
            let path = cluster.scheduler_config(id);
            fs::write(path.with_file_name("secret"), "a secret: with+signs\n").unwrap();
            let tables = format!(
                "\n[http]\nlisten = '{}:7480'\n[oidc]\nissuer = '{issuer}'\nclient_id = 'trainyard'\nclient_secret_file = 'secret'\n\
                 ca = {ca:?}\nusername_claim = 'preferred_username'\n",
                member.ip()
            );
            let mut file = OpenOptions::new().append(true).open(path).unwrap();
            file.write_all(tables.as_bytes()).unwrap();
            cluster.scheduler(id).daemon.start().unwrap();
        }
        cluster.wait_ready().unwrap();
        cluster.wait_feature_level().unwrap();
        admin(&cluster, "workspace create vision");
        admin(
            &cluster,
            "group update -n oidc:vision --grant contributor:vision",
        );
        admin(&cluster, "user enforce --yes");
        Self {
            provider: None,
            cluster,
            directory,
            issuer,
        }
    }

    fn dashboard(&self, member: u64) -> String {
        let mut members = self.cluster.members().iter();
        let (_, address) = members.find(|(id, _)| *id == member).unwrap();
        format!("https://{}:7480", address.ip())
    }

    /// Starts it with a new signing key.
    fn start_provider(&mut self) {
        self.stop_provider();
        let ready = self.directory.join("ready");
        let _ = fs::remove_file(&ready);
        let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let provider = Command::new("node")
            .arg(tests.join("data/oidc_provider.mjs"))
            .arg(tests.join("../target/frameworks/oidc-provider/node_modules"))
            .arg(&self.directory)
            .args([self.cluster.net().address().to_string(), "9443".to_owned()])
            .args((1..=3).map(|id| format!("{}/ui/sso/callback", self.dashboard(id))))
            .stdin(Stdio::piped())
            .spawn();
        self.provider = Some(provider.unwrap());
        wait_until("the provider listens", TIMEOUT, || {
            Ok(ready.exists().then_some(()))
        })
        .unwrap();
    }

    fn stop_provider(&mut self) {
        if let Some(mut provider) = self.provider.take() {
            let _ = provider.kill();
            let _ = provider.wait();
        }
    }

    /// Chooses the account of the next sign-in, and empties curl's cookies.
    fn account(&self, subject: &str, name: &str, groups: &[&str], forged: &Value) {
        let account = json!({ "sub": subject, "preferred_username": name, "groups": groups, "forged": forged });
        fs::write(self.directory.join("account.json"), account.to_string()).unwrap();
        fs::write(self.directory.join("cookies"), "").unwrap();
    }

    fn curl(&self, flags: &str, url: &str) -> String {
        let words = format!("-sS --insecure --noproxy * -b cookies -c cookies {flags}");
        let mut curl = Command::new("curl");
        let curl = curl.args(words.split_whitespace()).arg(url);
        output(curl.current_dir(&self.directory)).unwrap()
    }

    /// Opens a page that leads to the provider's sign-in page, and returns the link on that page.
    fn reach_provider(&self, flags: &str, url: &str) -> String {
        let flags = format!("{flags} -L -o /dev/null -w %{{url_effective}}");
        format!("{}/done", self.curl(&flags, url))
    }

    /// Runs a `trainyard login` line, and signs in at the page that it prints.
    fn login(&self, computer: &str, line: &str) -> Finished {
        let mut login = self.cluster.background(on(computer, line)).unwrap();
        let url = login.wait_error_line(&self.issuer).unwrap();
        let url = url.trim();
        let link = match url.split_once("?user_code=") {
            None => self.reach_provider("", url),
            Some((page, code)) => {
                let form = self.curl("", page);
                let (_, rest) = form.split_once(r#"name="xsrf" value=""#).unwrap();
                let (xsrf, _) = rest.split_once('"').unwrap();
                self.reach_provider(
                    &format!("-d xsrf={xsrf}&user_code={code}&confirm=yes"),
                    page,
                )
            }
        };
        self.curl("-L", &link);
        login.finish(TIMEOUT).unwrap()
    }
}

#[test]
#[ignore = "needs tests/setup/frameworks"]
fn the_command_signs_in_at_a_provider_and_gets_the_roles_of_its_groups() {
    let mut site = Site::start();
    let line = admin(&site.cluster, "user invite --sso");
    let down = attempt(&site.cluster, "laptop", &line);
    down.refused(1, &["identity provider", "unavailable"])
        .unwrap();
    let probe = || {
        let status = site.cluster.attempt(["status"])?;
        Ok(status.stdout.contains("oidc.proxy").then_some(()))
    };
    wait_until("the status names the provider", TIMEOUT, probe).unwrap();

    site.start_provider();
    site.account("1", "ann", &["vision", "staff"], &Value::Null);
    site.login("laptop", &line).success().unwrap();
    let create = "experiment create -w vision -n e";
    attempt(&site.cluster, "laptop", create).success().unwrap();

    for (subject, name, groups, forged, why) in [
        (
            "2",
            "admin",
            "vision",
            Value::Null,
            "not linked to your account",
        ),
        (
            "2",
            "ann",
            "vision",
            Value::Null,
            "not linked to your account",
        ),
        ("2", "bob", "staff", Value::Null, "has a role here"),
        (
            "1",
            "ann",
            "vision",
            json!({ "iss": "https://other.example" }),
            "wrong issuer",
        ),
        (
            "1",
            "ann",
            "vision",
            json!({ "aud": "other" }),
            "wrong audience",
        ),
    ] {
        site.account(subject, name, &[groups], &forged);
        site.login("other", &line).refused(1, &[why]).unwrap();
        wait_audited(&site.cluster, why);
    }
    admin(&site.cluster, "user create bob --grant reader");
    admin(&site.cluster, "user link bob --subject 2");
    site.account("2", "robert", &[], &Value::Null);
    let said = site.login("other", &line).success().unwrap();
    assert!(said.starts_with("signed in as bob"), "{said}");

    // Without a list of groups, only Bob has a role.
    let overage = json!({ "_claim_names": { "groups": "elsewhere" }, "updated_at": "today" });
    for (subject, forged, refusal) in [
        ("3", &Value::Null, Some("no claim `groups`")),
        ("3", &overage, Some("too many")),
        ("1", &overage, Some("too many")),
        ("2", &overage, None),
    ] {
        site.account(subject, "cy", &[], forged);
        let account = json!({ "sub": subject, "preferred_username": "cy", "forged": forged });
        fs::write(site.directory.join("account.json"), account.to_string()).unwrap();
        let login = site.login("third", &line);
        match refusal {
            Some(why) => {
                login.refused(1, &[why]).unwrap();
            }
            None => assert!(login.success().unwrap().starts_with("signed in as bob")),
        }
    }

    site.stop_provider();
    let list = "experiment list -w vision";
    attempt(&site.cluster, "laptop", list).success().unwrap();

    // The provider has a new key, and Ann has another name and has left the group.
    site.start_provider();
    site.account("1", "anna", &["staff"], &Value::Null);
    let said = site.login("laptop", "login --browser").success().unwrap();
    assert!(said.starts_with("signed in as ann "), "{said}");
    let denied = attempt(&site.cluster, "laptop", list);
    denied.refused(1, &["does not have the role"]).unwrap();
}

#[test]
#[ignore = "needs tests/setup/frameworks"]
fn the_dashboard_signs_in_at_a_provider_across_schedulers_and_refuses_a_replay() {
    let mut site = Site::start();
    site.start_provider();
    site.account("1", "ann", &["vision"], &Value::Null);
    let sessions = |site: &Site| {
        admin(&site.cluster, "token list --user ann -o name")
            .lines()
            .count()
    };

    let browser = Browser::open(site.cluster.host("desk")).unwrap();
    let nodes = format!("{}/ui/nodes", site.dashboard(1));
    browser.go(&nodes).unwrap();
    browser.click("#sso").unwrap();
    browser.click("#continue").unwrap();
    browser.wait_text("form.out", "Sign out").unwrap();
    assert_eq!((browser.address().unwrap(), sessions(&site)), (nodes, 1));
    browser.click("form.out button").unwrap();
    browser.wait_text("form.sign-in", "single sign-on").unwrap();
    assert_eq!(sessions(&site), 0);

    let short = admin(&site.cluster, "token create --user ann --expires-after 2d");
    browser.write("#token", short.trim()).unwrap();
    browser.click("form.sign-in button").unwrap();
    browser.wait_text("#expiry", "expires").unwrap();

    // The sign-in starts at the leader, which dies, and a load balancer sends the callback to
    // another scheduler.
    let leader = site.cluster.leader().unwrap();
    let (first, second) = (site.dashboard(leader), site.dashboard(leader % 3 + 1));
    let link = site.reach_provider("", &format!("{first}/ui/sso"));
    let redirect = |url: &str| site.curl("-o /dev/null -w %{redirect_url}", url);
    let callback = redirect(&redirect(&link));
    assert!(callback.starts_with(&first), "{callback}");
    let flags = format!("--connect-to ::{}", second.trim_start_matches("https://"));
    let jar = site.directory.join("cookies");
    let cookies = fs::read(&jar).unwrap();
    site.cluster.scheduler(leader).daemon.kill().unwrap();

    fs::write(&jar, "").unwrap();
    let page = site.curl(&flags, &callback);
    assert!(page.contains("was not started here"), "{page}");
    fs::write(&jar, &cookies).unwrap();
    let page = site.curl(&flags, &callback);
    assert!(page.contains("You are signed in"), "{page}");
    fs::write(&jar, &cookies).unwrap();
    let page = site.curl(&flags, &callback);
    assert!(page.contains("already used"), "{page}");
    wait_audited(&site.cluster, "already used");
}
