//! Creates the hosts, certificates and configuration of a cluster, and starts it.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use tempfile::TempDir;

use super::binaries::Binary;
use super::config::{AgentSettings, Layout, Timing, scheduler_address};
use super::machine::Machine;
use super::member::Member;
use super::running::{CLIENT, Cluster};
use crate::error::{Context, Result};
use crate::hosts::{Host, Manager, Net, Uml};

const MACHINE_MEMORY_MIB: u32 = 512;
/// Where a machine's agent keeps its data: in memory, as its disk is the test's own and read-only.
const MACHINE_DATA: &str = "/run/trainyard";

/// What to start. Made by [`Cluster::builder`].
pub struct Builder {
    schedulers: u64,
    nodes: usize,
    machines: usize,
    manager: Manager,
    hosts: Vec<String>,
    gpus: Option<u32>,
    timing: Timing,
    lease_witnesses: bool,
    task_user: Option<String>,
    isolation_settings: bool,
    snapshot_log_bytes: Option<u64>,
}

impl Cluster {
    /// One scheduler and one node with 4 GPUs, unless told otherwise.
    pub fn builder() -> Builder {
        Builder::default()
    }
}

impl Default for Builder {
    fn default() -> Self {
        Self {
            schedulers: 1,
            nodes: 1,
            machines: 0,
            manager: Manager::Script,
            hosts: Vec::new(),
            gpus: Some(4),
            timing: Timing::default(),
            lease_witnesses: false,
            task_user: None,
            isolation_settings: true,
            snapshot_log_bytes: None,
        }
    }
}

impl Builder {
    /// How many schedulers. Default: 1.
    pub fn schedulers(mut self, count: u64) -> Self {
        self.schedulers = count;
        self
    }

    /// How many nodes, named `node-1` and so on. Default: 1.
    pub fn nodes(mut self, count: usize) -> Self {
        self.nodes = count;
        self
    }

    /// How many nodes with a kernel of their own, named `machine-1` and so on. Default: 0.
    pub fn machines(mut self, count: usize) -> Self {
        self.machines = count;
        self
    }

    /// Machines are run by systemd, and their agents by the unit that administrators install.
    pub fn systemd(mut self) -> Self {
        self.manager = Manager::Systemd;
        self
    }

    /// One more host, with no daemon of Trainyard: an NFS server's. Machines know only the names of
    /// hosts that were there first.
    pub fn host(mut self, name: &str) -> Self {
        self.hosts.push(name.to_owned());
        self
    }

    /// How many GPUs each node declares. Default: 4.
    pub fn gpus(mut self, count: u32) -> Self {
        self.gpus = Some(count);
        self
    }

    /// Nodes have the GPUs that their driver names. Give them one before they start.
    pub fn gpus_of_driver(mut self) -> Self {
        self.gpus = None;
        self
    }

    /// Leases and election times.
    pub fn timing(mut self, timing: Timing) -> Self {
        self.timing = timing;
        self
    }

    /// Sets `lease_witnesses` and the limits for users and tokens, as on a new site. Otherwise they
    /// are absent, so that older releases can read the file.
    pub fn lease_witnesses(mut self) -> Self {
        self.lease_witnesses = true;
        self
    }

    /// The user that runs tasks. Default: the agent's own default.
    pub fn task_user(mut self, name: &str) -> Self {
        self.task_user = Some(name.to_owned());
        self
    }

    /// Agents have no settings for isolation, as in a file from a template. Default: all users may
    /// share an account, and the defaults are spelt out for agents of release 0.2.0.
    pub fn without_isolation_settings(mut self) -> Self {
        self.isolation_settings = false;
        self
    }

    /// Bytes of log after which a scheduler takes a snapshot. Default: the daemon's own.
    pub fn snapshot_log_bytes(mut self, bytes: u64) -> Self {
        self.snapshot_log_bytes = Some(bytes);
        self
    }

