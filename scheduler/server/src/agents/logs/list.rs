//! `ListJobFiles`: merges the listings of one directory from the nodes of an attempt.

use std::collections::BTreeMap;
use std::sync::Arc;

use tonic::{Code, Status};
use trainyard_grpc::node_file_service_client::NodeFileServiceClient;
use trainyard_proto::v1::{
    Attempt, FileInfo, ListJobFilesRequest, ListJobFilesResponse, ListNodeFilesRequest,
    ListNodeFilesResponse, SharedDirectory,
};
use trainyard_shared::job::accessors::former_nodes;
use trainyard_shared::rpc::reason::NODE_UNREACHABLE;

use super::locate::{self, FileLocation};
use super::request::{RequestedFile, list_command, removal};
use super::{copies, workdir};
use crate::agents::fanout::ask_all;
use crate::context::Context;
use crate::rpc::status;

/// Lists a directory. The job must exist in the state by now.
pub async fn list(
    context: &Arc<Context>,
    request: &ListJobFilesRequest,
) -> Result<ListJobFilesResponse, Status> {
    // A listing names no file, so any valid name will do.
    let mut wanted = RequestedFile::check(&request.output_directory_id, &request.directory, "-")?;
    workdir::resolve(context, &request.name, &mut wanted)?;
    let mut listing = ask_holders(
        context,
        (&request.name, request.attempt),
        &wanted,
        |nodes, place, attempt| {
            let place = ListNodeFilesRequest {
                after: request.after.clone(),
                ..place
            };
            let wanted = &wanted;
            async move {
                merge(
                    &request.name,
                    &attempt,
                    wanted,
                    ask_nodes(context, nodes, place).await,
                )
            }
        },
    )
    .await?;
    if let Some(job) = context.state().job(&request.name)
        && let Ok(attempt) = locate::attempt(&job, request.attempt)
    {
        let files = &mut listing.files;
        files.retain(|file| !locate::is_of_other_attempt(&job, attempt, &wanted, &file.name));
    }
    Ok(listing)
}

/// Calls `ask` with the nodes that have a directory of the job's attempt `number`, and if that
/// fails, with other nodes that reach its storage.
pub(super) async fn ask_holders<T, F: Future<Output = Result<T, Status>>>(
    context: &Context,
    (name, number): (&str, u32),
    wanted: &RequestedFile,
    ask: impl Fn(Vec<(String, String)>, ListNodeFilesRequest, Attempt) -> F,
) -> Result<T, Status> {
    let missing = || status::not_found(name);
    let find_shared = || {
        let state = context.state();
        let job = state.job(name)?;
        let (directory, others) = copies::shared(&job, wanted, &state, &context.clock.now())?;
        Some((context.secrets.unlock(directory, &state), others))
    };
    let (uid, attempt, mut nodes, returned) = {
        let state = context.state();
        let job = state.job(name).ok_or_else(missing)?;
        let attempt = locate::attempt(&job, number).map_err(|place| refused(name, place))?;
        let mut all: Vec<_> = attempt.nodes.iter().collect();
        for former in former_nodes(attempt) {
            if wanted.is_reported() && all.iter().all(|part| part.node != former.node) {
                all.push(former);
            }
        }
        let nodes = locate::reachable(&state, &all);
        let returned = locate::returned(&state, &all);
        (job.uid.clone(), attempt.clone(), nodes, returned)
    };
    let mut shared = (nodes.is_empty() || !locate::is_alive(&attempt))
        .then(find_shared)
        .flatten();
    if shared.is_none() {
        nodes.extend(returned);
    }
    let ask = |nodes: Vec<(String, String)>, shared: Option<SharedDirectory>| {
        let asked = ListNodeFilesRequest {
            uid: uid.clone(),
            attempt: attempt.number,
            output_directory_id: wanted.id_on_node(),
            directory: wanted.directory.clone(),
            shared,
            include_private: wanted.include_private,
            after: String::new(),
        };
        ask(nodes, asked, attempt.clone())
    };
    let error = if nodes.is_empty() {
        let number = attempt.number;
        status::precondition_with(
            "NODE_LOST",
            name,
            format!("every node of attempt {number} of {name} is lost"),
            [("attempt", number.to_string())],
        )
    } else {
        let directory = shared.as_ref().map(|(directory, _)| directory.clone());
        match ask(nodes.clone(), directory).await {
            Ok(listing) => return Ok(listing),
            Err(error) => error,
        }
    };
    if shared.is_none() && error.code() == Code::Unavailable {
        shared = find_shared().filter(|(directory, _)| directory.remote.is_none());
    }
    // Other nodes can read what reached shared storage, but they need not have it.
    let Some((directory, mut others)) = shared else {
        return Err(error);
    };
    others.retain(|other| !nodes.contains(other));
    others.truncate(locate::MAX_OTHER_NODES);
    ask(others, Some(directory)).await.map_err(|_| error)
}

