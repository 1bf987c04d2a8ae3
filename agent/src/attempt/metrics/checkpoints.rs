//! Tells the node's sampler when an attempt last saved a checkpoint.

use std::time::{Duration, SystemTime};

use crate::isolation::paths::UserPath;
use crate::layout::Layout;
use crate::node::host::Host;
use crate::process::job_files::checkpoints::Search;
use crate::supervisor::reconcile::AttemptKey;

/// Longest wait for a search, whose storage may hang.
const SEARCH_TIME: Duration = Duration::from_secs(5);

/// Searches the directories that outlive the attempt, which started at `since`. Only its first node does.
pub(super) async fn find_checkpoint(
    host: &Host,
    key: &AttemptKey,
    layout: &Layout,
    since: SystemTime,
) {
    if layout.node_index != 0 || !host.metrics.needs_checkpoints(key) {
        return;
    }
    let is_scratch =
        |root: &UserPath| root.starts_with(&layout.job_root) && layout.volume_of(root).is_none();
    let outputs = layout.outputs.iter().map(|output| &output.path);
    let roots = outputs.chain([&layout.work_dir]);
    let (own, shared) = roots
        .filter(|root| !is_scratch(root))
        .cloned()
        .partition(|root| root.to_string().contains(&layout.uid));
    let credentials = &layout.user.credentials;
    let search = host
        .share
        .find_checkpoint(credentials, Search { own, shared });
    if let Ok(Ok(Some(saved))) = tokio::time::timeout(SEARCH_TIME, Box::pin(search)).await
        && let Ok(after) = saved.duration_since(since)
    {
        host.metrics.set_checkpoint(key, after);
    }
}
