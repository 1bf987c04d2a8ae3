//! A node as a tile with a box for each GPU.

use std::collections::HashMap;

use maud::{Markup, html};
use prost_types::Timestamp;
use trainyard_proto::v1::{AttemptPhase, Job, Node};
use trainyard_shared::health;

use crate::view::node_state::{Condition, needs_attention};
use crate::view::text::{count, href, ids, last};

/// Characters of a name in a small tile.
const ROOM: usize = 5;
/// Colours that jobs share.
const COLOURS: usize = 8;

/// Which job holds which GPU, by node.
#[derive(Debug, Default)]
pub(super) struct Jobs(HashMap<String, Vec<Allocation>>);

/// What a job holds of a node.
#[derive(Debug)]
struct Allocation {
    job: String,
    /// Indexes; none: the whole node.
    gpus: Option<Vec<u32>>,
}

impl Jobs {
    /// Of jobs that run.
    pub(super) fn of(jobs: &[Job]) -> Self {
        let mut held: HashMap<String, Vec<Allocation>> = HashMap::new();
        for job in jobs {
            let attempt = job.attempts.last();
            let attempt = attempt.filter(|attempt| attempt.phase() != AttemptPhase::Ended);
            for node in attempt.into_iter().flat_map(|attempt| &attempt.nodes) {
                held.entry(node.node.clone()).or_default().push(Allocation {
                    job: job.name.clone(),
                    gpus: (!node.whole_node).then(|| node.gpus.clone()),
                });
            }
        }
        Self(held)
    }

    /// The job that holds this GPU.
    pub(super) fn holder(&self, node: &str, gpu: u32) -> Option<&str> {
        let held = self.0.get(node)?;
        let holds = |it: &&Allocation| it.gpus.as_ref().is_none_or(|gpus| gpus.contains(&gpu));
        held.iter().find(holds).map(|held| held.job.as_str())
    }

    /// The jobs that hold a part of the node, with the indexes of their GPUs; none: the whole node.
    pub(super) fn on(&self, node: &str) -> impl Iterator<Item = (&str, Option<&[u32]>)> {
        let held = self.0.get(node).into_iter().flatten();
        held.map(|held| (held.job.as_str(), held.gpus.as_deref()))
    }
}

/// Class of a job's colour. The same job has the same one everywhere.
pub(super) fn colour(job: &str) -> String {
    let sum = job.bytes().fold(5_381_usize, |sum, byte| {
        sum.wrapping_mul(33) ^ usize::from(byte)
    });
    format!("c{}", sum % COLOURS + 1)
}

/// A box to stand beside a word.
pub(super) fn sample(class: &str) -> Markup {
    html! { span.gpus aria-hidden="true" { i class=(class) {} } }
}

/// Boxes of a node's GPUs. Those without a known holder are as the node is.
pub(super) fn boxes(node: &Node, condition: Condition, jobs: &Jobs) -> Markup {
    let gpus = node.inventory.as_ref().map_or(&[][..], |it| &it.gpus);
    let otherwise = match condition {
        Condition::Lost | Condition::Silent | Condition::Unusable => "broken",
        Condition::Busy | Condition::Idle => "free",
        _ => "away",
    };
    html! {
        @for gpu in gpus {
            @match jobs.holder(&node.name, gpu.index).filter(|_| condition != Condition::Lost) {
                Some(job) => i class=(colour(job)) {},
                None => i class=(otherwise) {},
            }
        }
        @for _ in 0..health::broken_gpus(node) { i.broken {} }
    }
}

/// What tells the names of many nodes apart: a small tile has no room for `gpu-17.rack3.example.org`.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Names {
    /// Bytes that all begin with, and end with.
    begin: usize,
    end: usize,
}

impl Names {
    /// Of these nodes. Short names stay as they are.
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
        // A number stays whole.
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

/// The tile.
pub(super) fn tile(
    node: &Node,
    condition: Condition,
    jobs: &Jobs,
    names: &Names,
    now: &Timestamp,
) -> Markup {
    let gpus = node.inventory.as_ref().map_or(0, |it| it.gpus.len() as u64);
    let holders: Vec<String> = jobs
        .on(&node.name)
        .take(8)
        .map(|(job, _)| ids(job))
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
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{Attempt, AttemptNode};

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
    fn a_gpu_has_the_holder_that_its_attempt_names() {
        let job = |name: &str, gpus: &[u32], whole_node| Job {
            name: name.to_owned(),
            attempts: vec![Attempt {
                nodes: vec![AttemptNode {
                    node: "nodes/a".to_owned(),
                    gpus: gpus.to_vec(),
                    whole_node,
                    ..AttemptNode::default()
                }],
                ..Attempt::default()
            }],
            ..Job::default()
        };
        let jobs = Jobs::of(&[job("x", &[0, 2], false), job("y", &[1], false)]);
        let holders: Vec<_> = (0..4).map(|gpu| jobs.holder("nodes/a", gpu)).collect();
        assert_eq!(holders, [Some("x"), Some("y"), Some("x"), None]);
        assert_eq!(jobs.holder("nodes/b", 0), None);
        assert_eq!(
            Jobs::of(&[job("z", &[], true)]).holder("nodes/a", 7),
            Some("z")
        );
    }
}
