//! `trainyard user invite` and `trainyard user link`: how an administrator lets users sign in.

use clap::Args;
use prost_types::Duration;
use serde_json::json;
use trainyard_proto::v1::{
    CreateInvitationRequest, DeleteInvitationsRequest, GetLoginOptionsRequest, LinkUserRequest,
    RoleGrant,
};
use trainyard_shared::names::UserName;
use trainyard_shared::text::duration;
use trainyard_shared::text::json::to_json;

use crate::api::Api;
use crate::args::Format;
use crate::commands::user::{parse_grant, parse_user};
use crate::error::Error;
use crate::output::console::note;
use crate::output::text::time;
use crate::output::{Output, write};

#[derive(Debug, Args)]
pub(crate) struct InviteArgs {
    /// Name of the user, who is created if necessary
    #[arg(short, long, alias = "user", value_name = "USER", value_parser = parse_user, required_unless_present = "sso")]
    name: Option<UserName>,
    /// Full name or address of a new user
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Role to grant, such as contributor:vision; can be repeated
    #[arg(long = "grant", alias = "role", value_name = "ROLE[:WORKSPACE]", value_parser = parse_grant)]
    grants: Vec<RoleGrant>,
    /// Time until the invitation expires, such as 1h or 30d [default: 7d]
    #[arg(long, alias = "expires", value_name = "DURATION", value_parser = duration::parse)]
    expires_after: Option<Duration>,
    /// Revoke the user's invitations instead of creating one
    #[arg(long, conflicts_with_all = ["description", "grants", "expires_after"])]
    revoke: bool,
    /// Print the line for single sign-on instead. It is the same for all users, and is not secret
    #[arg(long, conflicts_with_all = ["name", "description", "grants", "expires_after", "revoke"])]
    sso: bool,
}

#[derive(Debug, Args)]
pub(crate) struct LinkArgs {
    /// Name of the user
    #[arg(short, long, alias = "user", value_name = "USER", value_parser = parse_user)]
    name: UserName,
    /// The account's `sub` claim at the identity provider; a refused sign-in prints it
    #[arg(long, value_name = "SUBJECT", required_unless_present = "remove", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    subject: Option<String>,
    /// Remove the link, and end the user's single sign-on sessions
    #[arg(long, conflicts_with = "subject")]
    remove: bool,
}

/// Runs `trainyard user invite`.
pub(crate) async fn invite(api: &Api, output: Output, args: InviteArgs) -> Result<(), Error> {
    let Some(user) = args.name.filter(|_| !args.sso) else {
        return single_sign_on(api, output).await;
    };
    let (id, parent) = (user.id(), user.to_string());
    if args.revoke {
        let request = DeleteInvitationsRequest { parent };
        api.delete_invitations(request).await?;
        note(&format!("the invitations of {id} are revoked"));
        return Ok(());
    }
    let request = CreateInvitationRequest {
        parent,
        description: args.description.unwrap_or_default(),
        grants: args.grants,
        lifetime: args.expires_after,
    };
    let new = api.create_invitation(request).await?;
    let user = new.user.unwrap_or_default();
    if new.unrestricted {
        note(&format!(
            "warning: {id} has all permissions, as an administrator or because roles are not enforced"
        ));
    }
    if let Some(account) = &user.oidc_identity {
        note(&format!(
            "warning: the account {} of the identity provider also signs in as {id}",
            account.subject
        ));
    }
    let (line, end) = (
        line(&new.schedulers, &new.value),
        time(new.expire_time.as_ref()),
    );
    if matches!(output.format(), Format::Json | Format::Yaml) {
        return output.value(&json!({
            "user": to_json(&user),
            "command": line,
            "value": new.value,
            "schedulers": new.schedulers,
            "expireTime": end,
        }));
    }
    note(&format!(
        "send this line privately to {id}; it works once, until {end}:"
    ));
    write(&format!("{line}\n"))
}

async fn single_sign_on(api: &Api, output: Output) -> Result<(), Error> {
    let options = api.get_login_options(GetLoginOptionsRequest {}).await?;
    if options.issuer.is_empty() {
        return Err(Error::failure(
            "this site has no single sign-on; add [oidc] to scheduler.toml, or invite one user with -n USER",
        ));
    }
    let trust = format!("--fingerprint {}", options.fingerprint);
    let line = line(&options.schedulers, &trust);
    if matches!(output.format(), Format::Json | Format::Yaml) {
        return output.value(&json!({
            "command": line,
            "fingerprint": options.fingerprint,
            "schedulers": options.schedulers,
            "issuer": options.issuer,
        }));
    }
    note(&format!("users of {} sign in with:", options.issuer));
    write(&format!("{line}\n"))
}

fn line(schedulers: &[String], last: &str) -> String {
    let servers = schedulers.join(",");
    // Shells expand the brackets of IPv6 addresses.
    let quote = if servers.contains('[') { "'" } else { "" };
    format!("trainyard login --server {quote}{servers}{quote} {last}")
}

/// Runs `trainyard user link`.
pub(crate) async fn link(api: &Api, output: Output, args: LinkArgs) -> Result<(), Error> {
    let request = LinkUserRequest {
        name: args.name.to_string(),
        subject: args.subject.unwrap_or_default(),
    };
    let done = if args.remove { "unlinked" } else { "linked" };
    output.done(done, &api.link_user(request).await?)
}
