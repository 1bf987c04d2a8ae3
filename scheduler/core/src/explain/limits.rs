//! Describes the quota that blocks a job, and how to raise it.

use trainyard_proto::v1::{JobSpec, OverQuota, ResourcesPerNode};
use trainyard_shared::job::hardware::takes_whole_nodes;
use trainyard_shared::names::last_segment;

/// Whether the limit would not admit the job even if nothing else ran.
fn is_impossible(over: &OverQuota) -> bool {
    over.wanted > over.limit || over.limit <= 0.0
}

fn workspace(over: &OverQuota) -> Option<&str> {
    over.quota.strip_suffix("/quota").map(last_segment)
}

/// Tells the user that a job counts as more GPUs than it has.
pub(super) fn charge(part: ResourcesPerNode) -> Option<String> {
    (part.charged_gpus > 0).then(|| {
        format!(
            "the job gets {} per node but counts as {} in quotas and fair share, because it takes the CPUs or memory of that many; to \
             avoid that, request less",
            trainyard_shared::text::plural::count(part.gpus().into(), "GPU"),
            part.charged_gpus
        )
    })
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
        "gpus" if !over.gpu_model.is_empty() => &format!("{} GPUs", over.gpu_model),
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
    if spec
        .resources_per_node
        .is_some_and(|it| it.charged_gpus > 0)
        && over.limit > 0.0
    {
        return format!(
            "{remedy}; it is charged for the GPUs that it blocks, so you can instead request fewer CPUs or less memory"
        );
    }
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
    if !over.gpu_model.is_empty() {
        command.push_str(&format!(" --gpu-model '{}'", over.gpu_model));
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
