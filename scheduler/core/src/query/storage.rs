//! Finds the nodes through which a workspace's storage can be reached without a job: hosts with the
//! directory, the node that exports a file server, or the nodes of a cluster that mounts the
//! storage.

use std::collections::BTreeSet;

use prost_types::Timestamp;
use trainyard_proto::v1::{
    Cluster, FileServer, Job, MountVolumes, NfsVolume, Node, NodeSetupPhase, RemoteVolume,
    SharedDirectory, StorageBinding, Workspace, storage_binding, volume,
};
use trainyard_shared::job::remote_storage::bucket_of;
use trainyard_shared::job::variables::reference;

use crate::model::file_server::managed;
use crate::model::job::{cluster_of, workspace_of};
use crate::model::outcome::Refusal;
use crate::rules::{node_class, node_reservations, resolve, teams};
use crate::state::nodes::is_live;
use crate::state::{State, nodes_of};

/// A node that has a storage.
#[derive(Debug, Clone, PartialEq)]
pub struct StoragePlace {
    /// Resource name of the node.
    pub node: String,
    /// Address of its agent.
    pub agent_address: String,
    /// Where it lies there, and as whom to go there. Without the client.
    pub directory: SharedDirectory,
}

impl State {
    /// The nodes that have a storage of a workspace, in the order in which to ask them. `storage`:
    /// a share that the workspace binds, or a file server of it. `everywhere`: a directory of the
    /// hosts may be reached on every one.
    ///
    /// # Errors
    /// There is no such storage, or no node has it now.
    pub fn storage_places(
        &self,
        workspace: &str,
        storage: &str,
        everywhere: bool,
        now: &Timestamp,
    ) -> Result<Vec<StoragePlace>, Refusal> {
        let owner = Refusal::if_missing(self.workspaces.get(workspace), workspace)?;
        let usable = self
            .clusters
            .values()
            .filter(|cluster| teams::is_team(cluster, workspace));
        let (clusters, shared): (Vec<&Cluster>, Vec<&Cluster>) =
            usable.partition(|cluster| workspace_of(&cluster.name) == workspace);
        let source = self.source(owner, storage)?;
        let places = match &source {
            volume::Source::HostPath(path) => {
                self.on_hosts(owner, &[clusters, shared].concat(), path, everywhere, now)
            }
            volume::Source::Remote(remote) => {
                let clusters = [clusters, shared].concat();
                mounting(
                    remote,
                    self.on_hosts(owner, &clusters, ".", everywhere, now),
                )
            }
            volume::Source::Nfs(nfs) => self.of_server(owner, &clusters, nfs),
            volume::Source::MountCommand(_) => Vec::new(),
        };
        if places.is_empty() {
            let text = match source {
                volume::Source::Nfs(nfs) => format!(
                    "no node has {} mounted now: jobs mount it themselves, but file access needs a cluster that keeps it mounted; \
                     create a cluster that lists it in nodeSetup.mountVolumes",
                    nfs.file_server
                ),
                volume::Source::HostPath(_) if !everywhere => {
                    "the storage is a directory on the hosts, and the workspace's clusters have no connected node and cannot get one; \
                     run `trainyard cluster list` to check them"
                        .to_owned()
                }
                _ => "no connected node can reach the storage; run `trainyard node list` to see why"
                    .to_owned(),
            };
            return Err(Refusal::precondition(
                workspace,
                format!("{storage}: {text}"),
            ));
        }
        Ok(places)
    }

    /// The nodes that can reach `path`, which is on one of a job's own volumes, when the job no
    /// longer has it mounted.
    pub fn job_volume_places(&self, job: &Job, path: &str, now: &Timestamp) -> Vec<StoragePlace> {
        let workspace = workspace_of(&job.name);
        let (Some(owner), Some((source, rest))) = (
            self.workspaces.get(workspace),
            self.own_volume_of(job, path),
        ) else {
            return Vec::new();
        };
        let clusters = self.clusters.values();
        let mut clusters: Vec<&Cluster> = clusters
            .filter(|it| teams::is_team(it, workspace))
            .collect();
        let mut places = match &source {
            volume::Source::HostPath(top) => self.on_hosts(owner, &clusters, top, false, now),
            volume::Source::Remote(remote) => {
                mounting(remote, self.on_hosts(owner, &clusters, ".", false, now))
            }
            volume::Source::Nfs(nfs) => {
                clusters.retain(|cluster| workspace_of(&cluster.name) == workspace);
                self.of_server(owner, &clusters, nfs)
            }
            volume::Source::MountCommand(_) => Vec::new(),
        };
        for place in &mut places {
            place.directory.path.push_str(rest);
        }
        places
    }

