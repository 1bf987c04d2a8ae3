//! `trainyard dev`: runs schedulers and agents on this machine for evaluation. They are child
//! processes and stop with this command. It is not for production: there is one machine, and the
//! CA's key is stored with the other data.

pub(super) mod daemon;
mod gpus;
mod http;
mod layout;
pub(crate) mod link;
mod ports;

use std::future::{Future, poll_fn};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::task::Poll;
use std::time::Duration;

use clap::Args;
use nix::fcntl::{Flock, FlockArg};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, sleep_until};
use trainyard_proto::v1::{ListMembersRequest, ListMembersResponse, NodeState};
use trainyard_runtime::client::{Client, ConfigFile, discovery};

use crate::api::Api;
use crate::error::{Error, cannot};
use crate::output;
use crate::output::console::note;
use crate::output::text::{count, last_segment};
use daemon::{Daemon, DaemonSpec};
use gpus::Gpus;
use http::{Http, HttpArgs};
use layout::{Layout, LayoutOptions};

/// How long a daemon may take to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// How often to check whether the nodes have registered.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// After this time without being ready the command says what it waits for.
const SLOW_START: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
#[command(
    after_help = "On a host with GPUs, and without --gpus or --nodes, a new site has one node with the host's GPUs. Otherwise its nodes only \
        declare GPUs.\n\n\
        Ctrl-C stops the daemons. The data is kept, and the next `trainyard dev` with the same data directory continues from it. Jobs \
        that are still running are stopped when their node's lease expires, unless you restart the daemons before then."
)]
pub(crate) struct Command {
    /// Number of schedulers [default: as in the existing data directory, or 3]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=9))]
    schedulers: Option<u32>,
    /// Number of nodes [default: as in the existing data directory, 1 with the host's GPUs, or 2]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(0..=64))]
    nodes: Option<u32>,
    /// Number of GPUs that each node declares; no real GPUs are needed [default: as in the
    /// existing data directory, the host's GPUs, or 4]
    #[arg(long, value_name = "COUNT")]
    gpus: Option<u32>,
    /// Data directory [default: ~/.local/share/trainyard/dev, or /var/lib/trainyard-dev for root]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Base port: scheduler N listens on 127.0.0.1, port BASE+N [default: as in the existing data
    /// directory, or 7400]
    #[arg(long, value_name = "BASE")]
    port: Option<u16>,
    /// Account that tasks run as when this command runs as root [default: the agent's default]
    #[arg(long, value_name = "NAME")]
    task_user: Option<String>,
    #[command(flatten)]
    http: HttpArgs,
}

/// Runs until Ctrl-C or SIGTERM, or until no daemon is left.
pub(crate) async fn run(command: Command) -> Result<u8, Error> {
    let scheduler = sibling("trainyard-scheduler")?;
    let agent = sibling("trainyard-agent")?;
    let data = match &command.data {
        Some(data) => data.clone(),
        None => discovery::dev_data().ok_or_else(|| {
            Error::failure("there is no home directory to store the data in; pass `--data DIR`")
        })?,
    };
    let mut wanted = LayoutOptions {
        schedulers: command.schedulers,
        nodes: command.nodes,
        port: command.port,
    };
    let gpus = gpus::choose(&data, command.gpus, wanted, &agent)?;
    let is_real = matches!(gpus, Gpus::Real(_));
    wanted.nodes = wanted.nodes.or(is_real.then_some(1));
    let layout = Layout::open(&data, wanted, &scheduler)?;
    let _lock = lock(&layout)?;
    gpus.keep(&layout.data)?;
    layout.make_storage()?;
    ports::check(&layout.members, &layout.data)?;
    let http = Http::prepare(&layout, &command.http)?;
    // From here on a signal must end the daemons too.
    let mut stop = StopSignals::new()?;
    let mut daemons = Vec::new();
    let programs = (scheduler.as_path(), agent.as_path());
    let result = match start(
        &layout,
        (&command, &gpus),
        programs,
        http.as_ref(),
        &mut daemons,
    ) {
        Ok(()) => {
            introduce(&layout, &gpus, &daemons);
            watch(&layout, http.as_ref(), &mut daemons, &mut stop).await
        }
        Err(error) => Err(error),
    };
    end(&mut daemons, &mut stop).await;
    result.map(|()| 0)
}

