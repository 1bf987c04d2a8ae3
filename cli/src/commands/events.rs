//! `trainyard events`: prints changes to resources, one line as each arrives. It must never skip an
//! event silently: the command fails if the schedulers no longer have the requested events.

use clap::Args;
use tonic::{Code, Status};
use trainyard_proto::v1::{WatchEvent, WatchEventType, WatchRequest};
use trainyard_shared::text::json::to_json;

use crate::api::Api;
use crate::api::errors::describe;
use crate::args::Format;
use crate::context::Context;
use crate::error::Error;
use crate::output::console::Console;
use crate::output::stream_item;
use crate::output::table::one_line;
use crate::output::text::{short, time};
use crate::wait::interruptible;

/// Revision that stands for the oldest one that is still known.
const OLDEST: u64 = 1;
/// Revision that stands for the next one.
const FROM_NOW: u64 = 0;

#[derive(Debug, Args)]
#[command(
    after_help = "Prints the events that the schedulers still have, oldest first. With --follow, prints new events until you press Ctrl-C (exit \
        status 130). Each line shows the time, revision, event type, resource, summary, and the user who made the request. With -o \
        json, each line is one event and includes the current state of the resource.\n\nTo follow the jobs of one experiment from a \
        script that resumes where it stopped:\n  trainyard events --prefix workspaces/W/experiments/E/jobs/ --since-revision N --follow"
)]
pub(crate) struct EventsArgs {
    /// Show only resources whose name starts with this prefix, such as workspaces/W/ or nodes/; can
    /// be repeated [default: all]
    #[arg(short, long = "prefix", value_name = "PREFIX")]
    prefixes: Vec<String>,
    /// First revision to print [default: the oldest available; with --follow, the next one]
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(u64).range(1..))]
    since_revision: Option<u64>,
    /// Keep printing new events until Ctrl-C
    #[arg(short, long)]
    follow: bool,
}

impl EventsArgs {
    fn request(&self) -> WatchRequest {
        let default = if self.follow { FROM_NOW } else { OLDEST };
        WatchRequest {
            prefixes: self.prefixes.clone(),
            start_revision: self.since_revision.unwrap_or(default),
            until_now: !self.follow,
        }
    }
}

pub(crate) async fn run(context: &Context, args: &EventsArgs) -> Result<u8, Error> {
    let api = context.api()?;
    let format = context.output().format();
    let mut console = Console::standard();
    interruptible(print(&api, args, format, &mut console))
        .await
        .map(|()| 0)
}

async fn print(
    api: &Api,
    args: &EventsArgs,
    format: Format,
    console: &mut Console,
) -> Result<(), Error> {
    let mut events = api.client().watch(args.request());
    while let Some(event) = events.message().await.map_err(explain)? {
        if event.r#type() != WatchEventType::Progress {
            console.out(shape(&event, format).as_bytes())?;
        }
    }
    Ok(())
}

/// Explains that the requested events are no longer available.
fn explain(status: Status) -> Error {
    if status.code() == Code::OutOfRange {
        Error::failure(format!(
            "{}. Omit --since-revision to print the events that are still available",
            describe(&status)
        ))
    } else {
        status.into()
    }
}

fn shape(event: &WatchEvent, format: Format) -> String {
    match format {
        Format::Table => line(event),
        Format::Name => format!("{}\n", event.name),
        Format::Json | Format::Yaml => stream_item(format, &to_json(event)),
    }
}

fn line(event: &WatchEvent) -> String {
    let what = short(event.r#type().as_str_name(), "WATCH_EVENT_TYPE_");
    let mut line = format!(
        "{}  {}  {what:<7}  {}  {}",
        time(event.time.as_ref()),
        event.revision,
        event.name,
        event.summary
    );
    if !event.user.is_empty() {
        line = format!("{}  by {}", line.trim_end(), event.user);
    }
    format!("{}\n", one_line(line.trim_end()))
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use trainyard_proto::v1::ExecutionState;

    use super::*;
    use crate::commands::{Arguments, Noun};
    use crate::tests::{CapturedOutput, start_scheduler};

    const JOB: &str = "workspaces/w/experiments/e/jobs/a";

    fn args(line: &str) -> EventsArgs {
        let words = ["trainyard", "events"]
            .into_iter()
            .chain(line.split_whitespace());
        match Arguments::try_parse_from(words).unwrap().noun {
            Noun::Events(args) => args,
            other => panic!("{other:?}"),
        }
    }

    async fn printed(api: &Api, line: &str, format: Format) -> Result<String, Error> {
        let (output, mut console) = CapturedOutput::console();
        print(api, &args(line), format, &mut console).await?;
        Ok(output.text())
    }

    #[tokio::test]
    async fn stored_events_are_printed_from_a_revision() {
        let (scheduler, api) = start_scheduler().await;
        scheduler.put("a", ExecutionState::Queued);
        scheduler.put("a", ExecutionState::Running);
        scheduler.delete("a");
        assert_eq!(
            printed(&api, "", Format::Table).await.unwrap(),
            format!(
                "1970-01-01T00:00:01Z  1  created  {JOB}  queued\n\
                 1970-01-01T00:00:02Z  2  updated  {JOB}  running\n\
                 1970-01-01T00:00:03Z  3  deleted  {JOB}\n"
            )
        );
        let names = printed(&api, "--since-revision 3", Format::Name).await;
        assert_eq!(names.unwrap(), format!("{JOB}\n"));
        let none = printed(&api, "--prefix nodes/", Format::Table).await;
        assert_eq!(none.unwrap(), "");
    }

    #[tokio::test]
    async fn programs_get_one_event_per_line_with_the_resource() {
        let (scheduler, api) = start_scheduler().await;
        scheduler.put("a", ExecutionState::Running);
        let text = printed(&api, "", Format::Json).await.unwrap();
        assert_eq!(text.lines().count(), 1);
        let event: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(event["revision"], 1);
        assert_eq!(event["type"], "created");
        assert_eq!(event["job"]["executionState"], "running");
    }

    #[tokio::test]
    async fn a_gap_is_an_error_and_not_silence() {
        let (scheduler, api) = start_scheduler().await;
        scheduler.put("a", ExecutionState::Running);
        scheduler.put("a", ExecutionState::Succeeded);
        scheduler.forget();
        let error = printed(&api, "--since-revision 2", Format::Table)
            .await
            .unwrap_err();
        assert!(
            error.to_string().contains("Omit --since-revision"),
            "{error}"
        );
    }

    #[tokio::test]
    async fn following_resumes_after_a_lost_connection_without_gaps_or_duplicates() {
        let (scheduler, api) = start_scheduler().await;
        scheduler.put("a", ExecutionState::Queued);
        let (output, mut console) = CapturedOutput::console();
        let follow = tokio::spawn(async move {
            print(
                &api,
                &args("--follow --since-revision 1"),
                Format::Table,
                &mut console,
            )
            .await
        });
        output.shows("  1  created  ").await;
        scheduler.break_watches();
        scheduler.put("a", ExecutionState::Running);
        output.shows("  2  updated  ").await;
        assert_eq!(output.text().lines().count(), 2);
        follow.abort();
    }

    #[test]
    fn control_characters_in_a_summary_do_not_reach_the_terminal() {
        let event = WatchEvent {
            name: "nodes/n".into(),
            summary: "bad\u{1b}[2J\nnews".into(),
            ..WatchEvent::default()
        };
        assert!(!line(&event).trim_end().contains(char::is_control));
    }
}
