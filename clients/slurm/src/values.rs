//! Reads the values of options. Pure. An error says what was expected.

use trainyard_shared::limits::UNLIMITED_TIME_S;
use trainyard_shared::names::host_list;
use trainyard_shared::text::{duration, signals};

/// Digits only: no sign and no spaces.
fn digits(text: &str) -> Option<u64> {
    text.bytes()
        .all(|byte| byte.is_ascii_digit())
        .then(|| text.parse().ok())?
}

/// A number that is at least 1.
pub(crate) fn count(text: &str) -> Result<u32, String> {
    let count = digits(text).and_then(|count| u32::try_from(count).ok());
    count
        .filter(|count| *count > 0)
        .ok_or_else(|| "expected a whole number, at least 1".to_owned())
}

/// A time limit in minutes, rounded up. `None` means no limit.
pub(crate) fn time(text: &str) -> Result<Option<u64>, String> {
    if ["unlimited", "infinite", "-1"].contains(&text.to_ascii_lowercase().as_str()) {
        return Ok(None);
    }
    let expected = || {
        "expected MINUTES, MINUTES:SECONDS, HOURS:MINUTES:SECONDS, DAYS-HOURS[:MINUTES[:SECONDS]] or UNLIMITED".to_owned()
    };
    let numbers_fit = text.split([':', '-']).all(|part| digits(part).is_some());
    let seconds = duration::slurm_seconds(text).filter(|_| numbers_fit);
    let seconds = seconds.ok_or_else(expected)?.unsigned_abs();
    Ok((1..UNLIMITED_TIME_S.unsigned_abs())
        .contains(&seconds)
        .then(|| seconds.div_ceil(60)))
}

/// An amount of memory in MiB, rounded up.
pub(crate) fn memory_mib(text: &str) -> Result<u64, String> {
    let (number, unit) = text.split_at(
        text.find(|c: char| !c.is_ascii_digit())
            .unwrap_or(text.len()),
    );
    let kib: Option<u64> = match unit.to_ascii_uppercase().as_str() {
        "K" | "KB" | "KIB" => Some(1),
        "" | "M" | "MB" | "MIB" => Some(1 << 10),
        "G" | "GB" | "GIB" => Some(1 << 20),
        "T" | "TB" | "TIB" => Some(1 << 30),
        _ => None,
    };
    let total = kib.and_then(|kib| kib.checked_mul(digits(number)?));
    total.map(|kib| kib.div_ceil(1024)).ok_or_else(|| {
        "expected a whole number of MiB, or one with the unit K, M, G or T".to_owned()
    })
}

/// Expands a host list such as `gpu[01-04]`.
pub(crate) fn hosts(list: &str) -> Result<Vec<String>, String> {
    host_list::expand(list).map_err(|error| error.to_string())
}

/// The full name of a signal that is written as `USR1`, `SIGUSR1` or `10`.
pub(crate) fn signal(text: &str) -> Result<&'static str, String> {
    signals::standard_name(text).ok_or_else(|| {
        "expected the name of a signal, such as USR1, or a number from 1 to 31".to_owned()
    })
}

/// `MIN` or `MIN-MAX`.
pub(crate) fn node_range(text: &str) -> Result<(u32, u32), String> {
    let (min, max) = text.split_once('-').unwrap_or((text, text));
    let min = if min.is_empty() { "1" } else { min };
    match (count(min), count(max)) {
        (Ok(min), Ok(max)) if min <= max => Ok((min, max)),
        _ => Err("expected a number of nodes, or a range such as 2-4".to_owned()),
    }
}

/// A request for GPUs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Gpus {
    pub(crate) model: Option<String>,
    pub(crate) count: u32,
    /// The value as it was typed.
    pub(crate) typed: String,
}