/// A program of the same installation.
pub(super) fn sibling(name: &str) -> Result<PathBuf, Error> {
    let own = std::env::current_exe().map_err(|error| {
        Error::failure(format!(
            "cannot determine the path of this program: {error}"
        ))
    })?;
    let path = own.with_file_name(name);
    if path.exists() {
        Ok(path)
    } else {
        Err(Error::failure(format!(
            "{} does not exist; install {name} next to trainyard",
            path.display()
        )))
    }
}

/// Keeps a second `trainyard dev` off the same data.
fn lock(layout: &Layout) -> Result<Flock<std::fs::File>, Error> {
    let path = layout.lock_file();
    let file = std::fs::OpenOptions::new()
        .create(true)
        .write(true)
        .truncate(false)
        .open(&path)
        .map_err(cannot("open", &path))?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|_| {
        Error::failure(format!(
            "another `trainyard dev` is using {}; stop it, or pass `--data DIR --port BASE` to start a second one",
            layout.data.display()
        ))
    })
}

fn start(
    layout: &Layout,
    (command, gpus): (&Command, &Gpus),
    (scheduler, agent): (&Path, &Path),
    http: Option<&Http>,
    daemons: &mut Vec<Daemon>,
) -> Result<(), Error> {
    for (id, _) in &layout.members {
        let name = format!("scheduler-{id}");
        let with_port = http.and_then(|http| http.configs.get(id).cloned());
        let config = with_port.unwrap_or_else(|| layout.scheduler_config(*id));
        let arguments = vec!["run".into(), "--config".into(), config.into()];
        daemons.push(Daemon::start(plan(layout, name, scheduler, arguments))?);
    }
    for (index, node) in (0u32..).zip(&layout.nodes) {
        // An address for each, or MPI and ssh would reach the first node by all of them. All of
        // 127.0.0.0/8 is this machine.
        let address = Ipv4Addr::from(u32::from(Ipv4Addr::LOCALHOST) + index);
        let mut arguments = vec![
            "run".into(),
            "--config".into(),
            layout.agent_config(node).into(),
        ];
        let (listen, address) = (format!("{address}:0"), address.to_string());
        for (flag, value) in [("--listen", listen), ("--address", address)] {
            arguments.extend([flag.into(), value.into()]);
        }
        if let Gpus::Declared(count) = gpus {
            arguments.extend(["--gpus".into(), count.to_string().into()]);
        }
        if let Some(user) = &command.task_user {
            arguments.extend(["--task-user".into(), user.into()]);
        }
        let name = agent_name(node);
        daemons.push(Daemon::start(plan(layout, name, agent, arguments))?);
    }
    Ok(())
}

fn agent_name(node: &str) -> String {
    format!("agent-{node}")
}

fn plan(
    layout: &Layout,
    name: String,
    program: &Path,
    arguments: Vec<std::ffi::OsString>,
) -> DaemonSpec {
    DaemonSpec {
        log: layout.log(&name),
        pid_file: layout.pid_file(&name),
        program: program.to_owned(),
        arguments,
        name,
    }
}

