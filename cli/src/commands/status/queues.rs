//! The queues of all clusters, and why the first job in each is waiting.

use serde_json::{Value, json};
use tokio::task::JoinSet;
use tonic::{Code, Status};
use trainyard_proto::v1::GetClusterQueueRequest;

use crate::api::Api;
use crate::output::table::Table;
use crate::output::text::ids;

/// Maximum number of concurrent requests.
const AT_A_TIME: usize = 8;
/// Queues that fit on the screen beside the rest.
const SHOWN: usize = 10;

/// Jobs that wait for the nodes of one cluster.
pub(super) struct Queue {
    cluster: String,
    length: u64,
    /// Why the first one waits.
    reason: String,
}

impl Queue {
    /// The JSON output.
    pub(super) fn value(&self) -> Value {
        json!({ "cluster": self.cluster, "length": self.length, "reason": self.reason })
    }
}

/// The non-empty queues, longest first.
pub(super) async fn ask(api: &Api) -> Result<Vec<Queue>, Status> {
    let mut clusters = api.all_clusters("workspaces/-").await?.into_iter();
    let mut asked = JoinSet::new();
    let mut queues = Vec::new();
    loop {
        while asked.len() < AT_A_TIME
            && let Some(cluster) = clusters.next()
        {
            asked.spawn(ask_one(api.clone(), cluster.name));
        }
        let Some(answer) = asked.join_next().await else {
            break;
        };
        let answer = answer.map_err(|error| Status::internal(error.to_string()))?;
        queues.extend(answer?);
    }
    queues.sort_by_key(|queue: &Queue| std::cmp::Reverse(queue.length));
    Ok(queues)
}

async fn ask_one(api: Api, cluster: String) -> Result<Option<Queue>, Status> {
    let request = GetClusterQueueRequest {
        name: cluster.clone(),
        limit: 1,
        ..GetClusterQueueRequest::default()
    };
    let queue = match api.get_cluster_queue(request).await {
        Ok(queue) => queue,
        // The cluster was deleted meanwhile.
        Err(status) if status.code() == Code::NotFound => return Ok(None),
        Err(status) => return Err(status),
    };
    let Some(first) = queue.jobs.into_iter().next() else {
        return Ok(None);
    };
    let explained = api.explain_job(&first.job);
    let reason = match explained.await {
        Ok(explanation) => explanation.summary,
        Err(status) if status.code() == Code::NotFound => String::new(),
        Err(status) => return Err(status),
    };
    Ok(Some(Queue {
        cluster,
        length: queue.length,
        reason,
    }))
}

/// The table of queues. Empty if no job is queued.
pub(super) fn text(queues: &[Queue]) -> String {
    if queues.is_empty() {
        return String::new();
    }
    let mut table = Table::new(&["CLUSTER", ">WAITING", "THE FIRST BECAUSE"]);
    for queue in queues.iter().take(SHOWN) {
        table.row([
            ids(&queue.cluster),
            queue.length.to_string(),
            queue.reason.clone(),
        ]);
    }
    let more = match queues.len().saturating_sub(SHOWN) {
        0 => String::new(),
        more => {
            format!("and {more} more; `trainyard cluster show` shows the queue of each cluster\n")
        }
    };
    format!("\n{}{more}", table.render())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_says_why_its_first_job_waits() {
        let queue = Queue {
            cluster: "workspaces/w/clusters/c".into(),
            length: 9,
            reason: "needs 2 nodes".into(),
        };
        assert_eq!(
            text(&[queue]),
            "\nCLUSTER  WAITING  THE FIRST BECAUSE\nw/c            9  needs 2 nodes\n"
        );
        assert_eq!(text(&[]), "");
    }
}
