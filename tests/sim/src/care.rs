//! Host maintenance while jobs run: an administrator drains, undrains and deletes hosts.

use crate::call::Care;
use crate::clock::Clock;
use crate::env::Env;
use crate::event::Frame;
use crate::host::Host;

impl Care {
    /// Something for one of the hosts.
    pub(crate) fn draw(env: &mut Env) -> Self {
        let host = env.rng.usize(..env.conditions.hosts);
        match env.rng.u32(..5) {
            0 | 1 => {
                let seconds = Clock::new(0, 0).wall(env.now).seconds;
                let ends = env.rng.bool();
                Care::Drain(host, ends.then(|| seconds + env.rng.i64(1..20)))
            }
            2 | 3 => Care::Open(host),
            _ => Care::Delete(host),
        }
    }
}

impl Host {
    /// Whether its agent knows that the node was deleted.
    pub(crate) fn is_dismissed(&self) -> bool {
        let agent = self.agent.as_ref();
        agent.is_some_and(|agent| agent.dismissed)
    }

    /// The end of a session. An agent whose node is gone stays away until somebody starts it again.
    pub(crate) fn goes(&mut self, env: &mut Env, link: u64, frame: &Frame) -> bool {
        let node = format!("nodes/n{}", self.node);
        let gone = matches!(frame, Frame::End(_))
            && self.is_dismissed()
            && !env.witness.with_state(|state| state.has_node(&node));
        if gone {
            env.note(|| format!("{node} was deleted, link {link}"));
            self.crash(env);
        }
        gone
    }
}
