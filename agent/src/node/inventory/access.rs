//! What an attempt needs to use MIG instances, replicas and AMD GPUs: environment variables,
//! groups, devices for its container, and notes for its execution log. It is decided when the
//! attempt starts and stored with it. [`super::filter`] denies the other GPUs.

use std::os::unix::fs::MetadataExt;

use serde::{Deserialize, Serialize};
use trainyard_shared::job::gpu_sharing::card_of;

use super::amd;
use super::card::{AmdDevice, Kind};
use super::gpus::FoundGpu;
use super::kinds::Held;
use crate::layout::environment::Environment;

const CUDA: &str = "CUDA_VISIBLE_DEVICES";
/// Selects among the GPUs that [`ROCR`] leaves, and takes precedence over [`CUDA`].
const HIP: &str = "HIP_VISIBLE_DEVICES";
/// Selects among the GPUs that the process can open.
const ROCR: &str = "ROCR_VISIBLE_DEVICES";

/// An attempt's part of the node.
#[derive(Debug, Clone, Copy)]
pub struct Allocation<'a> {
    /// Indexes of its GPUs.
    pub gpus: &'a [u32],
    /// Whether no other job runs on the node.
    pub whole_node: bool,
    /// Whether it has a device filter.
    pub is_filtered: bool,
    /// The setting `gpu_replicas`.
    pub replicas: u32,
}

/// How an attempt reaches its GPUs. The default is for whole NVIDIA cards.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GpuAccess {
    /// The node's indexes of the GPUs that the job knows as 0, 1, and so on, even without a filter.
    pub order: Option<Vec<u32>>,
    /// The UUIDs that replace those numbers in `CUDA_VISIBLE_DEVICES`; empty: the numbers stay.
    uuids: Vec<String>,
    /// The value of `ROCR_VISIBLE_DEVICES`; `None`: the node has no AMD GPUs.
    rocr: Option<String>,
    /// Whether that value selects all GPUs that the job can open. The variable is then left out:
    /// verl refuses it beside HIP's.
    omits_rocr: bool,
    /// Device nodes, or directories of them, that its container needs.
    pub devices: Vec<String>,
    /// Lines for the execution log.
    #[serde(skip)]
    pub notes: Vec<String>,
}

impl GpuAccess {
    /// For an attempt that starts now.
    #[must_use]
    pub fn new(offered: &[FoundGpu], own: Allocation<'_>) -> Self {
        let held = Held::all(offered, own.gpus);
        let mut access = Self {
            notes: notes(offered, &held, own),
            ..Self::default()
        };
        let order = || Some(held.iter().map(|it| it.index).collect());
        let instances = || held.iter().filter_map(|it| it.instance);
        if offered.iter().any(|it| matches!(it.kind, Kind::Amd(_))) {
            let devices = || held.iter().filter_map(Held::amd);
            let numbers = (0..).zip(devices()).map(|(position, device)| {
                if own.is_filtered {
                    position
                } else {
                    device.ordinal
                }
                .to_string()
            });
            access.rocr = Some(numbers.collect::<Vec<_>>().join(","));
            access.omits_rocr = own.is_filtered
                || own.whole_node
                    && (0..)
                        .zip(devices())
                        .all(|(position, device)| device.ordinal == position);
            access.order = order();
            access.devices.extend(devices().map(AmdDevice::path));
            if !held.is_empty() {
                access.devices.push(amd::KFD.to_owned());
            }
        } else if instances().next().is_some() || !own.is_filtered && offered.iter().any(is_split) {
            // CUDA has no numbers for instances, and does not count split cards as NVML does.
            access.uuids = held.iter().map(|it| it.uuid().to_owned()).collect();
            access.order = order();
            let capabilities = instances().filter_map(|it| it.capabilities.as_ref());
            access
                .devices
                .extend(capabilities.flat_map(|it| it.paths()));
            access.devices.sort();
            access.devices.dedup();
        }
        access
    }

    /// Whether the node's GPUs are AMD's.
    #[must_use]
    pub fn is_amd(&self) -> bool {
        self.rocr.is_some()
    }

