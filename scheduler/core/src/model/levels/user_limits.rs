//! The parts of commands that set limits for users.

/// Paths of the limits for users in an update of a quota.
pub const USER_LIMIT_PATHS: [&str; 6] = [
    "each_user.gpus",
    "each_user.running_jobs",
    "each_user.max_priority",
    "users.gpus",
    "users.running_jobs",
    "users.max_priority",
];

/// Paths of the limits for users that refuse a submission.
pub const SUBMISSION_LIMIT_PATHS: [&str; 4] = [
    "each_user.queued_jobs",
    "each_user.stored_mib",
    "users.queued_jobs",
    "users.stored_mib",
];