    /// Starts everything and waits until every daemon is ready and all features can be used.
    pub fn start(self) -> Result<Cluster> {
        let mut cluster = self.prepare()?;
        for scheduler in cluster.schedulers.values_mut() {
            scheduler.daemon.start()?;
        }
        for node in cluster.nodes.values_mut() {
            node.daemon.start()?;
        }
        cluster.wait_ready()?;
        cluster.wait_feature_level()?;
        for machine in cluster.machines.values_mut() {
            machine.start_agent()?;
        }
        Ok(cluster)
    }

    /// Makes hosts, certificates and configuration, boots the machines, and starts no daemon.
    pub fn prepare(self) -> Result<Cluster> {
        // Short, so that jobs in containers get a `TMPDIR`, as with the default `data_dir`.
        let folder = TempDir::with_prefix("trainyard-").cannot("make a temporary folder")?;
        // Tasks run as another user and must reach their directories.
        fs::set_permissions(folder.path(), Permissions::from_mode(0o755))
            .cannot("open the cluster's folder")?;
        let layout = Layout::new(folder.path());
        let net = Net::new()?;
        let mut scheduler_hosts = Vec::new();
        for id in 1..=self.schedulers {
            scheduler_hosts.push((id, net.host(&format!("scheduler-{id}"))?));
        }
        let members: Vec<_> = scheduler_hosts
            .iter()
            .map(|(id, host)| (*id, scheduler_address(host)))
            .collect();
        let node_names = names("node", self.nodes);
        let machine_names = names("machine", self.machines);
        let all_nodes = [node_names.clone(), machine_names.clone()].concat();
        layout.init(&members, &all_nodes, CLIENT)?;
        layout.write_client(CLIENT, &members)?;

        let mut schedulers = BTreeMap::new();
        for (id, host) in scheduler_hosts {
            let file = layout.write_scheduler(
                id,
                &members,
                (&self.timing, self.lease_witnesses),
                self.snapshot_log_bytes,
            )?;
            let log = layout.log(host.name());
            let member = Member::new(host, Binary::Scheduler, file, &log)?;
            schedulers.insert(id, member);
        }
        let mut nodes = BTreeMap::new();
        for name in node_names {
            let host = net.host(&name)?;
            let file = self.write_agent(&layout, &host, &members)?;
            let log = layout.log(&name);
            nodes.insert(name, Member::new(host, Binary::Agent, file, &log)?);
        }
        let mut hosts = BTreeMap::new();
        for name in &self.hosts {
            hosts.insert(name.clone(), net.host(name)?);
        }
        let mut machines = BTreeMap::new();
        for name in machine_names {
            let uml = Uml::boot_with(self.manager, &net, &name, folder.path(), MACHINE_MEMORY_MIB)?;
            let settings = AgentSettings {
                node: &name,
                address: uml.address(),
                data_dir: PathBuf::from(MACHINE_DATA),
                gpus: self.gpus,
                task_user: self.task_user.as_deref(),
                isolation_settings: self.isolation_settings,
            };
            let file = layout.write_agent(&settings, &members)?;
            let log = layout.log(&name);
            machines.insert(name, Machine::new(uml, self.manager, file, log));
        }
        Ok(Cluster {
            schedulers,
            nodes,
            machines,
            hosts,
            members,
            install: layout.install(),
            client_config: layout.client_config(CLIENT),
            net,
            folder: Some(folder),
        })
    }

    fn write_agent(
        &self,
        layout: &Layout,
        host: &Host,
        members: &[(u64, std::net::SocketAddr)],
    ) -> Result<PathBuf> {
        let settings = AgentSettings {
            node: host.name(),
            address: host.address(),
            data_dir: layout.agent_data(host.name()),
            gpus: self.gpus,
            task_user: self.task_user.as_deref(),
            isolation_settings: self.isolation_settings,
        };
        layout.write_agent(&settings, members)
    }
}

fn names(prefix: &str, count: usize) -> Vec<String> {
    (1..=count)
        .map(|number| format!("{prefix}-{number}"))
        .collect()
}
