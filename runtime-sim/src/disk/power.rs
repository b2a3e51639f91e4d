//! The effect of a power cut on unsynced changes.
//!
//! Each cut first draws a [`LossMode`], because the extremes (no unsynced change survives, or all do) are common on real
//! disks but rare under independent draws. In the other modes each change has its own [`Outcome`]. That also covers
//! reordering: a change that was overtaken is a lost one. Changes to the same bytes keep their order, as in a cache.

use std::collections::BTreeMap;

use polyfs_store::disk::DiskError;
use polyfs_store::memory::pages::Change;

use super::drive::DiskStats;
use super::media::{File, FileId, Media, NameChange, tear};
use crate::{chance, context};

#[derive(Clone, Copy)]
pub(super) enum LossMode {
    AllLost,
    AllKept,
    Mixed,
    /// The disk was writing just then.
    Writing,
}

#[derive(Clone, Copy)]
enum Outcome {
    Lost,
    Kept,
    Torn,
    /// Torn before its last byte that is not zero: a tear in the padding of a short record does no harm.
    CutShort,
}

impl LossMode {
    pub(super) fn draw() -> Self {
        match chance::below(8) {
            0 | 1 => Self::AllLost,
            2 => Self::AllKept,
            _ => Self::Mixed,
        }
    }

    fn draw_outcome(self) -> Outcome {
        match self {
            Self::AllLost => Outcome::Lost,
            Self::AllKept => Outcome::Kept,
            Self::Mixed => match chance::below(5) {
                0 | 1 => Outcome::Lost,
                2 | 3 => Outcome::Kept,
                _ => Outcome::Torn,
            },
            Self::Writing => match chance::below(8) {
                0 => Outcome::Lost,
                1 => Outcome::Kept,
                2 | 3 => Outcome::Torn,
                _ => Outcome::CutShort,
            },
        }
    }
}

impl Media {
    /// Cuts the power: handles of this boot are dead, and what was not synced is at the mercy of the seed.
    pub(super) fn cut_power(&mut self) {
        if !self.powered {
            return;
        }
        context::record("power cut", &[self.machine]);
        self.lose_power(LossMode::draw);
    }

    /// The same in the middle of a file's sync, if that was asked for.
    pub(super) fn cut_power_in_sync(&mut self, id: FileId) -> Result<(), DiskError> {
        let Some(prefix) = &self.faults.power_fails_in_sync_of else {
            return Ok(());
        };
        if !self.is_called(id, prefix) || self.file(id).changes.is_empty() {
            return Ok(());
        }
        context::record("power cut in a sync", &[self.machine, id.0]);
        self.lose_power(|| LossMode::Writing);
        Err(DiskError::PowerLost)
    }

    /// Cuts the power. `mode` is called for each file, and then for the directory.
    pub(super) fn lose_power(&mut self, mut mode: impl FnMut() -> LossMode) {
        (self.in_use, self.powered) = (false, false);
        self.faults.power_fails_after = None;
        self.faults.power_fails_in_sync_of = None;
        self.stats.crashes += 1;
        for file in self.files.values_mut() {
            settle(file, mode(), &mut self.stats);
        }
        self.settle_names(mode());
        let names = &self.names;
        self.files
            .retain(|id, _| names.values().any(|named| named == id));
    }

    /// Ends a boot without a power cut: the process is gone, the machine's cache is not.
    pub(super) fn end_boot(&mut self) {
        self.in_use = false;
        for file in self.files.values_mut() {
            file.handles = 0;
        }
    }

    fn settle_names(&mut self, mode: LossMode) {
        for change in std::mem::take(&mut self.name_changes) {
            // A name is changed or not; there is no half.
            if !matches!(mode.draw_outcome(), Outcome::Lost) {
                apply(change, &mut self.durable_names);
                self.stats.kept += 1;
            } else {
                self.stats.lost += 1;
            }
        }
        self.names = self.durable_names.clone();
    }
}

fn apply(change: NameChange, names: &mut BTreeMap<String, FileId>) {
    let mut take = |name: &String, file| {
        if names.get(name) == Some(&file) {
            names.remove(name);
        }
    };
    match change {
        NameChange::Create(name, file) => {
            names.insert(name, file);
        }
        NameChange::Remove(name, file) => take(&name, file),
        NameChange::Rename(from, to, file) => {
            take(&from, file);
            names.insert(to, file);
        }
    }
}

fn settle(file: &mut File, mode: LossMode, stats: &mut DiskStats) {
    file.handles = 0;
    for change in std::mem::take(&mut file.changes) {
        match (mode.draw_outcome(), &change) {
            (Outcome::Lost, _) => stats.lost += 1,
            (Outcome::Torn, Change::Write(offset, bytes)) => {
                stats.torn += 1;
                tear(*offset, bytes).apply(&mut file.durable);
            }
            (Outcome::CutShort, Change::Write(offset, bytes)) => {
                stats.torn += 1;
                let last = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
                let kept = &bytes[..chance::index(last + 1)];
                Change::Write(*offset, kept.into()).apply(&mut file.durable);
            }
            (Outcome::Kept | Outcome::Torn | Outcome::CutShort, change) => {
                stats.kept += 1;
                change.apply(&mut file.durable);
            }
        }
    }
    file.view = file.durable.clone();
}