fn introduce(layout: &Layout, gpus: &Gpus, daemons: &[Daemon]) {
    let nodes = layout.nodes.len() as u64;
    let gpus = match gpus {
        Gpus::Real(found) => format!("this host's {found}"),
        Gpus::Declared(gpus) => format!("{} each (declared)", count((*gpus).into(), "GPU")),
    };
    let mut text = format!(
        "{} and {} with {gpus}, data in {}\n",
        count(layout.members.len() as u64, "scheduler"),
        count(nodes, "node"),
        layout.data.display()
    );
    for daemon in daemons {
        let pid = daemon.pid().unwrap_or_default();
        text.push_str(&format!(
            "  {:16} pid {pid:<8} {}\n",
            daemon.name,
            daemon.log.display()
        ));
    }
    text.push_str("use it from another terminal:\n");
    let config = layout.client_config();
    if discovery::config_path().as_ref() != Some(&config) {
        text.push_str(&format!("  export TRAINYARD_CONFIG={}\n", config.display()));
    }
    text.push_str("  trainyard run -- echo hello\n");
    if let Some(links) = sibling("trainyard-slurm")
        .ok()
        .and_then(|it| layout.link_slurm(&it).ok())
    {
        text.push_str(&format!(
            "for sbatch, srun and squeue:\n  export PATH={}:$PATH\n",
            links.display()
        ));
    }
    // The daemons keep running even if stdout is closed.
    let _ = output::write(&text);
}

/// Watches the daemons until a signal comes or none of them is left.
async fn watch(
    layout: &Layout,
    http: Option<&Http>,
    daemons: &mut [Daemon],
    stop: &mut StopSignals,
) -> Result<(), Error> {
    let config = ConfigFile::load(&layout.client_config()).and_then(|file| file.client_config());
    let client = config.and_then(Client::new).map_err(Error::failure)?;
    let api = Api::new(client);
    let slow = tokio::time::Instant::now() + SLOW_START;
    let (mut is_ready, mut is_slow) = (false, false);
    loop {
        tokio::select! {
            () = stop.received() => return Ok(()),
            index = first_end(daemons) => {
                let daemon = &daemons[index];
                report_death(daemon);
                if !daemons.iter().any(Daemon::runs) {
                    return Err(Error::failure("all daemons have exited"));
                }
            }
            (registered, members) = async { (registered(&api).await, members(&api).await) }, if !is_ready => {
                let missing = missing(layout, daemons, &registered);
                is_ready = missing.is_empty()
                    && members.is_some_and(|list| has_final_level(&list, schedulers(daemons)));
                if is_ready {
                    if let Some(http) = http {
                        let _ = output::write(&http.introduce(&api).await?);
                    }
                    let _ = output::write("ready\n");
                } else {
                    sleep(POLL_INTERVAL).await;
                }
            }
            () = sleep_until(slow), if !is_ready && !is_slow => {
                is_slow = true;
                note(&format!("not ready yet; see the logs in {}", layout.data.join("logs").display()));
            }
        }
    }
}

/// Nodes that are ready, as the schedulers see them; none when no scheduler answers.
async fn registered(api: &Api) -> Vec<String> {
    let nodes = api.all_nodes("").await.unwrap_or_default();
    let ready = nodes.iter().filter(|node| node.state() == NodeState::Ready);
    ready
        .map(|node| last_segment(&node.name).to_owned())
        .collect()
}

async fn members(api: &Api) -> Option<ListMembersResponse> {
    api.list_members(ListMembersRequest::default()).await.ok()
}

fn schedulers(daemons: &[Daemon]) -> usize {
    let running = daemons.iter().filter(|daemon| daemon.runs());
    running
        .filter(|daemon| daemon.name.starts_with("scheduler-"))
        .count()
}

/// Whether the feature level is as high as the `running` schedulers can raise it. A new site
/// refuses most requests until its last scheduler has started.
fn has_final_level(list: &ListMembersResponse, running: usize) -> bool {
    // An unreachable scheduler has level 0.
    let lowest = list.members.iter().map(|member| member.feature_level).min();
    running < list.members.len()
        || lowest.is_some_and(|level| (1..=list.feature_level).contains(&level))
}

