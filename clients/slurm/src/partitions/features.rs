//! Translates `--constraint` and GPU types to a node selector. A feature is a node label, a GPU
//! model or a node class, in this order.

use std::collections::BTreeMap;

use trainyard_proto::v1::{NodeShape, Partition};
use trainyard_shared::job::hardware::is_model;

use super::{Named, Wanted, alias, listed};

/// The partitions and nodes that have a job's features, and the selector that picks these nodes.
#[derive(Debug)]
pub(super) struct Fit<'a> {
    pub(super) partitions: Vec<Named<'a>>,
    pub(super) shapes: Vec<NodeShape>,
    pub(super) labels: Vec<String>,
    pub(super) gpu_models: Vec<String>,
}

/// The short name of a GPU model, such as `a100` for `NVIDIA A100-SXM4-40GB`. It selects the model
/// in `--gres`.
pub(crate) fn gpu_type(model: &str) -> String {
    let words = || {
        model
            .split(|c: char| !c.is_ascii_alphanumeric() && c != '.')
            .filter(|word| !word.is_empty())
    };
    let numbered = |word: &&str| word.contains(|c: char| c.is_ascii_digit());
    // The profile of a MIG instance, such as `1g.10gb`.
    let profile = words().filter(numbered).find(|word| word.contains("g."));
    let word = profile
        .or_else(|| words().find(numbered))
        .or_else(|| words().next());
    word.unwrap_or_default().to_ascii_lowercase()
}

/// The features of a node, as `sinfo` lists them.
pub(crate) fn of_shape(shape: &NodeShape) -> Vec<String> {
    let mut features = shape.labels.clone();
    for name in shape.gpus.keys().map(|model| gpu_type(model)) {
        if !name.is_empty() && !features.contains(&name) {
            features.push(name);
        }
    }
    features
}

/// Reads `a&(b|c)` as groups of alternatives, all of which must be met.
fn parse(constraint: &str) -> Result<Vec<Vec<&str>>, String> {
    let terms = constraint
        .split(['&', ','])
        .map(str::trim)
        .filter(|term| !term.is_empty());
    let group = |(index, term): (usize, _)| {
        let inner = str::strip_prefix(term, '(').and_then(|term| term.strip_suffix(')'));
        let names: Vec<&str> = inner.unwrap_or(term).split('|').map(str::trim).collect();
        // Slurm reads `a&b|c` from left to right, which a node selector cannot express.
        let is_ambiguous = index > 0 && inner.is_none() && names.len() > 1;
        if is_ambiguous
            || names
                .iter()
                .any(|name| name.is_empty() || name.contains(['(', ')', '[', ']', '*']))
        {
            Err(format!(
                "--constraint={constraint} is not supported: write it as a&b, a|b or a&(b|c), without counts and brackets"
            ))
        } else {
            Ok(names)
        }
    };
    terms.enumerate().map(group).collect()
}

fn has_label(shape: &NodeShape, label: &str) -> bool {
    shape.labels.iter().any(|it| it.eq_ignore_ascii_case(label))
}

fn has_model(shape: &NodeShape, wanted: &str) -> bool {
    shape.gpus.keys().any(|model| is_model(model, wanted))
}

/// Narrows `partitions` down to what has all features. The error says what is missing.
pub(super) fn fit<'a>(
    partitions: &[Named<'a>],
    wanted: &Wanted<'_>,
    aliases: &BTreeMap<String, String>,
) -> Result<Fit<'a>, String> {
    let place = format!(
        "partition {}",
        listed(partitions.iter().map(|it| it.0.clone()))
    );
    let shapes = || partitions.iter().flat_map(|it| &it.1.shapes);
    let features = parse(wanted.constraint.unwrap_or_default())?
        .into_iter()
        .map(|names| (names, false));
    let [mut labels, mut models, mut classes]: [Vec<Vec<String>>; 3] = Default::default();
    for (typed, is_gpu_type) in features.chain(wanted.gpu_type.map(|name| (vec![name], true))) {
        let names: Vec<String> = typed
            .iter()
            .map(|name| alias(aliases, name).unwrap_or(name).to_owned())
            .collect();
        if names.iter().any(String::is_empty) {
            continue;
        }
        let known = |test: &dyn Fn(&str) -> bool| -> Vec<String> {
            names.iter().filter(|name| test(name)).cloned().collect()
        };
        let as_labels = known(&|name| shapes().any(|shape| has_label(shape, name)));
        let as_classes = known(&|name| {
            partitions
                .iter()
                .any(|it| it.1.node_class.eq_ignore_ascii_case(name))
        });
        // Slurm's automatic GPU types have `_` for each space.
        let spellings = names
            .iter()
            .flat_map(|name| [name.clone(), name.replace('_', " "), name.replace('_', "-")]);
        let mut as_models: Vec<String> = spellings
            .filter(|name| shapes().any(|shape| has_model(shape, name)))
            .collect();
        as_models.dedup();
        if !as_models.is_empty() && (is_gpu_type || as_models.len() > as_labels.len()) {
            models.push(as_models);
        } else if !as_labels.is_empty() {
            labels.push(as_labels);
        } else if !as_classes.is_empty() {
            classes.push(as_classes);
        } else if shapes().next().is_none() {
            // No node has registered yet, so nothing can be checked.
            if is_gpu_type {
                &mut models
            } else {
                &mut labels
            }
            .push(names);
        } else if is_gpu_type {
            let known = listed(
                shapes()
                    .flat_map(|shape| shape.gpus.keys())
                    .map(|model| gpu_type(model)),
            );
            return Err(format!(
                "Invalid GPU type \"{}\"; {place} has {known}",
                typed.join("|")
            ));
        } else {
            let known = listed(shapes().flat_map(of_shape));
            return Err(format!(
                "Invalid feature specification \"{}\"; {place} has {known}",
                typed.join("|")
            ));
        }
    }
    let is_suitable = |shape: &&NodeShape| {
        labels
            .iter()
            .all(|any| any.iter().any(|it| has_label(shape, it)))
            && models
                .iter()
                .all(|any| any.iter().any(|it| has_model(shape, it)))
    };
    let fits = |partition: &Partition| {
        classes.iter().all(|any| {
            any.iter()
                .any(|it| partition.node_class.eq_ignore_ascii_case(it))
        }) && (partition.shapes.is_empty()
            || partition.shapes.iter().any(|shape| is_suitable(&shape)))
    };
    let partitions: Vec<Named<'a>> = partitions.iter().filter(|it| fits(it.1)).cloned().collect();
    if partitions.is_empty() {
        return Err(format!(
            "Requested node configuration is not available: no node of {place} has all of the features"
        ));
    }
    let shapes: Vec<NodeShape> = partitions
        .iter()
        .flat_map(|it| &it.1.shapes)
        .filter(is_suitable)
        .cloned()
        .collect();
    // A selector has one list of models, so several conditions become the full names of the models
    // that meet them all.
    let mut gpu_models: Vec<String> = match &models[..] {
        [_, _, ..] if !shapes.is_empty() => shapes
            .iter()
            .flat_map(|shape| shape.gpus.keys().cloned())
            .collect(),
        _ => models.concat(),
    };
    gpu_models.sort_unstable();
    gpu_models.dedup();
    Ok(Fit {
        partitions,
        shapes,
        labels: labels.iter().map(|any| any.join("|")).collect(),
        gpu_models,
    })
}
