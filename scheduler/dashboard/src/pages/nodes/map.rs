//! A node as a tile with a box for each GPU.

use std::collections::HashMap;

use maud::{Html, html};
use prost_types::Timestamp;
use trainyard_proto::v1::Node;
use trainyard_shared::health;
use trainyard_shared::job::hardware::lacking_gpus;

use crate::data::holdings::{Holding, is_idle};
use crate::view::node_state::{Condition, needs_attention};
use crate::view::text::{count, href, ids, last};

/// Characters of a name in a small tile.
const ROOM: usize = 5;
/// Colours that jobs share.
const COLOURS: usize = 8;

/// Which job holds which GPU, by node.
#[derive(Debug, Default)]
pub(super) struct Jobs<'a>(HashMap<&'a str, Vec<Part<'a>>>);

/// What a job holds of a node.
#[derive(Debug)]
pub(super) struct Part<'a> {
    pub(super) holding: &'a Holding,
    /// Indexes of its GPUs, and of the idle ones among them.
    pub(super) gpus: Vec<u32>,
    pub(super) idle: Vec<u32>,
    colour: usize,
}

impl Part<'_> {
    /// Class of its colour.
    pub(super) fn class(&self) -> String {
        format!("c{}", self.colour + 1)
    }

    fn describe(&self) -> String {
        let held = &self.holding.allocation;
        let mut text = format!("{} of {}", ids(&held.job), held.user);
        if self.holding.stalled_since.is_some() {
            text.push_str(" (stalled)");
        } else if !self.idle.is_empty() {
            text.push_str(&format!(" ({} idle)", self.idle.len()));
        }
        text
    }
}

impl<'a> Jobs<'a> {
    /// A job's colour follows from its name, unless another job on the same node already has that
    /// colour.
    pub(super) fn of(holdings: &'a [Holding]) -> Self {
        let mut by_name: Vec<&Holding> = holdings.iter().collect();
        by_name.sort_by_key(|it| {
            (
                it.allocation.start_time.unwrap_or_default().seconds,
                &it.allocation.job,
            )
        });
        let mut nodes: HashMap<&str, Vec<Part<'_>>> = HashMap::new();
        for holding in by_name {
            let held = &holding.allocation;
            let own = held.job.bytes().fold(5_381_usize, |sum, byte| {
                sum.wrapping_mul(33) ^ usize::from(byte)
            }) % COLOURS;
            for gpus in held.gpus.chunk_by(|a, b| a.node == b.node) {
                let parts = nodes.entry(&gpus[0].node).or_default();
                let mut colours = (own..own + COLOURS).map(|colour| colour % COLOURS);
                let colour = colours.find(|colour| parts.iter().all(|it| it.colour != *colour));
                parts.push(Part {
                    holding,
                    gpus: gpus.iter().map(|gpu| gpu.index).collect(),
                    idle: gpus
                        .iter()
                        .filter(|gpu| is_idle(gpu))
                        .map(|gpu| gpu.index)
                        .collect(),
                    colour: colour.unwrap_or(own),
                });
            }
        }
        Self(nodes)
    }

    /// The jobs that hold GPUs of the node, oldest first.
    pub(super) fn on(&self, node: &str) -> &[Part<'a>] {
        self.0.get(node).map_or(&[], Vec::as_slice)
    }
}

/// A colour sample for a legend.
pub(super) fn sample(class: &str) -> Html {
    html! { span.gpus aria-hidden="true" { i class=(class) {} } }
}

/// Boxes of a node's GPUs.
pub(super) fn boxes(node: &Node, condition: Condition, jobs: &Jobs<'_>) -> Html {
    html! { @for class in classes(node, condition, jobs) { i class=(class) {} } }
}

fn classes(node: &Node, condition: Condition, jobs: &Jobs<'_>) -> Vec<String> {
    let gpus = node.inventory.as_ref().map_or(&[][..], |it| &it.gpus);
    let parts = jobs.on(&node.name);
    // Jobs that the visitor cannot read hold the GPUs that are neither free nor listed.
    let listed: usize = parts.iter().map(|part| part.gpus.len()).sum();
    let free = node.free_gpus.map_or(gpus.len(), |free| free as usize);
    let mut foreign = gpus.len().saturating_sub(free + listed);
    let mut class = |index: u32| match parts.iter().find(|part| part.gpus.contains(&index)) {
        _ if condition == Condition::Lost => "broken".to_owned(),
        Some(part) if part.idle.contains(&index) => part.class() + " idle",
        Some(part) if part.holding.stalled_since.is_some() => part.class() + " stalled",
        Some(part) => part.class(),
        None if foreign > 0 => {
            foreign -= 1;
            "other".to_owned()
        }
        None if condition.is_bad() => "broken".to_owned(),
        None if matches!(condition, Condition::Busy | Condition::Idle) => "free".to_owned(),
        None => "away".to_owned(),
    };
    let mut classes: Vec<String> = gpus.iter().map(|gpu| class(gpu.index)).collect();
    let broken = health::broken_gpus(node) as usize;
    let aside = lacking_gpus(node).count().saturating_sub(broken);
    classes.extend(std::iter::repeat_n("broken".to_owned(), broken));
    classes.extend(std::iter::repeat_n("away".to_owned(), aside));
    classes
}

