//! Validates the aliases and defaults of Slurm's commands.

use prost::Message;
use trainyard_proto::v1::SlurmConfig;

use super::checks::Checker;
use crate::job::steps::mpi_named;
use crate::names::check_id;
use crate::violation::FieldViolation;

const MAX_ALIASES: usize = 1_000;
const MAX_NAME_BYTES: usize = 130;

/// Returns all violations. The workspaces and clusters that the aliases name need not exist.
#[must_use]
pub fn slurm_config(config: &SlurmConfig) -> Vec<FieldViolation> {
    type CheckTarget = fn(&str) -> Result<(), String>;
    let mut c = Checker::new();
    c.size(config.encoded_len());
    for (key, value) in [
        ("clusterName", &config.cluster_name),
        ("defaultAccount", &config.default_account),
        ("defaultPartition", &config.default_partition),
    ] {
        if let Some(problem) = name(value).err().filter(|_| !value.is_empty()) {
            c.wrong(key, problem);
        }
    }
    if !config.default_mpi.is_empty() && mpi_named(&config.default_mpi).is_none() {
        c.wrong("defaultMpi", "must be none, pmi2 or pmix");
    }
    let maps: [(&str, _, CheckTarget); 7] = [
        ("accounts", &config.accounts, workspace),
        ("partitions", &config.partitions, cluster),
        ("qos", &config.qos, priority),
        ("features", &config.features, feature),
        ("reservations", &config.reservations, feature),
        ("licenses", &config.licenses, feature),
        ("gres", &config.gres, feature),
    ];
    for (key, aliases, check_target) in maps {
        if aliases.len() > MAX_ALIASES {
            let count = aliases.len();
            c.wrong(
                key,
                format!("has {count} entries; at most {MAX_ALIASES} are allowed"),
            );
            continue;
        }
        for (alias, target) in aliases {
            if let Err(problem) = name(alias).and_then(|()| check_target(target)) {
                c.wrong(&format!("{key}.{alias}"), problem);
            }
        }
    }
    c.finish()
}

/// Names appear in lists, in constraints and in columns, so they have none of their separators.
fn name(text: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.:/@+=".contains(c);
    if (1..=MAX_NAME_BYTES).contains(&text.len()) && text.chars().all(is_allowed) {
        Ok(())
    } else {
        Err(format!(
            "a name must be 1 to {MAX_NAME_BYTES} letters, digits and characters of -_.:/@+="
        ))
    }
}

fn workspace(text: &str) -> Result<(), String> {
    check_id("workspace", text).map_err(|error| error.to_string())
}

fn cluster(text: &str) -> Result<(), String> {
    let id = match text.split_once('/') {
        Some((owner, id)) => workspace(owner).map(|()| id)?,
        None => text,
    };
    check_id("cluster", id).map_err(|error| error.to_string())
}

fn priority(text: &str) -> Result<(), String> {
    match text {
        "low" | "normal" | "high" => Ok(()),
        _ => Err("must be low, normal or high".to_owned()),
    }
}

fn feature(text: &str) -> Result<(), String> {
    if text.is_empty() || name(&text.replace(' ', "_")).is_ok() {
        Ok(())
    } else {
        Err("must be one node label, GPU model or node class, or \"\" for any node".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_wrong_alias_is_named() {
        let map = |pairs: &[(&str, &str)]| {
            pairs
                .iter()
                .map(|&(a, b)| (a.to_owned(), b.to_owned()))
                .collect()
        };
        let config = SlurmConfig {
            cluster_name: "two words".to_owned(),
            accounts: map(&[("abc@v100", "vision"), ("a,b", "vision"), ("c", "")]),
            partitions: map(&[("gpu", "vision/a100"), ("own", "a100"), ("deep", "a/b/c")]),
            qos: map(&[("debug", "high"), ("top", "urgent")]),
            features: map(&[("any", ""), ("gaming", "RTX 4090"), ("both", "a&b")]),
            ..SlurmConfig::default()
        };
        let fields: Vec<String> = slurm_config(&config)
            .into_iter()
            .map(|it| it.field)
            .collect();
        assert_eq!(
            fields.join(" "),
            "clusterName accounts.a,b accounts.c partitions.deep qos.top features.both"
        );
        let many = SlurmConfig {
            qos: (0..=MAX_ALIASES)
                .map(|n| (n.to_string(), "low".to_owned()))
                .collect(),
            ..SlurmConfig::default()
        };
        assert!(slurm_config(&many)[0].message.contains("at most 1000"));
    }
}
