//! Path patterns of `trainyard file` and `job file get`: `*`, `?` and `[a-z]` within a name, and
//! `**` for any number of directories. Pure.
//!
//! Every text is a valid pattern: braces, backslashes and an unclosed `[` match themselves. The
//! crate `glob` does the matching because it compares characters. `globset` compares bytes, so its
//! `?` would not match `é`.

use glob::MatchOptions;

/// Whether a path contains a wildcard.
pub(crate) fn is_pattern(path: &str) -> bool {
    path.contains(['*', '?'])
}

/// Splits a path into the directories before the first wildcard and the remaining pattern, if any.
pub(crate) fn split(path: &str) -> (String, Option<String>) {
    let parts: Vec<&str> = path.split('/').collect();
    let plain = parts.iter().take_while(|part| !is_pattern(part)).count();
    let (base, rest) = parts.split_at(plain);
    (base.join("/"), (!rest.is_empty()).then(|| rest.join("/")))
}

/// Whether a path, or one of its parent directories, matches a pattern.
pub(crate) fn matches(pattern: &str, path: &str) -> bool {
    let parts: Vec<String> = pattern.split('/').map(glob_syntax).collect();
    let options = MatchOptions {
        require_literal_separator: true,
        ..MatchOptions::new()
    };
    let parents = path.match_indices('/').map(|(at, _)| &path[..at]);
    glob::Pattern::new(&parts.join("/")).is_ok_and(|glob| {
        parents
            .chain([path])
            .any(|path| glob.matches_with(path, options))
    })
}

/// Whether something below a directory can match a pattern. `**` does not descend into a link, as
/// in shells.
pub(crate) fn may_match_below(pattern: &str, directory: &str, is_link: bool) -> bool {
    let depth = directory.split('/').count();
    let parts: Vec<&str> = pattern.split('/').collect();
    if parts.iter().take(depth).any(|part| *part == "**") {
        !is_link
    } else {
        depth < parts.len() && matches(&parts[..depth].join("/"), directory)
    }
}

/// Rewrites what `glob` rejects or reads differently in one path component: repeated `*`, `[^...]`
/// and an unclosed `[`.
fn glob_syntax(component: &str) -> String {
    if component == "**" {
        return component.to_owned();
    }
    let mut glob = String::new();
    let mut rest = component.chars();
    while let Some(next) = rest.next() {
        match next {
            '*' if glob.ends_with('*') => {}
            '[' => {
                let negated = rest.as_str().strip_prefix(['!', '^']);
                let class = negated.unwrap_or(rest.as_str());
                // A `]` in the first position is a member of the class.
                match class.char_indices().skip(1).find(|(_, c)| *c == ']') {
                    Some((end, _)) => {
                        glob.push_str(if negated.is_some() { "[!" } else { "[" });
                        glob.push_str(&class[..=end]);
                        rest = class[end + 1..].chars();
                    }
                    None => glob.push_str("[[]"),
                }
            }
            other => glob.push(other),
        }
    }
    glob
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_fit_as_in_shells() {
        for (pattern, path, fits) in [
            ("*.pt", "model.pt", true),
            ("*.pt", "runs/model.pt", false),
            ("*/model-??.pt", "a/model-10.pt", true),
            ("*/model-??.pt", "a/model-1.pt", false),
            ("**/model.pt", "a/b/model.pt", true),
            ("**/model.pt", "model.pt", true),
            ("run-*", "run-1/logs/x", true),
            ("**", "a/b", true),
            ("a*b*c", "aXbYbZc", true),
            ("a*b*c", "aXbYbZ", false),
            ("*.py[cod]", "a.pyc", true),
            ("*.py[cod]", "a.py", false),
            ("run-[!0-8]", "run-9", true),
            ("run-[!0-8]", "run-3", false),
            ("run-[^0-8]", "run-9", true),
            ("a[", "a[", true),
            ("a[/b]*", "a[/b]", true),
            ("[]a]*", "]", true),
            ("[z-a]*", "m", false),
            ("*.{a,b}", "x.a", false),
            ("*.{a,b}", "x.{a,b}", true),
            (r"a\*", r"a\b", true),
            ("a**b", "aXb", true),
            ("a**b", "a/b", false),
            ("a/**", "a", false),
            ("caf?", "café", true),
            ("[à-ü]*", "é", true),
            ("*", ".hidden", true),
            ("*.PT", "a.pt", false),
        ] {
            assert_eq!(matches(pattern, path), fits, "{pattern} {path}");
        }
    }

    #[test]
    fn the_directories_before_a_pattern_are_known() {
        let rest = |text: &str| Some(text.to_owned());
        assert_eq!(split("a/b/*.pt"), ("a/b".into(), rest("*.pt")));
        assert_eq!(split("*/x"), (String::new(), rest("*/x")));
        assert_eq!(split("a/b"), ("a/b".into(), None));
    }
}
