//! `trainyard user`: create, invite, link, list, show, update, enforce, suspend, resume, delete. A
//! user is a person or a program that sends requests to the schedulers.

use std::collections::BTreeSet;

use clap::{Args, Subcommand};
use prost_types::{FieldMask, Timestamp};
use tonic::metadata::MetadataMap;
use trainyard_proto::v1::{
    CreateUserRequest, DeleteUserRequest, EnforceRolesRequest, ListUsersRequest, Membership,
    ResumeUserRequest, Role, RoleGrant, SuspendUserRequest, Token, UpdateUserRequest, User,
    WhoAmIRequest,
};
use trainyard_runtime::client::{CANCELLED_JOBS, RUNNING_JOB, RUNNING_JOBS, new_request_id};
use trainyard_shared::names::{GroupName, UserName, WorkspaceName};

use crate::api::Api;
use crate::args::YesArg;
use crate::commands::login::invite;
use crate::context::Context;
use crate::error::Error;
use crate::output::changes::between;
use crate::output::console::{confirm, confirm_delete, note};
use crate::output::table::{Details, Table};
use crate::output::text::{age, id_list, last_segment, now, short, time};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Create a user and grant roles
    Create(CreateArgs),
    /// Print a `trainyard login` line that signs a user in once; also creates the user and grants
    /// roles
    #[command(after_help = ROLES)]
    Invite(invite::InviteArgs),
    /// Link a user to an account at the identity provider, for single sign-on
    Link(invite::LinkArgs),
    /// List users
    List,
    /// Show a user; without a name, show who you are authenticated as (whoami)
    Show {
        /// Name of the user [default: you]
        #[arg(short, long, alias = "user", value_name = "USER", value_parser = parse_user)]
        name: Option<UserName>,
    },
    /// Grant or revoke roles, or change the description
    Update(UpdateArgs),
    /// Enforce roles: from then on, users without a role have no access
    Enforce(EnforceArgs),
    /// Suspend a user: refuse all their credentials, stop their running jobs and hold their jobs,
    /// until `user resume`
    #[command(
        after_help = "Running jobs return to the queue and start again after `user resume`. Jobs that do not allow a requeue are cancelled."
    )]
    Suspend(ConfirmedArgs),
    /// End the suspension of a user: their credentials work again, and their jobs are released
    Resume(NameArg),
    /// Delete a user: revoke their tokens and certificates, and cancel their queued jobs
    Delete(ConfirmedArgs),
}

#[derive(Debug, Args)]
pub(crate) struct NameArg {
    /// Name of the user: the name in a client certificate, or any other name
    #[arg(short, long, alias = "user", value_name = "USER", value_parser = parse_user)]
    name: UserName,
}

/// What each role may do.
pub(crate) const ROLES: &str = "Roles in a workspace, written as owner:WORKSPACE:\n  reader         can read resources, including job logs\n  contributor    can \
    create experiments and jobs, and cancel their own jobs\n  owner          can cancel and delete any user's jobs, scale clusters, \
    and grant roles in the workspace\nRoles for the whole site:\n  reader         can read everything\n  operator       can manage \
    nodes, clusters, workspaces and all jobs\n  administrator  can do everything, including managing users, backups and schedulers";

#[derive(Debug, Args)]
#[command(after_help = ROLES)]
pub(crate) struct CreateArgs {
    #[command(flatten)]
    name: NameArg,
    /// Full name, address, or the purpose of a program's account
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Role to grant; can be repeated
    #[arg(long = "grant", alias = "role", value_name = "ROLE[:WORKSPACE]", value_parser = parse_grant)]
    grants: Vec<RoleGrant>,
}

#[derive(Debug, Args)]
#[command(after_help = ROLES)]
pub(crate) struct UpdateArgs {
    #[command(flatten)]
    name: NameArg,
    /// Full name, address, or the purpose of a program's account
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Role to grant; can be repeated
    #[arg(long = "grant", value_name = "ROLE[:WORKSPACE]", value_parser = parse_grant)]
    grants: Vec<RoleGrant>,
    /// Role to revoke; can be repeated
    #[arg(long = "revoke", value_name = "ROLE[:WORKSPACE]", value_parser = parse_grant)]
    revoked: Vec<RoleGrant>,
    /// Let the Unix account with the same name and this uid sign in as the user on trusted hosts; 0
    /// removes the uid
    #[arg(long, value_name = "UID")]
    unix_uid: Option<u32>,
}

#[derive(Debug, Args)]
pub(crate) struct EnforceArgs {
    /// Stop enforcing roles: users who never had a role become administrators again
    #[arg(long)]
    off: bool,
    #[command(flatten)]
    yes: YesArg,
}

#[derive(Debug, Args)]
pub(crate) struct ConfirmedArgs {
    #[command(flatten)]
    name: NameArg,
    #[command(flatten)]
    yes: YesArg,
}

/// Reads `alice` or `users/alice`.
pub(crate) fn parse_user(text: &str) -> Result<UserName, String> {
    let id = text.strip_prefix("users/").unwrap_or(text);
    UserName::new(id).map_err(|error| error.to_string())
}

