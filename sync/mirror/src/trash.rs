//! Displaced files: where they go, how late writes to them are rescued, and when they expire.

use std::{
    collections::VecDeque,
    io::{self, ErrorKind},
    time::{Duration, Instant},
};

use polyfs_collections::SortedSet;

use crate::{
    Attributes, Entry, Kind, Operation, Rename, Side, Stability, TreePath,
    pass::{Pass, changed},
    plan, transfer,
    tree::Tree,
};

/// How long a version that a user replaced is kept for writers that still have it open.
const REPLACED_LIFE: Duration = Duration::from_secs(3600);
/// The period whose deletions share a directory.
pub(crate) const GROUP_SECONDS: u64 = 600;
/// The most displaced files that are watched at once.
const MAX_WATCHED: usize = 1024;
/// How often a displaced file is checked, at doubling intervals.
const CHECKS: u32 = 10;

/// Why a file is in the trash.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Category {
    Deleted,
    Replaced,
    /// A one-way mirror displaced a file that it had not written. It never expires.
    Preserved,
}

/// Returns an unused place in the trash for `path`, whose directory exists.
pub(crate) fn reserve(
    pass: &Pass<'_>,
    side: Side,
    category: Category,
    path: &TreePath,
) -> io::Result<TreePath> {
    let tree = &pass.trees[side];
    let label = match category {
        Category::Deleted => "deleted",
        Category::Replaced => "replaced",
        Category::Preserved => "preserved",
    };
    let prepare = |seconds: u64, nanoseconds: u32| {
        let dir = tree
            .trash_dir
            .join(format!("{label}-{seconds}.{nanoseconds:09}"))?;
        let place = path
            .components()
            .try_fold(dir, |dir, name| dir.join(name))?;
        tree.prepare_parents(&place).map(|()| place)
    };
    // The deletions of ten minutes share a directory while their names allow it, so a tree can be copied back whole.
    let seconds = pass.started.as_secs();
    let place = match (category == Category::Deleted)
        .then(|| prepare(seconds - seconds % GROUP_SECONDS, 0))
    {
        Some(Ok(shared)) if tree.remote.stat(&shared)?.is_none() => shared,
        _ => prepare(seconds, pass.started.subsec_nanos())?,
    };
    tree.mark_unsynced(&place);
    Ok(place)
}

/// Renames the file at `from` to a conflict copy of `path`, which the next pass copies.
pub(crate) fn keep_as_conflict(
    pass: &Pass<'_>,
    side: Side,
    from: &TreePath,
    entry: &Entry,
    path: &TreePath,
) -> io::Result<()> {
    let tree = &pass.trees[side];
    let hash = entry
        .hash
        .map_or_else(|| transfer::hash(pass, side, from, entry, &[]), Ok)?;
    let dir = path.parent().unwrap_or_default();
    for attempt in 0..100 {
        let copy = dir.join(plan::conflict_name(
            path.name(),
            &pass.options.name,
            &hash,
            attempt,
        ))?;
        pass.revisit(&copy);
        match tree.remote.rename(from, &copy, Rename::NoReplace) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => continue,
            result => result?,
        }
        tree.mark_unsynced(&copy);
        pass.applied(side, Operation::Conflict, &copy);
        return Ok(());
    }
    Err(changed())
}

/// A file in the trash that a user may have written just before, or may still have open.
#[derive(Clone)]
pub(crate) struct Displaced {
    pub side: Side,
    pub path: TreePath,
    pub place: TreePath,
    /// What the mirror meant to displace.
    pub entry: Entry,
    /// Whether a newer version took its place.
    pub is_replaced: bool,
}

impl Displaced {
    /// Whether it may differ from what the mirror meant to displace.
    pub(crate) fn is_written(&self, trees: &[Tree; 2]) -> bool {
        let differs =
            |now: Entry| (now.size, now.mtime_ns) != (self.entry.size, self.entry.mtime_ns);
        trees[self.side]
            .remote
            .stat(&self.place)
            .map_or(true, |it| it.is_some_and(differs))
    }

    /// Brings the file back as a conflict copy if it has changed. Returns whether it is still in the trash.
    pub(crate) fn check(&mut self, pass: &Pass<'_>) -> io::Result<bool> {
        let (remote, old) = (&pass.trees[self.side].remote, self.entry);
        let Some(mut now) = remote.stat(&self.place)? else {
            return Ok(false);
        };
        let intact = (now.kind, now.size, now.mtime_ns) == (old.kind, old.size, old.mtime_ns)
            && (old.stability == Stability::Settled
                || Some(transfer::hash(
                    pass,
                    self.side,
                    &self.place,
                    &now,
                    &[old.hash],
                )?) == old.hash);
        if intact {
            if now.stability == Stability::Settled {
                self.entry.stability = Stability::Settled;
            }
            return Ok(true);
        }
        // Its directory may have been removed, or replaced by a link.
        let mut dir = TreePath::root();
        for name in self.path.parent().unwrap_or_default().components() {
            let next = dir.join(name)?;
            if !remote.stat(&next)?.is_some_and(|entry| entry.is_dir()) {
                break;
            }
            dir = next;
        }
        if now.kind == Kind::File
            && Some(&dir) != self.path.parent().as_ref()
            && let Some(mode) = now.attributes.mode.filter(|it| it & 0o077 != 0)
        {
            // The removed directory may have been all that kept it private.
            let mode = Some(mode & 0o700);
            remote.set_attributes(&self.place, Attributes { mode, owner: None })?;
            now = remote.stat(&self.place)?.ok_or_else(changed)?;
        }
        let now = if now.is_dir() {
            Entry {
                hash: Some([0; 32]),
                ..now
            }
        } else {
            now
        };
        keep_as_conflict(
            pass,
            self.side,
            &self.place,
            &now,
            &dir.join(self.path.name())?,
        )?;
        Ok(false)
    }
}

