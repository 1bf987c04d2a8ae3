//! `trainyard node-class`: list, show, create, delete. A class names hardware and image of nodes
//! for `--vm-size`.

use clap::{Args, Subcommand};
use prost_types::Timestamp;
use trainyard_proto::v1::{
    CreateNodeClassRequest, ListNodeClassesRequest, NodeClass, NodeClassMatch,
};
use trainyard_runtime::client::new_request_id;
use trainyard_shared::job::memory::GB;
use trainyard_shared::names::NodeClassName;
use trainyard_shared::text::size::{SizeError, parse_gigabytes};
use trainyard_shared::validate;

use crate::args::YesArg;
use crate::context::Context;
use crate::error::{Error, refuse};
use crate::output::console::confirm_delete;
use crate::output::table::{Details, Table};
use crate::output::text::{age, bytes, last_segment, now, time};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the declared node classes and those that agents report
    List,
    /// Show the details of a node class
    Show(NameArg),
    /// Declare a node class; all nodes that match its criteria belong to it
    Create(CreateArgs),
    /// Delete a declared node class that no cluster uses
    Delete(DeleteArgs),
}

#[derive(Debug, Args)]
pub(crate) struct NameArg {
    /// Name of the node class
    #[arg(short, long, alias = "node-class", value_name = "CLASS")]
    name: String,
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    name: NameArg,
    /// Alternative name, such as STANDARD_NC6; can be repeated
    #[arg(long = "alias", value_name = "NAME")]
    aliases: Vec<String>,
    /// Text that the GPU model name must contain, case-insensitive
    #[arg(long, value_name = "TEXT")]
    gpu_model: Option<String>,
    /// Exact number of GPUs
    #[arg(long, value_name = "COUNT")]
    gpu_count: Option<u32>,
    /// Minimum number of CPUs
    #[arg(long, value_name = "COUNT")]
    min_cpus: Option<u32>,
    /// Minimum memory, such as 500GB. A plain number or 500G means GiB
    #[arg(long, value_name = "SIZE", value_parser = memory_bytes)]
    min_memory: Option<u64>,
}

#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    name: NameArg,
    #[command(flatten)]
    yes: YesArg,
}

pub(crate) async fn run(context: &Context, command: Command) -> Result<u8, Error> {
    match command {
        Command::List => {
            let classes = context
                .api()?
                .list(ListNodeClassesRequest::default())
                .await?;
            context
                .output()
                .list(&classes, |items| table(items, &now()))?;
        }
        Command::Show(args) => {
            let name = name(&args.name)?.to_string();
            let class = context.api()?.get_node_class(&name).await?;
            context.output().one(&class, details)?;
        }
        Command::Create(args) => {
            let name = name(&args.name.name)?;
            let class = declared(args);
            refuse(&validate::node_class(&class))?;
            let request = CreateNodeClassRequest {
                node_class_id: name.id().to_owned(),
                node_class: Some(class),
                request_id: new_request_id(),
            };
            let created = context.api()?.create_node_class(request).await?;
            context.output().done("created", &created)?;
        }
        Command::Delete(args) => {
            let name = name(&args.name.name)?.to_string();
            let api = context.api()?;
            confirm_delete(args.yes.yes, &name)?;
            api.delete_node_class(&name).await?;
            context.output().deleted(&name)?;
        }
    }
    Ok(0)
}

fn name(given: &str) -> Result<NodeClassName, Error> {
    let parsed = if given.contains('/') {
        given.parse()
    } else {
        NodeClassName::new(given)
    };
    parsed.map_err(Error::usage)
}

/// Builds a class from the flags. Without criteria, it contains only nodes whose agents name it in
/// their settings.
fn declared(args: CreateArgs) -> NodeClass {
    let criteria = NodeClassMatch {
        gpu_model: args.gpu_model.unwrap_or_default(),
        gpu_count: args.gpu_count,
        min_cpus: args.min_cpus.unwrap_or(0),
        min_memory_bytes: args.min_memory.unwrap_or(0),
        image: None,
    };
    NodeClass {
        aliases: args.aliases,
        r#match: (criteria != NodeClassMatch::default()).then_some(criteria),
        ..NodeClass::default()
    }
}