async fn ask_nodes(
    context: &Context,
    nodes: Vec<(String, String)>,
    request: ListNodeFilesRequest,
) -> Vec<NodeListing> {
    let ask = |channel| {
        let request = request.clone();
        async move {
            let mut agent = NodeFileServiceClient::new(channel);
            Ok(agent.list_node_files(request).await?.into_inner())
        }
    };
    ask_all(context, nodes, ask).await
}

type NodeListing = (String, Result<ListNodeFilesResponse, Status>);

/// Merges the nodes' listings. For a file on a share, the writer's entry is used, or else the
/// newest.
fn merge(
    name: &str,
    attempt: &Attempt,
    wanted: &RequestedFile,
    answers: Vec<NodeListing>,
) -> Result<ListJobFilesResponse, Status> {
    let writes = |file: &FileInfo| {
        attempt.nodes.iter().any(|node| {
            node.node == file.node
                && node
                    .status
                    .as_ref()
                    .is_some_and(|s| s.files.contains(&file.name))
        })
    };
    let mut files: BTreeMap<String, FileInfo> = BTreeMap::new();
    let mut unreadable: BTreeMap<String, FileInfo> = BTreeMap::new();
    let mut page_ends: Vec<String> = Vec::new();
    let (mut found, mut failures, mut warnings) = (false, Failures::default(), Vec::new());
    for (node, answer) in answers {
        match answer {
            Ok(listed) => {
                found = true;
                warnings.extend(listed.is_partial.then(|| {
                    format!(
                        "{node}: the job's storage does not respond, so only the logs are listed"
                    )
                }));
                page_ends.extend(Some(listed.continue_after).filter(|name| !name.is_empty()));
                let others = listed.unreadable.into_iter();
                unreadable.extend(others.map(|file| (file.name.clone(), file)));
                for mut file in listed.files {
                    file.node.clone_from(&node);
                    let better = files.get(&file.name).is_none_or(|known| {
                        (writes(&file), file.modified_seconds)
                            > (writes(known), known.modified_seconds)
                    });
                    if better {
                        files.insert(file.name.clone(), file);
                    }
                }
            }
            Err(status) => failures.add(&node, &status),
        }
    }
    if !found {
        return Err(failures.error(name, attempt.number, wanted));
    }
    warnings.extend(failures.warnings());
    // The merged page ends where the shortest page of a node does.
    let end = page_ends.into_iter().min();
    let is_on_page = |name: &String| end.as_ref().is_none_or(|end| name <= end);
    files.retain(|name, _| is_on_page(name));
    unreadable.retain(|name, _| is_on_page(name) && !files.contains_key(name));
    Ok(ListJobFilesResponse {
        files: files.into_values().collect(),
        unreadable: unreadable.into_values().collect(),
        continue_after: end.unwrap_or_default(),
        warnings,
    })
}

/// Why nodes did not list a directory.
#[derive(Default)]
pub(super) struct Failures {
    silent: Vec<String>,
    refusals: Vec<String>,
    removed: Option<String>,
}

impl Failures {
    pub(super) fn add(&mut self, node: &str, status: &Status) {
        let message = status.message();
        match status.code() {
            Code::NotFound => self.removed = self.removed.take().or_else(|| removal(node, status)),
            Code::FailedPrecondition => self.refusals.push(format!("{node}: {message}")),
            _ => self
                .silent
                .push(format!("{node} does not respond: {message}")),
        }
    }

    /// For a listing that other nodes have given.
    pub(super) fn warnings(self) -> impl Iterator<Item = String> {
        let silent = self.silent.into_iter();
        silent.map(|why| format!("{why}; any files on its own disk are missing"))
    }

