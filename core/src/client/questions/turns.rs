//! Operations that wait for a slot, and whose turn it is.
//!
//! Owns their order. A region that has its share of the slots leaves the others to the rest of them, so that one that is
//! dead does not hold up the whole mount (P11). Which slots are free is the business of `slots`.

use alloc::collections::{BTreeMap, VecDeque};

use super::{QuestionId, is_unfenced};
use crate::client::Client;
use crate::client::slots::Full;
use crate::ids::GroupId;
use crate::time::Instant;

/// All that wait. Who has given up is found out when its turn comes.
#[derive(Debug, Default)]
pub(super) struct Turns {
    /// For any slot.
    next: VecDeque<QuestionId>,
    /// For one of their region's share.
    by_region: BTreeMap<GroupId, VecDeque<QuestionId>>,
    /// When each region has carried out an operation last.
    heard: BTreeMap<GroupId, Instant>,
}

impl Turns {
    /// One more waits.
    pub(super) fn come(&mut self, id: QuestionId) {
        self.next.push_back(id);
    }

    /// When the region last completed an operation of this mount.
    pub(super) fn last_commit(&self, group: GroupId) -> Instant {
        self.heard.get(&group).copied().unwrap_or_default()
    }

    /// Places may be in other regions than they were.
    pub(super) fn map_changed(&mut self) {
        for waiting in core::mem::take(&mut self.by_region).into_values() {
            self.next.extend(waiting);
        }
    }
}

impl Client {
    /// An operation gets a slot, at once or when it is its turn.
    pub(super) fn await_slot(&mut self, id: QuestionId, gives_back: bool) {
        if gives_back {
            self.questions.turns.next.push_front(id);
        } else {
            self.questions.turns.next.push_back(id);
        }
        self.give_slots();
    }

    /// Gives free slots to those whose turn it is.
    pub(super) fn give_slots(&mut self) {
        let doubts_locks = self.doubts_locks();
        while let Some(id) = self.questions.turns.next.pop_front() {
            let Some(question) = self.questions.open.get_mut(&id) else {
                continue;
            };
            let line = self.regions.find(question.space, question.place);
            let group = line.map(|line| line.group);
            let is_unavailable = |group| self.questions.probes.is_unavailable(self.now.mono, group);
            if (doubts_locks && is_unfenced(&question.body)) || group.is_some_and(is_unavailable) {
                // It would keep others from a slot that it can't use.
                self.questions.parked.insert(id);
                continue;
            }
            match self.slots.take(group, question.body.gives_back()) {
                Ok(slot) => {
                    question.slot = Some(slot);
                    self.questions.ready.push_back(id);
                }
                Err(Full::Share(group)) => {
                    let waiting = self.questions.turns.by_region.entry(group);
                    waiting.or_default().push_back(id);
                }
                Err(Full::All) => return self.questions.turns.next.push_front(id),
            }
        }
    }

    /// An operation has ended, or was given up.
    pub(super) fn slot_is_free(&mut self, slot: u8, was_answered: bool) {
        if let Some(group) = self.slots.give_back(slot) {
            let turns = &mut self.questions.turns;
            if was_answered {
                turns.heard.insert(group, self.now.mono);
            }
            let open = &self.questions.open;
            let waiting = turns.by_region.get_mut(&group).into_iter();
            let mut waiting =
                waiting.flat_map(|waiting| core::iter::from_fn(|| waiting.pop_front()));
            turns.next.extend(waiting.find(|id| open.contains_key(id)));
        }
        self.give_slots();
    }
}
