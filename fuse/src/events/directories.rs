//! The directories that the kernel may hold, and a program may therefore watch.

use std::collections::{BTreeMap, BTreeSet};

use fuser::INodeNo;
use parking_lot::Mutex;

#[derive(Debug, Default)]
pub(crate) struct HeldDirectories(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The kernel's count of lookups, as far as this worker has seen them.
    lookups: BTreeMap<u64, u64>,
    /// Those that the follower has not taken yet.
    new: BTreeSet<u64>,
}

impl HeldDirectories {
    /// A reply is about to give the kernel this directory.
    pub(crate) fn add(&self, number: INodeNo) {
        let state = &mut *self.0.lock();
        *state.lookups.entry(number.0).or_default() += 1;
        state.new.insert(number.0);
    }

    /// FORGET. The count covers a reply that is on its way, and `is_cached` the lookups that were not counted.
    pub(crate) fn forget(&self, number: INodeNo, lookups: u64, is_cached: impl FnOnce() -> bool) {
        let state = &mut *self.0.lock();
        let Some(count) = state.lookups.get_mut(&number.0) else {
            return;
        };
        *count = count.saturating_sub(lookups);
        if *count == 0 && !is_cached() {
            state.lookups.remove(&number.0);
            state.new.remove(&number.0);
        }
    }

    pub(crate) fn contains(&self, number: INodeNo) -> bool {
        number == INodeNo::ROOT || self.0.lock().lookups.contains_key(&number.0)
    }

    /// The root, and the directories that were added since the last call.
    pub(super) fn take_new(&self) -> impl Iterator<Item = INodeNo> + use<> {
        let new = std::mem::take(&mut self.0.lock().new);
        new.into_iter().map(INodeNo).chain([INodeNo::ROOT])
    }

    /// Makes all new again, for another follower.
    pub(super) fn renew(&self) {
        let state = &mut *self.0.lock();
        state.new = state.lookups.keys().copied().collect();
    }

    /// For the next worker.
    pub(crate) fn export(&self) -> Vec<u64> {
        self.0.lock().lookups.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_forget_spares_a_directory_that_was_looked_up_again() {
        let (held, dir) = (HeldDirectories::default(), INodeNo(5));
        held.add(dir);
        held.add(dir);
        held.forget(dir, 1, || false);
        assert_eq!(Vec::from_iter(held.take_new()), [dir, INodeNo::ROOT]);
        held.forget(dir, 1, || true);
        assert!(held.contains(dir));
        held.forget(dir, 1, || false);
        assert!(!held.contains(dir) && held.export().is_empty());
    }
}
