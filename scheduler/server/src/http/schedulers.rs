//! Tells the dashboard which schedulers respond. The others are asked only while pages are
//! requested, and at most once a second.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;
use trainyard_http::{Scheduler, Schedulers};
use trainyard_proto::v1::MemberRole;
use trainyard_runtime::daemon::spawn;

use crate::context::Context;
use crate::peers;

/// How long a result is reused.
const FRESH: Duration = Duration::from_secs(1);
/// How long a page waits for a new result. A host that is off takes longer to time out, and the
/// next page gets that result.
const WAIT: Duration = Duration::from_millis(50);

/// Asks the other schedulers whether they respond.
#[derive(Debug)]
pub(super) struct Probe {
    context: Arc<Context>,
    started: Mutex<Option<Instant>>,
    latest: watch::Sender<Vec<Scheduler>>,
}

impl Probe {
    /// Asks no scheduler yet.
    pub(super) fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            started: Mutex::default(),
            latest: watch::Sender::default(),
        }
    }

    /// Whether the caller should start the next probe.
    fn is_due(&self) -> bool {
        let mut started = self.started.lock();
        let is_due = started.is_none_or(|at| at.elapsed() >= FRESH);
        if is_due {
            *started = Some(Instant::now());
        }
        is_due
    }
}

impl Schedulers for Probe {
    fn current(&self) -> Pin<Box<dyn Future<Output = Vec<Scheduler>> + Send + '_>> {
        Box::pin(async {
            if self.is_due() {
                let mut result = self.latest.subscribe();
                let (context, latest) = (Arc::clone(&self.context), self.latest.clone());
                spawn::spawn(async move {
                    latest.send_replace(probe(&context).await);
                });
                // After a timeout, the previous result is returned. The first has none.
                let is_first = result.borrow().is_empty();
                let wait = if is_first { FRESH } else { WAIT };
                let _ = tokio::time::timeout(wait, result.changed()).await;
            }
            self.latest.borrow().clone()
        })
    }
}

async fn probe(context: &Context) -> Vec<Scheduler> {
    let log = context.log.status().borrow().clone();
    let own = context.config.member_id;
    let mut members: Vec<(u64, String)> = (log.members.iter())
        .map(|member| (member.id, member.address.clone()))
        .collect();
    members.sort_by_key(|(id, _)| *id);
    // A scheduler that gets a new disk is listed twice.
    members.dedup_by_key(|(id, _)| *id);
    let others: Vec<_> = members
        .iter()
        .filter(|(id, _)| *id != own)
        .cloned()
        .collect();
    let answers = peers::ask(context, others).await;
    let describe = |(id, address): (u64, String)| match answers.get(&id) {
        Some(answer) => Scheduler {
            id,
            address,
            dashboard: answer.member.dashboard_url.clone(),
            is_local: false,
            responds: true,
            leads: answer.member.role() == MemberRole::Leader,
        },
        None => Scheduler {
            id,
            address,
            dashboard: String::new(),
            is_local: id == own,
            responds: id == own,
            leads: id == own && log.leader == Some(own),
        },
    };
    members.into_iter().map(describe).collect()
}

/// The dashboard's URL, from `http.listen`, the bound port and the address at which the other
/// schedulers reach this one.
pub(super) fn dashboard_url(scheme: &str, listen: &str, port: u16, member: &str) -> String {
    fn host(address: &str) -> &str {
        address.rsplit_once(':').map_or(address, |(host, _)| host)
    }
    let host = match host(listen) {
        "0.0.0.0" | "[::]" => host(member),
        named => named,
    };
    format!("{scheme}://{host}:{port}/ui")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_address_is_replaced_by_the_schedulers_host() {
        for (listen, member, url) in [
            ("web1:7480", "yard1:7443", "https://web1:7480/ui"),
            ("0.0.0.0:0", "yard1:7443", "https://yard1:7480/ui"),
            ("[::]:7480", "[fd00::1]:7443", "https://[fd00::1]:7480/ui"),
        ] {
            assert_eq!(dashboard_url("https", listen, 7480, member), url);
        }
    }
}
