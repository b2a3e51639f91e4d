//! The effect of a power cut on unsynced changes.
//!
//! Each cut first draws a [`LossMode`], because the extremes (no unsynced change survives, or all do) are common on real
//! disks but rare under independent draws. In the other modes each change has its own [`Outcome`]. That also covers
//! reordering: a change that was overtaken is a lost one. Changes to the same bytes keep their order, as in a cache.
//! Only [`LossMode::Shuffled`] reorders those too, as the contract of `polyfs_disk` allows.

use std::collections::BTreeMap;
use std::ops::Range;

use polyfs_disk::DiskError;

use crate::chance::Chance;
use crate::media::{FileId, Media, NameChange};
use crate::pages::{Change, PAGE};

#[derive(Clone, Copy)]
pub(crate) enum LossMode {
    AllLost,
    AllKept,
    Mixed,
    /// The disk was writing just then.
    Writing,
    /// Changes land in any order, and a torn write leaves several parts.
    Shuffled,
}

#[derive(Clone, Copy)]
enum Outcome {
    Lost,
    Kept,
    Torn,
    /// Torn before its last byte that is not zero: a tear in the padding of a short record does no harm.
    CutShort,
    /// Torn in several places.
    Shredded,
}

impl LossMode {
    pub(crate) fn draw(chance: &mut Chance) -> Self {
        match chance.below(8) {
            0 | 1 => Self::AllLost,
            2 => Self::AllKept,
            _ => Self::Mixed,
        }
    }

    fn draw_outcome(self, chance: &mut Chance) -> Outcome {
        match self {
            Self::AllLost => Outcome::Lost,
            Self::AllKept => Outcome::Kept,
            Self::Mixed => match chance.below(5) {
                0 | 1 => Outcome::Lost,
                2 | 3 => Outcome::Kept,
                _ => Outcome::Torn,
            },
            Self::Writing => match chance.below(8) {
                0 => Outcome::Lost,
                1 => Outcome::Kept,
                2 | 3 => Outcome::Torn,
                _ => Outcome::CutShort,
            },
            Self::Shuffled => match chance.below(4) {
                0 => Outcome::Lost,
                1 => Outcome::Shredded,
                _ => Outcome::Kept,
            },
        }
    }
}

impl Outcome {
    /// The parts of a write that reach the medium.
    fn draw_parts(self, chance: &mut Chance, bytes: &[u8]) -> Vec<Range<usize>> {
        let (len, mut parts) = (bytes.len(), Vec::new());
        match self {
            Self::Lost => {}
            Self::Kept => parts.push(0..len),
            // A beginning, an end, or something in between.
            Self::Torn => {
                let one = chance.index(len + 1);
                let two = match chance.below(3) {
                    0 => 0,
                    1 => len,
                    _ => chance.index(len + 1),
                };
                parts.push(one.min(two)..one.max(two));
            }
            Self::CutShort => {
                let last = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
                parts.push(0..chance.index(last + 1));
            }
            Self::Shredded => {
                let (mut at, mut is_kept) = (0, chance.below(2) == 0);
                while at < len {
                    let longest = if chance.below(2) == 0 { len } else { PAGE };
                    let end = (at + 1 + chance.index(longest)).min(len);
                    parts.extend(is_kept.then_some(at..end));
                    (at, is_kept) = (end, !is_kept);
                }
            }
        }
        parts
    }
}

impl Media {
    /// Cuts the power: handles of this boot are dead, and what was not synced is at the mercy of the seed.
    pub fn cut_power(&mut self) {
        if !self.powered {
            return;
        }
        self.chance.record("power cut", &[self.machine]);
        self.lose_power(LossMode::draw);
    }

    /// The same in the middle of a file's sync, if that was asked for.
    pub(crate) fn cut_power_in_sync(&mut self, id: FileId) -> Result<(), DiskError> {
        let Some(prefix) = &self.faults.power_fails_in_sync_of else {
            return Ok(());
        };
        if !self.is_called(id, prefix) || self.file(id).changes.is_empty() {
            return Ok(());
        }
        self.chance
            .record("power cut in a sync", &[self.machine, id.0]);
        self.lose_power(|_| LossMode::Writing);
        Err(DiskError::PowerLost)
    }

    /// Cuts the power. `mode` is called for each file, and then for the directory.
    pub(crate) fn lose_power(&mut self, mode: impl Fn(&mut Chance) -> LossMode) {
        (self.in_use, self.powered) = (false, false);
        self.faults.power_fails_after = None;
        self.faults.power_fails_in_sync_of = None;
        self.stats.crashes += 1;
        for id in Vec::from_iter(self.files.keys().copied()) {
            let mode = mode(&mut self.chance);
            self.settle_file(id, mode);
            let file = self.file(id);
            (file.view, file.handles) = (file.durable.clone(), 0);
        }
        let mode = mode(&mut self.chance);
        self.settle_names(mode);
        let names = &self.names;
        self.files
            .retain(|id, _| names.values().any(|named| named == id));
        // A file that was freed before its creation was synced may get its name back.
        for id in names.values() {
            self.files.entry(*id).or_default();
        }
    }

    /// Ends a boot without a power cut: the process is gone, the machine's cache is not.
    pub fn end_boot(&mut self) {
        self.in_use = false;
        for file in self.files.values_mut() {
            file.handles = 0;
        }
    }

    /// Decides what a file's unsynced changes leave on the medium.
    pub(crate) fn settle_file(&mut self, id: FileId, mode: LossMode) {
        let (chance, stats) = (&mut self.chance, &mut self.stats);
        let file = self.files.get_mut(&id).expect("the file exists");
        let mut changes = std::mem::take(&mut file.changes);
        if let LossMode::Shuffled = mode {
            for last in (1..changes.len()).rev() {
                changes.swap(last, chance.index(last + 1));
            }
        }
        for change in changes {
            match (mode.draw_outcome(chance), &change) {
                (Outcome::Lost, _) => stats.lost += 1,
                (
                    outcome @ (Outcome::Torn | Outcome::CutShort | Outcome::Shredded),
                    Change::Write(offset, bytes),
                ) => {
                    stats.torn += 1;
                    for part in outcome.draw_parts(chance, bytes) {
                        file.durable.write(offset + part.start as u64, &bytes[part]);
                    }
                }
                _ => {
                    stats.kept += 1;
                    change.apply(&mut file.durable);
                }
            }
        }
    }

    fn settle_names(&mut self, mode: LossMode) {
        for change in std::mem::take(&mut self.name_changes) {
            // A name is changed or not; there is no half.
            let is_kept = match mode {
                LossMode::Shuffled => self.chance.below(2) == 0,
                _ => !matches!(mode.draw_outcome(&mut self.chance), Outcome::Lost),
            };
            if is_kept {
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
