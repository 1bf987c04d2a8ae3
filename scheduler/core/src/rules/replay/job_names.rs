//! Short names below level 22, where a member's stored name counted like that of a single job.

use trainyard_shared::job::accessors::split_number;
use trainyard_shared::job::set;

use crate::rules::job_names::number_of;
use crate::state::State;

impl State {
    /// The user's newest job or array that was submitted as `name`.
    pub(in crate::rules) fn name_meant_before_22(&self, user: &str, name: &str) -> Option<String> {
        let own = |name: String| {
            let job = self.job_or_member(&name).filter(|job| job.user == user)?;
            Some((job.sequence, name))
        };
        let reused = &self.indexes.reused_names;
        let numbered = [
            reused.jobs(name).find_map(own),
            reused.groups(name).find_map(own),
        ];
        let splits = (name.match_indices('-')).filter_map(|(at, _)| name.split_at_checked(at));
        let in_sets = splits.flat_map(|(plain, entry)| {
            reused.groups(plain).filter_map(move |set| {
                let member = format!("{set}{entry}");
                let job = self.jobs.lean(&member)?;
                own(member).filter(|_| set::name(&job) == Some(&set))
            })
        });
        let all = numbered.into_iter().chain([own(name.to_owned())]).flatten();
        all.chain(in_sets).max().map(|(_, name)| name).or_else(|| {
            let (plain, number) =
                split_number(name).filter(|_| self.job_or_member(name).is_none())?;
            (number_of("", &*self.job_or_member(plain)?) == number).then(|| plain.to_owned())
        })
    }
}
