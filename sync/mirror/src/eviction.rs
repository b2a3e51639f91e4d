//! Makes space for current files by emptying the trash early, oldest first.

use std::{
    collections::VecDeque,
    io::{self, ErrorKind},
    thread,
    time::Duration,
};

use polyfs_collections::CompactSort as _;

use crate::{
    Space, TreePath,
    pass::is_fatal,
    removed_dirs,
    trash::{self, Displaced, GROUP_SECONDS},
    tree::{Tree, control_dir},
};

/// What even an empty file is taken to occupy.
pub(crate) const BLOCK_BYTES: u64 = 4096;
/// A volume keeps this fraction of its quota free of trash, for the programs that use it.
const HEADROOM_DIVISOR: u64 = 10;
/// Replaced versions may take this fraction of a volume's quota.
const REPLACED_DIVISOR: u64 = 10;
/// How often, and at which interval, freed space is awaited. A volume frees it in the background.
const WAITS: u32 = 50;
const WAIT: Duration = Duration::from_millis(100);

/// The files in a tree's trash that may go, with their sizes, oldest first.
pub(crate) struct Evictable<'a> {
    tree: &'a Tree,
    files: VecDeque<(TreePath, u64)>,
}

impl<'a> Evictable<'a> {
    /// Includes the trash of other mirrors, as far as it is readable.
    pub(crate) fn list(tree: &'a Tree) -> io::Result<Self> {
        Self::list_labelled(tree, |_| true)
    }

    fn list_labelled(tree: &'a Tree, is_wanted: fn(&str) -> bool) -> io::Result<Self> {
        let list = |dir: &TreePath| match tree.remote.list(dir) {
            Err(error) if !is_fatal(&error) => Ok(Vec::new()),
            result => result,
        };
        let (mut dirs, mut files) = (Vec::new(), Vec::new());
        for (name, entry) in list(&control_dir())? {
            if entry.is_dir() && name.starts_with(b"trash-") {
                let top = control_dir().join(name)?;
                for (name, _) in list(&top)?.into_iter().filter(|(_, it)| it.is_dir()) {
                    match trash::parse_name(&name).filter(|(label, _)| is_wanted(label)) {
                        Some(("deleted", time)) => {
                            dirs.push((top.join(&name)?, time, GROUP_SECONDS))
                        }
                        Some(("replaced", time)) => dirs.push((top.join(&name)?, time, 0)),
                        // After the files that were in those directories.
                        Some((removed_dirs::LABEL, time)) => {
                            let end = time.saturating_add(Duration::from_secs(GROUP_SECONDS));
                            dirs.push((top.join(&name)?, end, 0));
                        }
                        _ => {}
                    }
                }
            }
        }
        while let Some((dir, time, period)) = dirs.pop() {
            // A file that was written in the trash may be the only copy of that write. A bucket's are copies.
            let latest_ns = i128::from(time.as_secs().saturating_add(period + 2)) * 1_000_000_000;
            for (name, entry) in list(&dir)? {
                if entry.is_dir() {
                    dirs.push((dir.join(name)?, time, period));
                } else if !tree.is_staged() || i128::from(entry.mtime_ns) <= latest_ns {
                    files.push((time, entry.mtime_ns, dir.join(name)?, entry.size));
                }
            }
        }
        files.compact_sort();
        let files = files
            .into_iter()
            .map(|(_, _, path, size)| (path, size.max(BLOCK_BYTES)));
        Ok(Self {
            tree,
            files: files.collect(),
        })
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes_of(u64::MAX)
    }

    /// The size of the oldest files.
    pub(crate) fn bytes_of(&self, files: u64) -> u64 {
        let oldest = self
            .files
            .iter()
            .take(usize::try_from(files).unwrap_or(usize::MAX));
        oldest.fold(0, |sum, (_, size)| sum.saturating_add(*size))
    }

    /// Keeps the files that `is_needed`.
    pub(crate) fn spare(&mut self, is_needed: impl Fn(&TreePath) -> bool) {
        self.files.retain(|(path, _)| !is_needed(path));
    }

