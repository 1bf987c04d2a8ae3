//! Plans and judges the additional jobs of `node test --full`, which show whether Trainyard's
//! isolation and hang detection work with a node's GPUs. Pure.
//!
//! A check that ran on a substitute, such as gloo or an imitated driver, can fail but never pass.

use std::collections::BTreeSet;

use trainyard_proto::v1::NodeCheckOutcome::{Failed, Passed, Skipped};
use trainyard_proto::v1::{Inventory, NodeCheckOutcome, NodeTestResult, TestedNode};

use super::findings::{self, Output, check, has};
use super::jobs::{Hang, Ran};
use super::specs::{Backend, FullJob, gpu_kind};

const FILTER: &str = "filter";
const P2P: &str = "p2p";
const COLLECTIVE: &str = "collective";
const SHM: &str = "shm";
const HANG: &str = super::specs::HANG;
/// A node passes only if all of these pass or are not applicable.
const REQUIRED: [&str; 7] = ["cuda", "container", FILTER, P2P, COLLECTIVE, SHM, HANG];
/// The other checks that depend on the GPU driver.
const OPTIONAL: [&str; 3] = ["dcgm", "nccl", "transport"];

/// Starts the message of a skipped check that the node's hardware cannot have.
const NOT_APPLICABLE: &str = "not applicable: ";
const NEEDS_TWO: &str = "this needs two whole GPUs";
const NEEDS_NCCL: &str = "NCCL needs whole GPUs, and PyTorch for GPUs (see --image and --python)";

/// Why the check `container` is skipped without `--image`.
pub(super) fn without_image(node: &TestedNode) -> String {
    if has(node, "job", Passed) && !node.facts.contains_key("container_runtimes") {
        format!("{NOT_APPLICABLE}the node has no container runtime")
    } else {
        "no image was given; name one with --image".to_owned()
    }
}

/// The jobs for a node that has had its ordinary checks, each with the reason if it cannot run.
pub(super) fn plan(node: &TestedNode) -> Vec<(FullJob, Option<String>)> {
    let inventory = node.inventory.clone().unwrap_or_default();
    let kind = gpu_kind(&inventory);
    let exists = kind != "declared" || has(node, "cuda", Passed);
    // Users' jobs may start on the other instances or replicas of a card, so those are not used.
    let is_whole = exists && inventory.gpus.iter().all(|gpu| gpu.card.is_none());
    let gpus = u32::try_from(inventory.gpus.len()).unwrap_or_default() * u32::from(is_whole);
    let unless = |is_met: bool, why: &str| (!is_met).then(|| why.to_owned());
    let needs_peer =
        (inventory.gpus.len() == 1).then(|| format!("{NOT_APPLICABLE}the node has one GPU"));
    let job = |check, in_image, gpus| FullJob {
        check,
        in_image,
        gpus,
        backend: None,
    };

    let no_cuda = unless(
        kind == "nvidia" && gpus > 0,
        "this needs whole NVIDIA GPUs that the agent has detected",
    );
    let filter = inventory.gpu_filter.clone().unwrap_or_default();
    let inactive = format!("the GPU filter is not active: {}", filter.reason);
    let no_filter = no_cuda.clone().or(unless(filter.active(), &inactive));
    // The job leaves at least one GPU for the filter to hide.
    let part = gpus.saturating_sub(1).min(2);
    let mut jobs = vec![(job(FILTER, false, part), no_filter.clone())];
    let has_image = has(node, "container", Passed);
    if has_image {
        // A container without GPUs has no driver library.
        jobs.push((job(FILTER, true, part.max(1)), no_filter));
    }
    jobs.push((
        job(P2P, false, gpus),
        (needs_peer.clone().or(no_cuda)).or(unless(gpus > 1, NEEDS_TWO)),
    ));

    let backend_of = |in_image: bool| {
        let fact = if in_image { "image_tool" } else { "host_tool" };
        match node
            .facts
            .get(fact)
            .filter(|_| has_image || !in_image)?
            .as_str()
        {
            "pytorch" if gpus > 0 => Some(Backend::Nccl),
            "pytorch" | "pytorch-cpu" => Some(Backend::Gloo),
            _ => None,
        }
    };
    let backend = backend_of(false).max(backend_of(true));
    let is_nccl = backend == Some(Backend::Nccl);
    let no_torch = unless(
        backend.is_some(),
        "PyTorch was not found; name an image with --image, or an interpreter with --python",
    );
    let mut gaps = inventory.isolation_gaps.iter();
    let shared_shm = gaps.find(|gap| gap.problem.contains("/dev/shm"));
    for in_image in [false, true] {
        if backend_of(in_image) != backend || in_image && backend.is_none() {
            continue;
        }
        let ranks = |check, gpus| FullJob {
            backend,
            ..job(check, in_image, gpus)
        };
        jobs.push((ranks(COLLECTIVE, gpus.min(2)), no_torch.clone()));
        // On the host, the check `nccl` has used all GPUs.
        if in_image && is_nccl && gpus > 2 {
            jobs.push((ranks(COLLECTIVE, gpus), None));
        }
        let shared = shared_shm.filter(|_| !in_image);
        let shared = shared.map(|gap| format!("{}; {}", gap.problem, gap.fix));
        jobs.push((
            ranks(SHM, gpus.min(2)),
            (needs_peer.clone().or(unless(is_nccl, NEEDS_NCCL))).or(shared),
        ));
        jobs.push((ranks(HANG, gpus.min(2)), no_torch.clone()));
    }
    jobs
}

