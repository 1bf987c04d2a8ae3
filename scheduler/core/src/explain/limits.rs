//! Describes the quota that blocks a job, and how to raise it.

use trainyard_proto::v1::{JobSpec, OverQuota};
use trainyard_shared::job::hardware::takes_whole_nodes;
use trainyard_shared::names::last_segment;

/// Whether the limit would not admit the job even if nothing else ran.
fn is_impossible(over: &OverQuota) -> bool {
    over.wanted > over.limit || over.limit <= 0.0
}

fn workspace(over: &OverQuota) -> Option<&str> {
    over.quota.strip_suffix("/quota").map(last_segment)
}

/// Which limit it is, with the numbers.
pub(super) fn summary(over: &OverQuota) -> String {
    let whose = match (over.user.as_str(), workspace(over)) {
        ("", Some(workspace)) => format!("workspace {workspace}"),
        ("", None) => "the site".to_owned(),
        (user, Some(workspace)) => format!("user {user} in workspace {workspace}"),
        (user, None) => format!("user {user}"),
    };
    let unit = match over.limit_name.as_str() {
        "gpus" => "GPUs",
        "runningJobs" => "running jobs",
        _ => "GPU-hours",
    };
    let OverQuota {
        wanted,
        limit,
        kept,
        ..
    } = over;
    let used = (over.used * 100.0).round() / 100.0;
    let quota = format!("the quota of {whose} limits {unit} to {limit}");
    match over.kept_for.as_str() {
        _ if is_impossible(over) && over.limit_name == "gpus" => {
            format!("{quota}, and the job needs {wanted}")
        }
        _ if is_impossible(over) => quota,
        _ if *kept <= 0.0 => format!("{quota}: {used} used"),
        "" => format!("{quota}: {used} used, {kept} reserved for a job of another workspace"),
        job => format!("{quota}: {used} used, {kept} reserved for {job}"),
    }
}

/// As [`remedy`], for a job that is too large. Its user may not have meant to take whole nodes.
pub(super) fn remedy_for(spec: &JobSpec, over: &OverQuota) -> String {
    let remedy = remedy(over);
    if takes_whole_nodes(spec) && over.limit_name == "gpus" && over.limit > 0.0 {
        return format!(
            "{remedy}; it takes whole nodes, so you can instead submit it with fewer GPUs (`-g N`)"
        );
    }
    remedy
}

/// What lets the job start, and who can change the limit.
pub(super) fn remedy(over: &OverQuota) -> String {
    let mut command = "trainyard usage quota set".to_owned();
    if let Some(workspace) = workspace(over) {
        command.push_str(&format!(" -w {workspace}"));
    }
    if !over.user.is_empty() {
        command.push_str(&format!(" --user {}", over.user));
    }
    let flag = match over.limit_name.as_str() {
        "gpus" => "--gpus N",
        "runningJobs" => "--running-jobs N",
        _ => "--gpu-hours N",
    };
    let raise = format!("an operator or administrator raises the limit with `{command} {flag}`");
    if is_impossible(over) {
        format!("the job can never start unless {raise}")
    } else if over.next_period.is_some() {
        format!("the job starts in the next quota period, or when {raise}")
    } else if over.kept > 0.0 {
        format!("this job starts after that job, which is ahead in the queue, or when {raise}")
    } else {
        format!("the job starts when other jobs under this limit have finished, or when {raise}")
    }
}
