//! Finding the paths that differ from the base, and hashing what the planner must compare.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
};

use crate::{
    Base, Entry, Error, Event, Kind, Side, TreePath, parallel,
    pass::Pass,
    pending::Selection,
    plan::{self, Item},
    planted, transfer,
    tree::control_dir,
};

/// The directories whose listings are held at once.
const DIRS_PER_STEP: usize = 64;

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
        let (mut items, mut unlistable) = (Vec::new(), BTreeSet::new());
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
                    pass.attempt(&c.path, || self.examine(c))
                });
                for (candidate, item) in chunk.iter().zip(examined) {
                    let blocked = || Item {
                        path: candidate.path.clone(),
                        base: None,
                        entries: [None; 2],
                        blocked: true,
                    };
                    let item = item.unwrap_or_else(blocked);
                    queue.extend(self.descend(&item, candidate.parent));
                    if !self.is_up_to_date(&item) {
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
        items.sort_unstable_by(|a, b| a.path.cmp(&b.path));
        Ok(items)
    }

    /// Where case is ignored, only a listing shows which spelling exists.
    fn lists(&self, visit: &Visit, side: Side) -> bool {
        visit.present[side] && (visit.recursive || self.pass.trees[side].folds_case())
    }

    fn children<'v>(&self, visit: &'v Visit) -> io::Result<Vec<Candidate<'v>>> {
        let unseen = |path| (path, [None; 2]);
        let mut children: BTreeMap<_, _> = if visit.recursive {
            self.base.children(&visit.dir).map(unseen).collect()
        } else {
            self.selection.children(&visit.dir).map(unseen).collect()
        };
        for side in Side::BOTH
            .into_iter()
            .filter(|&side| self.lists(visit, side))
        {
            let listing = match self.pass.trees[side].remote.list(&visit.dir) {
                Err(_) if planted!("mirror_failed_listing_is_empty") => Vec::new(),
                result => result.map_err(|e| {
                    io::Error::new(e.kind(), format!("cannot list the directory: {e}"))
                })?,
            };
            for (name, entry) in listing {
                match visit.dir.join(&name) {
                    Err(_) => self.pass.skip(&visit.dir, &not_a_path(&visit.dir, &name)),
                    Ok(path) if path.is_control() => {
                        if path != control_dir() {
                            self.pass.skip(&path, "the name is reserved for the mirror");
                        }
                    }
                    Ok(path) if visit.recursive || children.contains_key(&path) => {
                        children.entry(path).or_default()[side] = Some(entry);
                    }
                    Ok(_) => {}
                }
            }
        }
        Ok(children
            .into_iter()
            .map(|(path, listed)| Candidate {
                parent: visit,
                path,
                listed,
            })
            .collect())
    }

    fn examine(&self, candidate: &Candidate<'_>) -> io::Result<Item> {
        let (pass, path) = (self.pass, &candidate.path);
        let (base, intent) = (
            self.base.records().get(path).copied(),
            self.base.intent(path),
        );
        let entries = [
            self.look_up(candidate, Side::Left)?,
            self.look_up(candidate, Side::Right)?,
        ];
        let mut item = Item {
            path: path.clone(),
            base,
            entries,
            blocked: false,
        };
        if self.is_foreign(&item) {
            return Ok(item);
        }
        for side in Side::BOTH {
            let Some(entry) = entries[side] else { continue };
            if entry.kind == Kind::Special {
                return Err(io::Error::new(
                    io::ErrorKind::Unsupported,
                    "sockets, FIFOs, devices and mount points are not mirrored",
                ));
            }
            pass.trees[side].remote.accepts(path, Kind::File)?;
            if side == Side::Left || pass.options.two_way {
                pass.trees[side.other()].accepts(path, entry.kind)?;
            }
            if item.needs_hash(side, intent) {
                item.entries[side] = Some(Entry {
                    hash: Some(transfer::hash(pass, side, path, &entry)?),
                    ..entry
                });
            }
        }
        if let Some(intent) = intent.filter(|_| !planted!("mirror_ignores_intent")) {
            item.resolve(intent, pass.options.two_way);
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
                .records()
                .get(path)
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
                None => tree.remote.stat(path)?,
            };
        }
        Ok(found.map(|entry| Entry {
            hash: entry.hash.or_else(|| Some(known(&entry)?.content.hash)),
            ..entry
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
        let established = Side::BOTH
            .into_iter()
            .all(|side| present[side] && item.is_unchanged(side));
        let recursive = parent.recursive || !established || self.selection.is_recursive(&item.path);
        let selected = || recursive || self.selection.children(&item.path).next().is_some();
        (has_children && !item.blocked && selected()).then(|| Visit {
            dir: item.path.clone(),
            present,
            recursive,
        })
    }

    fn is_up_to_date(&self, item: &Item) -> bool {
        match (item.base, item.entries) {
            _ if item.blocked || self.base.intent(&item.path).is_some() => false,
            (None, [None, None]) => true,
            (Some(base), [Some(left), Some(right)]) => {
                let settled = |side| item.is_dir(side) || base.sides[side].version.is_some();
                Side::BOTH
                    .into_iter()
                    .all(|side| item.is_unchanged(side) && settled(side))
                    && plan::record(
                        base.content,
                        [left, right],
                        item.base,
                        self.pass.options.two_way,
                    ) == base
            }
            _ => false,
        }
    }
}
