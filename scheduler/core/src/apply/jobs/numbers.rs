//! Gives each job a number from one counter. The counter wraps only after 67 million jobs, and then
//! skips the numbers of stored jobs.

use std::ops::Bound;

use trainyard_shared::job::accessors::{FIRST_NUMBER as FIRST, array_name};
use trainyard_shared::names::JobName;

use crate::apply::context::parse;
use crate::model::levels::Feature;
use crate::model::outcome::Refusal;
use crate::state::State;

/// Numbers are below this, as in Slurm.
const END: u32 = 1 << 26;
/// Numbers that a restore skips. The lost schedulers may have given them out, and users' output
/// files are named after them.
const RESTORE_GAP: u32 = 1_000_000;

impl State {
    /// The first of the next `count` consecutive numbers; 0 below [`Feature::SLURM`].
    pub(in crate::apply) fn next_number(&self, count: u32) -> u32 {
        self.free_numbers(self.last_job_number, count)
    }

    fn free_numbers(&self, mut after: u32, count: u32) -> u32 {
        if !self.level.has(Feature::SLURM) {
            return 0;
        }
        let mut has_wrapped = false;
        loop {
            let first = after.saturating_add(1).max(FIRST);
            let end = first.saturating_add(count);
            if end > END {
                if std::mem::replace(&mut has_wrapped, true) {
                    return 0;
                }
                after = 0;
                continue;
            }
            match self.indexes.numbers.range(first..end).next_back() {
                Some((taken, _)) => after = *taken,
                None if self
                    .next_array_number(end)
                    .is_some_and(|own| (first..end).contains(&own)) =>
                {
                    after = end - 1
                }
                None => return first,
            }
        }
    }

    /// `JobArrayMember.number` of the first stored job from this number on.
    fn next_array_number(&self, from: u32) -> Option<u32> {
        let (_, name) = self.indexes.numbers.range(from..).next()?;
        Some(self.jobs.lean(name)?.array.as_ref()?.number)
    }

    /// The name and the first number of a new job or array. With `append_number`, a number is
    /// skipped if a user has taken the name.
    pub(in crate::apply) fn numbered(
        &self,
        name: JobName,
        count: u32,
        append_number: bool,
    ) -> Result<(JobName, u32), Refusal> {
        let mut number = self.next_number(count);
        if !append_number {
            return Ok((name, number));
        }
        // Each stored job takes at most one name.
        for _ in 0..self.jobs.len() {
            let wanted = format!("{name}-{number}");
            let (from, to) = (format!("{wanted}-"), format!("{wanted}."));
            let mut members = self
                .jobs
                .range(Bound::Included(&from), Bound::Excluded(&to));
            if !self.jobs.contains(&wanted) && members.next().is_none() {
                break;
            }
            number = self.free_numbers(number, count);
        }
        Ok((parse(&format!("{name}-{number}"))?, number))
    }

    /// The name under which an earlier create with this request ID would have stored its job or
    /// array.
    pub(in crate::apply) fn name_of_request(
        &self,
        request_id: &str,
        name: &JobName,
        append_number: bool,
    ) -> String {
        let made = self.requests.get(request_id).map(|(made, _)| made);
        let is_continuation = |made: &str| {
            let job = self
                .job_or_member(made)
                .filter(|_| self.level.has(Feature::SUCCESSORS));
            job.is_some_and(|job| job.continuation.is_some())
        };
        // A continuation is named after the earlier job, however the user has named that job.
        let numbered = made.filter(|made| {
            append_number && (array_name(made) == Some(name.as_str()) || is_continuation(made))
        });
        numbered.unwrap_or(name.as_str()).to_owned()
    }

    /// Advances the counter past the result of [`State::next_number`].
    pub(in crate::apply) fn use_numbers(&mut self, first: u32, count: u32) {
        if first > 0 {
            self.last_job_number = first + count.saturating_sub(1);
        }
    }

    /// Takes `count` numbers and returns the first.
    pub(in crate::apply) fn take_numbers(&mut self, count: u32) -> u32 {
        let first = self.next_number(count);
        self.use_numbers(first, count);
        first
    }

    /// Leaves a gap in the job numbers of a state that is being restored.
    pub fn skip_job_numbers(&mut self) {
        if self.level.has(Feature::SLURM) {
            self.last_job_number =
                self.last_job_number.max(FIRST).saturating_add(RESTORE_GAP) % END;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_counter_wraps_and_skips_stored_jobs() {
        let mut state = State {
            level: Feature::SLURM.level(),
            last_job_number: END - 3,
            ..State::default()
        };
        for taken in [FIRST, FIRST + 3] {
            state.indexes.numbers.insert(taken, "job".into());
        }
        assert_eq!(state.next_number(2), END - 2);
        assert_eq!(state.next_number(3), FIRST + 4);
        assert_eq!(state.take_numbers(2), END - 2);
        assert_eq!(state.take_numbers(2), FIRST + 1);
        assert_eq!(state.take_numbers(1), FIRST + 4);
    }
}
