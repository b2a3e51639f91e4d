//! Recognises renames, so that the other side renames too and keeps what only it knows: owners, ACLs and hard links.

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_threads::parallel;

use crate::{
    Hash, Kind, Side, TreePath,
    pass::Pass,
    plan::{Action, Item},
    similar, transfer,
};

/// The path that a new one had before a user renamed it.
#[derive(Clone, Copy)]
pub(crate) struct Origin<'a> {
    pub item: &'a Item,
    /// Whether it is a file with the right content, which can be renamed. Otherwise only its metadata passes on.
    pub is_movable: bool,
}

/// The origins of new paths.
pub(crate) type Origins<'a> = SortedMap<TreePath, Origin<'a>>;

type Items<'a> = SortedMap<&'a TreePath, (&'a Item, Action)>;

/// The paths that one side is about to get, and those that it has and the other side has lost.
struct Matcher<'a> {
    to: Side,
    new: Items<'a>,
    old: Items<'a>,
    origins: Origins<'a>,
}

pub(crate) fn find<'a>(pass: &Pass<'_>, items: &'a [Item], actions: &[Action]) -> Origins<'a> {
    let mut origins = Origins::new();
    for to in Side::BOTH
        .into_iter()
        .filter(|&to| pass.trees[to].is_staged())
    {
        let select = |wanted: &dyn Fn(&Item, Action) -> bool| -> Items<'a> {
            let all = items.iter().zip(actions.iter().copied());
            all.filter(|&(item, action)| wanted(item, action))
                .map(|it| (&it.0.path, it))
                .collect()
        };
        let old = select(&|item, action| {
            item.base.is_some()
                && item.entries[to].is_some()
                && item.entries[to.other()].is_none()
                && action != Action::None
        });
        let replaced = select(&|item, action| {
            pass.options.two_way && action == Action::Copy(to) && item.is_unchanged(to)
        });
        if old.is_empty() && replaced.is_empty() {
            continue;
        }
        let new = select(&|item, action| {
            item.entries[to].is_none()
                && (action == Action::Copy(to) || action == Action::CreateDir(to))
        });
        let mut matcher = Matcher {
            to,
            new,
            old,
            origins: Origins::new(),
        };
        matcher.match_files(pass, &replaced);
        if pass.options.two_way {
            matcher.match_directories();
        }
        if to == Side::Left {
            let [old, new] =
                [&matcher.old, &matcher.new].map(|all| all.values().map(|it| it.0).collect());
            for (new, old) in similar::pairs(pass, old, new) {
                matcher.pair(new, old, false);
            }
        }
        origins.append(&mut matcher.origins);
    }
    origins
}

impl<'a> Matcher<'a> {
    /// Pairs files by content. Among equals, those whose paths end alike belong together.
    /// A file that is `replaced` may have been renamed too, as a log is when it is rotated.
    fn match_files(&mut self, pass: &Pass<'_>, replaced: &Items<'a>) {
        let (to, from) = (self.to, self.to.other());
        // A one-way mirror has nothing to keep, so it renames only to save a transfer.
        let pays = |kind, size| {
            pass.options.two_way
                || (kind == Kind::File
                    && size > pass.options.segment_bytes / 256
                    && !pass.trees[from].capabilities.slow_reads)
        };
        let mut groups = SortedMap::<(u8, Hash), [Vec<&Item>; 2]>::new();
        let mut sizes = SortedSet::new();
        for &(item, action) in self.old.values() {
            if let Some(content) = item.content(to).filter(|it| it.kind != Kind::Directory)
                && action == Action::Remove(to)
                && item.is_unchanged(to)
                && !pass.trees[to].immovable.lock().remove(&item.path)
                && pays(content.kind, content.size)
            {
                sizes.insert(content.size);
                groups
                    .entry((content.kind as u8, content.hash))
                    .or_default()[0]
                    .push(item);
            }
        }
        let rotated = replaced
            .values()
            .filter_map(|&(item, _)| Some((item.content(to).filter(|it| it.size > 0)?, item)));
        let rotated = SortedMap::from_iter(rotated.map(|(content, item)| {
            sizes.insert(content.size);
            (content.hash, item)
        }));
        let candidates = Vec::from_iter(self.new.values().filter_map(|&(item, _)| {
            let entry = item.entries[from].filter(|it| !it.is_dir() && sizes.contains(&it.size))?;
            Some((item, entry))
        }));
        // The copy meets a failure again, and reports it.
        let hashes = parallel::map(pass.threads(), &candidates, |(item, entry)| {
            match entry.hash {
                None if !pass.is_stopping() => {
                    transfer::hash(pass, from, &item.path, entry, &[]).ok()
                }
                known => known,
            }
        });
        for ((item, entry), hash) in candidates.into_iter().zip(hashes) {
            if let Some(group) = hash.and_then(|hash| groups.get_mut(&(entry.kind as u8, hash))) {
                group[1].push(item);
            } else if let Some(&old) = hash.and_then(|hash| rotated.get(&hash)) {
                self.pair(item, old, false);
            }
        }
        for [old, new] in groups.into_values() {
            self.pair_by_suffix(old, new, true);
        }
    }

