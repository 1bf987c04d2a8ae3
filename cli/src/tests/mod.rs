//! What the command's tests share: a connection to a fake scheduler, and captured output.

mod output;

pub(crate) use trainyard_fake_scheduler::{EXPERIMENT, FakeScheduler, name_of};

use crate::api::Api;
pub(crate) use output::CapturedOutput;

pub(crate) async fn start_scheduler() -> (FakeScheduler, Api) {
    let (scheduler, client) = FakeScheduler::start().await;
    (scheduler, Api::new(client))
}
