//! The sentence for each reason that keeps a job waiting.

use trainyard_proto::v1::blocker::Reason;
use trainyard_proto::v1::{Blocker, NotEnoughNodes, OverQuota};
use trainyard_shared::health::outage;

use crate::output::text::{abbreviated_list, count, id_list, ids, last_segment, time};

pub(super) fn blocker_text(blocker: &Blocker) -> String {
    match &blocker.reason {
        Some(Reason::LargerThanCluster(it)) => {
            format!(
                "the job needs {}, but the cluster's target size is {}",
                count(it.wanted.into(), "node"),
                it.target
            )
        }
        Some(Reason::NotEnoughNodes(it)) => not_enough(it),
        Some(Reason::BehindOthers(it)) => {
            let first = if it.first.is_empty() {
                String::new()
            } else {
                format!(", starting with {}", ids(&it.first))
            };
            format!("{} ahead of it in the queue{first}", count(it.jobs, "job"))
        }
        Some(Reason::LargerThanNode(it)) => {
            format!(
                "the job needs {} per node, but the largest node has {}",
                match it.resource.as_str() {
                    "" => count(it.wanted.into(), "GPU"),
                    "cpus" => count(it.wanted.into(), "CPU"),
                    "memoryGB" => format!("{} GB of memory", it.wanted),
                    "memoryMiB" => format!("{} MiB of memory", it.wanted),
                    resource => format!("{} {resource}", it.wanted),
                },
                it.largest
            )
        }
        Some(Reason::EndingPreviousAttempt(it)) => {
            format!(
                "attempt {} is still being stopped on {}",
                it.attempt,
                id_list(&it.nodes, ", ")
            )
        }
        Some(Reason::WaitingForJobs(it)) => {
            format!("waiting for {}", abbreviated_list(&it.jobs, "job"))
        }
        Some(Reason::OverQuota(it)) => over_quota(it),
        Some(Reason::ArrayLimit(it)) => format!(
            "{} of its array {} running; the limit is {}",
            count(it.running.into(), "job"),
            if it.running == 1 { "is" } else { "are" },
            it.max_running_jobs
        ),
        Some(Reason::RoomKept(it)) => format!(
            "its nodes are reserved from {}, and the job might run past that time",
            time(it.from.as_ref())
        ),
        Some(Reason::SharedNodes(it)) => {
            let workspace = last_segment(&it.workspace);
            match it.returning {
                0 => format!(
                    "workspace {workspace} has {} and its share is {}; other workspaces are using the rest",
                    count(it.nodes.into(), "shared node"),
                    it.share
                ),
                nodes => format!(
                    "waiting for the return of {} that other workspaces borrowed from workspace {workspace}",
                    count(nodes.into(), "node")
                ),
            }
        }
        Some(Reason::ClusterDeleting(it)) => {
            format!("cluster {} is being deleted", ids(&it.cluster))
        }
        Some(Reason::SitePaused(pause)) => outage::describe(pause),
        Some(Reason::WaitingForStorage(wait)) if wait.is_directory_service => {
            format!("waiting for the directory service: {}", wait.message)
        }
        Some(Reason::WaitingForStorage(it)) => format!("waiting for storage: {}", it.message),
        Some(Reason::WaitingAfterFailures(it)) => {
            format!("{}, until {}", it.message, time(it.end_time.as_ref()))
        }
        Some(Reason::NoSuitableNodes(it)) => it.message.clone(),
        Some(Reason::WaitingForSet(it)) => it.message.clone(),
        Some(Reason::BeginTime(begin)) => format!("the job's begin time is {}", time(Some(begin))),
        Some(Reason::Held(_)) => "the job is held".to_owned(),
        None => "this client does not recognise the reason; upgrade the client".to_owned(),
    }
}

fn not_enough(it: &NotEnoughNodes) -> String {
    let mut parts = vec![
        format!("{} free", it.free),
        format!(
            "{} busy",
            it.busy
                .saturating_sub(it.too_few_cpus)
                .saturating_sub(it.too_little_memory)
        ),
        format!("{} not usable", it.unusable),
    ];
    let unsuitable = format!("without {}", it.unmet);
    let (rule, scattered) = match it.segment {
        0 | 1 => (
            String::new(),
            "of another architecture (a job never mixes architectures)",
        ),
        size => (
            format!(", each {size} in one topology domain"),
            "free but too few in their domain",
        ),
    };
    let passing = [
        (it.scattered, scattered),
        (it.missing, "missing from the pool"),
        (it.unsuitable, unsuitable.as_str()),
        (it.too_few_cpus, "with too few free CPUs"),
        (it.too_little_memory, "with too little free memory"),
        (it.too_small, "too small"),
        (it.preparing, "being set up or powered on"),
        (it.avoided, "avoided"),
        (it.leaving, "leaving"),
        (it.drained, "drained"),
        (
            it.reserved.saturating_sub(it.drained),
            "reserved for others",
        ),
    ];
    parts.extend(
        passing
            .iter()
            .filter(|(number, _)| *number > 0)
            .map(|(number, what)| format!("{number} {what}")),
    );
    format!(
        "the job needs {}{rule}: {}",
        count(it.wanted.into(), "node"),
        parts.join(", ")
    )
}

fn over_quota(it: &OverQuota) -> String {
    let whose = match it.quota.split('/').collect::<Vec<_>>()[..] {
        ["workspaces", workspace, ..] => format!("workspace {workspace}"),
        _ => "the whole installation".to_owned(),
    };
    let whose = match it.user.as_str() {
        "" => whose,
        user => format!("user {user} in {whose}"),
    };
    let name = match it.limit_name.as_str() {
        "gpus" if !it.gpu_model.is_empty() => &format!("{} GPU", it.gpu_model),
        "gpus" => "GPU",
        "runningJobs" => "running job",
        "gpuHours" => "GPU-hour",
        other => other,
    };
    if it.wanted > it.limit {
        let (wanted, limit) = (number(it.wanted), number(it.limit));
        return format!("{name} limit of {whose}: {wanted} requested, only {limit} allowed");
    }
    let mut text = format!(
        "{name} limit of {whose}: {} used, {} more requested, {} allowed",
        number(it.used),
        number(it.wanted),
        number(it.limit)
    );
    if it.kept > 0.0 {
        let job = match it.kept_for.as_str() {
            "" => "a job of another workspace".to_owned(),
            job => ids(job),
        };
        text.push_str(&format!("; {} reserved for {job}", number(it.kept)));
    }
    if let Some(next) = &it.next_period {
        text.push_str(&format!("; the next period starts at {}", time(Some(next))));
    }
    text
}

/// Whole numbers without a point, others with two digits after it.
fn number(value: f64) -> String {
    if value.fract() == 0.0 {
        format!("{value:.0}")
    } else {
        format!("{value:.2}")
    }
}
