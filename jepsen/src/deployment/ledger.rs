//! The checker: which files and blocks a volume may show, given what was written and acknowledged.
//!
//! Each file has one writer, so its changes are ordered. A read must show the last change that was acknowledged before it
//! began, or a later one that was invoked before it ended. That applies to the file's existence and to each of its blocks.

use std::collections::BTreeMap;
use std::ops::Range;

use super::image::{Block, Content, Image, WriteId};

/// Nanoseconds since the run began.
pub(crate) type Time = u64;

/// A change of one file. Lengths and ranges count blocks.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    Create,
    Remove,
    Write(WriteId, Range<usize>),
    Truncate(usize),
    /// A clone starts with its snapshot's content.
    Inherit(Vec<Block>),
}

impl Change {
    /// The value that it gives a block, if any.
    fn block(&self, index: usize) -> Option<Block> {
        match self {
            Self::Create | Self::Remove => None,
            Self::Write(id, blocks) => blocks.contains(&index).then_some(Block::Written(*id)),
            Self::Truncate(length) => (index >= *length).then_some(Block::Zeros),
            Self::Inherit(blocks) => blocks.get(index).copied(),
        }
    }

    /// The length to which it may extend the file.
    fn end(&self) -> usize {
        match self {
            Self::Create | Self::Remove => 0,
            Self::Write(_, blocks) => blocks.end,
            Self::Truncate(length) => *length,
            Self::Inherit(blocks) => blocks.len(),
        }
    }
}

#[derive(Debug)]
struct Entry {
    change: Change,
    invoked: Time,
    acknowledged: Option<Time>,
}

/// Identifies a change in its ledger.
pub(crate) struct Ticket(String, usize);

/// What a failure may have taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Damage {
    Nothing,
    /// A quorum was lost: reads may fail with EIO.
    Content,
    /// Whole metadata regions were lost: files may also be missing.
    Files,
}

/// The changes of one volume.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    files: BTreeMap<String, Vec<Entry>>,
    /// The calls that failed with EDQUOT.
    pub(crate) quota_errors: u64,
}

impl Ledger {
    /// The ledger of a clone of `image`.
    pub(crate) fn inheriting(image: &Image) -> Self {
        let mut ledger = Self::default();
        for (path, content) in image {
            let ticket = ledger.invoke(path, Change::Inherit(content.blocks.clone()), 0);
            ledger.acknowledge(&ticket, 0);
        }
        ledger
    }

    /// Records a change before its first system call.
    pub(crate) fn invoke(&mut self, path: &str, change: Change, now: Time) -> Ticket {
        let entries = self.files.entry(path.into()).or_default();
        entries.push(Entry {
            change,
            invoked: now,
            acknowledged: None,
        });
        Ticket(path.into(), entries.len() - 1)
    }

    /// Records that a change is promised to be durable.
    pub(crate) fn acknowledge(&mut self, Ticket(path, index): &Ticket, now: Time) {
        let entries = self.files.get_mut(path).expect("it issued the ticket");
        entries[*index].acknowledged.get_or_insert(now);
    }

    /// The files in a directory that no writer has tried to remove.
    pub(crate) fn paths_in(&self, directory: &str) -> Vec<String> {
        let is_removal = |entry: &Entry| matches!(entry.change, Change::Remove);
        let kept = self.files.iter().filter(|(path, entries)| {
            path.split('/').next() == Some(directory) && !entries.iter().any(is_removal)
        });
        kept.map(|(path, _)| path.clone()).collect()
    }

    fn entries(&self, path: &str) -> &[Entry] {
        self.files.get(path).map_or(&[], Vec::as_slice)
    }

    /// The values that a read may return, newest first.
    fn allowed<T>(
        &self,
        path: &str,
        during: &Range<Time>,
        initial: T,
        effect: impl Fn(&Change) -> Option<T>,
    ) -> Vec<T> {
        let mut values = Vec::new();
        for entry in self.entries(path).iter().rev() {
            if let Some(value) = effect(&entry.change).filter(|_| entry.invoked <= during.end) {
                values.push(value);
                if entry.acknowledged.is_some_and(|at| at <= during.start) {
                    return values;
                }
            }
        }
        values.push(initial);
        values
    }

    fn allowed_blocks(&self, path: &str, index: usize, during: &Range<Time>) -> Vec<Block> {
        self.allowed(path, during, Block::Zeros, |change| change.block(index))
    }

    fn may_exist(&self, path: &str, exists: bool, during: &Range<Time>) -> bool {
        let effect = |change: &Change| Some(!matches!(change, Change::Remove));
        self.allowed(path, during, false, effect).contains(&exists)
    }

