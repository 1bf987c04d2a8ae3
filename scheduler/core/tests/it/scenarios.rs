//! The rules of placement as text: a picture of a cluster and its queue, and what becomes of each
//! job. See `scenarios/README.md`.

use std::fmt::Write as _;
use std::path::Path;

use crate::world::{C, World, job, spec};
use prost_types::Duration;
use trainyard_core::levels::Level;
use trainyard_core::placement;
use trainyard_proto::v1::start_option::Change;
use trainyard_proto::v1::*;
use trainyard_store::v1 as store;
use trainyard_store::v1::command::Kind;

/// The present of every scenario.
const NOW: i64 = 10_000_000;

/// `30s`, `15m`, `2h`, `3d`.
fn seconds(text: &str) -> i64 {
    let (number, unit) = text.split_at(text.len() - 1);
    let factor = match unit {
        "s" => 1,
        "m" => 60,
        "h" => 3600,
        "d" => 86_400,
        _ => panic!("no time: {text}"),
    };
    number.parse::<i64>().unwrap() * factor
}

fn span(seconds: i64) -> String {
    match seconds {
        s if s % 86_400 == 0 => format!("{}d", s / 86_400),
        s if s % 3600 == 0 => format!("{}h", s / 3600),
        s if s % 60 == 0 => format!("{}m", s / 60),
        s => format!("{s}s"),
    }
}

/// The value after a word, if the line has it.
fn after<'a>(words: &[&'a str], word: &str) -> Option<&'a str> {
    let place = words.iter().position(|other| *other == word)?;
    words.get(place + 1).copied()
}

fn policy(words: &[&str]) -> SchedulingPolicy {
    let order = after(words, "order").map_or(QueueOrder::Unspecified, |name| {
        let name = format!("QUEUE_ORDER_{}", name.to_uppercase());
        QueueOrder::from_str_name(&name).unwrap()
    });
    let preempts = after(words, "preempts").map(|after| PreemptionSettings {
        by_priority: true,
        minimum_run_time: Some(Duration {
            seconds: seconds(after),
            nanos: 0,
        }),
        ..Default::default()
    });
    SchedulingPolicy {
        preemption: preempts,
        order: order.into(),
        backfill_depth: after(words, "depth").map(|depth| depth.parse().unwrap()),
        max_set_back: after(words, "set-back").map(|most| Duration {
            seconds: seconds(most),
            nanos: 0,
        }),
        short_job_time: after(words, "short").map(|most| Duration {
            seconds: seconds(most),
            nanos: 0,
        }),
        ..SchedulingPolicy::default()
    }
}

/// Creates the job of a line such as `waits big 2x4 of ann limit 1h`; `2` instead of `2x4` are
/// whole nodes.
fn create(w: &mut World, words: &[&str], at: i64) {
    let (nodes, gpus) = match words[2].split_once('x') {
        Some((nodes, gpus)) => (nodes, Some(gpus.parse().unwrap())),
        None => (words[2], None),
    };
    let priority = after(words, "priority").map_or(SchedulingPriority::Unspecified, |name| {
        let name = format!("SCHEDULING_PRIORITY_{}", name.to_uppercase());
        SchedulingPriority::from_str_name(&name).unwrap()
    });
    let limit = after(words, "limit").map(|limit| JobConstraints {
        max_wall_clock_time: Some(Duration {
            seconds: seconds(limit),
            nanos: 0,
        }),
        stop_grace_time: after(words, "grace").map(|grace| Duration {
            seconds: seconds(grace),
            nanos: 0,
        }),
        ..JobConstraints::default()
    });
    let spec = JobSpec {
        scheduling_priority: priority.into(),
        constraints: limit.map(Box::new),
        resources_per_node: gpus.map(|gpus| ResourcesPerNode {
            gpus: Some(gpus),
            ..Default::default()
        }),
        ..spec(nodes.parse().unwrap())
    };
    w.now = at;
    w.ok(Kind::CreateJob(store::CreateJob {
        job: Some(Job {
            name: job(words[1]),
            uid: format!("uid-{}", words[1]),
            user: after(words, "of").unwrap_or_default().to_owned(),
            spec: Some(spec),
            ..Job::default()
        }),
        ..store::CreateJob::default()
    }));
}

/// A workspace whose cluster `c` scales automatically or has a fixed size, or a guest on the
/// cluster of `w`.
fn workspace(w: &mut World, words: &[&str]) {
    let number = |word| after(words, word).map(|number| number.parse::<u32>().unwrap());
    let name = format!("workspaces/{}", words[1]);
    w.ok(Kind::CreateWorkspace(store::CreateWorkspace {
        workspace: Some(Workspace {
            name: name.clone(),
            uid: format!("uid-{name}"),
            weight: number("weight"),
            guaranteed_nodes: number("guaranteed").unwrap_or(0),
            ..Workspace::default()
        }),
        ..store::CreateWorkspace::default()
    }));
    w.experiment(&format!("{name}/experiments/e")).unwrap();
    if words.contains(&"guest") {
        w.ok(Kind::ShareCluster(store::ShareCluster {
            name: C.into(),
            add: vec![name],
            ..Default::default()
        }));
        return;
    }
    let cluster = format!("{name}/clusters/c");
    if let Some(nodes) = number("fixed") {
        w.cluster(&cluster, nodes).unwrap();
        return;
    }
    w.auto_cluster(&cluster);
}

