//! Validates node classes and quotas.

use prost::Message;
use trainyard_proto::v1::{NodeClass, Quota, SchedulingPriority, UserLimits};

use super::checks::Checker;
use crate::limits::MAX_NODES;
use crate::names::{UserName, check_id};
use crate::violation::FieldViolation;

/// Most other names of a node class.
const MAX_ALIASES: usize = 32;
/// Most users with limits of their own in one quota.
const MAX_USERS: usize = 1_000;
/// Most GPU models with limits in one quota.
const MAX_MODELS: usize = 32;
/// Most hours that a limit can name: ten thousand GPUs for a thousand years.
const MAX_GPU_HOURS: f64 = 1e11;
/// Longest period of a limit: a hundred years.
const MAX_PERIOD_S: i64 = 100 * 366 * 86_400;

/// Returns all violations of a node class. Its name is not checked.
#[must_use]
pub fn node_class(class: &NodeClass) -> Vec<FieldViolation> {
    let mut c = Checker::new();
    c.size(class.encoded_len());
    if class.aliases.len() > MAX_ALIASES {
        c.wrong(
            "aliases",
            format!(
                "has {} names; at most {MAX_ALIASES} are allowed",
                class.aliases.len()
            ),
        );
    }
    for (index, alias) in class.aliases.iter().enumerate() {
        c.parsed(&format!("aliases[{index}]"), check_id("node class", alias));
    }
    let folded: Vec<String> = class.aliases.iter().map(|a| a.to_lowercase()).collect();
    for (index, alias) in folded.iter().enumerate() {
        if folded.iter().position(|other| other == alias) != Some(index) {
            c.wrong(
                &format!("aliases[{index}]"),
                format!("{alias:?} is listed twice; names are case-insensitive"),
            );
        }
    }
    if let Some(wanted) = &class.r#match {
        c.within("match", |c| {
            c.plain("gpuModel", &wanted.gpu_model, 256);
            if let Some(image) = &wanted.image {
                c.within("image", |c| {
                    for (key, value) in [
                        ("publisher", &image.publisher),
                        ("offer", &image.offer),
                        ("sku", &image.sku),
                        ("version", &image.version),
                        ("virtualMachineImageId", &image.virtual_machine_image_id),
                    ] {
                        c.plain(key, value, 256);
                    }
                });
            }
        });
    }
    c.finish()
}

/// Returns all violations of a quota. Its name is not checked.
#[must_use]
pub fn quota(quota: &Quota) -> Vec<FieldViolation> {
    let mut c = Checker::new();
    if quota.nodes.is_some_and(|nodes| nodes > 100 * MAX_NODES) {
        c.wrong(
            "nodes",
            format!("must be at most {}; omit it for no limit", 100 * MAX_NODES),
        );
    }
    // NaN is outside every range, so it is rejected too.
    if let Some(hours) = quota.gpu_hours
        && !(0.0..=MAX_GPU_HOURS).contains(&hours)
    {
        c.wrong(
            "gpuHours",
            "must be a number from 0 (no use allowed) to 1e11; omit it for no limit",
        );
    }
    if let Some(period) = &quota.gpu_hours_period {
        let whole = period.nanos == 0 && (1..=MAX_PERIOD_S).contains(&period.seconds);
        if !whole {
            c.wrong(
                "gpuHoursPeriod",
                "must be a whole number of seconds between one second and 100 years, such as 30d",
            );
        }
    }
    if let Some(limits) = &quota.each_user {
        c.within("eachUser", |c| user_limits(c, limits));
    }
    if quota.users.len() > MAX_USERS {
        c.wrong(
            "users",
            format!("at most {MAX_USERS} users can have individual limits; set one limit that applies to each user instead"),
        );
    }
    for (user, limits) in quota.users.iter().take(MAX_USERS) {
        c.parsed("users", format!("users/{user}").parse::<UserName>());
        c.within("users", |c| user_limits(c, limits));
    }
    if quota.gpu_models.len() > MAX_MODELS {
        c.wrong(
            "gpuModels",
            format!("at most {MAX_MODELS} models can have limits"),
        );
    }
    for (model, limits) in quota.gpu_models.iter().take(MAX_MODELS) {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || " -_.".contains(c);
        if !(1..=64).contains(&model.len()) || model.trim() != model || !model.chars().all(is_plain)
        {
            c.wrong(
                "gpuModels",
                "a model is 1 to 64 letters, digits, spaces, '-', '_' and '.', such as H100",
            );
        }
        if limits.users.len() > MAX_USERS {
            c.wrong(
                "gpuModels",
                format!("at most {MAX_USERS} users can have individual limits for a model"),
            );
        }
        for user in limits.users.keys().take(MAX_USERS) {
            c.parsed("gpuModels", format!("users/{user}").parse::<UserName>());
        }
    }
    c.finish()
}

fn user_limits(c: &mut Checker, limits: &UserLimits) {
    if matches!(
        SchedulingPriority::try_from(limits.max_priority),
        Ok(SchedulingPriority::Low) | Err(_)
    ) {
        c.wrong("maxPriority", "write normal or high");
    }
}

#[cfg(test)]
mod tests {
    use prost_types::Duration;
    use trainyard_proto::v1::NodeClassMatch;

    use super::*;

    fn fields(found: &[FieldViolation]) -> Vec<&str> {
        found.iter().map(|v| v.field.as_str()).collect()
    }

    #[test]
    fn aliases_are_valid_ids_and_unique() {
        let class = |aliases: &[&str]| NodeClass {
            aliases: aliases.iter().map(|a| (*a).to_owned()).collect(),
            r#match: Some(NodeClassMatch::default()),
            ..NodeClass::default()
        };
        assert!(node_class(&class(&["STANDARD_NC6", "gpu-1"])).is_empty());
        assert_eq!(
            fields(&node_class(&class(&["a b", "x", "X"]))),
            ["aliases[0]", "aliases[2]"]
        );
        assert_eq!(
            fields(&node_class(&class(&["a/b"; 33]))).first(),
            Some(&"aliases")
        );
    }

    #[test]
    fn limits_are_in_range() {
        let good = Quota {
            clusters: Some(0),
            gpu_hours: Some(0.5),
            gpu_hours_period: Some(Duration {
                seconds: 86_400,
                nanos: 0,
            }),
            ..Quota::default()
        };
        assert!(quota(&good).is_empty());
        assert!(quota(&Quota::default()).is_empty());
        for hours in [-1.0, f64::NAN, f64::INFINITY, 1e12] {
            let found = quota(&Quota {
                gpu_hours: Some(hours),
                ..Quota::default()
            });
            assert_eq!(fields(&found), ["gpuHours"], "{hours}");
        }
        for (seconds, nanos) in [(0, 0), (-1, 0), (1, 1), (i64::MAX, 0)] {
            let found = quota(&Quota {
                gpu_hours_period: Some(Duration { seconds, nanos }),
                ..Quota::default()
            });
            assert_eq!(fields(&found), ["gpuHoursPeriod"], "{seconds}.{nanos}");
        }
    }
}