/// Shortens node names to the part that differs, because a small tile has no room for
/// `gpu-17.rack3.example.org`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Names {
    /// Lengths of the common prefix and suffix.
    begin: usize,
    end: usize,
}

impl Names {
    /// Short names are left unchanged.
    pub(super) fn of<'a>(mut names: impl Iterator<Item = &'a str>) -> Self {
        let first = names.next().unwrap_or_default();
        let (mut begin, mut end, mut longest) = (first.len(), first.len(), first.len());
        for name in names {
            let same = |pairs: &mut dyn Iterator<Item = (u8, u8)>| {
                pairs.take_while(|(a, b)| a == b).count()
            };
            begin = begin.min(same(&mut first.bytes().zip(name.bytes())));
            end = end.min(same(&mut first.bytes().rev().zip(name.bytes().rev())));
            longest = longest.max(name.len());
        }
        if longest <= ROOM {
            return Self::default();
        }
        // Do not split a number.
        let digit = |letter: char| letter.is_ascii_digit();
        let head = first.get(..begin).unwrap_or_default();
        let tail = first.get(first.len() - end..).unwrap_or_default();
        Self {
            begin: head.trim_end_matches(digit).len(),
            end: tail.trim_start_matches(digit).len(),
        }
    }

    fn short<'a>(&self, name: &'a str) -> &'a str {
        let short = name.get(self.begin..name.len().saturating_sub(self.end));
        short.filter(|short| !short.is_empty()).unwrap_or(name)
    }
}

pub(super) fn tile(
    node: &Node,
    condition: Condition,
    jobs: &Jobs<'_>,
    names: &Names,
    is_large: bool,
    now: &Timestamp,
) -> Html {
    let gpus = node.inventory.as_ref().map_or(0, |it| it.gpus.len() as u64);
    let holders: Vec<String> = jobs
        .on(&node.name)
        .iter()
        .take(8)
        .map(Part::describe)
        .collect();
    let mut title = format!(
        "{}, {}, {}",
        last(&node.name),
        condition.word(),
        count(gpus, "GPU")
    );
    if !holders.is_empty() {
        title.push_str(&format!(": {}", holders.join(", ")));
    }
    let reason = health::reason(node, now);
    if !reason.is_empty() {
        title.push_str(&format!(". {reason}"));
    }
    html! {
        li class=(format!("tile {}", condition.word())) {
            a href=(href(&node.name)) title=(title) {
                span.name { (names.short(last(&node.name))) }
                @if !matches!(condition, Condition::Busy | Condition::Idle) { " " (condition.badge()) }
                @else if needs_attention(node, now) { " " span.state.warning { "warning" } }
                span.gpus { (boxes(node, condition, jobs)) }
                @if is_large {
                    @for part in jobs.on(&node.name).iter().take(4) {
                        span.note { (sample(&part.class())) " " (last(&part.holding.allocation.job)) " · " (part.holding.allocation.user) }
                    }
                    @if !reason.is_empty() { span.note { (reason) } }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{AllocatedGpu, Gpu, GpuAllocation, Inventory};

    use super::*;

    #[test]
    fn many_names_are_told_apart_by_what_differs() {
        let short = |names: &[&'static str]| -> Vec<&str> {
            let known = Names::of(names.iter().copied());
            names.iter().map(|name| known.short(name)).collect()
        };
        assert_eq!(short(&["gpu-1.a.org", "gpu-17.a.org"]), ["1", "17"]);
        assert_eq!(short(&["gpu0001", "gpu0012"]), ["0001", "0012"]);
        assert_eq!(short(&["n1", "n2"]), ["n1", "n2"]);
        assert_eq!(
            short(&["a-long-name", "a-long-name-2"]),
            ["a-long-name", "-2"]
        );
        assert_eq!(short(&["only.example.org"]), ["only.example.org"]);
    }

    #[test]
    fn neighbours_differ_and_a_gpu_of_a_hidden_job_is_not_free() {
        let holding = |job: &str, index, busy_percent| {
            let gpu = AllocatedGpu {
                node: "nodes/a".to_owned(),
                index,
                busy_percent,
                idle_seconds: 0,
            };
            let allocation = GpuAllocation {
                job: job.to_owned(),
                gpus: vec![gpu],
                ..GpuAllocation::default()
            };
            Holding::new(allocation, None)
        };
        let node = Node {
            name: "nodes/a".to_owned(),
            inventory: Some(Inventory {
                gpus: (0..4)
                    .map(|index| Gpu {
                        index,
                        ..Gpu::default()
                    })
                    .collect(),
                ..Inventory::default()
            }),
            free_gpus: Some(1),
            ..Node::default()
        };
        // Both names give the same colour.
        let holdings = [holding("a", 0, Some(90)), holding("i", 2, Some(0))];
        let boxes = classes(&node, Condition::Busy, &Jobs::of(&holdings));
        assert_eq!(boxes, ["c5", "other", "c6 idle", "free"]);
    }
}