fn hardware(class: &NodeClass) -> String {
    let Some(inventory) = &class.inventory else {
        return String::new();
    };
    let gpus = match inventory.gpus.first() {
        Some(gpu) => format!("{} x {}, ", inventory.gpus.len(), gpu.model),
        None => String::new(),
    };
    format!(
        "{gpus}{} CPUs, {}",
        inventory.cpus,
        bytes(inventory.memory_bytes)
    )
}

fn source(class: &NodeClass) -> &'static str {
    if class.declared {
        "declared"
    } else {
        "reported"
    }
}

fn table(classes: &[NodeClass], now: &Timestamp) -> String {
    let mut table = Table::new(&[
        "NAME", "SOURCE", ">NODES", ">IN POOL", "ALIASES", "HARDWARE", "AGE",
    ]);
    for class in classes {
        table.row([
            last_segment(&class.name).to_owned(),
            source(class).to_owned(),
            class.node_count.to_string(),
            class.pool_node_count.to_string(),
            class.aliases.join(","),
            hardware(class),
            age(class.creation_time.as_ref(), now),
        ]);
    }
    table.render()
}

fn details(class: &NodeClass) -> String {
    let criteria = class.r#match.clone().unwrap_or_default();
    let (cpus, memory) = (criteria.min_cpus, criteria.min_memory_bytes);
    let mut details = Details::default();
    details
        .add("Name", &class.name)
        .add("Source", source(class))
        .add("Aliases", class.aliases.join(", "))
        .add("Nodes", class.node_count.to_string())
        .add("In the pool", class.pool_node_count.to_string())
        .add("Hardware", hardware(class))
        .add("GPU model", &criteria.gpu_model)
        .add_all("GPUs", criteria.gpu_count.map(|count| count.to_string()))
        .add_all("Minimum CPUs", (cpus > 0).then(|| cpus.to_string()))
        .add_all("Minimum memory", (memory > 0).then(|| bytes(memory)))
        .add("Created", time(class.creation_time.as_ref()));
    details.render()
}

/// `GB` is the unit in which nodes are listed. The other spellings keep the meaning that scripts
/// rely on.
fn memory_bytes(text: &str) -> Result<u64, SizeError> {
    let is_decimal = text.trim().to_ascii_lowercase().ends_with("gb");
    Ok(u64::from(parse_gigabytes(text)?) * if is_decimal { GB } else { 1 << 30 })
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use trainyard_proto::v1::{Gpu, Inventory};

    use super::*;
    use crate::commands::{Arguments, Noun};

    #[test]
    fn criteria_exist_only_if_flags_set_them() {
        let parse = |line: &str| {
            let line = format!("trainyard node-class create -n c {line}");
            match Arguments::try_parse_from(line.split_whitespace())
                .unwrap()
                .noun
            {
                Noun::NodeClass(Command::Create(args)) => declared(args),
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(parse("").r#match, None);
        let class = parse("--alias STANDARD_NC6 --gpu-count 8 --min-memory 2");
        let criteria = class.r#match.unwrap();
        assert_eq!(criteria.gpu_count, Some(8));
        assert_eq!(criteria.min_memory_bytes, 2 << 30);
        assert_eq!(memory_bytes("500GB"), Ok(500 * GB));
        assert_eq!(class.aliases, ["STANDARD_NC6"]);
    }

    #[test]
    fn a_class_shows_its_hardware_and_where_it_comes_from() {
        let class = NodeClass {
            name: "nodeClasses/h100".into(),
            node_count: 2,
            pool_node_count: 1,
            inventory: Some(Inventory {
                cpus: 8,
                memory_bytes: 1 << 30,
                gpus: vec![Gpu {
                    model: "H100".into(),
                    ..Gpu::default()
                }],
                ..Inventory::default()
            }),
            ..NodeClass::default()
        };
        let text = table(&[class], &Timestamp::default());
        assert!(text.contains("reported"), "{text}");
        assert!(text.contains("1 x H100, 8 CPUs, 1.1 GB"), "{text}");
    }
}