    /// The devices for `--device`. Without a filter the numbers in `ROCR_VISIBLE_DEVICES` count all
    /// render nodes of the host.
    #[must_use]
    pub fn container_devices(&self, is_filtered: bool) -> Vec<String> {
        if self.is_amd() && !is_filtered && !self.devices.is_empty() {
            vec![amd::DRI.to_owned(), amd::KFD.to_owned()]
        } else {
            self.devices.clone()
        }
    }

    /// The UUIDs of the job's GPUs if one is a MIG instance: NVIDIA's container hooks do not
    /// include instances in `all`.
    #[must_use]
    pub fn mig_uuids(&self) -> Vec<String> {
        let has_instance = self.uuids.iter().any(|it| it.starts_with("MIG-"));
        if has_instance {
            self.uuids.clone()
        } else {
            Vec::new()
        }
    }

    /// The groups that a task needs to open the devices, usually `render` or `video`. Never root's
    /// group.
    #[must_use]
    pub fn groups(&self) -> Vec<u32> {
        let devices = self
            .devices
            .iter()
            .filter_map(|it| std::fs::metadata(it).ok());
        let restricted = devices.filter(|it| it.mode() & 0o006 != 0o006 && it.gid() != 0);
        restricted.map(|it| it.gid()).collect()
    }

    /// Sets the variables of a task, whose `CUDA_VISIBLE_DEVICES` has the job's numbers.
    /// `is_chosen`: whether the job has set this variable and may do so.
    pub fn name_devices(&self, environment: &mut Environment, is_chosen: impl Fn(&str) -> bool) {
        let Some(numbers) = environment.get(CUDA).cloned() else {
            return;
        };
        if let Some(rocr) = &self.rocr {
            // Ray refuses to start if the two differ.
            let hip = environment.get(HIP).filter(|_| is_chosen(HIP)).cloned();
            let hip = hip.unwrap_or_else(|| numbers.clone());
            for (name, value) in [(ROCR, rocr), (HIP, &hip), (CUDA, &hip)] {
                if !is_chosen(name) {
                    environment.insert(name.to_owned(), value.clone());
                }
            }
            if self.omits_rocr && !is_chosen(ROCR) {
                environment.remove(ROCR);
            }
        }
        let uuid = |number: &str| {
            Some(
                self.uuids
                    .get(number.trim().parse::<usize>().ok()?)?
                    .as_str(),
            )
        };
        if let Some(uuids) = numbers.split(',').map(uuid).collect::<Option<Vec<_>>>() {
            environment.insert(CUDA.to_owned(), uuids.join(","));
        }
    }
}

fn is_split(card: &FoundGpu) -> bool {
    matches!(card.kind, Kind::Mig(_))
}

