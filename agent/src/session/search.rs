//! Decides which scheduler to ask for a session next, and when.
//!
//! When a leader fails, all agents lose their sessions at the same moment. These rules keep them
//! from also reconnecting at the same moment: they spread out over a period that the leader
//! announced beforehand, agents that waited for the same election do not retry together, and an
//! agent that is asked to retry later does so. Pure: randomness and time are arguments, and
//! [`super`] acts on the result.

use std::time::Duration;

use trainyard_shared::rpc::backoff::{Backoff, spread};

/// First pause between two attempts to connect, at most.
pub const PAUSE_MIN: Duration = Duration::from_millis(50);
/// Longest pause.
pub const PAUSE_MAX: Duration = Duration::from_secs(2);
/// First and longest pause while another host uses this node's identity, which needs an
/// administrator.
const COPIED_PAUSES: (Duration, Duration) = (Duration::from_secs(4), Duration::from_secs(30));
/// Redirections followed in a row.
const REDIRECTS_MAX: u32 = 3;

/// How an attempt ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// There was a session, and it is over. The leader, if the scheduler named another one.
    Lost(Option<String>),
    /// Another member leads. `after`: how long the answer took; a member that knows no leader waits
    /// for an election.
    Redirected {
        /// `HOST:PORT` of the leader.
        leader: String,
        /// See the variant.
        after: Duration,
    },
    /// The leader has too much to do, and asks to be asked again after this time.
    Busy(Duration),
    /// Another host has this one's identity.
    Copied,
    /// No connection, no answer or another refusal.
    Failed,
}

/// What to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Next {
    /// `HOST:PORT` to ask.
    pub server: String,
    /// To wait before.
    pub pause: Duration,
    /// A leader that this agent could not reach. If it still leads, `server` relays the session.
    pub unreachable: Option<String>,
}

/// The search for a scheduler that accepts a session.
#[derive(Debug, Clone)]
pub struct Search {
    /// Never empty. Those of the configuration come first.
    servers: Vec<String>,
    configured: usize,
    next: usize,
    redirects: u32,
    /// The scheduler that named the leader which is being asked.
    referrer: Option<String>,
    backoff: Backoff,
    copied: Backoff,
    /// Over how long a time the agents of this group spread when they lose their leader.
    window: Duration,
}

impl Search {
    /// Starts with a random server; `None` without servers.
    #[must_use]
    pub fn new(servers: Vec<String>, chance: f64) -> Option<(Search, Next)> {
        // Rounding down is meant.
        #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
        let next = (chance * servers.len() as f64) as usize;
        let next = next.min(servers.len().checked_sub(1)?);
        let first = Next {
            server: servers.get(next)?.clone(),
            pause: Duration::ZERO,
            unreachable: None,
        };
        let search = Search {
            configured: servers.len(),
            servers,
            next,
            redirects: 0,
            referrer: None,
            backoff: Backoff::new(PAUSE_MIN, PAUSE_MAX),
            copied: Backoff::new(COPIED_PAUSES.0, COPIED_PAUSES.1),
            window: Duration::ZERO,
        };
        Some((search, first))
    }

    /// The schedulers say who they are: those that the configuration does not name are asked as
    /// well.
    pub fn learn(&mut self, schedulers: &[String]) {
        self.servers.truncate(self.configured);
        for server in schedulers {
            if !self.servers.contains(server) {
                self.servers.push(server.clone());
            }
        }
    }

    /// A session was accepted, and its leader says over how long a time to spread when it is lost.
    pub fn welcomed(&mut self, window: Duration) {
        self.window = window;
        self.redirects = 0;
        self.backoff.reset();
        self.copied.reset();
    }

    /// What to do after an attempt at `server`.
    pub fn after(&mut self, server: &str, outcome: Outcome, chance: f64) -> Next {
        let redirects = std::mem::take(&mut self.redirects);
        let mut unreachable = None;
        let (server, pause) = match (outcome, self.referrer.take()) {
            (Outcome::Lost(leader), _) => (
                leader.unwrap_or_else(|| self.other_than(server)),
                spread(self.window.max(PAUSE_MIN), chance),
            ),
            (Outcome::Redirected { leader, after }, _) if redirects < REDIRECTS_MAX => {
                self.redirects = redirects + 1;
                self.referrer = Some(server.to_owned());
                // The agents that arrived during an election spread over as long a time again.
                (leader, spread(after.min(self.window), chance))
            }
            (Outcome::Busy(asked), _) => {
                (server.to_owned(), self.backoff.next(Some(asked), chance))
            }
            (Outcome::Copied, _) => (server.to_owned(), self.copied.next(None, chance)),
            (Outcome::Failed, Some(referrer)) => {
                unreachable = Some(server.to_owned());
                (referrer, self.backoff.next(None, chance))
            }
            (Outcome::Redirected { .. } | Outcome::Failed, _) => {
                (self.other_than(server), self.backoff.next(None, chance))
            }
        };
        Next {
            server,
            pause,
            unreachable,
        }
    }

