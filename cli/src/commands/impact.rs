//! Tells an operator which jobs a reservation, a drain, a deletion of nodes or a quota affects.

use clap::Args;
use trainyard_proto::v1::{ChangeImpact, PreviewChangeRequest};
use trainyard_shared::text::json::to_json;

use crate::context::Context;
use crate::error::Error;
use crate::output::console::note;
use crate::output::text::{count, ids};

/// Jobs of each kind that are named for people.
const NAMED: usize = 10;

#[derive(Debug, Clone, Copy, Args)]
pub(super) struct DryRunArg {
    /// List the jobs that the change would affect, but change nothing
    #[arg(long)]
    dry_run: bool,
}

/// What a command does after its preview.
#[derive(Debug)]
pub(super) enum Preview {
    /// It was a dry run, and the command is finished.
    Printed,
    /// The warnings to print with the change.
    Proceed(String),
}

impl DryRunArg {
    /// Asks what the change would affect. A preview that fails does not hold up the change itself.
    pub(super) async fn preview(
        self,
        context: &Context,
        request: PreviewChangeRequest,
    ) -> Result<Preview, Error> {
        let impact = context.api()?.preview_change(request).await;
        if !self.dry_run {
            let unknown = |status| {
                format!(
                    "cannot tell which jobs are affected: {}\n",
                    Error::from(status)
                )
            };
            return Ok(Preview::Proceed(
                impact.map_or_else(unknown, |it| text(&it)),
            ));
        }
        let impact = impact?;
        if !impact.refusals.is_empty() {
            return Err(Error::failure(impact.refusals.join("\n")));
        }
        let found = Some(text(&impact)).filter(|text| !text.is_empty());
        let found = found.unwrap_or_else(|| "no job is affected\n".to_owned());
        let text = found + "dry run: nothing was changed\n";
        context.output().text_or_value(&text, &to_json(&impact))?;
        Ok(Preview::Printed)
    }
}

/// Prints the text of [`Preview::Proceed`].
pub(super) fn warn(text: &str) {
    for line in text.lines() {
        let lead = if line.starts_with(' ') {
            ""
        } else {
            "warning: "
        };
        note(&format!("{lead}{line}"));
    }
}

fn text(impact: &ChangeImpact) -> String {
    let mut text = String::new();
    for (list, noun, effect) in [
        (&impact.running, "running job", "in conflict"),
        (&impact.queued, "queued job", "can no longer start"),
        (&impact.results, "job", "would lose results"),
    ] {
        let Some(list) = list.as_ref().filter(|list| list.count > 0) else {
            continue;
        };
        text += &format!("{} {effect}:\n", count(list.count.into(), noun));
        for job in list.jobs.iter().take(NAMED) {
            text += &format!("  {} ({}): {}\n", ids(&job.job), job.user, job.reason);
        }
        if let more @ 1.. = (list.count as usize).saturating_sub(NAMED) {
            text += &format!("  and {more} more\n");
        }
    }
    text
}
