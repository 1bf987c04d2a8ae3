//! `--file execution.log` in a job with several nodes, each of which writes its own.

use trainyard_proto::v1::Job;
use trainyard_shared::job::accessors::has_ended;

use crate::api::Api;
use crate::error::Error;
use crate::output::text::last_segment;

const NAME: &str = "execution.log";

/// The files that `file` stands for in an attempt, by default the latest. With `follow`, waits
/// until the job has its nodes.
pub(super) async fn files(
    api: &Api,
    job: &mut Job,
    file: &str,
    attempt: Option<u32>,
    follow: bool,
) -> Result<Vec<String>, Error> {
    if file != NAME {
        return Ok(vec![file.to_owned()]);
    }
    let is_gang = job.spec.as_ref().is_some_and(|spec| spec.node_count > 1);
    if follow && is_gang {
        let mut changes = api.client().watch_job(job.name.clone());
        while job.attempts.is_empty()
            && !has_ended(job)
            && let Some(changed) = changes.message().await?
        {
            *job = changed;
        }
    }
    let mut attempts = job.attempts.iter();
    let attempt = attempts.rfind(|it| attempt.is_none_or(|number| it.number == number));
    Ok(match attempt.map_or(&[][..], |attempt| &attempt.nodes) {
        [] | [_] => vec![NAME.to_owned()],
        parts => (parts.iter().filter(|part| !part.node.is_empty()))
            .map(|part| format!("execution-{}.log", last_segment(&part.node)))
            .collect(),
    })
}
