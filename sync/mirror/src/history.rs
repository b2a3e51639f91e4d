//! Recognises files that came back from a backup without the generation counter: an earlier content with an older mtime.

use crate::{
    Entry, Kind, Side,
    base::{Change, Content, Record},
    plan::Item,
};

/// The kernel's coarse clock lags the precise one, with which the mirror stamps its copies.
const CLOCK_LAG_NS: i64 = 20_000_000;

/// What one side knows of a file whose content has changed before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct History {
    /// The file's mtime when its content was agreed.
    pub mtime_ns: i64,
    /// A Bloom filter of its earlier contents. A false match costs a conflict copy.
    pub earlier: u64,
}

fn bits(content: Content) -> u64 {
    content.hash[..3]
        .iter()
        .fold(0, |all, byte| all | (1 << (byte % 64)))
}

impl History {
    /// The history of `side` once `entry`, which holds `content`, has succeeded `old`.
    pub(crate) fn after(
        old: Option<Record>,
        side: Side,
        content: Content,
        entry: &Entry,
    ) -> Option<Self> {
        let old = old.filter(|it| (it.content.kind, content.kind) == (Kind::File, Kind::File))?;
        let known = old.sides[side].history;
        if old.content == content {
            return known;
        }
        Some(Self {
            mtime_ns: entry.mtime_ns,
            earlier: known.map_or(0, |it| it.earlier) | bits(old.content),
        })
    }
}

/// Whether a file's mtime is from before its agreed content. Only its hash can then tell an edit from a restore.
pub(crate) fn is_older(item: &Item, side: Side) -> bool {
    let history = item.base().and_then(|it| it.sides[side].history);
    history
        .zip(item.entries[side])
        .is_some_and(|(history, entry)| {
            entry.kind == Kind::File
                && entry.mtime_ns < history.mtime_ns.saturating_sub(CLOCK_LAG_NS)
        })
}

fn has_returned(item: &Item, side: Side) -> bool {
    let earlier = item
        .base()
        .and_then(|it| it.sides[side].history)
        .map_or(0, |it| it.earlier);
    is_older(item, side)
        && !item.is_unchanged(side)
        && item
            .content(side)
            .is_some_and(|it| bits(it) & !earlier == 0)
}

/// If a file on `side` has returned, that side's other older and missing files prove nothing either, and are merged as in
/// a first sync. Returns the changes that keep them doubtful after a crash.
pub(crate) fn distrust_returned(items: &mut [Item], side: Side) -> Vec<Change> {
    if !items.iter().any(|it| has_returned(it, side)) {
        return Vec::new();
    }
    let is_doubtful = |item: &&mut Item| {
        !item.blocked
            && !item.is_unchanged(side)
            && (item.entries[side].is_none() || is_older(item, side))
    };
    let distrust = |item: &mut Item| {
        item.entries[side.other()]?;
        let mut record = *item.base.take()?;
        record.sides[side].was_covered = true;
        Some(Change::Amend(item.path.clone(), record))
    };
    items
        .iter_mut()
        .filter(is_doubtful)
        .filter_map(distrust)
        .collect()
}
