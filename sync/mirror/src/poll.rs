//! Finding changes on a side without a change feed, by comparing its listings with the base.

use std::{
    collections::BTreeMap,
    io,
    time::{Duration, Instant},
};

use polyfs_collections::SortedSet;
use polyfs_threads::parallel;

use crate::{
    Base, Entry, Hint, Kind, Side, TreeListing, TreePath,
    access::Access,
    listing::{self, Listing},
    pass::is_fatal,
    root,
    tree::Tree,
};

/// The result of [`crate::Engine::poll`].
#[derive(Clone, Debug, Default)]
pub struct Poll {
    /// Paths that differ from the base.
    pub hints: Vec<Hint>,
    /// Whether the walk is complete, so that the next call starts a new one.
    pub finished: bool,
}

/// A walk that can be paused.
#[derive(Default)]
pub(crate) struct Poller {
    queue: Vec<TreePath>,
    /// The listings that the remote fetched at once for this walk.
    prefetched: BTreeMap<TreePath, Vec<(Vec<u8>, Entry)>>,
}

impl Poller {
    pub(crate) fn is_at_start(&self) -> bool {
        self.queue.is_empty()
    }

    pub(crate) fn poll(
        &mut self,
        tree: &Tree,
        side: Side,
        base: &Base,
        budget: Duration,
    ) -> io::Result<Poll> {
        let (started, threads) = (Instant::now(), tree.capabilities.concurrency.max(1));
        // An error drops the walk, so the next call finds its hints again.
        let mut queue = std::mem::take(&mut self.queue);
        let mut prefetched = std::mem::take(&mut self.prefetched);
        if queue.is_empty() {
            match tree.remote.list_tree(base.len(), budget)? {
                TreeListing::Unavailable => {}
                TreeListing::Unfinished => return Ok(Poll::default()),
                TreeListing::Complete(listings) => prefetched = listings,
            }
            queue.push(TreePath::root());
        }
        let mut hints = Vec::new();
        loop {
            let listings = parallel::map_while(
                threads,
                &queue,
                || started.elapsed() < budget,
                |dir| compare(tree, side, base, dir, prefetched.get(dir)),
            );
            let dirs: Vec<_> = queue.drain(..listings.len()).collect();
            for (dir, listing) in dirs.into_iter().zip(listings) {
                match listing {
                    Ok((changed, subdirs)) => {
                        hints.extend(changed.into_iter().map(|path| Hint {
                            path,
                            recursive: false,
                        }));
                        queue.extend(subdirs);
                    }
                    Err(error) if is_fatal(&error) || dir.is_root() => return Err(error),
                    Err(_) => hints.push(Hint {
                        path: dir,
                        recursive: true,
                    }),
                }
            }
            if queue.is_empty() || started.elapsed() >= budget {
                if !queue.is_empty() {
                    self.prefetched = prefetched;
                }
                self.queue = queue;
                return Ok(Poll {
                    hints,
                    finished: self.queue.is_empty(),
                });
            }
        }
    }
}

/// The changed children of `dir`, and its known subdirectories.
fn compare(
    tree: &Tree,
    side: Side,
    base: &Base,
    dir: &TreePath,
    prefetched: Option<&Vec<(Vec<u8>, Entry)>>,
) -> io::Result<(SortedSet<TreePath>, Vec<TreePath>)> {
    let listed = prefetched
        .cloned()
        .map_or_else(|| tree.remote.list(dir), Ok)?;
    let (mut changed, mut subdirs): (SortedSet<_>, _) = (base.children(dir).collect(), Vec::new());
    let mut entries = Listing::from_iter(listed);
    listing::correct(tree, base, dir, &mut entries, &Listing::new())?;
    if let Some(record) = base
        .record(dir)
        .filter(|_| dir.is_root() && tree.is_staged())
        && root::observe(&root::read(&*tree.remote)?) != record.sides[side]
    {
        changed.insert(dir.clone());
    }
    for (name, entry) in entries {
        let Some(path) = dir.join(name).ok().filter(|path| !path.is_control()) else {
            continue;
        };
        let Some(record) = base.record(&path) else {
            changed.insert(path);
            continue;
        };
        let known_dir = entry.is_dir() && record.content.kind == Kind::Directory;
        let same_attributes =
            tree.capabilities.brief_listings || entry.attributes == record.sides[side].attributes;
        let has_same_xattrs = || {
            let now = Access::read(&*tree.remote, &path, &entry);
            now.is_ok_and(|now| Some(now.digests()) == record.sides[side].xattrs)
        };
        let is_same = record.matches(side, &entry) || (known_dir && has_same_xattrs());
        if is_same && same_attributes && !record.sides[side].was_covered {
            changed.remove(&path);
        }
        if known_dir {
            subdirs.push(path);
        }
    }
    Ok((changed, subdirs))
}
