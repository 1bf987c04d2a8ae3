//! The hardware requirements of a job, and whether a node meets them. Placement, the verification
//! of plans and explanations all use this one definition.

use std::fmt;
use std::ops::RangeInclusive;

use trainyard_proto::v1::{Gpu, JobSpec, Node, WithheldGpu};

use super::accessors::has_entrypoint;
use super::gpu_sharing::{WantedGpus, divided};
use crate::names::host_list::{number, range};
use crate::names::last_segment;

/// Most labels of a node.
pub const MAX_LABELS: usize = 64;
/// Longest label, in bytes.
pub const MAX_LABEL_BYTES: usize = 63;
/// What a label looks like, for error messages.
pub const LABEL_RULE: &str = "1 to 63 letters, digits, '-', '_', '.', '/' and '='";

const GB: u64 = 1_000_000_000;

type AgentRule = (u32, fn(&JobSpec) -> bool);

/// The fields of a job that an agent of the last release would ignore, each with its feature level.
/// Test only fields of that level: a site that is held below it stores no agent's level.
const AGENT_RULES: &[AgentRule] = &[(22, |spec| {
    (spec.set_member.iter()).any(|member| member.ready_within.is_some())
        || has_entrypoint(spec)
        || spec
            .context
            .iter()
            .any(|context| !context.overwrite.is_empty())
})];

/// Whether a text can be a label of a node.
#[must_use]
pub fn is_label(text: &str) -> bool {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-_./=".contains(c);
    (1..=MAX_LABEL_BYTES).contains(&text.len()) && text.chars().all(allowed)
}

/// The least GPU memory that a job asks for, in gigabytes; 0: any.
#[must_use]
pub fn least_gpu_memory_gb(spec: &JobSpec) -> u32 {
    let part = spec.resources_per_node.as_ref();
    part.map_or(0, |part| part.gpu_memory_gb)
}

/// Whether a job may have hardware requirements. Much cheaper than [`Requirements::of`].
#[must_use]
pub fn is_selective(spec: &JobSpec) -> bool {
    spec.node_selector.is_some() || least_gpu_memory_gb(spec) > 0 || spec.segment > 1
}

/// The feature level that the agents of a job must have; 0: any.
#[must_use]
pub fn agent_level(spec: &JobSpec) -> u32 {
    let used = AGENT_RULES.iter().filter(|(_, is_used)| is_used(spec));
    used.map(|(level, _)| *level).max().unwrap_or(0)
}

/// Whether a job takes whole nodes, with all their GPUs.
#[must_use]
pub fn takes_whole_nodes(spec: &JobSpec) -> bool {
    let part = spec.resources_per_node.as_ref();
    part.is_none_or(|part| part.gpus.is_none())
}

/// The GPUs that belong to the node and are out of service.
pub fn lacking_gpus(node: &Node) -> impl Iterator<Item = &WithheldGpu> {
    let withheld = node.inventory.iter().flat_map(|it| &it.withheld_gpus);
    withheld.filter(|gpu| gpu.expected)
}

/// The memory of a GPU to the nearest gigabyte. Drivers report a little less than the size on the
/// data sheet.
#[must_use]
pub fn memory_gb(gpu: &Gpu) -> u64 {
    gpu.memory_bytes.saturating_add(GB / 2) / GB
}

