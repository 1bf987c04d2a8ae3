//! `trainyard-agent join`: adds a host to an installation.
//!
//! Gets a certificate with a join token, writes the settings and starts the systemd unit. Existing
//! settings are kept.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use trainyard_proto::v1::{JoinGroupRequest, JoinGroupResponse};
use trainyard_runtime::client::join::{self, agent_toml};
use trainyard_runtime::client::site_file;
use trainyard_runtime::daemon::atomic_file;
use trainyard_runtime::outln;
use trainyard_runtime::tls::JoinToken;

use crate::config::{Settings, host_name};
use crate::daemon::PROGRAM;
use crate::node::inventory;
use crate::process::helper::Helper;
use crate::session::call_back;
use crate::sign_in::write_site_file;

/// Where the unit expects the files of the agent.
const DIR: &str = "/etc/trainyard/agent";
const UNIT: &str = "trainyard-agent";
const SYSTEMCTL: &str = "/usr/bin/systemctl";

/// Arguments of `join`.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Address of a scheduler. Can be repeated.
    #[arg(long = "scheduler", value_name = "HOST:PORT", required = true)]
    schedulers: Vec<String>,
    /// Join token, as printed by `trainyard-scheduler init` or `trainyard node token create`.
    #[arg(
        long,
        value_name = "TOKEN",
        env = "TRAINYARD_JOIN_TOKEN",
        hide_env_values = true
    )]
    token: JoinToken,
    /// Name of the node. Default: the name in this host's expired certificate, or the host name.
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Join as a login node: the agent identifies the host's users, and accepts no jobs.
    #[arg(long)]
    no_jobs: bool,
    /// Directory for the settings and the certificate.
    #[arg(long, value_name = "DIR", default_value = DIR)]
    dir: PathBuf,
}

/// Does it, and tells what the host offers.
///
/// # Errors
/// One sentence with the way out.
pub async fn run(args: &JoinArgs) -> Result<(), String> {
    if !args.no_jobs {
        // Before the token is used up.
        super::platform::check().map_err(|error| error.to_string())?;
    }
    let (tls, is_new) = (args.dir.join("tls"), !args.dir.exists());
    let returned = join::return_as_node(&args.schedulers, &args.token, &tls, args.node.as_deref());
    let (node, answer) = match returned.await.map_err(|error| error.to_string())? {
        Some(returned) => returned,
        None => join_as_new(args, &tls).await?,
    };
    let file = args.dir.join("agent.toml");
    if file.exists() {
        outln!(
            "{} already exists and was not changed: it must contain node = \"{node}\" and schedulers = {}{}",
            file.display(),
            join::list(&answer.schedulers),
            if args.no_jobs {
                ", and accept_jobs = false"
            } else {
                ""
            }
        );
    } else {
        let mut text = agent_toml(&node, &answer.schedulers, &[]);
        if args.no_jobs {
            text.push_str("# A login node.\naccept_jobs = false\n");
        } else if args.dir == Path::new(DIR) && Path::new(SYSTEMCTL).exists() {
            // An agent in another directory may be a trial, which must not be able to reboot the
            // host.
            text.push_str(&format!(
                "# Run by `trainyard node reboot`.\nreboot_command = [\"{SYSTEMCTL}\", \"reboot\"]\n"
            ));
        }
        atomic_file::replace_durably(&file, text.as_bytes(), 0o644)
            .map_err(|error| format!("cannot write {}: {error}", file.display()))?;
    }
    publish(&args.dir, &file, &answer)?;
    if args.no_jobs {
        outln!(
            "this host is login node {node}; its users can sign in once an administrator has run `trainyard trusted-host add -n {node}`"
        );
    } else {
        let helper = Helper::new(PathBuf::from(PROGRAM), Duration::from_secs(30));
        outln!(
            "this host is node {node} and offers {}",
            inventory::summary(&helper).await
        );
    }
    let config = Settings::read(&file).and_then(Settings::finish).ok();
    let data_dir = config.filter(|it| it.accept_jobs).map(|it| it.data_dir);
    data_dir.as_deref().inspect(|dir| call_back::clear(dir));
    if args.dir == Path::new(DIR) && join::start_unit(UNIT) {
        if let Some(data_dir) = data_dir {
            check_reachable(&data_dir).await?;
        }
        outln!("{UNIT} is running and will start at boot");
    } else {
        if is_new {
            // Without the unit, the data directory is in here, and jobs and users must reach it.
            // `tls` stays private.
            site_file::open_directory(&args.dir)
                .map_err(|error| format!("cannot open {}: {error}", args.dir.display()))?;
        }
        outln!(
            "start the agent with: trainyard-agent run --config {}",
            file.display()
        );
    }
    Ok(())
}

async fn join_as_new(args: &JoinArgs, tls: &Path) -> Result<(String, JoinGroupResponse), String> {
    let node = match &args.node {
        Some(node) => node.clone(),
        None => host_name().map_err(|error| error.to_string())?,
    };
    let request = JoinGroupRequest {
        node: node.clone(),
        ..JoinGroupRequest::default()
    };
    let joined = join::join(&args.schedulers, &args.token, tls, request).await;
    Ok((node, joined.map_err(|error| error.to_string())?.1))
}

async fn check_reachable(data_dir: &Path) -> Result<(), String> {
    match call_back::wait(data_dir).await.as_deref() {
        Some("") => outln!("the leader can reach this node"),
        Some(problem) => {
            return Err(format!(
                "this host has joined, and need not join again, but it is not usable yet: {problem}"
            ));
        }
        None => outln!(
            "the leader has not confirmed that it can reach this node; see `trainyard node list` and `journalctl -u {UNIT}`"
        ),
    }
    Ok(())
}

/// Writes the client configuration for the host's users: into `/etc/trainyard`, or into a directory
/// that was chosen with `--dir`.
fn publish(dir: &Path, settings: &Path, joined: &JoinGroupResponse) -> Result<(), String> {
    // The agent reports what is wrong with existing settings when it starts.
    let Ok(config) = Settings::read(settings).and_then(Settings::finish) else {
        return Ok(());
    };
    let dir = if dir == Path::new(DIR) {
        Path::new(site_file::DIR)
    } else {
        dir
    };
    let written = site_file::open_directory(dir).and_then(|()| {
        let data = std::path::absolute(&config.data_dir)?;
        write_site_file(dir, &joined.schedulers, &joined.authority, data)
    });
    written.map_err(|error| {
        let file = dir.join(site_file::FILE);
        format!("cannot write {}: {error}", file.display())
    })
}
