//! Lists a whole tree with one request per 1,000 keys, where a walk would take two per directory.

use std::{
    collections::BTreeMap,
    io,
    time::{Duration, Instant},
};

use polyfs_mirror::{CONTROL_DIR, Entry, Kind, TreeListing, TreePath};

use super::{
    client::Client,
    layout::{Layout, path_hash},
    listing::ambiguous,
    metadata::directory,
    pager::Pager,
};
use crate::support::unless_refused;

/// A scan reads this many keys beyond twice the number of known paths. More are probably not the mirror's.
const SPARE_KEYS: usize = 5000;

#[derive(Default)]
pub(super) struct TreeScanner {
    unfinished: Option<Scan>,
    /// The limit that the last scan exceeded. A walk skips foreign directories, and so is cheaper until the tree grows.
    exceeded: usize,
}

struct Scan {
    pager: Pager,
    keys: usize,
    has_skipped_trash: bool,
    dirs: BTreeMap<TreePath, BTreeMap<Vec<u8>, Entry>>,
    /// The marked names, by the hash of their directory.
    markers: BTreeMap<String, Vec<String>>,
}

impl TreeScanner {
    /// See [`polyfs_mirror::Remote::list_tree`].
    pub(super) fn advance(
        &mut self,
        client: &Client,
        layout: &Layout,
        known_paths: usize,
        budget: Duration,
    ) -> io::Result<TreeListing> {
        let (started, limit) = (Instant::now(), 2 * known_paths + SPARE_KEYS);
        if limit < 2 * self.exceeded {
            return Ok(TreeListing::Unavailable);
        }
        let mut scan = self.unfinished.take().unwrap_or_else(|| Scan::new(layout));
        loop {
            // A walk confines a failure to its directory.
            if unless_refused(scan.read_page(client))?.is_none() {
                return Ok(TreeListing::Unavailable);
            }
            if scan.pager.is_finished() {
                return Ok(TreeListing::Complete(scan.finish()));
            }
            if scan.keys > limit {
                self.exceeded = limit;
                return Ok(TreeListing::Unavailable);
            }
            if started.elapsed() >= budget {
                self.unfinished = Some(scan);
                return Ok(TreeListing::Unfinished);
            }
        }
    }
}

impl Scan {
    fn new(layout: &Layout) -> Self {
        Self {
            pager: Pager::flat(&layout.prefix),
            keys: 0,
            has_skipped_trash: false,
            dirs: BTreeMap::new(),
            markers: BTreeMap::new(),
        }
    }

    fn read_page(&mut self, client: &Client) -> io::Result<()> {
        let objects = self
            .pager
            .next(client)?
            .map(|page| page.objects)
            .unwrap_or_default();
        let (control, mut ends_in_trash) = (format!("{CONTROL_DIR}/"), false);
        self.keys += objects.len();
        for (key, entry) in objects {
            let internal = key.strip_prefix(&control);
            ends_in_trash = internal.is_some_and(|key| key.starts_with("trash-"));
            match internal.map(|key| key.strip_prefix("dirs/")?.split_once('/')) {
                Some(Some((hash, name))) => self
                    .markers
                    .entry(hash.to_owned())
                    .or_default()
                    .push(name.to_owned()),
                Some(None) => {}
                None => self.add(&key, entry),
            }
        }
        if ends_in_trash && !self.has_skipped_trash && !self.pager.is_finished() {
            self.has_skipped_trash = true;
            self.pager.skip_to(&format!("{control}~"));
        }
        Ok(())
    }

    /// Adds an object and its ancestors, as far as they are valid paths.
    fn add(&mut self, key: &str, entry: Entry) {
        let folder = key.strip_suffix('/').filter(|_| entry.size == 0);
        let mut names = folder.unwrap_or(key).split('/').peekable();
        let mut dir = TreePath::root();
        while let Some(name) = names.next()
            && let Ok(path) = dir.join(name)
        {
            let child = match names.peek() {
                Some(_) => directory(),
                None if folder.is_some() => return,
                None => entry,
            };
            let known = self
                .dirs
                .entry(dir)
                .or_default()
                .entry(name.into())
                .or_insert(child);
            if known.kind != child.kind {
                *known = ambiguous();
            }
            dir = path;
        }
    }

    fn finish(mut self) -> BTreeMap<TreePath, Vec<(Vec<u8>, Entry)>> {
        let (mut listings, mut queue) = (BTreeMap::new(), vec![TreePath::root()]);
        while let Some(dir) = queue.pop() {
            let mut entries = self.dirs.remove(&dir).unwrap_or_default();
            for name in self.markers.remove(&path_hash(&dir)).unwrap_or_default() {
                entries.entry(name.into_bytes()).or_insert_with(directory);
            }
            let subdirs = entries
                .iter()
                .filter(|(_, entry)| entry.kind == Kind::Directory);
            queue.extend(subdirs.filter_map(|(name, _)| dir.join(name).ok()));
            listings.insert(dir, entries.into_iter().collect());
        }
        listings
    }
}
