//! What a job runs, and text to copy: its command, its job file as YAML and JSON, and the commands
//! that connect to it.

use maud::{Html, html};
use trainyard_proto::v1::Job;
use trainyard_shared::job::command;
use trainyard_shared::job::shell::quote;
use trainyard_shared::job::storage::expanded;
use trainyard_shared::text::json::to_json;

use super::lookup::is_live;

/// Text with a button that copies it. The line break keeps a leading one of the text, which HTML
/// would drop.
fn copyable(id: &str, label: &str, text: &str) -> Html {
    html! {
        div.copyable {
            pre id=(id) tabindex="0" aria-label=(label) { "\n" (text) }
            button.small.script-only type="button" data-copy=(id) aria-label=(format!("Copy: {label}")) { "Copy" }
        }
    }
}

/// The job's command.
pub(super) fn command(job: &Job) -> Html {
    html! { @if let Some(line) = job.spec.as_ref().and_then(command::line) { div.command { (copyable("command", "Command", &line)) } } }
}

/// The Definition tab.
pub(super) fn tab(job: &Job) -> Html {
    let spec = job.spec.as_ref().map(to_json).unwrap_or_default();
    let yaml = trainyard_shared::text::yaml::to_string(&spec);
    html! {
        div.cards.halves.job-cards #definition data-part {
            section.card { h2 { "Job file (YAML)" } (copyable("yaml", "Job file as YAML", &yaml)) }
            section.card { h2 { "Job file (JSON)" } (copyable("json", "Job file as JSON", &format!("{spec:#}"))) }
        }
        details.card {
            summary { "Full job record (JSON)" }
            div #record data-part { (copyable("record-json", "Job record", &format!("{:#}", to_json(job)))) }
        }
    }
}

/// The Connect tab.
pub(super) fn connect(job: &Job) -> Html {
    let flags = format!("-n {}", quote(&trainyard_shared::names::ids(&job.name)));
    let run = |verb: &str, rest: &str| format!("trainyard job {verb} {flags}{rest}");
    let serve = |program: &str, port: u16| {
        format!(
            "{} &\n{}",
            run("exec", &format!(" -- {program} --port {port}")),
            run("forward", &format!(" {port}"))
        )
    };
    let mut commands = Vec::new();
    if is_live(job) {
        commands.extend([
            (
                "Shell",
                "Has the job's user, environment variables, GPUs and container.",
                run("shell", ""),
            ),
            (
                "TensorBoard",
                "Must be installed in the job. Then open http://127.0.0.1:6006.",
                serve("tensorboard --logdir .", 6006),
            ),
            (
                "Jupyter",
                "Must be installed in the job. Then open the URL that it prints.",
                serve("jupyter lab --no-browser", 8888),
            ),
            (
                "Stacks",
                "Shows where each rank is, and which ranks differ.",
                run("stacks", ""),
            ),
        ]);
    }
    commands.push(("Logs", "Prints the output of all ranks.", run("logs", "")));
    let spec = expanded(job);
    let outputs = spec.output_directories.iter();
    commands.extend(outputs.take(4).map(|it| {
        (
            "Download",
            "Copies an output directory to your computer.",
            run("file get", &format!(" -d {} --to {0}", quote(&it.id))),
        )
    }));
    html! {
        section.card.connect #connect data-part {
            p.quiet {
                "Run these commands on your computer."
                @if !is_live(job) { " A shell, TensorBoard and Jupyter need a running job." }
            }
            @for (number, (title, note, command)) in commands.iter().enumerate() {
                p { strong { (title) } " " span.quiet { (note) } }
                (copyable(&format!("connect-{number}"), title, command))
            }
        }
    }
}
