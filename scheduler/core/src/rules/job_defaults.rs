//! Chooses the clusters and the storage that a new job leaves out. The leader does that before it
//! proposes the job, so these rules can change without a feature level.

use trainyard_proto::v1::{Job, JobSpec, MountVolumes, ResourceId, UnpackPlace, Workspace};
use trainyard_shared::job::accessors::set_clusters;
use trainyard_shared::job::default_cluster::preferred;
use trainyard_shared::job::hardware::is_selective;
use trainyard_shared::job::remote_storage::bound_bucket;
use trainyard_shared::job::storage::{self, NONE};
use trainyard_shared::names::last_segment;
use trainyard_shared::validate::{FieldViolation, MAX_CLUSTERS, violation};

use crate::model::job::{DEFAULT_WALL_CLOCK_S, workspace_of};
use crate::rules::job_limits::time_of;
use crate::rules::teams::is_team;
use crate::state::State;

/// Bytes that the working directories of one array take on the storage by default.
const MAX_ARRAY_BYTES: u64 = 10 << 30;

impl State {
    /// The bindings and then the file servers, each with whether it is an object store.
    pub(crate) fn storages(&self, workspace: &Workspace) -> Vec<(String, bool)> {
        let prefix = format!("{}/fileServers/", workspace.name);
        let bindings = workspace.storage_bindings.iter();
        let shares =
            bindings.map(|binding| (binding.share.clone(), bound_bucket(binding).is_some()));
        let servers = self
            .file_servers
            .values()
            .filter_map(|server| server.name.strip_prefix(&prefix));
        shares
            .chain(servers.map(|id| (id.to_owned(), false)))
            .collect()
    }

    /// All volumes of a job, also those that it names as storages.
    pub(crate) fn mounts_of(&self, job: &Job) -> Option<MountVolumes> {
        let workspace = self.workspaces.get(workspace_of(&job.name));
        storage::expand(job.spec.clone()?, workspace).mount_volumes
    }

    /// Gives a job the default cluster, or all that have its hardware according to `suits`.
    ///
    /// # Errors
    /// There is no cluster, or the user must choose.
    pub fn choose_clusters(
        &self,
        workspace: &str,
        spec: &mut JobSpec,
        suits: impl Fn(&JobSpec) -> bool,
    ) -> Result<(), FieldViolation> {
        let usable = self.clusters.values().filter(|it| is_team(it, workspace));
        let settings = self.workspaces.get(workspace);
        let default = settings.and_then(|it| self.clusters.get(it.default_cluster()));
        let candidates = if is_selective(spec) {
            usable.collect()
        } else {
            default.map_or_else(|| preferred(usable, workspace), |default| vec![default])
        };
        let mut ids: Vec<_> = candidates
            .iter()
            .map(|cluster| ResourceId {
                id: cluster.name.clone(),
            })
            .collect();
        if ids.is_empty() || ids.len() > 1 && !is_selective(spec) {
            return Err(violation("cluster", no_default_cluster(workspace, &ids)));
        }
        // The job's time limit on a cluster, if it fits there.
        let seconds_on = |id: &String| {
            let mut trial = spec.clone();
            set_clusters(&mut trial, vec![ResourceId { id: id.clone() }]);
            let fits = suits(&trial) && self.apply_job_limits(&mut trial).is_ok();
            fits.then(|| time_of(&trial).map_or(DEFAULT_WALL_CLOCK_S, |time| time.seconds))
        };
        // If none fits, the job's rejection describes them all.
        if ids.len() > 1 && ids.iter().any(|it| seconds_on(&it.id).is_some()) {
            // The strictest cluster sets the limit, and a cluster for short tests must not.
            let longest = || ids.iter().filter_map(|it| seconds_on(&it.id)).max();
            let least = default.and_then(|default| seconds_on(&default.name).or_else(longest));
            ids.retain(|it| seconds_on(&it.id) >= least.or(Some(0)));
        }
        ids.truncate(MAX_CLUSTERS);
        set_clusters(spec, ids);
        Ok(())
    }