/// One condition that a node must meet.
#[derive(Debug, Clone)]
pub enum Requirement<'a> {
    /// All GPUs are of one of these models; on a node with divided cards, at least one is.
    GpuModel(&'a [String]),
    /// Like `GpuModel`, for a minimum memory in gigabytes.
    GpuMemory(u32),
    /// A node with divided cards has enough suitable GPUs that the job can use together.
    UsableGpus(WantedGpus<'a>),
    /// The node has this label, or one of `a|b`.
    Label(&'a str),
    /// The node's name matches none of these.
    NotAmong(Vec<NodePattern<'a>>),
    /// The node's name matches one of these.
    Among(Vec<NodePattern<'a>>),
    /// The node's agent has at least this feature level.
    Agent(u32),
    /// No GPU of the node is out of service.
    AllGpus,
}

impl Requirement<'_> {
    /// Whether the node meets it.
    #[must_use]
    pub fn is_met_by(&self, node: &Node) -> bool {
        let inventory = node.inventory.as_ref();
        let gpus = inventory.map_or(&[][..], |it| &it.gpus);
        let all_gpus = |test: &dyn Fn(&Gpu) -> bool| match divided(node) {
            Some(gpus) => gpus.iter().any(test),
            None => !gpus.is_empty() && gpus.iter().all(test),
        };
        match self {
            Self::UsableGpus(wanted) => wanted.allows(node),
            Self::GpuModel(models) => {
                all_gpus(&|gpu| models.iter().any(|wanted| is_model(&gpu.model, wanted)))
            }
            Self::GpuMemory(least) => all_gpus(&|gpu| memory_gb(gpu) >= u64::from(*least)),
            Self::Label(wanted) => {
                let mut labels = inventory.iter().flat_map(|it| &it.labels);
                labels.any(|label| wanted.split('|').any(|it| it.eq_ignore_ascii_case(label)))
            }
            Self::NotAmong(patterns) => !patterns.iter().any(|it| it.matches(&node.name)),
            Self::Among(patterns) => patterns.iter().any(|it| it.matches(&node.name)),
            Self::Agent(level) => inventory.map_or(0, |agent| agent.feature_level) >= *level,
            Self::AllGpus => lacking_gpus(node).next().is_none(),
        }
    }

    /// Its key in a job file.
    #[must_use]
    pub fn field(&self) -> &'static str {
        match self {
            Self::GpuModel(_) => "nodeSelector.gpuModels",
            Self::GpuMemory(_) => "resourcesPerNode.gpuMemoryGB",
            Self::UsableGpus(_) => "resourcesPerNode.gpus",
            Self::Label(_) => "nodeSelector.labels",
            Self::NotAmong(_) => "nodeSelector.excludeNodes",
            Self::Among(_) => "nodeSelector.nodes",
            Self::Agent(_) => "cluster",
            Self::AllGpus => "resourcesPerNode.gpus",
        }
    }
}

/// Completes "a node with".
impl fmt::Display for Requirement<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::GpuModel(models) => write!(f, "GPU model {}", models.join(" or ")),
            Self::GpuMemory(least) => write!(f, "at least {least} GB of GPU memory"),
            Self::AllGpus => f.write_str("all GPUs in service"),
            Self::UsableGpus(wanted) => match wanted.count {
                Some(count @ 2..) => write!(
                    f,
                    "{count} separate GPUs (neither MIG instances nor replicas of one card)"
                ),
                _ => f.write_str("a GPU that has both the model and the memory"),
            },
            Self::Label(label) => write!(f, "label {}", label.replace('|', " or ")),
            Self::NotAmong(patterns) => {
                let names: Vec<&str> = patterns.iter().map(|it| it.text).collect();
                write!(f, "a name other than {}", names.join(", "))
            }
            Self::Among(patterns) => {
                let names: Vec<&str> = patterns.iter().map(|it| it.text).collect();
                write!(f, "the name {}", names.join(" or "))
            }
            Self::Agent(_) => f.write_str("an upgraded agent"),
        }
    }
}

/// All hardware requirements of a job: those that it states, what it needs of a node with divided
/// cards, and its [`agent_level`]. The last two are shown only if they block the job.
#[derive(Debug, Clone, Default)]
pub struct Requirements<'a>(pub Vec<Requirement<'a>>, WantedGpus<'a>, u32);

