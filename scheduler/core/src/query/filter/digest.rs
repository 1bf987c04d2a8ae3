//! Matches a filter against a job's [`Digest`], with the same result as [`Filter::matches_job`].

use trainyard_shared::job::displayed_state::DisplayedState;
use trainyard_shared::names::ids;

use super::{Actual, Field, Filter, Operator, Value, active_time, glob};
use crate::model::digest::Digest;
use crate::state::jobs::Slot;

impl Filter {
    /// Whether the job could match, judging by what is known without decoding it.
    pub(crate) fn admits_job(&self, name: &str, slot: Slot<'_>) -> bool {
        let digest = match slot {
            Slot::Sealed(job, _) if !self.is_empty() => job.known_digest(),
            Slot::Sealed(..) | Slot::Open(..) => None,
        };
        let matches = || self.matches_digest(name, &digest?.map(|text| &**text));
        self.admits(slot.reported_state()) && self.admits_name(name) && matches() != Some(false)
    }

    /// Whether a job with this resource name could match.
    pub(crate) fn admits_name(&self, name: &str) -> bool {
        let mut terms = self.terms.iter().filter(|term| term.field == Field::Name);
        terms.all(|term| term.matches(Actual::Text(name)))
    }

    /// Ranges, each with its first and its last ID, that have all matching jobs. `None` if the
    /// filter does not limit the ID.
    pub(crate) fn id_ranges(&self) -> Option<Vec<(String, String)>> {
        let ids = |operators: &'static [Operator]| {
            self.terms.iter().filter_map(move |term| match &term.value {
                Value::Name(id) if term.field == Field::Name && !id.contains('/') => {
                    operators.contains(&term.operator).then_some(id)
                }
                _ => None,
            })
        };
        let first = ids(&[Operator::Equal, Operator::GreaterOrEqual, Operator::Greater]).max();
        let last = ids(&[Operator::Equal, Operator::LessOrEqual, Operator::Less]).min();
        if let Some((first, last)) = first.zip(last) {
            return Some(vec![(first.clone(), last.clone())]);
        }
        let starts = ids(&[Operator::Matches]).find_map(|pattern| glob::starts(pattern))?;
        // No ID has a character after `z`.
        Some(
            starts
                .into_iter()
                .map(|start| (start.clone(), start + "{"))
                .collect(),
        )
    }

    /// Whether the job matches. `None` if that depends on a field that only the whole job has.
    pub(crate) fn matches_digest(&self, name: &str, digest: &Digest<&str>) -> Option<bool> {
        let facts = &digest.facts;
        let is = |status| Actual::Enumeration((facts.status == status).into());
        let mut is_decided = true;
        for term in &self.terms {
            let path;
            let actual = match term.field {
                Field::Name => Actual::Text(name),
                Field::Path => {
                    path = ids(name);
                    Actual::Text(&path)
                }
                Field::State => Actual::Enumeration(facts.state.into()),
                Field::Stalled => is(DisplayedState::Stalled),
                Field::Succeeded => is(DisplayedState::Succeeded),
                Field::Failed => is(DisplayedState::Failed),
                Field::Cancelled => is(DisplayedState::Cancelled),
                Field::Held => is(DisplayedState::Held),
                Field::Continued => Actual::Enumeration(facts.is_continued.into()),
                Field::Idle => is(DisplayedState::Idle),
                Field::Cluster if !facts.has_several_clusters => Actual::Text(digest.cluster),
                Field::ToolType => Actual::Text(digest.tool_type),
                Field::User => Actual::Text(digest.user),
                Field::DisplayName => Actual::Text(digest.display_name),
                Field::Text if term.matches_any(name, digest.display_name, facts.number) => {
                    continue;
                }
                Field::Text => return Some(false),
                Field::Number if facts.number == 0 => Actual::Absent,
                Field::Number => Actual::Number(facts.number.into()),
                Field::NodeCount => Actual::Number(facts.node_count.into()),
                Field::Priority => Actual::Enumeration(facts.priority.into()),
                Field::CreationTime => facts.creation_time.map_or(Actual::Absent, Actual::Time),
                Field::ActiveTime => active_time(facts.end_time, facts.state),
                Field::ExitCode => {
                    (facts.exit_code).map_or(Actual::Absent, |code| Actual::Number(code.into()))
                }
                Field::Array if digest.array.is_empty() => Actual::Absent,
                Field::Array => Actual::Text(digest.array),
                _ => {
                    is_decided = false;
                    continue;
                }
            };
            if !term.matches(actual) {
                return Some(false);
            }
        }
        is_decided.then_some(true)
    }
}
