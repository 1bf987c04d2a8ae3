//! Pages in which people see their cluster in a browser, below `/ui` on the HTTP port of every scheduler.
//!
//! Each page is drawn here from what the ordinary gRPC services answer to its visitor, and each action is one call of theirs: nothing is
//! decided here, and nothing kept but answers that open pages share for some seconds ([`kept`]), so that any member answers. What a user
//! has written is text and never markup: only [`maud`] writes pages. An open page learns by a stream that something has changed ([`live`])
//! and fetches itself anew.

mod actions;
mod assets;
mod calls;
mod chart;
mod clusters;
mod compare;
mod condition;
mod events;
mod failure;
mod findings;
mod frame;
mod job;
mod jobs;
mod kept;
mod lists;
mod live;
mod nodes;
mod overview;
mod parameters;
mod rights;
mod session;
mod state;
mod submit;
mod text;
mod waiting;
mod widgets;

use axum::middleware::{from_fn_with_state, map_response};
use axum::response::Redirect;
use axum::routing::{get, post};
use axum::{Extension, Router};
use trainyard_http::Site;

/// All pages.
pub fn router(site: Site) -> Router {
    const JOB: &str = "/ui/jobs/{workspace}/{experiment}/{job}";
    const COMPARE: &str = "/ui/compare/{workspace}/{experiment}";
    const NODE: &str = "/ui/nodes/{node}";
    let of_job = |what: &str| format!("{JOB}/{what}");
    let of_node = |what: &str| format!("{NODE}/{what}");
    Router::new()
        .route("/", get(async || Redirect::temporary("/ui")))
        .route("/ui", get(overview::page))
        .route("/ui/", get(async || Redirect::permanent("/ui")))
        .route("/ui/sign-in", get(session::form).post(session::sign_in))
        .route("/ui/sign-out", post(session::sign_out))
        .route("/ui/assets/{name}", get(assets::file))
        .route("/ui/live", get(live::stream))
        .route("/ui/jobs", get(jobs::page))
        .route(JOB, get(job::page))
        .route(&of_job("follow"), get(job::follow))
        .route(&of_job("file"), get(job::download))
        .route(&of_job("metrics"), get(job::metrics))
        .route(&of_job("curves"), get(job::printed::curves))
        .route(&of_job("terminate"), post(actions::terminate))
        .route(&of_job("retry"), post(actions::retry))
        .route(COMPARE, get(compare::page))
        .route(&format!("{COMPARE}/curves"), get(compare::curves))
        .route(&format!("{COMPARE}/use"), get(compare::usage))
        .route("/ui/submit", get(submit::form).post(submit::submit))
        .route("/ui/nodes", get(nodes::page))
        .route(NODE, get(nodes::one))
        .route(&of_node("metrics"), get(nodes::metrics))
        .route(&of_node("drain"), post(actions::drain))
        .route(&of_node("undrain"), post(actions::undrain))
        .route(&of_node("retry"), post(actions::retry_node))
        .route("/ui/clusters", get(clusters::page))
        .route("/ui/clusters/{workspace}/{cluster}", get(clusters::one))
        .route("/ui/storage", get(lists::storage))
        .route("/ui/usage", get(lists::usage))
        .route("/ui/events", get(events::page))
        .route("/ui/members", get(lists::members))
        .route("/ui/{*other}", get(async || failure::Failure::no_page()))
        .layer(Extension(waiting::labels()))
        .layer(Extension(job::curves::known()))
        .layer(from_fn_with_state(site.clone(), failure::draw))
        .layer(map_response(frame::harden))
        .with_state(site)
}
