//! Lets every command that has `-n NAME` take the name without the flag:
//! `trainyard job show train`.
//!
//! The command line is rewritten before it is parsed, using only the grammar, so a new command gets
//! this without any code. A command line that is valid as typed must never change.

use std::ffi::OsString;

use clap::{Arg, Command};

/// The long flag that can be omitted.
const NAME: &str = "name";

/// What the words of a command line are, according to the grammar.
pub(crate) struct Scan<'a> {
    /// The program, then its noun and verbs.
    path: Vec<&'a Command>,
    /// Indexes of the words that are not a verb, a flag or a flag's value.
    bare: Vec<usize>,
    /// Whether `-n` is given.
    has_flag: bool,
    /// The flag that would take the next word.
    open: Option<&'a Arg>,
    /// Whether the next word belongs to another program.
    is_closed: bool,
}

impl<'a> Scan<'a> {
    /// Scans the words after the program name. It never fails: the parser reports what is wrong.
    pub(crate) fn new(grammar: &'a Command, words: &[impl AsRef<str>]) -> Self {
        let mut scan = Self {
            path: vec![grammar],
            bare: Vec::new(),
            has_flag: false,
            open: None,
            is_closed: false,
        };
        let mut command = grammar;
        for (index, word) in words.iter().map(AsRef::as_ref).enumerate() {
            if word == "--" {
                scan.is_closed = true;
            } else if word.starts_with('-') && word != "-" {
                scan.flag(word);
            } else if let Some(flag) = scan.open {
                scan.open = takes_several(flag).then_some(flag);
            } else if let Some(verb) = command.find_subcommand(word) {
                command = verb;
                scan.path.push(verb);
            } else if word == "help" && command.has_subcommands() {
                scan.is_closed = true;
            } else {
                let is_named = scan.has_flag || !scan.bare.is_empty();
                scan.bare.push(index);
                scan.is_closed = is_named && command.get_positionals().any(Arg::is_last_set);
            }
            if scan.is_closed {
                break;
            }
        }
        scan
    }

    /// Reads `--flag`, `--flag=value`, `-f`, `-fvalue` or `-abc`.
    fn flag(&mut self, word: &str) {
        let known = || self.path.iter().rev().flat_map(|it| it.get_arguments());
        let found = match word.strip_prefix("--") {
            Some(long) => {
                let (long, value) = long.split_once('=').unzip();
                let long = long.unwrap_or(&word[2..]);
                let flag = known().find(|flag| has_long(flag, long));
                flag.map(|flag| (flag, value.is_some()))
            }
            None => word.char_indices().skip(1).find_map(|(at, short)| {
                let flag = known().find(|flag| has_short(flag, short))?;
                takes_value(flag).then_some((flag, at + short.len_utf8() < word.len()))
            }),
        };
        self.has_flag |= found.is_some_and(|(flag, _)| has_long(flag, NAME));
        self.open = found
            .filter(|(flag, has_value)| takes_value(flag) && !has_value)
            .map(|(flag, _)| flag);
    }

    /// The command's `-n`. `run` has none that can be omitted, because its first word starts the
    /// user's command.
    fn name_flag(&self) -> Option<&'a Arg> {
        let command = *self.path.last()?;
        let flag = command.get_arguments().find(|flag| has_long(flag, NAME))?;
        let mut positionals = command.get_positionals();
        (!positionals.any(Arg::is_trailing_var_arg_set)).then_some(flag)
    }

    /// The command's `-n`, if the next word would be a name, with or without the flag.
    pub(crate) fn next_name(&self) -> Option<&'a Arg> {
        let flag = self.name_flag().filter(|_| !self.is_closed)?;
        let is_next = match self.open {
            Some(open) => has_long(open, NAME),
            None => takes_several(flag) || !self.has_flag && self.bare.is_empty(),
        };
        is_next.then_some(flag)
    }

    /// The noun and verbs, without aliases.
    pub(crate) fn verbs(&self) -> Vec<&'a str> {
        self.path.iter().skip(1).map(|it| it.get_name()).collect()
    }
}

fn has_long(flag: &Arg, long: &str) -> bool {
    flag.get_long() == Some(long) || flag.get_all_aliases().is_some_and(|it| it.contains(&long))
}

fn has_short(flag: &Arg, short: char) -> bool {
    let aliases = flag.get_all_short_aliases();
    flag.get_short() == Some(short) || aliases.is_some_and(|it| it.contains(&short))
}