/// The nodes that are not ready. The schedulers remember nodes of an earlier run until their leases
/// expire, so this run's agent must also have logged its registration.
fn missing(layout: &Layout, daemons: &[Daemon], registered: &[String]) -> Vec<String> {
    let is_ready = |node: &&String| {
        let name = agent_name(node);
        registered.contains(*node)
            && daemons
                .iter()
                .any(|daemon| daemon.name == name && daemon.has_logged("trainyard-agent ready"))
    };
    layout
        .nodes
        .iter()
        .filter(|node| !is_ready(node))
        .cloned()
        .collect()
}

/// Waits until a running daemon exits, and returns its index.
async fn first_end(daemons: &mut [Daemon]) -> usize {
    let mut ends: Vec<_> = daemons
        .iter_mut()
        .enumerate()
        .filter(|(_, daemon)| daemon.runs())
        .map(|(index, daemon)| {
            Box::pin(async move {
                daemon.ended().await;
                index
            })
        })
        .collect();
    poll_fn(|context| {
        for end in &mut ends {
            if let Poll::Ready(index) = end.as_mut().poll(context) {
                return Poll::Ready(index);
            }
        }
        Poll::Pending
    })
    .await
}

fn report_death(daemon: &Daemon) {
    note(&format!(
        "{} exited unexpectedly ({}); the other daemons keep running. The last lines of its log:",
        daemon.name,
        daemon.how_it_ended()
    ));
    for line in daemon.last_lines() {
        note(&format!("  {line}"));
    }
}

/// Stops the agents first, so that they can notify the schedulers. A second signal kills all
/// daemons.
async fn end(daemons: &mut [Daemon], stop: &mut StopSignals) {
    if daemons.iter().any(Daemon::runs) {
        note("stopping the daemons; their data is kept");
    }
    tokio::select! {
        () = end_in_order(daemons) => return,
        () = stop.received() => {}
    }
    for daemon in daemons.iter_mut() {
        daemon.end(Duration::ZERO).await;
    }
}

async fn end_in_order(daemons: &mut [Daemon]) {
    for is_scheduler in [false, true] {
        let is_of_kind = |daemon: &Daemon| daemon.name.starts_with("scheduler-") == is_scheduler;
        for daemon in daemons.iter().filter(|daemon| is_of_kind(daemon)) {
            daemon.request_stop();
        }
        for daemon in daemons.iter_mut().filter(|daemon| is_of_kind(daemon)) {
            daemon.end(STOP_TIMEOUT).await;
        }
    }
}

/// Signals that ask this command to stop.
pub(super) struct StopSignals {
    signals: Vec<tokio::signal::unix::Signal>,
}

impl StopSignals {
    pub(super) fn new() -> Result<Self, Error> {
        let kinds = [
            SignalKind::interrupt(),
            SignalKind::terminate(),
            SignalKind::hangup(),
        ];
        let signals: Result<Vec<_>, _> = kinds.into_iter().map(signal).collect();
        let signals =
            signals.map_err(|error| Error::failure(format!("cannot wait for signals: {error}")))?;
        Ok(Self { signals })
    }

    pub(super) async fn received(&mut self) {
        poll_fn(|context| {
            for signal in &mut self.signals {
                if signal.poll_recv(context).is_ready() {
                    return Poll::Ready(());
                }
            }
            Poll::Pending
        })
        .await;
    }
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::Member;

    use super::*;

    #[test]
    fn a_site_waits_for_a_slow_scheduler_but_not_for_one_that_has_exited() {
        let member = |feature_level| Member {
            feature_level,
            ..Member::default()
        };
        let list = |feature_level, levels: [u32; 3]| ListMembersResponse {
            feature_level,
            members: levels.map(member).into(),
            ..ListMembersResponse::default()
        };
        assert!(!has_final_level(&list(1, [0, 9, 9]), 3));
        assert!(!has_final_level(&list(1, [9, 9, 9]), 3));
        assert!(has_final_level(&list(9, [9, 9, 9]), 3));
        assert!(has_final_level(&list(9, [0, 9, 9]), 2));
    }
}
