//! Managed file servers: directories on nodes that their agents export.
//!
//! A node's exports are derived from the state ([`State::exports_of`]). A file server's status is
//! derived from its node's latest report ([`State::settle_exports`]), so the file server becomes
//! usable, fails and recovers automatically. Directories are never deleted.

use std::collections::BTreeSet;

use trainyard_proto::v1::{
    BatchAiError, DataDisks, Export, ExportStatus, FileServer, ManagedFileServer, MountSettings,
    Node, NodeState, ProvisioningState,
};
use trainyard_shared::job::accessors::detail;
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::names::NodeName;

use crate::model::file_server::managed;
use crate::model::job::workspace_of;
use crate::model::levels::Feature;
use crate::model::outcome::{Change, Refusal};
use crate::rules::resolve::NFS_PORT;
use crate::rules::teams;
use crate::state::{State, nodes_of};

/// What a file server is by its node's words.
#[derive(Debug, Clone, PartialEq, Default)]
struct Standing {
    state: ProvisioningState,
    mount_settings: Option<MountSettings>,
    errors: Vec<BatchAiError>,
    /// Bytes and free bytes; `None`: nothing new is known.
    capacity: Option<(u64, u64)>,
}

impl State {
    /// Everything that `node` (a resource name) should export now.
    pub fn exports_of(&self, node: &str) -> Vec<Export> {
        let names = self.indexes.exports.get(node);
        names
            .into_iter()
            .flatten()
            .filter_map(|name| {
                let server = self.file_servers.get(name)?;
                let managed = managed(server)?;
                Some(Export {
                    file_server: name.clone(),
                    uid: server.uid.clone(),
                    directory: managed.directory.clone(),
                    clients: self.clients_of(workspace_of(name)),
                    min_capacity_bytes: min_capacity(managed.data_disks.as_ref()),
                })
            })
            .collect()
    }

    /// Addresses of the nodes of the clusters that the workspace uses. The exporting node is no
    /// exception: it may run other workspaces' jobs.
    fn clients_of(&self, workspace: &str) -> Vec<String> {
        let mut addresses: BTreeSet<String> = self
            .clusters
            .values()
            .filter(|cluster| teams::present(cluster).any(|team| team == workspace))
            .flat_map(|cluster| nodes_of(self, &cluster.name))
            .filter(|node| !node.certificate_revoked)
            .filter_map(address)
            .map(str::to_owned)
            .collect();
        addresses.remove("");
        addresses.into_iter().collect()
    }

    /// Fills in the node of a managed file server: the one it names, or the best there is.
    pub(crate) fn choose_exporter(
        &self,
        name: &str,
        managed: &ManagedFileServer,
    ) -> Result<String, Refusal> {
        let wrong = |message: String| Refusal::invalid_field(name, "managed.node", message);
        if managed.node.is_empty() {
            return self.best_exporter(name, &managed.vm_size);
        }
        let full = if managed.node.contains('/') {
            managed.node.clone()
        } else {
            format!("nodes/{}", managed.node)
        };
        let full: NodeName = full
            .parse()
            .map_err(|e: trainyard_shared::names::NameError| wrong(e.to_string()))?;
        let node = self.nodes.get(full.as_str()).ok_or_else(|| {
            wrong(format!(
                "{full} does not exist; check the name with `trainyard node list`"
            ))
        })?;
        if !can_export(node) {
            return Err(wrong(format!(
                "{full} cannot export directories: {}",
                self.export_remedy("there")
            )));
        }
        if !self.is_of_class(node, &managed.vm_size) {
            return Err(wrong(format!(
                "{full} is of class {}, and vmSize asks for {}",
                node.node_class, managed.vm_size
            )));
        }
        Ok(full.to_string())
    }

    fn export_remedy(&self, place: &str) -> String {
        if self.has_feature(Feature::EXPORT_REMEDY) {
            return format!(
                "install nfs-ganesha and nfs-ganesha-vfs {place}, and try again in a few seconds; the agent must run as root and have [file_server] enabled"
            );
        }
        format!(
            "install nfs-ganesha {place} and enable [file_server] in the configuration of its agent"
        )
    }

