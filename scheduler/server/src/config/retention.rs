//! The settings `keep_jobs_for` and `keep_jobs`: the default retention of finished jobs in new
//! workspaces. Existing workspaces are never affected.

use prost_types::Duration;
use toml::Spanned;
use trainyard_proto::v1::RetentionPolicy;
use trainyard_shared::text::duration;

use super::error::ConfigError;

/// For how long by default: 90 days.
const KEEP_JOBS_FOR: Duration = duration::from_seconds(90 * 86_400);
/// How many by default: they take some 300 MB of memory on every scheduler.
const KEEP_JOBS: u32 = 100_000;

/// The policy of `keep_jobs_for` and `keep_jobs`.
pub(super) fn check(
    keep_jobs_for: Option<&Spanned<String>>,
    keep_jobs: Option<u32>,
    at: &dyn Fn(usize, String) -> ConfigError,
) -> Result<RetentionPolicy, ConfigError> {
    let max_age = match keep_jobs_for {
        None => Some(KEEP_JOBS_FOR),
        Some(text) if text.get_ref().eq_ignore_ascii_case("none") => None,
        Some(text) => {
            let wrong = |problem| at(text.span().start, format!("keep_jobs_for: {problem}"));
            let length = duration::parse(text.get_ref()).map_err(|e| wrong(e.to_string()))?;
            if length.seconds < 0 || length.nanos < 0 {
                let problem = "must not be negative; use a duration such as 90d, or none to keep jobs forever";
                return Err(wrong(problem.to_owned()));
            }
            Some(length)
        }
    };
    Ok(RetentionPolicy {
        max_age,
        max_finished_jobs: keep_jobs.unwrap_or(KEEP_JOBS),
    })
}
