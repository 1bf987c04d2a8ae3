//! `trainyard pause` and `trainyard resume`.

use clap::Args;
use trainyard_proto::v1::{GetSitePauseRequest, PauseSiteRequest, ResumeSiteRequest};
use trainyard_shared::text::json::to_json;

use crate::args::Format;
use crate::context::Context;
use crate::error::Error;
use crate::output::table::one_line;
use crate::output::{changes, write};

/// The arguments of `pause`.
#[derive(Debug, Args)]
#[command(
    after_help = "Running jobs continue, and users can still submit and cancel jobs. Until `trainyard resume`, no job starts, is preempted, or \
        is stopped for a stall or for idle GPUs, and no node is quarantined. Time limits, drain deadlines and rolling reboots still apply."
)]
pub(crate) struct PauseArgs {
    /// Why the site is paused; all users see it
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
}

/// Pauses the site.
pub(crate) async fn pause(context: &Context, args: PauseArgs) -> Result<u8, Error> {
    let reason = args.reason.unwrap_or_default();
    let api = context.api()?;
    let earlier = api.get_site_pause(GetSitePauseRequest {}).await?.pause;
    let pause = api.pause_site(PauseSiteRequest { reason }).await?;
    let mut text =
        "paused the site: no job starts or is stopped automatically until `trainyard resume`\n"
            .to_owned();
    if let Some(earlier) = earlier {
        text += &format!("  it was already paused by {}\n", one_line(&earlier.user));
        let mut found = Vec::new();
        let [old, new] = [&earlier, &pause].map(to_json);
        changes::compare("", Some(&old), Some(&new), &mut found);
        text += &changes::lines(&found);
    }
    print(context, &text, &to_json(&pause))
}

/// Ends the pause.
pub(crate) async fn resume(context: &Context) -> Result<u8, Error> {
    let response = context.api()?.resume_site(ResumeSiteRequest {}).await?;
    let text = if response.was_paused || !response.stopped_jobs.is_empty() {
        "resumed the site\n"
    } else {
        "the site is not paused\n"
    };
    let stopped: String = response
        .stopped_jobs
        .iter()
        .map(|job| format!("stopping {}\n", one_line(job)))
        .collect();
    print(context, &(stopped + text), &to_json(&response))
}

fn print(context: &Context, text: &str, value: &serde_json::Value) -> Result<u8, Error> {
    match context.output().format() {
        Format::Table => write(text)?,
        Format::Name => {}
        Format::Json | Format::Yaml => context.output().value(value)?,
    }
    Ok(0)
}
