//! Holds and releases a queued job.

use axum::extract::Path;
use axum::response::Redirect;
use prost_types::FieldMask;
use trainyard_proto::v1::{Job, UpdateJobRequest};

use super::lookup::{Ids, name};
use crate::actions::Action;
use crate::failure::Failure;
use crate::view::text::href;

/// Sets whether the job is held.
pub(crate) async fn set_held<const HELD: bool>(
    Path(ids): Path<Ids>,
    action: Action,
) -> Result<Redirect, Failure> {
    let name = name(&ids)?;
    let back = Redirect::to(&href(&name));
    let request = UpdateJobRequest {
        job: Some(Job {
            name,
            held: HELD,
            ..Job::default()
        }),
        update_mask: Some(FieldMask {
            paths: vec!["held".to_owned()],
        }),
    };
    action.visitor.calls().jobs().update_job(request).await?;
    Ok(back)
}
