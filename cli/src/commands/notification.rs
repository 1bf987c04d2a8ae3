//! `trainyard notification`: create, list, delete and test the subscriptions that send messages by
//! webhook or email.

use clap::{ArgGroup, Args, Subcommand};
use serde_json::json;
use trainyard_proto::v1::{
    CreateSubscriptionRequest, CreateSubscriptionResponse, ListSubscriptionsRequest,
    NotificationChannel as Channel, NotificationEvent, Subscription,
};
use trainyard_runtime::client::new_request_id;
use trainyard_shared::job::notifications::{event_name, subscriber, subscription_name};
use trainyard_shared::names::UserName;
use trainyard_shared::text::json::to_json;

use crate::api::Api;
use crate::args::scope::workspace_name;
use crate::args::{Format, YesArg};
use crate::commands::job::create::notify;
use crate::commands::user::{me, parse_user};
use crate::context::Context;
use crate::error::Error;
use crate::output::console::{confirm_delete, note};
use crate::output::table::Table;
use crate::output::text::last_segment;
use crate::output::{Output, write};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a subscription: a destination, and the events to send to it
    Create(CreateArgs),
    /// List your subscriptions and the state of their deliveries
    List {
        #[command(flatten)]
        user: UserArg,
        /// List the subscriptions of all users
        #[arg(short, long, conflicts_with = "user")]
        all: bool,
    },
    /// Delete a subscription and its undelivered messages
    Delete {
        #[command(flatten)]
        name: NameArgs,
        #[command(flatten)]
        yes: YesArg,
    },
    /// Send a test message and report whether the destination accepted it
    Test(NameArgs),
}

#[derive(Debug, Args)]
pub(crate) struct UserArg {
    /// Owner of the subscription [default: you]
    #[arg(short, long, value_name = "USER", value_parser = parse_user)]
    user: Option<UserName>,
}

#[derive(Debug, Args)]
pub(crate) struct NameArgs {
    /// Name of the subscription
    #[arg(short, long, value_name = "NAME")]
    name: String,
    #[command(flatten)]
    user: UserArg,
}

#[derive(Debug, Args)]
#[command(
    group(ArgGroup::new("destination").required(true)),
    after_help = "An operator must allow the destination in scheduler.toml. A URL is stored encrypted and is never shown again."
)]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    name: NameArgs,
    /// Send email to this address
    #[arg(long, value_name = "ADDRESS", group = "destination")]
    email: Option<String>,
    /// Post to this Slack incoming webhook; `-` reads the URL from stdin
    #[arg(long, value_name = "URL", group = "destination")]
    slack: Option<String>,
    /// Post signed JSON to this URL, and print the signing key; `-` reads the URL from stdin
    #[arg(long, value_name = "URL", group = "destination")]
    webhook: Option<String>,
    /// Events to send for all your jobs; `node` is for operators [default: only what jobs ask for
    /// with --notify]
    #[arg(long, value_name = "EVENT", value_delimiter = ',', value_parser = notify::events(Some(NotificationEvent::Node)))]
    on: Vec<String>,
    /// Report the jobs of all users in this workspace, instead of your own jobs
    #[arg(short, long, value_name = "WORKSPACE", requires = "on")]
    workspace: Option<String>,
    /// Report the jobs of all users in all workspaces
    #[arg(long, requires = "on", conflicts_with = "workspace")]
    all_workspaces: bool,
}

