//! The names of every inode in a volume, which turn change records into paths.

use alloc::boxed::Box;
use alloc::vec;
use alloc::vec::Vec;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::attr::FileKind;
use polyfs_schema::feed::{Link, LoggedChange};
use polyfs_schema::place::Ino;
use polyfs_schema::time::Timestamp;

use super::event::{Event, EventKind};

/// Removed directories whose names are remembered from batch to batch.
const FORMER_MAX: usize = 4096;
/// Names that are visited for one record. Half-read renames give a directory several names, which multiply its paths.
const STEPS_MAX: usize = 1 << 22;

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Named {
    child: Ino,
    dir: Ino,
    name: Box<[u8]>,
}

impl From<&Link> for Named {
    fn from(link: &Link) -> Self {
        Self {
            child: link.child,
            dir: link.dir,
            name: link.name[..].into(),
        }
    }
}

/// The result of [`Index::replay`].
#[derive(Debug, Default)]
pub(super) struct Replayed {
    pub(super) events: Vec<Event>,
    /// Some change was in a directory whose own name has not been read yet.
    pub(super) has_unresolved: bool,
}

#[derive(Debug, Default)]
pub(super) struct Index {
    pub(super) root: Option<Ino>,
    names: SortedSet<Named>,
    /// The last name of directories. Regions are not ordered, so a change in one can arrive while it has none.
    former: SortedMap<Ino, Named>,
}

impl Index {
    pub(super) fn insert(&mut self, link: &Link) {
        self.names.insert(link.into());
    }

    fn apply(&mut self, change: &LoggedChange, is_forward: bool) {
        let (LoggedChange::Linked(link)
        | LoggedChange::Unlinked(link)
        | LoggedChange::Displaced(link)) = change
        else {
            return;
        };
        if matches!(change, LoggedChange::Linked(_)) == is_forward {
            return self.insert(link);
        }
        let named = Named::from(link);
        self.names.remove(&named);
        if link.kind == FileKind::Directory {
            self.former.insert(link.child, named);
        }
    }

    /// Applies changes, whether or not the index reflects them already. `None` if one has too many paths.
    pub(super) fn replay(
        &mut self,
        changes: &[(Timestamp, Timestamp, LoggedChange)],
    ) -> Option<Replayed> {
        if self.former.len() > FORMER_MAX {
            self.former.clear();
        }
        // Undoing them first gives each change the path that it had at the time.
        for (.., change) in changes.iter().rev() {
            self.apply(change, false);
        }
        let (mut replayed, mut reported) = (Replayed::default(), SortedSet::new());
        for (_, time, change) in changes {
            self.apply(change, true);
            let (kind, ino, file_kind, link) = match change {
                LoggedChange::Linked(it) => {
                    (EventKind::Created, it.child, it.kind, Some(Named::from(it)))
                }
                LoggedChange::Unlinked(it) => {
                    (EventKind::Removed, it.child, it.kind, Some(Named::from(it)))
                }
                LoggedChange::Content(ino) => (EventKind::Modified, *ino, FileKind::Regular, None),
                LoggedChange::Attributes(ino, kind) => (EventKind::Attributes, *ino, *kind, None),
                LoggedChange::Displaced(_) | LoggedChange::Split(_) => continue,
            };
            let names = link
                .as_ref()
                .map_or_else(|| self.names_of(ino), |it| vec![it]);
            let paths = if Some(ino) == self.root {
                vec![Vec::new()]
            } else {
                self.paths(&names)?
            };
            // An inode without a name is reported when it gets one.
            replayed.has_unresolved |= paths.is_empty() && !names.is_empty();
            for path in paths {
                if link.is_some() {
                    for earlier in [EventKind::Modified, EventKind::Attributes] {
                        reported.remove(&(ino, earlier, path.clone()));
                    }
                }
                if link.is_some() || reported.insert((ino, kind, path.clone())) {
                    replayed.events.push(Event {
                        kind,
                        path,
                        file_kind,
                        ino,
                        time: *time,
                    });
                }
            }
        }
        Some(replayed)
    }

    fn names_of(&self, child: Ino) -> Vec<&Named> {
        let first = Named {
            child,
            dir: Ino(0),
            name: Box::default(),
        };
        let mut names: Vec<_> = self
            .names
            .range(first..)
            .take_while(|it| it.child == child)
            .collect();
        if names.is_empty() {
            names.extend(self.former.get(&child));
        }
        names
    }

    /// All paths from the root that end in one of these names.
    fn paths<'a>(&'a self, names: &[&'a Named]) -> Option<Vec<Vec<u8>>> {
        let mut pending: Vec<(usize, &Named)> = names.iter().rev().map(|it| (0, *it)).collect();
        let (mut trail, mut paths) = (Vec::<&Named>::new(), Vec::new());
        for _ in 0..STEPS_MAX {
            let Some((depth, named)) = pending.pop() else {
                return Some(paths);
            };
            trail.truncate(depth);
            trail.push(named);
            if Some(named.dir) == self.root {
                let components: Vec<&[u8]> = trail.iter().rev().map(|it| &it.name[..]).collect();
                paths.push(components.join(&b'/'));
            } else if trail.iter().all(|it| it.child != named.dir) {
                pending.extend(
                    self.names_of(named.dir)
                        .into_iter()
                        .map(|it| (depth + 1, it)),
                );
            }
        }
        None
    }
}
