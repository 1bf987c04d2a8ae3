//! The nodes on which a job of the walk does not start, or starts only if no others have room, and
//! those that it prefers.

use trainyard_proto::v1::{Job, NodeState};
use trainyard_shared::job::accessors::has_run;
use trainyard_shared::job::continuation::previous_node;
use trainyard_shared::job::{storage, trial};

use super::order::Waiting;
use super::walk::{Walk, wanted_gpus};
use crate::model::capacity::Shape;
use crate::model::job::{clusters_of, open_attempt};
use crate::model::joins;
use crate::model::sets::rejoins_set;
use crate::placement::nodes::packing::nodes_in;
use crate::placement::nodes::suspects::{LastChoices, quarantines};
use crate::placement::nodes::waits::{Wait, WaitCause};
use crate::rules::scaling::is_usable;

impl<'a> Walk<'a> {
    /// Nodes on which the job does not start, even if it has to wait for others. If too few others
    /// could take it, only its hardware requirements, quotas, quarantines and reservations count.
    pub(crate) fn avoided(&self, waits: &Waiting<'a>) -> Vec<&'a str> {
        self.avoided_with(waits, &self.suspects.waits(waits.job.model()))
    }

    /// The same if only these waits are left.
    pub(super) fn avoided_with(&self, waits: &Waiting<'a>, left: &[Wait<'a>]) -> Vec<&'a str> {
        let job = waits.job.model();
        let mut avoided = self.selection.unsuitable(job.spec.as_ref());
        avoided.extend(self.room.without_usable_gpus(wanted_gpus(waits)));
        avoided.extend(self.nodes_over_quota(waits));
        avoided.extend(&self.sets.of_components);
        avoided.extend(quarantines(self.state, job).map(|wait| wait.place.0));
        let reserved = self.reserved.against(waits.job.name(), waits.length.limit);
        avoided.extend(reserved.map(|(node, _)| node));
        let (groups, required) = (self.suspect_groups(waits, left).into_iter(), avoided.len());
        for group in groups.filter(|group| !group.is_empty()) {
            let closed = avoided.len();
            avoided.extend(group);
            let suspects = avoided.get(required..).unwrap_or_default();
            if !self.has_others(&waits.shape, &avoided) || !self.set_has_others(waits, suspects) {
                avoided.truncate(closed);
            }
        }
        // On a node that it does not avoid as a whole, the job waits for the other GPUs.
        let places = left.iter().map(|wait| &wait.place);
        let full = places.filter(|it| self.room.fits_beside(it, waits.shape.part) == Some(false));
        avoided.extend(full.map(|(node, _)| *node));
        avoided
    }

    /// The nodes that could not start the job or its user's jobs, the node that it has evidence
    /// against, the nodes on which its user has a pause, and those that a new node will replace.
    pub(super) fn suspect_groups(
        &self,
        waits: &Waiting<'a>,
        left: &[Wait<'a>],
    ) -> [Vec<&'a str>; 5] {
        let job = waits.job.model();
        let mut groups: [Vec<&'a str>; 5] = Default::default();
        let [failed, failed_for_user, evident, paused, replaced] = &mut groups;
        failed.extend(job.avoided_nodes.iter().map(|avoided| &*avoided.node));
        *failed_for_user = self.suspects.failed_starts(job);
        for Wait { place, cause, .. } in left {
            match cause {
                WaitCause::Evidence(_) | WaitCause::Sweep => evident.push(place.0),
                WaitCause::Setup => replaced.push(place.0),
                _ if self.room.fits_beside(place, waits.shape.part).is_some() => {}
                WaitCause::Pause | WaitCause::Trial | WaitCause::Quarantine => paused.push(place.0),
            }
        }
        groups
    }

    /// Whether enough nodes other than the `avoided` ones could take such a job once their running
    /// jobs have ended.
    pub(crate) fn has_others(&self, shape: &Shape, avoided: &[&str]) -> bool {
        // A node that is silent, or is being set up or cleaned, usually accepts jobs again soon.
        let returns_soon = |name: &str| {
            self.state.nodes.get(name).is_some_and(|node| {
                !node.leaving && matches!(node.state(), NodeState::Preparing | NodeState::Cleaning)
            })
        };
        let others = self.room.open_nodes().filter(|node| {
            (node.serves || returns_soon(&node.name))
                && shape.part.is_within(node.size)
                && !avoided.contains(&&*node.name)
        });
        shape.fits_on(others)
    }

    /// The same for all jobs that start with this one in this cluster. Each could otherwise wait
    /// for the node that another needs.
    fn set_has_others(&self, waits: &Waiting<'a>, suspects: &[&'a str]) -> bool {
        let job = waits.job.model();
        // The running jobs of its set wait for it, so they never free their nodes.
        if rejoins_set(job) {
            let running = self.state.open_jobs_of_set(job).filter_map(open_attempt);
            let held = running
                .flat_map(|attempt| &attempt.nodes)
                .map(|part| &*part.node);
            let has_room = |name: &str| {
                let mut nodes = self.room.nodes();
                nodes.any(|(node, free)| *node.name == *name && waits.shape.part.is_in(free))
            };
            let mut closed = self.selection.unsuitable(job.spec.as_ref());
            closed.extend(
                held.filter(|node| !has_room(node))
                    .chain(suspects.iter().copied()),
            );
            return self.has_others(&waits.shape, &closed);
        }
        let Some(jobs) = self.state.indexes.sets.starting_with(job) else {
            return true;
        };
        let mut known = self.sets.fits_without.borrow_mut();
        *known
            .entry((job.sequence, suspects.to_vec()))
            .or_insert_with(|| {
                let jobs: Vec<&Job> = jobs.values().map(|job| job.model()).collect();
                let nodes = (self.state.staying(&self.cluster.name))
                    .filter(|node| is_usable(node) && !suspects.contains(&&*node.name));
                let choice = clusters_of(job).position(|name| name == self.cluster.name);
                let jobs = (&jobs[..], choice.unwrap_or(0));
                nodes_in(self.cluster, jobs, &Vec::from_iter(nodes)).is_some()
            })
    }

    /// The nodes that have the job's files from earlier attempts or an earlier job, if it can start
    /// on these nodes now. It never waits for them.
    pub(super) fn nodes_with_files(
        &self,
        waits: &Waiting<'a>,
        allowed: impl Fn(&str) -> bool,
    ) -> Vec<&'a str> {
        let job = waits.job.model();
        let has_no_storage = (job.spec.iter()).any(|spec| spec.output_storage == storage::NONE);
        if !has_no_storage && job.continuation.is_none() {
            return Vec::new();
        }
        let last = trial::without_stopped(&job.attempts)
            .iter()
            .rfind(|attempt| has_run(attempt));
        let nodes: Vec<&str> = match last {
            Some(attempt) => attempt.nodes.iter().map(|part| &*part.node).collect(),
            None => Vec::from_iter(previous_node(job, &[])),
        };
        let is_home = |node: &str| nodes.contains(&node) && allowed(node);
        let fits = nodes.len() >= waits.shape.nodes as usize
            && (self
                .room
                .choose(&waits.shape, self.now, waits.length, is_home))
            .is_some_and(|chosen| chosen.len() == waits.shape.nodes as usize);
        if fits { nodes } else { Vec::new() }
    }

    /// How many of its last choices the job can leave out and still start now.
    pub(super) fn dispensable(
        &self,
        waits: &Waiting<'a>,
        avoided: &[&str],
        last: &LastChoices<'_>,
    ) -> usize {
        let size = |count: usize| {
            let allowed =
                |node: &str| !avoided.contains(&node) && !last.is_among_worst(node, count);
            let nodes = self
                .room
                .choose(&waits.shape, self.now, waits.length, allowed);
            nodes.map(|nodes| nodes.len())
        };
        let Some(most) = (last.len() > 0).then(|| size(0)).flatten() else {
            return 0;
        };
        // An elastic job gives up a node only for the likeliest cause of its own failure.
        let given_up = last.up_to_own(joins::unproven(waits.job.model()).count());
        let is_dispensable =
            |count| size(count).is_some_and(|size| size == most || count <= given_up);
        let (mut low, mut high) = (0, last.len());
        let mut count = high;
        while low < high {
            if is_dispensable(count) {
                low = count;
            } else {
                high = count - 1;
            }
            count = (low + high).div_ceil(2);
        }
        low
    }

    /// The first wait after which enough nodes have room for a job that cannot start now.
    pub(crate) fn first_wait(&self, waits: &Waiting<'a>) -> Option<Wait<'a>> {
        let job = waits.job.model();
        let mut left = self.suspects.waits(job);
        left.extend(quarantines(self.state, job));
        left.sort_by_key(|wait| wait.end);
        if left.is_empty() {
            return None;
        }
        let has_room = |over: usize| {
            let (ended, left) = left.split_at(over);
            let mut avoided = self.avoided_with(waits, left);
            let reopened = ended.iter().filter(|it| it.cause == WaitCause::Quarantine);
            reopened.for_each(|wait| avoided.retain(|node| *node != wait.place.0));
            self.room.count(&waits.shape, &avoided) >= waits.shape.fewest
        };
        let counts: Vec<usize> = (0..=left.len()).collect();
        let over = counts.partition_point(|over| !has_room(*over));
        left.get(over.checked_sub(1)?).cloned()
    }
}
