//! Lays out `--help`: examples first, then commands or options in groups. It must never change what
//! a command line means.

mod pages;

use clap::Command;
use clap::builder::Styles;

use pages::{DAILY_OPTIONS, Group, PAGES, Page};

/// The grammar with the layout of `--help`.
pub(crate) fn for_terminal(grammar: Command) -> Command {
    change_pages(grammar, "trainyard", |command, page| {
        let body = if page.commands.is_empty() {
            "{all-args}".to_owned()
        } else {
            command_list(&command, page.commands) + &heading("Options") + "{options}"
        };
        let examples = heading("Examples") + &examples(page);
        let template = format!(
            "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{examples}\n{body}{{after-help}}"
        );
        let command = group_options(command, page.options).help_template(template);
        if page.path != "trainyard run" {
            return command;
        }
        command.mut_args(|arg| {
            let is_rare = arg
                .get_long()
                .is_some_and(|name| !DAILY_OPTIONS.split(' ').any(|daily| daily == name));
            arg.hide_short_help(is_rare)
        })
    })
}

/// The grammar for man pages, which have their examples at the end.
pub(crate) fn for_manual(grammar: Command) -> Command {
    change_pages(grammar, "trainyard", |command, page| {
        let notes = command
            .get_after_long_help()
            .or(command.get_after_help())
            .cloned()
            .unwrap_or_default();
        let text = format!("Examples:\n{}\n{notes}", examples(page));
        group_options(command, page.options)
            .after_help(text)
            .after_long_help(None::<&str>)
    })
}

fn change_pages(command: Command, path: &str, change: fn(Command, &Page) -> Command) -> Command {
    let command = command.mut_subcommands(|verb| {
        let path = format!("{path} {}", verb.get_name());
        change_pages(verb, &path, change)
    });
    match PAGES.iter().find(|page| page.path == path) {
        Some(page) => change(command, page),
        None => command,
    }
}

fn heading(text: &str) -> String {
    let style = *Styles::default().get_header();
    format!("{style}{text}:{style:#}\n")
}

fn examples(page: &Page) -> String {
    format!("  {}\n", page.examples.join("\n  "))
}

/// Options that are in no group keep their place, which is ahead of all groups.
fn group_options(mut command: Command, groups: &[Group]) -> Command {
    for (title, names) in groups {
        for (order, name) in names.split_whitespace().enumerate() {
            let found = command
                .get_arguments()
                .find(|arg| arg.get_long() == Some(name));
            if let Some(id) = found.map(|arg| arg.get_id().clone()) {
                // This also moves the option to the end, and clap prints headings in the order of
                // their first options.
                command = command.mut_arg(id, |arg| arg.help_heading(*title).display_order(order));
            }
        }
    }
    command
}

/// clap has only one heading for subcommands, so each group is rendered as a command of its own.
fn command_list(command: &Command, groups: &[Group]) -> String {
    let mut left: Vec<&Command> = command
        .get_subcommands()
        .filter(|verb| !verb.is_hide_set())
        .collect();
    let mut text = String::new();
    for (title, names) in groups {
        let verbs: Vec<&Command> = names
            .split_whitespace()
            .filter_map(|name| command.find_subcommand(name))
            .collect();
        left.retain(|other| verbs.iter().all(|verb| verb.get_name() != other.get_name()));
        text += &command_group(title, &verbs);
    }
    text + &command_group("Other commands", &left)
}

fn command_group(title: &str, verbs: &[&Command]) -> String {
    if verbs.is_empty() {
        return String::new();
    }
    let ordered = verbs
        .iter()
        .enumerate()
        .map(|(order, verb)| (*verb).clone().display_order(order));
    let list = Command::new("group")
        .subcommands(ordered)
        .disable_help_subcommand(true)
        .help_template("Commands\n{subcommands}")
        .render_help();
    // The first line only keeps clap from trimming the indentation of the second.
    let list = list.ansi().to_string();
    heading(title) + list.trim_start_matches("Commands\n") + "\n"
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::commands::Arguments;

    fn help(line: &str) -> String {
        let words = line.split(' ').map(Into::into).collect();
        Arguments::from_words(words).unwrap_err().to_string()
    }

    fn commands(command: &Command, path: String) -> Vec<(String, Command)> {
        let verbs = command.get_subcommands();
        let mut all: Vec<_> = verbs
            .flat_map(|verb| commands(verb, format!("{path} {}", verb.get_name())))
            .collect();
        all.push((path, command.clone()));
        all
    }

    #[test]
    fn examples_come_first_and_daily_use_before_administration() {
        let top = [
            "Examples:",
            "\n  run ",
            "\n  job ",
            "\n  file-server ",
            "--output",
        ];
        let job = [
            "Examples:",
            "--name <",
            "--gpus <",
            "--afs-name <",
            "Global options:",
        ];
        for (line, parts) in [
            ("trainyard", top),
            ("trainyard --help", top),
            ("trainyard help", top),
            ("trainyard run --help", job),
            ("trainyard help job create", job),
        ] {
            let text = help(line);
            let places = parts.map(|part| text.rfind(part).expect(part));
            assert!(places.is_sorted(), "{line}: {text}");
        }
    }

    #[test]
    fn every_command_and_option_is_listed_and_no_list_is_long() {
        for (path, command) in commands(&Arguments::command(), "trainyard".to_owned()) {
            let text = help(&format!("{path} -h"));
            for verb in command.get_subcommands().filter(|verb| !verb.is_hide_set()) {
                assert!(
                    text.contains(&format!("\n  {} ", verb.get_name())),
                    "{text}"
                );
            }
            let whole = help(&format!("{path} --help"));
            assert!(!text.contains("--tls-dir"), "{text}");
            let shown = command.get_arguments().filter(|arg| !arg.is_hide_set());
            for long in shown.filter_map(clap::Arg::get_long) {
                assert!(whole.contains(&format!("--{long}")), "{whole}");
            }
            for list in text.split("\n\n") {
                let is_entry = |line: &&str| line.starts_with("  ") && !line.starts_with("       ");
                let entries = list.lines().filter(is_entry).count();
                assert!(entries <= 16, "group `{path}` in pages.rs:\n{list}");
            }
        }
    }

    #[test]
    fn the_pages_name_only_what_exists() {
        let all = commands(&Arguments::command(), "trainyard".to_owned());
        let command = |page: &Page| {
            &all.iter()
                .find(|(path, _)| path == page.path)
                .expect(page.path)
                .1
        };
        let names = |groups: &'static [Group]| {
            groups
                .iter()
                .flat_map(|(_, names)| names.split_whitespace())
        };
        for page in PAGES {
            for name in names(page.commands) {
                assert!(command(page).find_subcommand(name).is_some(), "{name}");
            }
            for name in names(page.options) {
                let sharing = PAGES.iter().filter(|other| other.options == page.options);
                let mut args = sharing.flat_map(|other| command(other).get_arguments());
                assert!(args.any(|arg| arg.get_long() == Some(name)), "{name}");
            }
        }
    }

    #[test]
    fn every_example_is_a_valid_command_line() {
        let examples = PAGES.iter().flat_map(|page| page.examples);
        for example in examples.filter(|line| line.starts_with("trainyard ")) {
            let line = example.split(['#', '>']).next().unwrap();
            let words = line
                .split('\'')
                .enumerate()
                .flat_map(|(index, part)| match index % 2 {
                    0 => part.split_whitespace().collect(),
                    _ => vec![part],
                });
            let parsed = Arguments::from_words(words.map(Into::into).collect());
            assert_eq!(parsed.err().map(|error| error.to_string()), None, "{line}");
        }
    }
}