    /// For a directory that no node has listed.
    pub(super) fn error(mut self, name: &str, attempt: u32, wanted: &RequestedFile) -> Status {
        if !self.silent.is_empty() {
            (self.silent).push("the files can be listed when the node is back".to_owned());
            return status::unavailable(NODE_UNREACHABLE, self.silent.join("; "));
        }
        // The node has answered, so asking again would not help.
        if !self.refusals.is_empty() {
            return Status::failed_precondition(self.refusals.join("; "));
        }
        Status::not_found(match self.removed {
            Some(removed) => {
                let id = &wanted.output_directory_id;
                format!("{id} of attempt {attempt} of {name} is not available: {removed}")
            }
            None => missing(name, attempt, wanted),
        })
    }
}

/// The error for a directory that no node has. It suggests listing the parent.
fn missing(name: &str, attempt: u32, wanted: &RequestedFile) -> String {
    let id = &wanted.output_directory_id;
    if wanted.directory.is_empty() {
        return format!(
            "attempt {attempt} of {name} has no directory {id}, or nothing was written to it yet"
        );
    }
    format!(
        "attempt {attempt} of {name} has no directory {} in {id}; `{}` lists the contents",
        wanted.directory,
        list_command(name, attempt, wanted)
    )
}

fn refused(name: &str, place: FileLocation) -> Status {
    match place {
        FileLocation::NotYet(text) => Status::not_found(text),
        FileLocation::Never(status) => status,
        FileLocation::At(_) => status::not_found(name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trainyard_proto::v1::{AttemptNode, AttemptNodeStatus};

    fn info(name: &str, modified_seconds: i64) -> FileInfo {
        FileInfo {
            name: name.into(),
            modified_seconds,
            ..FileInfo::default()
        }
    }

    fn page(files: Vec<FileInfo>, continue_after: &str) -> ListNodeFilesResponse {
        ListNodeFilesResponse {
            files,
            continue_after: continue_after.into(),
            ..ListNodeFilesResponse::default()
        }
    }

    #[test]
    fn a_merged_page_skips_no_file_of_any_node() {
        let answers = vec![
            (
                "a".to_owned(),
                Ok(page(vec![info("1", 0), info("4", 0)], "4")),
            ),
            ("b".to_owned(), Ok(page(vec![info("2", 0)], "2"))),
            ("c".to_owned(), Ok(page(vec![info("9", 0)], ""))),
        ];
        let wanted = RequestedFile::check("MODEL", "", "-").unwrap();
        let merged = merge("j", &Attempt::default(), &wanted, answers).unwrap();
        let names: Vec<_> = merged.files.iter().map(|f| f.name.as_str()).collect();
        assert_eq!(
            (names, merged.continue_after.as_str()),
            (vec!["1", "2"], "2")
        );
    }

    #[test]
    fn the_writer_of_a_file_counts_before_the_newest_view_of_it() {
        let attempt = Attempt {
            number: 1,
            nodes: vec![AttemptNode {
                node: "nodes/a".into(),
                status: Some(AttemptNodeStatus {
                    files: vec!["stdout.txt".into()],
                    ..AttemptNodeStatus::default()
                }),
                ..AttemptNode::default()
            }],
            ..Attempt::default()
        };
        let answers = vec![
            (
                "nodes/a".to_owned(),
                Ok(page(vec![info("stdout.txt", 5), info("x", 1)], "")),
            ),
            (
                "nodes/b".to_owned(),
                Ok(page(vec![info("stdout.txt", 9), info("x", 2)], "")),
            ),
            ("nodes/c".to_owned(), Err(Status::unavailable("gone"))),
        ];
        let wanted = RequestedFile::check("MODEL", "deep", "-").unwrap();
        let files = merge("j", &attempt, &wanted, answers).unwrap().files;
        let places: Vec<_> = files
            .iter()
            .map(|f| (f.name.as_str(), f.node.as_str()))
            .collect();
        assert_eq!(places, [("stdout.txt", "nodes/a"), ("x", "nodes/b")]);
        let none = vec![("nodes/a".to_owned(), Err(Status::not_found("x")))];
        let name = "workspaces/w/experiments/e/jobs/j";
        let error = merge(name, &attempt, &wanted, none).unwrap_err();
        assert_eq!(error.code(), Code::NotFound);
        let way_out = "trainyard job file list -n w/e/j --attempt 1 -d MODEL` lists";
        assert!(error.message().contains(way_out), "{error}");
    }
}