/// The most recently displaced files, each with its number of checks so far and the time of the next.
#[derive(Default)]
pub(crate) struct WatchList(VecDeque<(Displaced, u32, Instant)>);

impl WatchList {
    pub(crate) fn extend(&mut self, files: Vec<Displaced>, due: Instant) {
        self.0.extend(files.into_iter().map(|file| (file, 0, due)));
        self.0.drain(..self.0.len().saturating_sub(MAX_WATCHED));
    }

    /// The watched files that have been written in the trash, and not yet brought back.
    pub(crate) fn written(&self, trees: &[Tree; 2]) -> Vec<TreePath> {
        let files = self.0.iter().map(|(file, ..)| file);
        files
            .filter(|it| it.is_written(trees))
            .map(|it| it.place.clone())
            .collect()
    }

    /// For each path, the first version that was displaced so recently that a save may still be under way.
    pub(crate) fn recent(&self) -> Vec<TreePath> {
        let mut seen = SortedSet::new();
        let files = self.0.iter();
        files
            .filter(|(file, checks, _)| *checks < 2 && seen.insert((file.side, file.path.clone())))
            .map(|(file, ..)| file.place.clone())
            .collect()
    }

    pub(crate) fn is_due(&self, now: Instant) -> bool {
        self.0.iter().any(|(_, _, due)| *due <= now)
    }

    /// Checks the files that are due, for a bounded time so that a slow link does not delay the round.
    pub(crate) fn check(&mut self, pass: &Pass<'_>) {
        let now = Instant::now();
        let mut seen = SortedSet::new();
        self.0.retain_mut(|(file, checks, due)| {
            let is_repeated = !seen.insert((file.side, file.path.clone()));
            if *due > now || now.elapsed() > Duration::from_millis(500) {
                return true;
            }
            *checks += 1;
            *due = now + pass.options.retry_delay * (1 << *checks);
            let is_intact = pass.attempt(&file.path.clone(), || file.check(pass));
            // A log is replaced every few seconds by a longer copy, and all of those would fill the trash.
            let is_log = pass.trees[file.side.other()]
                .growing
                .lock()
                .contains_key(&file.path);
            if is_intact == Some(true) && is_repeated && is_log && file.is_replaced {
                return pass.trees[file.side]
                    .remote
                    .remove_file(&file.place)
                    .is_err();
            }
            is_intact != Some(false) && *checks < CHECKS
        });
    }
}

/// Removes expired files. `now` is the time since the Unix epoch.
pub(crate) fn expire(
    tree: &Tree,
    now: Duration,
    life: Duration,
    proceed: &dyn Fn() -> bool,
) -> io::Result<()> {
    if tree.is_transactional()
        || !tree
            .remote
            .stat(&tree.trash_dir)?
            .is_some_and(|entry| entry.is_dir())
    {
        return Ok(());
    }
    for (name, entry) in tree.remote.list(&tree.trash_dir)? {
        let Some((label, trashed)) = parse_name(&name).filter(|_| entry.is_dir()) else {
            continue;
        };
        let age = now.saturating_sub(trashed);
        if age >= life && matches!(label, "deleted" | crate::removed_dirs::LABEL)
            || age >= life.min(REPLACED_LIFE) && label == "replaced"
        {
            // A file that was written in the trash stays for a full life after that write.
            let cutoff = trashed
                .saturating_sub(Duration::from_secs(2))
                .max(now.saturating_sub(life));
            let cutoff_ns = i64::try_from(cutoff.as_nanos()).unwrap_or(i64::MAX);
            remove_older(tree, tree.trash_dir.join(&name)?, cutoff_ns, proceed)?;
        }
    }
    Ok(())
}

pub(crate) fn parse_name(name: &[u8]) -> Option<(&str, Duration)> {
    let (label, time) = str::from_utf8(name).ok()?.split_once('-')?;
    Some((
        label,
        Duration::from_secs(time.split_once('.')?.0.parse().ok()?),
    ))
}

fn remove_older(
    tree: &Tree,
    top: TreePath,
    cutoff_ns: i64,
    proceed: &dyn Fn() -> bool,
) -> io::Result<()> {
    let mut stack = vec![(top, false)];
    while let Some((dir, emptied)) = stack.pop().filter(|_| proceed()) {
        if emptied {
            match tree.remote.remove_dir(&dir) {
                Err(error) if error.kind() != ErrorKind::DirectoryNotEmpty => return Err(error),
                _ => continue,
            }
        }
        stack.push((dir.clone(), true));
        for (name, entry) in tree.remote.list(&dir)? {
            if entry.is_dir() {
                stack.push((dir.join(name)?, false));
            } else if entry.mtime_ns <= cutoff_ns && proceed() {
                tree.remote.remove_file(&dir.join(name)?)?;
            }
        }
    }
    Ok(())
}
