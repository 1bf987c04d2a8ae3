//! The verbs of `scontrol` that change jobs: `hold`, `release`, `requeue`, `requeuehold` and
//! `update`.

use std::collections::BTreeMap;

use tokio::signal::unix::{SignalKind, signal};
use trainyard_proto::v1::{
    ExecutionState, JobAction, JobChange, JobSummary, ListJobSummariesRequest,
};
use trainyard_shared::limits::UNLIMITED_TIME_S;

use crate::changes::{self, action};
use crate::error::Error;
use crate::job::spec::time_limit;
use crate::job::update::Waiting;
use crate::job_id::{self, JobId};
use crate::job_state::State;
use crate::partitions::Wanted;
use crate::site::Site;
use crate::{jobs, values};

/// `words` are those after the verb.
pub(crate) async fn run(verb: &str, words: &[&str]) -> Result<u8, Error> {
    let problems = match verb {
        "update" => update(&Update::parse(words)?).await?,
        "requeue" | "requeuehold" => requeue(words, verb == "requeuehold").await?,
        _ => hold(words, verb != "release", verb == "uhold").await?,
    };
    Ok(changes::report(&problems))
}

/// The value of `KEY=VALUE` if the key is one of these.
fn value_of<'a>(word: &'a str, keys: &[&str]) -> Option<&'a str> {
    let (key, value) = word.split_once('=')?;
    keys.iter()
        .any(|known| key.eq_ignore_ascii_case(known))
        .then_some(value)
}

fn read_ids(words: &[&str]) -> Result<Vec<JobId>, Error> {
    let lists: Vec<&str> = words
        .iter()
        .map(|word| value_of(word, &["jobid", "job"]).unwrap_or(word))
        .collect();
    let ids = JobId::list(&lists.join(" ")).map_err(Error::failure)?;
    if ids.is_empty() || ids.iter().any(|id| id.step.is_some()) {
        Err(Error::failure(
            "expected job IDs, such as 10042 or 10042_3,10050",
        ))
    } else {
        Ok(ids)
    }
}

/// The unfinished jobs that the IDs name and to which a verb applies, and a problem for each ID
/// that names none.
fn select<'a>(
    ids: &[JobId],
    found: &'a [JobSummary],
    applies: impl Fn(&JobSummary) -> bool,
) -> (Vec<&'a JobSummary>, Vec<String>) {
    let applies = |job: &&JobSummary| !State::of(job).has_ended() && applies(job);
    let problem = |id: &JobId| {
        let named = || found.iter().filter(|job| id.matches(job));
        match named().map(State::of).min_by_key(|state| state.has_ended()) {
            _ if named().any(|job| applies(&job)) => None,
            None => Some(format!("Invalid job id specified: {id}")),
            Some(state) if state.has_ended() => Some(format!(
                "job {id} has already finished; submit it again with sbatch"
            )),
            Some(State::Pending) => Some(format!("job {id} has not started yet")),
            Some(_) => Some(format!(
                "job {id} is already running; scontrol requeuehold stops and holds it"
            )),
        }
    };
    (
        found.iter().filter(applies).collect(),
        ids.iter().filter_map(problem).collect(),
    )
}

fn is_pending(job: &JobSummary) -> bool {
    State::of(job) == State::Pending
}