/// What the user might not expect of these GPUs.
fn notes(offered: &[FoundGpu], held: &[Held<'_>], own: Allocation<'_>) -> Vec<String> {
    let mut notes = Vec::new();
    let mut instances = 0;
    for (position, &index) in own.gpus.iter().enumerate() {
        let card = card_of(index);
        if let Some(instance) = held
            .iter()
            .find(|it| it.index == index)
            .and_then(|it| it.instance)
        {
            instances += 1;
            let (profile, uuid) = (&instance.profile, &instance.uuid);
            notes.push(format!(
                "GPU {index} is the MIG instance {profile} ({uuid}) of card {card}"
            ));
            if own.is_filtered && instance.capabilities.is_none() {
                notes.push(format!(
                    "the driver lists no capability devices for GPU {index}, so the GPU filter does not separate the instances of card {card}"
                ));
            }
        } else if own
            .gpus
            .iter()
            .take(position)
            .any(|it| card_of(*it) == card)
        {
            // Only a scheduler that does not know replicas allocates this.
            notes.push(format!(
                "GPU {index} is card {card} again; the job sees that card once"
            ));
        } else if own.replicas > 1 && !own.whole_node {
            notes.push(format!(
                "GPU {index} is a replica of card {card}, which up to {} jobs share: GPU memory is not isolated, so another job can cause out-of-memory errors in this one",
                own.replicas
            ));
        }
    }
    if instances > 0 && own.gpus.len() > 1 {
        notes.push("a CUDA process can use only one MIG instance, and NCCL does not work between instances: give each process one entry of CUDA_VISIBLE_DEVICES".to_owned());
    }
    let is_unused = |card: &&FoundGpu| held.iter().all(|it| it.card.index != card.index);
    for card in offered.iter().filter(is_unused) {
        if own.whole_node && is_split(card) {
            let index = card.index;
            notes.push(format!(
                "card {index} is split into MIG instances, which this job does not get"
            ));
        }
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::super::kinds::tests::cards;
    use super::*;

    fn part(gpus: &[u32], is_filtered: bool) -> Allocation<'_> {
        Allocation {
            gpus,
            whole_node: false,
            is_filtered,
            replicas: 1,
        }
    }

    /// The three variables of a task that starts with `variables`, of which the job has chosen
    /// `chosen`.
    fn named(access: &GpuAccess, variables: &[(&str, &str)], chosen: &[&str]) -> String {
        let pairs = variables
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let mut environment: Environment = pairs.collect();
        access.name_devices(&mut environment, |name| chosen.contains(&name));
        let value = |name| environment.get(name).map_or("-", String::as_str);
        [CUDA, HIP, ROCR].map(value).join(" ")
    }

    #[test]
    fn instances_and_their_unfiltered_neighbours_are_named_by_uuid() {
        let access = |gpus, is_filtered| GpuAccess::new(&cards(), part(gpus, is_filtered));
        assert_eq!(
            named(&access(&[9000], true), &[(CUDA, "0")], &[]),
            "MIG-9 - -"
        );
        assert_eq!(
            named(&access(&[9000], true), &[(CUDA, "-1")], &[]),
            "-1 - -"
        );
        assert_eq!(
            named(&access(&[2, 1], false), &[(CUDA, "1")], &[]),
            "GPU-2 - -"
        );
        assert_eq!(access(&[2], false).mig_uuids(), [""; 0]);
        assert_eq!(access(&[2], true), GpuAccess::default());
    }

    #[test]
    fn hip_counts_within_the_gpus_that_rocr_leaves() {
        let card = |index: u32| FoundGpu {
            index,
            kind: Kind::Amd(AmdDevice {
                render_minor: 129 + index,
                ordinal: 1 + index,
            }),
            uuid: index.to_string(),
            ..FoundGpu::default()
        };
        let cards = [0, 1, 2].map(card);
        let open = GpuAccess::new(&cards, part(&[1, 2], false));
        let all = [(CUDA, "1"), (HIP, "5"), (ROCR, "7")];
        assert_eq!(named(&open, &all, &[]), "1 1 2,3");
        assert_eq!(named(&open, &all, &[HIP]), "5 5 2,3");
        assert_eq!(named(&open, &all, &[CUDA, ROCR]), "1 1 7");
        assert_eq!(open.container_devices(false), ["/dev/dri", "/dev/kfd"]);
        let filtered = GpuAccess::new(&cards, part(&[2], true));
        assert_eq!(named(&filtered, &[(CUDA, "0"), (ROCR, "7")], &[]), "0 0 -");
        assert_eq!(
            filtered.container_devices(true),
            ["/dev/dri/renderD131", "/dev/kfd"]
        );
        let none = GpuAccess::new(&cards, part(&[], false));
        assert_eq!(named(&none, &[(CUDA, ""), (HIP, "0")], &[]), "  ");
        assert_eq!(none.container_devices(false), [""; 0]);
    }

    #[test]
    fn the_log_names_the_gpus_that_a_job_cannot_use() {
        let notes = |own| GpuAccess::new(&cards(), own).notes.join("\n");
        assert!(notes(part(&[1, 1001], true)).contains("card 1 again"));
        assert!(notes(part(&[1000, 9000], true)).contains("only one MIG instance"));
        let whole = Allocation {
            whole_node: true,
            replicas: 4,
            ..part(&[1, 2], true)
        };
        assert_eq!(
            notes(whole),
            "card 0 is split into MIG instances, which this job does not get"
        );
    }
}
