//! Checks that the leader can connect to an agent by TLS. The agent opens its session itself, so a
//! session does not show that logs, shells and steps will work.

use std::time::Duration;

use tokio::sync::{Semaphore, mpsc};
use tokio::time::sleep;
use tonic::Status;
use trainyard_proto::v1::{CallBack, SchedulerMessage, scheduler_message};

use crate::rpc::channels::Channels;

/// How long a connection may take, and the pause after a failure.
const WAIT: Duration = Duration::from_secs(5);
/// The pause after a success.
const INTERVAL: Duration = Duration::from_secs(300);
/// A new leader calls all agents. If their handshakes shared the CPU, healthy ones would time out.
static HANDSHAKES: Semaphore = Semaphore::const_new(64);

/// Sends the first result and each change. `asked` is `None` for an agent that wants none.
pub(super) async fn run(
    asked: Option<CallBack>,
    channels: &Channels,
    node: &str,
    address: &str,
    outbound: &mpsc::Sender<Result<SchedulerMessage, Status>>,
) -> ! {
    let Some(CallBack { is_relayed, .. }) = asked else {
        std::future::pending::<!>().await
    };
    let mut sent = None;
    loop {
        let turn = HANDSHAKES.acquire().await;
        let problem = match channels.probe(node, address, WAIT).await {
            Ok(()) => String::new(),
            Err(cause) => describe(address, &cause, is_relayed),
        };
        drop(turn);
        let is_reachable = problem.is_empty();
        if sent.replace(is_reachable) != Some(is_reachable) {
            let kind = Some(scheduler_message::Kind::CallBack(CallBack {
                problem,
                is_relayed,
            }));
            // The session notices an agent that has gone.
            let _ = outbound.send(Ok(SchedulerMessage { kind })).await;
        }
        sleep(if is_reachable { INTERVAL } else { WAIT }).await;
    }
}

fn describe(address: &str, cause: &str, is_relayed: bool) -> String {
    let remedy = if is_relayed {
        "check the firewall of the leader's host, or run `trainyard member transfer-leadership`"
    } else {
        "open this port in the node's firewall, or correct `address` in its agent.toml"
    };
    format!("the leader cannot reach the agent at {address} ({cause}); {remedy}")
}
