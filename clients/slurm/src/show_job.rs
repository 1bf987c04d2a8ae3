//! `scontrol show job`: describes jobs as `Key=Value` words.

use std::collections::BTreeMap;

use trainyard_proto::v1::{AllocatedGpus, ListJobSummariesRequest};
use trainyard_shared::names::last_segment;
use trainyard_shared::text::escape;

use crate::error::Error;
use crate::job_id::{self, JobId};
use crate::json::{self, Syntax};
use crate::partitions::features::gpu_type;
use crate::record::{Record, Stream, Viewer};
use crate::site::Site;
use crate::times::long_duration;
use crate::{job_state, jobs, output};

/// Without IDs, shows all jobs that `squeue -t all` lists.
pub(crate) async fn run(
    ids: &[&str],
    one_line: bool,
    details: bool,
    syntax: Option<Syntax>,
) -> Result<u8, Error> {
    let ids = JobId::list(&ids.join(",")).map_err(Error::failure)?;
    let site = Site::connect()?;
    let request = ListJobSummariesRequest {
        finished_since: Some(jobs::recently()),
        fold_arrays: true,
        include_reasons: true,
        include_estimates: true,
        include_details: true,
        include_steps: syntax.is_some(),
        ..jobs::named(&ids)
    };
    let listing = jobs::list_ids(&site, request, &ids).await?;
    if listing.jobs.is_empty() && !ids.is_empty() {
        return Err(jobs::not_recent());
    }
    let mut viewer = Viewer::local(&listing, true);
    if let Some(syntax) = syntax {
        viewer.cluster_name = site.partitions().await?.cluster_name().to_owned();
        let jobs = listing
            .jobs
            .iter()
            .map(|job| json::queue::job(&Record::new(job, &viewer)));
        return syntax.print("jobs", jobs, &viewer.cluster_name, listing.now);
    }
    if listing.jobs.is_empty() {
        return output::print("No jobs in the system\n").map(|()| 0);
    }
    let text: String = listing
        .jobs
        .iter()
        .map(|job| describe(&Record::new(job, &viewer), one_line, details))
        .collect();
    output::print(&text).map(|()| 0)
}

fn describe(record: &Record<'_>, one_line: bool, details: bool) -> String {
    join_lines(&lines(record, details), one_line)
}

/// Joins the lines of one record of `scontrol show`.
pub(crate) fn join_lines(lines: &[String], one_line: bool) -> String {
    let lines: Vec<_> = lines.iter().map(|line| escape::line(line)).collect();
    if one_line {
        lines.join(" ") + "\n"
    } else {
        lines.join("\n   ") + "\n\n"
    }
}

fn gres_name(gpus: &AllocatedGpus) -> String {
    format!("gpu:{}", gpu_type(&gpus.model))
        .trim_end_matches(':')
        .to_owned()
}

/// Such as `gpu:a100:2(IDX:0-1)`.
pub(crate) fn gres_detail(gpus: &AllocatedGpus) -> Option<String> {
    let (count, indexes) = (gpus.indexes.len(), job_id::ranges(&gpus.indexes, 0));
    (count > 0).then(|| format!("{}:{count}(IDX:{indexes})", gres_name(gpus)))
}

/// What a running job holds, in all and on each node.
fn allocation(record: &Record<'_>) -> Vec<String> {
    let (mut lines, mut totals) = (Vec::new(), BTreeMap::<String, usize>::new());
    let nodes = record
        .attempt
        .into_iter()
        .flat_map(|attempt| &attempt.nodes);
    for (node, gpus) in nodes
        .zip(&record.details().gpus)
        .filter(|(node, _)| !node.is_empty())
    {
        let mut line = format!(
            "  Nodes={} Mem={} GRES=",
            last_segment(node),
            record.memory_per_node()
        );
        if let Some(detail) = gres_detail(gpus) {
            line += &detail;
            *totals.entry(gres_name(gpus)).or_default() += gpus.indexes.len();
        }
        lines.push(line);
    }
    let totals: Vec<String> = totals
        .iter()
        .map(|(kind, count)| format!("{kind}:{count}"))
        .collect();
    lines.insert(0, format!("JOB_GRES={}", or_null(&totals.join(","))));
    lines
}

pub(crate) fn or_null(text: &str) -> &str {
    if text.is_empty() { "(null)" } else { text }
}

