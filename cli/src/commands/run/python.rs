//! Splits the arguments of a Python interpreter into its options, the script or module, and that
//! program's arguments. Pure.

use crate::output::text::last_segment;

/// What the interpreter runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target<'a> {
    Script(&'a str),
    Module(&'a str),
    /// A command (`-c`), stdin, or nothing.
    Other,
}

#[derive(Debug)]
pub(super) struct Python<'a> {
    pub(super) options: &'a [&'a str],
    pub(super) target: Target<'a>,
    pub(super) arguments: &'a [&'a str],
}

impl<'a> Python<'a> {
    /// Parses the words after the interpreter's name.
    pub(super) fn parse(words: &'a [&'a str]) -> Self {
        let mut rest = words;
        loop {
            let options = &words[..words.len() - rest.len()];
            let (target, arguments) = match rest {
                ["-m", module, arguments @ ..] => (Target::Module(module), arguments),
                ["-W" | "-X", _, after @ ..] => {
                    rest = after;
                    continue;
                }
                [word, after @ ..] => match word.strip_prefix('-') {
                    None => (Target::Script(word), after),
                    Some(letters) if is_option(letters) => {
                        rest = after;
                        continue;
                    }
                    Some(letters) => match letters.strip_prefix('m') {
                        Some(module) if !module.is_empty() => (Target::Module(module), after),
                        _ => (Target::Other, after),
                    },
                },
                [] => (Target::Other, rest),
            };
            return Self {
                options,
                target,
                arguments,
            };
        }
    }
}

/// Whether these letters after a `-` are complete options, such as `u`, `OO` or `Wignore`.
fn is_option(letters: &str) -> bool {
    let rest = letters.trim_start_matches(|c| "bBdEiIOPqsSuvx".contains(c));
    !letters.is_empty() && (rest.is_empty() || rest.len() > 1 && rest.starts_with(['W', 'X']))
}

/// Whether the word names a Python interpreter.
pub(super) fn is_python(word: &str) -> bool {
    let name = last_segment(word);
    name.starts_with("python") && !name.ends_with(".py") && !word.contains(char::is_whitespace)
}
