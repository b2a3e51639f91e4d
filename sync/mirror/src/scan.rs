//! Finding the paths that differ from the base, and hashing what the planner must compare.

use std::io;

use polyfs_collections::{CompactSort as _, SortedMap, SortedSet};
use polyfs_threads::parallel;

use crate::{
    Base, Entry, Error, Event, Kind, Side, TreePath,
    access::Access,
    case::fold,
    hasher::is_plain,
    history,
    listing::{self, Listing},
    pass::Pass,
    pending::Selection,
    plan::{self, Item},
    planted, transfer,
    tree::control_dir,
};

/// The directories whose listings are held at once.
const DIRS_PER_STEP: usize = 64;

/// The largest file with a weak version that is read once more before a two-way mirror replaces or deletes it.
const RECHECKED_BYTES_MAX: u64 = 64 << 20;

/// A directory to look into.
struct Visit {
    dir: TreePath,
    /// The sides on which it is a directory. Nothing is looked up below a link.
    present: [bool; 2],
    /// Whether all children are examined, or only the selected ones.
    recursive: bool,
}

/// A child to examine.
struct Candidate<'a> {
    parent: &'a Visit,
    path: TreePath,
    listed: [Option<Entry>; 2],
    collides: Option<Side>,
}

/// Why a listed name is skipped, such as the rest of the S3 key `a//b`.
fn not_a_path(dir: &TreePath, name: &[u8]) -> String {
    let separator = if dir.is_root() { "" } else { "/" };
    let name = String::from_utf8_lossy(name);
    format!("\"{dir}{separator}{name}\" is not a valid path; rename it")
}

pub(crate) struct Scanner<'a> {
    pub pass: &'a Pass<'a>,
    pub base: &'a Base,
    pub selection: &'a Selection,
}

