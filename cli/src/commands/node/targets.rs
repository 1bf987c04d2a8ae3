//! The nodes that a command applies to: names, host lists and a filter.
//!
//! All names are checked before anything is changed. A command with one plain name sends and prints
//! what it would without host lists.

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use tonic::Code;
use trainyard_proto::v1::Node;
use trainyard_shared::names::{host_list, last_segment};

use crate::api::Api;
use crate::args::Format;
use crate::args::scope::node_name;
use crate::context::Context;
use crate::error::{Error, FAILURE};

/// Longest host list in a message.
const SHOWN_BYTES: usize = 200;

#[derive(Debug, Clone, Default, Args)]
pub(crate) struct NodesArg {
    /// Names of nodes or host lists, such as gpu01, 'gpu[01-40]' or 'gpu[1-3,7],cpu1'
    #[arg(short, long, alias = "node", value_name = "NODE", num_args = 1..)]
    pub(super) name: Vec<String>,
    /// Only the nodes that match, such as `state = drained`, `label = ib` or `cluster = w/c`
    #[arg(long, value_name = "FILTER")]
    pub(super) filter: Option<String>,
}

/// The nodes of a command.
pub(super) struct Targets {
    /// Resource names, in the order given.
    pub(super) names: Vec<String>,
    /// Whether the user gave one plain name.
    pub(super) is_single: bool,
}

impl NodesArg {
    pub(super) fn is_empty(&self) -> bool {
        self.name.is_empty() && self.filter.is_none()
    }

    /// The nodes that match, which may be none; all nodes by default. Fails if a name is unknown.
    pub(super) async fn matching(&self, api: &Api) -> Result<Vec<Node>, Error> {
        let filter = self.filter.as_deref().unwrap_or_default();
        if self.name.is_empty() {
            return Ok(api.all_nodes(filter).await?);
        }
        let list = host_list::expand(&self.name.join(","));
        let list = list.map_err(Error::usage)?;
        let names = list.iter().map(|it| Ok(node_name(it)?.to_string()));
        let names: Vec<String> = names.collect::<Result<_, Error>>()?;
        let mut known = fetch(api, &names).await?;
        let unknown: Vec<&String> = names.iter().filter(|it| !known.contains_key(*it)).collect();
        if !unknown.is_empty() {
            let verb = if unknown.len() == 1 { "does" } else { "do" };
            return Err(Error::failure(format!(
                "{} {verb} not exist, so nothing was done; see `trainyard node list`",
                listed(unknown)
            )));
        }
        if !filter.is_empty() {
            let matching = api.all_nodes(filter).await?.into_iter();
            let matching: BTreeSet<String> = matching.map(|it| it.name).collect();
            known.retain(|name, _| matching.contains(name));
        }
        Ok(names.iter().filter_map(|it| known.remove(it)).collect())
    }

    /// Says that [`Self::matching`] found nothing.
    pub(super) fn no_match(&self) -> String {
        match (&self.filter, self.name.is_empty()) {
            (None, _) => "there are no nodes".to_owned(),
            (Some(filter), true) => format!("no node matches the filter `{filter}`"),
            (Some(filter), false) => format!("none of these nodes matches the filter `{filter}`"),
        }
    }

    /// As [`Self::matching`], for a command that needs at least one node.
    pub(super) async fn required(&self, api: &Api) -> Result<Vec<Node>, Error> {
        // An unset shell variable must not select all nodes.
        if self.filter.as_ref().is_some_and(|it| it.trim().is_empty()) {
            return Err(Error::usage(
                "--filter is empty; write a filter such as `state = ready`",
            ));
        }
        let nodes = self.matching(api).await?;
        if nodes.is_empty() {
            Err(Error::failure(format!(
                "{}, so nothing was done",
                self.no_match()
            )))
        } else {
            Ok(nodes)
        }
    }

    /// Applies `change` to each selected node; see [`Targets::each`].
    pub(super) async fn each(
        &self,
        context: &Context,
        change: impl AsyncFn(&Api, String) -> Result<(Node, String), Error>,
    ) -> Result<u8, Error> {
        self.targets(context).await?.each(context, change).await
    }