impl<'a> Requirements<'a> {
    /// Collects the requirements of a validated job.
    #[must_use]
    pub fn of(spec: &'a JobSpec) -> Self {
        let mut all = Vec::new();
        let least = least_gpu_memory_gb(spec);
        all.extend((least > 0).then_some(Requirement::GpuMemory(least)));
        if let Some(selector) = &spec.node_selector {
            if !selector.gpu_models.is_empty() {
                all.push(Requirement::GpuModel(&selector.gpu_models));
            }
            all.extend(selector.labels.iter().map(|it| Requirement::Label(it)));
            if !selector.exclude_nodes.is_empty() {
                let excluded = selector.exclude_nodes.iter();
                let patterns = excluded.filter_map(|it| NodePattern::parse(it));
                all.push(Requirement::NotAmong(patterns.collect()));
            }
            if !selector.nodes.is_empty() {
                let named = selector.nodes.iter();
                let patterns = named.filter_map(|it| NodePattern::parse(it));
                all.push(Requirement::Among(patterns.collect()));
            }
        }
        all.extend(takes_whole_nodes(spec).then_some(Requirement::AllGpus));
        Self(all, WantedGpus::of(spec), agent_level(spec))
    }

    /// The same for agents of at least this feature level.
    #[must_use]
    pub fn with_agent_level(self, level: u32) -> Self {
        Self(self.0, self.1, level)
    }

    /// Those that some of the nodes do not meet. The one that rules out the most comes first.
    #[must_use]
    pub fn unmet_by(mut self, nodes: &[&Node]) -> Self {
        let lacks_only_gpus =
            |node: &&Node| !self.1.allows(node) && self.0.iter().all(|it| it.is_met_by(node));
        if nodes.iter().any(lacks_only_gpus) {
            self.0.push(Requirement::UsableGpus(self.1));
        }
        self.0.push(Requirement::Agent(self.2));
        let failing =
            |it: &Requirement<'_>| nodes.iter().filter(|node| !it.is_met_by(node)).count();
        self.0.retain(|it| failing(it) > 0);
        (self.0).sort_by_cached_key(|it| std::cmp::Reverse(failing(it)));
        self
    }

    /// Whether the node meets all of them.
    #[must_use]
    pub fn allow(&self, node: &Node) -> bool {
        self.0.iter().all(|it| it.is_met_by(node))
            && self.1.allows(node)
            && Requirement::Agent(self.2).is_met_by(node)
    }
}

impl fmt::Display for Requirements<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all: Vec<String> = self.0.iter().map(ToString::to_string).collect();
        f.write_str(&all.join(" and "))
    }
}

/// Whether `wanted` is a case-insensitive part of the model's name that does not end inside a
/// number: an A100 is no `a10`.
#[must_use]
pub fn is_model(model: &str, wanted: &str) -> bool {
    let (model, wanted) = (model.as_bytes(), wanted.trim().as_bytes());
    let Some(last) = wanted.last() else {
        return false;
    };
    let mut parts = model.windows(wanted.len()).enumerate();
    parts.any(|(start, part)| {
        let next = model.get(start + wanted.len());
        part.eq_ignore_ascii_case(wanted)
            && !(last.is_ascii_digit() && next.is_some_and(u8::is_ascii_digit))
    })
}

/// The name of a node, or several names as in `gpu[01-04,07]`. Ranges are never expanded, so their
/// size does not matter.
#[derive(Debug, Clone)]
pub struct NodePattern<'a> {
    text: &'a str,
    prefix: &'a str,
    /// Each with the width to which its numbers are padded with zeros.
    ranges: Vec<(RangeInclusive<u64>, usize)>,
    suffix: &'a str,
}

impl<'a> NodePattern<'a> {
    /// `None`: the text is neither a name nor a name with one list of ranges.
    #[must_use]
    pub fn parse(text: &'a str) -> Option<Self> {
        let name = text.strip_prefix("nodes/").unwrap_or(text);
        let (prefix, ranges, suffix) = match name.split_once('[') {
            None => (name, Vec::new(), ""),
            Some((prefix, rest)) => {
                let (list, suffix) = rest.split_once(']')?;
                let ranges = list.split(',').map(range).collect::<Option<_>>()?;
                (prefix, ranges, suffix)
            }
        };
        let allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        let is_valid = !name.is_empty() && prefix.chars().chain(suffix.chars()).all(allowed);
        is_valid.then_some(Self {
            text,
            prefix,
            ranges,
            suffix,
        })
    }

