//! The stand-in's answers for the job list and New job. It searches only as well as the pages'
//! tests need: newest first, and by a few filters.

use std::collections::BTreeMap;

use prost::Message as _;
use tonic::Status;
use trainyard_proto::v1::*;

use crate::cluster::{EVIL, ago};
use crate::grpc::{Answer, one};

/// The answer to a call, if it is one of this file's.
pub fn answer(jobs: &[Job], user: &str, path: &str, request: &[u8]) -> Option<Answer> {
    Some(match path {
        "JobService/SearchJobs" => {
            search(jobs, user, &SearchJobsRequest::decode(request).unwrap()).and_then(|it| one(&it))
        }
        "JobService/PreviewJob" => one(&JobPreview {
            cluster: "workspaces/vision/clusters/h100".into(),
            gpus: 8,
            time_limit: Some(prost_types::Duration {
                seconds: 7_200,
                nanos: 0,
            }),
            starts_now: true,
            ..JobPreview::default()
        }),
        _ => return None,
    })
}

fn state(job: &Job) -> String {
    let name = job.execution_state().as_str_name();
    name.trim_start_matches("EXECUTION_STATE_").to_lowercase()
}

fn matches(filter: &str, job: &Job) -> Result<bool, Status> {
    let mut is_match = true;
    for term in filter.split(" AND ").filter(|term| !term.is_empty()) {
        let words: Vec<&str> = term.splitn(3, ' ').collect();
        let value = words[2].trim_matches('"');
        is_match &= match (words[0], words[1]) {
            ("state", "=") => state(job) == value,
            ("state", "!=") => state(job) != value,
            ("user", "=") => job.user == value,
            ("array", "=") => job.array.as_ref().is_some_and(|it| it.uid == value),
            ("cluster", "=") => value.ends_with("h100"),
            ("path" | "name", "~") => job.name.contains(value.trim_matches('*')),
            (field, _) => {
                return Err(Status::invalid_argument(format!(
                    "at character 1: {field} is not a field"
                )));
            }
        };
    }
    Ok(is_match)
}

fn search(
    jobs: &[Job],
    user: &str,
    request: &SearchJobsRequest,
) -> Result<SearchJobsResponse, Status> {
    let mut found = SearchJobsResponse {
        time: ago(0),
        ..SearchJobsResponse::default()
    };
    let mut of_array = BTreeMap::new();
    let mut rows: Vec<(&Job, u32)> = Vec::new();
    let mut array_row = None;
    for job in jobs {
        let is_folded = request.fold_arrays && job.array.is_some();
        if is_folded {
            *of_array.entry(state(job)).or_default() += 1;
        }
        if !matches(&request.filter, job)? {
            continue;
        }
        *found.counts.entry(state(job)).or_default() += 1;
        if !matches(&request.row_filter, job)? {
            continue;
        }
        found.total_jobs += 1;
        found.own_jobs += u64::from(job.user == user);
        // The made-up site has one array.
        let place = if is_folded {
            *array_row.get_or_insert(rows.len())
        } else {
            rows.len()
        };
        match rows.get_mut(place) {
            Some((_, jobs)) => *jobs += 1,
            None => rows.push((job, 1)),
        }
    }
    found.total_rows = rows.len() as u64;
    let page = rows
        .into_iter()
        .skip(request.skip as usize)
        .take(request.page_size as usize);
    found.rows = page
        .map(|(job, jobs)| JobRow {
            jobs,
            array_counts: of_array.clone(),
            ..row(job)
        })
        .collect();
    Ok(found)
}

fn row(job: &Job) -> JobRow {
    let spec = job.spec.clone().unwrap();
    let parts = job.attempts.last().map_or(&[][..], |it| &it.nodes);
    let parameter = |name: &str, value: &str| NameValuePair {
        name: name.into(),
        value: value.into(),
    };
    let variables = spec.environment_variables.iter();
    let parameters =
        variables.filter_map(|it| Some(parameter(it.name.strip_prefix("PARAM_")?, &it.value)));
    JobRow {
        name: job.name.clone(),
        state: state(job),
        user: job.user.clone(),
        cluster: spec.cluster.unwrap().id,
        creation_time: job.creation_time,
        node_count: spec.node_count,
        nodes: parts.iter().map(|it| it.node.clone()).collect(),
        gpus: parts
            .iter()
            .map(|it| u32::try_from(it.gpus.len()).unwrap())
            .reduce(|a, b| a + b),
        run_seconds: parts.first().map(|_| 754),
        exit_code: job.execution_info.as_ref().and_then(|it| it.exit_code),
        loss: parts.first().map(|_| 0.42),
        loss_name: EVIL.into(),
        parameters: parameters.chain([parameter("NOTE", EVIL)]).collect(),
        array: job.array.clone(),
        ..JobRow::default()
    }
}
