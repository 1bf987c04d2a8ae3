//! `trainyard token`: create, list, delete. An API token authenticates a user who has no
//! certificate.

use clap::{Args, Subcommand};
use prost_types::{Duration, Timestamp};
use serde_json::json;
use trainyard_proto::v1::{CreateTokenRequest, CreateTokenResponse, Token};
use trainyard_runtime::client::new_request_id;
use trainyard_shared::names::{TokenName, UserName, WorkspaceName};
use trainyard_shared::text::duration;
use trainyard_shared::text::json::to_json;

use crate::api::Api;
use crate::args::{Format, YesArg};
use crate::commands::user::{me, parse_user};
use crate::context::Context;
use crate::error::Error;
use crate::output::console::{confirm_delete, note};
use crate::output::table::Table;
use crate::output::text::{age, last_segment, now, time};
use crate::output::{Output, write};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create an API token and print its value, which is shown only once
    Create(CreateArgs),
    /// List your API tokens: their limits, who created them, and when they were last used and
    /// expire
    List {
        #[command(flatten)]
        user: UserArg,
        /// List the tokens of all users
        #[arg(short, long, conflicts_with = "user")]
        all: bool,
    },
    /// Revoke an API token
    Delete(DeleteArgs),
}

#[derive(Debug, Args)]
pub(crate) struct UserArg {
    /// Owner of the token [default: you]
    #[arg(short, long, value_name = "USER", value_parser = parse_user)]
    user: Option<UserName>,
}

#[derive(Debug, Args)]
#[command(
    after_help = "To use the token, set TRAINYARD_TOKEN, or set token_file in the client configuration. The client also needs the schedulers' \
        ca.pem. Programs send the token with each request as `authorization: Bearer ty_...`."
)]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    user: UserArg,
    /// Purpose of the token, such as the host that will use it
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Time until the token expires, such as 12h or 30d [default: 90d, or the site's limit]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    expires_after: Option<Duration>,
    /// Limit the token to this workspace [default: all that its user may do]
    #[arg(long, value_name = "WORKSPACE", value_parser = parse_workspace)]
    only_workspace: Option<WorkspaceName>,
    /// Limit the token to reading
    #[arg(long)]
    read_only: bool,
}

#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    /// ID of the API token, as shown by `token list`
    #[arg(short, long, alias = "token", value_name = "TOKEN")]
    name: String,
    #[command(flatten)]
    user: UserArg,
    #[command(flatten)]
    yes: YesArg,
}

pub(crate) async fn run(context: &Context, command: Command) -> Result<u8, Error> {
    let api = context.api()?;
    match command {
        Command::Create(args) => {
            let request = CreateTokenRequest {
                dashboard_session: false,
                parent: whose(&api, args.user).await?,
                token: Some(Token {
                    description: args.description.unwrap_or_default(),
                    workspace: args
                        .only_workspace
                        .map(|name| name.to_string())
                        .unwrap_or_default(),
                    read_only: args.read_only,
                    ..Token::default()
                }),
                request_id: new_request_id(),
                lifetime: args.expires_after,
            };
            print_new(context.output(), &api.create_token(request).await?)?;
        }
        Command::List { user, all } => {
            let parent = if all {
                "users/-".to_owned()
            } else {
                whose(&api, user).await?
            };
            let tokens = api.all_tokens(&parent).await?;
            context
                .output()
                .list(&tokens, |tokens| table(tokens, &now()))?;
        }
        Command::Delete(args) => {
            let name = if args.name.contains('/') {
                args.name.parse()
            } else {
                format!("{}/tokens/{}", whose(&api, args.user).await?, args.name).parse()
            };
            let name: TokenName = name.map_err(Error::usage)?;
            let name = name.to_string();
            confirm_delete(args.yes.yes, &name)?;
            api.delete_token(&name).await?;
            context.output().deleted(&name)?;
        }
    }
    Ok(0)
}

fn parse_workspace(text: &str) -> Result<WorkspaceName, String> {
    let id = text.strip_prefix("workspaces/").unwrap_or(text);
    WorkspaceName::new(id).map_err(|error| error.to_string())
}

/// The resource name of the given user, or else of the caller.
async fn whose(api: &Api, user: UserArg) -> Result<String, Error> {
    Ok(match user.user {
        Some(user) => user.to_string(),
        None => me(api).await?.name,
    })
}

/// Only the token's value goes to stdout, so that scripts can capture it.
fn print_new(output: Output, new: &CreateTokenResponse) -> Result<(), Error> {
    let token = new.token.clone().unwrap_or_default();
    match output.format() {
        Format::Table | Format::Name => {
            note(&format!(
                "{} expires at {}; its value is shown only once:",
                token.name,
                time(token.expire_time.as_ref())
            ));
            write(&format!("{}\n", new.value))
        }
        Format::Json | Format::Yaml => output.value(&json!({
            "token": to_json(&token),
            "value": new.value,
        })),
    }
}

fn table(tokens: &[Token], now: &Timestamp) -> String {
    let mut table = Table::new(&[
        "TOKEN",
        "USER",
        "DESCRIPTION",
        "EXPIRES",
        "AGE",
        "LAST USED",
        "LIMIT",
        "CREATED BY",
    ]);
    for token in tokens {
        table.row([
            last_segment(&token.name).to_owned(),
            token.name.split('/').nth(1).unwrap_or_default().to_owned(),
            token.description.clone(),
            time(token.expire_time.as_ref()),
            age(token.creation_time.as_ref(), now),
            time(token.last_use_time.as_ref()),
            limit(token),
            creator(token),
        ]);
    }
    table.render()
}

fn limit(token: &Token) -> String {
    match (token.read_only, last_segment(&token.workspace)) {
        (true, "") => "read-only".to_owned(),
        (true, workspace) => format!("read-only:{workspace}"),
        (false, "") => "none".to_owned(),
        (false, workspace) => format!("workspace:{workspace}"),
    }
}

/// Who created the token with which credential, and the other administrators on whom it depends.
fn creator(token: &Token) -> String {
    let Some(origin) = &token.origin else {
        return "unknown".to_owned();
    };
    let mut text = origin.user.clone();
    if !origin.credential.is_empty() {
        text.push_str(&format!(" with {}", origin.credential));
    }
    for issuer in origin.issuers.iter().filter(|name| **name != origin.user) {
        text.push_str(&format!(", issued by {issuer}"));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_list_shows_owner_and_expiry() {
        let at = |seconds| Some(Timestamp { seconds, nanos: 0 });
        let token = Token {
            name: "users/ann/tokens/k3".into(),
            description: "laptop".into(),
            creation_time: at(0),
            expire_time: at(60),
            last_use_time: at(30),
            workspace: "workspaces/w".into(),
            read_only: true,
            origin: Some(trainyard_proto::v1::Origin {
                user: "ann".into(),
                credential: "token/k2".into(),
                issuers: vec!["bob".into()],
            }),
            ..Token::default()
        };
        assert_eq!(
            table(&[token], &Timestamp::default()),
            "TOKEN  USER  DESCRIPTION  EXPIRES               AGE  LAST USED             LIMIT        CREATED BY\n\
             k3     ann   laptop       1970-01-01T00:01:00Z  0s   1970-01-01T00:00:30Z  read-only:w  ann with token/k2, issued by bob\n"
        );
    }
}