    /// Whether it names this node, given by resource name or by its last segment.
    #[must_use]
    pub fn matches(&self, node: &str) -> bool {
        let rest = last_segment(node).strip_prefix(self.prefix);
        let Some(digits) = rest.and_then(|rest| rest.strip_suffix(self.suffix)) else {
            return false;
        };
        let Some(found) = number(digits) else {
            return digits.is_empty() && self.ranges.is_empty();
        };
        self.ranges.iter().any(|(range, width)| {
            let is_padded =
                digits.len() == *width || digits.len() > *width && !digits.starts_with('0');
            is_padded && range.contains(&found)
        })
    }
}

/// Splits `a,gpu[1,3]` at the commas outside brackets.
pub fn split_node_list(list: &str) -> impl Iterator<Item = &str> {
    let mut in_brackets = false;
    list.split(move |c| {
        in_brackets = (in_brackets || c == '[') && c != ']';
        c == ',' && !in_brackets
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_model_matches_by_a_part_of_its_name_but_not_inside_a_number() {
        for (model, wanted, matches) in [
            ("NVIDIA A100-SXM4-40GB", "a100", true),
            ("NVIDIA A100-SXM4-40GB", "a10", false),
            ("NVIDIA A10G", "a10", true),
            ("NVIDIA L40S", "l4", false),
            ("NVIDIA GeForce RTX 4090", "rtx 4090", true),
            ("Tesla T4", "", false),
        ] {
            assert_eq!(is_model(model, wanted), matches, "{wanted} in {model}");
        }
    }

    #[test]
    fn a_gpu_has_the_memory_of_its_data_sheet() {
        // As drivers report a T4, an A10G, an A100 and an A40, in MiB.
        for (mib, sold_as) in [(15_109, 16), (22_731, 24), (40_536, 40), (45_634, 48)] {
            let gpu = Gpu {
                memory_bytes: mib << 20,
                ..Gpu::default()
            };
            assert!((sold_as..sold_as + 4).contains(&memory_gb(&gpu)), "{mib}");
        }
    }

    #[test]
    fn node_patterns_have_ranges_with_padding() {
        for (pattern, yes, no) in [
            ("gpu1", "nodes/gpu1", "gpu10 gpu gpu1a"),
            ("gpu[01-04,7]", "gpu01 gpu04 gpu7", "gpu1 gpu05 gpu07 gpu"),
            ("r[8-11].lab", "r8.lab r11.lab", "r08.lab r9 r+9.lab"),
        ] {
            let parsed = NodePattern::parse(pattern).unwrap();
            assert!(yes.split(' ').all(|it| parsed.matches(it)), "{pattern}");
            assert!(!no.split(' ').any(|it| parsed.matches(it)), "{pattern}");
        }
        for wrong in ["", "a b", "a[", "a[]", "a[4-1]", "a[1][2]", "a[x]", "a,b"] {
            assert!(NodePattern::parse(wrong).is_none(), "{wrong}");
        }
        let list: Vec<&str> = split_node_list("a,gpu[1,3],b").collect();
        assert_eq!(list, ["a", "gpu[1,3]", "b"]);
    }

    #[test]
    fn the_level_of_the_agent_is_shown_only_if_it_blocks_the_job() {
        let [old, new] = [0, 22].map(|feature_level| {
            let mut node = Node::default();
            node.inventory.get_or_insert_default().feature_level = feature_level;
            node
        });
        let spec = JobSpec::default();
        let any = Requirements::of(&spec);
        let next = any.clone().with_agent_level(22);
        assert!(any.allow(&old) && next.allow(&new) && !next.allow(&old));
        assert_eq!(next.to_string(), any.to_string());
        assert_eq!(next.clone().unmet_by(&[&new]).to_string(), "");
        assert_eq!(
            next.unmet_by(&[&new, &old]).to_string(),
            "an upgraded agent"
        );
    }
}
