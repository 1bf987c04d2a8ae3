//! Users of the dashboard for its tests, and their jobs.

use serde_json::json;
use trainyard_e2e::cluster::{CLUSTER, Cluster, JobFile, WORKSPACE, in_experiment, run};

use crate::dashboard::site;

/// Creates a contributor of the workspace, and returns a token.
pub(crate) fn contributor(cluster: &Cluster, name: &str) -> String {
    let role = format!("contributor:{WORKSPACE}");
    cluster
        .command(["user", "create", "-n", name, "--grant", &role])
        .unwrap();
    let token = cluster
        .command(["token", "create", "--user", name])
        .unwrap();
    token.trim().to_owned()
}

pub(crate) fn submit_as(cluster: &Cluster, token: &str, name: &str, file: &JobFile) {
    let path = cluster.write_job(name, file).unwrap();
    let mut command = cluster.raw_command().unwrap();
    command.env("TRAINYARD_TOKEN", token);
    command.args(in_experiment(
        &["job", "create"],
        &["-c", CLUSTER, "-n", name, "-f", &path],
    ));
    run(command).unwrap().success().unwrap();
}

pub(crate) fn sweep(command: &str) -> JobFile {
    let parameters = json!({ "parameters": [{ "name": "A", "values": ["3", "1", "2"] }] });
    JobFile::custom(command).set("parameterSweep", parameters)
}

/// A user of the pages without a browser.
pub(crate) struct Session<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) token: String,
}

impl Session<'_> {
    /// Requests a page or, with fields, posts a form.
    pub(crate) fn send(&self, address: &str, fields: &[&str]) -> String {
        self.request(&[], address, fields)
    }

    fn request(&self, options: &[&str], address: &str, fields: &[&str]) -> String {
        let mut curl = self.cluster.host("desk").command("curl");
        curl.args(options);
        curl.args(["-sk", "-b", &format!("trainyard={}", self.token)]);
        for field in fields {
            curl.args(["--data-urlencode", field]);
        }
        curl.arg(format!("{}{address}", site(self.cluster, 1)));
        run(curl).unwrap().success().unwrap()
    }

    /// The page that asks about a change to the jobs that these fields of a list select.
    pub(crate) fn ask(&self, list: &str, fields: &[&str]) -> String {
        let hidden = hidden(list.split_once("id=\"bulk\"").map_or("", |(_, form)| form));
        let all = hidden
            .iter()
            .map(String::as_str)
            .chain(fields.iter().copied());
        self.request(&["-G"], "/ui/change", &all.collect::<Vec<_>>())
    }

    /// Posts the form of a page that was loaded before, with its hidden fields.
    pub(crate) fn post(&self, page: &str, address: &str, fields: &[&str]) -> String {
        let hidden = hidden(page);
        let all = hidden
            .iter()
            .map(String::as_str)
            .chain(fields.iter().copied());
        self.send(address, &all.collect::<Vec<_>>())
    }
}

pub(crate) fn assert_has(page: &str, parts: &[&str]) {
    for part in parts {
        assert!(page.contains(part), "{part} is not in {page}");
    }
}

fn hidden(page: &str) -> Vec<String> {
    let inputs = page.split("<input type=\"hidden\" name=\"").skip(1);
    let fields = inputs.filter_map(|rest| {
        let (name, rest) = rest.split_once("\" value=\"")?;
        Some(format!(
            "{name}={}",
            rest.split_once('"')?.0.replace("&amp;", "&")
        ))
    });
    fields.collect()
}
