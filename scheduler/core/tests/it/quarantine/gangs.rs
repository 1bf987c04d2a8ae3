//! Sweeps of multi-node jobs, whose faulty node need not be the one that exits first.

use super::*;

/// The node that exits first, after how many seconds, and with which status.
type Exit = (usize, i64, i32);

/// The task on the `bad` node hangs, and the first healthy one times out.
fn hangs(bad: &str, nodes: &[String]) -> Exit {
    let is_bad = |node: &String| node == bad;
    match nodes.iter().any(is_bad) {
        true => (nodes.iter().position(|it| !is_bad(it)).unwrap_or(0), 3, 1),
        false => (0, 20, 0),
    }
}

fn crashes(bad: &str, nodes: &[String]) -> Exit {
    let first = nodes.iter().position(|node| node == bad);
    first.map_or((0, 20, 0), |first| (first, 3, 1))
}

impl Site {
    fn sweep_of_gangs(nodes: u32, size: u32, jobs: usize, retries: u32) -> Self {
        let mut site = Self::new(nodes, 1);
        site.nodes_per_job = size;
        site.submit("sweep", "ann", jobs, retries);
        site
    }

    /// Until all jobs have ended. `exit`: by job and its nodes.
    fn run_gangs(&mut self, exit: impl Fn(&str, &[String]) -> Exit) {
        let started = self.w.now;
        while !self.open.is_empty() {
            assert!(self.w.now - started < 20_000, "{:?} never end", self.open);
            self.tick_with(|site, id| site.advance_gang(id, &exit));
        }
        self.w.check();
    }

    fn advance_gang(&mut self, id: &str, exit: &impl Fn(&str, &[String]) -> Exit) {
        match self.w.execution(id) {
            ExecutionState::Running => {}
            ExecutionState::Queued => return,
            _ => return self.open.retain(|open| open != id),
        }
        let (attempt, nodes) = (self.w.attempt(id), self.w.nodes_of(id));
        let (first, after, code) = exit(id, &nodes);
        let report = |site: &mut Self, index: usize, phase, exit_code| {
            let status = AttemptNodeStatus {
                exit_code,
                ..status(phase)
            };
            site.report(&attempt.nodes[index].node, id, status);
        };
        if attempt.launch_time.is_none() {
            for phase in [AttemptNodePhase::Prepared, AttemptNodePhase::Running] {
                (0..nodes.len()).for_each(|index| report(self, index, phase, None));
            }
            return;
        }
        if self.w.now - attempt.start_time.unwrap().seconds < after {
            return;
        }
        let code_of = |index| (code == 0 || index == first).then_some(code);
        for phase in [AttemptNodePhase::Exited, AttemptNodePhase::Cleaned] {
            for index in 0..nodes.len() {
                if phase == AttemptNodePhase::Cleaned || code_of(index).is_some() {
                    report(self, index, phase, code_of(index));
                }
            }
        }
    }
}

fn quarantined(site: &Site) -> Vec<&str> {
    let nodes = site.unusable.keys();
    nodes
        .map(|node| node.trim_start_matches("nodes/"))
        .collect()
}

#[test]
fn a_node_that_hangs_is_found_and_its_peers_are_not_blamed() {
    for (nodes, bad) in [(4, "n1"), (4, "n2"), (6, "n3"), (8, "n2")] {
        let mut site = Site::sweep_of_gangs(nodes, 2, 16, 2);
        site.run_gangs(|_, nodes| hangs(bad, nodes));
        assert_eq!(quarantined(&site), [bad]);
        assert_eq!(site.failed().len(), 0, "{bad} of {nodes}");
    }
}

#[test]
fn a_job_avoids_the_node_that_its_failed_attempts_share() {
    let mut site = Site::sweep_of_gangs(3, 2, 1, 2);
    site.run_gangs(|_, nodes| hangs("n2", nodes));
    let job = site.w.job("sweep-0");
    assert_eq!(job.execution_state(), ExecutionState::Succeeded);
    let message = &job.attempts[1].errors[0].message;
    assert!(message.contains("cause may be nodes/n2"), "{message}");
}

#[test]
fn the_jobs_that_a_hanging_node_failed_can_be_retried() {
    let mut site = Site::sweep_of_gangs(4, 2, 16, 0);
    site.run_gangs(|_, nodes| hangs("n2", nodes));
    let failed = site.failed();
    assert!((1..=4).contains(&failed.len()), "{}", failed.len());
    for job in failed {
        let error = job.execution_info.unwrap().errors.pop().unwrap();
        assert!(error.message.contains("--blamed-node n2"), "{error:?}");
    }
}

#[test]
fn a_quarantine_names_the_peer_that_may_be_the_cause_instead() {
    // The other two nodes always find each other, so nothing separates n3 from n4.
    let mut site = Site::sweep_of_gangs(4, 2, 16, 2);
    site.run_gangs(|_, nodes| hangs("n3", nodes));
    assert_eq!(site.failed().len(), 0);
    let message = &site.node("n4").conditions[0].message;
    assert!(message.contains("also ran on n3, which may"), "{message}");
}

#[test]
fn a_node_that_exits_first_is_still_the_only_one_blamed() {
    for (nodes, size, bad) in [(4, 2, "n2"), (6, 3, "n1"), (8, 4, "n7")] {
        let mut site = Site::sweep_of_gangs(nodes, size, 16, 2);
        site.run_gangs(|_, nodes| crashes(bad, nodes));
        assert_eq!(quarantined(&site), [bad]);
        assert_eq!(site.failed().len(), 0, "{bad} of {nodes}");
    }
}

#[test]
fn gangs_that_fail_everywhere_blame_no_node() {
    for (nodes, size) in [(3, 2), (5, 2), (8, 2), (9, 4)] {
        let mut site = Site::sweep_of_gangs(nodes, size, 20, 2);
        site.run_gangs(|id, _| (index(id) % size as usize, 3, 1));
        assert_eq!(site.named, None, "{size} of {nodes}");
        assert!(!site.failed().iter().any(is_blamed));
    }
}

#[test]
fn after_long_timeouts_a_retry_still_leaves_the_shared_node() {
    for nodes in [3, 4] {
        let mut site = Site::sweep_of_gangs(nodes, 2, 1, 2);
        site.run_gangs(|_, nodes| {
            let (first, _, code) = hangs("n2", nodes);
            (first, 600, code)
        });
        assert_eq!((site.failed().len(), site.named), (0, None), "{nodes}");
    }
}
