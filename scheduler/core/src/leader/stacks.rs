//! Groups the equal stacks of a job's ranks, and decides which ranks the others probably wait for.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use trainyard_proto::v1::{JobStacks, NodeStacks, RankProcess, StackGroup};
use trainyard_shared::job::stall::name_ranks;
use trainyard_shared::names::last_segment;
use trainyard_shared::text::{escape, plural};

/// Most groups whose frames are kept, and most warnings.
const GROUPS_MAX: usize = 64;
const WARNINGS_MAX: usize = 32;
/// Parts of the frames in which a rank waits for other ranks. With NCCL, the wait shows in the next call that needs a result.
const COLLECTIVES: [&str; 9] = [
    "distributed_c10d.py",
    "torch/nn/parallel/",
    "torch/autograd/",
    "torch/cuda/",
    "torch/distributed/",
    "deepspeed/comm/",
    "horovod/",
    "mpi4py",
    "multihost_utils.py",
];
/// How agents start the frames that come from the kernel.
const KERNEL: &str = "kernel: ";
/// Parts of the kernel functions in which a process waits for something other than a collective.
const OTHER_WAITS: [&str; 6] = ["nanosleep", "select", "pipe", "do_wait", "lock", "pause"];
/// How agents start the first frame of a process that cannot run.
const BLOCKED: &str = "blocked: ";

/// Combines what the nodes found, or why they found nothing.
pub fn combine(attempt: u32, nodes: Vec<(String, Result<NodeStacks, String>)>) -> JobStacks {
    let mut by_frames: BTreeMap<Vec<String>, Vec<RankProcess>> = BTreeMap::new();
    let mut warnings: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut missing = Vec::new();
    for (node, found) in nodes {
        let name = last_segment(&node).to_owned();
        let found = found.unwrap_or_else(|error| {
            missing.push(name.clone());
            NodeStacks {
                stacks: Vec::new(),
                warnings: vec![format!("no stacks: {error}")],
            }
        });
        for warning in found.warnings {
            warnings.entry(warning).or_default().push(name.clone());
        }
        for stack in found.stacks {
            let ranks = stack.ranks.into_iter().map(|rank| RankProcess {
                node: node.clone(),
                ..rank
            });
            by_frames.entry(stack.frames).or_default().extend(ranks);
        }
    }
    let group = |(frames, mut ranks): (_, Vec<RankProcess>)| {
        ranks.sort_by_key(|it| it.rank);
        StackGroup {
            ranks,
            frames,
            odd: false,
        }
    };
    let mut groups: Vec<StackGroup> = by_frames.into_iter().map(group).collect();
    mark_odd(&mut groups);
    groups.sort_by_key(|it| (!it.odd, Reverse(it.ranks.len())));
    let mut summary = summary(&groups);
    if !missing.is_empty() {
        summary.push_str(&format!(" Stacks are missing from {}.", list(&missing)));
    }
    for group in groups.iter_mut().skip(GROUPS_MAX) {
        group.frames.truncate(1);
    }
    let warnings = warnings.into_iter().take(WARNINGS_MAX);
    JobStacks {
        attempt,
        summary,
        groups,
        warnings: warnings
            .map(|(text, nodes)| format!("{}: {text}", list(&nodes)))
            .collect(),
    }
}

fn list(nodes: &[String]) -> String {
    match nodes {
        [first, second, _, _, ..] => format!("{first}, {second} and {} more", nodes.len() - 2),
        nodes => nodes.join(", "),
    }
}

/// The first rule that separates the ranks decides: blocked processes, ranks outside a collective, ranks outside the largest group.
fn mark_odd(groups: &mut [StackGroup]) {
    let count = |is_meant: &dyn Fn(&StackGroup) -> bool| -> usize {
        let meant = groups.iter().filter(|group| is_meant(group));
        meant.map(|group| group.ranks.len()).sum()
    };
    let all = count(&|_| true);
    let is_blocked = |group: &StackGroup| starts_with(group, BLOCKED);
    // A node without py-spy differs from the others for that reason alone.
    let has_python = groups
        .iter()
        .any(|it| !starts_with(it, KERNEL) && !is_blocked(it));
    let is_comparable = |group: &StackGroup| starts_with(group, KERNEL) != has_python;
    let is_outside = |group: &StackGroup| is_comparable(group) && !waits_for_ranks(group);
    let sizes = groups.iter().filter(|it| is_comparable(it));
    let largest = sizes.map(|it| it.ranks.len()).max().unwrap_or(0);
    let is_largest = |group: &StackGroup| is_comparable(group) && group.ranks.len() == largest;
    let is_smaller = |group: &StackGroup| is_comparable(group) && !is_largest(group);
    let is_odd: &dyn Fn(&StackGroup) -> bool = if (1..all).contains(&count(&is_blocked)) {
        &is_blocked
    } else if (1..=count(&is_comparable) / 2).contains(&count(&is_outside)) {
        &is_outside
    } else if count(&is_largest) == largest {
        &is_smaller
    } else {
        return;
    };
    for group in groups {
        group.odd = is_odd(group);
    }
}