fn lines(record: &Record<'_>, with_nodes: bool) -> Vec<String> {
    let (job, details, viewer, selector) = (
        record.job,
        record.details(),
        record.viewer,
        record.selector(),
    );
    let time = |time| viewer.clock.format_or_unknown(time);
    let mut array = String::new();
    if !job.array_indexes.is_empty() {
        let indexes = job_id::ranges(&job.array_indexes, job.max_running_jobs);
        array = format!(" ArrayJobId={} ArrayTaskId={indexes}", job.array_number);
        if job.max_running_jobs > 0 {
            array += &format!(" ArrayTaskThrottle={}", job.max_running_jobs);
        }
    }
    if let Some((first, offset)) = job_id::position(job) {
        array = format!(" HetJobId={first} HetJobOffset={offset}");
    }
    let (status, signal) = record.exit_code();
    let limit = record
        .time_limit()
        .map_or_else(|| "UNLIMITED".to_owned(), long_duration);
    let allocated = record.attempt.map(|_| record.tres()).unwrap_or_default();
    let mut lines = vec![
        format!("JobId={}{array} JobName={}", record.number(), record.name()),
        match viewer.account(&job.user) {
            Some(user) => format!(
                "UserId={}({}) GroupId={}({})",
                record.user(),
                user.uid,
                user.group,
                user.gid
            ),
            None => format!("UserId={}(N/A) GroupId=N/A", record.user()),
        },
        format!(
            "Priority={} Nice=0 Account={} QOS={}",
            record.priority(),
            record.account(),
            record.qos()
        ),
        format!(
            "JobState={} Reason={} Dependency={}",
            record.state().name(),
            job_state::reason(job),
            or_null(&record.dependencies())
        ),
        format!(
            "Requeue={} Restarts={} BatchFlag={} ExitCode={status}:{signal}",
            u8::from(!details.no_requeue),
            job.restart_count,
            u8::from(job.has_script)
        ),
        format!(
            "RunTime={} TimeLimit={limit} TimeMin=N/A",
            long_duration(record.elapsed())
        ),
        format!(
            "SubmitTime={} EligibleTime={}",
            time(record.submit()),
            time(record.eligible())
        ),
        format!(
            "StartTime={} EndTime={} Deadline=N/A",
            time(record.expected_start()),
            time(record.expected_end())
        ),
        format!(
            "Partition={} AllocNode:Sid={}:0",
            record.partition(),
            or_null(&details.submit_host)
        ),
        format!(
            "ReqNodeList={} ExcNodeList={}",
            or_null(&selector.nodes.join(",")),
            or_null(&selector.exclude_nodes.join(","))
        ),
        format!("NodeList={}", or_null(&record.node_list())),
    ];
    if let Some(numbers) = job_id::set_range(job) {
        lines.insert(1, format!("HetJobIdSet={numbers}"));
    }
    lines.extend(
        record
            .nodes()
            .first()
            .map(|node| format!("BatchHost={node}")),
    );
    lines.extend([
        format!(
            "NumNodes={} NumCPUs={} NumTasks={} CPUs/Task={}",
            record.node_count(),
            record.cpus(),
            record.tasks(),
            details.cpus_per_task.max(1)
        ),
        format!("ReqTRES={}", record.tres()),
        format!("AllocTRES={}", or_null(&allocated)),
    ]);
    if with_nodes && !details.gpus.is_empty() {
        lines.extend(allocation(record));
    }
    lines.extend([
        format!(
            "MinCPUsNode={} MinMemoryNode={}",
            record.cpus_per_node(),
            viewer.memory(record.memory_per_node())
        ),
        format!(
            "Features={} OverSubscribe={}",
            or_null(&selector.labels.join("&")),
            record.oversubscribe()
        ),
        format!("Command={}", or_null(&details.command)),
        format!("WorkDir={}", or_null(&details.directory)),
    ]);
    lines.extend((!details.comment.is_empty()).then(|| format!("Comment={}", details.comment)));
    if job.has_script {
        let streams = [
            ("StdErr", Stream::Error),
            ("StdIn", Stream::Input),
            ("StdOut", Stream::Output),
        ];
        lines.extend(streams.map(|(key, stream)| format!("{key}={}", record.file(stream))));
    }
    lines.extend(record.gres().map(|gres| format!("TresPerNode={gres}")));
    lines.push(format!("TrainyardJob={}", job.name));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::examples;

    #[test]
    fn jobs_are_described_by_words() {
        let (listing, viewer) = (examples::listing(), examples::viewer());
        let running = describe(&Record::new(&listing.jobs[1], &viewer), false, false);
        let wanted = "JobId=10001 UserId=login(1000) JobState=RUNNING Reason=None Restarts=1 ExitCode=0:0 RunTime=01:30:00 \
                      TimeLimit=02:00:00 EndTime=2031-05-17T12:30:00 NodeList=n2,n1 BatchHost=n2 NumNodes=2 NumCPUs=8 \
                      WorkDir=/home/ann StdErr=/home/ann/slurm-10001.out StdIn=/dev/null";
        for word in wanted.split(' ') {
            assert!(
                running.split_whitespace().any(|it| it == word),
                "{word} in {running}"
            );
        }
        let array = describe(&Record::new(&listing.jobs[2], &viewer), true, false);
        assert!(array.starts_with("JobId=10002 ArrayJobId=10002 ArrayTaskId=0-2,7%2 ArrayTaskThrottle=2 JobName=sweep\\nx "), "{array}");
        assert_eq!(array.lines().count(), 1);
    }
}
