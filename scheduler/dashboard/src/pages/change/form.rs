//! The fields of the form that changes jobs, and the links and buttons that lead to it.

use std::collections::BTreeMap;

use http::StatusCode;
use maud::Html;
use trainyard_proto::v1::Job;

use super::verb::Verb;
use crate::auth::visitor::Visitor;
use crate::failure::Failure;
use crate::view::text::{address, ids};
use crate::view::widgets::button;

pub(crate) const ADDRESS: &str = "/ui/change";
/// The field with the marks of the jobs that the visitor has seen.
pub(super) const SHOWN: &str = "shown";
/// A field that is set if the form comes from the page of its job.
pub(super) const FROM_JOB: &str = "from-job";

pub(super) type Fields = BTreeMap<String, String>;

pub(super) fn field<'f>(fields: &'f Fields, name: &str) -> &'f str {
    fields.get(name).map_or("", |value| value.trim())
}

pub(super) fn bad_request(text: impl Into<String>) -> Failure {
    Failure::new(StatusCode::BAD_REQUEST, text)
}

/// The page that asks about a change to this job, or to its set.
pub(crate) fn address_for_job(verb: Verb, job: &str) -> String {
    let selected = format!("job:{}", ids(job));
    address(
        ADDRESS,
        &[("do", &verb.name()), (&selected, "1"), (FROM_JOB, "1")],
    )
}

/// The same for the array `WORKSPACE/EXPERIMENT/UUID`.
pub(crate) fn address_for_array(verb: Verb, key: &str) -> String {
    address(
        ADDRESS,
        &[("do", &verb.name()), (&format!("array:{key}"), "1")],
    )
}

/// A button that changes one job without a question.
pub(crate) fn button_for_job(visitor: &Visitor, verb: Verb, job: &Job) -> Html {
    let (name, selected, mark) = (
        verb.name(),
        format!("job:{}", ids(&job.name)),
        verb.mark(job),
    );
    let fields = [
        ("do", &*name),
        (&selected, "1"),
        (FROM_JOB, "1"),
        (SHOWN, &mark),
    ];
    button(visitor, (ADDRESS, &fields), verb.label(), None)
}
