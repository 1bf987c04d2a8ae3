//! The table `[repair]`: which remedies the leader applies to faulty GPUs, and how often.

use std::num::NonZeroUsize;

use serde::Deserialize;
use toml::Spanned;
use trainyard_core::repairs::Policy;
use trainyard_shared::text::duration;

use super::error::{ConfigError, ErrorAt};

#[derive(Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Remedy {
    Reset,
    Reboot,
}

/// Turns on [automatic repair](docs/admin/faults.md#automatic-repair). `remedies` is required, so
/// that a table with only a budget is not silently without effect.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct FileRepair {
    /// What a repair may do: `"reset"`, `"reboot"` or both. With only `"reboot"`, the host is also
    /// rebooted where a reset would be enough. Required.
    remedies: Vec<Remedy>,
    /// Most nodes that repairs keep drained, including those that a failed repair left drained.
    /// Default: 1.
    max_at_once: Option<NonZeroUsize>,
    /// Most repairs on the site in 24 hours. A node that is `unusable` does not wait for it.
    /// Default: 4.
    max_per_day: Option<NonZeroUsize>,
    /// A node that fails again within this time after a repair is left to an operator. Default:
    /// `"7d"`.
    give_up_within: Option<Spanned<String>>,
    /// How long a repair keeps a node drained while it waits for running jobs. Default: `"2h"`.
    max_drain: Option<Spanned<String>>,
}

pub(super) fn check(file: Option<FileRepair>, at: ErrorAt<'_>) -> Result<Policy, ConfigError> {
    let usual = Policy::default();
    let Some(file) = file else { return Ok(usual) };
    let seconds = |key: &str, text: Option<Spanned<String>>, default: u64| {
        let Some(text) = text else { return Ok(default) };
        let problem = match duration::parse(text.get_ref()) {
            Ok(length) if length.seconds > 0 => return Ok(length.seconds.unsigned_abs()),
            Ok(_) => "must be at least a second".to_owned(),
            Err(error) => error.to_string(),
        };
        Err(at(text.span().start, format!("{key}: {problem}")))
    };
    Ok(Policy {
        resets: file.remedies.contains(&Remedy::Reset),
        reboots: file.remedies.contains(&Remedy::Reboot),
        max_at_once: file
            .max_at_once
            .map_or(usual.max_at_once, NonZeroUsize::get),
        max_per_day: file
            .max_per_day
            .map_or(usual.max_per_day, NonZeroUsize::get),
        give_up_within_s: seconds(
            "give_up_within",
            file.give_up_within,
            usual.give_up_within_s,
        )?,
        max_drain_s: seconds("max_drain", file.max_drain, usual.max_drain_s)?,
    })
}
