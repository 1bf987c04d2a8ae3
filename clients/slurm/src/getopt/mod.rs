//! Parses command lines as GNU getopt does, from a table of options. The same table generates
//! `--help`, and with the comments above its rows, the reference (`tests/manual/slurm.py`).
//!
//! clap cannot replace it: Slurm takes values that start with `-`, accepts a value for an optional
//! argument only when it is attached, also in a cluster such as `-lK1`, and needs the options in
//! order.

use std::ffi::{OsStr, OsString};
use std::fmt::Write;
use std::os::unix::ffi::OsStrExt;
use std::str::FromStr;

use crate::error::Error;
use crate::output;

/// The version of Slurm whose behaviour the commands follow. Tools parse this line.
pub(crate) const VERSION: &str = "slurm 24.11.0";

/// Whether an option takes a value, and the value's name in `--help`.
#[derive(Debug, Clone, Copy)]
enum Takes {
    Nothing,
    Value(&'static str),
    AttachedValue(&'static str),
}

/// What happens when an option is given.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Support {
    Works,
    NoEffect,
    Warns,
    Refused,
}

/// A row of a command's table, such as `Opt::value("time", "TIME").short('t').works("Time limit")`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Opt {
    name: &'static str,
    short: Option<char>,
    aliases: &'static [&'static str],
    variables: &'static [&'static str],
    takes: Takes,
    support: Support,
    text: &'static str,
}

impl Opt {
    /// `--name`.
    pub(crate) const fn flag(name: &'static str) -> Opt {
        Opt {
            name,
            short: None,
            aliases: &[],
            variables: &[],
            takes: Takes::Nothing,
            support: Support::Works,
            text: "",
        }
    }

    /// `--name=VALUE` or `--name VALUE`.
    pub(crate) const fn value(name: &'static str, value: &'static str) -> Opt {
        let takes = Takes::Value(value);
        Opt {
            takes,
            ..Opt::flag(name)
        }
    }

    /// `--name` or `--name=VALUE`.
    pub(crate) const fn optional(name: &'static str, value: &'static str) -> Opt {
        let takes = Takes::AttachedValue(value);
        Opt {
            takes,
            ..Opt::flag(name)
        }
    }

    pub(crate) const fn short(self, short: char) -> Opt {
        let short = Some(short);
        Opt { short, ..self }
    }

    /// Other long names.
    pub(crate) const fn aliases(self, aliases: &'static [&'static str]) -> Opt {
        Opt { aliases, ..self }
    }

    /// Environment variables that set the option, without the command's prefix; see
    /// [`Command::read_variables`].
    pub(crate) const fn env(self, variables: &'static [&'static str]) -> Opt {
        Opt { variables, ..self }
    }

    /// The command reads the option. `text` describes it in `--help`.
    pub(crate) const fn works(self, text: &'static str) -> Opt {
        self.with(Support::Works, text)
    }

    /// Accepted silently.
    pub(crate) const fn no_effect(self) -> Opt {
        self.with(Support::NoEffect, "")
    }

    /// Prints `--name is ignored: REASON`.
    pub(crate) const fn warns(self, reason: &'static str) -> Opt {
        self.with(Support::Warns, reason)
    }

    /// Fails with `--name is not supported: ALTERNATIVE`.
    pub(crate) const fn refused(self, alternative: &'static str) -> Opt {
        self.with(Support::Refused, alternative)
    }

    const fn with(self, support: Support, text: &'static str) -> Opt {
        Opt {
            support,
            text,
            ..self
        }
    }

    fn names(&self) -> impl Iterator<Item = &'static str> {
        [self.name].into_iter().chain(self.aliases.iter().copied())
    }

    fn synopsis(&self) -> String {
        let short = self
            .short
            .map_or("    ".to_owned(), |short| format!("-{short}, "));
        match self.takes {
            Takes::Nothing => format!("{short}--{}", self.name),
            Takes::Value(value) => format!("{short}--{}={value}", self.name),
            Takes::AttachedValue(value) => format!("{short}--{}[={value}]", self.name),
        }
    }
}

