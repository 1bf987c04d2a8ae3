//! Requests that no quota or node can satisfy however long the job waits. Explanations and the
//! warnings at submission share these.

use trainyard_proto::v1::{
    Blocker, Cluster, Job, JobSpec, LargerThanCluster, LargerThanNode, OverQuota, ResourceId,
    ResourcesPerNode, blocker::Reason,
};
use trainyard_shared::job::accessors::{clusters, set_clusters};
use trainyard_shared::job::hardware::Requirements;
use trainyard_shared::names::{JobName, last_segment};

use super::{blocker, limits, summary};
use crate::explain::phrases::{amount, count};
use crate::model::capacity::{self, Part};
use crate::model::job::workspace_of;
use crate::placement::nodes::cluster_size::ClusterSize;
use crate::placement::nodes::selection::Selection;
use crate::rules::admission::Request;
use crate::rules::admission::models::{ModelUsage, has_model};
use crate::rules::scaling;
use crate::state::State;

pub(super) const CANNOT_START: &str = "the job cannot start: ";

impl State {
    /// What a job that is submitted is charged beyond its GPUs, and why it cannot start until a
    /// limit or its cluster is changed: one sentence for each reason. Only the job's name, user and
    /// spec are read, so it may be the template of an array.
    pub fn warnings(&self, job: &Job) -> Vec<String> {
        let (mut all, mut can_start) = (Vec::new(), false);
        let mut charged = ResourcesPerNode::default();
        for cluster in job.spec.iter().flat_map(clusters) {
            let (part, reasons) = self.warnings_for(job, &cluster.id);
            charged = std::cmp::max_by_key(charged, part, |part| part.charged_gpus);
            can_start |= reasons.is_empty();
            all.extend(reasons);
        }
        all.retain(|_| !can_start);
        all.dedup();
        all.extend(limits::charge(charged));
        all
    }

    /// What the job takes of each node of one of its clusters, and why it cannot start there.
    fn warnings_for(&self, job: &Job, cluster: &str) -> (ResourcesPerNode, Vec<String>) {
        let resolved = || {
            let (name, spec) = (job.name.parse::<JobName>().ok()?, job.spec.as_ref()?);
            let id = self.cluster_meant(&name.workspace(), cluster).ok()?;
            Some((spec, self.clusters.get(id.as_str())?))
        };
        let Some((spec, cluster)) = resolved() else {
            return Default::default();
        };
        let mut spec = spec.clone();
        if job.creation_time.is_none() {
            // A template has no defaults yet. What they refuse is reported by the create.
            let id = cluster.name.clone();
            set_clusters(&mut spec, vec![ResourceId { id }]);
            let _ = self.apply_job_limits(&mut spec);
        }
        let owner = last_segment(workspace_of(&cluster.name));
        let sentence = |blocker: &Blocker| match blocker.reason {
            Some(Reason::LargerThanCluster(_)) => {
                format!(
                    "{}; an owner of workspace {owner} or an administrator can resize the cluster",
                    summary(blocker)
                )
            }
            Some(Reason::LargerThanNode(_)) => {
                format!(
                    "{}; an administrator can provide larger nodes",
                    summary(blocker)
                )
            }
            _ => summary(blocker),
        };
        let mut reasons: Vec<String> = self
            .impossible(job, &spec, cluster)
            .iter()
            .map(sentence)
            .collect();
        if reasons.is_empty() {
            reasons.extend(self.too_few_hosts(&spec, cluster));
        }
        let reasons = reasons.iter().map(|it| format!("{CANNOT_START}{it}"));
        (
            spec.resources_per_node.unwrap_or_default(),
            reasons.collect(),
        )
    }

    /// Everything that keeps the job from ever starting on this cluster.
    pub(super) fn impossible(&self, job: &Job, spec: &JobSpec, cluster: &Cluster) -> Vec<Blocker> {
        let mut found = Vec::new();
        found.extend(larger_than_cluster(spec, cluster));
        found.extend(self.larger_than_node(spec, cluster));
        if found.is_empty() {
            found.extend(self.no_suitable_nodes(cluster, spec));
        }
        if !self.quotas.is_empty() {
            let node = self.largest_node(cluster).unwrap_or_default();
            let request = Request::of(job, capacity::gpus_of(spec, node.gpus));
            let of_model = self.too_low_for_models(job, spec, cluster, request.gpus);
            found.extend(request.impossible(self).chain(of_model).map(|over| {
                let remedy = limits::remedy_for(spec, &over);
                blocker(Reason::OverQuota(over), remedy)
            }));
        }
        found
    }

