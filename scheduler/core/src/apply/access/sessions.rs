//! Records the dashboard sessions that were ended, with their API token, until they expire.

use trainyard_store::v1::EndSession;

use crate::apply::context::{Applied, Context};
use crate::model::outcome::{Refusal, Reply};
use crate::state::State;

/// Most records of one token. Beyond that, its oldest sessions all end, so none ever comes back.
const MAX_ENDED: usize = 64;

impl State {
    pub(in crate::apply) fn end_session(
        &mut self,
        context: &Context,
        command: &EndSession,
    ) -> Applied {
        let kept = self.access.token_mut(&command.token);
        let kept = kept.ok_or_else(|| Refusal::not_found(&command.token))?;
        let ended = &mut kept.ended_sessions;
        if let Err(place) = ended.binary_search(&command.expiry_nanos) {
            ended.insert(place, command.expiry_nanos);
        }
        let now = context.now.seconds.saturating_mul(1_000_000_000);
        let expired = ended.partition_point(|expiry| *expiry <= now);
        let surplus = expired.max(ended.len().saturating_sub(MAX_ENDED));
        if let Some(last) = ended.drain(..surplus).next_back() {
            kept.sessions_ended_through = kept.sessions_ended_through.max(last);
        }
        Ok(Reply::None)
    }
}
