//! `trainyard cert authority`: the authority that issues all certificates, and its replacement by another while jobs run.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use prost_types::Timestamp;
use trainyard_proto::v1::{
    Authority, Certificate, ListAuthoritiesRequest, ListMembersRequest, RemoveAuthorityRequest,
    RemoveAuthorityResponse, ReplaceAuthorityRequest,
};
use trainyard_shared::tls::Site;

use crate::api::Api;
use crate::output::console::{confirm, note};
use crate::context::Context;
use crate::error::Error;
use crate::args::YesArg;
use crate::output::Resource;
use crate::output::table::Table;
use crate::output::text::time;

/// See the head of this file.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the authorities whose certificates count: one, or two while it is being replaced
    List,
    /// Have a new authority issue all certificates. Those of the present one count until `remove`
    Replace(ReplaceArgs),
    /// End the trust in the old authority, once nobody needs it any more
    Remove(YesArg),
}

#[derive(Debug, Args)]
#[command(
    after_help = "Schedulers, agents and this command renew their certificates by themselves; `trainyard cert list` shows who has yet to. \
                  Then end the trust in the old authority: `trainyard cert authority remove`."
)]
pub(crate) struct ReplaceArgs {
    /// Make it below the site's own authority, whose ca.pem and ca.key lie there. The key stays here
    #[arg(long, value_name = "DIR")]
    authority: Option<PathBuf>,
}

impl Resource for Authority {
    fn resource_name(&self) -> &str {
        &self.id
    }
}

/// Does what the command says.
pub(super) async fn run(context: &Context, command: Command) -> Result<u8, Error> {
    let api = context.api()?;
    match command {
        Command::List => {
            let answer = api.list_authorities(ListAuthoritiesRequest {}).await?;
            context.output().list(&answer.authorities, table)?;
        }
        Command::Replace(args) => {
            let request = match args.authority {
                Some(dir) => below(&api, &dir).await?,
                None => ReplaceAuthorityRequest::default(),
            };
            let made = api.replace_authority(request).await?;
            context
                .output()
                .done("certificates are now issued by", &made)?;
        }
        Command::Remove(yes) => {
            let asked = RemoveAuthorityRequest {
                validate_only: true,
                force: false,
            };
            let outlook = api.remove_authority(asked).await?;
            let locks_out = !outlook.locked_out.is_empty();
            for line in told(&outlook) {
                note(&line);
            }
            let question = match locks_out {
                true => "Lock them out, and trust the new authority alone?",
                false => "Trust the new authority alone?",
            };
            if !confirm(yes.yes, question)? {
                return Err(Error::failure("both authorities count as before"));
            }
            let request = RemoveAuthorityRequest {
                validate_only: false,
                force: locks_out,
            };
            api.remove_authority(request).await?;
            let answer = api.list_authorities(ListAuthoritiesRequest {}).await?;
            if let Some(left) = answer.authorities.first() {
                context.output().done("the only authority is now", left)?;
            }
        }
    }
    Ok(0)
}

/// Makes an authority for this group below that of the site.
async fn below(api: &Api, dir: &std::path::Path) -> Result<ReplaceAuthorityRequest, Error> {
    let failure =
        |error: trainyard_shared::tls::TlsError| Error::failure(format!("--authority: {error}"));
    let site = Site::load(dir).map_err(failure)?;
    let group = api.list_members(ListMembersRequest {}).await?.cluster_id;
    let authority = site.authority(&group).map_err(failure)?;
    Ok(ReplaceAuthorityRequest {
        certificate: authority.certificate().to_owned(),
        chain: authority.chain().to_owned(),
        key: authority.key(),
    })
}

/// What people should know before the old authority goes.
fn told(outlook: &RemoveAuthorityResponse) -> Vec<String> {
    let mut lines = Vec::new();
    let line = |certificate: &Certificate| match certificate.expire_time {
        Some(_) => format!("  {}", certificate.name),
        None => format!("  {} (not seen lately)", certificate.name),
    };
    if !outlook.locked_out.is_empty() {
        lines.push(
            "these have no certificate of the new authority yet, and would have to join again:"
                .to_owned(),
        );
        lines.extend(outlook.locked_out.iter().map(line));
    }
    if !outlook.join_tokens.is_empty() {
        let tokens = outlook.join_tokens.join(", ");
        lines.push(format!(
            "these join tokens will admit nobody any more: {tokens}"
        ));
    }
    lines.push(
        "programs that keep a ca.pem of their own trust the old authority until they get the new one: `trainyard cert authority list -o json`"
            .to_owned(),
    );
    lines
}

fn table(authorities: &[Authority]) -> String {
    let mut table = Table::new(&["AUTHORITY", "STATE", "SINCE", "EXPIRES"]);
    for (place, authority) in authorities.iter().enumerate() {
        let since = authority.creation_time.as_ref();
        table.row([
            authority.id.clone(),
            match place {
                0 => "issues certificates".to_owned(),
                _ => "being replaced".to_owned(),
            },
            since.map_or_else(
                || "the beginning".to_owned(),
                |since: &Timestamp| time(Some(since)),
            ),
            time(authority.expire_time.as_ref()),
        ]);
    }
    table.render()
}
