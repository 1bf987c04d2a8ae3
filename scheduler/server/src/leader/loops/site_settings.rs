//! Records the settings that all schedulers agree on: see [`trainyard_core::site_settings`].
//!
//! A term has one set of lease times. When they change, this loop ends the term, and agents get the
//! new lease with their next session.

use std::sync::Arc;
use std::time::Duration;

use trainyard_core::site_settings::agreed;
use trainyard_proto::v1::SiteSettings;
use trainyard_store::v1::{SetSiteSettings, command::Kind};

use super::retry::{NextStep, after};
use crate::context::Context;
use crate::context::term::Leadership;
use crate::peers;
use crate::peers::site_settings;

/// Between two checks while something is left to do.
const INTERVAL: Duration = Duration::from_secs(1);

/// Runs until this member's file is in force and no earlier lease is left.
pub(super) async fn run(context: Arc<Context>, leadership: Arc<Leadership>) {
    let own = site_settings::of_file(&context.config);
    loop {
        let (current, earlier_ms, lease) = {
            let state = context.state();
            let lease = state.lease_times(context.config.lease);
            (state.site_settings(), state.earlier_lease_ms(), lease)
        };
        if lease != leadership.lease {
            tracing::info!(lease.lease_ms, lease.fence_ms, "the lease has changed");
            return leadership.ended.cancel();
        }
        let next = if current != Some(own) {
            agreed(current, &files(&context, own).await)
        } else if earlier_ms == 0 {
            return;
        } else {
            current
        };
        let expired = earlier_ms > 0 && leadership.now_ms() >= earlier_ms;
        if next != current || expired {
            let command = Kind::SetSiteSettings(SetSiteSettings {
                settings: next,
                earlier_leases_expired: expired,
            });
            match context.decide(command).await {
                Ok(Ok(_)) => continue,
                Ok(Err(refusal)) => tracing::error!(%refusal, "settings were refused (a bug)"),
                Err(error) if after("settings", &error) == NextStep::End => return,
                Err(_) => {}
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// What the files of all voters say. Empty unless all of them answer.
async fn files(context: &Context, own: SiteSettings) -> Vec<SiteSettings> {
    let voters = peers::voters(context);
    let answers = peers::ask(context, voters.clone()).await;
    let file = |(id, _): &(u64, String)| answers.get(id)?.member.settings.as_ref()?.site;
    let files: Option<Vec<SiteSettings>> = voters.iter().map(file).chain([Some(own)]).collect();
    files.unwrap_or_default()
}