async fn hold(words: &[&str], held: bool, user_hold: bool) -> Result<Vec<String>, Error> {
    let name = words
        .first()
        .filter(|_| words.len() == 1)
        .and_then(|word| value_of(word, &["jobname", "name"]));
    let ids = if name.is_some() {
        Vec::new()
    } else {
        read_ids(words)?
    };
    let site = Site::connect()?;
    let found = match name {
        Some(name) => {
            let query = ListJobSummariesRequest {
                display_names: vec![name.to_owned()],
                own: true,
                ..ListJobSummariesRequest::default()
            };
            let found = jobs::list(&site, query).await?.jobs;
            if found.is_empty() {
                return Err(Error::failure(format!(
                    "you have no unfinished job named {name}"
                )));
            }
            if held && !found.iter().any(is_pending) {
                return Err(Error::failure(format!(
                    "you have no pending job named {name}; use `scontrol requeuehold` for a running job"
                )));
            }
            found
        }
        None => jobs::find(&site, &ids).await?,
    };
    let (mut selected, mut problems) = select(&ids, &found, |job| !held || is_pending(job));
    selected.retain(|job| is_pending(job));
    let mut change = action(if held {
        JobAction::Hold
    } else {
        JobAction::Release
    });
    change.user_hold = user_hold;
    problems.extend(changes::apply(&site, &selected, &change).await?);
    Ok(problems)
}

async fn requeue(words: &[&str], hold: bool) -> Result<Vec<String>, Error> {
    let mut ids = read_ids(words)?;
    let own = changes::own_job();
    // The requeue stops this process with the rest of its job. It must report the success first.
    let _ignored = own.map(|_| signal(SignalKind::terminate()));
    // Old data: an array may share its number with its first job, which means only itself.
    for id in ids.iter_mut().filter(|id| id.indexes.is_empty()) {
        id.exact = Some(id.number) == own;
    }
    let site = Site::connect()?;
    let request = ListJobSummariesRequest {
        include_details: true,
        ..jobs::named(&ids)
    };
    let found = jobs::list_ids(&site, request, &ids).await?.jobs;
    let may_retry = |job: &&JobSummary| {
        job.state() == ExecutionState::Failed
            && !job.details.iter().any(|details| details.no_requeue)
    };
    let failed: Vec<&JobSummary> = found.iter().filter(may_retry).collect();
    ids.retain(|id| !failed.iter().any(|job| id.matches(job)));
    // Several tasks of a job may ask for the same requeue.
    let (selected, mut problems) = select(&ids, &found, |job| {
        hold || !is_pending(job) || job.restart_count > 0
    });
    let (pending, mut running): (Vec<_>, Vec<_>) =
        selected.into_iter().partition(|job| is_pending(job));
    // One job requeues its whole set.
    running.dedup_by(|job, before| job.set.is_some() && job.set == before.set);
    if hold {
        problems.extend(changes::apply(&site, &pending, &action(JobAction::Hold)).await?);
    }
    let change = JobChange {
        hold,
        ..action(JobAction::Requeue)
    };
    problems.extend(changes::apply(&site, &running, &change).await?);
    let retry = JobChange {
        hold,
        ..action(JobAction::Retry)
    };
    problems.extend(changes::apply(&site, &failed, &retry).await?);
    Ok(problems)
}

/// A new time limit, in minutes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Limit {
    /// `None` means no limit.
    To(Option<u64>),
    By(i64),
}

impl Limit {
    fn parse(text: &str) -> Result<Limit, String> {
        let minutes = |text| {
            values::time(text).map(|minutes| i64::try_from(minutes.unwrap_or(0)).unwrap_or(0))
        };
        match text.split_at_checked(1) {
            Some(("+", time)) => minutes(time).map(Limit::By),
            Some(("-", time)) => minutes(time).map(|minutes| Limit::By(-minutes)),
            _ => values::time(text).map(Limit::To),
        }
    }

    fn of(self, job: &JobSummary) -> Result<Option<u64>, String> {
        match self {
            Limit::To(minutes) => Ok(minutes),
            Limit::By(_) if job.time_limit_seconds >= UNLIMITED_TIME_S.unsigned_abs() => {
                Err("has no time limit to adjust".to_owned())
            }
            Limit::By(change) => match job
                .time_limit_seconds
                .div_ceil(60)
                .checked_add_signed(change)
            {
                None | Some(0) => Err("would have no time left".to_owned()),
                minutes => Ok(minutes),
            },
        }
    }
}