/// Reads `reader` or `owner:demo`.
pub(crate) fn parse_grant(text: &str) -> Result<RoleGrant, String> {
    let (role, workspace) = text.split_once(':').unwrap_or((text, ""));
    let role = Role::from_str_name(&format!("ROLE_{}", role.to_ascii_uppercase()))
        .filter(|role| *role != Role::Unspecified)
        .ok_or_else(|| {
            format!(
                "{role:?} is not a role; use administrator, operator, owner, contributor or reader"
            )
        })?;
    let workspace = match workspace.strip_prefix("workspaces/").unwrap_or(workspace) {
        "" if text.contains(':') => {
            return Err(
                "the workspace after the colon is empty; name one, or omit the colon for the whole site"
                    .to_owned(),
            );
        }
        "" => String::new(),
        id => WorkspaceName::new(id)
            .map_err(|error| error.to_string())?
            .to_string(),
    };
    Ok(RoleGrant {
        role: role.into(),
        workspace,
    })
}

/// The inverse of [`parse_grant`].
pub(crate) fn shown(grant: &RoleGrant) -> String {
    let role = short(grant.role().as_str_name(), "ROLE_");
    match grant.workspace.as_str() {
        "" => role,
        workspace => format!("{role}:{}", last_segment(workspace)),
    }
}

/// The user that this client is authenticated as.
pub(crate) async fn me(api: &Api) -> Result<User, Error> {
    let answer = api.who_am_i(WhoAmIRequest {}).await?;
    Ok(answer.user.unwrap_or_default())
}

pub(crate) async fn run(context: &Context, command: Command) -> Result<u8, Error> {
    let api = context.api()?;
    let output = context.output();
    match command {
        Command::Create(args) => {
            let request = CreateUserRequest {
                user_id: args.name.name.id().to_owned(),
                user: Some(User {
                    description: args.description.unwrap_or_default(),
                    grants: args.grants,
                    ..User::default()
                }),
                request_id: new_request_id(),
            };
            output.done("created", &api.create_user(request).await?)?;
        }
        Command::Invite(args) => invite::invite(&api, output, args).await?,
        Command::Link(args) => invite::link(&api, output, args).await?,
        Command::List => {
            let users = api.list(ListUsersRequest::default()).await?;
            output.list(&users, |users| table(users, &now()))?;
        }
        Command::Show { name } => {
            let user = match name {
                Some(name) => api.get_user(name.as_str()).await?,
                None => me(&api).await?,
            };
            output.one(&user, details)?;
        }
        Command::Update(args) => {
            if (args.revoked.iter()).any(|grant| grant.role() == Role::Administrator) {
                name_dependents(&api, &args.name.name).await;
            }
            // An owner can grant roles to users whom they cannot read.
            let before = api.get_user(args.name.name.as_str()).await.ok();
            let after = update(&api, args).await?;
            let is_setting = |key: &str| ["description", "unixUid", "grants"].contains(&key);
            match before {
                Some(before) => output.updated(&after, &between(&before, &after, is_setting))?,
                None => output.done("updated", &after)?,
            }
        }
        Command::Enforce(args) => {
            let question = if args.off {
                "Make every user who never had a role an administrator?"
            } else {
                "Deny all access to users without a role?"
            };
            confirm(args.yes.yes, question, "nothing was changed")?;
            let request = EnforceRolesRequest { off: args.off };
            let answer = api.enforce_roles(request).await?;
            note(&if args.off {
                "roles are no longer enforced".to_owned()
            } else {
                format!(
                    "roles are now enforced; administrators: {}",
                    id_list(&answer.administrators, ", ")
                )
            });
            let result =
                serde_json::json!({"enforced": !args.off, "administrators": answer.administrators});
            output.only_value(&result)?;
        }
        Command::Suspend(args) => {
            let name = args.name.name.to_string();
            name_dependents(&api, &args.name.name).await;
            let question = format!("Suspend {name} and stop their running jobs?");
            confirm(args.yes.yes, &question, "nothing was changed")?;
            let user = api.suspend_user(SuspendUserRequest { name }).await?;
            output.done("suspended", &user)?;
        }
        Command::Resume(args) => {
            let name = args.name.to_string();
            let user = api.resume_user(ResumeUserRequest { name }).await?;
            output.done("resumed", &user)?;
        }
        Command::Delete(args) => {
            let name = args.name.name.to_string();
            name_dependents(&api, &args.name.name).await;
            confirm_delete(args.yes.yes, &name)?;
            let request = DeleteUserRequest {
                name: name.clone(),
                ..DeleteUserRequest::default()
            };
            let answer = api.delete_user(request).await?.unwrap_or_default();
            output.deleted(&name)?;
            for line in jobs_of_deleted(&answer) {
                note(&line);
            }
        }
    }
    Ok(0)
}

