//! Parses the `.env` files of `--env-file`. Pure. Errors never quote a line, because it may hold a secret.
//!
//! The syntax is what Docker and the dotenv libraries have in common. Values are literal: `$NAME` is not expanded.

/// One assignment.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) line: usize,
    pub(super) name: String,
    /// `None`: the line has only a name, and the value comes from the user's shell.
    pub(super) value: Option<String>,
}

/// The assignments in order, or the number of the first invalid line and its problem.
pub(super) fn parse(text: &str) -> Result<Vec<Entry>, (usize, &'static str)> {
    let mut entries = Vec::new();
    let mut lines = (1..).zip(text.lines());
    while let Some((line, text)) = lines.next() {
        let text = text.trim_start();
        if text.is_empty() || text.starts_with('#') {
            continue;
        }
        let text = text.strip_prefix("export ").unwrap_or(text);
        let (name, value) = match text.split_once('=') {
            Some((name, value)) => (name.trim(), Some(value)),
            None => (text.trim(), None),
        };
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
        if name.is_empty() || !name.chars().all(is_allowed) {
            return Err((line, "expected NAME=VALUE"));
        }
        let mut following = lines.by_ref().map(|(_, text)| text);
        let value = value.map(|value| read_value(value, &mut following));
        entries.push(Entry {
            line,
            name: name.to_owned(),
            value: value.transpose().map_err(|problem| (line, problem))?,
        });
    }
    Ok(entries)
}

/// Reads the text after `=`. A quoted value may continue on the following lines.
fn read_value<'a>(
    text: &'a str,
    following: &mut impl Iterator<Item = &'a str>,
) -> Result<String, &'static str> {
    let mut chars = text.trim_start().chars();
    let Some(quote @ ('"' | '\'')) = chars.next() else {
        let comment = [" #", "\t#"].iter().filter_map(|it| text.find(it)).min();
        return Ok(text[..comment.unwrap_or(text.len())].trim().to_owned());
    };
    let mut value = String::new();
    loop {
        match chars.next() {
            None => {
                chars = following.next().ok_or("the quote is not closed")?.chars();
                value.push('\n');
            }
            Some(c) if c == quote => break,
            Some('\\') if quote == '"' => match chars.next() {
                Some('n') => value.push('\n'),
                Some(c @ ('"' | '\\' | '$')) => value.push(c),
                other => value.extend(['\\'].into_iter().chain(other)),
            },
            Some(c) => value.push(c),
        }
    }
    match chars.as_str().trim_start().chars().next() {
        None | Some('#') => Ok(value),
        Some(_) => Err("there is text after the closing quote; quote the whole value"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_as_people_write_them() {
        let text = "# settings\r\n\r\nA=1\r\nexport B = two words # note\nC=\"x # \\\"y\\\"\\n\" # note\nD='$A\n\\n'\nE=\nF\nG=a=b#c\n";
        let entries = parse(text).unwrap();
        let pairs: Vec<_> = entries
            .iter()
            .map(|it| (it.name.as_str(), it.value.as_deref()))
            .collect();
        let expected = [
            ("A", Some("1")),
            ("B", Some("two words")),
            ("C", Some("x # \"y\"\n")),
            ("D", Some("$A\n\\n")),
            ("E", Some("")),
            ("F", None),
            ("G", Some("a=b#c")),
        ];
        assert_eq!(pairs, expected);
        assert_eq!(entries[4].line, 8);
    }

    #[test]
    fn an_invalid_line_is_named_by_its_number() {
        for text in ["A=1\nB: 2", "A=1\n=2", "A=1\nB=\"open\nC=3", "A=1\nB='x'y"] {
            assert_eq!(parse(text).unwrap_err().0, 2, "{text}");
        }
    }
}
