//! Parses the values of flags that set a limit, or remove it with `none`.

use std::str::FromStr;

use prost_types::Duration;
use trainyard_shared::text::duration::{self, DurationError};
use trainyard_shared::text::size::{self, SizeError};

/// The value of such a flag; `None` removes the limit.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Limit<T>(pub(crate) Option<T>);

/// Parses a number, or `none`.
pub(crate) fn limit<T: FromStr>(text: &str) -> Result<Limit<T>, &'static str> {
    or_none(text, str::parse).map_err(|_| "expected a number, or none for no limit")
}

/// Parses a duration, or `none`.
pub(crate) fn time_limit(text: &str) -> Result<Limit<Duration>, DurationError> {
    or_none(text, duration::parse)
}

/// Parses a duration, or `none` as zero.
pub(crate) fn time_or_zero(text: &str) -> Result<Duration, DurationError> {
    Ok(time_limit(text)?.0.unwrap_or_default())
}

/// Parses gigabytes, or `none`.
pub(crate) fn size_limit(text: &str) -> Result<Limit<u32>, SizeError> {
    or_none(text, size::parse_gigabytes)
}

fn or_none<T, E>(text: &str, parse: fn(&str) -> Result<T, E>) -> Result<Limit<T>, E> {
    let value = (!text.eq_ignore_ascii_case("none")).then(|| parse(text));
    value.transpose().map(Limit)
}
