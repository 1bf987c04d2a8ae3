//! Explains the keys that are not read: harmless ones, which get a warning, and unknown ones.

use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

const BY_SCHEDULER: &str = "set by the scheduler; ignored";
const NAMED_APART: &str =
    "ignored: the name is set on the command line or in the request, not in the file";
const NO_KEYS: &str = "ignored: the workspace binds the storage, so no key is needed";
/// The message, its ignored keys, and the warning.
const IGNORED: &[(&str, &[&str], &str)] = &[
    ("AzureFileShareReference", &["credentials"], NO_KEYS),
    ("AzureBlobFileSystemReference", &["credentials"], NO_KEYS),
    ("SetupTask", &["stdOutErrPathSuffix"], BY_SCHEDULER),
    ("Quota", &["etag"], BY_SCHEDULER),
    ("JobSpec", &["setMember"], BY_SCHEDULER),
    (
        "NodeClass",
        &[
            "declared",
            "nodeCount",
            "poolNodeCount",
            "inventory",
            "creationTime",
            "etag",
        ],
        BY_SCHEDULER,
    ),
    ("Workspace", &["name"], NAMED_APART),
    ("Cluster", &["name"], NAMED_APART),
    ("FileServer", &["name"], NAMED_APART),
    (
        "Workspace",
        &["creationTime", "provisioningState", "etag", "uid", "shares"],
        BY_SCHEDULER,
    ),
    (
        "FileServer",
        &[
            "creationTime",
            "provisioningState",
            "provisioningStateTransitionTime",
            "etag",
            "uid",
            "mountSettings",
            "errors",
            "capacityBytes",
            "freeBytes",
        ],
        BY_SCHEDULER,
    ),
    (
        "Cluster",
        &[
            "creationTime",
            "provisioningState",
            "allocationState",
            "allocationStateTransitionTime",
            "errors",
            "currentNodeCount",
            "nodeStateCounts",
            "etag",
            "uid",
            "nodes",
            "targetNodeCount",
            "nodeClass",
            "allocationReason",
            "sequence",
            "followsJobs",
            "unsharedFrom",
            "sharedSince",
            "watchesByDefault",
        ],
        BY_SCHEDULER,
    ),
    (
        "Cluster",
        &["sharedWith"],
        "ignored: share the cluster with `trainyard cluster share` after creating it",
    ),
];

const ARM: &str =
    "ignored: the name is set on the command line or in the request, and the type is implied";

/// The warning for `comment`, which files use for remarks of any form.
pub(super) const REMARK: &str = "a remark; ignored";

/// Obsolete Batch AI keys: the message (empty for the file's root), the keys, and what replaces
/// them.
const LEGACY: &[(&str, &[&str], &str)] = &[
    (
        "JobSpec",
        &["priority"],
        "ignored: this key is from the 2017-09 API; write schedulingPriority: low, normal or high",
    ),
    (
        "JobSpec",
        &["toolType"],
        "ignored: the settings object, such as pyTorchSettings, determines the toolkit",
    ),
    (
        "JobSpec",
        &["experimentName"],
        "ignored: select the experiment on the command line with `-e`",
    ),
    (
        "JobSpec",
        &[
            "creationTime",
            "provisioningState",
            "provisioningStateTransitionTime",
            "executionState",
            "executionStateTransitionTime",
            "executionInfo",
            "jobOutputDirectoryPathSegment",
        ],
        BY_SCHEDULER,
    ),
    ("", &["provisioningStateTransitionTime"], BY_SCHEDULER),
    (
        "ResourcesPerNode",
        &["cpusLeftPerGpu", "memoryGBLeftPerGpu", "chargedGpus"],
        BY_SCHEDULER,
    ),
    (
        "OutputDirectory",
        &["createNew"],
        "ignored: this key is from the 2017-09 API; output directories are always created",
    ),
    (
        "OutputDirectory",
        &["type"],
        "ignored: this key is from the 2017-09 API; an output directory can contain any kind of file",
    ),
    (
        "SetupTask",
        &["runElevated"],
        "ignored: this key is from an older API; the setup task always runs as root",
    ),
    (
        "",
        &["location"],
        "ignored: only a workspace has a location",
    ),
    ("", &["tags"], "ignored: only a workspace has tags"),
    ("", &["id", "name", "type", "apiVersion"], ARM),
];

/// The reason why a field is ignored, or `None` if it is read.
pub(super) fn ignored(field: &FieldDescriptor) -> Option<&'static str> {
    let parent = field.parent_message();
    let found = IGNORED
        .iter()
        .find(|(message, keys, _)| *message == parent.name() && keys.contains(&field.json_name()));
    found.map(|(_, _, why)| *why)
}

/// The warning for a harmless key that `message` does not have. `root` is the message of the whole
/// file.
pub(super) fn harmless(
    key: &str,
    message: &MessageDescriptor,
    root: &MessageDescriptor,
) -> Option<&'static str> {
    match key {
        "comment" => return Some(REMARK),
        // `az` prints it beside every ID.
        "resourceGroup" => return Some("ignored: Trainyard has no resource groups"),
        _ => {}
    }
    let legacy = LEGACY.iter().find(|(of, keys, _)| {
        let fits = *of == message.name() || (of.is_empty() && message == root);
        fits && keys.contains(&key)
    });
    legacy.map(|(_, _, why)| *why)
}

