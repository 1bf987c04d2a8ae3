//! Finds characters that look like a space, a quote or nothing, as in text copied from a web page or a chat. Parsers give them no special
//! meaning, so the resulting errors do not name the cause.

/// A character that is not what it looks like.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lookalike {
    /// Line, from 1.
    pub line: usize,
    /// Column, from 1, in characters.
    pub column: usize,
    /// What it is, and what to write instead.
    pub message: String,
}

/// The first such character of each line, outside of `#` comments.
pub fn find(text: &str) -> impl Iterator<Item = Lookalike> {
    let lines = text.trim_start_matches('\u{feff}').lines().zip(1..);
    lines.filter_map(|(text, line)| {
        let (column, message) = in_line(text)?;
        Some(Lookalike {
            line,
            column,
            message,
        })
    })
}

/// A clause to append to an error at this byte of the text. Empty if that line has no such character.
#[must_use]
pub fn hint(text: &str, offset: usize) -> String {
    let line = text.get(..offset).unwrap_or(text).matches('\n').count() + 1;
    let found = find(text).find(|found| found.line == line);
    found.map_or_else(String::new, |found| {
        format!("; column {} has {}", found.column, found.message)
    })
}

fn in_line(line: &str) -> Option<(usize, String)> {
    const SPACE: &str = "replace it with a normal space";
    let (mut previous, mut starts_value) = (' ', true);
    for (c, column) in line.chars().zip(1..) {
        let found = match c {
            '#' if previous == ' ' => return None,
            '\u{a0}' | '\u{2007}' | '\u{202f}' => Some(("a no-break space", SPACE)),
            '\u{2000}'..='\u{200a}' | '\u{205f}' | '\u{3000}' => Some(("a Unicode space", SPACE)),
            '\u{ad}' | '\u{200b}' | '\u{200e}' | '\u{200f}' | '\u{2060}' | '\u{feff}' => {
                Some(("an invisible character", "delete it"))
            }
            '\u{2018}'..='\u{201f}' if starts_value => {
                Some(("a typographic quote", "replace it with a straight quote"))
            }
            _ => None,
        };
        if let Some((what, remedy)) = found {
            return Some((column, format!("{what} (U+{:04X}); {remedy}", u32::from(c))));
        }
        if c != ' ' {
            starts_value = ":=-[{,".contains(c);
        }
        previous = c;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookalikes_are_named_and_ordinary_text_is_not() {
        let text = "\u{feff}a:\u{a0}1\nb: it’s “größe” # \u{a0}\nc\u{200b} = 1\nd: “x”\n";
        let places: Vec<_> = find(text).map(|it| (it.line, it.column)).collect();
        assert_eq!(places, [(1, 3), (3, 2), (4, 4)]);
        assert!(hint(text, 3).contains("column 3 has a no-break space (U+00A0)"));
        assert_eq!(hint(text, text.find('b').unwrap()), "");
    }
}
