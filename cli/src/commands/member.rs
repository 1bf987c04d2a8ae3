//! `trainyard member`: list, add, remove, replace, transfer-leadership, token.

use clap::{Args, Subcommand};
use tonic::Code;
use trainyard_proto::v1::{
    AddMemberRequest, JoinTokenKind, ListMembersRequest, Member, MemberRole, RemoveMemberRequest,
    ReplaceMemberRequest, TransferLeadershipRequest,
};
use trainyard_shared::names::MemberName;

use crate::args::YesArg;
use crate::commands::join_token;
use crate::context::Context;
use crate::error::Error;
use crate::output::console::{confirm, note};
use crate::output::table::Table;
use crate::output::text::{bytes, last_segment, short};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the schedulers with their role (leader or follower), health, replication lag and
    /// version
    List,
    /// Add a scheduler; it becomes a voter once it is running and has caught up
    Add {
        /// ID of the new scheduler, and the address at which all hosts can reach it
        #[arg(value_name = "ID=HOST:PORT", value_parser = parse_member)]
        member: (u64, String),
    },
    /// Remove a scheduler; its daemon then stops automatically
    Remove(RemoveArgs),
    /// Replace a scheduler with a new one; the old one is removed when the new one becomes a voter
    Replace {
        /// ID of the scheduler to replace
        #[arg(value_name = "OLD", value_parser = parse_id)]
        old: MemberName,
        /// ID of the new scheduler, and the address at which all hosts can reach it
        #[arg(value_name = "NEW=HOST:PORT", value_parser = parse_member)]
        new: (u64, String),
    },
    /// Make another scheduler the leader
    TransferLeadership {
        /// ID of the new leader [default: the most up-to-date scheduler]
        #[arg(value_name = "ID", value_parser = parse_id)]
        to: Option<MemberName>,
    },
    /// Manage join tokens, with which new schedulers join
    #[command(subcommand)]
    Token(join_token::Command),
}

#[derive(Debug, Args)]
pub(crate) struct RemoveArgs {
    /// ID of the scheduler
    #[arg(value_name = "ID", value_parser = parse_id)]
    member: MemberName,
    #[command(flatten)]
    yes: YesArg,
}

fn parse_id(text: &str) -> Result<MemberName, String> {
    let id = text.strip_prefix("members/").unwrap_or(text);
    format!("members/{id}")
        .parse()
        .map_err(|_| format!("{text:?} is not a scheduler ID, such as 3"))
}

fn parse_member(text: &str) -> Result<(u64, String), String> {
    let wrong = || format!("{text:?} must be ID=HOST:PORT, such as 4=10.0.0.4:7400");
    let (id, address) = text.split_once('=').ok_or_else(wrong)?;
    let id = id.parse().map_err(|_| wrong())?;
    if address.is_empty() {
        Err(wrong())
    } else {
        Ok((id, address.to_owned()))
    }
}

pub(crate) async fn run(context: &Context, command: Command) -> Result<u8, Error> {
    match command {
        Command::List => {
            let answer = context.api()?.list_members(ListMembersRequest {}).await?;
            context.output().list(&answer.members, table)?;
            for member in &answer.members {
                for warning in &member.warnings {
                    note(&format!("warning: {}: {warning}", member.name));
                }
            }
        }
        Command::Token(command) => {
            return join_token::run(context, JoinTokenKind::Member, command).await;
        }
        Command::Add {
            member: (member_id, address),
        } => {
            let request = AddMemberRequest { member_id, address };
            let member = context.api()?.add_member(request).await?;
            context.output().done("added", &member)?;
            explain_start(&member);
        }
        Command::Replace {
            old,
            new: (member_id, address),
        } => {
            let request = ReplaceMemberRequest {
                name: old.to_string(),
                member_id,
                address,
            };
            let member = context.api()?.replace_member(request).await?;
            context.output().done("added", &member)?;
            explain_start(&member);
            note(&format!(
                "{old} will be removed when the new scheduler becomes a voter"
            ));
        }
        Command::Remove(args) => {
            let name = args.member.to_string();
            let api = context.api()?;
            let members = match api.list_members(ListMembersRequest {}).await {
                // The refusal of the removal names the role that is needed.
                Err(status) if status.code() == Code::PermissionDenied => Vec::new(),
                listed => listed?.members,
            };
            let meant = members.iter().find(|member| member.name == name);
            let request = RemoveMemberRequest {
                name: name.clone(),
                incarnation: meant.map_or(0, |member| member.incarnation),
            };
            let question = format!("Remove {name}?");
            let refusal = format!("{name} was not removed");
            confirm(args.yes.yes, &question, &refusal)?;
            api.remove_member(request).await?;
            context.output().deleted(&name)?;
        }
        Command::TransferLeadership { to } => {
            let name = to.map_or_else(String::new, |to| to.to_string());
            let request = TransferLeadershipRequest { name };
            let answer = context.api()?.transfer_leadership(request).await?;
            note(&match answer.leader.as_str() {
                "" => "the leader stepped down; `trainyard member list` shows the new leader"
                    .to_owned(),
                leader => format!("{leader} is now the leader"),
            });
        }
    }
    Ok(0)
}

/// Tells the user how to start the added scheduler.
fn explain_start(member: &Member) {
    note(&format!(
        "the scheduler becomes a voter once its daemon is running at {} and has caught up. Create its certificate and configuration \
         with: trainyard-scheduler issue --authority DIR --member {} --address {} --scheduler HOST:PORT --out DIR",
        member.address, member.id, member.address
    ));
}

fn table(members: &[Member]) -> String {
    let mut table = Table::new(&[
        "MEMBER", "ADDRESS", "ROLE", "HEALTHY", ">LAG", "VERSION", ">DISK",
    ]);
    for member in members {
        let role = match member.role() {
            MemberRole::Unspecified => "unknown".to_owned(),
            role => short(role.as_str_name(), "MEMBER_ROLE_"),
        };
        table.row([
            last_segment(&member.name).to_owned(),
            member.address.clone(),
            role,
            if member.healthy { "yes" } else { "no" }.to_owned(),
            member.lag_entries.to_string(),
            member.version.clone(),
            match member.disk_bytes {
                0 => String::new(),
                size => bytes(size),
            },
        ]);
    }
    table.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leader_is_seen_at_once() {
        let member = Member {
            name: "members/1".into(),
            id: 1,
            address: "127.0.0.1:7401".into(),
            role: MemberRole::Leader.into(),
            healthy: true,
            version: "0.1.0".into(),
            disk_bytes: 4 << 20,
            ..Member::default()
        };
        assert_eq!(
            table(&[member]),
            "MEMBER  ADDRESS         ROLE    HEALTHY  LAG  VERSION    DISK\n\
             1       127.0.0.1:7401  leader  yes        0  0.1.0    4.2 MB\n"
        );
    }

    #[test]
    fn members_are_named_by_id_and_address() {
        assert_eq!(parse_member("4=s4:7400"), Ok((4, "s4:7400".into())));
        for wrong in ["4", "=s4:7400", "4=", "x=s4:7400"] {
            assert!(parse_member(wrong).is_err(), "{wrong}");
        }
        assert_eq!(parse_id("3").unwrap().to_string(), "members/3");
        assert!(parse_id("0").is_err() && parse_id("a").is_err());
    }
}