    /// Removes files of at least this total size, or all. Returns their size and number.
    fn remove(&mut self, bytes: u64) -> io::Result<(u64, u64)> {
        let (tree, mut freed, mut count) = (self.tree, 0_u64, 0);
        while freed < bytes
            && let Some((path, size)) = self.files.pop_front()
        {
            match tree.remote.remove_file(&path) {
                Err(error) if is_fatal(&error) => return Err(error),
                Err(error) if error.kind() != ErrorKind::NotFound => continue,
                _ => (freed, count) = (freed.saturating_add(size), count + 1),
            }
            tree.prune_trash(&path);
        }
        Ok((freed, count))
    }

    /// Frees at least this many bytes, or all that it can.
    pub(crate) fn evict(&mut self, bytes: u64) -> io::Result<()> {
        let tree = self.tree;
        let before = tree.remote.space().ok().flatten();
        let (freed, count) = self.remove(bytes)?;
        if count > 0 {
            tracing::warn!(
                files = count,
                "out of space; removed the oldest files from the mirror's trash"
            );
            if let Some(before) = before.filter(|_| tree.is_volume()) {
                await_space(tree, before, freed / 2);
            }
        }
        Ok(())
    }
}

/// Waits until `bytes` more are available, or anything has been credited and some time has passed.
fn await_space(tree: &Tree, before: Space, bytes: u64) {
    for wait in 0..WAITS {
        let is_credited = |now: Space| {
            now.available_bytes >= before.available_bytes.saturating_add(bytes)
                || (now != before && wait >= WAITS / 2)
        };
        if tree.remote.space().ok().flatten().is_none_or(is_credited) {
            return;
        }
        thread::sleep(WAIT);
    }
}

/// Evicts until a volume has its headroom, since its users cannot make the trash give way.
pub(crate) fn keep_headroom(tree: &Tree, needed: impl FnOnce() -> Vec<TreePath>) -> io::Result<()> {
    let Some(space) = tree.remote.space()? else {
        return Ok(());
    };
    let lacking = (space.total_bytes / HEADROOM_DIVISOR).saturating_sub(space.available_bytes);
    let files = space.files.map_or(0, |(free, total)| {
        total.div_ceil(HEADROOM_DIVISOR).saturating_sub(free)
    });
    if lacking > 0 || files > 0 {
        let mut trash = Evictable::list(tree)?;
        let needed = needed();
        trash.spare(|place| needed.contains(place));
        // A small trash would add nothing to what a large, nearly full cluster still has.
        let helps = trash.bytes() >= space.available_bytes / HEADROOM_DIVISOR;
        trash.evict(trash.bytes_of(files).max(if helps { lacking } else { 0 }))?;
    }
    Ok(())
}

/// Keeps the replaced versions in a volume's trash to a small share of its quota.
#[derive(Default)]
pub(crate) struct ReplacedVersions {
    /// Upper bounds of their size and number, which spare most rounds a listing. `None` before the first listing.
    estimate: Option<(u64, u64)>,
}

impl ReplacedVersions {
    pub(crate) fn note(&mut self, file: &Displaced) {
        if let Some((bytes, files)) = self.estimate.as_mut().filter(|_| file.is_replaced) {
            *bytes = bytes.saturating_add(file.entry.size.max(BLOCK_BYTES));
            *files += 1;
        }
    }

    /// Removes the oldest versions beyond the share, except those that are `needed`.
    pub(crate) fn limit(
        &mut self,
        tree: &Tree,
        needed: impl FnOnce() -> Vec<TreePath>,
    ) -> io::Result<()> {
        let Some(space) = tree.remote.space()? else {
            return Ok(());
        };
        let bytes_max = space.total_bytes / REPLACED_DIVISOR;
        // A version may have a directory of its own.
        let files_max = space
            .files
            .map_or(u64::MAX, |(_, total)| total / REPLACED_DIVISOR / 2);
        if self
            .estimate
            .is_some_and(|(bytes, files)| bytes <= bytes_max && files <= files_max)
        {
            return Ok(());
        }
        let mut trash = Evictable::list_labelled(tree, |label| label == "replaced")?;
        let (bytes, files) = (trash.bytes(), trash.files.len() as u64);
        let needed = needed();
        trash.spare(|place| needed.contains(place));
        // Going an eighth below the limit postpones the next listing.
        let excess = |used: u64, max: u64| if used > max { used - max + max / 8 } else { 0 };
        let for_files = trash.bytes_of(excess(files, files_max));
        let (freed, count) = trash.remove(excess(bytes, bytes_max).max(for_files))?;
        self.estimate = Some((bytes - freed, files - count));
        Ok(())
    }
}
