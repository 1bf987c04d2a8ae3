//! `trainyard trusted-host`: add, list, remove. On a trusted host, the agent identifies users by
//! their uid.

use clap::{Args, Subcommand};
use trainyard_proto::v1::{ListTrustedHostsRequest, TrustedHost};
use trainyard_shared::names::TrustedHostName;

use crate::context::Context;
use crate::error::Error;
use crate::output::table::Table;
use crate::output::text::{age, last_segment, now};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Trust a host to identify its users. Root on that host can then act as any user who signs in
    /// by uid
    #[command(alias = "create")]
    Add(NameArg),
    /// List the trusted hosts
    List,
    /// Stop trusting a host; the credentials that it has issued end immediately
    #[command(alias = "delete")]
    Remove(NameArg),
}

#[derive(Debug, Args)]
pub(crate) struct NameArg {
    /// The name under which the host's agent has joined, or will join
    #[arg(short, long, alias = "node", value_name = "HOST", value_parser = parse_host)]
    name: TrustedHostName,
}

fn parse_host(text: &str) -> Result<TrustedHostName, String> {
    let id = text.strip_prefix("trustedHosts/").unwrap_or(text);
    TrustedHostName::new(id).map_err(|error| error.to_string())
}

pub(crate) async fn run(context: &Context, command: Command) -> Result<u8, Error> {
    let api = context.api()?;
    let output = context.output();
    match command {
        Command::Add(args) => {
            let host = api.create_trusted_host(args.name.as_str());
            output.done("added", &host.await?)?;
        }
        Command::List => {
            let hosts = api.list(ListTrustedHostsRequest::default()).await?;
            output.list(&hosts, table)?;
        }
        Command::Remove(args) => {
            api.delete_trusted_host(args.name.as_str()).await?;
            output.deleted(args.name.as_str())?;
        }
    }
    Ok(0)
}

fn table(hosts: &[TrustedHost]) -> String {
    let (mut table, now) = (Table::new(&["NAME", "AGE"]), now());
    for host in hosts {
        let name = last_segment(&host.name).to_owned();
        table.row([name, age(host.creation_time.as_ref(), &now)]);
    }
    table.render()
}