/// Options of every command. A command's own `-h` takes precedence.
const COMMON: &[Opt] = &[
    Opt::flag("help")
        .short('h')
        .aliases(&["usage"])
        .works("Print this text"),
    Opt::flag("version")
        .short('V')
        .works("Print the version of Slurm that this command follows"),
];

/// The syntax of a command.
#[derive(Debug)]
pub(crate) struct Command {
    /// Such as `sbatch [OPTIONS] [SCRIPT [ARGUMENTS]]`.
    pub(crate) usage: &'static str,
    /// What the command does.
    pub(crate) about: &'static str,
    /// If several rows have the same name or letter, the first one counts.
    pub(crate) options: &'static [&'static [Opt]],
    /// Whether options may follow other words. If false, parsing stops at the first word that is
    /// not an option.
    pub(crate) permute: bool,
}

/// One use of an option.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Given {
    /// The option's first long name, however it was typed.
    pub(crate) name: &'static str,
    pub(crate) value: Option<OsString>,
    /// Where it was given, such as `job.sh, line 3`. Empty for the command line.
    pub(crate) place: String,
}

impl Given {
    /// The value, or an empty string if there is none.
    pub(crate) fn text(&self) -> Result<&str, Error> {
        let value = self.value.as_deref().unwrap_or_default();
        value
            .to_str()
            .ok_or_else(|| self.invalid("expected UTF-8 text"))
    }

    /// Reads the value with a function that returns what it expected, such as those of
    /// [`crate::values`].
    pub(crate) fn parse<T>(
        &self,
        parse: impl FnOnce(&str) -> Result<T, String>,
    ) -> Result<T, Error> {
        parse(self.text()?).map_err(|reason| self.invalid(&reason))
    }

    pub(crate) fn number<T: FromStr>(&self) -> Result<T, Error> {
        self.parse(|text| {
            text.parse()
                .map_err(|_| "expected a whole number".to_owned())
        })
    }

    /// `invalid value "VALUE" for --name: REASON`.
    pub(crate) fn invalid(&self, reason: &str) -> Error {
        let value = self.value.as_deref().unwrap_or_default().display();
        Error::usage(format!(
            "invalid value \"{value}\" for --{}: {reason}",
            self.name
        ))
        .at(&self.place)
    }

    /// `--name=VALUE is not supported: ALTERNATIVE`.
    pub(crate) fn unsupported(&self, alternative: &str) -> Error {
        let value = self
            .value
            .as_ref()
            .map(|value| format!("={}", value.display()));
        let message = format!(
            "--{}{} is not supported: {alternative}",
            self.name,
            value.unwrap_or_default()
        );
        Error::failure(message).at(&self.place)
    }
}

/// A parsed command line.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Parsed {
    /// In the order in which they were given.
    pub(crate) options: Vec<Given>,
    /// The words that are not options.
    pub(crate) words: Vec<OsString>,
    /// Not printed yet.
    pub(crate) warnings: Vec<String>,
}

impl Parsed {
    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Given> {
        self.options.iter().filter(move |given| given.name == name)
    }

    pub(crate) fn last(&self, name: &str) -> Option<&Given> {
        self.options.iter().rfind(|given| given.name == name)
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.last(name).is_some()
    }

    /// The last value of an option.
    pub(crate) fn text(&self, name: &str) -> Result<Option<&str>, Error> {
        self.last(name).map(Given::text).transpose()
    }

    /// Parses the last value of an option.
    pub(crate) fn parse<T>(
        &self,
        name: &str,
        parse: impl FnOnce(&str) -> Result<T, String>,
    ) -> Result<Option<T>, Error> {
        self.last(name).map(|given| given.parse(parse)).transpose()
    }

    /// Fails if there are arguments besides the options.
    pub(crate) fn refuse_words(&self, advice: &str) -> Result<(), Error> {
        match self.text_words()?.first() {
            Some(word) => Err(Error::usage(format!(
                "unexpected argument {word}; {advice}"
            ))),
            None => Ok(()),
        }
    }