impl Gpus {
    /// `[TYPE:]COUNT`, or `TYPE` for one GPU.
    pub(crate) fn parse(text: &str) -> Result<Gpus, String> {
        let is_model = |model: &str| {
            digits(model).is_none()
                && model.starts_with(char::is_alphanumeric)
                && !model.contains([',', ':'])
        };
        let (model, count) = match text.split_once(':') {
            Some((model, count)) => (Some(model), count),
            None if is_model(text) => (Some(text), "1"),
            None => (None, text),
        };
        let count = digits(count).and_then(|count| u32::try_from(count).ok());
        match count.filter(|_| model.is_none_or(|model| !model.is_empty() && !model.contains(',')))
        {
            Some(count) => Ok(Gpus {
                model: model.map(str::to_owned),
                count,
                typed: text.to_owned(),
            }),
            None => Err("expected [TYPE:]COUNT, with one type of GPU".to_owned()),
        }
    }

    /// `gpu[:TYPE][:COUNT]` or `none`. `None` if the value names another resource.
    pub(crate) fn parse_gres(text: &str) -> Option<Result<Gpus, String>> {
        let bare = text
            .strip_prefix("gres:")
            .or(text.strip_prefix("gres/"))
            .unwrap_or(text);
        let lower = bare.to_ascii_lowercase();
        match lower.as_str() {
            "gpu" => Some(Gpus::parse("1")),
            "none" => Some(Gpus::parse("0")),
            _ if lower.split(',').any(|part| !part.starts_with("gpu:")) => None,
            _ => bare.get("gpu:".len()..).map(Gpus::parse),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_rounded_up_to_minutes() {
        let limited = [
            ("90", 90),
            ("4:01", 5),
            ("0:1", 1),
            ("01:02:00", 62),
            ("100:00:00", 6000),
            ("0:90:00", 90),
        ];
        for (text, minutes) in
            limited
                .into_iter()
                .chain([("1-2", 1560), ("1-2:3", 1563), ("2-00:30:01", 2911)])
        {
            assert_eq!(time(text), Ok(Some(minutes)), "{text}");
        }
        for text in [
            "0",
            "0:00:00",
            "UNLIMITED",
            "infinite",
            "-1",
            "99999-0",
            "18446744073709551615",
        ] {
            assert_eq!(time(text), Ok(None), "{text}");
        }
        for text in [
            "",
            "soon",
            "1h",
            "1:2:3:4",
            "1-2:3:4:5",
            "1:2-3",
            "1-2-3",
            "1-",
            "-2",
            "+5",
            "1.5",
        ] {
            assert!(time(text).is_err(), "{text}");
        }
    }

    #[test]
    fn memory_units_are_binary() {
        for (text, mib) in [
            ("0", 0),
            ("500", 500),
            ("1K", 1),
            ("954M", 954),
            ("4GB", 4096),
            ("2g", 2048),
            ("1T", 1 << 20),
        ] {
            assert_eq!(memory_mib(text), Ok(mib), "{text}");
        }
        for text in ["", "G", "1.5G", "-1", "4X", "99999999999999T"] {
            assert!(memory_mib(text).is_err(), "{text}");
        }
    }

    #[test]
    fn gpus_have_an_optional_type() {
        for (text, model, count) in [
            ("gpu", None, 1),
            ("gpu:8", None, 8),
            ("GPU:2", None, 2),
            ("gpu:a100", Some("a100"), 1),
            ("gres/gpu:1g.10gb:2", Some("1g.10gb"), 2),
            ("gpu:3090:2", Some("3090"), 2),
            ("NONE", None, 0),
        ] {
            let gpus = Gpus::parse_gres(text).unwrap().unwrap();
            assert_eq!(
                (gpus.model.as_deref(), gpus.count),
                (model, count),
                "{text}"
            );
        }
        for text in ["mps:50", "gpu:1,scratch:1", "gpus:1"] {
            assert_eq!(Gpus::parse_gres(text), None, "{text}");
        }
        for text in [
            "gpu:",
            "gpu:-1",
            "gpu::2",
            "gpu:a100:x",
            "gpu:a100:1,gpu:v100:1",
        ] {
            assert!(Gpus::parse_gres(text).unwrap().is_err(), "{text}");
        }
    }
}
