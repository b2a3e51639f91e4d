//! The session's slots: what makes an operation happen once (P6).
//!
//! Owns which slots are free and the sequence each has reached. Knows no operation.

use alloc::collections::{BTreeMap, VecDeque};

use crate::ids::GroupId;
use crate::limits::SLOTS_PER_SESSION;
use crate::planted;
use crate::request::SlotUse;

/// Slots that operations of one region have at most: one that is dead keeps them for as long as a call may take (P11).
const SHARE: usize = SLOTS_PER_SESSION as usize / 4 * 3;

/// Why there is no slot now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Full {
    /// All are used.
    All,
    /// The region has its share.
    Share(GroupId),
}

/// Free and used slots. At most one operation is outstanding in each.
#[derive(Debug)]
pub(super) struct Slots {
    free: VecDeque<u8>,
    reached: BTreeMap<u8, u64>,
    /// For which region each is used, as far as that was known.
    used: BTreeMap<u8, GroupId>,
}

impl Slots {
    /// All free.
    pub(super) fn new() -> Self {
        Self {
            free: (0..SLOTS_PER_SESSION).collect(),
            reached: BTreeMap::new(),
            used: BTreeMap::new(),
        }
    }

    /// A slot with a fresh sequence for an operation of a region, if one is free. The last one is for what gives something
    /// back: two mounts all of whose slots wait for each other's locks would wait for ever.
    pub(super) fn take(
        &mut self,
        group: Option<GroupId>,
        gives_back: bool,
    ) -> Result<SlotUse, Full> {
        if let Some(group) = group.filter(|_| !gives_back) {
            let share = self.used.values().filter(|of| **of == group).count();
            if share >= SHARE && !planted!("slots_for_one_region") {
                return Err(Full::Share(group));
            }
        }
        if self.free.len() <= usize::from(!gives_back) {
            return Err(Full::All);
        }
        let slot = self.free.pop_front().ok_or(Full::All)?;
        self.used.extend(group.map(|group| (slot, group)));
        Ok(self.advance(slot))
    }

    /// The next sequence of a slot.
    pub(super) fn advance(&mut self, slot: u8) -> SlotUse {
        let sequence = self.reached.entry(slot).or_insert(0);
        *sequence += 1;
        SlotUse {
            slot,
            sequence: *sequence,
        }
    }

    /// Its operation has ended; for which region it was.
    pub(super) fn give_back(&mut self, slot: u8) -> Option<GroupId> {
        assert!(
            !self.free.contains(&slot),
            "a slot has one operation outstanding (P6)"
        );
        self.free.push_back(slot);
        self.used.remove(&slot)
    }
}
