//! The web dashboard, served under `/ui` on the HTTP port of every scheduler.
//!
//! Each page is rendered from the responses of the ordinary gRPC services to the signed-in user,
//! and so is each action. The dashboard makes no decisions and keeps no state except
//! a cache of a few seconds, so any scheduler can serve it. Text from users is never treated as
//! markup, because only [`maud`] writes HTML.
//!
//! | Module | Contents |
//! |---|---|
//! | `pages` | One module for each page |
//! | `actions` | Reads and checks the forms that pages post |
//! | `auth` | Sign-in, the session cookie and permissions |
//! | `data` | gRPC requests and caches that several pages share |
//! | `view` | The page layout, charts and other shared markup |
//! | `live` | The event stream that tells an open page to reload |
//! | `assets`, `failure` | Static files and error pages |

mod actions;
mod assets;
pub mod auth;
pub mod data;
mod failure;
mod live;
pub mod pages;
pub mod view;

use axum::middleware::{from_fn_with_state, map_response};
use axum::response::Redirect;
use axum::routing::{get, post};
use axum::{Extension, Router};
use trainyard_http::Site;

/// All pages.
pub fn router(site: Site) -> Router {
    const JOB: &str = "/ui/jobs/{workspace}/{experiment}/{job}";
    const COMPARE: &str = "/ui/compare/{workspace}/{experiment}";
    const CLUSTER: &str = "/ui/clusters/{workspace}/{cluster}";
    const NODE: &str = "/ui/nodes/{node}";
    const STORAGE: &str = "/ui/storage/{workspace}/{storage}";
    let of_job = |what: &str| format!("{JOB}/{what}");
    let of_node = |what: &str| format!("{NODE}/{what}");
    Router::new()
        .route("/", get(async || Redirect::temporary("/ui")))
        .route("/ui", get(pages::overview::page))
        .route("/ui/", get(async || Redirect::permanent("/ui")))
        .route(
            "/ui/sign-in",
            get(auth::session::form).post(auth::session::sign_in),
        )
        .route("/ui/link", get(auth::link::sign_in))
        .route("/ui/sign-out", post(auth::session::sign_out))
        .route(auth::form::START, get(auth::single_sign_on::start))
        .route(
            auth::single_sign_on::CALLBACK,
            get(auth::single_sign_on::callback),
        )
        .route("/ui/assets/{name}", get(assets::file))
        .route("/ui/live", get(live::stream))
        .route("/ui/schedulers", get(live::schedulers))
        .route("/ui/jobs", get(pages::job_list::page))
        .route(
            pages::change::form::ADDRESS,
            get(pages::change::page).post(pages::change::apply),
        )
        .route(JOB, get(pages::job::page))
        .route(&of_job("follow"), get(pages::job::follow::follow))
        .route(&of_job("text"), get(pages::job::follow::part))
        .route(&of_job("search"), get(pages::job::search::search))
        .route(&of_job("file"), get(pages::job::download::download))
        .route(&of_job("gpus"), get(pages::job::resource_usage::gpus))
        .route(&of_job("curves"), get(pages::job::log_metrics::curves))
        .route(COMPARE, get(pages::compare::page))
        .route(
            &format!("{COMPARE}/curves"),
            get(pages::compare::plots::curves),
        )
        .route("/ui/compare", get(pages::compare::page))
        .route("/ui/compare/curves", get(pages::compare::plots::curves))
        .route(
            "/ui/submit",
            get(pages::submit::form).post(pages::submit::submit),
        )
        .route("/ui/nodes", get(pages::nodes::page))
        .route(NODE, get(pages::nodes::one))
        .route(&of_node("metrics"), get(pages::nodes::metrics))
        .route(&of_node("drain"), post(pages::nodes::actions::drain))
        .route(&of_node("undrain"), post(pages::nodes::actions::unreserve))
        .route(&of_node("retry"), post(pages::nodes::actions::retry))
        .route("/ui/clusters", get(pages::clusters::page))
        .route(CLUSTER, get(pages::clusters::one))
        .route(&format!("{CLUSTER}/hold"), post(pages::clusters::hold))
        .route(
            &format!("{CLUSTER}/release"),
            post(pages::clusters::release),
        )
        .route("/ui/storage", get(pages::storage::page))
        .route(STORAGE, get(pages::storage::one))
        .route(&format!("{STORAGE}/file"), get(pages::storage::download))
        .route("/ui/usage", get(pages::usage::page))
        .route("/ui/usage.csv", get(pages::usage::csv))
        .route("/ui/gpus", get(pages::gpus::page))
        .route("/ui/workspaces", get(pages::workspaces::page))
        .route("/ui/workspaces/{workspace}", get(pages::workspaces::one))
        .route("/ui/events", get(pages::events::page))
        .route("/ui/health", get(pages::health::page))
        .route("/ui/members", get(pages::health::page))
        .route("/ui/{*other}", get(async || failure::Failure::no_page()))
        .layer(Extension(data::waiting::labels()))
        .layer(Extension(pages::job::curves::known()))
        .layer(from_fn_with_state(site.clone(), failure::draw))
        .layer(map_response(view::layout::harden))
        .with_state(site)
}
