//! Patterns of paths, as shells and git have them: `*`, `?` and `[a-z]` within a name, `**` for any directories. Pure.

/// Whether a path has a pattern in it.
pub(crate) fn is_pattern(path: &str) -> bool {
    path.contains(['*', '?'])
}

/// The directories before the first pattern, and the pattern below them, if there is one.
pub(crate) fn split(path: &str) -> (String, Option<String>) {
    let parts: Vec<&str> = path.split('/').collect();
    let plain = parts.iter().take_while(|part| !is_pattern(part)).count();
    let (base, rest) = parts.split_at(plain);
    (base.join("/"), (!rest.is_empty()).then(|| rest.join("/")))
}

/// Whether a path, or a directory on the way to it, fits a pattern.
pub(crate) fn matches(pattern: &str, path: &str) -> bool {
    let ends = path.match_indices('/').map(|(at, _)| &path[..at]);
    ends.chain([path]).any(|path| matches_whole(pattern, path))
}

/// Whether a path itself fits a pattern.
pub(crate) fn matches_whole(pattern: &str, path: &str) -> bool {
    let pattern: Vec<&str> = pattern.split('/').collect();
    let path: Vec<&str> = path.split('/').collect();
    parts(&pattern, &path)
}

fn parts(pattern: &[&str], path: &[&str]) -> bool {
    match (pattern, path) {
        ([], path) => path.is_empty(),
        // At the end it stands for all that is in a directory.
        (["**"], path) => !path.is_empty(),
        (["**", rest @ ..], path) => (0..=path.len()).any(|skipped| parts(rest, &path[skipped..])),
        ([first, rest @ ..], [name, below @ ..]) => {
            let name: Vec<char> = name.chars().collect();
            characters(&Part::read(first), &name) && parts(rest, below)
        }
        (_, []) => false,
    }
}

/// What a character of a name is compared with.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    /// Any number of any characters.
    Star,
    /// Any one.
    One,
    /// This one.
    Plain(char),
    /// One of these ranges, or none of them.
    Of(bool, Vec<(char, char)>),
}

impl Part {
    fn read(pattern: &str) -> Vec<Part> {
        let mut parts = Vec::new();
        let mut rest = pattern.chars();
        while let Some(next) = rest.next() {
            parts.push(match next {
                '*' => Part::Star,
                '?' => Part::One,
                '[' => match class(rest.as_str()) {
                    Some((part, after)) => {
                        rest = after.chars();
                        part
                    }
                    None => Part::Plain('['),
                },
                plain => Part::Plain(plain),
            });
        }
        parts
    }

    fn fits(&self, name: char) -> bool {
        match self {
            Part::Star => false,
            Part::One => true,
            Part::Plain(plain) => *plain == name,
            Part::Of(inside, ranges) => {
                ranges
                    .iter()
                    .any(|(from, to)| (*from..=*to).contains(&name))
                    == *inside
            }
        }
    }
}

/// What stands behind a `[`, and what comes after its `]`.
fn class(text: &str) -> Option<(Part, &str)> {
    let (inside, text) = match text.strip_prefix(['!', '^']) {
        Some(rest) => (false, rest),
        None => (true, text),
    };
    // A bracket at the beginning is meant itself.
    let end = text.char_indices().skip(1).find(|(_, c)| *c == ']')?.0;
    let characters: Vec<char> = text[..end].chars().collect();
    let mut ranges = Vec::new();
    let mut left = &characters[..];
    while let [from, rest @ ..] = left {
        left = match rest {
            ['-', to, after @ ..] => {
                ranges.push((*from, *to));
                after
            }
            _ => {
                ranges.push((*from, *from));
                rest
            }
        };
    }
    Some((Part::Of(inside, ranges), &text[end + 1..]))
}

/// Goes back to the last `*` alone, so that no name takes long.
fn characters(pattern: &[Part], name: &[char]) -> bool {
    let (mut p, mut n) = (0, 0);
    let mut star = None;
    while n < name.len() {
        match pattern.get(p) {
            Some(Part::Star) => {
                star = Some((p, n));
                p += 1;
            }
            Some(part) if part.fits(name[n]) => {
                p += 1;
                n += 1;
            }
            _ => match star {
                Some((at, taken)) => {
                    star = Some((at, taken + 1));
                    p = at + 1;
                    n = taken + 1;
                }
                None => return false,
            },
        }
    }
    pattern[p..].iter().all(|part| *part == Part::Star)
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
            ("a[", "a[", true),
        ] {
            assert_eq!(matches(pattern, path), fits, "{pattern} {path}");
        }
        assert!(!matches_whole("run-*", "run-1/logs/x"));
    }

    #[test]
    fn the_directories_before_a_pattern_are_known() {
        let rest = |text: &str| Some(text.to_owned());
        assert_eq!(split("a/b/*.pt"), ("a/b".into(), rest("*.pt")));
        assert_eq!(split("*/x"), (String::new(), rest("*/x")));
        assert_eq!(split("a/b"), ("a/b".into(), None));
    }
}