/// The words of `scontrol update`.
#[derive(Debug, Default)]
struct Update<'a> {
    ids: Vec<JobId>,
    limit: Option<Limit>,
    name: Option<&'a str>,
    comment: Option<&'a str>,
    partition: Option<&'a str>,
    qos: Option<&'a str>,
    waiting: Waiting,
}

impl<'a> Update<'a> {
    fn parse(words: &[&'a str]) -> Result<Update<'a>, Error> {
        let mut update = Update::default();
        let mut words = words.iter().copied();
        while let Some(word) = words.next() {
            // `job 10042` is as good as `JobId=10042`.
            let (key, value) = word
                .split_once('=')
                .unwrap_or_else(|| (word, words.next().unwrap_or_default()));
            let limit = |sign: &str| {
                Limit::parse(&format!("{sign}{value}"))
                    .map_err(|reason| Error::failure(format!("invalid {word}: {reason}")))
            };
            let refused = |alternative: &str| {
                Err(Error::failure(format!(
                    "update of {key} is not supported: {alternative}"
                )))
            };
            match key.to_ascii_lowercase().as_str() {
                "jobid" | "job" => update.ids.extend(read_ids(&[value])?),
                "timelimit" | "time" => update.limit = Some(limit("")?),
                "timelimit+" => update.limit = Some(limit("+")?),
                "timelimit-" => update.limit = Some(limit("-")?),
                "comment" => update.comment = Some(value),
                "jobname" | "name" | "partition" | "qos" if value.is_empty() => {
                    return Err(Error::failure(format!("{key} needs a value")));
                }
                "jobname" | "name" => update.name = Some(value),
                "partition" => update.partition = Some(value),
                "qos" => update.qos = Some(value),
                "nodename" | "node" => {
                    return refused("use trainyard node drain, undrain or reboot");
                }
                "partitionname" => return refused("use trainyard cluster update"),
                "reservationname" | "reservation" => {
                    return refused("reserve nodes with trainyard node reserve");
                }
                "nice" | "priority" => return refused("set QOS=low, normal or high"),
                _ if update.waiting.read(key, value)? => {}
                _ => {
                    return refused(
                        "only TimeLimit, JobName, Comment, Partition, QOS, StartTime, Dependency, ArrayTaskThrottle, ReqNodeList, ExcNodeList, \
                         NumNodes and MinMemoryNode of a job can change; cancel it and submit it again",
                    );
                }
            }
        }
        let texts = [update.name, update.comment, update.partition, update.qos];
        if update.ids.is_empty()
            || update.limit.is_none() && texts == [None; 4] && update.waiting.is_empty()
        {
            Err(Error::failure(
                "expected a job and a new value, as in scontrol update JobId=10042 TimeLimit=2:00:00",
            ))
        } else {
            Ok(update)
        }
    }
}

async fn update(update: &Update<'_>) -> Result<Vec<String>, Error> {
    let site = Site::connect()?;
    let found = jobs::find(&site, &update.ids).await?;
    let base = update.waiting.change(&site, &update.ids, &found).await?;
    let needs_pending = base.request.is_some() || base.begin_time.is_some();
    let (selected, mut problems) =
        select(&update.ids, &found, |job| !needs_pending || is_pending(job));
    if needs_pending && base.max_running_jobs.is_some() {
        // The running jobs count against the limit only if they have it too.
        let (running, _) = select(&[], &found, |job| !is_pending(job));
        let limit = JobChange {
            max_running_jobs: base.max_running_jobs,
            ..action(JobAction::Update)
        };
        problems.extend(changes::apply(&site, &running, &limit).await?);
    }
    // One request for the jobs of a workspace that get the same limit.
    let mut groups: BTreeMap<_, Vec<&JobSummary>> = BTreeMap::new();
    for job in selected {
        let workspace = job
            .name
            .split_once("/experiments/")
            .map_or("", |(workspace, _)| workspace);
        match update.limit.map(|limit| limit.of(job)).transpose() {
            Ok(minutes) => groups
                .entry((workspace, job.clusters.join(","), minutes))
                .or_default()
                .push(job),
            Err(problem) => problems.push(format!("job {} {problem}", job_id::shown(job))),
        }
    }
    let needs_site =
        update.partition.or(update.qos).is_some() || update.limit == Some(Limit::To(None));
    let partitions = if needs_site {
        Some(site.partitions().await?)
    } else {
        None
    };
    for ((workspace, clusters, minutes), jobs) in groups {
        let wanted = Wanted {
            account: Some(workspace),
            partition: Some(update.partition.unwrap_or(&clusters)),
            qos: update.qos,
            ..Wanted::default()
        };
        let target = partitions
            .as_ref()
            .map(|it| it.resolve(&wanted))
            .transpose()?
            .unwrap_or_default();
        let change = JobChange {
            max_wall_clock_time: minutes.map(|minutes| time_limit(minutes, target.max_time)),
            display_name: update.name.map(str::to_owned),
            comment: update.comment.map(str::to_owned),
            cluster: update
                .partition
                .map(|_| target.clusters.join(","))
                .unwrap_or_default(),
            scheduling_priority: target.priority.into(),
            ..base.clone()
        };
        problems.extend(changes::apply(&site, &jobs, &change).await?);
    }
    Ok(problems)
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::ExecutionState;

    use super::*;

    fn parse(line: &str) -> Result<Update<'_>, Error> {
        Update::parse(&line.split(' ').collect::<Vec<_>>())
    }

    #[test]
    fn a_time_limit_is_set_or_adjusted() {
        let job = JobSummary {
            time_limit_seconds: 3600,
            ..JobSummary::default()
        };
        for (line, minutes) in [
            ("JobId=1 TimeLimit=5", Some(Some(5))),
            ("timelimit=+1:00:00 job 1", Some(Some(120))),
            ("job=1,2_3 TimeLimit-=15", Some(Some(45))),
            ("JobId=1 TimeLimit=UNLIMITED", Some(None)),
            ("JobId=1 TimeLimit=-60", None),
        ] {
            assert_eq!(
                parse(line).unwrap().limit.unwrap().of(&job).ok(),
                minutes,
                "{line}"
            );
        }
    }

    #[test]
    fn other_updates_are_refused_by_name() {
        for (line, part) in [
            ("JobId=1 NumTasks=2", "update of NumTasks is not supported"),
            ("JobId=1 NumNodes=2-4", "invalid NumNodes=2-4"),
            ("NodeName=n1 State=DRAIN", "trainyard node drain"),
            ("JobId=1", "a new value"),
            ("JobName=x", "expected a job"),
            ("JobId=1 TimeLimit=soon", "invalid TimeLimit=soon"),
        ] {
            assert!(parse(line).unwrap_err().message.contains(part), "{line}");
        }
    }

    #[test]
    fn an_array_is_a_problem_only_if_none_of_its_jobs_qualifies() {
        let states = [
            ExecutionState::Succeeded,
            ExecutionState::Running,
            ExecutionState::Queued,
        ];
        let job = |(index, state): (u32, ExecutionState)| JobSummary {
            number: 10 + index,
            array_number: 10,
            array_indexes: vec![index],
            state: state.into(),
            ..JobSummary::default()
        };
        let found: Vec<_> = (0..).zip(states).map(job).collect();
        let (selected, problems) = select(
            &read_ids(&["10,10_0", "JobId=10_1", "99"]).unwrap(),
            &found,
            is_pending,
        );
        assert_eq!(selected, [&found[2]]);
        let starts = [
            "job 10_0 has already finished",
            "job 10_1 is already running",
            "Invalid job id specified: 99",
        ];
        assert!(
            problems.len() == 3
                && problems
                    .iter()
                    .zip(starts)
                    .all(|(problem, start)| problem.starts_with(start)),
            "{problems:?}"
        );
    }
}
