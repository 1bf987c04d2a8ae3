//! The settings that protect users from each other: `user_queued_jobs`, `user_stored_mib` and
//! `restrict_bindings`. An absent number limits nothing, so an upgrade refuses no job.

/// The lines that `init` writes.
pub(crate) const NEW_SITE: &str = "\
# Each user's limits on queued jobs and on the size of their jobs, unless `trainyard usage quota set` gives others. 0 means no limit.
user_queued_jobs = 100000
user_stored_mib = 128
";

/// As in the file. `None`: not set.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UserLimitsConfig {
    /// Most queued jobs of a user; 0: no limit.
    pub queued_jobs: Option<u32>,
    /// Most MiB of a user's jobs; 0: no limit.
    pub stored_mib: Option<u32>,
    /// Whether owners need an operator to change what a name in a job means.
    pub restrict_bindings: Option<bool>,
}

impl UserLimitsConfig {
    /// Whether only operators can change the bindings that other users' jobs may use.
    pub(crate) fn restricts_bindings(self) -> bool {
        self.restrict_bindings.unwrap_or(true)
    }

    /// Names the lines that the file lacks. `has_quota`: the site's quota limits the stored bytes
    /// of each user.
    pub(crate) fn notice(self, has_quota: bool) -> Option<String> {
        (self.stored_mib.is_none() && !has_quota).then(|| {
            "one user's jobs can fill the memory of all schedulers: add `user_queued_jobs = 100000` and `user_stored_mib = 128` at the top \
             of each scheduler.toml, and restart the schedulers one at a time"
                .to_owned()
        })
    }
}