    fn best_exporter(&self, name: &str, class: &str) -> Result<String, Refusal> {
        let fitting = || {
            self.nodes
                .values()
                .filter(|node| self.is_of_class(node, class))
        };
        let ready = || fitting().filter(|node| node.state() == NodeState::Ready);
        let exports = |node: &Node| {
            self.indexes
                .exports
                .get(&node.name)
                .map_or(0, BTreeSet::len)
        };
        ready()
            .filter(|node| can_export(node))
            .min_by_key(|node| (exports(node), &node.name))
            .map(|node| node.name.clone())
            .ok_or_else(|| {
let remedy = self.export_remedy("on one");
                let of_class = if class.is_empty() {
                    String::new()
                } else {
                    format!(" of class {class}")
                };
                Refusal::precondition(
                    name,
                    format!(
                        "no node can export a directory now: of {} nodes{of_class} {} are ready, and none of these can \
                         export; {remedy}",
                        fitting().count(),
                        ready().count(),
                    ),
                )
            })
    }

    /// Whether these words about its exports are news.
    pub(crate) fn exports_differ(&self, node: &str, exports: &[ExportStatus]) -> bool {
        self.nodes
            .get(node)
            .is_some_and(|known| known.exports != in_order(exports))
    }

    /// Takes over what the agent says of its exports. Returns whether it is news.
    pub(crate) fn take_exports(&mut self, node: &str, exports: &[ExportStatus]) -> bool {
        let exports = in_order(exports);
        match self.nodes.get_mut(node) {
            Some(known) if known.exports != exports => {
                known.exports = exports;
                true
            }
            Some(_) | None => false,
        }
    }

    /// Brings managed file servers up to date with nodes that changed, and says which nodes must
    /// hear of it. To be called once an entry has been applied, with its changes.
    pub(crate) fn settle_exports(
        &mut self,
        changes: &BTreeSet<Change>,
        now: &prost_types::Timestamp,
    ) -> Vec<Change> {
        let mut found = Vec::new();
        if self.indexes.exports.is_empty() {
            return found;
        }
        let mut mounters: BTreeSet<String> = BTreeSet::new();
        let mut exporters: BTreeSet<String> = BTreeSet::new();
        // The guests of a deleted cluster are not known any more.
        let mut is_deleted = false;
        for change in changes {
            match change {
                Change::Cluster(name) => {
                    is_deleted |= !self.clusters.contains_key(name);
                    exporters.extend(self.teams_on(name).map(str::to_owned));
                }
                Change::Node(name) => {
                    if let Some(node) = self.nodes.get(name)
                        && !node.cluster.is_empty()
                    {
                        exporters.extend(self.teams_on(&node.cluster).map(str::to_owned));
                    }
                    let servers = self.indexes.exports.get(name).cloned();
                    for server in servers.into_iter().flatten() {
                        if self.settle_file_server(&server, now) {
                            mounters.insert(workspace_of(&server).to_owned());
                            found.push(Change::FileServer(server));
                        }
                    }
                }
                _ => {}
            }
        }
        for (node, servers) in &self.indexes.exports {
            if is_deleted || servers.iter().any(|s| exporters.contains(workspace_of(s))) {
                found.push(Change::Desired(node.clone()));
            }
        }
        for (cluster, nodes) in &self.indexes.cluster_nodes {
            if self.teams_on(cluster).any(|team| mounters.contains(team)) {
                found.extend(nodes.iter().cloned().map(Change::Desired));
            }
        }
        found
    }

