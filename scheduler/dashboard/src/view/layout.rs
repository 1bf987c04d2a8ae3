//! What all pages share: the HTML head, the navigation, and the security headers that block scripts
//! from other sources.

use axum::response::{self, IntoResponse, Response};
use http::HeaderValue;
use http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, HeaderName, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
    X_FRAME_OPTIONS,
};
use maud::{DOCTYPE, Html, html};

use crate::assets;
use crate::auth::rights::Rights;
use crate::auth::visitor::{Visitor, hidden};
use crate::view::schedulers;

/// The content security policy, which allows only the dashboard's own origin.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";
/// Browsers send a form's `Origin` only if the referrer policy allows it.
const REFERRER: &str = "same-origin";

/// Only those who may read the whole site see this section.
const HEALTH: &str = "/ui/health";
const SECTIONS: [(&str, &str); 10] = [
    ("/ui", "Overview"),
    ("/ui/jobs", "Jobs"),
    ("/ui/gpus", "GPUs"),
    ("/ui/clusters", "Clusters"),
    ("/ui/nodes", "Nodes"),
    ("/ui/workspaces", "Workspaces"),
    ("/ui/storage", "Storage"),
    ("/ui/usage", "Usage"),
    ("/ui/events", "Events"),
    (HEALTH, "Health"),
];

/// A page for a signed-in user.
#[derive(Debug)]
pub(crate) struct Page<'a> {
    /// In the title of the window.
    pub(crate) title: &'a str,
    /// Address of the section that it belongs to; empty: none.
    pub(crate) section: &'a str,
    /// Prefixes of resource names: when one of these changes, the page is drawn again. None: it
    /// stays as it is.
    pub(crate) watches: &'a [&'a str],
}

impl Page<'_> {
    /// Minimum seconds between refreshes. Pages that cost the schedulers more refresh less often.
    fn pause(&self) -> &'static str {
        match self.watches {
            _ if self.section == "/ui/usage" => "60",
            _ if ["/ui", "/ui/workspaces", HEALTH].contains(&self.section) => "15",
            // All jobs of an experiment are compared.
            [one] if one.ends_with("/jobs/") => "30",
            [one] if !one.ends_with('/') => "2",
            [node, _] if node.starts_with("nodes/") && !node.ends_with('/') => "5",
            // A box for each GPU of the site.
            _ if self.section == "/ui/nodes" => "10",
            _ => "5",
        }
    }

    pub(crate) fn draw(&self, visitor: &Visitor, body: &Html) -> Response {
        let mut live = form_urlencoded::Serializer::new(String::new());
        for prefix in self.watches {
            live.append_pair("on", prefix);
        }
        live.append_pair("every", self.pause());
        let live = (!self.watches.is_empty()).then(|| format!("/ui/live?{}", live.finish()));
        let body = html! {
            a.skip href="#main" { "Skip to content" }
            header.top {
                a.brand href="/ui" { (mark()) "Trainyard" }
                nav aria-label="Pages" {
                    @for (address, name) in SECTIONS {
                        @if is_open(address, visitor.rights()) {
                            a href=(address) aria-current=[(address == self.section).then_some("page")] { (name) }
                        }
                    }
                }
                @if visitor.rights().submit_somewhere() { a.button.new href="/ui/submit" { "New job" } }
                form.out method="post" action="/ui/sign-out" {
                    (hidden(visitor))
                    span.who title="Signed in with a token of this user" { (visitor.name()) }
                    button.plain type="submit" { "Sign out" }
                }
            }
            div #schedulers role="status" { (schedulers::banner(visitor)) }
            p.banner.bad #lost role="alert" hidden {}
            (crate::auth::expiry::banner(visitor))
            main #main tabindex="-1" data-live=[live] { (body) }
        };
        document(self.title, &body).into_response()
    }
}

/// Whether the visitor may open this section.
fn is_open(section: &str, rights: &Rights) -> bool {
    match section {
        "/ui" => true,
        HEALTH => rights.read_site(),
        _ => rights.any(),
    }
}

/// A page that needs no sign-in.
pub(crate) fn bare(title: &str, body: &Html) -> response::Html<String> {
    document(title, &html! { main.bare #main { (body) } })
}

fn document(title: &str, body: &Html) -> response::Html<String> {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (title) " · Trainyard" }
                @for sheet in ["style.css", "site.css", "chart.css", "job.css"] { link rel="stylesheet" href=(assets::address(sheet)); }
                link rel="icon" type="image/svg+xml" href=(assets::address("icon.svg"));
                @for script in ["page.js", "chart.js"] { script src=(assets::address(script)) defer {} }
            }
            body { (body) }
        }
    };
    response::Html(page.into_string())
}

fn mark() -> Html {
    html! {
        svg.mark viewBox="0 0 16 16" width="16" height="16" aria-hidden="true" {
            path d="M2 3h12M2 8h12M2 13h12M5 1v14M11 1v14" fill="none" stroke="currentColor" stroke-width="1.6" {}
        }
    }
}

/// Adds the security headers to every response.
pub(crate) async fn harden(mut response: Response) -> Response {
    let headers = response.headers_mut();
    let fixed: [(HeaderName, &'static str); 4] = [
        (CONTENT_SECURITY_POLICY, POLICY),
        (REFERRER_POLICY, REFERRER),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (X_FRAME_OPTIONS, "DENY"),
    ];
    for (name, value) in fixed {
        headers
            .entry(name)
            .or_insert(HeaderValue::from_static(value));
    }
    // Pages hold what only this visitor may see.
    headers
        .entry(CACHE_CONTROL)
        .or_insert(HeaderValue::from_static("no-store"));
    response
}
