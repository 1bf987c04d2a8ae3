//! `trainyard audit`: prints the audit trail, oldest record first.

use clap::Args;
use trainyard_proto::v1::{AuditRecord, ListAuditRecordsRequest};
use trainyard_shared::text::json::to_json;

use crate::args::Format;
use crate::context::Context;
use crate::error::Error;
use crate::output::table::one_line;
use crate::output::text::time;
use crate::output::{stream_item, write};

#[derive(Debug, Args)]
#[command(
    after_help = "Each line shows the time, user, client address, action, resource, result and credential. Read requests are recorded only when they are \
        refused. Identical refused requests are combined into one line, which appears a few seconds later. Older records are in the \
        files audit-DATE.jsonl under the export_dir of the scheduler that was the leader at the time."
)]
pub(crate) struct AuditArgs {
    /// Show only requests of this user
    #[arg(short, long, value_name = "USER")]
    user: Option<String>,
    /// Show only resources whose name starts with this prefix, such as workspaces/W/ or users/
    #[arg(short, long, value_name = "PREFIX")]
    prefix: Option<String>,
    /// Show only refused requests
    #[arg(long)]
    refused: bool,
}

pub(crate) async fn run(context: &Context, args: AuditArgs) -> Result<u8, Error> {
    let api = context.api()?;
    let format = context.output().format();
    let mut pages = api.pages(ListAuditRecordsRequest {
        user: args.user.unwrap_or_default(),
        prefix: args.prefix.unwrap_or_default(),
        refused: args.refused,
        ..ListAuditRecordsRequest::default()
    });
    while let Some(page) = pages.next().await? {
        for record in &page.records {
            write(&shape(record, format))?;
        }
    }
    Ok(0)
}

fn shape(record: &AuditRecord, format: Format) -> String {
    match format {
        Format::Table => line(record),
        Format::Name => format!("{}\n", record.resource),
        Format::Json | Format::Yaml => stream_item(format, &to_json(record)),
    }
}

fn line(record: &AuditRecord) -> String {
    let or = |text: &str, other: &str| match text {
        "" => other.to_owned(),
        text => text.to_owned(),
    };
    let mut line = format!(
        "{}  {}  {}  {}  {}  {}",
        time(record.time.as_ref()),
        or(&record.user, "-"),
        or(&record.address, "http"),
        or(&record.action, "-"),
        or(&record.resource, "-"),
        or(&record.result, "-"),
    );
    if record.count > 1 {
        line.push_str(&format!("  {} times", record.count));
    }
    if !record.message.is_empty() {
        line.push_str(&format!("  {}", record.message));
    }
    if !record.credential.is_empty() {
        line.push_str(&format!("  with {}", record.credential));
    }
    format!("{}\n", one_line(&line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_says_who_did_what_and_how_it_went() {
        let record = AuditRecord {
            user: "ann".into(),
            address: "10.0.0.4".into(),
            action: "DeleteJob".into(),
            resource: "workspaces/w/experiments/e/jobs/j".into(),
            result: "ROLE_MISSING".into(),
            message: "no\u{1b}".into(),
            count: 3,
            credential: "token/k3".into(),
            time: Some(prost_types::Timestamp::default()),
            ..AuditRecord::default()
        };
        assert_eq!(
            line(&record),
            "1970-01-01T00:00:00Z  ann  10.0.0.4  DeleteJob  workspaces/w/experiments/e/jobs/j  ROLE_MISSING  3 times  no   with token/k3\n"
        );
    }
}
