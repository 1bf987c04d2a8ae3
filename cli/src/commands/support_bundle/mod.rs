//! `trainyard support-bundle`: writes diagnostics of the site and this host to one text file.
//!
//! The allowlists in `redact` decide what is included, so a secret in a new setting or in a job
//! never reaches the bundle. The file is plain text, so that the sender can review it first.

mod redact;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use tokio::process::Command;
use trainyard_proto::v1::{ListJobsRequest, ListMembersRequest};
use trainyard_runtime::daemon::atomic_file::replace;
use trainyard_runtime::daemon::program::{self, Keep};
use trainyard_shared::text::json::to_json;

use crate::api::Api;
use crate::context::Context;
use crate::error::{Error, cannot};
use crate::output::text::now;

/// Settings of the daemons on a host that was installed by packages or by
/// `docs/admin/manual-installation.md`.
const SETTINGS: [&str; 2] = [
    "/etc/trainyard/scheduler/scheduler.toml",
    "/etc/trainyard/agent/agent.toml",
];
/// Diagnostic commands that run on this host.
const COMMANDS: [&[&str]; 8] = [
    &["uname", "-a"],
    &["df", "-h"],
    &["trainyard-scheduler", "--version"],
    &["trainyard-agent", "--version"],
    &["timedatectl", "show"],
    &[
        "systemctl",
        "--no-pager",
        // Not `status`, which shows the command lines of jobs.
        "show",
        "--property=Id,ActiveState,SubState,Result,NRestarts,ActiveEnterTimestamp",
        "trainyard-*",
    ],
    &[
        "journalctl",
        "--no-pager",
        "--output=short-iso",
        "--lines=3000",
        "--unit=trainyard-scheduler",
    ],
    &[
        "journalctl",
        "--no-pager",
        "--output=short-iso",
        "--lines=3000",
        "--unit=trainyard-agent",
    ],
];
/// How many jobs the bundle includes.
const JOBS: u32 = 200;
/// Timeout for each diagnostic command.
const COMMAND_MAX: Duration = Duration::from_secs(20);
/// Most bytes of a program's output.
const OUTPUT_MAX: usize = 16 << 20;

#[derive(Debug, Args)]
#[command(
    after_help = "The bundle contains the state of the schedulers, nodes, clusters and recent jobs, and the settings and logs of the daemons on \
        this host, so run the command on the affected host. It omits keys, the environment variables and command lines of jobs, and \
        all settings that could contain a password. The file is plain text: review it before you send it."
)]
pub(crate) struct SupportArgs {
    /// File to write [default: trainyard-support-TIME.txt]
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
}

pub(crate) async fn run(context: &Context, args: &SupportArgs) -> Result<u8, Error> {
    let taken = prost_types::Timestamp { nanos: 0, ..now() }.to_string();
    let name = || {
        PathBuf::from(format!(
            "trainyard-support-{}.txt",
            taken.replace([':', '-'], "")
        ))
    };
    let file = args.file.clone().unwrap_or_else(name);
    let mut text = format!("trainyard {} at {taken}\n", env!("TRAINYARD_VERSION"));
    match context.api() {
        Ok(api) => site(&api, &mut text).await,
        Err(error) => text += &section("the schedulers could not be queried", &error.to_string()),
    }
    for path in SETTINGS.iter().map(Path::new) {
        if let Ok(settings) = crate::input::read_text(path) {
            text += &section(&path.display().to_string(), &redact::settings(&settings));
        }
    }
    for words in COMMANDS {
        text += &section(&words.join(" "), &redact::log(&said(words).await));
    }
    replace(&file, text.as_bytes(), 0o600).map_err(cannot("write", &file))?;
    let file = file.display().to_string();
    let text = format!("wrote {file}; review it before you send it\n");
    context
        .output()
        .text_or_value(&text, &serde_json::json!({"file": file}))?;
    Ok(0)
}

fn section(title: &str, body: &str) -> String {
    format!("\n==== {title}\n{}\n", body.trim_end())
}

/// Appends the schedulers' state. A failed section does not stop the others.
async fn site(api: &Api, text: &mut String) {
    let members = api.list_members(ListMembersRequest {}).await;
    let members = members.map(|answer| answer.members.iter().map(to_json).collect());
    let nodes = api.all_nodes("").await;
    let nodes = nodes.map(|nodes| nodes.iter().map(to_json).collect());
    let clusters = api.all_clusters("workspaces/-").await;
    let clusters = clusters.map(|clusters| clusters.iter().map(to_json).collect());
    let last = ListJobsRequest {
        parent: "workspaces/-/experiments/-".to_owned(),
        order_by: "creation_time desc".to_owned(),
        page_size: JOBS,
        ..ListJobsRequest::default()
    };
    let jobs = api.list_jobs(last).await;
    let jobs = jobs.map(|page| page.jobs.iter().map(to_json).map(redact::job).collect());
    for (title, found) in [
        ("members", members),
        ("nodes", nodes),
        ("clusters", clusters),
        ("recent jobs", jobs),
    ] {
        let body = found.map(|items: Vec<_>| {
            let lines = items
                .into_iter()
                .map(|item| format!("{}\n", redact::resource(item)));
            lines.collect::<String>()
        });
        let body = body.unwrap_or_else(|status| format!("not available: {}", status.message()));
        *text += &section(title, &redact::log(&body));
    }
}

/// A program's output, or why it could not run.
async fn said(words: &[&str]) -> String {
    let [program, arguments @ ..] = words else {
        return String::new();
    };
    let mut command = Command::new(program);
    match program::run(command.args(arguments), COMMAND_MAX, Keep::Last(OUTPUT_MAX)).await {
        Ok(finished) if finished.status.is_some() => finished.stdout + &finished.stderr,
        Ok(_) => "timed out".to_owned(),
        Err(error) => error.to_string(),
    }
}
