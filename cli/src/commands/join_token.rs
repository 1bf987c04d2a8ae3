//! `trainyard node token` and `trainyard member token`: the join tokens for new nodes and
//! schedulers.

use clap::{Args, Subcommand};
use prost_types::Duration;
use serde_json::json;
use trainyard_proto::v1::{
    CreateJoinTokenRequest, CreateJoinTokenResponse, JoinToken, JoinTokenKind,
    ListJoinTokensRequest,
};
use trainyard_shared::text::duration;
use trainyard_shared::text::json::to_json;

use crate::args::Format;
use crate::context::Context;
use crate::error::Error;
use crate::output::console::note;
use crate::output::table::Table;
use crate::output::text::{last_segment, time};
use crate::output::{Output, write};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a join token and print the command to run on the joining host
    Create(CreateArgs),
    /// List join tokens, when they expire, and which hosts have joined with them
    List,
    /// Revoke a join token; hosts that have already joined are not affected
    Delete {
        /// ID of the join token, as shown by `node token list`
        #[arg(short, long, alias = "token", value_name = "TOKEN")]
        name: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Number of hosts that can join with the token
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    uses: u32,
    /// Time until the token expires, such as 30m or 7d
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = duration::parse)]
    expires: Duration,
}

/// Runs a subcommand for tokens of this kind.
pub(crate) async fn run(
    context: &Context,
    kind: JoinTokenKind,
    command: Command,
) -> Result<u8, Error> {
    let api = context.api()?;
    match command {
        Command::Create(args) => {
            let request = CreateJoinTokenRequest {
                join_token: Some(JoinToken {
                    kind: kind.into(),
                    uses: args.uses,
                    ..JoinToken::default()
                }),
                lifetime: Some(args.expires),
            };
            print_new(context.output(), &api.create_join_token(request).await?)?;
        }
        Command::List => {
            let answer = api.list_join_tokens(ListJoinTokensRequest {}).await?;
            let mut tokens = answer.join_tokens;
            tokens.retain(|token| token.kind() == kind);
            context.output().list(&tokens, table)?;
        }
        Command::Delete { name } => {
            let name = format!("joinTokens/{}", last_segment(&name));
            api.delete_join_token(&name).await?;
            context.output().deleted(&name)?;
        }
    }
    Ok(0)
}

/// Only the join command goes to stdout, so that scripts can capture it.
fn print_new(output: Output, new: &CreateJoinTokenResponse) -> Result<(), Error> {
    let token = new.join_token.clone().unwrap_or_default();
    match output.format() {
        Format::Table | Format::Name => {
            let hosts = match token.uses {
                1 => "one host".to_owned(),
                uses => format!("up to {uses} hosts"),
            };
            let end = time(token.expire_time.as_ref());
            note(&format!(
                "run this as root on {hosts}; the token expires at {end}:"
            ));
            write(&format!("{}\n", line(&token, new)))
        }
        Format::Json | Format::Yaml => output.value(&json!({
            "joinToken": to_json(&token),
            "value": new.value,
            "schedulers": new.schedulers,
        })),
    }
}

fn line(token: &JoinToken, new: &CreateJoinTokenResponse) -> String {
    let program = match token.kind() {
        JoinTokenKind::Member => "trainyard-scheduler",
        JoinTokenKind::Node | JoinTokenKind::Unspecified => "trainyard-agent",
    };
    let schedulers = new.schedulers.iter().map(|s| format!(" --scheduler {s}"));
    let schedulers: String = schedulers.collect();
    format!("{program} join{schedulers} --token {}", new.value)
}

fn table(tokens: &[JoinToken]) -> String {
    let mut table = Table::new(&["TOKEN", ">USES", "EXPIRES", "USER", "JOINED"]);
    for token in tokens {
        table.row([
            last_segment(&token.name).to_owned(),
            format!("{}/{}", token.joined.len(), token.uses),
            time(token.expire_time.as_ref()),
            token.user.clone(),
            token.joined.join(", "),
        ]);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use prost_types::Timestamp;

    use super::*;

    #[test]
    fn a_new_token_is_printed_as_a_command() {
        let new = CreateJoinTokenResponse {
            value: "tyj_x".into(),
            schedulers: vec!["s1:7400".into(), "s2:7400".into()],
            ..CreateJoinTokenResponse::default()
        };
        let mut token = JoinToken::default();
        assert_eq!(
            line(&token, &new),
            "trainyard-agent join --scheduler s1:7400 --scheduler s2:7400 --token tyj_x"
        );
        token.set_kind(JoinTokenKind::Member);
        assert!(line(&token, &new).starts_with("trainyard-scheduler join"));
    }

    #[test]
    fn the_list_shows_the_hosts_that_a_token_admitted() {
        let token = JoinToken {
            name: "joinTokens/0a".into(),
            uses: 3,
            joined: vec!["node/a".into()],
            expire_time: Some(Timestamp::default()),
            user: "ann".into(),
            ..JoinToken::default()
        };
        assert_eq!(
            table(&[token]),
            "TOKEN  USES  EXPIRES               USER  JOINED\n\
             0a      1/3  1970-01-01T00:00:00Z  ann   node/a\n"
        );
    }
}
