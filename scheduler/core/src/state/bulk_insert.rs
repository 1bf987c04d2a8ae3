//! Bulk insertion into the job table and its indexes, for array creation and snapshot loading.
//! Building trees from sorted input is much faster than inserting one job at a time.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use trainyard_shared::job::set;

use crate::model::iterators::merge;
use crate::model::job::{EndKey, clusters_of, is_startable, workspace_of};
use crate::state::State;
use crate::state::index::reused_names::Naming;
use crate::state::index::user_totals::Amount;
use crate::state::jobs::sealed::Finished;
use crate::state::jobs::shared_job::SharedJob;
use crate::state::jobs::variables::Variables;

/// Jobs that are in the table, and not in all indexes yet: see [`State::settle`].
#[derive(Default)]
pub(crate) struct PendingInserts {
    /// Those that are over.
    finished: Vec<(EndKey, Arc<str>)>,
    /// Those that wait for nodes and have not run yet: most of many.
    fresh: Vec<(Arc<str>, SharedJob)>,
    /// Those of both that have a number.
    numbers: Vec<(u32, Arc<str>)>,
}

/// Whose jobs they are: workspace and cluster.
type Place<'a> = (&'a str, &'a str);

impl State {
    /// Adds a job that is new, as [`State::add_job`] does, but for what [`State::settle`] does with
    /// all of them.
    pub(crate) fn arrive(
        &mut self,
        job: SharedJob,
        variables: Variables,
        arrivals: &mut PendingInserts,
    ) {
        let model = job.model();
        let has_own_files = model.continuation.is_none() && set::name(model).is_none();
        if is_startable(model) && model.attempts.is_empty() && has_own_files {
            let name = self.jobs.insert_unordered(job.clone(), variables);
            self.indexes
                .singletons
                .insert(model, job.order_key(), &name);
            (self.indexes.reused_names).note((&name, job.number()), model, true);
            self.indexes.readers.note(&name, model, true);
            let amount = Amount::submitted(1, model.size);
            (self.indexes.user_totals).add(&model.user, workspace_of(&name), amount);
            if model.number > 0 {
                arrivals.numbers.push((job.number(), Arc::clone(&name)));
            }
            arrivals.fresh.push((name, job));
        } else {
            self.add_job(job, variables);
        }
    }

    /// Adds a finished job from a snapshot.
    pub(crate) fn arrive_finished(
        &mut self,
        finished: Finished,
        variables: Variables,
        arrivals: &mut PendingInserts,
    ) {
        let Finished {
            name,
            number,
            end,
            stored,
            reuses_name,
            array,
            job,
        } = finished;
        if reuses_name {
            self.indexes.reused_names.insert(Naming {
                name: &name,
                number,
                array: array.as_ref(),
            });
        }
        if let Some((user, amount)) = stored {
            (self.indexes.user_totals).add(&user, workspace_of(&name), amount);
        }
        if number > 0 {
            arrivals.numbers.push((number, Arc::clone(&name)));
        }
        self.jobs.insert_sealed(Arc::clone(&name), job, variables);
        arrivals.finished.push((end, name));
    }

    /// Brings the indexes up to date with jobs that have arrived, apart from what placement reads:
    /// see [`State::enqueue`] and [`State::rebuild_queues`].
    pub(crate) fn settle(&mut self, arrivals: PendingInserts) -> Vec<(Arc<str>, SharedJob)> {
        let PendingInserts {
            finished,
            fresh,
            numbers,
        } = arrivals;
        merge(&mut self.indexes.numbers, numbers.into_iter().collect());
        let open = fresh
            .iter()
            .map(|(name, job)| (job.order_key(), Arc::clone(name)));
        let sealed = finished
            .iter()
            .map(|((.., sequence, index), name)| ((*sequence, *index), Arc::clone(name)));
        self.jobs.put_in_order(open.collect(), sealed.collect());
        for jobs in
            finished.chunk_by(|(_, one), (_, other)| workspace_of(one) == workspace_of(other))
        {
            let workspace = jobs.first().map_or("", |(_, name)| workspace_of(name));
            let ends = self.indexes.finished.entry(workspace.to_owned());
            merge(ends.or_default(), jobs.iter().cloned().collect());
        }
        let mut places: HashMap<Place<'_>, Vec<&(Arc<str>, SharedJob)>> = HashMap::new();
        // Jobs of an array follow each other.
        for jobs in fresh.chunk_by(|(_, one), (_, other)| std::ptr::eq(one.model(), other.model()))
        {
            let Some((name, job)) = jobs.first() else {
                continue;
            };
            for cluster in clusters_of(job.model()) {
                let place = (workspace_of(name), cluster);
                places.entry(place).or_default().extend(jobs);
            }
        }
        for ((workspace, cluster), jobs) in places {
            let names: BTreeSet<Arc<str>> = jobs.iter().map(|(name, _)| Arc::clone(name)).collect();
            let waiting = self.indexes.waiting.entry(workspace.to_owned());
            merge_names(waiting.or_default(), names.clone());
            let unfinished = self.indexes.unfinished.entry(cluster.to_owned());
            merge_names(unfinished.or_default(), names);
            for (_, job) in &jobs {
                self.indexes.note_selective(cluster, job);
            }
            let jobs = jobs.iter().map(|(_, job)| (job.queue_key(), job.clone()));
            let queue = self.indexes.queues.entry(cluster.to_owned());
            merge(queue.or_default(), jobs.collect());
        }
        fresh
    }
}

fn merge_names(into: &mut BTreeSet<Arc<str>>, mut more: BTreeSet<Arc<str>>) {
    if into.len() / 8 > more.len() {
        into.extend(more);
    } else {
        into.append(&mut more);
    }
}