/// The earlier result that makes this job pointless, if there is one.
pub(super) fn blocker(node: &TestedNode, job: FullJob) -> Option<String> {
    let mut checks = node.checks.iter();
    let collective = checks
        .find(|found| found.name == COLLECTIVE && found.subject == job.subject())
        .filter(|_| job.check == HANG);
    let first = if !has(node, "job", Passed) {
        "job"
    } else if has(node, "cuda", Failed) {
        "cuda"
    } else if collective?.outcome() == Failed {
        COLLECTIVE
    } else {
        // Two ranks cannot share the GPU.
        return Some(collective?.message.clone()).filter(|why| why.starts_with(NOT_APPLICABLE));
    };
    Some(format!("the check `{first}` must pass first"))
}

/// Adds the one check that a job stands for, and the versions that it found.
pub(super) fn add(node: &mut TestedNode, job: FullJob, ran: Ran) {
    let (outcome, message) = match ran {
        Ran::Not(why) => (Skipped, why),
        Ran::Finished {
            outputs,
            error,
            gpus,
            hang,
        } => {
            let output = outputs.into_iter().next().unwrap_or_default();
            let prefix = if job.in_image { "image_" } else { "" };
            for name in ["pytorch", "nccl"] {
                let version = output.facts.get(name).cloned();
                node.facts
                    .extend(version.map(|version| (format!("{prefix}{name}"), version)));
            }
            match (output.checks.first(), error) {
                (_, Some(error)) if job.check == HANG => judge_hang(&output, hang, &error),
                (_, Some(error)) => (Failed, error),
                (Some(found), None) => (found.outcome(), found.message.clone()),
                (None, None) if job.check == FILTER => {
                    judge_filter(&output, &node.inventory.clone().unwrap_or_default(), &gpus)
                }
                (None, None) => (Failed, "the job reported no result".to_owned()),
            }
        }
    };
    let (outcome, message) = if outcome == Passed && job.backend == Some(Backend::Gloo) {
        (
            Skipped,
            format!("{NEEDS_NCCL}. With gloo instead, {message}"),
        )
    } else {
        (outcome, message)
    };
    node.checks
        .push(check(job.check, &job.subject(), outcome, &message));
}

fn judge_filter(
    output: &Output,
    inventory: &Inventory,
    allocated: &[u32],
) -> (NodeCheckOutcome, String) {
    let own = inventory
        .gpus
        .iter()
        .filter(|gpu| allocated.contains(&gpu.index));
    let mut own: BTreeSet<&str> = own.map(|gpu| gpu.uuid.as_str()).collect();
    if own.is_empty() {
        own.insert("none");
    }
    for (fact, when) in [("gpus_used", "with"), ("gpus_reachable", "without")] {
        let seen = output.facts.get(fact).map_or("", String::as_str);
        if seen.split(' ').collect::<BTreeSet<_>>() != own {
            let own = Vec::from_iter(own).join(" ");
            return (
                Failed,
                format!(
                    "the job's GPUs are {own}, but {when} CUDA_VISIBLE_DEVICES, CUDA sees {seen}"
                ),
            );
        }
    }
    let hidden = inventory.gpus.len().saturating_sub(allocated.len());
    (
        Passed,
        format!(
            "CUDA sees exactly the job's GPUs, even without CUDA_VISIBLE_DEVICES ({hidden} hidden)"
        ),
    )
}

/// In `hang.py`, rank 1 blocks.
fn judge_hang(output: &Output, hang: Hang, error: &str) -> (NodeCheckOutcome, String) {
    // The rest is advice about a job that is already deleted.
    let error = error
        .split(" `trainyard job stacks`")
        .next()
        .unwrap_or(error);
    if !output.facts.contains_key("hang_started") {
        return (Failed, format!("the job ended before its hang: {error}"));
    }
    match hang {
        Hang::Proven { odd_ranks } if odd_ranks.starts_with("rank 1 ") => {
            (Passed, format!("the hang was noticed and named: {error}"))
        }
        Hang::Proven { .. } => (
            Failed,
            format!("the hang was noticed, but the stuck rank 1 was not named: {error}"),
        ),
        Hang::Suspected(evidence) => (
            Failed,
            format!("the hang was noticed, but not stopped: {evidence}"),
        ),
        Hang::Unnoticed => (Failed, format!("the hang was not noticed: {error}")),
    }
}

