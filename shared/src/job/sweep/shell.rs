//! Rewrites command lines so that bash itself expands the values of parameters.
//!
//! A value that is pasted into a command line becomes shell syntax: a quote ends a string, and `;`
//! starts another command. `$PARAM_X` is therefore rewritten to `${PARAM_X-}`, which
//! [`super::Template`] does not replace and which refers to the environment variable that every
//! task has. Where bash does not expand variables (in single quotes, after `<<'END'`), the quoting
//! is interrupted, because pasted values have always worked there: `'{"lr": $PARAM_LR}'` becomes
//! `'{"lr": '"${PARAM_LR-}"'}'`. Text that another shell reads, as in `bash -c '...'`, gets the
//! variable reference itself.
//!
//! This module parses only enough bash to find the quotes. If it misreads a command line, the
//! result is an unexpanded variable where a value should be, never a pasted value where a variable
//! should be.

use std::collections::BTreeSet;

use super::values::PREFIX;
use crate::job::programs::is_script;
use crate::job::variables::reference;

/// Deeper nesting is treated as plain text.
const MAX_DEPTH: u32 = 64;

/// Rewrites a command line so that the shell expands these parameters as variables. `names` have no
/// prefix.
pub(super) fn by_variables(text: &str, names: &BTreeSet<&str>) -> String {
    let is_in = |name: &&str| text.contains(&format!("{PREFIX}{name}"));
    if !names.iter().any(is_in) {
        return text.to_owned();
    }
    let mut reader = Reader {
        text,
        at: 0,
        out: String::with_capacity(text.len() + 16),
        names,
        depth: 0,
        documents: Vec::new(),
        words: Words::default(),
    };
    while reader.at < text.len() {
        reader.commands(None);
        // An unmatched closing bracket.
        reader.copy(1);
    }
    reader.out
}

/// A here-document, whose body starts after the current line.
struct Document {
    end: String,
    /// With `<<-`, tabs before the delimiter are ignored.
    is_indented: bool,
    /// With a quoted delimiter, the shell expands nothing in the body.
    is_quoted: bool,
}

struct Reader<'a> {
    text: &'a str,
    at: usize,
    out: String,
    names: &'a BTreeSet<&'a str>,
    depth: u32,
    documents: Vec<Document>,
    words: Words,
}

