//! Checks that the leader can connect to an agent's port. The agent opens its session itself, so a
//! session does not show that logs, shells and steps will work.

use std::convert::Infallible;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tonic::Status;
use trainyard_proto::v1::{CallBack, SchedulerMessage, scheduler_message};

/// How long a connection may take, and the pause after a failure.
const WAIT: Duration = Duration::from_secs(5);
/// The pause after a success.
const INTERVAL: Duration = Duration::from_secs(300);

/// Sends the first result and each change. `asked` is `None` for an agent that wants none.
pub(super) async fn run(
    asked: Option<CallBack>,
    address: &str,
    outbound: &mpsc::Sender<Result<SchedulerMessage, Status>>,
) -> Infallible {
    let Some(CallBack { is_relayed, .. }) = asked else {
        return std::future::pending().await;
    };
    let mut sent = None;
    loop {
        let problem = match timeout(WAIT, TcpStream::connect(address)).await {
            Ok(Ok(_)) => String::new(),
            Ok(Err(error)) => describe(address, &error.to_string(), is_relayed),
            Err(_) => describe(address, "no response", is_relayed),
        };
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
    let remedy = match is_relayed {
        true => {
            "check the firewall of the leader's host, or run `trainyard member transfer-leadership`"
        }
        false => "open this port in the node's firewall, or correct `address` in its agent.toml",
    };
    format!("the leader cannot reach the agent at {address} ({cause}); {remedy}")
}
