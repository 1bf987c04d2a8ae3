//! The style sheet, scripts and icon. They are compiled into the program, and nothing is loaded
//! from other hosts.

use std::sync::LazyLock;

use axum::extract::{Path, Query};
use axum::response::{IntoResponse, Response};
use http::header::{CACHE_CONTROL, CONTENT_TYPE};

use crate::failure::Failure;
use crate::view::text::hex;

const FILES: &[(&str, &str)] = &[
    ("style.css", include_str!("../assets/style.css")),
    ("site.css", include_str!("../assets/site.css")),
    ("page.js", include_str!("../assets/page.js")),
    ("job.js", include_str!("../assets/job.js")),
    ("job.css", include_str!("../assets/job.css")),
    ("terminal.js", include_str!("../assets/terminal.js")),
    ("log.js", include_str!("../assets/log.js")),
    ("chart.css", include_str!("../assets/chart.css")),
    ("chart.js", include_str!("../assets/chart.js")),
    ("list.css", include_str!("../assets/list.css")),
    ("list.js", include_str!("../assets/list.js")),
    ("submit.js", include_str!("../assets/submit.js")),
    ("icon.svg", include_str!("../assets/icon.svg")),
];

/// A hash of the files, for cache busting.
static VERSION: LazyLock<String> = LazyLock::new(|| {
    let mut context = ring::digest::Context::new(&ring::digest::SHA256);
    for (_, text) in FILES {
        context.update(text.as_bytes());
    }
    let digest = context.finish();
    hex(digest.as_ref().get(..6).unwrap_or_default())
});

/// A file's versioned URL.
pub(crate) fn address(name: &str) -> String {
    format!("/ui/assets/{name}?{}", *VERSION)
}

/// Serves a file. It is not cached if the requested version differs, which can happen during an
/// upgrade.
pub(crate) async fn file(
    Path(name): Path<String>,
    Query(version): Query<Vec<(String, String)>>,
) -> Result<Response, Failure> {
    let found = FILES.iter().find(|(known, _)| *known == name);
    let (_, text) = found.ok_or_else(Failure::no_page)?;
    let kind = match name.rsplit('.').next() {
        Some("css") => "text/css; charset=utf-8",
        Some("js") => "text/javascript; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "application/octet-stream",
    };
    let is_this = version.iter().any(|(version, _)| *version == *VERSION);
    let keep = if is_this {
        "public, max-age=31536000, immutable"
    } else {
        "no-cache"
    };
    Ok(([(CONTENT_TYPE, kind), (CACHE_CONTROL, keep)], *text).into_response())
}
