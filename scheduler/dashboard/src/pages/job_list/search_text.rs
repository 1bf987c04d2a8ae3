//! Translates the text of the search field into the schedulers' filter syntax.
//!
//! | Text | Filter |
//! |---|---|
//! | `resnet` | `text ~ "*resnet*"`, which also finds display names and numbers |
//! | `lr-*` | `name ~ "lr-*"` |
//! | `vision/resnet` | `path ~ "vision/resnet/*"` |
//! | `exit_code != 0`, `user:ann` | The same comparison |
//!
//! All parts must match, and `AND` between them is optional. The schedulers check fields and
//! values.

use crate::view::text::{cut, ids};

/// Longer operators come before their prefixes.
const OPERATORS: [&str; 8] = ["!=", "<=", ">=", "=", "<", ">", ":", "~"];

/// The comparisons that the text stands for, or a sentence about its first error.
pub(super) fn terms(text: &str) -> Result<Vec<String>, String> {
    let mut terms = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let is_quoted = rest.starts_with(['"', '\'']);
        let word = take(&mut rest, |c| "=!<>:~".contains(c))?;
        let operator = OPERATORS.into_iter().find(|it| rest.starts_with(it));
        match (word.as_str(), operator) {
            ("AND", None) if !is_quoted => {}
            ("OR" | "NOT", None) if !is_quoted => {
                return Err(format!(
                    "{word} is not supported; a job must match all parts of a search"
                ));
            }
            ("", None) if is_quoted => {}
            ("", _) => {
                return Err(format!(
                    "expected a name or a field before {}",
                    cut(rest, 20)
                ));
            }
            (_, None) => terms.push(name_term(&word)),
            (field, Some(operator)) => {
                rest = rest.strip_prefix(operator).unwrap_or_default().trim_start();
                if rest.is_empty() {
                    return Err(format!(
                        "expected a value after {} {operator}",
                        cut(field, 20)
                    ));
                }
                terms.push(comparison(field, operator, &take(&mut rest, |_| false)?)?);
            }
        }
    }
    Ok(terms)
}

/// Removes a word or a quoted text, and the spaces after it, from the start of `rest`. A word also
/// ends where `ends` is true.
fn take(rest: &mut &str, ends: impl Fn(char) -> bool) -> Result<String, String> {
    let mut characters = rest.chars();
    let mut value = String::new();
    if let Some(quote) = characters.next().filter(|c| "\"'".contains(*c)) {
        loop {
            match characters.next() {
                None => {
                    return Err(format!(
                        "the quoted text is not closed; add {quote} at its end"
                    ));
                }
                Some('\\') => value.extend(characters.next()),
                Some(c) if c == quote => break,
                Some(c) => value.push(c),
            }
        }
        *rest = characters.as_str().trim_start();
    } else {
        let end = rest.find(|c: char| c.is_whitespace() || ends(c));
        let (word, after) = rest.split_at(end.unwrap_or(rest.len()));
        value.push_str(word);
        *rest = after.trim_start();
    }
    Ok(value)
}

fn comparison(field: &str, operator: &str, value: &str) -> Result<String, String> {
    let field = field.to_ascii_lowercase();
    if !field.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
        return Err(format!("{} is not a field", cut(&field, 20)));
    }
    let is_match = matches!(operator, "=" | ":" | "~");
    Ok(match field.as_str() {
        "workspace" if is_match => term("path", "~", &format!("{value}/*/*")),
        "experiment" if is_match && value.contains('/') => name_term(value),
        "experiment" if is_match => term("path", "~", &format!("*/{value}/*")),
        "name" | "user" | "cluster" if is_match && is_pattern(value) => term(&field, "~", value),
        _ => term(&field, operator, value),
    })
}

/// The comparison for a word without an operator.
pub(super) fn name_term(word: &str) -> String {
    let word = if word.starts_with("workspaces/") && word.contains("/experiments/") {
        ids(word)
    } else {
        word.to_owned()
    };
    let trimmed = word.trim_end_matches('/');
    match trimmed.matches('/').count() {
        0 if trimmed.len() < word.len() => term("path", "~", &format!("{trimmed}/*")),
        0 if is_pattern(&word) => term("name", "~", &word),
        0 => term("text", "~", &format!("*{word}*")),
        1 => term("path", "~", &format!("{trimmed}/*")),
        _ => term("path", "~", trimmed),
    }
}

fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?'])
}

/// One comparison. The value is quoted, so it cannot add another comparison.
pub(crate) fn term(field: &str, operator: &str, value: &str) -> String {
    let value = value.replace('\\', "\\\\").replace('"', "\\\"");
    format!("{field} {operator} \"{value}\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_patterns_paths_and_comparisons_are_understood() {
        for (text, filter) in [
            ("", ""),
            (" LR ", r#"text ~ "*LR*""#),
            ("lr-*", r#"name ~ "lr-*""#),
            ("vision/resnet", r#"path ~ "vision/resnet/*""#),
            ("vision/", r#"path ~ "vision/*""#),
            ("workspaces/w/experiments/e/jobs/j", r#"path ~ "w/e/j""#),
            ("experiment:e", r#"path ~ "*/e/*""#),
            ("name = lr-?", r#"name ~ "lr-?""#),
            ("State:failed lr", r#"state : "failed" AND text ~ "*lr*""#),
            (
                r#"exit_code!=0 AND user = 'a "b"' creation_time > 2031-05-17T08:30:00Z"#,
                r#"exit_code != "0" AND user = "a \"b\"" AND creation_time > "2031-05-17T08:30:00Z""#,
            ),
        ] {
            assert_eq!(terms(text).unwrap().join(" AND "), filter, "{text}");
        }
    }

    #[test]
    fn an_unreadable_text_is_an_error() {
        for (text, words) in [
            ("user =", "expected a value"),
            ("= 3", "expected a name"),
            ("!", "expected a name"),
            ("a !b", "expected a name"),
            ("'open", "not closed"),
            ("a OR b", "not supported"),
            ("\"a = b AND c\" = d", "is not a field"),
        ] {
            assert!(terms(text).unwrap_err().contains(words), "{text}");
        }
    }
}
