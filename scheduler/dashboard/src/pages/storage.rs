//! The Storage page: file servers with their state and free space, and the storage that workspaces
//! have bound. Each storage has a page with its files.

use std::collections::BTreeMap;

use axum::body::Body;
use axum::extract::{Path, Query};
use axum::response::{IntoResponse, Response};
use maud::{Html, html};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use trainyard_proto::v1::storage_binding::Target;
use trainyard_proto::v1::{
    FileServer, ListFileServersRequest, ProvisioningState, Workspace, file_server,
};
use trainyard_runtime::daemon::spawn;
use trainyard_shared::names::WorkspaceName;

use crate::auth::rights::workspace_of;
use crate::auth::visitor::Visitor;
use crate::data::calls;
use crate::data::storage_files::Storage;
use crate::failure::Failure;
use crate::pages::job::address::{FileQuery, value};
use crate::pages::job::{download, errors, files};
use crate::view::layout::Page;
use crate::view::text::{bytes, count, href, last, link};
use crate::view::widgets::{bar, card, crumbs};

/// Rows of bound storage.
const BINDINGS: usize = 200;

pub(crate) async fn page(
    visitor: Visitor,
    Query(query): Query<BTreeMap<String, String>>,
) -> Result<Response, Failure> {
    let calls = visitor.calls();
    let wanted = query.get("workspace").filter(|it| !it.is_empty());
    let request = ListFileServersRequest {
        parent: format!("workspaces/{}", wanted.map_or("-", String::as_str)),
        page_size: calls::MOST,
        ..ListFileServersRequest::default()
    };
    let mut client = calls.file_servers();
    let (workspaces, servers) =
        tokio::join!(calls::workspaces(&calls), client.list_file_servers(request));
    let mut workspaces = workspaces?;
    workspaces.retain(|it| wanted.is_none_or(|wanted| last(&it.name) == wanted));
    let body = html! {
        div.title {
            h1 { "Storage" }
            @if let Some(wanted) = wanted { span.quiet { "of " (wanted) } a href="/ui/storage" { "Show all" } }
        }
        (card("list", "File servers", &servers, |found| html! {
            @let servers = &found.get_ref().file_servers;
            @if servers.is_empty() { p.quiet { "There are no file servers. Create one with " code { "trainyard file-server create" } "." } }
            @else {
                table.plain {
                    thead { tr { th { "File server" } th { "State" } th.wide { "Location" } th.bars { "Used" } } }
                    tbody { @for server in servers { (server_row(server)) } }
                }
            }
        }))
        section.card #bindings data-part { h2 { "Bound storage" } (bindings(&workspaces, true)) }
    };
    let page = Page {
        title: "Storage",
        section: "/ui/storage",
        watches: &["workspaces/"],
    };
    Ok(page.draw(&visitor, &body))
}

fn storage((workspace, id): (String, String)) -> Result<Storage, Failure> {
    WorkspaceName::new(&workspace).map_err(|_| Failure::no_page())?;
    Ok(Storage { workspace, id })
}

/// The files of one storage.
pub(crate) async fn one(
    visitor: Visitor,
    Path(ids): Path<(String, String)>,
    Query(query): Query<Vec<(String, String)>>,
) -> Result<Response, Failure> {
    let (storage, wanted) = (storage(ids)?, FileQuery::read(&query));
    let (calls, name) = (visitor.calls(), storage.name());
    let files = files::browser(&calls, &name, &wanted, value(&query, "after"), html! {}).await;
    let body = html! {
        (crumbs(&[("/ui/storage", "Storage"), (&href(workspace_of(&name)), &storage.workspace)]))
        h1 { (storage.id) }
        (files)
    };
    let page = Page {
        title: &storage.id,
        section: "/ui/storage",
        watches: &[],
    };
    Ok(page.draw(&visitor, &body))
}

/// Sends a file of a storage. If that fails, the browser sees a broken download.
pub(crate) async fn download(
    visitor: Visitor,
    Path(ids): Path<(String, String)>,
    Query(query): Query<Vec<(String, String)>>,
) -> Result<Response, Failure> {
    let (storage, path) = (storage(ids)?, FileQuery::read(&query).path());
    let mut file = storage.open(&visitor.calls(), &path, 0).await?;
    let mut next = file.next().await?.map(Ok);
    let headers = download::headers(
        &query,
        next.iter().flatten().next().map_or(&[], |data| data),
    );
    let (sender, receiver) = tokio::sync::mpsc::channel::<Result<_, Status>>(1);
    spawn::spawn(async move {
        while let Some(piece) = next {
            let is_broken = piece.is_err();
            if sender.send(piece).await.is_err() || is_broken {
                return;
            }
            next = file.next().await.transpose();
        }
    });
    Ok((headers, Body::from_stream(ReceiverStream::new(receiver))).into_response())
}

/// A link to the files of a storage of the workspace to which `resource` belongs.
fn files_of(resource: &str, id: &str, label: &str) -> Html {
    let storage = Storage {
        workspace: last(workspace_of(resource)).to_owned(),
        id: id.to_owned(),
    };
    html! { a href=(href(&storage.name())) { (label) } }
}

/// The names under which job files can mount storage. `names_workspaces`: there may be several
/// workspaces.
pub(crate) fn bindings(workspaces: &[Workspace], names_workspaces: bool) -> Html {
    let all = workspaces
        .iter()
        .flat_map(|it| it.storage_bindings.iter().map(move |binding| (it, binding)));
    let all: Vec<_> = all.collect();
    html! {
        @if all.is_empty() { p.quiet { "No storage is bound." } }
        @else {
            table.plain {
                thead { tr { @if names_workspaces { th { "Workspace" } } th { "Name" } th { "Location" } } }
                tbody { @for (workspace, binding) in all.iter().take(BINDINGS) { tr {
                    @if names_workspaces { td.name { (link(&workspace.name)) } }
                    td.name { (files_of(&workspace.name, &binding.share, &binding.share)) }
                    td.name { @match &binding.target {
                        Some(Target::HostPath(path)) => { code { (path) } " " span.place { "on every node" } },
                        Some(Target::FileServer(it)) => { code { "/" (it.directory) } " " span.place { "on the file server " (last(&it.file_server)) } },
                        Some(Target::Remote(it)) => { code { (it.url) } },
                        None => {},
                    } }
                } } }
            }
            @if all.len() > BINDINGS { p.quiet { "Showing " (BINDINGS) " of " (count(all.len() as u64, "binding")) "." } }
        }
    }
}

fn server_row(server: &FileServer) -> Html {
    let (word, sign) = match server.provisioning_state() {
        ProvisioningState::Succeeded => ("ready", "succeeded"),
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
            td.name { (files_of(&server.name, last(&server.name), &crate::view::text::ids(&server.name))) }
            td { span class=(format!("state {sign}")) { (word) } (errors(&server.errors)) }
            td.wide { code { (place) } }
            td.bars { @if server.capacity_bytes > 0 {
                (bar(&[(if is_full { "broken" } else { "used" }, used), ("free", server.free_bytes)]))
                (bytes(server.free_bytes)) " free of " (bytes(server.capacity_bytes))
                @if is_full { " " span.state.unusable { "nearly full" } }
            } }
        }
    }
}