impl<'a> Reader<'a> {
    fn rest(&self) -> &'a str {
        self.text.get(self.at..).unwrap_or_default()
    }

    fn next(&self) -> Option<char> {
        self.rest().chars().next()
    }

    /// Copies characters to the output unchanged.
    fn copy(&mut self, characters: usize) {
        let rest = self.rest();
        let end = rest
            .char_indices()
            .nth(characters)
            .map_or(rest.len(), |(at, _)| at);
        self.out.push_str(&rest[..end]);
        self.at += end;
    }

    /// The parameter that is referenced at the current position, and the reference's length in
    /// bytes.
    fn parameter(&self) -> Option<(&'a str, usize)> {
        let rest = self.rest();
        let (name, after) = reference(rest)?;
        let known = self.names.contains(name.strip_prefix(PREFIX)?);
        known.then_some((name, rest.len() - after.len()))
    }

    /// Commands up to `end`, a bracket or a backquote, or to the end of the text.
    fn commands(&mut self, end: Option<char>) {
        let mut open = 0_u32;
        while let Some(character) = self.next() {
            match character {
                _ if Some(character) == end && open == 0 => return,
                '\\' => {
                    self.words.push('x');
                    self.copy(2);
                }
                '\'' => {
                    let is_script = self.words.is_script();
                    self.words.push('x');
                    self.copy(1);
                    self.single(is_script);
                }
                '"' => {
                    self.words.push('x');
                    self.copy(1);
                    self.double(Some('"'));
                }
                '$' => {
                    self.dollar(true);
                    self.words.push('x');
                }
                '`' => self.nested(1, '`'),
                '(' => {
                    self.words.end_command();
                    open += 1;
                    self.copy(1);
                }
                ')' => {
                    self.words.end_command();
                    open = open.saturating_sub(1);
                    self.copy(1);
                }
                '#' if self.words.is_between() => {
                    let rest = self.rest();
                    let line = rest.find('\n').unwrap_or(rest.len());
                    self.plain(self.at + line);
                }
                '<' if self.rest().starts_with("<<<") => self.copy(3),
                '<' if self.rest().starts_with("<<") => self.document(),
                '\n' => {
                    self.words.end_command();
                    self.copy(1);
                    self.documents();
                }
                ';' | '|' | '&' => {
                    self.words.end_command();
                    self.copy(1);
                }
                character => {
                    self.words.push(character);
                    self.copy(1);
                }
            }
        }
    }

    /// Reads nested commands, whose opening token has `opening` characters.
    fn nested(&mut self, opening: usize, end: char) {
        self.copy(opening);
        if self.depth >= MAX_DEPTH {
            return;
        }
        self.depth += 1;
        let words = std::mem::take(&mut self.words);
        self.commands(Some(end));
        self.words = words;
        self.depth -= 1;
        self.copy(1);
    }

    /// The rest of a text in single quotes.
    fn single(&mut self, is_script: bool) {
        let rest = self.rest();
        let end = self.at + rest.find('\'').unwrap_or(rest.len());
        if is_script {
            self.plain(end);
        } else {
            self.opened(end, "'", "'");
        }
        self.copy(1);
    }

    /// The rest of a text in `$'...'`.
    fn escaped(&mut self) {
        let bytes = self.text.as_bytes();
        let mut end = self.at;
        while end < bytes.len() && bytes[end] != b'\'' {
            end += if bytes[end] == b'\\' { 2 } else { 1 };
        }
        self.opened(end.min(bytes.len()), "'", "$'");
        self.copy(1);
    }

    /// Copies quoted text up to `end`, closing the quotes before each parameter and reopening them
    /// after it.
    fn opened(&mut self, end: usize, close: &str, open: &str) {
        while self.at < end {
            match self.parameter() {
                Some((name, used)) => {
                    self.out.push_str(&format!("{close}\"${{{name}-}}\"{open}"));
                    self.at += used;
                }
                None => self.copy(1),
            }
        }
    }

    /// Like [`opened`](Self::opened), without changing quotes.
    fn plain(&mut self, end: usize) {
        while self.at < end {
            if !self.variable() {
                self.copy(1);
            }
        }
    }

    fn variable(&mut self) -> bool {
        let Some((name, used)) = self.parameter() else {
            return false;
        };
        self.out.push_str(&format!("${{{name}-}}"));
        self.at += used;
        true
    }

    /// Reads the rest of a double-quoted string or, if `end` is `None`, of text with the same
    /// rules.
    fn double(&mut self, end: Option<char>) {
        while let Some(character) = self.next() {
            match character {
                _ if Some(character) == end => {
                    self.copy(1);
                    return;
                }
                '\\' => self.copy(2),
                '`' => self.nested(1, '`'),
                '$' => self.dollar(false),
                _ => self.copy(1),
            }
        }
    }

    /// Reads any construct that starts with `$`.
    fn dollar(&mut self, outside_quotes: bool) {
        let rest = self.rest();
        if self.variable() {
        } else if rest.starts_with("$((") {
            self.copy(3);
            self.enclosed('(', ')', 1, false);
        } else if rest.starts_with("$(") {
            self.nested(2, ')');
        } else if rest.starts_with("${") {
            self.copy(2);
            self.enclosed('{', '}', 0, outside_quotes);
        } else if outside_quotes && rest.starts_with("$'") {
            self.copy(2);
            self.escaped();
        } else {
            self.copy(1);
        }
    }

    /// Reads the rest of a bracketed expression, which may contain quotes and further expressions.
    /// `inner` counts the additional open brackets.
    fn enclosed(&mut self, open: char, close: char, mut inner: u32, has_single: bool) {
        if self.depth >= MAX_DEPTH {
            return;
        }
        self.depth += 1;
        while let Some(character) = self.next() {
            match character {
                '\\' => self.copy(2),
                '`' => self.nested(1, '`'),
                '$' => self.dollar(false),
                '"' => {
                    self.copy(1);
                    self.double(Some('"'));
                }
                '\'' if has_single => {
                    self.copy(1);
                    self.single(false);
                }
                _ => {
                    self.copy(1);
                    if character == open {
                        inner += 1;
                    } else if character == close && inner == 0 {
                        break;
                    } else if character == close {
                        inner -= 1;
                    }
                }
            }
        }
        self.depth -= 1;
    }

    /// Reads `<<END`. A quoted delimiter loses its quotes, and special characters in the body are
    /// escaped instead.
    fn document(&mut self) {
        self.copy(2);
        let is_indented = self.next() == Some('-');
        if is_indented {
            self.copy(1);
        }
        while matches!(self.next(), Some(' ' | '\t')) {
            self.copy(1);
        }
        let rest = self.rest();
        let length = rest
            .find(|c: char| c.is_whitespace() || ";|&()<>".contains(c))
            .unwrap_or(rest.len());
        let written = &rest[..length];
        let end = written.replace(['\'', '"', '\\'], "");
        let is_plain =
            !end.is_empty() && end.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        if !is_plain {
            // A shift operator, or a delimiter that needs its quotes.
            return;
        }
        self.out.push_str(&end);
        self.at += length;
        self.documents.push(Document {
            is_quoted: written != end,
            end,
            is_indented,
        });
    }

    /// Reads the bodies of the previous line's here-documents.
    fn documents(&mut self) {
        for document in std::mem::take(&mut self.documents) {
            while self.at < self.text.len() {
                let rest = self.rest();
                let line = rest.find('\n').map_or(rest.len(), |at| at + 1);
                let shown = rest[..line].trim_end_matches('\n');
                let shown = if document.is_indented {
                    shown.trim_start_matches('\t')
                } else {
                    shown
                };
                let is_end = shown == document.end;
                let end = self.at + line;
                while self.at < end {
                    match self.next() {
                        Some('\\' | '`' | '$') if document.is_quoted => {
                            if !self.variable() {
                                self.out.push('\\');
                                self.copy(1);
                            }
                        }
                        Some('\\') => self.copy(2),
                        Some('`') => self.nested(1, '`'),
                        Some('$') => self.dollar(false),
                        _ => self.copy(1),
                    }
                }
                if is_end {
                    break;
                }
            }
        }
    }
}