    /// The first violation in a file that was read at some time in `during`.
    pub(crate) fn check_file(
        &self,
        path: &str,
        content: &Content,
        during: &Range<Time>,
        damage: Damage,
    ) -> Option<String> {
        if !self.may_exist(path, true, during) {
            return Some(format!(
                "{path} exists, but was removed or not created in this volume"
            ));
        }
        let invoked = self
            .entries(path)
            .iter()
            .filter(|it| it.invoked <= during.end);
        let longest = invoked.map(|it| it.change.end()).max().unwrap_or(0);
        let (length, tail) = (content.blocks.len(), content.tail_bytes);
        if length > longest || tail > 0 {
            return Some(format!(
                "{path} has {length} blocks and {tail} bytes, but only {longest} whole blocks were written"
            ));
        }
        (0..longest).find_map(|index| {
            let (found, allowed) = (
                content.block(index),
                self.allowed_blocks(path, index, during),
            );
            let is_excused = found == Block::Unreadable && damage > Damage::Nothing;
            (!is_excused && !allowed.contains(&found))
                .then(|| format!("block {index} of {path} is {found:?}, not one of {allowed:?}"))
        })
    }

    /// The violations in a volume that was read at some time in `during`.
    pub(crate) fn check(&self, image: &Image, during: &Range<Time>, damage: Damage) -> Vec<String> {
        let is_lost = |path: &&String| {
            damage < Damage::Files
                && !image.contains_key(*path)
                && !self.may_exist(path, false, during)
        };
        let lost = self.files.keys().filter(is_lost);
        let wrong = image
            .iter()
            .filter_map(|(path, content)| self.check_file(path, content, during, damage));
        lost.map(|path| format!("{path} was acknowledged, but is missing"))
            .chain(wrong)
            .collect()
    }

    /// The files in which `salvage` read a right block that gives EIO after the recovery.
    pub(crate) fn check_salvaged(
        &self,
        salvaged: &Image,
        recovered: &Image,
        during: &Range<Time>,
    ) -> Vec<String> {
        let destroyed = salvaged.iter().filter_map(|(path, before)| {
            let after = recovered.get(path)?;
            let index = (0..before.blocks.len()).find(|&index| {
                // Salvage fills what it cannot read with zeros.
                matches!(before.block(index), Block::Written(_))
                    && after.block(index) == Block::Unreadable
                    && self
                        .allowed_blocks(path, index, during)
                        .contains(&before.block(index))
            })?;
            Some(format!(
                "block {index} of {path} gives EIO, but salvage could read it"
            ))
        });
        destroyed.collect()
    }
}

/// The changes between two reads of files that must not change. A block that was unreadable may become readable.
pub(crate) fn changes(before: &Image, after: &Image, damage: Damage) -> Vec<String> {
    let changed = before.iter().filter_map(|(path, old)| {
        let Some(new) = after.get(path) else {
            return (damage < Damage::Files).then(|| format!("{path} has disappeared"));
        };
        let size = |it: &Content| (it.blocks.len(), it.tail_bytes);
        if !old.is_inaccessible && !new.is_inaccessible && size(old) != size(new) {
            let (old, new) = (size(old), size(new));
            return Some(format!(
                "the blocks and bytes of {path} changed from {old:?} to {new:?}"
            ));
        }
        (0..old.blocks.len()).find_map(|index| match (old.block(index), new.block(index)) {
            (Block::Unreadable, _) => None,
            (_, Block::Unreadable) if damage > Damage::Nothing => None,
            (old, new) => (old != new)
                .then(|| format!("block {index} of {path} changed from {old:?} to {new:?}")),
        })
    });
    let added = after.keys().filter(|path| !before.contains_key(*path));
    changed
        .chain(added.map(|path| format!("{path} has appeared")))
        .collect()
}

