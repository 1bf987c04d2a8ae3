//! Sizes of memory and files.
//!
//! The syntax is that of Docker and Slurm: a number followed by `b`, `k`, `m`, `g` or `t`,
//! optionally with a further `b`, `i` or `ib`, in upper or lower case. These units are powers
//! of 1024. Output is in powers of 1000, the unit of `memoryGB`, so that a request, the use of it
//! and the size of a node can be compared.

/// Bytes in the unit `g`.
const GIB: u64 = 1 << 30;

/// A text that is not a size.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SizeError {
    /// From [`parse`].
    #[error("{0:?} is not a valid size; write a number with a unit, such as 512m or 16gb")]
    Bytes(
        /// The start of the rejected text.
        String,
    ),
    /// From [`parse_gigabytes`].
    #[error("write a number of gigabytes or a number with a unit, such as 40, 16G or 512m")]
    Gigabytes,
}

/// Reads a size in bytes: `512m`, `16GB`. A number without a unit means bytes.
pub fn parse(text: &str) -> Result<u64, SizeError> {
    bytes(text, 1).ok_or_else(|| SizeError::Bytes(text.chars().take(40).collect()))
}

/// Reads a size and rounds it up to whole gigabytes: `40`, `40G`, `512m`. A number without a unit
/// means gigabytes.
pub fn parse_gigabytes(text: &str) -> Result<u32, SizeError> {
    bytes(text, GIB)
        .and_then(|bytes| u32::try_from(bytes.div_ceil(GIB)).ok())
        .ok_or(SizeError::Gigabytes)
}

fn bytes(text: &str, default_unit: u64) -> Option<u64> {
    let text = text.trim();
    let number = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = match text[number.len()..].to_ascii_lowercase().as_str() {
        "" => default_unit,
        "b" => 1,
        "k" | "kb" | "ki" | "kib" => 1 << 10,
        "m" | "mb" | "mi" | "mib" => 1 << 20,
        "g" | "gb" | "gi" | "gib" => GIB,
        "t" | "tb" | "ti" | "tib" => 1 << 40,
        _ => return None,
    };
    let number = number.trim_end();
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    if fraction.len() > 18 || !fraction.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    let scale = 10_u128.pow(u32::try_from(fraction.len()).ok()?);
    let part = (fraction.parse::<u128>().ok()? * u128::from(unit)).div_ceil(scale);
    let whole = whole.parse::<u64>().ok()?.checked_mul(unit)?;
    whole.checked_add(u64::try_from(part).ok()?)
}

/// Whether a job can store this size as it is: a whole number and one of Docker's short units.
///
/// Job validation depends on the set of units, and older agents must understand every size that
/// passes it.
pub(crate) fn is_storable(text: &str) -> bool {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = text[digits.len()..].to_ascii_lowercase();
    matches!(&*unit, "" | "b" | "k" | "kb" | "m" | "mb" | "g" | "gb")
        && (1..=15).contains(&digits.len())
        && digits.bytes().all(|b| b.is_ascii_digit())
}

/// Writes a number of bytes: `640 B`, `1.5 MB`, `48 GB`.
#[must_use]
pub fn format(count: u64) -> String {
    const UNITS: [&str; 5] = ["kB", "MB", "GB", "TB", "PB"];
    if count < 1000 {
        return format!("{count} B");
    }
    let mut value = count as f64 / 1000.0;
    let mut unit = 0;
    while value >= 999.5 && unit + 1 < UNITS.len() {
        value /= 1000.0;
        unit += 1;
    }
    if value < 9.95 {
        format!("{value:.1} {}", UNITS[unit])
    } else {
        format!("{value:.0} {}", UNITS[unit])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_as_docker_reads_them() {
        for (text, bytes) in [
            ("64", 64),
            ("64b", 64),
            ("2k", 2048),
            (" 16GB ", 16 << 30),
            ("16 GiB", 16 << 30),
            ("1.5g", 1536 << 20),
            ("2T", 2 << 40),
        ] {
            assert_eq!(parse(text), Ok(bytes), "{text}");
        }
        for text in [
            "",
            "16x",
            "g",
            "1.g",
            "1.+5g",
            "1,5g",
            "-1",
            "99999999999999999g",
        ] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn gigabytes_are_rounded_up() {
        for text in ["40", "40G", "40gb", "40Gi", "40960m", "40000M", "39.5"] {
            assert_eq!(parse_gigabytes(text), Ok(40), "{text}");
        }
        for text in ["-1", "4294967296", "much"] {
            assert_eq!(parse_gigabytes(text), Err(SizeError::Gigabytes), "{text}");
        }
    }

    #[test]
    fn sizes_are_written_in_their_largest_unit() {
        for (count, text) in [
            (999, "999 B"),
            (1500, "1.5 kB"),
            (999_999, "1.0 MB"),
            (9_999_999, "10 MB"),
            (48_000_000_000, "48 GB"),
        ] {
            assert_eq!(format(count), text);
        }
    }
}
