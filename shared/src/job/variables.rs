//! Finds the variable references (`$NAME` and `${NAME}`) that agents expand in a job's environment
//! variables and paths, and computes the expanded length. Pure. It never builds the expanded text,
//! because eight short variables can expand to a gigabyte.

use std::collections::BTreeMap;

/// The kernel's `MAX_ARG_STRLEN`: the limit for `NAME=VALUE` and its terminating NUL.
pub const MAX_VARIABLE_BYTES: usize = 128 << 10;
/// The limit for all of a job's variables. The kernel allows 2 MiB, including the node's variables
/// and the command line.
pub const MAX_VARIABLES_BYTES: usize = 1 << 20;

/// Splits `$NAME...` or `${NAME}...`, which `text` begins with, into the name and what follows.
#[must_use]
pub fn reference(text: &str) -> Option<(&str, &str)> {
    let after_dollar = text.strip_prefix('$')?;
    let braced = after_dollar.strip_prefix('{');
    let start = braced.unwrap_or(after_dollar);
    let end = start.find(|c: char| !(c.is_ascii_alphanumeric() || c == '_'));
    let (name, mut after) = start.split_at(end.unwrap_or(start.len()));
    if braced.is_some() {
        after = after.strip_prefix('}')?;
    }
    is_name(name).then_some((name, after))
}

/// Whether a shell takes it as the name of a variable.
fn is_name(name: &str) -> bool {
    !name.is_empty()
        && !name.starts_with(|c: char| c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

/// Whether only Trainyard may set this variable.
#[must_use]
pub fn is_reserved(name: &str) -> bool {
    name.starts_with("AZ_BATCHAI_")
        || name.starts_with("AZ_BATCH_")
        || name.starts_with("TRAINYARD_")
}

/// The length of `text` after expansion. `of` gives the length of each variable.
#[must_use]
pub fn length(text: &str, of: impl Fn(&str) -> usize) -> usize {
    let mut bytes = 0_usize;
    let mut rest = text;
    while let Some(at) = rest.find(['$', '\\']) {
        let (before, tail) = rest.split_at(at);
        bytes = bytes.saturating_add(before.len());
        let (length, after) = if let Some(after) = tail.strip_prefix("\\$") {
            (1, after)
        } else if let Some((name, after)) = reference(tail) {
            (of(name), after)
        } else {
            (1, tail.get(1..).unwrap_or_default())
        };
        bytes = bytes.saturating_add(length);
        rest = after;
    }
    bytes.saturating_add(rest.len())
}

/// A variable that would exceed the kernel's limits.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.text())]
pub struct TooLong {
    /// The first variable that exceeds the individual or the total limit.
    pub index: usize,
    /// The size of that variable or, with `of_all`, the total up to it.
    pub bytes: usize,
    /// Whether the total limit was exceeded.
    pub of_all: bool,
}

impl TooLong {
    fn text(&self) -> String {
        let Self { bytes, of_all, .. } = self;
        if *of_all {
            format!(
                "with this variable, the expanded environment variables total {bytes} bytes, but the limit is {MAX_VARIABLES_BYTES}; \
                 put long texts into files"
            )
        } else {
            format!(
                "this environment variable has {bytes} bytes after expansion, including its name, but the limit is \
                 {MAX_VARIABLE_BYTES}; put long texts into files"
            )
        }
    }
}

/// Checks the expanded sizes of variables, each of which may refer to earlier ones. `known` gives
/// the lengths of predefined variables.
pub fn check<'a>(
    variables: impl Iterator<Item = (&'a str, &'a str)>,
    known: impl Fn(&str) -> usize,
) -> Result<(), TooLong> {
    let mut lengths: BTreeMap<&str, usize> = BTreeMap::new();
    let mut all = 0_usize;
    for (index, (name, value)) in variables.enumerate() {
        let length = length(value, |name| {
            lengths.get(name).copied().unwrap_or_else(|| known(name))
        });
        // The `=` and the NUL.
        let bytes = length.saturating_add(name.len()).saturating_add(2);
        if bytes > MAX_VARIABLE_BYTES {
            return Err(TooLong {
                index,
                bytes,
                of_all: false,
            });
        }
        all = all.saturating_add(bytes);
        if all > MAX_VARIABLES_BYTES {
            return Err(TooLong {
                index,
                bytes: all,
                of_all: true,
            });
        }
        lengths.insert(name, length);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lengths_are_computed_after_expansion() {
        let of = |name: &str| if name == "A" { 10 } else { 0 };
        for (text, bytes) in [
            ("$A$A", 20),
            ("x${A}y", 12),
            ("$AB", 0),
            ("5$ \\$A \\n", 8),
            ("ü$A", 12),
        ] {
            assert_eq!(length(text, of), bytes, "{text}");
        }
    }

    #[test]
    fn a_few_short_variables_that_grow_are_refused_by_their_sizes() {
        let names: Vec<String> = (0..40).map(|number| format!("A{number}")).collect();
        let values: Vec<String> = (0..40)
            .map(|number| match number {
                0 => "x".repeat(100),
                _ => format!("$A{}", number - 1).repeat(10),
            })
            .collect();
        let pairs = || {
            names
                .iter()
                .map(String::as_str)
                .zip(values.iter().map(String::as_str))
        };
        let wrong = check(pairs(), |_| 0).unwrap_err();
        assert_eq!((wrong.index, wrong.bytes), (4, 1_000_004));
        assert!(wrong.to_string().contains("has 1000004 bytes"), "{wrong}");
        assert_eq!(check(pairs().take(4), |_| 0), Ok(()));
    }

    #[test]
    fn the_limits_are_those_of_the_kernel() {
        let fits = "x".repeat(MAX_VARIABLE_BYTES - 3);
        assert_eq!(check([("A", fits.as_str())].into_iter(), |_| 0), Ok(()));
        let longer = format!("{fits}x");
        assert!(check([("A", longer.as_str())].into_iter(), |_| 0).is_err());
        let many = [
            "A", "B", "C", "D", "E", "F", "G", "H", "I", "J", "K", "L", "M",
        ];
        let wrong = check(many.map(|name| (name, fits.as_str())).into_iter(), |_| 0);
        assert!(wrong.unwrap_err().of_all);
    }
}
