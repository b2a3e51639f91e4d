//! Corrects the listings of servers that omit names or show them differently, as Samba shows `aux.c` as `AHY9U3~9.C`.

use std::io;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_threads::parallel;

use crate::{
    Base, Entry, Kind, Side, TreePath,
    case::fold,
    plan::Item,
    tree::{Spelling, Tree},
};

/// A directory's entries by name.
pub(crate) type Listing = SortedMap<Vec<u8>, Entry>;

/// What became of a name that a listing lacks.
enum Unlisted {
    Absent,
    /// It exists, and is listed under this name, if at all.
    Disguised(Entry, Option<Vec<u8>>),
    /// It exists, and should have been listed.
    Omitted(Entry),
}

/// Adds the entries that exist under a name that the base or the `other` side has, and removes their aliases.
/// Returns a path that was omitted without a reason, so that the listing may lack others too.
pub(crate) fn correct(
    tree: &Tree,
    base: &Base,
    dir: &TreePath,
    listing: &mut Listing,
    other: &Listing,
) -> io::Result<Option<TreePath>> {
    if !tree.is_foreign_filesystem() {
        return Ok(None);
    }
    let tracked: SortedSet<_> = base.children(dir).map(|it| it.name().to_vec()).collect();
    let is_new = |name: &Vec<u8>| !tracked.contains(name) && !other.contains_key(name);
    let path = |name: &Vec<u8>| dir.join(name).ok().filter(|path| !path.is_control());
    let has_new = listing
        .keys()
        .any(|name| is_new(name) && path(name).is_some());
    let aliases = tree.aliases();
    let suspected = aliases
        .iter()
        .filter(|(_, alias)| listing.contains_key(alias));
    let missing: SortedSet<_> = (tracked.iter().chain(other.keys().filter(|_| has_new)))
        .chain(suspected.map(|(name, _)| name))
        .filter(|name| !listing.contains_key(*name))
        .filter_map(path)
        .filter(|path| tree.accepts(path, Kind::File).is_ok())
        .collect();
    if missing.is_empty() {
        return Ok(None);
    }
    let folded: SortedSet<_> = listing
        .keys()
        .filter(|_| tree.folds_case())
        .map(|it| fold(it))
        .collect();
    let missing = Vec::from_iter(missing);
    let found = parallel::map(tree.capabilities.concurrency, &missing, |path| {
        // A lookup would find the other spelling, and some kernels would remember that after it is gone.
        if folded.contains(&fold(path.name())) {
            return Ok(match tree.spelling(path.name())? {
                Spelling::Alias(alias) if listing.contains_key(&alias) => {
                    Unlisted::Disguised(listing[&alias], Some(alias))
                }
                _ => Unlisted::Absent,
            });
        }
        let Some(entry) = tree.remote.stat(path)? else {
            return Ok(Unlisted::Absent);
        };
        io::Result::Ok(match tree.spelling(path.name())? {
            Spelling::Verbatim => Unlisted::Omitted(entry),
            Spelling::Hidden => Unlisted::Disguised(entry, None),
            Spelling::Alias(alias) => Unlisted::Disguised(entry, Some(alias)),
            Spelling::Unknown => {
                let is_same = |it: &Entry| {
                    (it.kind, it.mtime_ns, it.version)
                        == (entry.kind, entry.mtime_ns, entry.version)
                };
                let alias = listing
                    .iter()
                    .find(|(name, it)| is_new(name) && is_same(it));
                Unlisted::Disguised(entry, alias.map(|(name, _)| name.clone()))
            }
        })
    });
    let mut omitted = None;
    for (path, found) in missing.into_iter().zip(found) {
        let (name, is_tracked) = (path.name().to_vec(), tracked.contains(path.name()));
        match found? {
            Unlisted::Disguised(entry, alias)
                if is_tracked || alias.as_ref().is_none_or(is_new) =>
            {
                if let Some(alias) = alias.filter(|alias| !tracked.contains(alias)) {
                    listing.remove(&alias);
                }
                listing.insert(name, entry);
            }
            Unlisted::Omitted(entry) if is_tracked => {
                listing.insert(name, entry);
                omitted = Some(path);
            }
            _ => {}
        }
    }
    Ok(omitted)
}

/// Tries the names that seem to have moved to another directory under a new name, which may be their alias.
/// Returns the directories to list again.
pub(crate) fn learn_from_moves(
    tree: &Tree,
    side: Side,
    items: &[Item],
) -> io::Result<Vec<TreePath>> {
    let is_new = |item: &&Item| item.base.is_none() && item.entries[side.other()].is_none();
    let new = Vec::from_iter(
        items
            .iter()
            .filter(is_new)
            .filter_map(|it| Some((&it.path, it.entries[side]?))),
    );
    if new.is_empty() || !tree.is_foreign_filesystem() {
        return Ok(Vec::new());
    }
    let names = SortedSet::from_iter(new.iter().map(|(path, _)| path.name()));
    let mut dirs_by_size = SortedMap::<_, SortedSet<_>>::new();
    for (path, entry) in &new {
        let size = if entry.is_dir() { 0 } else { entry.size };
        dirs_by_size.entry(size).or_default().insert(path.parent());
    }
    for item in items
        .iter()
        .filter(|it| !it.blocked && it.entries[side].is_none())
    {
        let dirs = item
            .base()
            .and_then(|base| dirs_by_size.get(&base.content.size));
        if dirs.is_some_and(|dirs| dirs.iter().any(|dir| *dir != item.path.parent()))
            && !names.contains(item.path.name())
        {
            tree.spelling(item.path.name())?;
        }
    }
    let aliases = SortedSet::from_iter(tree.aliases().into_iter().map(|(_, alias)| alias));
    let disguised = new.iter().filter(|(path, _)| aliases.contains(path.name()));
    Ok(disguised.filter_map(|(path, _)| path.parent()).collect())
}
