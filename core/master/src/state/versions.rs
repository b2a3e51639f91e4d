//! Applies entries to a decoded state that readers share, without copying its large tables.
//!
//! An entry changes the latest version in place, unless a reader holds it. It then takes an earlier version that its
//! readers have released, and first copies the records that this version has missed.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::mem;

use polyfs_collections::SortedSet;
use polyfs_schema::codec::DecodeError;

use super::MasterState;
use super::journal::{Journal, RecordId};
use super::writes::{KeyedPieces, Writes, keyed};
use crate::entry::{Entry, Reply};

/// The most earlier versions that are kept. With more readers of different versions, an entry copies the whole state.
const SPARES_MAX: usize = 3;
/// An earlier version is dropped once it has missed this many records.
const MISSED_MAX: usize = 16_384;

/// The latest version of the master's state, and a few earlier ones for reuse.
pub struct StateVersions {
    latest: Arc<MasterState>,
    /// The pieces of `latest` outside its large tables.
    small: KeyedPieces,
    /// Oldest first.
    spares: Vec<Spare>,
    /// How often the whole state was copied.
    #[cfg(test)]
    pub(crate) copies: usize,
}

/// An earlier version, and the records that have changed since.
struct Spare {
    state: Arc<MasterState>,
    missed: SortedSet<RecordId>,
}

impl StateVersions {
    /// Starts from a state that was decoded from the store.
    #[must_use]
    pub fn new(mut state: MasterState) -> Self {
        Self {
            small: small_pieces(&mut state),
            latest: Arc::new(state),
            spares: Vec::new(),
            #[cfg(test)]
            copies: 0,
        }
    }

    /// The state after the last entry, as a restarted replica would decode it. Later entries do not change it.
    #[must_use]
    pub fn latest(&self) -> Arc<MasterState> {
        Arc::clone(&self.latest)
    }

    /// Applies the next entry of the log. Returns its reply, and its changes to the stored state.
    ///
    /// # Errors
    /// If an [`Entry::All`] has invalid contents. The state is then unchanged.
    pub fn apply(&mut self, entry: Entry) -> Result<(Reply, Writes), DecodeError> {
        if let Entry::All { at, entries } = &entry {
            let entries = Entry::unpack(entries)?;
            return Ok(self.change(|state| state.apply_all(*at, entries)));
        }
        Ok(self.change(|state| state.apply(entry)))
    }

    fn change(&mut self, apply: impl FnOnce(&mut MasterState) -> Reply) -> (Reply, Writes) {
        self.unshare();
        let state = Arc::get_mut(&mut self.latest).expect("no reader has this version");
        let original = cfg!(debug_assertions).then(|| state.clone());
        state.journal = Some(Journal::new());
        let reply = apply(state);
        let journal = state.journal.take().unwrap_or_default();

        let (mut writes, small) = (Writes::default(), small_pieces(state));
        writes.add_difference(
            &keyed(journal.values().flatten().cloned()),
            &keyed(journal.keys().filter_map(|id| state.record(id))),
        );
        writes.add_difference(&self.small, &small);
        // Some records are implied by others, so apply and decoding could disagree about them.
        set_small_pieces(state, small);
        self.small = small_pieces(state);

        if let Some(mut copy) = original {
            self.catch_up(&mut copy, journal.keys());
            assert!(copy == *self.latest, "the journal has every changed record");
        }
        self.spares.retain_mut(|spare| {
            spare.missed.extend(journal.keys().cloned());
            spare.missed.len() <= MISSED_MAX
        });
        (reply, writes)
    }

    /// Replaces the latest version with an equal one, if a reader holds it.
    fn unshare(&mut self) {
        if Arc::get_mut(&mut self.latest).is_some() {
            return;
        }
        let is_free = |spare: &mut Spare| Arc::get_mut(&mut spare.state).is_some();
        let next = match self.spares.iter_mut().rposition(is_free) {
            Some(index) => {
                let Spare { mut state, missed } = self.spares.remove(index);
                self.catch_up(Arc::make_mut(&mut state), missed.iter());
                state
            }
            None => {
                #[cfg(test)]
                (self.copies += 1);
                Arc::new(MasterState::clone(&self.latest))
            }
        };
        if self.spares.len() == SPARES_MAX {
            self.spares.remove(0);
        }
        self.spares.push(Spare {
            state: mem::replace(&mut self.latest, next),
            missed: SortedSet::new(),
        });
    }

    /// Makes an earlier version equal to the latest.
    fn catch_up<'a>(&self, state: &mut MasterState, missed: impl Iterator<Item = &'a RecordId>) {
        missed.for_each(|id| state.copy_record(&self.latest, id));
        set_small_pieces(state, self.small.clone());
    }
}

fn small_pieces(state: &mut MasterState) -> KeyedPieces {
    state.without_large_tables(|state| keyed(state.pieces()))
}

fn set_small_pieces(state: &mut MasterState, pieces: KeyedPieces) {
    let small = MasterState::from_pieces(pieces.into_values());
    state.without_large_tables(|state| *state = small.expect("the pieces include the header"));
}

#[cfg(test)]
mod tests;
