//! The session's slots and their sequence numbers, which make each operation apply at most once (P6).

use alloc::collections::VecDeque;

use polyfs_collections::SortedMap;
use polyfs_schema::ids::GroupId;
use polyfs_schema::limits::SLOTS_PER_SESSION;
use polyfs_schema::request::SlotUse;

/// The most slots for one region. An unavailable region holds them until its calls time out (P11).
const SHARE: usize = SLOTS_PER_SESSION as usize / 4 * 3;

/// Long writes leave some of any region's share to commits.
pub(super) const LONG_WRITES_MAX: usize = SHARE - 8;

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
    reached: SortedMap<u8, u64>,
    /// The region of each used slot, if known.
    used: SortedMap<u8, GroupId>,
}

impl Slots {
    /// Takes a free slot with a new sequence number. The last slot is reserved for returns, or two mounts waiting for
    /// each other's locks would deadlock.
    pub(super) fn take(
        &mut self,
        group: Option<GroupId>,
        gives_back: bool,
    ) -> Result<SlotUse, Full> {
        if let Some(group) = group.filter(|_| !gives_back) {
            let share = self.used.values().filter(|of| **of == group).count();
            if share >= SHARE {
                return Err(Full::Share(group));
            }
        }
        if self.free.len() <= usize::from(!gives_back) {
            return Err(Full::All);
        }
        let slot = self.free.pop_front().ok_or(Full::All)?;
        assert!(
            !self.used.contains_key(&slot),
            "a free slot counts towards no region's share"
        );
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

    /// Checks the slot of a request that is about to be sent.
    pub(super) fn check_sent(&self, slot: Option<SlotUse>, is_operation: bool) {
        debug_assert_eq!(
            slot.is_some(),
            is_operation,
            "an operation is sent under a slot, and a query without (P6)"
        );
        if let Some(SlotUse { slot, sequence }) = slot {
            debug_assert!(
                self.reached.get(&slot) == Some(&sequence) && !self.free.contains(&slot),
                "no operation is sent after its slot was freed (P6)"
            );
        }
    }

    /// Frees a slot, and returns the region that used it.
    pub(super) fn release(&mut self, slot: u8) -> Option<GroupId> {
        assert!(
            !self.free.contains(&slot),
            "a slot has one operation outstanding (P6)"
        );
        self.free.push_back(slot);
        self.used.remove(&slot)
    }

    /// Free slots that continue after these sequence numbers.
    pub(super) fn after(reached: SortedMap<u8, u64>) -> Self {
        Self {
            reached,
            ..Self::default()
        }
    }

    /// Free slots that continue after `floor`, except that the next operation gets `next`.
    pub(super) fn continued(floor: u64, next: Option<SlotUse>) -> Self {
        let mut slots = Self::after((0..SLOTS_PER_SESSION).map(|it| (it, floor)).collect());
        if let Some(SlotUse { slot, sequence }) = next {
            slots.reached.insert(slot, sequence.saturating_sub(1));
            slots.free.retain(|it| *it != slot);
            slots.free.push_front(slot);
        }
        slots
    }

    pub(super) const fn sequences(&self) -> &SortedMap<u8, u64> {
        &self.reached
    }
}

impl Default for Slots {
    fn default() -> Self {
        Self {
            free: (0..SLOTS_PER_SESSION).collect(),
            reached: SortedMap::new(),
            used: SortedMap::new(),
        }
    }
}
