//! Splits shell text into words and operators, well enough to find its files and arguments. It
//! expands nothing.

use std::ops::Range;

const OPERATORS: &str = ";|&<>()\n";

/// A word without its quotes, or one character of an operator.
#[derive(Debug)]
pub struct Word {
    /// Without quotes and escapes.
    pub text: String,
    /// Its bytes in the line.
    pub span: Range<usize>,
    /// Whether it is an operator, such as `|` or a line feed.
    pub is_operator: bool,
}

/// The words and operators of a line, without comments.
#[must_use]
pub fn split(line: &str) -> Vec<Word> {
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

#[cfg(test)]
mod tests {
    #[test]
    fn quotes_comments_and_continuations_are_removed() {
        let words = super::split("a 'b c'\"d\\\"\" \\\n é=1>x # it's\ny");
        let texts: Vec<&str> = words.iter().map(|word| word.text.as_str()).collect();
        assert_eq!(texts, ["a", "b cd\"", "é=1", ">", "x", "\n", "y"]);
    }
}