/// The words of the current simple command, which show whether another shell will parse the next
/// word.
#[derive(Default)]
struct Words {
    before: Vec<String>,
    word: String,
}

impl Words {
    /// Longest list, and longest word, that are kept.
    const MAX: usize = 64;

    fn push(&mut self, character: char) {
        if !character.is_whitespace() {
            if self.word.len() < Self::MAX {
                self.word.push(character);
            }
        } else if !self.word.is_empty() {
            if self.before.len() >= Self::MAX {
                self.before.remove(0);
            }
            self.before.push(std::mem::take(&mut self.word));
        }
    }

    fn end_command(&mut self) {
        self.before.clear();
        self.word.clear();
    }

    /// Whether a word may begin here.
    fn is_between(&self) -> bool {
        self.word.is_empty()
    }

    /// Whether a word that begins here is a script for another shell.
    fn is_script(&self) -> bool {
        self.word.is_empty() && is_script(&self.before)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALUES: [&str; 12] = [
        "two words",
        "it's",
        "say \"hi\"",
        "costs $5",
        "a$HOME",
        "a;b",
        "größe",
        "{\"lr\": 0.1}",
        "5 `echo x`",
        "R&D (old) #1",
        "back\\slash \\n",
        "x\nEND\necho injected",
    ];

    fn output(command: &str, value: &str) -> String {
        let output = std::process::Command::new("/bin/bash")
            .args(["-c", command])
            .env("PARAM_X", value)
            .env("HOME", "/home")
            .output()
            .unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stderr), "", "{command}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Wherever a parameter stands, the value arrives as it is, and the text around it as before.
    #[test]
    fn every_value_arrives_as_typed_in_any_shell_context() {
        let names = BTreeSet::from(["X"]);
        for (command, before, after) in [
            ("printf %s \"$PARAM_X\"", "", ""),
            ("printf %s \"<${PARAM_X}>\"", "<", ">"),
            ("printf %s '<$PARAM_X>'", "<", ">"),
            (
                "printf %s '{\"lr\": \"$PARAM_X\", \"a\": \"$HOME\"}'",
                "{\"lr\": \"",
                "\", \"a\": \"$HOME\"}",
            ),
            ("printf %s $'a\\tb\\'$PARAM_X'", "a\tb'", ""),
            ("printf %s \"$(printf %s 'x$PARAM_X')\"", "x", ""),
            ("printf %s \"`printf %s \"$PARAM_X\"`\"", "", ""),
            ("printf %s \"${NONE:-$PARAM_X}\"", "", ""),
            ("bash -c 'printf %s \"$PARAM_X\"'", "", ""),
            ("/bin/bash -eo pipefail -c 'printf %s \"$PARAM_X\"'", "", ""),
            ("eval 'printf %s \"$PARAM_X\"'", "", ""),
            ("# don't $PARAM_X\nprintf %s '$PARAM_X'", "", ""),
            ("cat <<END\nit's \"$PARAM_X\"\nEND", "it's \"", "\"\n"),
            (
                "cat <<'END'; printf %s '$PARAM_X' >/dev/null\n`a` $HOME \\$PARAM_X|\nEND",
                "`a` $HOME \\",
                "|\n",
            ),
            ("cat <<-\\END\n\t'$PARAM_X\n\tEND\n: it is over", "'", "\n"),
            ("x=$((2 << 1)); printf %s \"$x$PARAM_X\"", "4", ""),
            ("cat <<<\"$PARAM_X\"", "", "\n"),
        ] {
            let written = by_variables(command, &names);
            for value in VALUES {
                let expected = format!("{before}{value}{after}");
                assert_eq!(output(&written, value), expected, "{command}\n{written}");
            }
        }
    }

    #[test]
    fn everything_else_stays_as_it_is() {
        let names = BTreeSet::from(["X"]);
        for text in [
            "train --lr $PARAM_XY ${PARAM_X:-1} \\$HOME 'a' \"b\" $(ls | wc -l) # c",
            "case $a in x) echo 'y';; esac",
            "a ) b ' c",
            "echo \"$((1 + 2))\" ${a[0]} $'\\'' $",
            "",
            "\\",
            "x <<",
        ] {
            assert_eq!(by_variables(text, &names), text);
        }
    }

    #[test]
    fn deep_nesting_is_handled() {
        let names = BTreeSet::from(["X"]);
        for open in ["$(", "`", "${a:-", "$((", "\"$(", "'"] {
            let text = open.repeat(30_000) + "$PARAM_X";
            let written = by_variables(&text, &names);
            assert!(written.contains("${PARAM_X-}") || open == "'", "{open}");
        }
    }
}