fn starts_with(group: &StackGroup, prefix: &str) -> bool {
    group
        .frames
        .first()
        .is_some_and(|it| it.starts_with(prefix))
}

fn waits_for_ranks(group: &StackGroup) -> bool {
    let Some(innermost) = group.frames.first() else {
        return false;
    };
    match innermost.starts_with(KERNEL) {
        true => !OTHER_WAITS.iter().any(|part| innermost.contains(part)),
        // Outer frames do not count: a model's own code also runs below those of its wrappers.
        false => COLLECTIVES.iter().any(|part| innermost.contains(part)),
    }
}

fn summary(groups: &[StackGroup]) -> String {
    let place = |group: &StackGroup| {
        let frame = escape::bounded(group.frames.first().map_or("", String::as_str), 200);
        match (frame.strip_prefix(BLOCKED), frame.strip_prefix(KERNEL)) {
            (Some(why), _) => format!("blocked ({why})"),
            (_, Some(state)) if state.starts_with("running") => state.to_owned(),
            (_, Some(function)) => format!("waiting in {function}"),
            (None, None) => format!("in {frame}"),
        }
    };
    let (odd, others): (Vec<_>, Vec<_>) = groups.iter().partition(|group| group.odd);
    let ranks = |groups: &[&StackGroup]| -> Vec<RankProcess> {
        groups.iter().flat_map(|it| it.ranks.clone()).collect()
    };
    let named = |groups: &[&StackGroup]| escape::bounded(&name_ranks(&ranks(groups), 3), 300);
    match (odd.as_slice(), others.as_slice()) {
        (_, []) => "No process of the job was found.".to_owned(),
        ([], [only]) if only.ranks.len() == 1 => {
            format!("Only {} was found, {}.", named(&others), place(only))
        }
        ([], [only]) => format!("All {} ranks are {}.", only.ranks.len(), place(only)),
        ([], _) => format!(
            "No rank stands out among {} different stacks.",
            others.len()
        ),
        ([first, rest @ ..], [most, ..]) => format!(
            "Probably stuck: {}, {}{}; {} {}.",
            named(&odd),
            place(first),
            if rest.is_empty() {
                ""
            } else {
                " and elsewhere"
            },
            plural::count(most.ranks.len() as u64, "other rank"),
            place(most)
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REDUCE: &str = "all_reduce (torch/distributed/distributed_c10d.py:10)";
    const LOAD: &str = "load (train.py:5)";
    const ITEM: &str = "main (train.py:9)";

    /// One rank on each node.
    fn stacks(frames: &[&str]) -> JobStacks {
        let node = |(rank, frame): (u32, &&str)| {
            let stack = StackGroup {
                ranks: vec![RankProcess {
                    rank: Some(rank),
                    ..RankProcess::default()
                }],
                frames: vec![(*frame).to_owned()],
                odd: false,
            };
            let found = NodeStacks {
                stacks: vec![stack],
                warnings: Vec::new(),
            };
            let found = (!frame.is_empty()).then_some(found);
            (format!("nodes/n{rank}"), found.ok_or("down".to_owned()))
        };
        combine(1, (0..).zip(frames).map(node).collect())
    }

    fn odd(frames: &[&str]) -> Vec<u32> {
        let groups = stacks(frames).groups.into_iter().filter(|it| it.odd);
        let ranks = groups.flat_map(|group| group.ranks);
        ranks.filter_map(|it| it.rank).collect()
    }

    #[test]
    fn the_rank_that_the_others_wait_for_is_odd() {
        assert_eq!(odd(&[REDUCE, LOAD]), [1]);
        assert_eq!(odd(&[LOAD, REDUCE]), [0]);
        assert_eq!(odd(&[ITEM, ITEM, LOAD, ITEM]), [2]);
        assert_eq!(odd(&[ITEM, REDUCE, ITEM]), [1], "a mismatched collective");
        assert_eq!(odd(&[LOAD, "blocked: stopped by a signal"]), [1]);
        assert_eq!(odd(&["kernel: futex_wait", "kernel: do_select"]), [1]);
    }

    #[test]
    fn no_rank_is_named_without_evidence() {
        for frames in [
            &[REDUCE, REDUCE][..],
            &[LOAD, ITEM],
            &[LOAD],
            &[REDUCE, REDUCE, "kernel: futex_wait"],
        ] {
            assert!(odd(frames).is_empty(), "{frames:?}");
        }
    }

    #[test]
    fn the_summary_names_ranks_nodes_and_what_is_missing() {
        let found = stacks(&[REDUCE, LOAD, REDUCE, ""]);
        assert_eq!(
            found.summary,
            format!(
                "Probably stuck: rank 1 on n1, in {LOAD}; 2 other ranks in {REDUCE}. Stacks are missing from n3."
            )
        );
        assert_eq!(found.warnings, ["n3: no stacks: down"]);
    }
}
