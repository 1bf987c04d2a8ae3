//! Reads a form that a page has posted, and checks that it comes from the signed-in user.

use std::collections::BTreeMap;

use axum::body::Body;
use axum::extract::{FromRequest, Request};
use axum::response::{IntoResponse as _, Response};
use http::StatusCode;
use tokio_stream::StreamExt as _;
use trainyard_http::Site;

use crate::auth::session::{check_form, denied};
use crate::auth::visitor::Visitor;
use crate::failure::Failure;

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
    /// All fields that were sent.
    pub(crate) fn fields(&self) -> &BTreeMap<String, String> {
        &self.fields
    }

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
