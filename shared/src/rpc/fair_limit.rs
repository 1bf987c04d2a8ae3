//! A limited number of slots that no single holder can exhaust.
//!
//! A holder gets another slot only while it holds fewer slots than are still free. One greedy holder ends up with half of the slots, two
//! with a third each, and a newcomer finds a slot unless there are very many holders. The rule needs no configured holders or shares, and
//! no clock. The total must never exceed the limit.

use std::collections::HashMap;

/// See the module.
#[derive(Debug, Clone)]
pub struct FairLimit {
    limit: usize,
    taken: usize,
    held: HashMap<String, usize>,
}

impl FairLimit {
    /// Room for `limit` in all.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self {
            limit,
            taken: 0,
            held: HashMap::new(),
        }
    }

    /// Takes a place for `who`; false: there is none for them now.
    #[must_use]
    pub fn enter(&mut self, who: &str) -> bool {
        let free = self.limit.saturating_sub(self.taken);
        let may = self.held.get(who).copied().unwrap_or(0) < free;
        if may {
            self.take(who);
        }
        may
    }

    /// Hands a place that `from` holds over to `to`; false: `to` may not have one more, and it stays with `from`.
    #[must_use]
    pub fn hand_over(&mut self, from: &str, to: &str) -> bool {
        self.leave(from);
        let may = self.enter(to);
        if !may {
            self.take(from);
        }
        may
    }

    fn take(&mut self, who: &str) {
        match self.held.get_mut(who) {
            Some(held) => *held += 1,
            None => {
                self.held.insert(who.to_owned(), 1);
            }
        }
        self.taken += 1;
    }

    /// Gives a place back that `who` holds. Without effect if they hold none.
    pub fn leave(&mut self, who: &str) {
        let Some(held) = self.held.get_mut(who) else {
            return;
        };
        *held -= 1;
        self.taken -= 1;
        if *held == 0 {
            self.held.remove(who);
        }
    }

    /// Places that are taken.
    #[must_use]
    pub fn taken(&self) -> usize {
        self.taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_all(room: &mut FairLimit, who: &str) -> usize {
        std::iter::from_fn(|| room.enter(who).then_some(())).count()
    }

    #[test]
    fn a_greedy_one_gets_half_and_leaves_room_for_others() {
        let mut room = FairLimit::new(100);
        assert_eq!(take_all(&mut room, "greedy"), 50);
        assert!(room.enter("modest"), "a newcomer finds a place");
        assert!(!room.enter("greedy"));
        for newcomer in 0..49 {
            assert!(room.enter(&newcomer.to_string()), "{newcomer}");
        }
        assert!(!room.enter("one too many"));
        assert_eq!(room.taken(), 100);
    }

    #[test]
    fn greedy_ones_that_come_and_go_end_up_with_equal_shares() {
        let mut room = FairLimit::new(90);
        take_all(&mut room, "a");
        // Both give back and take again: whatever they began with, each ends with a third.
        for _ in 0..100 {
            room.leave("a");
            take_all(&mut room, "b");
            take_all(&mut room, "a");
            room.leave("b");
        }
        take_all(&mut room, "b");
        assert!(room.held["a"].abs_diff(30) <= 1, "{room:?}");
        assert!(room.held["b"].abs_diff(30) <= 1, "{room:?}");
    }

    #[test]
    fn a_place_that_cannot_be_handed_over_stays_where_it_was() {
        let mut room = FairLimit::new(4);
        for who in ["nobody", "greedy", "greedy", "other"] {
            assert!(room.enter(who), "{who}");
        }
        assert!(!room.hand_over("nobody", "greedy"));
        assert!(room.hand_over("nobody", "new"), "also when it is full");
        assert_eq!((room.taken(), room.held.get("nobody")), (4, None));
    }

    #[test]
    fn what_is_given_back_is_free_and_forgotten() {
        let mut room = FairLimit::new(1);
        assert!(room.enter("a"));
        assert!(!room.enter("b"));
        room.leave("b");
        assert_eq!(room.taken(), 1, "b held nothing");
        room.leave("a");
        assert!(room.enter("b"));
        room.leave("b");
        assert!(room.held.is_empty());
        assert!(!FairLimit::new(0).enter("a"));
    }
}