fn takes_value(flag: &Arg) -> bool {
    flag.get_action().takes_values() && !flag.is_require_equals_set()
}

fn takes_several(flag: &Arg) -> bool {
    flag.get_num_args().is_some_and(|it| it.max_values() > 1)
}

/// Inserts the omitted `--name`, and the `--` before the command of an `exec`. `line` starts with
/// the program name. The returned grammar mentions this in the command's help.
pub(crate) fn expand(grammar: Command, mut line: Vec<OsString>) -> (Command, Vec<OsString>) {
    let words: Vec<_> = line.iter().skip(1).map(|it| it.to_string_lossy()).collect();
    let scan = Scan::new(&grammar, &words);
    let Some(flag) = scan.name_flag() else {
        return (grammar, line);
    };
    let names = if takes_several(flag) {
        scan.bare.len()
    } else {
        usize::from(!scan.has_flag)
    };
    let has_command = scan.path.last().is_some_and(|command| {
        let mut positionals = command.get_positionals();
        positionals.any(Arg::is_last_set)
    });
    for (position, index) in scan.bare.iter().enumerate() {
        if position < names {
            let mut word = OsString::from(format!("--{NAME}="));
            word.push(&line[index + 1]);
            line[index + 1] = word;
        } else if has_command {
            line.insert(index + 1, "--".into());
            break;
        }
    }
    let verbs: Vec<String> = scan.verbs().into_iter().map(str::to_owned).collect();
    (with_hint(grammar, &verbs), line)
}

fn with_hint(command: Command, verbs: &[String]) -> Command {
    if let [verb, rest @ ..] = verbs {
        return command.mut_subcommand(verb, |command| with_hint(command, rest));
    }
    command.mut_args(|flag| match flag.get_help() {
        Some(help) if has_long(&flag, NAME) => {
            let help = format!("{help} (`-n` can be omitted)");
            flag.help(help)
        }
        _ => flag,
    })
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::commands::Arguments;

    fn expanded(line: &str) -> String {
        let words = format!("trainyard {line}");
        let words = words.split(' ').map(OsString::from).collect();
        let (grammar, words) = expand(Arguments::command(), words);
        grammar.try_get_matches_from(&words).unwrap();
        let words: Vec<_> = words[1..].iter().map(|it| it.to_str().unwrap()).collect();
        words.join(" ")
    }

    #[test]
    fn a_bare_word_becomes_the_name() {
        for (line, expected) in [
            ("job show a", "job show --name=a"),
            ("-o json job show -w w a", "-o json job show -w w --name=a"),
            ("logs -f --tail=3 show", "logs -f --tail=3 --name=show"),
            ("logs -fww a", "logs -fww --name=a"),
            ("job kill a -w - b", "job kill --name=a -w - --name=b"),
            ("job forward a 80 81", "job forward --name=a 80 81"),
            ("job file get a x", "job file get --name=a x"),
            ("cluster node list c", "cluster node list --name=c"),
            ("job exec -it a -- ls x", "job exec -it --name=a -- ls x"),
            ("job exec a ls -n x", "job exec --name=a -- ls -n x"),
            ("node exec -n a ls -l", "node exec -n a -- ls -l"),
        ] {
            assert_eq!(expanded(line), expected);
        }
    }

    #[test]
    fn valid_command_lines_stay_as_they_are() {
        for line in [
            "run echo hi",
            "run -n a echo -n hi",
            "job wait -n a b",
            "job forward 80 -n a",
            "job file get x -ja",
            "job file get x --job=a",
            "job exec -n a -- ls x",
            "file ls files:",
        ] {
            assert_eq!(expanded(line), line);
        }
    }

    #[test]
    fn every_command_with_a_name_flag_takes_a_bare_name() {
        let grammar = Arguments::command();
        let mut commands = vec![(Vec::new(), &grammar)];
        let mut named = 0;
        while let Some((verbs, command)) = commands.pop() {
            let below = command.get_subcommands();
            commands.extend(below.map(|it| ([&verbs[..], &[it.get_name()]].concat(), it)));
            if command.get_arguments().any(|it| has_short(it, 'n')) && verbs != ["run"] {
                assert!(
                    Scan::new(&grammar, &verbs).next_name().is_some(),
                    "{verbs:?}"
                );
                named += 1;
            }
        }
        assert!(named > 50, "{named}");
    }
}
