//! The span of the request that creates a job. It appears in the job's trace, and in the caller's
//! trace if the request names one; the two spans link to each other.

use tonic::metadata::MetadataMap;
use trainyard_proto::v1::{CreateJobArrayResponse, Job};
use trainyard_runtime::daemon::traces::{
    Context as Caller, Span, SpanId, TRACEPARENT, TraceId, Traces, now,
};

const SERVICE: &str = "trainyard.v1.JobService";

/// A call on its way.
#[derive(Debug)]
pub struct Submission {
    traces: Traces,
    begun: u64,
    caller: Option<Caller>,
}

impl Submission {
    /// A call with this metadata starts.
    pub fn begin(traces: &Traces, metadata: &MetadataMap) -> Self {
        let caller = metadata
            .get(TRACEPARENT)
            .filter(|_| traces.ratio().is_some());
        Self {
            traces: traces.clone(),
            begun: now(),
            caller: caller.and_then(|it| Caller::read(it.to_str().ok()?)),
        }
    }

    /// It has created a job, unless that was only tried.
    pub fn created_job(&self, job: &Job, is_trial: bool) {
        if !is_trial {
            let root = SpanId::of_job(&job.uid);
            self.created("CreateJob", &job.uid, &job.name, Some(root));
        }
    }

    /// It has created an array or a set, unless that was only tried. The traces of its jobs refer
    /// to this span.
    pub fn created_array(&self, array: &CreateJobArrayResponse, is_trial: bool) {
        if !is_trial {
            let first = array.jobs.first().map_or("", String::as_str);
            let method = if array.set.is_empty() {
                "CreateJobArray"
            } else {
                "CreateJobSet"
            };
            self.created(method, &array.uid, first, None);
        }
    }

    fn created(&self, method: &str, uid: &str, name: &str, root: Option<SpanId>) {
        if self.traces.ratio().is_none() {
            return;
        }
        let (trace, id) = (TraceId::of(uid), SpanId::of_submission(uid));
        let times = (self.begun, now());
        let span = |id, parent| {
            Span::new(trace, id, parent, format!("{SERVICE}/{method}"), times)
                .with("rpc.system", "grpc")
                .with("rpc.service", SERVICE)
                .with("rpc.method", method)
                .with("trainyard.job", name)
        };
        if self.traces.includes(trace) {
            let span = span(id, root).answering(None);
            self.traces.send([match self.caller {
                Some(caller) => span.linked(caller.trace, caller.span),
                None => span,
            }]);
        }
        // The caller's trace decides whether it is sampled.
        if let Some(caller) = self.caller.filter(|caller| caller.is_sampled) {
            let own = SpanId::of(uid, &["submission", "caller"]);
            let span = span(own, None).answering(Some(caller));
            self.traces.send([span.linked(trace, root.unwrap_or(id))]);
        }
    }
}