    /// The comma-separated items of all uses of an option.
    pub(crate) fn list(&self, name: &str) -> Result<Vec<String>, Error> {
        let mut items = Vec::new();
        for given in self.all(name) {
            let parts = given.text()?.split(',').filter(|part| !part.is_empty());
            items.extend(parts.map(str::to_owned));
        }
        Ok(items)
    }

    /// The words that are not options, as text.
    pub(crate) fn text_words(&self) -> Result<Vec<&str>, Error> {
        let invalid =
            |word: &OsString| Error::usage(format!("\"{}\" is not UTF-8 text", word.display()));
        self.words
            .iter()
            .map(|word| word.to_str().ok_or_else(|| invalid(word)))
            .collect()
    }

    fn add(&mut self, option: &Opt, value: Option<&[u8]>, place: &str) -> Result<(), Error> {
        let given = Given {
            name: option.name,
            value: value.map(|value| OsStr::from_bytes(value).to_owned()),
            place: place.to_owned(),
        };
        match option.support {
            Support::Refused => {
                return Err(Given {
                    value: None,
                    ..given
                }
                .unsupported(option.text));
            }
            Support::Warns => self
                .warnings
                .push(format!("--{} is ignored: {}", option.name, option.text)),
            Support::Works | Support::NoEffect => {}
        }
        self.options.push(given);
        Ok(())
    }
}

impl Command {
    /// Parses the command line and prints its warnings. `--help` and `--version` end the command
    /// with [`Error::finished`].
    pub(crate) fn parse(&self, args: Vec<OsString>) -> Result<Parsed, Error> {
        let pasted = |word: &OsString| trainyard_shared::text::lookalikes::first(word.to_str()?);
        if let Some(found) = args.iter().find_map(pasted) {
            output::warn(format!("the command line has {found}"));
        }
        let mut parsed = self.read(args, "")?;
        if parsed.has("help") {
            return Err(Error::finished(self.help()));
        }
        if parsed.has("version") {
            return Err(Error::finished(VERSION));
        }
        parsed.warnings.drain(..).for_each(output::warn);
        Ok(parsed)
    }

    /// Parses words without printing anything. Errors start with `place`.
    pub(crate) fn read(&self, args: Vec<OsString>, place: &str) -> Result<Parsed, Error> {
        let usage = |message: String| Error::usage(message).at(place);
        let mut parsed = Parsed::default();
        let mut words = args.iter().map(|word| word.as_bytes());
        while let Some(word) = words.next() {
            let (option, attached) = match word {
                b"--" => break,
                [b'-', b'-', long @ ..] => {
                    let mut parts = long.splitn(2, |byte| *byte == b'=');
                    let name = String::from_utf8_lossy(parts.next().unwrap_or_default());
                    (self.find_long(&name).map_err(usage)?, parts.next())
                }
                [b'-', first, others @ ..] => {
                    let (mut option, mut rest) = (self.find_short(*first).map_err(usage)?, others);
                    while let (Takes::Nothing, [next, others @ ..]) = (option.takes, rest) {
                        parsed.add(option, None, place)?;
                        (option, rest) = (self.find_short(*next).map_err(usage)?, others);
                    }
                    (option, Some(rest).filter(|rest| !rest.is_empty()))
                }
                _ => {
                    parsed.words.push(OsStr::from_bytes(word).to_owned());
                    if self.permute {
                        continue;
                    }
                    break;
                }
            };
            let name = option.name;
            let value = match (option.takes, attached) {
                _ if option.support == Support::Refused => None,
                (Takes::Nothing, Some(_)) => {
                    return Err(usage(format!("option '--{name}' takes no value")));
                }
                (Takes::Value(_), None) => {
                    let missing = || usage(format!("option '--{name}' requires a value"));
                    Some(words.next().ok_or_else(missing)?)
                }
                _ => attached,
            };
            parsed.add(option, value, place)?;
        }
        parsed
            .words
            .extend(words.map(|word| OsStr::from_bytes(word).to_owned()));
        Ok(parsed)
    }

