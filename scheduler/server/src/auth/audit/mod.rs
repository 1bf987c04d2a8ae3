//! Decides, for every request that this scheduler handles, whether the audit trail needs a record.
//!
//! A command is recorded by the log entry that carries it. Everything else is recorded here, so
//! that a service cannot forget it: every denied request, every change that fails before it becomes
//! a command, and every change that is not a command.

pub(crate) mod report;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use http::Response;
use http_body::Body as _;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::{Code, Status};
use trainyard_store::v1::Caller;

use crate::context::{Context, current_request};
use crate::rpc::methods::Audited;

tokio::task_local! {
    static CALL: Arc<Call>;
}

/// Sets the resource of the current call, where the router cannot read it from the request.
/// `operation` is recorded as the message if the call succeeds.
pub fn set_resource(resource: &str, operation: &'static str) {
    let _ = CALL.try_with(|call| {
        let mut record = call.record.lock();
        (record.resource, record.operation) = (resource.to_owned(), operation);
    });
}

/// One call. It is recorded when it is dropped, so also if its client disconnects.
#[derive(Debug)]
pub struct Call {
    context: Arc<Context>,
    caller: Caller,
    action: &'static str,
    audited: Audited,
    is_settled: Arc<AtomicBool>,
    record: Mutex<Record>,
}

#[derive(Debug, Default)]
struct Record {
    resource: String,
    operation: &'static str,
    /// `None`: there is no response yet.
    result: Option<Result<(), Status>>,
}

impl Call {
    /// Answers a call with `answer`, and records it.
    pub async fn answer(
        context: Arc<Context>,
        caller: Caller,
        (action, audited): (&'static str, Audited),
        answer: impl Future<Output = Response<Body>>,
    ) -> Response<Body> {
        let call = Arc::new(Self {
            context,
            caller,
            action,
            audited,
            is_settled: Arc::default(),
            record: Mutex::default(),
        });
        let answer = current_request::RECORDED.scope(Arc::clone(&call.is_settled), answer);
        let response = CALL.scope(Arc::clone(&call), answer).await;
        call.ended(Status::from_header_map(response.headers()));
        if audited != Audited::AtEnd || response.body().is_end_stream() {
            return response;
        }
        // The body keeps the call until the node has answered. If the client leaves earlier, the
        // change may be made all the same.
        response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                if let Some(trailers) = frame.trailers_ref() {
                    call.ended(Status::from_header_map(trailers));
                }
                frame
            }))
        })
    }

    fn ended(&self, status: Option<Status>) {
        let failure = status.filter(|status| status.code() != Code::Ok);
        self.record.lock().result = Some(failure.map_or(Ok(()), Err));
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let record = self.record.get_mut();
        let code =
            |result: &Result<(), Status>| result.as_ref().err().map_or(Code::Ok, Status::code);
        let code = record.result.as_ref().map(code);
        if !needs_record(self.audited, code, self.is_settled.load(Ordering::Relaxed)) {
            return;
        }
        let result = record.result.take().unwrap_or_else(|| {
            Err(Status::cancelled(
                "the request ended before its response; the change may have been made",
            ))
        });
        let (now, what) = (self.context.clock.now(), (self.action, &*record.resource));
        let notes = &self.context.audit;
        match result {
            Ok(()) => notes.succeeded(now, &self.caller, what, record.operation),
            Err(status) => notes.note(now, &self.caller, what, Err(&status)),
        }
    }
}

/// `code`: that of the response; `None` if the call ended without one.
fn needs_record(audited: Audited, code: Option<Code>, is_settled: bool) -> bool {
    match (audited, code) {
        (_, Some(Code::PermissionDenied)) | (Audited::AtStart | Audited::AtEnd, _) => true,
        // Without a command, a success has changed nothing. Clients repeat calls that were
        // unavailable.
        (Audited::Denied, _) | (Audited::Command, None | Some(Code::Ok | Code::Unavailable)) => {
            false
        }
        (Audited::Command, Some(_)) => !is_settled,
    }
}