pub(crate) async fn run(context: &Context, command: Command) -> Result<u8, Error> {
    let (api, output) = (context.api()?, context.output());
    match command {
        Command::Create(args) => {
            let (channel, destination) = match (args.email, args.slack, args.webhook) {
                (Some(address), ..) => (Channel::Email, address),
                (_, Some(url), _) => (Channel::Slack, read_url(url)?),
                (_, _, url) => (Channel::Webhook, read_url(url.unwrap_or_default())?),
            };
            let workspace = match args.workspace {
                Some(name) => workspace_name(&name)?.to_string(),
                None if args.all_workspaces => "workspaces/-".to_owned(),
                None => String::new(),
            };
            let name = args.name.resolve(&api).await?;
            let request = CreateSubscriptionRequest {
                parent: format!("users/{}", subscriber(&name)),
                subscription_id: last_segment(&name).to_owned(),
                subscription: Some(Subscription {
                    channel: channel.into(),
                    destination,
                    events: notify::numbers(&args.on),
                    workspace,
                    ..Subscription::default()
                }),
                request_id: new_request_id(),
            };
            print_new(output, api.create_subscription(request).await?)?;
        }
        Command::List { user, all } => {
            let parent = if all {
                "users/-".to_owned()
            } else {
                user.resolve(&api).await?.to_string()
            };
            let listed = api
                .list_subscriptions(ListSubscriptionsRequest { parent })
                .await?;
            output.list(&listed.subscriptions, table)?;
        }
        Command::Delete { name, yes } => {
            let name = name.resolve(&api).await?;
            confirm_delete(yes.yes, &name)?;
            api.delete_subscription(&name).await?;
            output.deleted(&name)?;
        }
        Command::Test(name) => {
            let name = name.resolve(&api).await?;
            let error = api.test_subscription(&name).await?.error;
            if !error.is_empty() {
                return Err(Error::failure(format!(
                    "the test message for {name} was not delivered: {error}"
                )));
            }
            let text = format!("delivered a test message for {name}\n");
            output.text_or_value(&text, &json!({ "name": name, "delivered": true }))?;
        }
    }
    Ok(0)
}

impl UserArg {
    async fn resolve(self, api: &Api) -> Result<UserName, Error> {
        match self.user {
            Some(user) => Ok(user),
            None => UserName::new(last_segment(&me(api).await?.name)).map_err(Error::failure),
        }
    }
}

impl NameArgs {
    /// The resource name.
    async fn resolve(self, api: &Api) -> Result<String, Error> {
        let name = match self.name.split_once("/subscriptions/") {
            Some((user, id)) => user.parse().and_then(|user| subscription_name(&user, id)),
            None => subscription_name(&self.user.resolve(api).await?, &self.name),
        };
        name.map_err(Error::usage)
    }
}

/// A URL on the command line is visible to other users of the host, so it can come from stdin
/// instead.
fn read_url(given: String) -> Result<String, Error> {
    if given != "-" {
        return Ok(given);
    }
    let line = std::io::stdin().lines().next().transpose();
    let line =
        line.map_err(|error| Error::failure(format!("cannot read the URL from stdin: {error}")))?;
    Ok(trainyard_shared::text::token::trim(&line.unwrap_or_default()).to_owned())
}

/// Only the signing key goes to stdout, so that scripts can take it.
fn print_new(output: Output, new: CreateSubscriptionResponse) -> Result<(), Error> {
    let subscription = new.subscription.unwrap_or_default();
    match output.format() {
        Format::Json | Format::Yaml => output.value(&json!({
            "subscription": to_json(&subscription),
            "signingKey": new.signing_key,
        })),
        _ if new.signing_key.is_empty() => output.done("created", &subscription),
        _ => {
            note(&format!(
                "created {}; its signing key is shown only once:",
                subscription.name
            ));
            write(&format!("{}\n", new.signing_key))
        }
    }
}

fn table(subscriptions: &[Subscription]) -> String {
    let mut table = Table::new(&[
        "NAME",
        "USER",
        "DESTINATION",
        "EVENTS",
        "JOBS",
        ">DELIVERED",
        ">PENDING",
        ">DROPPED",
        "ERROR",
    ]);
    for it in subscriptions {
        let events: Vec<&str> = it.events().map(event_name).collect();
        let jobs = match it.workspace.as_str() {
            "" if events.is_empty() || events == ["node"] => "on request".to_owned(),
            "" => "own".to_owned(),
            "workspaces/-" => "all".to_owned(),
            workspace => format!("in {}", last_segment(workspace)),
        };
        table.row([
            last_segment(&it.name).to_owned(),
            subscriber(&it.name).to_owned(),
            match it.channel() {
                Channel::Slack => format!("{} (Slack)", it.destination),
                _ => it.destination.clone(),
            },
            events.join(","),
            jobs,
            it.delivered_count.to_string(),
            it.pending_count.to_string(),
            it.dropped_count.to_string(),
            it.last_error.clone(),
        ]);
    }
    table.render()
}