/// The damaged files that fsck did not name. It prints a path of this volume after `prefix`.
pub(crate) fn unnamed_damage(image: &Image, prefix: &str, named: &[String]) -> Vec<String> {
    let unnamed = image.iter().filter(|(path, content)| {
        content.is_damaged() && !named.contains(&format!("{prefix}/{path}"))
    });
    unnamed
        .map(|(path, _)| format!("{path} gives EIO, but fsck does not name it"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::Block::{Corrupt, Unreadable, Zeros};
    use super::*;

    const PATH: &str = "w0/f";
    const ONE: Block = Block::Written(WriteId(1));
    const TWO: Block = Block::Written(WriteId(2));
    const LATE: Range<Time> = 100..101;

    fn image(blocks: &[Block]) -> Image {
        let content = Content {
            blocks: blocks.into(),
            ..Content::default()
        };
        [(PATH.into(), content)].into()
    }

    /// Two blocks that are acknowledged at 20, then a change that is invoked at 30 and perhaps acknowledged at 40.
    fn ledger(change: Change, is_acknowledged: bool) -> Ledger {
        let mut ledger = Ledger::default();
        let first = ledger.invoke(PATH, Change::Write(WriteId(1), 0..2), 10);
        ledger.acknowledge(&first, 20);
        let second = ledger.invoke(PATH, change, 30);
        if is_acknowledged {
            ledger.acknowledge(&second, 40);
        }
        ledger
    }

    fn overwritten(is_acknowledged: bool) -> Ledger {
        ledger(Change::Write(WriteId(2), 1..2), is_acknowledged)
    }

    fn passes(ledger: &Ledger, image: &Image, during: Range<Time>) -> bool {
        ledger.check(image, &during, Damage::Nothing).is_empty()
    }

    #[test]
    fn an_acknowledged_write_must_survive() {
        let ledger = overwritten(true);
        assert!(passes(&ledger, &image(&[ONE, TWO]), LATE));
        for wrong in [
            &[ONE, ONE][..],
            &[ONE],
            &[Zeros, TWO],
            &[ONE, Corrupt],
            &[ONE, Unreadable],
            &[ONE, TWO, Zeros],
        ] {
            assert!(!passes(&ledger, &image(wrong), LATE), "{wrong:?}");
        }
        assert!(!passes(&ledger, &Image::new(), LATE));
    }

    #[test]
    fn an_unacknowledged_change_may_or_may_not_apply() {
        for (change, applied) in [
            (Change::Write(WriteId(2), 1..2), image(&[ONE, TWO])),
            (Change::Truncate(1), image(&[ONE])),
            (Change::Remove, Image::new()),
        ] {
            for is_acknowledged in [false, true] {
                let ledger = ledger(change.clone(), is_acknowledged);
                assert!(passes(&ledger, &applied, LATE), "{change:?}");
                assert_eq!(passes(&ledger, &image(&[ONE, ONE]), LATE), !is_acknowledged);
            }
        }
    }

    #[test]
    fn a_snapshot_has_what_preceded_it_and_nothing_that_followed() {
        let (ledger, old, new) = (overwritten(true), image(&[ONE, ONE]), image(&[ONE, TWO]));
        assert!(passes(&ledger, &old, 21..29) && !passes(&ledger, &new, 21..29));
        assert!(passes(&ledger, &old, 35..45) && passes(&ledger, &new, 35..45));
        assert!(passes(&ledger, &Image::new(), 1..9) && !passes(&ledger, &old, 1..9));
    }

    #[test]
    fn a_clone_shows_only_its_own_changes() {
        let mut clone = Ledger::inheriting(&image(&[ONE, ONE]));
        assert!(!passes(&clone, &image(&[ONE, TWO]), LATE));
        assert!(!passes(&clone, &Image::new(), LATE));
        let mut foreign = image(&[ONE, ONE]);
        foreign.insert("w0/other".into(), Content::default());
        assert!(!passes(&clone, &foreign, LATE));
        clone.invoke(PATH, Change::Write(WriteId(2), 1..2), 50);
        assert!(passes(&clone, &image(&[ONE, TWO]), LATE));
    }

    #[test]
    fn after_a_recovery_a_block_is_right_or_unreadable() {
        let ledger = overwritten(true);
        let passes = |image: &Image, damage| ledger.check(image, &LATE, damage).is_empty();
        for damage in [Damage::Content, Damage::Files] {
            assert!(passes(&image(&[ONE, Unreadable]), damage));
            assert!(!passes(&image(&[ONE, Zeros]), damage));
            assert!(!passes(&image(&[ONE, ONE]), damage));
            assert_eq!(passes(&Image::new(), damage), damage == Damage::Files);
        }
    }

    #[test]
    fn a_recovery_keeps_what_salvage_could_read() {
        let (ledger, recovered) = (overwritten(true), image(&[ONE, Unreadable]));
        let findings = |blocks| {
            ledger
                .check_salvaged(&image(blocks), &recovered, &LATE)
                .len()
        };
        assert_eq!(findings(&[ONE, TWO]), 1);
        assert_eq!(findings(&[ONE, Zeros]), 0);
        assert_eq!(findings(&[ONE, ONE]), 0, "an outdated block");
    }

    #[test]
    fn fsck_must_name_each_damaged_file_in_its_volume() {
        let (damaged, named) = (image(&[Unreadable]), ["a:/w0/f".to_owned()]);
        assert!(unnamed_damage(&damaged, "a:", &named).is_empty());
        assert_eq!(unnamed_damage(&damaged, "b:", &named).len(), 1);
        assert!(unnamed_damage(&image(&[ONE]), "b:", &named).is_empty());
    }

    #[test]
    fn every_change_of_a_snapshot_is_found() {
        let before = image(&[ONE, Zeros]);
        assert!(changes(&before, &before, Damage::Nothing).is_empty());
        for after in [image(&[TWO, Zeros]), image(&[ONE]), Image::new()] {
            assert_eq!(changes(&before, &after, Damage::Content).len(), 1);
            assert_eq!(changes(&after, &before, Damage::Content).len(), 1);
        }
        let damaged = image(&[Unreadable, Zeros]);
        assert_eq!(changes(&before, &damaged, Damage::Nothing).len(), 1);
        assert!(changes(&before, &damaged, Damage::Content).is_empty());
    }
}
