//! A collector of traces for scenarios about something else: what it hears of a job is one whole
//! trace.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::time::Duration;

use serde_json::Value;
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;
use trainyard_e2e::cluster::{Cluster, text};
use trainyard_runtime::daemon::traces::collector::TestCollector;
use trainyard_runtime::daemon::traces::{Span, SpanId, TraceId};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Where the daemons of a cluster send their traces.
pub(crate) struct Collector {
    standin: TestCollector,
    runtime: Runtime,
}

impl Collector {
    /// Starts it on the network of a cluster, and the daemons after it.
    pub(crate) fn start(cluster: &mut Cluster) -> Self {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let address = (cluster.net().address(), 0).into();
        let standin = runtime.block_on(TestCollector::start(address)).unwrap();
        let table = format!("\n[traces]\nendpoint = \"{}\"\n", standin.endpoint());
        let members = cluster.members().iter();
        let mut files: Vec<String> = members
            .map(|(id, _)| format!("members/{id}/scheduler.toml"))
            .collect();
        let nodes = cluster.nodes().map(|node| node.host.name().to_owned());
        files.extend(nodes.map(|node| format!("nodes/{node}/agent.toml")));
        for file in files {
            let path = cluster.install().join(file);
            let mut file = OpenOptions::new().append(true).open(path).unwrap();
            file.write_all(table.as_bytes()).unwrap();
        }
        for (_, scheduler) in cluster.schedulers() {
            scheduler.daemon.start().unwrap();
        }
        for node in cluster.nodes() {
            node.daemon.start().unwrap();
        }
        cluster.wait_ready().unwrap();
        Self { standin, runtime }
    }

    /// The spans of a trace by name, once it has these.
    fn wait(&self, trace: TraceId, names: &[&str]) -> BTreeMap<String, Span> {
        let wait = async {
            loop {
                let all = self.standin.spans();
                let count = all.len();
                let own = all.into_iter();
                let own = own.filter(|span| span.trace_id == trace.to_bytes());
                let found: BTreeMap<String, Span> =
                    own.map(|span| (span.name.clone(), span)).collect();
                let missing = names.iter().find(|name| !found.contains_key(**name));
                let Some(missing) = missing else { return found };
                let more = timeout(TIMEOUT, self.standin.wait(count + 1)).await;
                assert!(more.is_ok(), "no span {missing}: {:?}", found.keys());
            }
        };
        self.runtime.block_on(wait)
    }

    /// Checks the trace of a job of one attempt on the first node, which has ended. `parent`: what
    /// its processes saw as theirs.
    pub(crate) fn check(&self, job: &Value, parent: &str) {
        let uid = text(job, "/uid");
        let above = [
            ("trainyard.v1.JobService/CreateJob", "job"),
            ("wait", "job"),
            ("attempt 1", "job"),
            ("on node-1", "attempt 1"),
            ("mount", "on node-1"),
            ("run", "on node-1"),
            ("clean up", "on node-1"),
        ];
        let names: Vec<&str> = above.iter().map(|(name, _)| *name).chain(["job"]).collect();
        let spans = self.wait(TraceId::of(uid), &names);
        assert_eq!(spans.len(), names.len(), "{:?}", spans.keys());
        for (name, parent) in above {
            let (span, parent) = (&spans[name], &spans[parent]);
            assert_eq!(span.parent_span_id, parent.span_id, "{name}");
            assert!(span.start_time_unix_nano > 0 && parent.end_time_unix_nano > 0);
        }
        let root = &spans["job"];
        assert!(root.parent_span_id.is_empty());
        let exit_code = job["executionInfo"]["exitCode"].to_string();
        for (key, value) in [
            ("trainyard.job", text(job, "/name")),
            ("trainyard.user", "admin"),
            ("trainyard.nodes", "nodes/node-1"),
            ("trainyard.exit_code", &exit_code),
            ("error.type", text(job, "/executionInfo/errors/0/code")),
        ] {
            assert_eq!(root.attribute(key), value, "{key}");
            if key != "trainyard.user" && key != "trainyard.nodes" {
                assert_eq!(spans["on node-1"].attribute(key), value, "{key}");
            }
        }
        let run = spans["run"].span_id.iter();
        let run: String = run.map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(parent, format!("00-{}-{run}-01", TraceId::of(uid)));
    }

    /// Checks that the trace of who submitted a job has the call, and that the two refer to each
    /// other.
    pub(crate) fn check_caller(&self, job: &Value, caller: &str) {
        let uid = text(job, "/uid");
        let caller = trainyard_runtime::daemon::traces::Context::read(caller).unwrap();
        let call = "trainyard.v1.JobService/CreateJob";
        let theirs = &self.wait(caller.trace, &[call])[call];
        assert_eq!(theirs.parent_span_id, caller.span.to_bytes());
        assert_eq!(theirs.links[0].trace_id, TraceId::of(uid).to_bytes());
        assert_eq!(theirs.links[0].span_id, SpanId::of_job(uid).to_bytes());
        let ours = &self.wait(TraceId::of(uid), &[call])[call];
        assert_eq!(ours.links[0].span_id, caller.span.to_bytes());
    }
}
