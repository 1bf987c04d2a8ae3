//! The Storage page: file servers with their state and free space.

use std::collections::BTreeMap;

use axum::extract::Query;
use axum::response::Response;
use maud::{Markup, html};
use trainyard_proto::v1::file_server_service_client::FileServerServiceClient;
use trainyard_proto::v1::{FileServer, ListFileServersRequest, ProvisioningState, file_server};

use crate::auth::visitor::Visitor;
use crate::data::calls;
use crate::failure::Failure;
use crate::pages::job::errors;
use crate::view::layout::Page;
use crate::view::text::{bytes, count, last};
use crate::view::widgets::{bar, refused};

/// Workspaces whose file servers are listed.
const WORKSPACES: usize = 100;

/// Workspaces that could not be read and are named.
const UNREAD: usize = 3;

/// File servers.
pub(crate) async fn page(
    visitor: Visitor,
    Query(query): Query<BTreeMap<String, String>>,
) -> Result<Response, Failure> {
    let calls = visitor.calls();
    let wanted = query.get("workspace");
    let workspaces = calls::workspaces(&calls).await?;
    let workspaces = workspaces
        .iter()
        .filter(|it| wanted.is_none_or(|wanted| last(&it.name) == wanted));
    let mut client = FileServerServiceClient::new(calls);
    let mut servers = Vec::new();
    // One workspace that cannot be read does not hide the others.
    let mut unread = Vec::new();
    for workspace in workspaces.take(WORKSPACES) {
        let request = ListFileServersRequest {
            parent: workspace.name.clone(),
            page_size: calls::MOST,
            ..ListFileServersRequest::default()
        };
        match client.list_file_servers(request).await {
            Ok(found) => servers.extend(found.into_inner().file_servers),
            Err(status) => unread.push((last(&workspace.name), status)),
        }
    }
    let body = html! {
        h1 { "Storage" }
        section #list data-part {
            @for (workspace, status) in unread.iter().take(UNREAD) { div.remark { strong { (workspace) } (refused(status)) } }
            @if unread.len() > UNREAD { p.quiet { "And " (count((unread.len() - UNREAD) as u64, "more workspace")) " that cannot be read." } }
            @if servers.is_empty() {
                @if unread.is_empty() { p.empty { "There are no file servers. Create one with " code { "trainyard file-server create" } ". This page does not list directories that are bound to a workspace as storage; " code { "trainyard workspace show -n WORKSPACE" } " lists them." } }
            } @else {
                table.list {
                    thead { tr { th { "File server" } th { "State" } th { "Location" } th.bars { "Used" } } }
                    tbody { @for server in &servers { (server_row(server)) } }
                }
            }
        }
    };
    let page = Page {
        title: "Storage",
        section: "/ui/storage",
        watches: &["workspaces/"],
    };
    Ok(page.draw(&visitor, &body))
}

fn server_row(server: &FileServer) -> Markup {
    let (word, sign) = match server.provisioning_state() {
        ProvisioningState::Succeeded => ("ready", "idle"),
        ProvisioningState::Failed => ("failed", "failed"),
        ProvisioningState::Deleting => ("deleting", "terminating"),
        _ => ("being set up", "preparing"),
    };
    let place = match &server.kind {
        Some(file_server::Kind::External(it)) => format!("{}:{}", it.address, it.export),
        Some(file_server::Kind::Managed(it)) => format!("{} {}", last(&it.node), it.directory),
        None => String::new(),
    };
    let used = server.capacity_bytes.saturating_sub(server.free_bytes);
    let is_full = server.free_bytes < server.capacity_bytes / 20;
    html! {
        tr {
            td.name { (crate::view::text::ids(&server.name)) }
            td { span class=(format!("state {sign}")) { (word) } (errors(&server.errors)) }
            td { code { (place) } }
            td.bars { @if server.capacity_bytes > 0 {
                (bar(&[(if is_full { "broken" } else { "used" }, used), ("free", server.free_bytes)]))
                (bytes(server.free_bytes)) " free of " (bytes(server.capacity_bytes))
                @if is_full { " " span.state.unusable { "nearly full" } }
            } }
        }
    }
}