/// What became of the jobs of a deleted user.
fn jobs_of_deleted(answer: &MetadataMap) -> Vec<String> {
    let count = |key| {
        let count = answer
            .get(key)
            .and_then(|count| count.to_str().ok()?.parse().ok());
        count.unwrap_or(0_usize)
    };
    let (cancelled, running) = (count(CANCELLED_JOBS), count(RUNNING_JOBS));
    let mut lines = Vec::new();
    if cancelled > 0 {
        lines.push(format!("queued jobs cancelled: {cancelled}"));
    }
    if running > 0 {
        lines.push(format!(
            "jobs still running: {running}; cancel them with `trainyard job cancel`"
        ));
        let names = answer.get_all(RUNNING_JOB);
        let names: Vec<&str> = names.iter().filter_map(|name| name.to_str().ok()).collect();
        lines.extend(names.iter().map(|name| format!("  {name}")));
        if running > names.len() {
            lines.push(format!("  and {} more", running - names.len()));
        }
    }
    lines
}

/// Names the users whose API tokens work only while this user is an administrator.
async fn name_dependents(api: &Api, user: &UserName) {
    let tokens: Vec<Token> = api.all_tokens("users/-").await.unwrap_or_default();
    let depends = |token: &&Token| {
        let mut issuers = token.origin.iter().flat_map(|origin| &origin.issuers);
        issuers.any(|issuer| issuer == user.id())
    };
    let holders = tokens.iter().filter(depends);
    let holders: BTreeSet<&str> = holders
        .filter_map(|token| token.name.split('/').nth(1))
        .collect();
    if !holders.is_empty() {
        note(&format!(
            "warning: this change stops the API tokens that {} issued to {}; see `trainyard token list --all`",
            user.id(),
            Vec::from_iter(holders).join(", ")
        ));
    }
}

/// Grants roles before revoking others, so that the user is never without a role.
async fn update(api: &Api, args: UpdateArgs) -> Result<User, Error> {
    let name = args.name.name.to_string();
    let mut updated = None;
    let paths = [
        args.description.as_ref().map(|_| "description".to_owned()),
        args.unix_uid.map(|_| "unix_uid".to_owned()),
    ];
    let paths: Vec<String> = paths.into_iter().flatten().collect();
    if !paths.is_empty() {
        let request = UpdateUserRequest {
            user: Some(User {
                name: name.clone(),
                description: args.description.unwrap_or_default(),
                unix_uid: args.unix_uid.unwrap_or_default(),
                ..User::default()
            }),
            update_mask: Some(FieldMask { paths }),
        };
        updated = Some(api.update_user(request).await?);
    }
    for grant in args.grants {
        updated = Some(api.grant_to_user(&name, grant).await?);
    }
    for grant in args.revoked {
        updated = Some(api.revoke_from_user(&name, grant).await?);
    }
    updated
        .ok_or_else(|| Error::usage("nothing to change: pass --grant, --revoke or --description"))
}

fn roles(user: &User) -> String {
    let mut roles: Vec<String> = user.grants.iter().map(shown).collect();
    for role in current(user).flat_map(|it| &it.grants).map(shown) {
        if !roles.contains(&role) {
            roles.push(role);
        }
    }
    roles.join(",")
}

/// The memberships that have not expired.
fn current(user: &User) -> impl Iterator<Item = &Membership> {
    let now_s = now().seconds;
    let all = user.memberships.iter();
    all.filter(move |it| it.expire_time.is_some_and(|end| end.seconds > now_s))
}

fn groups(user: &User) -> Vec<String> {
    let names = current(user).flat_map(|it| {
        let names = it.groups.iter();
        names.filter_map(|name| GroupName::of(it.kind(), name))
    });
    names.map(|name| name.id().to_owned()).collect()
}

fn table(users: &[User], now: &Timestamp) -> String {
    let mut table = Table::new(&["NAME", "ROLES", "DESCRIPTION", "AGE"]);
    for user in users {
        table.row([
            last_segment(&user.name).to_owned(),
            match user.suspend_time {
                Some(_) => format!("{} (suspended)", roles(user)),
                None => roles(user),
            },
            user.description.clone(),
            age(user.creation_time.as_ref(), now),
        ]);
    }
    table.render()
}

fn details(user: &User) -> String {
    let mut details = Details::default();
    details
        .add("Name", &user.name)
        .add("Roles", roles(user))
        .add("Description", &user.description)
        .add("Created", time(user.creation_time.as_ref()))
        .add("Suspended", time(user.suspend_time.as_ref()));
    if user.unix_uid > 0 {
        details.add("Unix uid", user.unix_uid.to_string());
    }
    details.add("Groups", groups(user).join(", "));
    if let Some(account) = &user.oidc_identity {
        let text = format!("{} at {}", account.subject, account.issuer);
        details.add("Single sign-on", text);
    }
    details.render()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_are_read_as_they_are_shown() {
        for text in ["administrator", "owner:demo", "reader:demo", "reader"] {
            assert_eq!(shown(&parse_grant(text).unwrap()), text);
        }
        for (wrong, words) in [
            ("boss", "not a role"),
            ("", "not a role"),
            ("owner:a b", "use 1 to 64"),
            ("reader:", "is empty"),
            ("reader:workspaces/", "is empty"),
        ] {
            let error = parse_grant(wrong).unwrap_err();
            assert!(error.contains(words), "{error}");
        }
    }
}