    /// The nodes of a command that has no default.
    pub(super) async fn targets(&self, context: &Context) -> Result<Targets, Error> {
        if self.is_empty() {
            return Err(Error::usage(
                "no node is given; pass --name with a name or a host list such as 'gpu[01-04]', or --filter",
            ));
        }
        if let ([name], None) = (&self.name[..], &self.filter)
            && !host_list::is_list(name)
        {
            let names = vec![node_name(name)?.to_string()];
            return Ok(Targets {
                names,
                is_single: true,
            });
        }
        let nodes = self.required(&context.api()?).await?;
        let names = nodes.into_iter().map(|it| it.name).collect();
        Ok(Targets {
            names,
            is_single: false,
        })
    }
}

impl Targets {
    /// The resource name of a single node, or else a host list.
    pub(super) fn describe(&self) -> String {
        match &self.names[..] {
            [name] => name.clone(),
            names => format!("{} nodes ({})", names.len(), listed(names)),
        }
    }

    /// Handles the failure of one node. The command continues with the others unless they would
    /// fail in the same way.
    pub(super) fn tolerate(&self, error: Error) -> Result<u8, Error> {
        let concerns_node = match &error {
            Error::Remote(status) => {
                matches!(status.code(), Code::FailedPrecondition | Code::NotFound)
            }
            Error::Failure(_) => true,
            _ => false,
        };
        if self.is_single || !concerns_node {
            return Err(error);
        }
        error.print();
        Ok(FAILURE)
    }

    /// Applies a change to each node, and prints its result: a text for people, the node for
    /// programs. Returns the exit status.
    pub(super) async fn each(
        &self,
        context: &Context,
        change: impl AsyncFn(&Api, String) -> Result<(Node, String), Error>,
    ) -> Result<u8, Error> {
        let (api, output) = (context.api()?, context.output());
        let is_streamed = self.is_single || matches!(output.format(), Format::Table | Format::Name);
        let (mut nodes, mut status) = (Vec::new(), 0);
        // A closed pipe, as after `| head`, must not leave the other nodes unchanged.
        let mut printed = Ok(());
        for name in &self.names {
            match change(&api, name.clone()).await {
                Ok((node, text)) if is_streamed => {
                    printed = printed.and_then(|()| output.one(&node, |_| text))
                }
                Ok((node, _)) => nodes.push(node),
                Err(error) => status = self.tolerate(error)?,
            }
        }
        printed?;
        if !is_streamed {
            output.list(&nodes, |_| String::new())?;
        }
        Ok(status)
    }
}

/// The result of a change that needs no more than a verb.
pub(super) fn done(verb: &str, node: Node) -> (Node, String) {
    let text = format!("{verb} {}\n", node.name);
    (node, text)
}

/// A filter that matches these nodes, and possibly others between them.
pub(super) fn range_filter(names: &[String]) -> String {
    let bounds = names.iter().min().zip(names.iter().max());
    bounds.map_or_else(String::new, |(first, last)| {
        format!("name >= \"{first}\" AND name <= \"{last}\"")
    })
}

/// Those of these nodes that exist, by resource name.
pub(super) async fn fetch(api: &Api, names: &[String]) -> Result<BTreeMap<String, Node>, Error> {
    let wanted: BTreeSet<&String> = names.iter().collect();
    let nodes = api.all_nodes(&range_filter(names)).await?.into_iter();
    let nodes = nodes.filter(|it| wanted.contains(&it.name));
    Ok(nodes.map(|it| (it.name.clone(), it)).collect())
}

/// Resource names as a host list for a message.
pub(super) fn listed<'a>(names: impl IntoIterator<Item = &'a String>) -> String {
    let list = host_list::compress(names.into_iter().map(|it| last_segment(it)));
    match list.get(..SHOWN_BYTES) {
        Some(start) => format!("{start}…"),
        None => list,
    }
}
