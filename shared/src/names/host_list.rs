//! Host lists as Slurm writes them: `gpu[01-40]`, `gpu[1-3,7],cpu1`, `rack[1-2]-gpu[1-4]`.
//!
//! The size of a range is checked before it is expanded, so no list can use much memory.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use crate::text::shorten::cut;

/// Most names in a list, counting repetitions.
pub const MAX_HOSTS: usize = 65_536;
/// Longest name.
const MAX_NAME_BYTES: usize = 320;

/// A text that is not a host list.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{list:?} is not a valid host list: {problem}")]
pub struct HostListError {
    list: String,
    problem: String,
}

/// Whether the text is more than a plain name.
#[must_use]
pub fn is_list(text: &str) -> bool {
    text.contains(|c| c == '[' || c == ']' || is_separator(c))
}

fn is_separator(c: char) -> bool {
    c == ',' || c.is_ascii_whitespace()
}

/// The names of a list in the order given, each once. Items are separated by commas or white space.
/// The first number of a range sets the width, so `gpu[08-10]` starts with `gpu08`. The characters
/// of the names are not checked.
///
/// # Errors
/// The list is malformed, empty, or has more than [`MAX_HOSTS`] names.
pub fn expand(list: &str) -> Result<Vec<String>, HostListError> {
    let error = |problem: String| HostListError {
        list: cut(list, 80).into_owned(),
        problem,
    };
    let mut in_brackets = false;
    let items = list.split(|c| {
        in_brackets = (in_brackets || c == '[') && c != ']';
        is_separator(c) && !in_brackets
    });
    let mut names = Vec::new();
    for item in items.filter(|item| !item.is_empty()) {
        let room = MAX_HOSTS - names.len();
        names.extend(expand_item(item, room).map_err(error)?);
    }
    if names.is_empty() {
        return Err(error("it names no host".to_owned()));
    }
    let mut seen = BTreeSet::new();
    names.retain(|name| seen.insert(name.clone()));
    Ok(names)
}

fn expand_item(item: &str, room: usize) -> Result<Vec<String>, String> {
    let unmatched = || "its brackets do not match; write ranges as gpu[01-04,07]".to_owned();
    let mut names = vec![String::new()];
    let mut rest = item;
    while !rest.is_empty() {
        let endings = if let Some(inside) = rest.strip_prefix('[') {
            let (ranges, after) = inside.split_once(']').ok_or_else(unmatched)?;
            rest = after;
            numbers(ranges)?
        } else {
            let (text, after) = rest.split_at(rest.find('[').unwrap_or(rest.len()));
            if text.contains(']') {
                return Err(unmatched());
            }
            rest = after;
            vec![text.to_owned()]
        };
        if names.len().saturating_mul(endings.len()) > room {
            return Err(too_many());
        }
        let longest = |texts: &[String]| texts.iter().map(String::len).max().unwrap_or(0);
        if longest(&names) + longest(&endings) > MAX_NAME_BYTES {
            return Err("a name is too long".to_owned());
        }
        let extended = names
            .iter()
            .flat_map(|name| endings.iter().map(move |ending| format!("{name}{ending}")));
        names = extended.collect();
    }
    Ok(names)
}

fn too_many() -> String {
    format!("it names more than {MAX_HOSTS} hosts")
}

/// The numbers of `01-04,07`.
fn numbers(ranges: &str) -> Result<Vec<String>, String> {
    let mut numbers = Vec::new();
    for text in ranges.split(',') {
        let (range, width) = range(text.trim()).ok_or_else(|| {
            let text = cut(text, 40);
            format!("{text:?} is neither a number nor an ascending range such as 01-04")
        })?;
        if range.end() - range.start() >= (MAX_HOSTS - numbers.len()) as u64 {
            return Err(too_many());
        }
        numbers.extend(range.map(|number| format!("{number:0width$}")));
    }
    Ok(numbers)
}

/// A number of at most 19 digits, which always fits.
pub(crate) fn number(digits: &str) -> Option<u64> {
    let is_plain = digits.len() < 20 && digits.bytes().all(|byte| byte.is_ascii_digit());
    digits.parse().ok().filter(|_| is_plain)
}