/// Ends a job that runs, or is told to end.
fn end(w: &mut World, id: &str) {
    for node in w.nodes_of(id) {
        if w.attempt(id).phase() == AttemptPhase::Run {
            w.exit(&node, id, 0);
        }
    }
    for node in w.nodes_of(id) {
        w.report(&node, id, AttemptNodePhase::Cleaned);
    }
}

/// Starts the one job that waits.
fn start(w: &mut World, id: &str, at: i64) {
    w.now = at;
    if id.contains('/') {
        w.plan();
        assert_eq!(w.execution(id), ExecutionState::Running, "{id} has no room");
        return;
    }
    let plan = placement::plan(&w.state, &w.unresponsive, &w.time());
    assert!(
        plan.starts.iter().any(|start| start.job == job(id)),
        "{id} has no room"
    );
    w.ok(Kind::ApplyPlan(plan));
}

/// Tells the schedulers where nodes are in the network, and how the GPUs of all nodes are linked.
fn describe(w: &mut World, rows: &[Vec<&str>]) {
    let names: Vec<String> = w
        .state
        .nodes("", usize::MAX)
        .into_iter()
        .map(|node| node.name)
        .collect();
    for name in names {
        let node = w.state.node(&name).unwrap();
        let id = name.trim_start_matches("nodes/");
        let mut inventory = node.inventory.unwrap();
        for words in rows {
            match words[0] {
                "at" if words[2..].contains(&id) => inventory.topology = words[1].to_owned(),
                "linked" => words[3..].iter().for_each(|group| {
                    let group: Vec<u32> = group.split(',').map(|n| n.parse().unwrap()).collect();
                    let members = inventory.gpus.iter_mut();
                    for gpu in members.filter(|gpu| group.contains(&gpu.index)) {
                        match words[2] {
                            "nvlink" => gpu.nvlinks.clone_from(&group),
                            "switch" => gpu.pcie_switch = Some(group[0]),
                            "numa" => gpu.numa_node = Some(group[0]),
                            other => panic!("no link: {other}"),
                        }
                    }
                }),
                _ => {}
            }
        }
        w.ok(Kind::RegisterNode(store::RegisterNode {
            hello: Some(Hello {
                node: id.to_owned(),
                inventory: Some(inventory),
                agent_address: node.agent_address,
                boot_id: node.boot_id,
                node_class: node.reported_node_class,
                observed: Some(Observed::default()),
                ..Hello::default()
            }),
        }));
    }
}

/// Without the long names of jobs.
fn short(text: &str) -> String {
    text.replace("workspaces/w/experiments/e/jobs/", "")
        .replace("/experiments/e/jobs/", "/")
        .replace("workspaces/", "")
}

