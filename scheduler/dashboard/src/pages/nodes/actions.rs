//! What operators do to a node. A form names the drain or reservation that it ends, so a repeated
//! or outdated form changes nothing.

use axum::extract::Path;
use axum::response::Redirect;
use http::StatusCode;
use trainyard_proto::v1::{
    GetNodeRequest, NodeReservation, ReserveNodeRequest, RetryNodeRequest, UnreserveNodeRequest,
};

use crate::actions::Action;
use crate::failure::Failure;
use crate::view::text::{hex, href};

/// The parameter by which the node's page says that a form was outdated.
pub(super) const OUTDATED: &str = "outdated";

/// Differs for each reservation of a node, and changes when someone adds to its reason.
pub(super) fn identity(kept: &NodeReservation) -> String {
    let start = kept.start_time.unwrap_or_default();
    let text = format!(
        "{} {} {:?} {}",
        start.seconds, start.nanos, kept.workspace, kept.reason
    );
    hex(ring::digest::digest(&ring::digest::SHA256, text.as_bytes()))
}

/// Stops new jobs from starting on a node.
pub(crate) async fn drain(Path(id): Path<String>, action: Action) -> Result<Redirect, Failure> {
    let (name, reason) = (format!("nodes/{id}"), action.field("reason").trim());
    if reason.is_empty() {
        let text = "A drain needs a reason, which users see. Nothing was changed.";
        return Err(Failure::new(StatusCode::BAD_REQUEST, text));
    }
    let back = Redirect::to(&href(&name));
    let reservation = NodeReservation {
        reason: reason.to_owned(),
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

/// Ends the drain or reservation that the form names.
pub(crate) async fn unreserve(Path(id): Path<String>, action: Action) -> Result<Redirect, Failure> {
    let name = format!("nodes/{id}");
    let calls = action.visitor.calls();
    let find = async || {
        let request = GetNodeRequest { name: name.clone() };
        let node = calls.nodes().get_node(request).await?.into_inner();
        let mut all = node.reservations.into_iter();
        let found = all.find(|kept| identity(kept) == action.field("reservation"));
        Ok::<_, Failure>(found.and_then(|kept| kept.start_time))
    };
    if let Some(start) = find().await? {
        let request = UnreserveNodeRequest {
            name: name.clone(),
            start_time: Some(start),
        };
        match calls.nodes().unreserve_node(request).await {
            Ok(_) => return Ok(Redirect::to(&href(&name))),
            Err(status) if find().await?.is_some() => return Err(status.into()),
            Err(_) => {}
        }
    }
    Ok(Redirect::to(&format!("{}?{OUTDATED}", href(&name))))
}

/// Retries the setup of an unusable node.
pub(crate) async fn retry(Path(id): Path<String>, action: Action) -> Result<Redirect, Failure> {
    let name = format!("nodes/{id}");
    let back = Redirect::to(&href(&name));
    let mut client = action.visitor.calls().nodes();
    client.retry_node(RetryNodeRequest { name }).await?;
    Ok(back)
}
