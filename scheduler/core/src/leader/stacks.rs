//! Groups the equal stacks of a job's ranks, and decides which ranks the others probably wait for.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use trainyard_proto::v1::{JobStacks, NodeStacks, RankProcess, StackGroup};
use trainyard_shared::job::stall::{
    BLOCKED_FRAME as BLOCKED, COLLECTIVES, DATA_LOADER_FRAME, KERNEL_FRAME as KERNEL,
    SPINNING_FRAME, WORKER_FRAME, WORKERS_MAX, library_frames, name_ranks,
};
use trainyard_shared::names::last_segment;
use trainyard_shared::text::{escape, plural};

/// Most groups whose frames are kept, and most warnings.
const GROUPS_MAX: usize = 64;
const WARNINGS_MAX: usize = 32;
/// Parts of the kernel functions in which a process may wait for other ranks, or spin.
const KERNEL_WAITS: [&str; 6] = [
    "futex",
    "poll",
    "running",
    "sk_wait",
    "wait_woken",
    "unknown",
];
/// Parts of the frames of a rank that has left the training loop.
const FINAL_COLLECTIVES: [&str; 2] = ["barrier (", "destroy_process_group ("];

/// Combines what the nodes found, or why they found nothing.
pub fn combine(attempt: u32, nodes: Vec<(String, Result<NodeStacks, String>)>) -> JobStacks {
    let mut by_frames: BTreeMap<Vec<String>, StackGroup> = BTreeMap::new();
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
        for mut stack in found.stacks {
            stack.workers.truncate(WORKERS_MAX);
            let workers = stack
                .workers
                .iter_mut()
                .flat_map(|workers| &mut workers.ranks);
            for process in stack.ranks.iter_mut().chain(workers) {
                process.node.clone_from(&node);
            }
            let ranks = std::mem::take(&mut stack.ranks);
            stack.odd = false;
            stack
                .workers
                .iter_mut()
                .for_each(|workers| workers.workers.clear());
            by_frames
                .entry(stack.frames.clone())
                .or_insert(stack)
                .ranks
                .extend(ranks);
        }
    }
    let mut groups: Vec<StackGroup> = by_frames.into_values().collect();
    for group in &mut groups {
        group.ranks.sort_by_key(|process| process.rank);
    }
    mark_odd(&mut groups);
    groups.sort_by_key(|it| (!it.odd, Reverse(it.ranks.len())));
    let mut summary = summary(&groups);
    if !missing.is_empty() {
        summary.push_str(&format!(" Stacks are missing from {}.", list(&missing)));
    }
    for group in groups.iter_mut().skip(GROUPS_MAX) {
        group.frames.truncate(1);
        group.workers.clear();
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

/// The first rule that separates the ranks decides: blocked processes, ranks outside a collective,
/// ranks outside the largest group, ranks that have left the training loop.
fn mark_odd(groups: &mut [StackGroup]) {
    let count = |is_meant: &dyn Fn(&StackGroup) -> bool| -> usize {
        let meant = groups.iter().filter(|group| is_meant(group));
        meant.map(|group| group.ranks.len()).sum()
    };
    let all = count(&|_| true);
    let is_blocked = |group: &StackGroup| starts_with(group, BLOCKED);
    // A rank whose Python frames cannot be read differs from the others for that reason alone.
    let is_native = |group: &StackGroup| {
        group
            .frames
            .iter()
            .take(2)
            .any(|frame| frame.starts_with(KERNEL))
    };
    let has_python = groups
        .iter()
        .any(|group| !is_native(group) && !is_blocked(group));
    let has_left = |group: &StackGroup| calls(group, &FINAL_COLLECTIVES);
    // Ranks that spin while they wait do not also sleep in the kernel for that.
    let has_spinning = groups
        .iter()
        .any(|group| starts_with(group, SPINNING_FRAME));
    let is_asleep = |group: &StackGroup| has_spinning && starts_with(group, KERNEL);
    let is_comparable = |group: &StackGroup| is_native(group) != has_python || is_asleep(group);
    let waits_for_ranks = |group: &StackGroup| waits_for_ranks(group) && !is_asleep(group);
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
    } else if count(&is_outside) == 0 && (1..all).contains(&count(&has_left)) {
        &has_left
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

/// Whether the user's code has called a function of a library whose frame has one of these parts.
fn calls(group: &StackGroup, parts: &[&str]) -> bool {
    let mut frames = library_frames(&group.frames).iter();
    frames.any(|frame| parts.iter().any(|part| frame.contains(part)))
}

fn waits_for_ranks(group: &StackGroup) -> bool {
    let Some(innermost) = group.frames.first() else {
        return false;
    };
    // Outer frames do not count: a model's own code also runs below those of its wrappers.
    let parts: &[&str] = if innermost.starts_with(KERNEL) {
        &KERNEL_WAITS
    } else {
        &COLLECTIVES
    };
    innermost.starts_with(SPINNING_FRAME) || parts.iter().any(|part| innermost.contains(part))
}

/// Where a stack is, by its innermost frame and that of the user's code.
fn place(group: &StackGroup) -> String {
    let bounded = |frame: &String| escape::bounded(frame, 200);
    let innermost = group.frames.first().map(bounded).unwrap_or_default();
    let depth = library_frames(&group.frames).len();
    let user = group.frames.get(depth).filter(|_| depth > 0).map(bounded);
    let caller = user
        .map(|frame| format!(", called from {frame}"))
        .unwrap_or_default();
    if let Some(why) = innermost.strip_prefix(BLOCKED) {
        format!(
            "blocked ({why}){}",
            caller.replacen(", called from", " in", 1)
        )
    } else if let Some(library) = innermost.strip_prefix(SPINNING_FRAME) {
        format!("waiting in {library}{caller}")
    } else if let Some(function) = innermost.strip_prefix(KERNEL) {
        if function.starts_with("running") {
            function.to_owned()
        } else {
            format!("waiting in {function}")
        }
    } else if calls(group, &[DATA_LOADER_FRAME]) {
        // An idle worker is in no code of the user's above its loop.
        let busy = group
            .workers
            .iter()
            .find(|worker| !calls(worker, &[WORKER_FRAME]));
        let worker = busy
            .map(|worker| format!(", whose worker is {}", place(worker)))
            .unwrap_or_default();
        format!(
            "waiting for its DataLoader{}{worker}",
            caller.replacen(", called from", " in", 1)
        )
    } else if caller.is_empty() {
        format!("in {innermost}")
    } else {
        format!(
            "in {}{caller}",
            innermost.split(" (").next().unwrap_or_default()
        )
    }
}

fn summary(groups: &[StackGroup]) -> String {
    let (odd, others): (Vec<_>, Vec<_>) = groups.iter().partition(|group| group.odd);
    let ranks = |groups: &[&StackGroup]| -> Vec<RankProcess> {
        groups.iter().flat_map(|it| it.ranks.clone()).collect()
    };
    let named = |groups: &[&StackGroup]| escape::bounded(&name_ranks(&ranks(groups), 3), 300);
    match (odd.as_slice(), others.as_slice()) {
        (_, []) => "No process of the job was found.".to_owned(),
        ([], [only]) if only.ranks.len() == 1 => {
            format!("The main process is {}, {}.", named(&others), place(only))
        }
        ([], [only]) => format!("All {} ranks are {}.", only.ranks.len(), place(only)),
        ([], [first, second]) => format!(
            "No rank stands out: {} {}; {} {}.",
            named(&[first]),
            place(first),
            named(&[second]),
            place(second)
        ),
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
                frames: frame.split('|').map(str::to_owned).collect(),
                ..StackGroup::default()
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
        assert_eq!(odd(&[REDUCE, "main (train_mpi4py.py:3)"]), [1]);
        assert_eq!(
            odd(&[
                &format!("spinning: MPI|{ITEM}"),
                "kernel: hrtimer_nanosleep"
            ]),
            [1],
            "it has left Python"
        );
        assert_eq!(odd(&[ITEM, ITEM, LOAD, ITEM]), [2]);
        assert_eq!(odd(&[ITEM, REDUCE, ITEM]), [1], "a mismatched collective");
        assert_eq!(odd(&[LOAD, "blocked: stopped by a signal"]), [1]);
        assert_eq!(odd(&["kernel: futex_wait", "kernel: do_select"]), [1]);
        assert_eq!(
            odd(&["kernel: __futex_wait", "kernel: wait_for_partner"]),
            [1]
        );
        assert_eq!(odd(&[&format!("spinning: libcuda|{ITEM}"), LOAD]), [1]);
        assert_eq!(
            odd(&[
                "spinning: libmpi|kernel: running (a)",
                "kernel: futex_wait (a)"
            ]),
            [1]
        );
        assert_eq!(
            odd(&[REDUCE, "barrier (torch/distributed/distributed_c10d.py:20)"]),
            [1]
        );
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
    fn a_place_is_given_by_the_users_code() {
        let group = |frames: &[&str], workers| StackGroup {
            frames: frames.iter().map(|frame| (*frame).to_owned()).collect(),
            workers,
            ..StackGroup::default()
        };
        let wait = "Condition.wait (python/threading.py:355)";
        assert_eq!(
            place(&group(&[wait, LOAD, ITEM], vec![])),
            format!("in Condition.wait, called from {LOAD}")
        );
        let worker_loop = "_worker_loop (torch/utils/data/_utils/worker.py:9)";
        let workers = vec![
            group(&[wait, worker_loop, ITEM], vec![]),
            group(&[LOAD, worker_loop, ITEM], vec![]),
        ];
        assert_eq!(
            place(&group(
                &[wait, "_next_data (torch/utils/data/dataloader.py:5)", ITEM],
                workers
            )),
            format!("waiting for its DataLoader in {ITEM}, whose worker is in {LOAD}")
        );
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