/// `01-04` or `7`, with the width to which its numbers are padded with zeros.
pub(crate) fn range(text: &str) -> Option<(RangeInclusive<u64>, usize)> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = number(first)?..=number(last)?;
    (!range.is_empty()).then_some((range, first.len()))
}

/// A sorted list that [`expand`] turns into the same names. Numbers at the ends of names become
/// ranges.
#[must_use]
pub fn compress<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    // By prefix, and whether a number follows it: the widths and values of the numbers.
    let mut groups: BTreeMap<(&str, bool), BTreeSet<(usize, u64)>> = BTreeMap::new();
    for name in names {
        let prefix = name.trim_end_matches(|c: char| c.is_ascii_digit());
        let digits = &name[prefix.len()..];
        let found = number(digits).map(|number| (digits.len(), number));
        let key = found.map_or((name, false), |_| (prefix, true));
        groups.entry(key).or_default().extend(found);
    }
    let items = groups.into_iter().map(|((prefix, _), numbers)| {
        let mut runs: Vec<(usize, u64, u64)> = Vec::new();
        for &(width, number) in &numbers {
            match runs.last_mut() {
                Some((padded, _, last))
                    if *last + 1 == number && format!("{number:0padded$}").len() == width =>
                {
                    *last = number;
                }
                _ => runs.push((width, number, number)),
            }
        }
        let runs = runs.into_iter().map(|(width, first, last)| {
            if first == last {
                format!("{first:0width$}")
            } else {
                format!("{first:0width$}-{last:0width$}")
            }
        });
        let runs = runs.collect::<Vec<_>>().join(",");
        match numbers.len() {
            0 | 1 => format!("{prefix}{runs}"),
            _ => format!("{prefix}[{runs}]"),
        }
    });
    items.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_expand_as_in_slurm() {
        for (list, names) in [
            ("gpu1", "gpu1"),
            ("gpu[08-10]", "gpu08 gpu09 gpu10"),
            ("gpu[9-10,007],cpu1", "gpu9 gpu10 gpu007 cpu1"),
            ("r[1-2]n[1,3].lab", "r1n1.lab r1n3.lab r2n1.lab r2n3.lab"),
            ("b a\nb,,gpu[1, 1-2]", "b a gpu1 gpu2"),
        ] {
            assert_eq!(expand(list).unwrap().join(" "), names, "{list}");
        }
        assert_eq!(expand("n[1-65536]").unwrap().len(), MAX_HOSTS);
    }

    #[test]
    fn malformed_and_huge_lists_are_refused() {
        let long = format!("{}[1-9]", "a".repeat(400));
        for (list, words) in [
            (" , ", "names no host"),
            ("a[1", "brackets"),
            ("a1]", "brackets"),
            ("a[]", "neither"),
            ("a[4-1]", "ascending"),
            ("a[1-]", "neither"),
            ("a[+1]", "neither"),
            ("a[[1]]", "neither"),
            ("a[0-9999999999999999999]", "more than 65536"),
            ("a[1-300][1-300]", "more than 65536"),
            ("a[1-65536],b", "more than 65536"),
            (&long, "too long"),
        ] {
            let error = expand(list).unwrap_err().to_string();
            assert!(error.contains(words), "{error}");
        }
    }

    #[test]
    fn a_compressed_list_names_the_same_hosts() {
        for (names, list) in [
            ("gpu03 gpu01 gpu02 gpu07 cpu1", "cpu1,gpu[01-03,07]"),
            ("n9 n10 n", "n,n[9-10]"),
            ("n1 n02 n09 n10 n011", "n[1,02,09-10,011]"),
            ("a.lab 7 8", "[7-8],a.lab"),
        ] {
            assert_eq!(compress(names.split(' ')), list);
            let expanded = BTreeSet::from_iter(expand(list).unwrap());
            assert_eq!(expanded, names.split(' ').map(str::to_owned).collect());
        }
    }
}
