//! A limited number of slots that no single holder can exhaust.
//!
//! A holder gets another slot only while it holds fewer slots than are still free. One greedy
//! holder ends up with half of the slots, two with a third each, and a newcomer finds a slot unless
//! there are very many holders. The rule needs no configured holders or shares, and no clock. The
//! total must never exceed the limit.

use std::collections::HashMap;

/// Counts the slots of each holder, and keeps any one from taking them all.
#[derive(Debug, Clone)]
pub struct FairLimit {
    limit: usize,
    taken: usize,
    held: HashMap<String, usize>,
}

impl FairLimit {
    /// Starts with `limit` free slots.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self {
            limit,
            taken: 0,
            held: HashMap::new(),
        }
    }

    /// Takes a slot for `who`. Returns false if they may not have another now.
    #[must_use]
    pub fn enter(&mut self, who: &str) -> bool {
        self.enter_many(who, 1, 1)
    }

    /// Takes `count` slots for `who`, if that leaves `factor` times as many free as they held. One
    /// holder can thus get half of the slots with the factor 1, and a third with 2.
    #[must_use]
    pub fn enter_many(&mut self, who: &str, count: usize, factor: usize) -> bool {
        let free = self.limit.saturating_sub(self.taken);
        let may = count.saturating_add(self.held(who) * factor) <= free;
        if may {
            self.take(who, count);
        }
        may
    }

    /// Moves one of `from`'s slots to `to`. Returns false, and changes nothing, if `to` may not
    /// have another.
    #[must_use]
    pub fn hand_over(&mut self, from: &str, to: &str) -> bool {
        self.leave(from);
        let may = self.enter(to);
        if !may {
            self.take(from, 1);
        }
        may
    }

    fn take(&mut self, who: &str, count: usize) {
        match self.held.get_mut(who) {
            Some(held) => *held += count,
            None => {
                self.held.insert(who.to_owned(), count);
            }
        }
        self.taken += count;
    }

    /// Releases one of `who`'s slots, if they hold any.
    pub fn leave(&mut self, who: &str) {
        self.leave_many(who, 1);
    }

    /// Releases up to `count` of `who`'s slots.
    pub fn leave_many(&mut self, who: &str, count: usize) {
        let Some(held) = self.held.get_mut(who) else {
            return;
        };
        let count = count.min(*held);
        *held -= count;
        self.taken -= count;
        if *held == 0 {
            self.held.remove(who);
        }
    }

    /// The number of slots that `who` holds.
    #[must_use]
    pub fn held(&self, who: &str) -> usize {
        self.held.get(who).copied().unwrap_or(0)
    }

    /// The number of slots in use.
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
    fn a_greedy_holder_gets_half_of_the_slots() {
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
    fn greedy_holders_converge_to_equal_shares() {
        let mut room = FairLimit::new(90);
        take_all(&mut room, "a");
        // Both release and take slots repeatedly, and each ends up with a third.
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
    fn a_failed_hand_over_keeps_the_slot() {
        let mut room = FairLimit::new(4);
        for who in ["nobody", "greedy", "greedy", "other"] {
            assert!(room.enter(who), "{who}");
        }
        assert!(!room.hand_over("nobody", "greedy"));
        assert!(room.hand_over("nobody", "new"), "also when it is full");
        assert_eq!((room.taken(), room.held.get("nobody")), (4, None));
    }

    #[test]
    fn released_slots_are_free_and_their_holder_is_forgotten() {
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