    /// Pairs the items whose paths share the most final components first.
    fn pair_by_suffix(&mut self, mut old: Vec<&'a Item>, mut new: Vec<&'a Item>, is_movable: bool) {
        let depth = new.iter().map(|it| it.path.components().count()).max();
        for length in (0..=depth.unwrap_or(0)).rev() {
            let suffix = |item: &'a Item| Vec::from_iter(item.path.components().rev().take(length));
            let mut by_suffix = SortedMap::<_, Vec<_>>::new();
            old.iter()
                .rev()
                .for_each(|&item| by_suffix.entry(suffix(item)).or_default().push(item));
            new.retain(|&item| {
                let origin = by_suffix.get_mut(&suffix(item)).and_then(Vec::pop);
                origin
                    .inspect(|&origin| self.pair(item, origin, is_movable))
                    .is_none()
            });
            old.retain(|item| self.old.contains_key(&item.path));
        }
    }

    fn pair(&mut self, new: &Item, item: &'a Item, is_movable: bool) {
        self.new.remove(&new.path);
        self.old.remove(&item.path);
        self.origins
            .insert(new.path.clone(), Origin { item, is_movable });
    }

    /// Pairs two paths that are still free and of one kind. Returns whether it did.
    fn pair_paths(&mut self, new: &TreePath, old: &TreePath) -> bool {
        let (Some(&(new, _)), Some(&(old, _))) = (self.new.get(new), self.old.get(old)) else {
            return false;
        };
        let kind = |item: &Item, side: Side| item.entries[side].map(|it| it.kind);
        let fits = kind(new, self.to.other()) == kind(old, self.to);
        if fits {
            self.pair(new, old, false);
        }
        fits
    }

    /// Pairs directories by the files that moved between them, or else by the names in them.
    fn match_directories(&mut self) {
        let moved = Vec::from_iter(
            self.origins
                .iter()
                .map(|(new, old)| (new.clone(), old.item.path.clone())),
        );
        for (mut new, mut old) in moved.iter().cloned() {
            while new.name() == old.name()
                && let (Some(new_dir), Some(old_dir)) = (new.parent(), old.parent())
                && self.pair_paths(&new_dir, &old_dir)
            {
                (new, old) = (new_dir, old_dir);
            }
        }
        self.match_children();
        let mut groups = SortedMap::<Vec<Vec<u8>>, [Vec<&Item>; 2]>::new();
        for (index, items, side) in [(0, &self.old, self.to), (1, &self.new, self.to.other())] {
            for &(dir, _) in items.values().filter(|(item, _)| item.is_dir(side)) {
                let has_moved =
                    |(new, old): &(TreePath, TreePath)| [old, new][index].starts_with(&dir.path);
                let below = items
                    .range::<&TreePath, _>(&dir.path..)
                    .skip(1)
                    .map(|(path, _)| *path);
                let below = below.take_while(|path| path.starts_with(&dir.path));
                let names = Vec::from_iter(
                    below.map(|it| it.as_bytes()[dir.path.as_bytes().len()..].to_vec()),
                );
                let is_top = dir
                    .path
                    .parent()
                    .is_none_or(|parent| !items.contains_key(&parent));
                if is_top && !moved.iter().any(has_moved) {
                    groups.entry(names).or_default()[index].push(dir);
                }
            }
        }
        for [old, new] in groups.into_values() {
            if (old.len(), new.len()) == (1, 1) {
                self.pair_by_suffix(old, new, false);
            }
        }
        self.match_children();
    }

    /// What has kept its name in a renamed directory is the same, even if it was edited.
    fn match_children(&mut self) {
        for new in Vec::from_iter(self.new.keys().copied()) {
            let dir = new.parent().and_then(|dir| self.origins.get(&dir));
            if let Some(old) = dir.and_then(|dir| dir.item.path.join(new.name()).ok()) {
                self.pair_paths(new, &old);
            }
        }
    }
}
