//! Splits shell text into words and operators, well enough to find the files that it names. Pure.
//! It expands nothing.

use std::ops::Range;

const OPERATORS: &str = ";|&<>()\n";

/// A word without its quotes, or one character of an operator.
#[derive(Debug)]
pub(super) struct Word {
    pub(super) text: String,
    pub(super) span: Range<usize>,
    pub(super) is_operator: bool,
}

pub(super) fn split(line: &str) -> Vec<Word> {
    let mut words = Vec::new();
    let mut chars = line.char_indices().peekable();
    while let Some(&(start, first)) = chars.peek() {
        let (mut text, mut quote) = (String::new(), None);
        let is_operator = OPERATORS.contains(first);
        if is_operator || first.is_whitespace() {
            chars.next();
            text.extend(is_operator.then_some(first));
        } else if first == '#' {
            while chars.next_if(|(_, c)| *c != '\n').is_some() {}
        } else {
            while let Some((_, c)) = chars
                .next_if(|(_, c)| quote.is_some() || !(c.is_whitespace() || OPERATORS.contains(*c)))
            {
                match (quote, c) {
                    (None | Some('"'), '\\') => {
                        text.extend(chars.next().map(|(_, c)| c).filter(|c| *c != '\n'))
                    }
                    (None, '\'' | '"') => quote = Some(c),
                    _ if quote == Some(c) => quote = None,
                    _ => text.push(c),
                }
            }
        }
        if !text.is_empty() {
            let span = start..chars.peek().map_or(line.len(), |(end, _)| *end);
            words.push(Word {
                text,
                span,
                is_operator,
            });
        }
    }
    words
}

/// Splits `--key=value`. The key of any other word is the flag or redirection before it.
pub(super) fn key_and_value<'a>(before: &'a str, word: &'a str) -> (&'a str, &'a str) {
    let flag = if before.starts_with(['-', '>']) && !before.contains('=') || before == "tee" {
        before
    } else {
        ""
    };
    word.split_once('=').unwrap_or((flag, word))
}

/// Whether a flag or a key suggests that its path is written and not read.
pub(super) fn is_output(key: &str) -> bool {
    const STARTS: [&str; 11] = [
        "out", "log", "save", "dump", "write", "result", "report", "export", "dest", "cache", "tee",
    ];
    let lower = key.to_lowercase();
    let mut parts = lower.split(|c: char| !c.is_alphabetic());
    matches!(key, ">" | "-o")
        || parts.any(|part| STARTS.iter().any(|start| part.starts_with(start)))
}

#[cfg(test)]
mod tests {
    #[test]
    fn quotes_comments_and_continuations_are_removed() {
        let words = super::split("a 'b c'\"d\\\"\" \\\n é=1>x # it's\ny");
        let texts: Vec<&str> = words.iter().map(|word| word.text.as_str()).collect();
        assert_eq!(texts, ["a", "b cd\"", "é=1", ">", "x", "\n", "y"]);
    }
}
