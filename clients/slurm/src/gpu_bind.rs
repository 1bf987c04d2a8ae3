//! Reads `--gpu-bind`. Pure.

use trainyard_proto::v1::StepGpuBinding;
use trainyard_shared::job::steps::gpus_of_binding;

use crate::values;

/// The most tasks that a node can have.
const ENTRIES_MAX: usize = 1024;
const EXPECTED: &str =
    "expected none, single:TASKS, per_task:GPUS, map_gpu:INDEX,... or mask_gpu:MASK,...";

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct GpuBind {
    /// `None` keeps the binding that other options imply.
    pub(crate) binding: Option<StepGpuBinding>,
    pub(crate) typed: String,
}

impl GpuBind {
    pub(crate) fn parse(typed: &str) -> Result<GpuBind, String> {
        let text = typed.trim_start_matches("verbose,");
        let mut binding = StepGpuBinding::default();
        let (kind, value) = text.split_once(':').unwrap_or((text, ""));
        match (kind, value) {
            ("none" | "closest" | "verbose", "") => {}
            ("single", count) => binding.tasks_per_gpu = values::count(count)?,
            ("per_task", count) => binding.gpus_per_task = values::count(count)?,
            ("map_gpu", list) => {
                binding.masks = masks(list, |text| {
                    1_u64.checked_shl(number(text, 10)?.try_into().ok()?)
                })
                .ok_or(EXPECTED)?
            }
            ("mask_gpu", list) => {
                binding.masks =
                    masks(list, |text| number(text, 16).filter(|mask| *mask > 0)).ok_or(EXPECTED)?
            }
            _ => return Err(EXPECTED.to_owned()),
        }
        Ok(GpuBind {
            binding: (kind != "verbose").then_some(binding),
            typed: typed.to_owned(),
        })
    }

    /// The GPUs that it needs on a node with this many tasks.
    pub(crate) fn gpus(&self, tasks: u32) -> u32 {
        self.binding
            .as_ref()
            .map_or(0, |binding| gpus_of_binding(binding, tasks))
    }

    /// The parts of the value that do not work.
    pub(crate) fn warnings(&self) -> impl Iterator<Item = &'static str> {
        let all = [
            (
                "closest",
                "--gpu-bind=closest shows each task all GPUs of its step, because tasks are not bound to cores; single:1 gives each task one",
            ),
            (
                "verbose",
                "--gpu-bind=verbose prints nothing; print CUDA_VISIBLE_DEVICES in the tasks",
            ),
        ];
        all.into_iter()
            .filter(|(word, _)| self.typed.contains(word))
            .map(|(_, warning)| warning)
    }
}

fn number(text: &str, radix: u32) -> Option<u64> {
    let (digits, radix) = text
        .strip_prefix("0x")
        .map_or((text, radix), |digits| (digits, 16));
    u64::from_str_radix(digits, radix).ok()
}

/// A list of `ENTRY[*COUNT]`.
fn masks(list: &str, mask: impl Fn(&str) -> Option<u64>) -> Option<Vec<u64>> {
    let mut all = Vec::new();
    for item in list.split(',') {
        let (entry, count) = item.split_once('*').unwrap_or((item, "1"));
        let count = count
            .parse()
            .ok()
            .filter(|count| (1..=ENTRIES_MAX - all.len()).contains(count))?;
        all.extend(std::iter::repeat_n(mask(entry)?, count));
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_is_read_and_anything_else_is_refused() {
        let read = |text| GpuBind::parse(text).unwrap().binding.unwrap();
        assert_eq!(read("none"), StepGpuBinding::default());
        assert_eq!(read("verbose,single:2").tasks_per_gpu, 2);
        assert_eq!(read("per_task:3").gpus_per_task, 3);
        assert_eq!(read("map_gpu:3*2,0x0").masks, [8, 8, 1]);
        assert_eq!(read("mask_gpu:0x3,c").masks, [3, 12]);
        assert_eq!(GpuBind::parse("closest").unwrap().warnings().count(), 1);
        for text in [
            "all",
            "single",
            "per_task:0",
            "map_gpu:",
            "map_gpu:64",
            "mask_gpu:0",
            "map_gpu:0*1024,1",
        ] {
            assert!(GpuBind::parse(text).is_err(), "{text}");
        }
    }
}