    /// The options that environment variables set, such as `SBATCH_TIMELIMIT` for the prefix
    /// `SBATCH_`. An empty variable sets only a flag; `0` and `no` leave a flag unset.
    pub(crate) fn read_variables(
        &self,
        prefix: &str,
        get: impl Fn(&str) -> Option<OsString>,
    ) -> Result<Parsed, Error> {
        let mut parsed = Parsed::default();
        for option in self.rows() {
            for name in option
                .variables
                .iter()
                .map(|name| format!("{prefix}{name}"))
            {
                let Some(value) = get(&name) else { continue };
                match (option.takes, value.as_bytes()) {
                    (Takes::Value(_), b"") | (Takes::Nothing, b"0" | b"no") => {}
                    (Takes::Nothing, _) | (_, b"") => parsed.add(option, None, &name)?,
                    // Profiles set this variable like a flag.
                    (_, b"1" | b"yes" | b"true") if option.name == "exclusive" => {
                        parsed.add(option, None, &name)?
                    }
                    (_, value) => parsed.add(option, Some(value), &name)?,
                }
            }
        }
        Ok(parsed)
    }

    /// The rows that no earlier row replaces.
    fn rows(&self) -> Vec<&'static Opt> {
        let mut rows: Vec<&Opt> = Vec::new();
        for option in self.all_rows() {
            if rows.iter().all(|row| row.name != option.name) {
                rows.push(option);
            }
        }
        rows
    }

    fn all_rows(&self) -> impl Iterator<Item = &'static Opt> + use<> {
        self.options.iter().copied().flatten().chain(COMMON)
    }

    fn find_short(&self, letter: u8) -> Result<&'static Opt, String> {
        match self
            .all_rows()
            .find(|option| option.short == Some(char::from(letter)))
        {
            Some(option) => self.find_long(option.name),
            None => Err(format!(
                "invalid option '-{}'; --help lists the options",
                letter.escape_ascii()
            )),
        }
    }

    fn find_long(&self, typed: &str) -> Result<&'static Opt, String> {
        if let Some(option) = self
            .all_rows()
            .find(|option| option.names().any(|name| name == typed))
        {
            return Ok(option);
        }
        let mut rows = self.rows();
        rows.retain(|option| option.names().any(|name| name.starts_with(typed)));
        match rows[..] {
            [option] => Ok(option),
            [] => Err(format!(
                "unrecognized option '--{typed}'; --help lists the options"
            )),
            _ => Err(format!(
                "option '--{typed}' is ambiguous: {}",
                long_names(rows).join(", ")
            )),
        }
    }

    pub(crate) fn help(&self) -> String {
        let mut text = format!(
            "Usage: {}\n\n{}\nThis is Trainyard {}, not Slurm. See \"Coming from Slurm\" in Trainyard's manual.\n\nOptions:",
            self.usage,
            self.about,
            env!("CARGO_PKG_VERSION"),
        );
        let rows = self.rows();
        let with = |support| {
            rows.iter()
                .copied()
                .filter(move |option| option.support == support)
        };
        for mut option in with(Support::Works).copied() {
            let owns = |letter: &char| {
                self.find_short(*letter as u8)
                    .is_ok_and(|found| found.name == option.name)
            };
            option.short = option.short.filter(owns);
            let _ = write!(text, "\n  {:<38} {}", option.synopsis(), option.text);
        }
        for (support, title) in [
            (Support::NoEffect, "Accepted without effect"),
            (Support::Warns, "Ignored with a warning"),
            (Support::Refused, "Not supported"),
        ] {
            for (index, line) in long_names(with(support)).chunks(6).enumerate() {
                if index == 0 {
                    let _ = write!(text, "\n\n{title}:");
                }
                let _ = write!(text, "\n  {}", line.join(" "));
            }
        }
        text
    }
}

fn long_names<'a>(options: impl IntoIterator<Item = &'a Opt>) -> Vec<String> {
    options
        .into_iter()
        .map(|option| format!("--{}", option.name))
        .collect()
}

#[cfg(test)]
impl Command {
    /// Parses words that are separated by spaces.
    pub(crate) fn read_line(&self, line: &str) -> Result<Parsed, Error> {
        self.read(line.split_whitespace().map(OsString::from).collect(), "")
    }
}

#[cfg(test)]
mod tests;