impl Scanner<'_> {
    /// Returns the selected items that need attention, sorted. `present` says which roots exist.
    pub(crate) fn scan(&self, present: [bool; 2]) -> Result<Vec<Item>, Error> {
        let (pass, root) = (self.pass, TreePath::root());
        let mut queue = vec![Visit {
            recursive: self.selection.is_recursive(&root),
            dir: root,
            present,
        }];
        let (mut items, mut unlistable) = (Vec::new(), SortedSet::new());
        while !queue.is_empty() {
            let visits = queue.split_off(queue.len().saturating_sub(DIRS_PER_STEP));
            let listings = parallel::map(pass.threads(), &visits, |visit| {
                pass.attempt(&visit.dir, || self.children(visit))
            });
            let mut candidates = Vec::new();
            for (visit, listing) in visits.iter().zip(listings) {
                if listing.is_none() {
                    unlistable.insert(visit.dir.clone());
                }
                candidates.extend(listing.unwrap_or_default());
            }
            for chunk in candidates.chunks(4096) {
                let examined = parallel::map(pass.threads(), chunk, |c| {
                    pass.attempt(&c.path, || {
                        let item = self.examine(c)?;
                        Ok((self.is_up_to_date(&item)?, item))
                    })
                });
                for (candidate, item) in chunk.iter().zip(examined) {
                    let blocked = || Item {
                        path: candidate.path.clone(),
                        base: None,
                        entries: [None; 2],
                        blocked: true,
                        collides: None,
                    };
                    let (is_up_to_date, item) = item.unwrap_or_else(|| (false, blocked()));
                    queue.extend(self.descend(&item, candidate.parent));
                    if !is_up_to_date {
                        items.push(item);
                    }
                }
                pass.observer.event(Event::Scanned(chunk.len() as u64));
            }
            pass.check()?;
        }
        items
            .iter_mut()
            .for_each(|item| item.blocked |= unlistable.contains(&item.path));
        items.compact_sort_by(|a, b| a.path.cmp(&b.path));
        Ok(items)
    }

    /// Where case is ignored, only listings show which spellings exist.
    fn lists(&self, visit: &Visit, side: Side) -> bool {
        visit.present[side] && (visit.recursive || self.pass.trees.iter().any(|it| it.folds_case()))
    }

    fn list(&self, dir: &TreePath, side: Side) -> io::Result<Listing> {
        match self.pass.trees[side].remote.list(dir) {
            Ok(entries) => Ok(entries.into_iter().collect()),
            Err(e) => Err(io::Error::new(
                e.kind(),
                format!("cannot list the directory: {e}"),
            )),
        }
    }

    /// Both sides' corrected listings. That of a side which is not listed is empty.
    fn listings(&self, visit: &Visit) -> io::Result<[Listing; 2]> {
        let (dir, mut listings) = (&visit.dir, [Listing::new(), Listing::new()]);
        let sides = || {
            Side::BOTH
                .into_iter()
                .filter(|&side| self.lists(visit, side))
        };
        for side in sides() {
            listings[side] = self.list(dir, side)?;
        }
        for side in sides() {
            let (tree, mut own) = (&self.pass.trees[side], std::mem::take(&mut listings[side]));
            let omitted =
                listing::correct(tree, self.base, dir, &mut own, &listings[side.other()])?;
            listings[side] = own;
            // Once, it may be a race with an editor that replaces the file.
            if let Some(path) = omitted.filter(|_| side == Side::Left || self.pass.options.two_way)
                && !self.list(dir, side)?.contains_key(path.name())
                && tree.remote.stat(&path)?.is_some()
            {
                let reason = format!(
                    "the listing omits {path}, so new files may be missed; check the server's limits"
                );
                self.pass.report_failure(dir, &reason);
            }
        }
        Ok(listings)
    }

    fn children<'v>(&self, visit: &'v Visit) -> io::Result<Vec<Candidate<'v>>> {
        let unseen = |path| (path, [None; 2]);
        let mut children: SortedMap<_, _> = if visit.recursive {
            self.base.children(&visit.dir).map(unseen).collect()
        } else {
            self.selection.children(&visit.dir).map(unseen).collect()
        };
        let listings = self.listings(visit)?;
        let folds = Side::BOTH.map(|side| self.pass.trees[side].folds_case());
        let taken = Side::BOTH.map(|side| {
            SortedSet::from_iter(
                listings[side]
                    .keys()
                    .filter(|_| folds[side])
                    .map(|it| fold(it)),
            )
        });
        // Removing one spelling frees the name for another.
        let selected = SortedSet::from_iter(
            children
                .keys()
                .filter(|_| folds.contains(&true))
                .map(|it| fold(it.name())),
        );
        for (side, listing) in Side::BOTH.into_iter().zip(listings) {
            for (name, entry) in listing {
                match visit.dir.join(&name) {
                    Err(_) => self.pass.skip(&visit.dir, &not_a_path(&visit.dir, &name)),
                    Ok(path) if path.is_control() => {
                        if path != control_dir() && !folds[side] {
                            self.pass.skip(&path, "the name is reserved for the mirror");
                        }
                    }
                    Ok(path) if visit.recursive || selected.contains(&fold(path.name())) => {
                        children.entry(path).or_default()[side] = Some(entry);
                    }
                    Ok(_) => {}
                }
            }
        }
        let candidate = |(path, listed): (TreePath, [Option<Entry>; 2])| Candidate {
            parent: visit,
            collides: Side::BOTH.into_iter().find(|&side| {
                folds[side] && listed[side].is_none() && taken[side].contains(&fold(path.name()))
            }),
            path,
            listed,
        };
        Ok(children.into_iter().map(candidate).collect())
    }

    /// Fails for a special file or mount point, and for an entry that a listing could not describe.
    fn check_kind(&self, side: Side, path: &TreePath, entry: &Entry) -> io::Result<()> {
        let remote = &self.pass.trees[side].remote;
        let reason = match entry.kind {
            Kind::Special => match remote.stat(path)? {
                Some(now) if now.kind != Kind::Special => return Err(crate::pass::changed()),
                Some(_) => "sockets, FIFOs, devices and mount points are not mirrored",
                None => "it is listed, but cannot be found under that name",
            },
            Kind::Directory if remote.is_on_other_mount(path)? => "mount points are not mirrored",
            _ => return Ok(()),
        };
        self.pass.outcome().covered.push((side, path.clone()));
        Err(io::Error::new(io::ErrorKind::Unsupported, reason))
    }

    /// Hashes a file that is about to be replaced or deleted although only its size and mtime say that it is unchanged.
    fn recheck(&self, item: &mut Item, side: Side) -> io::Result<()> {
        let is_doomed = self.pass.options.two_way
            && item.is_unchanged(side)
            && !item.is_unchanged(side.other());
        if let Some(entry) = item.entries[side].as_mut().filter(|_| is_doomed)
            && self.pass.trees[side].remote.has_weak_versions()
            && entry.size <= RECHECKED_BYTES_MAX
            && item
                .base
                .as_ref()
                .is_some_and(|base| base.matches(side, entry))
        {
            let known = [entry.hash];
            entry.hash = Some(transfer::hash(self.pass, side, &item.path, entry, &known)?);
        }
        Ok(())
    }

    fn examine(&self, candidate: &Candidate<'_>) -> io::Result<Item> {
        let (pass, path) = (self.pass, &candidate.path);
        let (base, intent) = (self.base.record(path).copied(), self.base.intent(path));
        let entries = [
            self.look_up(candidate, Side::Left)?,
            self.look_up(candidate, Side::Right)?,
        ];
        let mut item = Item {
            path: path.clone(),
            base: base.map(Box::new),
            entries,
            blocked: false,
            collides: candidate.collides,
        };
        if self.is_foreign(&item) {
            return Ok(item);
        }
        for side in Side::BOTH {
            let Some(entry) = entries[side] else { continue };
            self.check_kind(side, path, &entry)?;
            pass.trees[side].remote.accepts(path, Kind::File)?;
            if side == Side::Left || pass.options.two_way {
                pass.trees[side.other()].accepts(path, entry.kind)?;
            }
            let may_have_returned =
                pass.options.two_way && entry.hash.is_none() && history::is_older(&item, side);
            if item.needs_hash(side, intent) || may_have_returned {
                let known = [base.map(|it| it.content), item.content(side.other())]
                    .map(|it| it.filter(|it| it.size == entry.size).map(|it| it.hash));
                item.entries[side] = Some(Entry {
                    hash: Some(transfer::hash(pass, side, path, &entry, &known)?),
                    ..entry
                });
            }
        }
        for side in Side::BOTH {
            self.recheck(&mut item, side)?;
        }
        if let Some(intent) = intent.filter(|_| !planted!("mirror_ignores_intent")) {
            item.resolve(intent, pass.options.two_way);
        }
        // The base may describe the files of a mount that is gone.
        let is_doubtful = |side: Side| {
            base.is_some_and(|it| it.sides[side].was_covered) && !item.is_unchanged(side)
        };
        if pass.options.two_way
            && entries != [None, None]
            && Side::BOTH.into_iter().any(is_doubtful)
        {
            item.base = None;
        }
        if pass.options.restore {
            match &mut item.entries {
                [Some(left), Some(right)] if left.kind == right.kind => {
                    left.attributes = right.attributes
                }
                [None, Some(_)] => item.base = None,
                _ => {}
            }
        }
        Ok(item)
    }

    /// One side's entry, with the base's hash if its version is unchanged.
    fn look_up(&self, candidate: &Candidate<'_>, side: Side) -> io::Result<Option<Entry>> {
        let (tree, path) = (&self.pass.trees[side], &candidate.path);
        let known = |entry: &Entry| {
            self.base
                .record(path)
                .filter(|record| record.matches(side, entry))
        };
        let mut found = candidate.listed[side];
        if !self.lists(candidate.parent, side) {
            if candidate.parent.present[side] && tree.accepts(path, Kind::File).is_ok() {
                found = tree.remote.stat(path)?;
            }
        } else if let Some(entry) = found.filter(|_| tree.capabilities.brief_listings) {
            found = match known(&entry) {
                Some(record) => Some(Entry {
                    kind: record.content.kind,
                    attributes: record.sides[side].attributes,
                    ..entry
                }),
                None => match tree.remote.stat(path)? {
                    None if self.pass.options.restore => return Err(crate::pass::changed()),
                    found => found,
                },
            };
        }
        Ok(found.map(|entry| {
            // A briefcase and the base may have their hashes from different releases.
            let agreed = known(&entry).map(|it| it.content.hash);
            let is_comparable = |own: &_| agreed.is_none_or(|it| is_plain(&it) == is_plain(own));
            Entry {
                hash: entry.hash.filter(is_comparable).or(agreed),
                ..entry
            }
        }))
    }

    fn is_foreign(&self, item: &Item) -> bool {
        let untracked = item.base.is_none() && self.base.intent(&item.path).is_none();
        !self.pass.options.two_way && item.entries[Side::Left].is_none() && untracked
    }

    fn descend(&self, item: &Item, parent: &Visit) -> Option<Visit> {
        let present = Side::BOTH.map(|side| item.is_dir(side));
        let has_children = (present.contains(&true) && !self.is_foreign(item))
            || self.base.children(&item.path).next().is_some();
        let established = Side::BOTH.into_iter().all(|side| {
            present[side]
                && item.is_unchanged(side)
                && item.base().is_some_and(|it| !it.sides[side].was_covered)
        });
        let recursive = parent.recursive || !established || self.selection.is_recursive(&item.path);
        let selected = || recursive || self.selection.children(&item.path).next().is_some();
        (has_children && !item.blocked && selected()).then(|| Visit {
            dir: item.path.clone(),
            present,
            recursive,
        })
    }

    fn is_up_to_date(&self, item: &Item) -> io::Result<bool> {
        if self.base.intent(&item.path).is_some() {
            return Ok(false);
        }
        let (base, entries) = match (item.base(), item.entries) {
            (Some(base), [Some(left), Some(right)]) => (base, [left, right]),
            (base, entries) => return Ok(base.is_none() && entries == [None, None]),
        };
        let xattrs = base.sides.map(|it| it.xattrs);
        let is_settled = |side: Side| {
            xattrs[side].is_some() && (item.is_dir(side) || base.sides[side].version.is_some())
        };
        if !Side::BOTH
            .into_iter()
            .all(|side| item.is_unchanged(side) && is_settled(side))
            || plan::record(
                base.content,
                entries,
                xattrs,
                item.base(),
                self.pass.options.two_way,
            ) != base
        {
            return Ok(false);
        }
        // A directory has no version that would show a change of its ACLs.
        for side in Side::BOTH.into_iter().filter(|&side| item.is_dir(side)) {
            let now = Access::read(&*self.pass.trees[side].remote, &item.path, &entries[side])?;
            if Some(now.digests()) != xattrs[side] {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