    /// The next server in turn, and not the one that was asked just now if there is another.
    fn other_than(&mut self, server: &str) -> String {
        for _ in 0..2 {
            self.next = (self.next + 1) % self.servers.len();
            if self.servers[self.next] != server {
                break;
            }
        }
        self.servers[self.next].clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: fn(u64) -> Duration = Duration::from_millis;

    fn search(servers: &[&str]) -> Search {
        let servers = servers.iter().map(|s| (*s).to_owned()).collect();
        Search::new(servers, 0.0).unwrap().0
    }

    fn next(server: &str, pause: Duration) -> Next {
        Next {
            unreachable: None,
            server: server.to_owned(),
            pause,
        }
    }

    fn redirected(leader: &str, after: u64) -> Outcome {
        Outcome::Redirected {
            leader: leader.to_owned(),
            after: MS(after),
        }
    }

    #[test]
    fn agents_start_with_a_random_scheduler() {
        let servers = || vec!["a".to_owned(), "b".to_owned()];
        assert_eq!(Search::new(servers(), 0.0).unwrap().1.server, "a");
        assert_eq!(Search::new(servers(), 0.99).unwrap().1.server, "b");
        assert_eq!(Search::new(servers(), 1.0).unwrap().1.server, "b");
        assert!(Search::new(vec![], 0.5).is_none());
    }

    #[test]
    fn schedulers_that_came_later_are_asked_too() {
        let mut search = search(&["a"]);
        search.learn(&["a".to_owned(), "b".to_owned()]);
        assert_eq!(search.after("a", Outcome::Failed, 0.0).server, "b");
        // It has been replaced, and the one that is configured is never forgotten.
        search.learn(&["c".to_owned()]);
        assert_eq!(search.after("b", Outcome::Failed, 0.0).server, "a");
        assert_eq!(search.after("a", Outcome::Failed, 0.0).server, "c");
    }

    #[test]
    fn a_lost_leader_is_followed_by_a_return_spread_over_the_window() {
        let mut search = search(&["a", "b"]);
        search.welcomed(MS(5_000));
        let lost = || Outcome::Lost(None);
        assert_eq!(search.after("a", lost(), 0.0), next("b", MS(0)));
        assert_eq!(search.after("b", lost(), 0.5), next("a", MS(2_500)));
        // A leader that steps down names its successor to all agents at once.
        let handed = Outcome::Lost(Some("c".to_owned()));
        assert_eq!(search.after("a", handed, 1.0), next("c", MS(5_000)));
        search.welcomed(MS(0));
        assert_eq!(
            search.after("a", lost(), 1.0).pause,
            PAUSE_MIN,
            "never in a tight circle"
        );
    }

    #[test]
    fn agents_that_waited_for_an_election_spread_their_retries() {
        let mut search = search(&["a", "b", "c"]);
        search.welcomed(MS(5_000));
        let answer = search.after("b", redirected("c", 800), 1.0);
        assert_eq!(answer, next("c", MS(800)));
        search.welcomed(MS(2));
        let answer = search.after("b", redirected("c", 800), 1.0);
        assert_eq!(answer, next("c", MS(2)), "a small group does not wait");
    }

    #[test]
    fn a_cycle_of_redirects_is_not_followed_forever() {
        let mut search = search(&["a", "b"]);
        for leader in ["b", "a", "b"] {
            assert_eq!(
                search.after("?", redirected(leader, 0), 1.0),
                next(leader, MS(0))
            );
        }
        assert_eq!(
            search.after("b", redirected("a", 0), 1.0).pause,
            PAUSE_MIN,
            "the fourth is a failure"
        );
    }

    #[test]
    fn a_busy_leader_is_asked_again_when_it_wants_to_be() {
        let mut search = search(&["a", "b"]);
        let busy = || Outcome::Busy(MS(400));
        assert_eq!(search.after("a", busy(), 0.0), next("a", MS(400)));
        assert_eq!(search.after("a", busy(), 1.0), next("a", MS(800)));
    }

    #[test]
    fn a_host_with_anothers_identity_asks_seldom() {
        let mut search = search(&["a", "b"]);
        let pauses: Vec<Next> = (0..4)
            .map(|_| search.after("a", Outcome::Copied, 1.0))
            .collect();
        let expected = [4_000, 8_000, 16_000, 30_000].map(|pause| next("a", MS(pause)));
        assert_eq!(pauses, expected);
    }

    #[test]
    fn failures_lead_to_every_server_with_growing_pauses() {
        let mut search = search(&["a", "b", "c"]);
        let mut asked = vec!["a".to_owned()];
        let mut pauses = Vec::new();
        for _ in 0..7 {
            let server = asked.last().unwrap().clone();
            let next = search.after(&server, Outcome::Failed, 1.0);
            asked.push(next.server);
            pauses.push(next.pause);
        }
        assert_eq!(asked, ["a", "b", "c", "a", "b", "c", "a", "b"]);
        assert_eq!(pauses[..2], [PAUSE_MIN, PAUSE_MIN * 2]);
        assert_eq!(pauses[6], PAUSE_MAX);
        let mut alone = Search::new(vec!["a".to_owned()], 0.5).unwrap().0;
        assert_eq!(alone.after("a", Outcome::Failed, 0.0).server, "a");
    }

    #[test]
    fn a_scheduler_that_named_an_unreachable_leader_is_asked_to_relay() {
        let (mut search, _) = Search::new(["a", "b", "c"].map(str::to_owned).into(), 0.0).unwrap();
        let redirected = Outcome::Redirected {
            leader: "b".to_owned(),
            after: Duration::ZERO,
        };
        assert_eq!(search.after("a", redirected, 0.0).unreachable, None);
        let next = search.after("b", Outcome::Failed, 0.0);
        assert_eq!(
            (&*next.server, next.unreachable.as_deref()),
            ("a", Some("b"))
        );
        let next = search.after("a", Outcome::Failed, 0.0);
        assert!(next.server != "a" && next.unreachable.is_none());
    }
}
