//! Actions that a page offers. Each is one gRPC request as the signed-in user, followed by a
//! redirect to the resource's page.

use std::collections::BTreeMap;

use axum::body::Body;
use axum::extract::{FromRequest, Path, Request};
use axum::response::{IntoResponse as _, Redirect, Response};
use http::StatusCode;
use tokio_stream::StreamExt as _;
use trainyard_http::Site;
use trainyard_proto::v1::{
    GetNodeRequest, NodeReservation, ReserveNodeRequest, RetryJobRequest, RetryNodeRequest,
    TerminateJobRequest, UnreserveNodeRequest,
};
use trainyard_shared::health::effective_start;

use crate::auth::session::{check_form, denied};
use crate::auth::visitor::Visitor;
use crate::failure::Failure;
use crate::pages::job::{self, Ids};
use crate::view::text::href;

/// Fits a 1 MiB job file, which percent-encoding may triple.
const MAX_FORM: usize = 3 * (1 << 20) + 64 * 1024;
/// How much of an oversized form is drained, so that the browser shows the error and not a broken
/// connection.
const MAX_READ: usize = 256 << 20;

/// A form that was submitted from a dashboard page.
#[derive(Debug)]
pub(crate) struct Action {
    pub(crate) visitor: Visitor,
    fields: BTreeMap<String, String>,
}

impl Action {
    /// The names of the fields that were sent.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.fields.keys().map(String::as_str)
    }

    /// A field's value. Empty if it is missing.
    pub(crate) fn field(&self, name: &str) -> &str {
        self.fields.get(name).map_or("", String::as_str)
    }
}

impl FromRequest<Site> for Action {
    type Rejection = Response;

    async fn from_request(request: Request, site: &Site) -> Result<Self, Response> {
        use axum::extract::FromRequestParts as _;
        let (mut parts, body) = request.into_parts();
        let visitor = Visitor::from_request_parts(&mut parts, site).await?;
        let Some(form) = read(body).await else {
            let text =
                "The form is too large: a job file can have at most 1 MiB. Nothing was changed.";
            return Err(Failure::new(StatusCode::PAYLOAD_TOO_LARGE, text).into_response());
        };
        let fields = form_urlencoded::parse(&form).into_owned().collect();
        let action = Self { visitor, fields };
        if let Err(failure) = check_form(action.visitor.secret(), &parts.headers, &action.fields) {
            let why = "the form is not from the user's session";
            denied(site, action.visitor.name(), why);
            return Err(failure.into_response());
        }
        Ok(action)
    }
}

/// Reads the form. `None` if it exceeds this module's limit or the port's; the excess is drained.
async fn read(body: Body) -> Option<Vec<u8>> {
    let mut form = Vec::new();
    let mut length = 0_usize;
    let mut pieces = body.into_data_stream();
    while let Some(piece) = pieces.next().await {
        let piece = piece.ok()?;
        length += piece.len();
        if length <= MAX_FORM {
            form.extend_from_slice(&piece);
        } else if length <= MAX_READ {
            form = Vec::new();
        } else {
            return None;
        }
    }
    (length <= MAX_FORM).then_some(form)
}

/// Cancels a job.
pub(crate) async fn terminate(Path(ids): Path<Ids>, action: Action) -> Result<Redirect, Failure> {
    let name = job::name(&ids)?;
    let back = Redirect::to(&href(&name));
    let mut client = action.visitor.calls().jobs();
    client.terminate_job(TerminateJobRequest { name }).await?;
    Ok(back)
}

/// Queues a failed job again.
pub(crate) async fn retry(Path(ids): Path<Ids>, action: Action) -> Result<Redirect, Failure> {
    let name = job::name(&ids)?;
    let back = Redirect::to(&href(&name));
    let mut client = action.visitor.calls().jobs();
    client.retry_job(RetryJobRequest { name }).await?;
    Ok(back)
}

/// Stops new jobs from starting on a node.
pub(crate) async fn drain(Path(id): Path<String>, action: Action) -> Result<Redirect, Failure> {
    let name = format!("nodes/{id}");
    let back = Redirect::to(&href(&name));
    let reservation = NodeReservation {
        reason: action.field("reason").trim().to_owned(),
        ..NodeReservation::default()
    };
    let request = ReserveNodeRequest {
        name,
        reservation: Some(reservation),
        ..ReserveNodeRequest::default()
    };
    action.visitor.calls().nodes().reserve_node(request).await?;
    Ok(back)
}

/// Lets jobs start on a drained node again.
pub(crate) async fn undrain(Path(id): Path<String>, action: Action) -> Result<Redirect, Failure> {
    let name = format!("nodes/{id}");
    let back = Redirect::to(&href(&name));
    let mut client = action.visitor.calls().nodes();
    let request = GetNodeRequest { name: name.clone() };
    let node = client.get_node(request).await?.into_inner();
    let drains = node.reservations.iter().filter(|kept| is_drain(kept));
    let order = |kept: &&NodeReservation| (kept.ends_on_release, effective_start(kept).seconds);
    let Some(drain) = drains.min_by_key(order) else {
        return Err(Failure::new(
            StatusCode::CONFLICT,
            format!("{name} is not drained."),
        ));
    };
    let start_time = drain.start_time;
    client
        .unreserve_node(UnreserveNodeRequest { name, start_time })
        .await?;
    Ok(back)
}

/// Whether a reservation excludes all jobs and has no end.
pub(crate) fn is_drain(kept: &NodeReservation) -> bool {
    kept.end_time.is_none() && kept.workspace.is_empty()
}

/// Retries the setup of an unusable node.
pub(crate) async fn retry_node(
    Path(id): Path<String>,
    action: Action,
) -> Result<Redirect, Failure> {
    let name = format!("nodes/{id}");
    let back = Redirect::to(&href(&name));
    let mut client = action.visitor.calls().nodes();
    client.retry_node(RetryNodeRequest { name }).await?;
    Ok(back)
}
