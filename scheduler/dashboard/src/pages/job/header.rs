//! The title of a job's page with its actions, and the facts that every tab shows.

use maud::{Html, html};
use prost_types::Timestamp;
use trainyard_proto::v1::{ExecutionState, Job};
use trainyard_shared::job::accessors::array_of;
use trainyard_shared::job::accessors::short_name;
use trainyard_shared::job::{file_pattern, trial};

use super::attempts;
use super::lookup::place;
use crate::auth::rights::workspace_of;
use crate::auth::visitor::Visitor;
use crate::pages::change::form as change;
use crate::pages::change::verb::Verb;
use crate::pages::compare::parameters;
use crate::view::job_state::{badge, cluster, limit_s, priority, size, time_limit};
use crate::view::text::{
    ago, compare_address, cut, href, ids, jobs_of, last, length, link, seconds,
};

/// Parameters and dependencies that are named.
const NAMED: usize = 12;

pub(super) fn title(visitor: &Visitor, job: &Job, now: &Timestamp) -> Html {
    let (rights, state) = (visitor.rights(), job.execution_state());
    let (workspace, experiment) = place(job);
    let array = job.array.as_ref().map_or("", |array| &array.uid);
    let is_of_set = job.array.iter().any(|array| !array.set.is_empty());
    html! {
        p.crumbs {
            a href="/ui/jobs" { "Jobs" } " / "
            a href=(href(workspace_of(&job.name))) { (workspace) } " / "
            a href=(href(&format!("workspaces/{workspace}/experiments/{experiment}"))) { (experiment) }
        }
        div.title #head data-part {
            h1 { (short_name(job)) }
            (badge(job))
            @if let Some(trial) = trial::label(job) { span.tag { (trial.replace('-', " ")) } }
            @if state == ExecutionState::Terminating { span.quiet { "since " (ago(job.execution_state_transition_time.as_ref(), now)) } }
            span.space {}
            div.job-actions {
                a.button href=(compare_address(workspace, experiment, array)) { @if array.is_empty() { "Compare" } @else if is_of_set { "Compare the set" } @else { "Compare the sweep" } }
                // A script is never returned.
                @if rights.submit(workspace_of(&job.name)) && job.spec.iter().all(|spec| spec.slurm_settings.is_none()) {
                    a.button href=(format!("/ui/submit?like={}{}", ids(&job.name), if is_of_set { "" } else { "&only=1" })) {
                        @if is_of_set { "Submit the set again…" } @else { "Submit again…" }
                    }
                }
                @for verb in Verb::ALL.into_iter().filter(|verb| verb.changes(job) && verb.is_allowed(rights, &job.name, &job.user)) {
                    @if is_of_set || verb.is_dangerous() || verb == Verb::Update {
                        a.button href=(change::address_for_job(verb, &job.name)) {
                            (verb.label()) @if is_of_set && verb != Verb::Delete { " the set" } @else if verb == Verb::Cancel { " job" } "…"
                        }
                    } @else { (change::button_for_job(visitor, verb, job)) }
                }
            }
        }
    }
}

pub(super) fn facts(job: &Job, now: &Timestamp) -> Html {
    let info = job.execution_info.clone().unwrap_or_default();
    let spec = job.spec.clone().unwrap_or_default();
    let fact = |name: &str, value: Html| html! { div { dt { (name) } dd { (value) } } };
    let registry = spec
        .container_settings
        .as_ref()
        .and_then(|it| it.image_source_registry.as_ref());
    let constraints = spec.constraints.clone().unwrap_or_default();
    let is_queued = job.execution_state() == ExecutionState::Queued;
    let attempt = job.attempts.last().filter(|_| !is_queued);
    let running = attempt
        .filter(|it| it.end_time.is_none())
        .and_then(|it| it.start_time);
    html! {
        dl.job-facts {
            @if !spec.display_name.is_empty() { (fact("Name", html! { (cut(&spec.display_name, 80)) })) }
            @if job.number > 0 { (fact("Number", html! { (job.number) })) }
            (fact("User", html! { a href=(jobs_of(&job.user)) { (job.user) } }))
            (fact("Cluster", link(cluster(job))))
            (fact("Size", html! { (size(job)) }))
            @if let Some(attempt) = attempt { (fact("Nodes", attempts::nodes(attempt))) }
            @if let Some(registry) = registry { (fact("Image", html! { (registry.image) })) }
            (fact("Toolkit", html! { (job.tool_type) }))
            (fact("Priority", html! { (priority(job)) }))
            (fact("Created", ago(job.creation_time.as_ref(), now)))
            @if info.start_time.is_some() && attempt.is_some() { (fact("Started", ago(info.start_time.as_ref(), now))) }
            @if info.end_time.is_some() { (fact("Finished", ago(info.end_time.as_ref(), now))) }
            (fact("Time limit", html! {
                (time_limit(job))
                @if let Some((limit, start)) = limit_s(job).zip(running) { span.quiet { ", " (length(limit.saturating_sub(seconds(&start, now)))) " left" } }
            }))
            @if constraints.max_retry_count > 0 { (fact("Retries", html! { (job.retry_count) " of " (constraints.max_retry_count) })) }
            @if let Some(array) = &job.array {
                (fact(if array.set.is_empty() { "Array" } else { "Set" }, html! {
                    a href=(format!("/ui/jobs?array={}", array.uid)) { (array_of(job).map(last).unwrap_or_default()) "-*" }
                    span.quiet { ", " (array.size) " jobs" }
                    @if let Some(member) = &spec.set_member {
                        span.quiet { @if member.service { ", a service" } @if member.restart_alone { ", restarts alone" } }
                    }
                }))
            }
            @if let Some(earlier) = &job.continuation { (fact("Continues", html! { a href=(href(&earlier.job)) { (ids(&earlier.job)) } })) }
            @if !job.continued_by.is_empty() { (fact("Continued by", html! { a href=(href(&job.continued_by)) { (last(&job.continued_by)) } span.quiet { ", which has its files" } })) }
            @if !spec.comment.is_empty() { (fact("Comment", html! { (cut(&spec.comment, 200)) })) }
            @if let Some(path) = file_pattern::script_output(job) { (fact("Output file", html! { code { (cut(&path, 200)) } })) }
            @for (name, value) in parameters::of(job).take(NAMED) { (fact(name, html! { code { (cut(value, 80)) } })) }
            @for dependency in job.waiting_for.iter().take(NAMED) {
                // An array has no page of its own.
                (fact("Waiting for", if dependency.contains('*') { html! { (ids(dependency)) } } else { link(dependency.trim_end_matches(trainyard_shared::job::accessors::SINGLETON_SUFFIX)) }))
            }
        }
    }
}
