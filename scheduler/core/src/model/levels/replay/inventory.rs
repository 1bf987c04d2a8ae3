//! Finds and removes the fields of an agent's inventory that lower levels do not store.

use trainyard_proto::v1::Hello;
use trainyard_shared::job::gpu_sharing;
use trainyard_store::v1::command::Kind;

use crate::model::levels::features::Feature;

/// Whether an agent's inventory has fields that are stored only from level 13.
pub(crate) fn has_level_13_fields(hello: &Hello) -> bool {
    let Some(inventory) = &hello.inventory else {
        return false;
    };
    gpu_sharing::has_kinds(inventory)
        || !inventory.withheld_gpus.is_empty()
        || !inventory.driver_version.is_empty()
        || inventory.image_keep_days > 0
        || inventory.runs_slurm_jobs
}

/// Removes the fields of [`has_level_13_fields`].
pub(crate) fn strip_level_13_fields(hello: &mut Hello) {
    let Some(inventory) = &mut hello.inventory else {
        return;
    };
    inventory.withheld_gpus.clear();
    inventory.driver_version.clear();
    inventory.image_keep_days = 0;
    inventory.runs_slurm_jobs = false;
    gpu_sharing::remove_kinds(inventory);
}

pub(super) fn has_architecture(kind: &Kind) -> bool {
    let Kind::RegisterNode(register) = kind else {
        return false;
    };
    let mut inventory = register.hello.iter().flat_map(|hello| &hello.inventory);
    inventory.any(|inventory| !inventory.architecture.is_empty())
}

/// Whether an agent reports labels.
pub(crate) fn has_labels(hello: &Hello) -> bool {
    let inventory = hello.inventory.as_ref();
    inventory.is_some_and(|inventory| !inventory.labels.is_empty())
}

/// `has`: whether the site has a feature.
pub(crate) fn strip(hello: &mut Hello, has: impl Fn(Feature) -> bool) {
    if !has(Feature::NODE_HARDWARE) && has_level_13_fields(hello) {
        strip_level_13_fields(hello);
    }
    if let Some(inventory) = &mut hello.inventory {
        inventory.reads_array_numbers &= has(Feature::ARRAY_NUMBERS);
        if !has(Feature::HARDWARE_CHOICE) {
            inventory.labels.clear();
        }
        if !has(Feature::ARCHITECTURES) {
            inventory.architecture.clear();
        }
    }
}
