//! The queued jobs and the stored bytes of each user, by workspace.

use std::collections::BTreeMap;

use trainyard_proto::v1::JobSize;

use crate::model::maps::remove_nested;

/// Bytes of a finished job's specification that do not count. Retention bounds them, and an
/// ordinary history must not block its user.
const FREE_WHEN_FINISHED: u32 = 8 << 10;

/// What jobs count against the limits of their user.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Amount {
    pub(crate) queued_jobs: u64,
    pub(crate) bytes: u64,
}

impl Amount {
    /// One job's place in the queue.
    pub(crate) const QUEUED: Self = Self {
        queued_jobs: 1,
        bytes: 0,
    };

    /// The bytes of one job.
    pub(crate) fn stored(size: Option<JobSize>, is_over: bool) -> Self {
        let size = size.unwrap_or_default();
        let bytes = if is_over {
            size.spec_bytes.saturating_sub(FREE_WHEN_FINISHED).into()
        } else {
            u64::from(size.spec_bytes) + u64::from(size.secret_bytes)
        };
        Self {
            queued_jobs: 0,
            bytes,
        }
    }

    /// New jobs of this size.
    pub(crate) fn submitted(jobs: u32, size: Option<JobSize>) -> Self {
        Self {
            queued_jobs: jobs.into(),
            bytes: Self::stored(size, false).bytes.saturating_mul(jobs.into()),
        }
    }

    fn plus(self, other: Self) -> Self {
        Self {
            queued_jobs: self.queued_jobs.saturating_add(other.queued_jobs),
            bytes: self.bytes.saturating_add(other.bytes),
        }
    }

    pub(crate) fn minus(self, other: Self) -> Self {
        Self {
            queued_jobs: self.queued_jobs.saturating_sub(other.queued_jobs),
            bytes: self.bytes.saturating_sub(other.bytes),
        }
    }
}

/// By user and workspace. It has no empty entries, so that it equals an index that was rebuilt.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct UserTotals(BTreeMap<String, BTreeMap<String, Amount>>);

impl UserTotals {
    /// The user's total in a workspace, or in all.
    pub(crate) fn of(&self, user: &str, workspace: Option<&str>) -> Amount {
        let all = self.0.get(user).into_iter().flatten();
        all.filter(|(name, _)| workspace.is_none_or(|workspace| workspace == *name))
            .fold(Amount::default(), |sum, (_, amount)| sum.plus(*amount))
    }

    pub(in crate::state) fn add(&mut self, user: &str, workspace: &str, amount: Amount) {
        let known = self.0.get_mut(user).and_then(|all| all.get_mut(workspace));
        if let Some(total) = known {
            *total = total.plus(amount);
        } else if amount != Amount::default() {
            let all = self.0.entry(user.to_owned()).or_default();
            all.insert(workspace.to_owned(), amount);
        }
    }

    pub(in crate::state) fn subtract(&mut self, user: &str, workspace: &str, amount: Amount) {
        if let Some(total) = self.0.get_mut(user).and_then(|all| all.get_mut(workspace)) {
            *total = total.minus(amount);
            if *total == Amount::default() {
                remove_nested(&mut self.0, user, workspace);
            }
        }
    }
}
