//! Checks the hardware requirements of a job and its list of clusters.

use trainyard_proto::v1::{JobSpec, NodeSelector};

use super::checks::Checker;
use crate::job::hardware::{self, LABEL_RULE, MAX_LABELS, NodePattern};
use crate::job::sweep;
use crate::limits::{MAX_CLUSTERS, MAX_PATH_BYTES};
use crate::names::{ClusterName, WorkspaceName};

const MAX_MODELS: usize = 16;
const MAX_NAMES: usize = 256;
/// Longest entry of these lists, in bytes.
const MAX_ENTRY_BYTES: usize = 256;

pub(super) fn check(c: &mut Checker, spec: &JobSpec) {
    clusters(c, spec);
    segment(c, spec);
    let mut needs_gpus = hardware::least_gpu_memory_gb(spec) > 0;
    if let Some(selector) = &spec.node_selector {
        needs_gpus |= !selector.gpu_models.is_empty();
        c.within("nodeSelector", |c| node_selector(c, selector));
    }
    let part = spec.resources_per_node.as_ref();
    if needs_gpus && part.is_some_and(|part| part.gpus == Some(0)) {
        c.wrong(
            "resourcesPerNode.gpus",
            "must be at least 1 for a job that requests a GPU model or GPU memory",
        );
    }
}

fn segment(c: &mut Checker, spec: &JobSpec) {
    let size = spec.segment.max(1);
    let mut counts = spec
        .shapes
        .iter()
        .map(|shape| shape.node_count)
        .chain([spec.node_count.max(1)]);
    if let Some(count) = counts.find(|count| count % size != 0) {
        c.wrong(
            "segment",
            format!("{size} does not divide the number of nodes, {count}; change one of them"),
        );
    } else if size > 1
        && spec
            .torchrun_settings
            .iter()
            .any(|torchrun| torchrun.min_nodes > 0)
    {
        c.wrong("segment", "cannot be kept by an elastic job, which loses and gains single nodes; remove it or minNodes");
    }
}

pub(super) fn clusters(c: &mut Checker, spec: &JobSpec) {
    if spec.clusters.len() > MAX_CLUSTERS {
        let message = format!("a job can be queued in at most {MAX_CLUSTERS} clusters");
        c.wrong("clusters", message);
        return;
    }
    c.each("clusters", &spec.clusters, |c, it| {
        cluster_id(c, "id", &it.id);
    });
}

fn node_selector(c: &mut Checker, selector: &NodeSelector) {
    list(c, "gpuModels", &selector.gpu_models, MAX_MODELS, |model| {
        let is_valid = !model.trim().is_empty() && !model.contains(',');
        (!is_valid).then(|| {
            "is not a single GPU model; write part of one model's name, such as a100".to_owned()
        })
    });
    list(c, "labels", &selector.labels, MAX_LABELS, |label| {
        let is_valid = label.split('|').all(hardware::is_label);
        (!is_valid).then(|| {
            format!("is not a label; write {LABEL_RULE}, or a|b to accept either of two labels")
        })
    });
    let no_name = |name: &str| {
        NodePattern::parse(name).is_none().then(|| {
            "is not a node name; write a name such as gpu01, or a pattern with one list of ranges such as gpu[01-04,07]"
                .to_owned()
        })
    };
    list(
        c,
        "excludeNodes",
        &selector.exclude_nodes,
        MAX_NAMES,
        no_name,
    );
    list(c, "nodes", &selector.nodes, MAX_NAMES, no_name);
}

fn list(
    c: &mut Checker,
    key: &str,
    entries: &[String],
    most: usize,
    mistake: impl Fn(&str) -> Option<String>,
) {
    if entries.len() > most {
        c.wrong(key, format!("at most {most} entries are allowed"));
        return;
    }
    for (index, entry) in entries.iter().enumerate() {
        let key = format!("{key}[{index}]");
        if !c.plain(&key, entry, MAX_ENTRY_BYTES) {
            continue;
        }
        // An entry with a parameter of a sweep is checked once that is filled in.
        let has_parameter = entry.contains('$') && entry.contains(sweep::PREFIX);
        match mistake(entry).filter(|_| !has_parameter) {
            Some(message) => c.wrong(&key, format!("{entry:?} {message}")),
            None => c.printable(&key, entry),
        }
    }
}

/// Checks a reference to a cluster.
pub(super) fn cluster_id(c: &mut Checker, key: &str, id: &str) {
    if !c.plain(key, id, MAX_PATH_BYTES) {
        return;
    }
    // A bare name refers to the job's workspace, which is unknown here. Any workspace works for
    // checking the syntax.
    let checked = WorkspaceName::new("w").and_then(|any| ClusterName::resolve(&any, id));
    c.parsed(key, checked);
}

#[cfg(test)]
mod tests {
    use crate::file::{self, Format};

    fn read(keys: &str) -> Result<(), String> {
        let text = format!(
            "nodeCount: 1\nstdOutErrPathPrefix: /logs\ncustomToolkitSettings: {{commandLine: 'true'}}\n{keys}\n"
        );
        let parsed = file::job_file("job.yaml", &text, Format::Yaml);
        parsed.map(|_| ()).map_err(|errors| errors.to_string())
    }

    #[test]
    fn mistakes_are_reported_with_their_key() {
        let valid = "clusters: [{id: a}, {id: b}]\nresourcesPerNode: {gpuMemoryGB: 40}\n\
                     nodeSelector: {gpuModels: [a100], labels: ['ib|roce', $PARAM_X], excludeNodes: ['gpu[01-04]']}";
        assert_eq!(read(valid), Ok(()));
        for (keys, named) in [
            ("nodeSelector: {gpuModels: ['a100,h100']}", "gpuModels[0]"),
            ("nodeSelector: {labels: [ib, 'a b']}", "labels[1]"),
            (
                "nodeSelector: {excludeNodes: ['a[4-1]']}",
                "excludeNodes[0]",
            ),
            ("resourcesPerNode: {gpus: 0, gpuMemoryGB: 8}", "at least 1"),
            ("clusters: [{id: a}, {id: 'b c'}]", "clusters[1].id"),
        ] {
            let message = read(keys).unwrap_err();
            assert!(message.contains(named), "{message}");
        }
    }
}