    /// The storage of that name, or the workspace's default for an empty name, and whether it is
    /// an object store.
    ///
    /// # Errors
    /// A sentence with the remedy.
    pub fn find_storage(
        &self,
        workspace: &Workspace,
        name: &str,
    ) -> Result<(String, bool), String> {
        let (all, id) = (self.storages(workspace), last_segment(&workspace.name));
        let wanted = if name.is_empty() {
            workspace.default_storage.as_deref()
        } else {
            Some(name)
        };
        if let Some(found) = all
            .iter()
            .find(|(own, _)| wanted.is_none_or(|wanted| wanted == own))
        {
            return Ok(found.clone());
        }
        let names: Vec<&str> = all.iter().map(|(own, _)| own.as_str()).collect();
        let update = format!("trainyard workspace update -n {id}");
        Err(match (name, names.first()) {
            ("", None) => format!(
                "workspace {id} has no storage to upload the directory to. Bind a directory that all nodes can access (`{update} --bind-storage \
                 files=hostPath:/DIRECTORY`), or create a file server (`trainyard file-server create -w {id} -n files --managed`)"
            ),
            ("", Some(first)) => format!(
                "workspace {id} has no default storage; pass --context-storage {first}, or set one with `{update} --default-storage {first}`"
            ),
            (_, None) => format!(
                "workspace {id} has no storage {name}; bind one with `{update} --bind-storage {name}=hostPath:/DIRECTORY`"
            ),
            _ => format!(
                "workspace {id} has no storage {name}; available storage: {}",
                names.join(", ")
            ),
        })
    }

    /// Chooses the storages of the context and of the output, and where the context is unpacked.
    /// `jobs`: the size of the array. Returns warnings.
    ///
    /// # Errors
    /// The job names a storage that the workspace lacks.
    pub fn choose_storage(
        &self,
        workspace: &Workspace,
        spec: &mut JobSpec,
        jobs: u64,
    ) -> Result<Vec<String>, FieldViolation> {
        let find = |field: &str, name: &str| {
            self.find_storage(workspace, name)
                .map_err(|text| violation(field, text))
        };
        let mut warnings = Vec::new();
        for (index, mount) in spec.mounts.iter().enumerate() {
            find(&format!("mounts[{index}]"), &mount.storage)?;
        }
        if let Some(context) = &mut spec.context {
            let (name, is_bucket) = find("context.storage", &context.storage)?;
            warnings.extend(is_bucket.then(|| format!("{name} is an object store, so all users of the workspace can read the context; pass credentials as secrets")));
            context.storage = name;
        }
        if storage::has_default_output(spec) {
            spec.output_storage = self.default_output(workspace, spec, &mut warnings);
        }
        if [NONE, ""].contains(&&*spec.output_storage) {
            return Ok(warnings);
        }
        let (name, is_bucket) = find("outputStorage", &spec.output_storage)?;
        if let Some(context) = spec
            .context
            .as_mut()
            .filter(|context| context.unpack_on() == UnpackPlace::Unspecified)
        {
            let bytes = u64::from(context.size_bytes) * jobs;
            let reason = if is_bucket {
                format!("other users could change the code on {name}")
            } else if bytes > MAX_ARRAY_BYTES {
                format!(
                    "{jobs} copies of the context would take {} GB on the storage",
                    bytes / 1_000_000_000
                )
            } else {
                return Ok(warnings);
            };
            context.set_unpack_on(UnpackPlace::Node);
            warnings.push(format!("{reason}, so each attempt gets a new copy on its node; write checkpoints to $TRAINYARD_OUTPUT, or pass --unpack-on storage"));
        }
        Ok(warnings)
    }

    /// The context's storage, the workspace's default, or its only storage if the job mounts that.
    fn default_output(
        &self,
        workspace: &Workspace,
        spec: &JobSpec,
        warnings: &mut Vec<String>,
    ) -> String {
        let named = match &spec.context {
            _ if spec.output_storage == storage::DEFAULT
                && self.find_storage(workspace, storage::DEFAULT).is_ok() =>
            {
                storage::DEFAULT
            }
            Some(context) => &context.storage,
            None => "",
        };
        if let Ok((name, _)) = self.find_storage(workspace, named) {
            return name;
        }
        match &self.storages(workspace)[..] {
            [(only, _)] if !spec.mounts.is_empty() && workspace.default_storage().is_empty() => {
                warnings.push(format!("the workspace has no default storage, so results and logs go to {only}, which the job mounts; to avoid that, pass --no-output-storage"));
                only.clone()
            }
            _ => NONE.to_owned(),
        }
    }
}

fn no_default_cluster(workspace: &str, candidates: &[ResourceId]) -> String {
    let id = last_segment(workspace);
    let short = |cluster: &ResourceId| match workspace_of(&cluster.id) {
        owner if owner == workspace => last_segment(&cluster.id).to_owned(),
        owner => format!("{}/{}", last_segment(owner), last_segment(&cluster.id)),
    };
    let names: Vec<String> = candidates.iter().take(MAX_CLUSTERS).map(short).collect();
    match names.first() {
        Some(first) => format!(
            "no cluster is selected, and there are several: {}. Pass `-c`, or set a default with `trainyard config set cluster {first}`",
            names.join(", ")
        ),
        None => format!(
            "workspace {id} has no cluster, and none is shared with it. An operator can run `trainyard cluster create -w {id} -n NAME -t NODES` \
             or `trainyard cluster share -n WORKSPACE/CLUSTER --with {id}`"
        ),
    }
}