/// The error for any other key that `message` does not have.
pub(super) fn unknown(key: &str, message: &MessageDescriptor, root: &MessageDescriptor) -> String {
    const UNKNOWN: &str = "unknown key";
    if let Some(meant) = closest(key, message) {
        return format!("{UNKNOWN}; did you mean {meant}?");
    }
    let inside: Vec<String> = message
        .fields()
        .filter(|field| match field.kind() {
            // Keys of list entries, such as `name` and `id`, are too common to be a useful hint.
            Kind::Message(inner) => {
                !field.is_list() && !field.is_map() && inner.get_field_by_json_name(key).is_some()
            }
            _ => false,
        })
        .map(|field| field.json_name().to_owned())
        .collect();
    match inside.as_slice() {
        [] => {}
        [place] => return format!("{UNKNOWN}; it belongs in {place}"),
        places => return format!("{UNKNOWN}; it belongs in one of {}", places.join(", ")),
    }
    if message != root && root.get_field_by_json_name(key).is_some() {
        return format!("{UNKNOWN}; it belongs at the top level of the file");
    }
    format!("{UNKNOWN}; remove it, or start its name with x- to keep it in the file")
}

/// The key that a misspelt one may stand for: the same but for case and separators, or one or two
/// typing errors away.
pub(super) fn closest(key: &str, message: &MessageDescriptor) -> Option<String> {
    const LONGEST: usize = 64;
    if key.len() > LONGEST {
        return None;
    }
    let bare = |text: &str| -> Vec<char> {
        text.chars()
            .filter(|c| !matches!(c, '_' | '-' | ' '))
            .map(|c| c.to_ascii_lowercase())
            .collect()
    };
    let wanted = bare(key);
    let short = super::short_keys::KEYS
        .iter()
        .filter(|_| message.name() == "JobSpec");
    let names = || {
        let long = message.fields().map(|field| field.json_name().to_owned());
        long.chain(short.clone().map(|key| (*key).to_owned()))
    };
    let near = names()
        .map(|name| (strsim::generic_levenshtein(&wanted, &bare(&name)), name))
        .filter(|(distance, name)| *distance * 4 <= name.len().min(8))
        .min()
        .map(|(_, name)| name);
    near.or_else(|| {
        // A prefix of exactly one key, such as `command` for `commandLine`.
        let mut longer =
            names().filter(|name| wanted.len() >= 4 && bare(name).starts_with(&wanted));
        longer.next().filter(|_| longer.next().is_none())
    })
    .or_else(|| {
        // One key with a word before it, as masterCommandLineArgs where there is no master.
        let mut shorter = names().filter(|name| name.len() >= 8 && wanted.ends_with(&bare(name)));
        shorter.next().filter(|_| shorter.next().is_none())
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::text::reflect::descriptor;
    use trainyard_proto::v1::{Cluster, JobSpec};

    #[test]
    fn every_ignored_key_exists() {
        for (message, keys, _) in IGNORED {
            let pool = descriptor::<Cluster>().unwrap();
            let pool = pool.parent_pool();
            let message = pool
                .get_message_by_name(&format!("trainyard.v1.{message}"))
                .unwrap();
            for key in *keys {
                assert!(
                    message.get_field_by_json_name(key).is_some(),
                    "{message:?} {key}"
                );
            }
        }
    }

    /// Otherwise an output-only field in a file would be ignored without a warning.
    #[test]
    fn every_output_only_field_is_ignored() {
        let root = descriptor::<Cluster>().unwrap();
        let source = include_str!("../../../proto/trainyard/v1/resources.proto");
        let (mut message, mut comment, mut found) = (String::new(), String::new(), 0);
        for line in source.lines().map(str::trim) {
            let words: Vec<&str> = line.split_whitespace().collect();
            match words.as_slice() {
                ["message", name, "{"] => message = (*name).to_owned(),
                ["//", ..] => comment.push_str(&line[2..]),
                [.., name, "=", _] if comment.trim().starts_with("Output only") => {
                    let of = root.parent_pool();
                    let of = of
                        .get_message_by_name(&format!("trainyard.v1.{message}"))
                        .unwrap();
                    let field = of.get_field_by_name(name).unwrap();
                    if matches!(
                        message.as_str(),
                        "Workspace" | "Cluster" | "FileServer" | "SetupTask"
                    ) {
                        found += 1;
                        assert!(ignored(&field).is_some(), "{message}.{name}");
                    }
                    comment.clear();
                }
                _ => comment.clear(),
            }
        }
        assert!(found > 25, "{found}");
    }

    #[test]
    fn a_misspelt_or_misplaced_key_is_explained() {
        let root = descriptor::<JobSpec>().unwrap();
        let settings = root.get_field_by_json_name("torchrunSettings").unwrap();
        let Kind::Message(settings) = settings.kind() else {
            panic!()
        };
        let chainer = descriptor::<trainyard_proto::v1::ChainerSettings>().unwrap();
        for (key, message, expected) in [
            ("node_count", &root, "did you mean nodeCount?"),
            ("NodeCount", &root, "did you mean nodeCount?"),
            ("nodeCuont", &root, "did you mean nodeCount?"),
            ("pytorchSettings", &root, "did you mean pyTorchSettings?"),
            ("stdOutErrPath", &root, "did you mean stdOutErrPathPrefix?"),
            ("nprocPerNode", &root, "it belongs in torchrunSettings"),
            ("mountPath", &root, "x- to keep it in the file"),
            (
                "masterCommandLineArgs",
                &chainer,
                "did you mean commandLineArgs?",
            ),
            (
                "nodeCount",
                &settings,
                "it belongs at the top level of the file",
            ),
            ("createNew", &root, "x- to keep it in the file"),
        ] {
            let text = unknown(key, message, &root);
            assert!(text.ends_with(expected), "{key}: {text}");
        }
    }
}