/// What becomes of the jobs that wait, a line each, and below it what would let them start now.
fn outcome(lines: &[&str]) -> String {
    let rows: Vec<Vec<&str>> = lines
        .iter()
        .map(|line| line.split_whitespace().collect())
        .collect();
    let named = |verb: &'static str| rows.iter().filter(move |words| words[0] == verb);
    let mut w = match named("nodes").next() {
        Some(nodes) => World::new(nodes[1].parse().unwrap(), nodes[3].parse().unwrap()),
        None => World::new(0, 0),
    };
    w.ok(Kind::RaiseFeatureLevel(store::RaiseFeatureLevel {
        level: Level::NEWEST.number(),
    }));
    let is_described = named("at").chain(named("linked")).next().is_some();
    if is_described {
        describe(&mut w, &rows);
    }
    for words in named("workspace") {
        workspace(&mut w, words);
    }
    for words in named("pool") {
        for node in 1..=words[1].parse::<u32>().unwrap() {
            w.hello(
                &format!("n{node}"),
                words[3].parse().unwrap(),
                "boot-1",
                vec![],
            );
        }
    }
    for words in named("policy") {
        w.ok(Kind::UpdateCluster(store::UpdateCluster {
            cluster: Some(Cluster {
                name: C.into(),
                scheduling_policy: Some(policy(words)),
                ..Cluster::default()
            }),
            update_mask: Some(prost_types::FieldMask {
                paths: vec!["scheduling_policy".to_owned()],
            }),
        }));
    }
    for words in named("earlier") {
        let took = seconds(after(words, "took").expect("took"));
        create(&mut w, words, NOW - 86_400 - took);
        start(&mut w, words[1], NOW - 86_400 - took);
        for node in w.nodes_of(words[1]) {
            w.now = NOW - 86_400;
            w.exit(&node, words[1], 0);
        }
        for node in w.nodes_of(words[1]) {
            w.now = NOW - 86_400;
            w.report(&node, words[1], AttemptNodePhase::Cleaned);
        }
    }
    for words in named("runs") {
        let since = NOW - seconds(after(words, "since").unwrap_or("0s"));
        create(&mut w, words, since);
        start(&mut w, words[1], since);
    }
    for words in named("closed") {
        let at = |word| {
            let seconds = NOW + seconds(after(words, word)?);
            Some(prost_types::Timestamp { seconds, nanos: 0 })
        };
        w.now = NOW;
        w.ok(Kind::ReserveNode(store::ReserveNode {
            node: format!("nodes/{}", words[1]),
            reservation: Some(NodeReservation {
                start_time: at("from"),
                end_time: at("until"),
                workspace: after(words, "for").unwrap_or_default().to_owned(),
                reason: "new disks".to_owned(),
                deadline: at("deadline"),
                ..NodeReservation::default()
            }),
            clear_deadline: false,
        }));
    }
    for words in named("waits") {
        let since = NOW - seconds(after(words, "since").unwrap_or("0s"));
        create(&mut w, words, since);
    }
    w.now = NOW;
    for words in named("ends") {
        end(&mut w, words[1]);
        w.now = NOW;
    }
    w.plan();
    w.now = NOW;
    for words in named("later") {
        let gave_way: Vec<&str> = named("runs")
            .map(|words| words[1])
            .filter(|id| w.attempt(id).phase() == AttemptPhase::Stop)
            .collect();
        for id in gave_way {
            end(&mut w, id);
        }
        w.now = NOW + seconds(words[1]);
        w.plan();
        w.now = NOW + seconds(words[1]);
    }
    let mut text = String::new();
    let mut waiting: Vec<&str> = Vec::new();
    for words in named("runs") {
        let attempts = w.job(words[1]).attempts;
        let gave_way = |attempt: &&Attempt| attempt.outcome() == AttemptOutcome::Preempted;
        if let Some(attempt) = attempts.iter().find(gave_way) {
            let why = short(&attempt.errors[0].message);
            writeln!(text, "{} is ended: {why}", words[1]).unwrap();
            if attempt.phase() == AttemptPhase::Ended {
                waiting.push(words[1]);
            }
        }
    }
    waiting.extend(named("waits").map(|words| words[1]));
    for id in waiting {
        if w.execution(id) == ExecutionState::Running {
            write!(text, "{id} starts on {}", w.nodes_of(id).join(" ")).unwrap();
            if is_described {
                write!(text, ": {}", w.explain(id).location).unwrap();
            }
            text.push('\n');
            continue;
        }
        let why = w.explain(id);
        let summary = short(&why.summary);
        let (place, length) = (why.queue_position, why.queue_length);
        writeln!(text, "{id} waits, place {place} of {length}: {summary}").unwrap();
        for option in why.starts_now_with {
            let change = match option.change.unwrap() {
                Change::NodeCount(nodes) => format!("{nodes} nodes"),
                Change::GpusPerNode(gpus) => format!("{gpus} GPUs of each node"),
                Change::MaxWallClockTime(limit) => format!("limit {}", span(limit.seconds)),
                Change::Cluster(cluster) => cluster,
            };
            writeln!(text, "  starts now with {change}").unwrap();
        }
    }
    text
}

/// Where the texts differ, `TRAINYARD_SCENARIOS=write` puts what happens into the files: read the
/// difference before you keep it.
#[test]
fn placement_follows_its_scenarios() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scenarios");
    let write = std::env::var_os("TRAINYARD_SCENARIOS").is_some_and(|mode| mode == "write");
    let mut failed = Vec::new();
    let mut files: Vec<_> = std::fs::read_dir(folder)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    files.sort();
    for file in files
        .iter()
        .filter(|file| file.extension().is_some_and(|end| end == "txt"))
    {
        let text = std::fs::read_to_string(file).unwrap();
        let mut parts = text.split("\n== ");
        let mut found = parts.next().unwrap().to_owned();
        for scenario in parts {
            let (given, expected) = scenario
                .split_once("\n--\n")
                .expect("a line -- before the outcome");
            let lines: Vec<&str> = given
                .lines()
                .skip(1)
                .filter(|line| !line.trim().is_empty())
                .collect();
            let happens = outcome(&lines);
            if happens.trim() != expected.trim() {
                let title = given.lines().next().unwrap();
                failed.push(format!("{title}\nexpected:\n{expected}\nbut:\n{happens}"));
            }
            write!(found, "\n== {given}\n--\n{happens}").unwrap();
        }
        if write {
            std::fs::write(file, found).unwrap();
        }
    }
    assert!(write || failed.is_empty(), "{}", failed.join("\n"));
}
