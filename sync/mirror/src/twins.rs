//! Twins are files with different content and one version, which a side that shows only size and mtime cannot tell apart.
//!
//! Renaming one over another changes no version. So twins lose their recorded versions, and are hashed again, when
//! one of them or their directory changes.

use std::io;

use polyfs_collections::{CompactSort as _, SortedMap, SortedSet};
use polyfs_threads::parallel;

use crate::{
    Base, Side, Stability, TreePath, Version,
    base::{Change, Record},
    plan::Item,
    tree::Tree,
};

/// The records whose version is `wanted` and shared with different content.
fn find(base: &Base, side: Side, wanted: impl Fn(Version) -> bool) -> Vec<(&TreePath, &Record)> {
    let version = |record: &Record| record.sides[side].version;
    let mut records = Vec::from_iter(
        base.records()
            .filter(|(_, it)| version(it).is_some_and(&wanted)),
    );
    records.compact_sort_by_key(|(_, record)| version(record).map(|it| it.0));
    records
        .chunk_by(|a, b| version(a.1) == version(b.1))
        .filter(|group| group.iter().any(|it| it.1.content != group[0].1.content))
        .flatten()
        .copied()
        .collect()
}

fn distrust(side: Side, (path, record): (&TreePath, &Record)) -> Change {
    let mut record = *record;
    record.sides[side].version = None;
    Change::Amend(path.clone(), record)
}

/// Distrusts the twins of the items that a user has changed, moved or deleted on `side`.
pub(crate) fn of_changed(base: &Base, side: Side, items: &[Item]) -> Vec<Change> {
    let changed: SortedSet<_> = items
        .iter()
        .filter(|item| !item.blocked && !item.is_unchanged(side))
        .filter_map(|item| Some(base.version(side, &item.path)?.0))
        .collect();
    if changed.is_empty() {
        return Vec::new();
    }
    let twins = find(base, side, |version| changed.contains(&version.0));
    twins.into_iter().map(|it| distrust(side, it)).collect()
}

/// Distrusts the twins in directories that have changed since the last call, where two may have been swapped.
/// With `waits`, a directory that is still changing is left to a later call.
pub(crate) fn in_changed_dirs(
    tree: &Tree,
    side: Side,
    base: &Base,
    waits: bool,
) -> io::Result<Vec<Change>> {
    let mut by_dir = SortedMap::<_, Vec<_>>::new();
    for twin in find(base, side, |_| true) {
        by_dir
            .entry(twin.0.parent().unwrap_or_default())
            .or_default()
            .push(twin);
    }
    let obsolete = base
        .checked_dirs(side)
        .keys()
        .filter(|dir| !by_dir.contains_key(dir));
    let mut changes = Vec::from_iter(obsolete.map(|dir| Change::Checked(side, dir.clone(), None)));
    let dirs = Vec::from_iter(by_dir);
    let entries = parallel::map(tree.capabilities.concurrency, &dirs, |(dir, _)| {
        tree.remote.stat(dir)
    });
    for ((dir, twins), entry) in dirs.into_iter().zip(entries) {
        let entry = match entry {
            Ok(Some(entry)) => entry,
            Err(error) if crate::pass::is_fatal(&error) => return Err(error),
            // The scan reports it.
            _ => continue,
        };
        let version = (entry.stability == Stability::Settled).then_some(entry.version);
        if version.map_or(!waits, |it| base.checked_dirs(side).get(&dir) != Some(&it)) {
            changes.extend(twins.into_iter().map(|it| distrust(side, it)));
            changes.push(Change::Checked(side, dir, version));
        }
    }
    Ok(changes)
}
