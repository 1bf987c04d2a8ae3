//! A running cluster: access to its daemons and hosts, and its cleanup.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use super::machine::Machine;
use super::member::Member;
use crate::error::Result;
use crate::hosts::{Host, Net};

/// The client that `init` makes a certificate for.
pub(super) const CLIENT: &str = "admin";

/// A running cluster. Dropping it ends every process and removes its directory.
pub struct Cluster {
    pub(super) schedulers: BTreeMap<u64, Member>,
    pub(super) nodes: BTreeMap<String, Member>,
    pub(super) machines: BTreeMap<String, Machine>,
    pub(super) hosts: BTreeMap<String, Host>,
    pub(super) members: Vec<(u64, SocketAddr)>,
    pub(super) install: PathBuf,
    pub(super) client_config: PathBuf,
    pub(super) net: Net,
    pub(super) folder: Option<TempDir>,
}

impl Cluster {
    /// The scheduler with this id, counted from 1.
    ///
    /// # Panics
    /// When there is none: the test is wrong.
    #[allow(
        clippy::panic,
        reason = "a scenario that names a scheduler it did not ask for cannot go on"
    )]
    pub fn scheduler(&mut self, id: u64) -> &mut Member {
        self.schedulers
            .get_mut(&id)
            .unwrap_or_else(|| panic!("this cluster has no scheduler {id}"))
    }

    /// The node with this name, such as `node-1`.
    ///
    /// # Panics
    /// When there is none: the test is wrong.
    #[allow(
        clippy::panic,
        reason = "a scenario that names a node it did not ask for cannot go on"
    )]
    pub fn node(&mut self, name: &str) -> &mut Member {
        self.nodes
            .get_mut(name)
            .unwrap_or_else(|| panic!("this cluster has no node {name}"))
    }

    /// The node with a kernel of its own and this name, such as `machine-1`.
    ///
    /// # Panics
    /// When there is none: the test is wrong.
    #[allow(
        clippy::panic,
        reason = "a scenario that names a machine it did not ask for cannot go on"
    )]
    pub fn machine(&mut self, name: &str) -> &mut Machine {
        self.machines
            .get_mut(name)
            .unwrap_or_else(|| panic!("this cluster has no machine {name}"))
    }

    /// A host that the builder was asked for.
    ///
    /// # Panics
    /// When there is none: the test is wrong.
    #[allow(
        clippy::panic,
        reason = "a scenario that names a host it did not ask for cannot go on"
    )]
    pub fn host(&self, name: &str) -> &Host {
        self.hosts
            .get(name)
            .unwrap_or_else(|| panic!("this cluster has no host {name}"))
    }

    /// All schedulers by id.
    pub fn schedulers(&mut self) -> impl Iterator<Item = (u64, &mut Member)> {
        self.schedulers.iter_mut().map(|(id, member)| (*id, member))
    }

    /// All nodes without a kernel of their own.
    pub fn nodes(&mut self) -> impl Iterator<Item = &mut Member> {
        self.nodes.values_mut()
    }

    /// Ids and addresses of the schedulers.
    pub fn members(&self) -> &[(u64, SocketAddr)] {
        &self.members
    }

    /// The network.
    pub fn net(&self) -> &Net {
        &self.net
    }

    /// A directory that every host sees, tasks included, and that goes with the cluster.
    pub fn folder(&self) -> &Path {
        self.folder
            .as_ref()
            .map_or(Path::new("/nonexistent"), TempDir::path)
    }

    /// What `trainyard-scheduler init` made, with the configuration that the rig wrote:
    /// `members/1/scheduler.toml` and so on.
    pub fn install(&self) -> &Path {
        &self.install
    }

    /// The configuration file of a client with a certificate.
    pub fn client_config(&self) -> &Path {
        &self.client_config
    }

    /// Waits until every daemon that runs has said that it is ready since its last start.
    pub fn wait_ready(&mut self) -> Result<()> {
        for member in self.schedulers.values_mut().chain(self.nodes.values_mut()) {
            member.wait_ready()?;
        }
        Ok(())
    }

    /// Waits until a new site has left feature level 1, which takes an answer from every scheduler.
    pub fn wait_feature_level(&mut self) -> Result<()> {
        for scheduler in self.schedulers.values_mut() {
            scheduler.wait_log("are at feature level", super::member::READY_TIMEOUT)?;
        }
        Ok(())
    }

    /// The ends of the logs of all daemons on namespace hosts, for error texts.
    pub fn log_tails(&self) -> String {
        let members = self.schedulers.values().chain(self.nodes.values());
        members
            .map(|member| member.daemon.log_tail() + "\n")
            .collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprint!("{}", self.log_tails());
            for machine in self.machines.values() {
                eprintln!("--- log of {}\n{}", machine.uml.name(), machine.log_text());
            }
        }
        // Agents that are killed while a job runs leave the link of its `TMPDIR`.
        for entry in std::fs::read_dir("/run").into_iter().flatten().flatten() {
            if let (Ok(target), Some(own)) = (entry.path().read_link(), &self.folder)
                && target.starts_with(own.path())
            {
                let _ = std::fs::remove_file(entry.path());
            }
        }
        if std::env::var_os("TRAINYARD_E2E_KEEP").is_some()
            && let Some(folder) = self.folder.take()
        {
            eprintln!("kept {}", folder.keep().display());
        }
    }
}
