//! `trainyard group`: update, list, show, delete. Directory services define groups and their
//! members; Trainyard stores only their roles.

use clap::{Args, Subcommand};
use trainyard_proto::v1::{Group, ListGroupsRequest, RoleGrant};
use trainyard_shared::names::GroupName;

use crate::api::Api;
use crate::args::YesArg;
use crate::commands::user::{ROLES, parse_grant, shown};
use crate::context::Context;
use crate::error::Error;
use crate::output::changes::between;
use crate::output::console::confirm;
use crate::output::table::{Details, Table};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Grant roles to the members of a group, or revoke them
    #[command(alias = "create")]
    Update(UpdateArgs),
    /// List the groups that have a role
    List,
    /// Show the roles of a group, and the members who have signed in
    Show(NameArg),
    /// Revoke all roles of a group
    Delete(DeleteArgs),
}

#[derive(Debug, Args)]
pub(crate) struct NameArg {
    /// unix:NAME for a Unix group, or oidc:NAME for a group of the OpenID provider
    #[arg(short, long, alias = "group", value_name = "GROUP", value_parser = parse_group)]
    name: GroupName,
}

#[derive(Debug, Args)]
#[command(after_help = ROLES)]
pub(crate) struct UpdateArgs {
    #[command(flatten)]
    name: NameArg,
    /// Role to grant; can be repeated
    #[arg(long = "grant", value_name = "ROLE[:WORKSPACE]", value_parser = parse_grant)]
    grants: Vec<RoleGrant>,
    /// Role to revoke; can be repeated
    #[arg(long = "revoke", value_name = "ROLE[:WORKSPACE]", value_parser = parse_grant)]
    revoked: Vec<RoleGrant>,
}

#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    name: NameArg,
    #[command(flatten)]
    yes: YesArg,
}

fn id_of(name: &str) -> &str {
    name.strip_prefix("groups/").unwrap_or(name)
}

fn parse_group(text: &str) -> Result<GroupName, String> {
    GroupName::new(id_of(text)).map_err(|error| error.to_string())
}

pub(crate) async fn run(context: &Context, command: Command) -> Result<u8, Error> {
    let api = context.api()?;
    let output = context.output();
    match command {
        Command::Update(args) => {
            let before = find(&api, &args.name.name).await.unwrap_or_default();
            let changed = change(&api, &args.name.name, args.grants, args.revoked).await?;
            let changed = changed
                .ok_or_else(|| Error::usage("nothing to change: pass --grant or --revoke"))?;
            output.updated(&changed, &between(&before, &changed, |key| key == "grants"))?;
        }
        Command::List => {
            let groups = api.list(ListGroupsRequest::default()).await?;
            output.list(&groups, table)?;
        }
        Command::Show(args) => output.one(&find(&api, &args.name).await?, details)?,
        Command::Delete(args) => {
            let name = args.name.name;
            let group = find(&api, &name).await?;
            let question = format!("Revoke all roles of {name}?");
            confirm(args.yes.yes, &question, "nothing was changed")?;
            change(&api, &name, Vec::new(), group.grants).await?;
            output.deleted(name.as_str())?;
        }
    }
    Ok(0)
}

async fn find(api: &Api, name: &GroupName) -> Result<Group, Error> {
    let groups = api.list(ListGroupsRequest::default()).await?;
    let found = groups.into_iter().find(|it| it.name == name.as_str());
    found.ok_or_else(|| {
        Error::failure(format!(
            "{name} has no role; `trainyard group list` lists the groups that have one"
        ))
    })
}

/// Grants before it revokes, so that no member is without a role in between.
async fn change(
    api: &Api,
    name: &GroupName,
    granted: Vec<RoleGrant>,
    revoked: Vec<RoleGrant>,
) -> Result<Option<Group>, Error> {
    let mut changed = None;
    for grant in granted {
        changed = Some(api.grant_to_group(name.as_str(), grant).await?);
    }
    for grant in revoked {
        changed = Some(api.revoke_from_group(name.as_str(), grant).await?);
    }
    Ok(changed)
}

fn roles(group: &Group) -> String {
    group.grants.iter().map(shown).collect::<Vec<_>>().join(",")
}

fn table(groups: &[Group]) -> String {
    let mut table = Table::new(&["NAME", "ROLES", "USERS"]);
    for group in groups {
        let name = id_of(&group.name).to_owned();
        table.row([name, roles(group), group.members.len().to_string()]);
    }
    table.render()
}

fn details(group: &Group) -> String {
    let mut details = Details::default();
    details
        .add("Name", &group.name)
        .add("Roles", roles(group))
        .add("Users", group.members.join(", "));
    details.render()
}