    /// The storage that holds `path`, if it is mounted only for this job, and the rest of the path.
    pub(crate) fn own_volume_of<'a>(
        &self,
        job: &Job,
        path: &'a str,
    ) -> Option<(volume::Source, &'a str)> {
        let resolve = |name: &str, mounts: Option<&MountVolumes>| {
            resolve::volumes(self, self.workspaces.get(workspace_of(name))?, mounts?, "").ok()
        };
        let (root, path) = reference(path)?;
        let volumes = match root {
            "AZ_BATCHAI_JOB_MOUNT_ROOT" => resolve(&job.name, self.mounts_of(job).as_ref())?,
            "AZ_BATCHAI_MOUNT_ROOT" => {
                let cluster = self.clusters.get(cluster_of(job))?;
                let mut volumes = resolve(&cluster.name, resolve::cluster_mounts(cluster))?;
                let owner = workspace_of(&cluster.name);
                volumes.retain(|volume| {
                    bucket_of(volume).is_some() && self.job_gets(job, owner, volume)
                });
                volumes
            }
            _ => return None,
        };
        let found = volumes.into_iter().find_map(|volume| {
            let mount = volume.relative_mount_path.trim_matches('/');
            Some((volume.source?, below(path.trim_start_matches('/'), mount)?))
        });
        found.filter(|(_, rest)| !rest.contains('$'))
    }

    /// What a name stands for.
    fn source(&self, owner: &Workspace, storage: &str) -> Result<volume::Source, Refusal> {
        let mut bindings = owner.storage_bindings.iter();
        let bound = bindings.find(|binding| binding.share == storage).cloned();
        let of_server = || StorageBinding {
            share: storage.to_owned(),
            target: Some(storage_binding::Target::FileServer(
                trainyard_proto::v1::FileServerDirectory {
                    file_server: storage.to_owned(),
                    directory: String::new(),
                },
            )),
        };
        let is_bound = bound.is_some();
        let binding = bound.unwrap_or_else(of_server);
        resolve::binding_target(self, owner, &binding).map_err(|message| {
            if is_bound {
                return Refusal::precondition(&owner.name, message);
            }
            let shares = owner.storage_bindings.iter().map(|binding| binding.share.clone());
            let prefix = format!("{}/fileServers/", owner.name);
            let servers = self.file_servers.values();
            let servers = servers.filter_map(|server: &FileServer| {
                server.name.strip_prefix(&prefix).map(str::to_owned)
            });
            let known: Vec<String> = shares.chain(servers).collect();
            let known = if known.is_empty() {
                "it has none: bind storage with `trainyard workspace update --bind-storage NAME=hostPath:/DIRECTORY`, or create a file server".to_owned()
            } else {
                format!("available storage: {}", known.join(", "))
            };
            Refusal::precondition(&owner.name, format!("{} has no storage {storage}; {known}", owner.name))
        })
    }

    /// Every host has the directory; nodes of the workspace's clusters go first. On nodes of others
    /// it may hold what is theirs. One that is free does as well, if jobs of the workspace could
    /// get there: data must come before the first job.
    fn on_hosts(
        &self,
        owner: &Workspace,
        clusters: &[&Cluster],
        path: &str,
        everywhere: bool,
        now: &Timestamp,
    ) -> Vec<StoragePlace> {
        let taker = |node: &Node| {
            let is_free = node.cluster.is_empty()
                && node_reservations::closed(node, &owner.name, now).is_none();
            let mut clusters = clusters.iter().copied();
            clusters.find(|cluster| is_free && self.fit(cluster, node).is_ok())
        };
        let in_reach = |node: &&Node| everywhere || taker(node).is_some();
        let own = clusters
            .iter()
            .flat_map(|cluster| nodes_of(self, &cluster.name).map(|node| (node, Some(*cluster))));
        let others = self.nodes.values().filter(in_reach);
        let others = others.map(|node| (node, None));
        let (mut places, mut known) = (Vec::new(), BTreeSet::new());
        for (node, cluster) in own.chain(others).filter(|(node, _)| is_live(node)) {
            if known.insert(&node.name) {
                let mut place = place(owner, node, cluster, path.to_owned());
                if owner.allow_root
                    && let Some(cluster) = cluster.or_else(|| taker(node))
                {
                    place.directory.run_as_root = self.both_allow_root(owner, &cluster.name);
                }
                places.push(place);
            }
        }
        places
    }

    /// A managed file server on its own node. What other nodes report about it does not count.
    fn on_exporter(&self, owner: &Workspace, wanted: &NfsVolume) -> Option<StoragePlace> {
        let server = self.file_servers.get(&wanted.file_server)?;
        let node = self.nodes.get(&managed(server)?.node);
        let node = node.filter(|node| is_live(node))?;
        let mut exports = node.exports.iter();
        let export =
            exports.find(|it| it.ready && it.file_server == server.name && it.uid == server.uid)?;
        let rest = below(&wanted.path, &export.export)?;
        Some(place(
            owner,
            node,
            None,
            format!("{}{rest}", export.directory),
        ))
    }

    /// The node that exports it, and nodes of clusters that keep it mounted.
    fn of_server(
        &self,
        owner: &Workspace,
        clusters: &[&Cluster],
        wanted: &NfsVolume,
    ) -> Vec<StoragePlace> {
        let mut places = Vec::new();
        places.extend(self.on_exporter(owner, wanted));
        for cluster in clusters {
            let mounts = resolve::cluster_mounts(cluster);
            let volumes =
                mounts.map(|mounts| resolve::volumes(self, owner, mounts, "mountVolumes"));
            let Some(Ok(volumes)) = volumes else { continue };
            let path = volumes.iter().find_map(|volume| match &volume.source {
                Some(volume::Source::Nfs(nfs)) if nfs.file_server == wanted.file_server => {
                    let rest = below(&wanted.path, &nfs.path)?;
                    let mount = volume.relative_mount_path.trim_matches('/');
                    Some(format!("$AZ_BATCHAI_MOUNT_ROOT/{mount}{rest}"))
                }
                _ => None,
            });
            let Some(path) = path else { continue };
            let ready = |node: &&Node| {
                let setup = node.setup.as_ref();
                is_live(node) && setup.is_some_and(|setup| setup.phase() == NodeSetupPhase::Ready)
            };
            for node in nodes_of(self, &cluster.name).filter(ready) {
                places.push(place(owner, node, Some(cluster), path.clone()));
            }
        }
        places
    }
}

/// The same places, whose nodes mount the storage for the request.
fn mounting(remote: &RemoteVolume, mut places: Vec<StoragePlace>) -> Vec<StoragePlace> {
    for place in &mut places {
        place.directory.remote = Some(Box::new(remote.clone()));
    }
    places
}

/// What is left of a path below another one: nothing, or `/` and more.
fn below<'a>(path: &'a str, above: &str) -> Option<&'a str> {
    let rest = path.strip_prefix(above.trim_end_matches('/'))?;
    (rest.is_empty() || rest.starts_with('/')).then_some(rest.trim_end_matches('/'))
}

fn place(owner: &Workspace, node: &Node, cluster: Option<&Cluster>, path: String) -> StoragePlace {
    StoragePlace {
        node: node.name.clone(),
        agent_address: node.agent_address.clone(),
        directory: SharedDirectory {
            cluster: cluster
                .map(|cluster| cluster.name.clone())
                .unwrap_or_default(),
            path,
            run_as_root: owner.allow_root,
            task_user: cluster.map_or_else(String::new, |cluster| {
                node_class::user_of(cluster).to_owned()
            }),
            ..SharedDirectory::default()
        },
    }
}
