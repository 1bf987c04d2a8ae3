//! The New job page. It checks a job with the same reader as the command line, asks the schedulers
//! when it would start, and submits it.
//!
//! A job with warnings is submitted only after the page has shown them. An experiment is created
//! only after its job has been checked.

mod again;
mod draft;
mod form;
mod new_site;
mod submission;
mod unify;
mod verdict;

use std::collections::BTreeMap;

use axum::Extension;
use axum::extract::{Query, State};
use axum::response::{IntoResponse, Redirect, Response};
use http::StatusCode;
use trainyard_http::Site;
use trainyard_shared::job::first_run::WORKSPACE;

use crate::actions::Action;
use crate::auth::session::denied;
use crate::auth::visitor::Visitor;
use crate::failure::Failure;
use crate::pages::job;
use draft::{Draft, Remark};
use form::{Choices, Form};
pub use new_site::FirstStorage;
use submission::Submission;
use verdict::{Outlook, Verdict};

/// The default experiment.
const EXPERIMENT: &str = "runs";

fn check_role(site: &Site, visitor: &Visitor) -> Result<(), Failure> {
    if !visitor.rights().submit_somewhere() {
        let name = visitor.name();
        let text = format!(
            "{name} may only read and cannot submit jobs. Ask a workspace owner or an administrator to run \
         `trainyard user update -n {name} --grant contributor:WORKSPACE`."
        );
        denied(site, name, "the user may not submit jobs");
        return Err(Failure::new(StatusCode::FORBIDDEN, text));
    }
    Ok(())
}

/// The empty form or file, or the file of an existing job.
pub(crate) async fn form(
    State(site): State<Site>,
    visitor: Visitor,
    Query(query): Query<BTreeMap<String, String>>,
) -> Result<Response, Failure> {
    check_role(&site, &visitor)?;
    let choices = Choices::of(&visitor).await;
    let mut draft = Draft::default();
    if let Some(like) = query.get("like") {
        let [workspace, experiment, id] = like.split('/').collect::<Vec<_>>()[..] else {
            return Err(Failure::no_page());
        };
        let name = job::name(&(workspace.to_owned(), experiment.to_owned(), id.to_owned()))?;
        let (calls, is_alone) = (visitor.calls(), query.contains_key("only"));
        draft = again::draft(&calls, &job::get(&calls, &name).await?, is_alone).await?;
    } else {
        choices.suggest(&mut draft);
        if query.get("as").is_some_and(|it| it == "file") {
            // Only the variables can be wrong, and there are none.
            let _ = draft.switch_to_file();
        }
    }
    let form = Form {
        draft: &draft,
        choices: &choices,
        verdict: &Verdict::default(),
        warned: None,
        request: None,
    };
    Ok(form.draw(&visitor))
}

/// Checks the job and submits it, unless the visitor asked only for the check or for the other tab.
pub(crate) async fn submit(
    State(site): State<Site>,
    storage: Option<Extension<FirstStorage>>,
    action: Action,
) -> Response {
    if let Err(failure) = check_role(&site, &action.visitor) {
        return failure.into_response();
    }
    let mut draft = Draft::read(&action);
    let fingerprint = site.request_id(&draft.content(""));
    let mut verdict = Verdict::default();
    match action.field("convert") {
        "" => {
            if let Some(job) = Submission::read(&draft, &mut verdict) {
                // A form that is sent twice creates one job.
                let request_id = site.request_id(&draft.content(action.field("request")));
                let is_warned = action.field("warned") == fingerprint;
                let how = (
                    request_id,
                    is_warned,
                    storage.map(|it| it.0).unwrap_or_default(),
                );
                match decide(&action, &job, how, &mut verdict).await {
                    Ok(Some(address)) => return Redirect::to(&address).into_response(),
                    Ok(None) => {}
                    Err(errors) => verdict.errors = errors,
                }
            }
        }
        "form" => verdict.errors = draft.switch_to_form().err().unwrap_or_default(),
        _ => verdict.errors = draft.switch_to_file().err().unwrap_or_default(),
    }
    let is_valid = verdict.errors.is_empty();
    let form = Form {
        draft: &draft,
        choices: &Choices::of(&action.visitor).await,
        verdict: &verdict,
        warned: (is_valid && verdict.has_warnings()).then_some(fingerprint),
        request: Some(action.field("request")),
    };
    let status = if is_valid {
        StatusCode::OK
    } else {
        StatusCode::UNPROCESSABLE_ENTITY
    };
    (status, form.draw(&action.visitor)).into_response()
}

/// Returns the address of the job if it was submitted. Otherwise the verdict gets its outlook.
async fn decide(
    action: &Action,
    job: &Submission<'_>,
    (request_id, is_warned, storage): (String, bool, FirstStorage),
    verdict: &mut Verdict,
) -> Result<Option<String>, Vec<Remark>> {
    let (visitor, calls) = (&action.visitor, action.visitor.calls());
    let only_checks = !action.field("check").is_empty();
    if job.experiment.workspace().as_str() == WORKSPACE && new_site::is_needed(visitor).await {
        if only_checks {
            verdict.outlook = Some(Outlook::default());
            return Ok(None);
        }
        let prepared = new_site::prepare(visitor, &storage).await;
        prepared.map_err(|status| vec![Remark::at("place", status.message())])?;
    }
    if only_checks || !is_warned {
        match job.check(&calls).await {
            Ok(outlook) => verdict.outlook = Some(outlook),
            Err(errors) if only_checks || verdict.has_warnings() => return Err(errors),
            // The name of a repeated request is taken, but the request succeeds.
            Err(_) => {}
        }
        if only_checks || verdict.has_warnings() {
            return Ok(None);
        }
        verdict.outlook = None;
    }
    job.submit(&calls, request_id).await.map(Some)
}
