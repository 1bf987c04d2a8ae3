//! Gives numbers to the jobs from before feature level 13.

use std::collections::BTreeMap;

use crate::apply::context::Context;
use crate::model::job::is_over;
use crate::model::outcome::Change;
use crate::state::State;

impl State {
    /// Numbers the unfinished jobs in order of creation, when the level reaches 13.
    pub(in crate::apply) fn number_unfinished_jobs(&mut self, context: &mut Context) {
        let mut creates: BTreeMap<u64, (u32, Vec<String>)> = BTreeMap::new();
        for (name, job) in self.jobs.all_models().filter(|(_, job)| !is_over(job)) {
            let size = job.array.as_ref().map_or(1, |array| array.size);
            let (_, names) = creates.entry(job.sequence).or_insert((size, Vec::new()));
            names.push(name.to_string());
        }
        for (size, names) in creates.into_values() {
            let first = self.take_numbers(size);
            for name in names {
                if let Some(job) = self.jobs.get_mut(&name) {
                    job.number = first + job.array.as_ref().map_or(0, |array| array.index);
                    job.etag = context.etag();
                }
                self.index_job(&name);
                context.changed(Change::Job(name));
            }
        }
    }
}