/// Sets the node's result. Without a GPU driver in the kernel, no check of GPUs counts as passed.
pub(super) fn conclude(node: &mut TestedNode) {
    if !node.facts.contains_key("driver_device") {
        for found in &mut node.checks {
            let name = found.name.as_str();
            if found.outcome() == Passed && (REQUIRED.contains(&name) || OPTIONAL.contains(&name)) {
                found.set_outcome(Skipped);
                found.message.insert_str(
                    0,
                    "no real GPU, because the kernel has no GPU driver. The substitute passed: ",
                );
            }
        }
    }
    let is_complete = |name: &&str| {
        let mut results = node.checks.iter().filter(|it| it.name == *name).peekable();
        results.peek().is_some()
            && results.all(|it| it.outcome() != Skipped || it.message.starts_with(NOT_APPLICABLE))
    };
    let result = match findings::result(node) {
        NodeTestResult::Passed if !REQUIRED.iter().all(is_complete) => NodeTestResult::Incomplete,
        result => result,
    };
    node.set_result(result);
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use trainyard_proto::v1::{Gpu, GpuFilter, GpuSource, IsolationGap, TestNodesRequest};

    use super::super::specs;
    use super::*;

    fn node(gpus: u32, facts: &[(&str, &str)]) -> TestedNode {
        let gpu = |index| Gpu {
            index,
            uuid: format!("GPU-{index}"),
            ..Gpu::default()
        };
        TestedNode {
            checks: ["job", "cuda", "container"]
                .map(|name| check(name, "", Passed, ""))
                .into(),
            inventory: Some(Inventory {
                gpus: (0..gpus).map(gpu).collect(),
                gpu_source: GpuSource::Nvml.into(),
                gpu_filter: Some(GpuFilter {
                    active: Some(true),
                    ..GpuFilter::default()
                }),
                ..Inventory::default()
            }),
            facts: output(facts).facts.into_iter().collect(),
            ..TestedNode::default()
        }
    }

    fn output(facts: &[(&str, &str)]) -> Output {
        let facts = facts
            .iter()
            .map(|&(name, value)| (name.to_owned(), value.to_owned()));
        Output {
            facts: facts.collect(),
            ..Output::default()
        }
    }

    fn runnable(node: &TestedNode) -> Vec<(&'static str, bool, u32)> {
        let jobs = plan(node).into_iter().filter(|(_, why)| why.is_none());
        jobs.map(|(job, _)| (job.check, job.in_image, job.gpus))
            .collect()
    }

    #[test]
    fn the_jobs_fit_the_gpus_and_run_where_the_best_pytorch_is() {
        assert_eq!(
            runnable(&node(
                8,
                &[("host_tool", "pytorch-cpu"), ("image_tool", "pytorch")]
            )),
            [
                (FILTER, false, 2),
                (FILTER, true, 2),
                (P2P, false, 8),
                (COLLECTIVE, true, 2),
                (COLLECTIVE, true, 8),
                (SHM, true, 2),
                (HANG, true, 2)
            ]
        );
        assert_eq!(
            runnable(&node(1, &[("host_tool", "pytorch")])),
            [
                (FILTER, false, 0),
                (FILTER, true, 1),
                (COLLECTIVE, false, 1),
                (HANG, false, 1)
            ]
        );
    }

    #[test]
    fn one_gpu_without_a_container_runtime_passes_only_with_nccl() {
        let result = |tool, collective: (NodeCheckOutcome, &str)| {
            let facts = [("host_tool", tool), ("driver_device", "/dev/nvidiactl")];
            let mut tested = node(1, &facts);
            tested.checks[2] = check("container", "", Skipped, &without_image(&tested));
            for (job, impossible) in plan(&tested) {
                let (outcome, message) = match job.check {
                    COLLECTIVE => collective,
                    _ => (Passed, ""),
                };
                let finished = Ran::Finished {
                    outputs: vec![Output {
                        checks: vec![check(job.check, "", outcome, message)],
                        ..Output::default()
                    }],
                    error: None,
                    gpus: Vec::new(),
                    hang: Hang::Unnoticed,
                };
                let ran = blocker(&tested, job)
                    .or(impossible)
                    .map_or(finished, Ran::Not);
                add(&mut tested, job, ran);
            }
            conclude(&mut tested);
            (tested.result(), has(&tested, HANG, Passed))
        };
        assert_eq!(
            result("pytorch", (Passed, "")),
            (NodeTestResult::Passed, true)
        );
        assert_eq!(
            result("pytorch", (Skipped, "not applicable: it is exclusive")),
            (NodeTestResult::Passed, false)
        );
        assert_eq!(
            result("pytorch-cpu", (Passed, "")),
            (NodeTestResult::Incomplete, false)
        );
        let with_runtime = node(1, &[("container_runtimes", "podman")]);
        assert!(without_image(&with_runtime).contains("--image"));
    }

    #[test]
    fn isolation_that_is_turned_off_is_not_checked() {
        let mut open = node(2, &[("host_tool", "pytorch")]);
        let inventory = open.inventory.as_mut().unwrap();
        inventory.gpu_filter = None;
        inventory.isolation_gaps.push(IsolationGap {
            problem: "jobs share /dev/shm".into(),
            ..IsolationGap::default()
        });
        assert_eq!(
            runnable(&open),
            [(P2P, false, 2), (COLLECTIVE, false, 2), (HANG, false, 2)]
        );
    }

    #[test]
    fn cuda_must_see_exactly_the_allocation() {
        let inventory = node(4, &[]).inventory.unwrap();
        for (allocated, used, reachable, outcome) in [
            (&[2, 3][..], "GPU-3 GPU-2", "GPU-2 GPU-3", Passed),
            (&[2, 3], "GPU-0 GPU-1", "GPU-2 GPU-3", Failed),
            (&[2], "GPU-2", "GPU-2 GPU-3", Failed),
            (&[], "none", "none", Passed),
            (&[], "", "", Failed),
        ] {
            let seen = output(&[("gpus_used", used), ("gpus_reachable", reachable)]);
            assert_eq!(
                judge_filter(&seen, &inventory, allocated).0,
                outcome,
                "{seen:?}"
            );
        }
    }

    #[test]
    fn a_hang_must_be_proven_and_name_the_stuck_rank() {
        let proven = |ranks: &str| Hang::Proven {
            odd_ranks: ranks.to_owned(),
        };
        let started = output(&[("hang_started", "yes")]);
        assert_eq!(judge_hang(&started, proven("rank 1 on a"), "").0, Passed);
        assert_eq!(
            judge_hang(&output(&[]), proven("rank 1 on a"), "").0,
            Failed
        );
        for hang in [
            proven("rank 0 on a"),
            proven(""),
            Hang::Suspected(String::new()),
            Hang::Unnoticed,
        ] {
            assert_eq!(judge_hang(&started, hang, "").0, Failed);
        }
    }

    #[test]
    fn only_a_real_driver_with_all_checks_passes() {
        let real = [("driver_device", "/dev/nvidiactl")];
        for (facts, last, result) in [
            (&real[..], Passed, NodeTestResult::Passed),
            (&real[..], Skipped, NodeTestResult::Incomplete),
            (&[], Passed, NodeTestResult::Incomplete),
            (&[], Failed, NodeTestResult::Failed),
        ] {
            let mut tested = node(2, facts);
            tested
                .checks
                .extend(REQUIRED.map(|name| check(name, "", Passed, "")));
            tested.checks.push(check(HANG, "", last, ""));
            conclude(&mut tested);
            assert_eq!(tested.result(), result);
            assert_eq!(has(&tested, "cuda", Passed), !facts.is_empty());
        }
    }

    #[test]
    fn shm_passes_only_if_nccl_reports_that_transport() {
        let job = FullJob {
            check: SHM,
            in_image: false,
            gpus: 2,
            backend: Some(Backend::Nccl),
        };
        let spec = specs::full(&TestNodesRequest::default(), job);
        let script = spec.custom_toolkit_settings.unwrap().command_line;
        let python =
            r#"timeout() { [[ -z $TEST_SOURCE ]] || { echo "$LOG"; [[ $LOG != *WARN* ]]; }; }"#;
        for (log, outcome, words) in [
            (
                "NCCL INFO Channel 00 : 0[0] -> 1[1] via SHM/direct/direct",
                Passed,
                "/dev/shm",
            ),
            (
                "NCCL INFO Channel 00/0 : 0[0] -> 1[1] [send] via NET/IB/0",
                Skipped,
                "NET instead",
            ),
            (
                "a:1:2 [0] NCCL WARN No space\nRuntimeError: NCCL\nbye",
                Failed,
                "RuntimeError: NCCL; NCCL WARN No space",
            ),
        ] {
            let mut bash = Command::new("bash");
            bash.arg("-c").arg(format!("{python}\n{script}"));
            let printed = bash
                .envs([("TEST_CHECK", SHM), ("LOG", log)])
                .output()
                .unwrap();
            let checks = Output::parse(&String::from_utf8_lossy(&printed.stdout)).checks;
            assert_eq!(checks[0].outcome(), outcome, "{checks:?}");
            assert!(checks[0].message.contains(words), "{checks:?}");
        }
    }
}