    fn teams_on(&self, cluster: &str) -> impl Iterator<Item = &str> + use<'_> {
        self.clusters
            .get(cluster)
            .into_iter()
            .flat_map(teams::present)
    }

    /// Returns whether anything changed.
    fn settle_file_server(&mut self, name: &str, now: &prost_types::Timestamp) -> bool {
        let Some(server) = self.file_servers.get(name) else {
            return false;
        };
        let Some(managed) = managed(server) else {
            return false;
        };
        let standing = standing(server, &managed.node, self.nodes.get(&managed.node));
        let index = self.index;
        let Some(server) = self.file_servers.get_mut(name) else {
            return false;
        };
        let capacity = standing
            .capacity
            .unwrap_or((server.capacity_bytes, server.free_bytes));
        let same = server.provisioning_state() == standing.state
            && server.mount_settings == standing.mount_settings
            && server.errors == standing.errors
            && (server.capacity_bytes, server.free_bytes) == capacity;
        // One that is being deleted stays so.
        if same || server.provisioning_state() == ProvisioningState::Deleting {
            return false;
        }
        if server.provisioning_state() != standing.state {
            server.set_provisioning_state(standing.state);
            server.provisioning_state_transition_time = Some(*now);
        }
        server.mount_settings = standing.mount_settings;
        server.errors = standing.errors;
        (server.capacity_bytes, server.free_bytes) = capacity;
        server.etag = index.to_string();
        true
    }
}

/// Mount settings of a file server that exists already.
pub(crate) fn external_settings(
    external: &trainyard_proto::v1::ExternalFileServer,
) -> MountSettings {
    let port = external
        .mount_options
        .split(',')
        .find_map(|option| option.trim().strip_prefix("port="))
        .and_then(|port| port.parse().ok())
        .unwrap_or(NFS_PORT);
    MountSettings {
        mount_point: external.export.clone(),
        file_server_public_ip: external.address.clone(),
        file_server_internal_ip: external.address.clone(),
        port,
    }
}

fn standing(server: &FileServer, node_name: &str, node: Option<&Node>) -> Standing {
    let failed = |errors| Standing {
        state: ProvisioningState::Failed,
        errors,
        ..Standing::default()
    };
    let lost = |message: String| {
        failed(vec![
            ErrorCode::NodeLost.error(message, [detail("node", node_name)]),
        ])
    };
    let Some(node) = node else {
        return lost(format!(
            "{node_name} is gone; start its agent again, or delete the file server"
        ));
    };
    if node.state() == NodeState::Lost {
        return lost(format!(
            "{node_name} is lost; the file server comes back with it"
        ));
    }
    let said = node
        .exports
        .iter()
        .find(|e| e.file_server == server.name && e.uid == server.uid);
    let Some(said) = said else {
        return Standing {
            state: ProvisioningState::Updating,
            ..Standing::default()
        };
    };
    let capacity = (said.capacity_bytes > 0).then_some((said.capacity_bytes, said.free_bytes));
    if !said.ready {
        let state = if said.errors.is_empty() {
            ProvisioningState::Updating
        } else {
            ProvisioningState::Failed
        };
        return Standing {
            state,
            mount_settings: None,
            errors: said.errors.clone(),
            capacity,
        };
    }
    let address = address(node).unwrap_or_default().to_owned();
    Standing {
        state: ProvisioningState::Succeeded,
        mount_settings: Some(MountSettings {
            mount_point: said.export.clone(),
            file_server_public_ip: address.clone(),
            file_server_internal_ip: address,
            port: said.port,
        }),
        errors: said.errors.clone(),
        capacity,
    }
}

fn min_capacity(disks: Option<&DataDisks>) -> u64 {
    disks.map_or(0, |d| {
        u64::from(d.disk_size_in_gb) * u64::from(d.disk_count.max(1)) * 1_000_000_000
    })
}

fn can_export(node: &Node) -> bool {
    node.inventory.as_ref().is_some_and(|i| i.can_export)
}

fn address(node: &Node) -> Option<&str> {
    node.inventory.as_ref().map(|i| i.address.as_str())
}

fn in_order(exports: &[ExportStatus]) -> Vec<ExportStatus> {
    let mut exports = exports.to_vec();
    exports.sort_by(|a, b| (&a.file_server, &a.uid).cmp(&(&b.file_server, &b.uid)));
    exports
}
