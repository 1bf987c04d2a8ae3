//! `trainyard cert authority`: lists the certificate authorities, and replaces the CA while jobs
//! keep running.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use prost_types::Timestamp;
use trainyard_proto::v1::{
    Authority, Certificate, ListAuthoritiesRequest, ListMembersRequest, RemoveAuthorityRequest,
    RemoveAuthorityResponse, ReplaceAuthorityRequest,
};
use trainyard_runtime::tls::Site;

use crate::api::Api;
use crate::args::YesArg;
use crate::context::Context;
use crate::error::Error;
use crate::output::Resource;
use crate::output::console::{confirm, note};
use crate::output::table::Table;
use crate::output::text::time;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the trusted certificate authorities (CAs): one, or two during a replacement
    List,
    /// Rotate the CA: a new CA issues all certificates. Certificates of the old CA stay valid until
    /// `remove`
    Replace(ReplaceArgs),
    /// Stop trusting the old CA. Run this when all certificates have been renewed
    Remove(YesArg),
}

#[derive(Debug, Args)]
#[command(
    after_help = "Schedulers, agents and this client renew their certificates automatically. `trainyard cert list` shows which certificates are \
        still from the old CA. When none is left, run `trainyard cert authority remove`."
)]
pub(crate) struct ReplaceArgs {
    /// Create the new CA under your site's own CA, whose ca.pem and ca.key are in this directory.
    /// That key never leaves this machine
    #[arg(long, value_name = "DIR")]
    authority: Option<PathBuf>,
}

impl Resource for Authority {
    fn resource_name(&self) -> &str {
        &self.id
    }
}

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
            let question = if locks_out {
                "Lock them out and trust only the new CA?"
            } else {
                "Trust only the new CA?"
            };
            let refusal = "nothing was changed; both CAs are still trusted";
            confirm(yes.yes, question, refusal)?;
            let request = RemoveAuthorityRequest {
                validate_only: false,
                force: locks_out,
            };
            api.remove_authority(request).await?;
            let answer = api.list_authorities(ListAuthoritiesRequest {}).await?;
            if let Some(left) = answer.authorities.first() {
                context.output().done("the only trusted CA is now", left)?;
            }
        }
    }
    Ok(0)
}

/// Creates a CA for this installation, signed by the site's CA.
async fn below(api: &Api, dir: &std::path::Path) -> Result<ReplaceAuthorityRequest, Error> {
    let failure =
        |error: trainyard_runtime::tls::TlsError| Error::failure(format!("--authority: {error}"));
    let site = Site::load(dir).map_err(failure)?;
    let group = api.list_members(ListMembersRequest {}).await?.cluster_id;
    let authority = site.authority(&group).map_err(failure)?;
    Ok(ReplaceAuthorityRequest {
        certificate: authority.certificate().to_owned(),
        chain: authority.chain().to_owned(),
        key: authority.key(),
    })
}

/// The warnings to show before the old CA is removed.
fn told(outlook: &RemoveAuthorityResponse) -> Vec<String> {
    let mut lines = Vec::new();
    let line = |certificate: &Certificate| match certificate.expire_time {
        Some(_) => format!("  {}", certificate.name),
        None => format!("  {} (not seen recently)", certificate.name),
    };
    if !outlook.locked_out.is_empty() {
        lines.push(
            "the following have no certificate from the new CA yet, and would have to join again:"
                .to_owned(),
        );
        lines.extend(outlook.locked_out.iter().map(line));
    }
    if !outlook.join_tokens.is_empty() {
        let tokens = outlook.join_tokens.join(", ");
        lines.push(format!("these join tokens will stop working: {tokens}"));
    }
    lines.push(
        "programs with their own copy of ca.pem trust the old CA until you give them the new one, which `trainyard cert authority list -o json` prints"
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