    /// A limit on a GPU model, if such limits keep the job from every node that suits it.
    fn too_low_for_models(
        &self,
        job: &Job,
        spec: &JobSpec,
        cluster: &Cluster,
        gpus: u32,
    ) -> Option<OverQuota> {
        let too_low = ModelUsage::idle(self).exceeded(self, job, gpus, None);
        too_low.first()?;
        let (requirements, selection) = (Requirements::of(spec), Selection::new(self, cluster));
        let nodes = self.staying(&cluster.name).chain(selection.obtainable());
        let suitable = nodes.filter(|node| {
            requirements.allow(node) && Part::of(spec).is_within(capacity::size(node))
        });
        let limits = suitable.map(|node| too_low.iter().find(|it| has_model(node, &it.gpu_model)));
        limits
            .collect::<Option<Vec<_>>>()?
            .first()
            .copied()
            .cloned()
    }

    pub(super) fn larger_than_node(&self, spec: &JobSpec, cluster: &Cluster) -> Option<Blocker> {
        let (part, bounds) = (Part::of(spec), ClusterSize::of(self, cluster));
        if part.is_within(bounds.largest) {
            return None;
        }
        let node = if bounds.is_complete && bounds.nodes > 0 {
            bounds.largest
        } else if self.sizes_for(cluster).any(|size| part.is_within(size)) {
            return None;
        } else {
            self.sizes_for(cluster).reduce(Part::greatest)?
        };
        let most = part.usable(node);
        let (memory, key, unit) = super::phrases::memory(spec);
        let in_units = |part: Part| u32::try_from(part.memory.bytes() / unit).unwrap_or(u32::MAX);
        let (wanted, largest, all, resource) = [
            (part.gpus, most.gpus, node.gpus, ""),
            (part.cpus, most.cpus, node.cpus, "cpus"),
            (memory, in_units(most), in_units(node), key),
        ]
        .into_iter()
        .find(|(wanted, largest, ..)| wanted > largest)?;
        let mut remedy = match largest {
            0 => "use another cluster".to_owned(),
            _ => format!(
                "request at most {} per node, or use more nodes",
                amount(largest, resource)
            ),
        };
        if largest < all {
            let kept = amount(all - largest, resource);
            remedy = format!(
                "the cluster keeps another {kept} for GPU jobs, which an owner of the cluster can change with `trainyard cluster update`; {remedy}"
            );
        }
        if let Some(lacking) = self
            .gpus_out_of_service(cluster)
            .filter(|_| resource.is_empty())
        {
            remedy = format!(
                "{lacking}, and `trainyard node list` shows why; wait until they return, or {remedy}"
            );
        }
        let reason = Reason::LargerThanNode(LargerThanNode {
            wanted,
            largest,
            resource: resource.to_owned(),
        });
        Some(blocker(reason, remedy))
    }

    /// The cluster may grow large enough, but the site has too few such hosts.
    fn too_few_hosts(&self, spec: &JobSpec, cluster: &Cluster) -> Option<String> {
        let (part, wanted) = (
            Part::of(spec),
            usize::try_from(capacity::fewest_nodes(spec)).ok()?,
        );
        let own = self
            .indexes
            .fleets
            .get(&cluster.name)
            .map_or(&[][..], |it| it.fleet_nodes());
        let own = own.iter().filter(|node| part.is_within(node.size));
        if own.take(wanted).count() == wanted {
            return None;
        }
        // Before the first host has joined, nothing is known.
        self.sizes_for(cluster).next()?;
        let fitting = self.sizes_for(cluster).filter(|size| part.is_within(*size));
        let hosts = fitting.take(wanted).count();
        (hosts < wanted).then(|| {
let wanted = count(capacity::fewest_nodes(spec), "node");
            format!(
                "it needs {wanted}, but the site has {hosts} suitable for the job and its cluster; request less, or ask an \
                 administrator to connect more hosts"
            )
        })
    }
}

fn larger_than_cluster(spec: &JobSpec, cluster: &Cluster) -> Option<Blocker> {
    let (wanted, target) = (capacity::fewest_nodes(spec), scaling::ceiling(cluster));
    (wanted > target).then(|| {
        let limit = scaling::auto(cluster).map_or("target", |_| "maximum");
        let short = last_segment(&cluster.name);
        blocker(
            Reason::LargerThanCluster(LargerThanCluster { wanted, target }),
            if scaling::takes_all(cluster) {
                "its cluster has all the free nodes that it may take; add nodes, shrink or share another cluster, or request fewer nodes".to_owned()
            } else {
                format!("raise the {limit} of cluster {short} to {wanted}, or request fewer nodes")
            },
        )
    })
}
