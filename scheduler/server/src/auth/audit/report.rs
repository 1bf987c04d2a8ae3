//! Sends buffered audit records to the leader, which writes them to the replicated log.

use std::sync::Arc;
use std::time::Duration;

use tonic::Status;
use trainyard_grpc::access_service_client::AccessServiceClient;
use trainyard_proto::v1::{AuditRecord, ReportCallsRequest, Token};
use trainyard_store::v1::{TakeAudit, command::Kind};

use crate::context::Context;
use crate::context::audit_buffer::BATCH;

/// Time between two reports.
const PAUSE: Duration = Duration::from_secs(5);

/// Reports to the leader until the daemon ends.
pub(crate) async fn run(context: Arc<Context>) {
    let mut has_failed = false;
    loop {
        tokio::select! {
            () = context.audit.some.notified() => {}
            () = context.stopping.cancelled() => return,
        }
        tokio::select! {
            () = tokio::time::sleep(PAUSE) => {}
            () = context.audit.batch.notified(), if !has_failed => {}
            // What is gathered goes along if there is time.
            () = context.stopping.cancelled() => {}
        }
        let records = context.audit.take();
        has_failed = false;
        for batch in records.chunks(BATCH) {
            if !has_failed && let Err(error) = send(&context, batch.to_vec(), Vec::new()).await {
                tracing::debug!(%error, "some requests are not in the audit trail yet");
                has_failed = true;
            }
            if has_failed {
                for record in batch {
                    context.audit.add(record.clone());
                }
            }
        }
        // After a failure, a token is reported at its next use.
        let used = context.audit.token_uses.take();
        if !used.is_empty()
            && let Err(error) = send(&context, Vec::new(), used).await
        {
            tracing::debug!(%error, "the last use of some API tokens was not recorded");
        }
    }
}

async fn send(
    context: &Context,
    records: Vec<AuditRecord>,
    used_tokens: Vec<Token>,
) -> Result<(), Status> {
    match context.leader() {
        None => {
            let command = Kind::TakeAudit(TakeAudit {
                records,
                used_tokens,
            });
            context.propose(command).await.map(drop)
        }
        Some((id, address)) => {
            let mut leader = AccessServiceClient::new(context.channels.member(id, &address)?);
            let request = ReportCallsRequest {
                records,
                used_tokens,
            };
            leader.report_calls(request).await.map(drop)
        }
    }
}
