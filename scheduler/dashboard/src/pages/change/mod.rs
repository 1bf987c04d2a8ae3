//! Changes jobs: one, a sweep or set, or a selection of the job list.
//!
//! A page first shows whose jobs the change covers, and its form has a mark of each. The change
//! then applies only to the jobs that have those marks and still belong to the selection. So a
//! repeated or outdated form changes nothing that the visitor has not seen.

pub(crate) mod form;
mod outcome;
mod question;
mod selection;
pub(crate) mod verb;

use std::collections::BTreeSet;

use axum::extract::Query;
use axum::response::{IntoResponse, Redirect, Response};
use http::StatusCode;
use trainyard_proto::v1::{ChangeJobsRequest, JobChange, SchedulingPriority};
use trainyard_shared::text::duration;
use trainyard_shared::text::short_names::{CLUSTER, spelled_out};

use crate::actions::Action;
use crate::auth::visitor::Visitor;
use crate::failure::Failure;
use crate::pages::job_list::query::JobQuery;
use form::{FROM_JOB, Fields, SHOWN, bad_request, field};
use selection::{Selection, origin};
use verb::Verb;

fn verb(fields: &Fields) -> Result<Verb, Failure> {
    let mut known = Verb::ALL.into_iter();
    let verb = known.find(|verb| verb.name() == field(fields, "do"));
    verb.ok_or_else(|| bad_request("The form names no known action. Nothing was changed."))
}

/// Shows what a change would cover. Changes nothing.
pub(crate) async fn page(
    visitor: Visitor,
    Query(fields): Query<Fields>,
) -> Result<Response, Failure> {
    let (selection, calls) = (Selection::read(&fields)?, visitor.calls());
    if field(&fields, "do") == "compare" {
        return Ok(Redirect::to(&selection.compare(&calls).await?).into_response());
    }
    let verb = verb(&fields)?;
    let found = selection.find(&calls, verb).await?;
    Ok(question::draw(&visitor, verb, &fields, &found, None).await)
}

/// Makes the change.
pub(crate) async fn apply(action: Action) -> Result<Response, Failure> {
    let (visitor, fields, calls) = (&action.visitor, action.fields(), action.visitor.calls());
    let verb = verb(fields)?;
    let found = Selection::read(fields)?.find(&calls, verb).await?;
    let ask_again = async |why: &str| {
        let page = question::draw(visitor, verb, fields, &found, Some(why)).await;
        Ok((StatusCode::UNPROCESSABLE_ENTITY, page).into_response())
    };
    let change = match change(verb, fields) {
        Ok(change) => change,
        Err(why) => return ask_again(&why).await,
    };
    let shown = BTreeSet::from_iter(field(fields, SHOWN).split_whitespace());
    let targets = found
        .targets
        .iter()
        .filter(|(_, it)| shown.contains(&*it.mark));
    let names = Vec::from_iter(targets.map(|(name, _)| name.clone()));
    let outdated = shown.len().saturating_sub(names.len()) as u64;
    let mut response = Default::default();
    if !names.is_empty() {
        // One request, so that no job starts on the nodes of another that was cancelled first.
        let request = ChangeJobsRequest {
            names,
            change: Some(change),
            revision: found.revision,
            remove_contexts: verb == Verb::Delete,
            remove_files: verb == Verb::Delete && field(fields, "files") == "remove",
            ..ChangeJobsRequest::default()
        };
        response = match calls.jobs().change_jobs(request).await {
            Ok(response) => response.into_inner(),
            Err(status)
                if verb == Verb::Update && status.code() != tonic::Code::PermissionDenied =>
            {
                return ask_again(status.message()).await;
            }
            Err(status) => return Err(status.into()),
        };
    }
    let mut back = origin(fields, &found);
    if verb == Verb::Delete {
        back = JobQuery::read(field(fields, "query")).address();
    } else if fields.contains_key(FROM_JOB) && outdated == 0 && response.skipped.is_empty() {
        return Ok(Redirect::to(&back).into_response());
    }
    Ok(outcome::draw(visitor, verb, &response, outdated, &back))
}

/// An empty field keeps the current value, even if another user has just changed it.
fn change(verb: Verb, fields: &Fields) -> Result<JobChange, String> {
    if verb != Verb::Update {
        return Ok(verb.change());
    }
    let limit = Some(field(fields, "limit")).filter(|text| !text.is_empty());
    let limit = limit.map(duration::parse_limit).transpose();
    let priority = format!(
        "SCHEDULING_PRIORITY_{}",
        field(fields, "priority").to_uppercase()
    );
    let clusters = field(fields, "cluster")
        .split(',')
        .map(str::trim)
        .filter(|it| !it.is_empty());
    let change = JobChange {
        max_wall_clock_time: limit.map_err(|error| format!("Time limit: {error}"))?,
        scheduling_priority: SchedulingPriority::from_str_name(&priority)
            .unwrap_or_default()
            .into(),
        cluster: Vec::from_iter(clusters.map(|name| spelled_out(name, CLUSTER))).join(","),
        ..verb.change()
    };
    if change == verb.change() {
        return Err("Enter at least one new value.".to_owned());
    }
    Ok(change)
}
