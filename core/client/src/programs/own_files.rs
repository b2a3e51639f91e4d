//! The inodes that this mount has lately changed, the programs that wrote them, and which are shared with other mounts.
//!
//! A write sets mtime above every earlier time of its inode (P9). So a later mtime than this mount has caused shows another
//! mount's write, whatever that mount's clock.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::{CompactSort as _, SortedMap, SortedSet};
use polyfs_schema::attr::{Attr, FileKind};
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::place::{Bucket, Ino};
use polyfs_schema::time::Timestamp;

use super::facts::{Fact, Machine, nanos_of, time_of};
use super::{Program, ProgramId};

/// Pruning keeps this many inodes, and runs after a quarter as many new ones.
const FILES_KEPT: usize = 4096;
/// A program's first files, such as its control file, count as this many times less recent than its last ones.
const FIRST_FILES_WEIGHT: usize = 4;
/// The stored time of a file runs ahead by this much, so that most writes store nothing.
const SAVED_AHEAD: Duration = Duration::from_secs(1);
/// Two measurements of a program's start may differ by this much.
const START_JITTER: Duration = Duration::from_millis(1);
const WRITERS_MIN: usize = 16;

/// The attributes that tell a write from a truncation or a change of times.
#[derive(Clone, Copy, Debug)]
struct Version {
    change: u64,
    size: u64,
    allocated: u64,
    mtime: Timestamp,
}

#[derive(Debug)]
pub(crate) struct Writer {
    pub(crate) program: Arc<Program>,
    /// The number of its last write, in the file's count.
    pub(crate) last_write: u64,
}

#[derive(Debug, Default)]
pub(crate) struct OwnFile {
    dir: Option<Ino>,
    /// Orders the files by their last change.
    used: u64,
    /// An mtime up to this is the mount's own, or already accounted for.
    known_until: Timestamp,
    saved_until: Timestamp,
    version: Option<Version>,
    /// The programs that started before this share the file with another mount.
    shared_at: Option<Timestamp>,
    /// Another mount has recalled the lease in order to write, and this one has not seen the result.
    is_lent: bool,
    /// Programs append to it. Sharing a log does not make its directory shared.
    is_log: bool,
    pub(crate) writers: SortedMap<ProgramId, Writer>,
    writers_after_pruning: usize,
}

impl OwnFile {
    pub(crate) const fn dir(&self) -> Option<Ino> {
        self.dir
    }

    /// Whether the attributes show that another mount has written data. Truncating it or setting its times is no write.
    pub(crate) fn is_written_elsewhere(&self, attr: &Attr) -> bool {
        // A mount sets times back that a wrong clock has dated in the future.
        let is_redated = self.version.is_some_and(|it| {
            it.change < attr.change && it.mtime.is_far_after(attr.mtime) && attr.mtime == attr.ctime
        });
        if attr.kind != FileKind::Regular
            || attr.size == 0
            || attr.mtime > attr.ctime
            || (attr.mtime <= self.known_until && !is_redated)
        {
            return false;
        }
        // Only utimensat(2) sets atime.
        let is_touched = attr.atime == attr.mtime;
        let Some(before) = self.version else {
            return !is_touched;
        };
        if attr.size == before.size {
            !is_touched
        } else if attr.size < before.size {
            // A rewrite takes a truncation and a write.
            attr.change > before.change + 1
        } else {
            attr.allocated > before.allocated || attr.size - before.size < PAGE_BYTES as u64
        }
    }

    pub(crate) fn is_older_than(&self, attr: &Attr) -> bool {
        self.version.is_none_or(|it| it.change < attr.change)
    }

    fn set_version(&mut self, attr: &Attr) {
        if self.version.is_none_or(|it| it.change <= attr.change) {
            self.version = Some(Version {
                change: attr.change,
                size: attr.size,
                allocated: attr.allocated,
                mtime: attr.mtime,
            });
        }
    }

    fn fact(&self, ino: Ino) -> Fact {
        Fact::File(ino, self.dir.unwrap_or(Ino(0)))
    }

    fn save_until(&mut self, machine: &Machine, ino: Ino, time: Timestamp) {
        if time > self.saved_until {
            self.saved_until = time + SAVED_AHEAD;
            machine.save(self.fact(ino), nanos_of(self.saved_until));
        }
    }

    fn know_until(&mut self, machine: &Machine, ino: Ino, time: Timestamp) {
        self.known_until = self.known_until.max(time);
        self.save_until(machine, ino, time);
    }

    fn retain_writers(
        &mut self,
        machine: &Machine,
        ino: Ino,
        keeps: &mut dyn FnMut(ProgramId) -> bool,
    ) {
        for (id, _) in self.writers.remove_if(.., |id, _| !keeps(*id)) {
            machine.forget(Fact::Writer(ino, id));
        }
        self.writers_after_pruning = self.writers.len();
    }
}

/// A directory of listed files.
#[derive(Debug, Default)]
struct Directory {
    files: usize,
    /// The programs that started before this share it with another mount.
    shared_at: Option<Timestamp>,
}

#[derive(Debug, Default)]
pub(crate) struct OwnFiles {
    files: SortedMap<Ino, OwnFile>,
    dirs: SortedMap<Ino, Directory>,
    /// The list has every inode that the mount has changed since.
    horizon: Timestamp,
    clock: u64,
    len_after_pruning: usize,
}

impl OwnFiles {
    pub(crate) fn get(&self, ino: Ino) -> Option<&OwnFile> {
        self.files.get(&ino)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Ino, &OwnFile)> {
        self.files.iter().map(|(ino, file)| (*ino, file))
    }

    /// The files of a bucket that programs have written last, and that no other mount is known to use.
    pub(crate) fn latest_in(&self, bucket: Bucket, count: usize) -> Vec<Ino> {
        let own = self.iter().filter(|(ino, file)| {
            ino.bucket() == bucket && !file.writers.is_empty() && !file.is_lent
        });
        let mut files = Vec::from_iter(own.map(|(ino, file)| (file.used, ino)));
        files.compact_sort();
        Vec::from_iter(files.into_iter().rev().take(count).map(|(_, ino)| ino))
    }

    pub(crate) const fn horizon(&self) -> Timestamp {
        self.horizon
    }

    pub(crate) fn raise_horizon(&mut self, machine: &Machine, time: Timestamp) {
        if time > self.horizon {
            self.horizon = time;
            machine.save(Fact::Horizon, nanos_of(time));
        }
    }

    /// Lists an inode that a program is about to change. Changes from before that program `started` do not concern it.
    pub(crate) fn add(
        &mut self,
        machine: &Machine,
        ino: Ino,
        dir: Option<Ino>,
        started: Timestamp,
    ) {
        self.clock += 1;
        let is_new = !self.files.contains_key(&ino);
        let file = self.files.entry(ino).or_default();
        file.used = self.clock;
        if is_new {
            file.known_until = self.horizon;
        }
        self.set_dir(machine, ino, dir);
        let file = self.files.get_mut(&ino).expect("it was just added");
        file.know_until(machine, ino, started.max(file.known_until));
    }

    /// Records the directory of a listed inode, if it is known.
    pub(crate) fn set_dir(&mut self, machine: &Machine, ino: Ino, dir: Option<Ino>) {
        let (Some(file), Some(dir)) = (self.files.get_mut(&ino), dir) else {
            return;
        };
        let (old_fact, old) = (file.fact(ino), file.dir.replace(dir));
        if old != Some(dir) {
            if file.saved_until != Timestamp::default() {
                machine.save(file.fact(ino), nanos_of(file.saved_until));
                machine.forget(old_fact);
            }
            self.dirs.entry(dir).or_default().files += 1;
            self.leave_dir(machine, old);
        }
    }

    fn leave_dir(&mut self, machine: &Machine, dir: Option<Ino>) {
        if let Some(ino) = dir
            && let Some(dir) = self.dirs.get_mut(&ino)
        {
            dir.files -= 1;
            if dir.files == 0
                && self
                    .dirs
                    .remove(&ino)
                    .is_some_and(|it| it.shared_at.is_some())
            {
                machine.forget(Fact::Shared(ino));
            }
        }
    }

    pub(crate) fn add_writer(&mut self, machine: &Machine, ino: Ino, writer: Writer) {
        let Some(file) = self.files.get_mut(&ino) else {
            return;
        };
        let id = writer.program.id;
        if file.writers.insert(id, writer).is_none() {
            machine.save(Fact::Writer(ino, id), 0);
            if file.writers.len() > WRITERS_MIN + 2 * file.writers_after_pruning {
                file.retain_writers(machine, ino, &mut |it| it == id || machine.is_running(it));
            }
        }
    }

    pub(crate) fn retain_writers(
        &mut self,
        machine: &Machine,
        keeps: &mut dyn FnMut(ProgramId) -> bool,
    ) {
        for (ino, file) in &mut self.files {
            file.retain_writers(machine, *ino, keeps);
        }
    }

    pub(crate) fn mark_log(&mut self, ino: Ino) {
        if let Some(file) = self.files.get_mut(&ino) {
            file.is_log = true;
        }
    }

    /// This mount has changed the inode, or may have, with an mtime up to `time`.
    pub(crate) fn note_own(&mut self, machine: &Machine, ino: Ino, time: Timestamp) {
        match self.files.get_mut(&ino) {
            Some(file) => file.know_until(machine, ino, time),
            None => self.raise_horizon(machine, time),
        }
    }

    /// A change is about to be sent, whose response a crash may lose.
    pub(crate) fn expect_own(&mut self, machine: &Machine, ino: Ino, now: Timestamp) {
        if let Some(file) = self.files.get_mut(&ino) {
            file.save_until(machine, ino, now + SAVED_AHEAD);
        }
    }

    /// The attributes after one of this mount's changes.
    pub(crate) fn note_result(&mut self, machine: &Machine, attr: &Attr) {
        if let Some(file) = self.files.get_mut(&attr.ino) {
            file.know_until(machine, attr.ino, attr.ctime);
            file.set_version(attr);
        }
    }

    /// Accounts for current attributes. Another mount's write makes the file shared, and with `shares_dir` its directory.
    pub(crate) fn observe(&mut self, machine: &Machine, attr: &Attr, shares_dir: bool) {
        let Some(file) = self.files.get_mut(&attr.ino) else {
            return;
        };
        if !file.is_older_than(attr) {
            return;
        }
        // The other mount's clock may differ, but its write has followed this time.
        let at = file.known_until + START_JITTER;
        let is_written = file.is_written_elsewhere(attr);
        file.know_until(machine, attr.ino, attr.mtime.min(attr.ctime));
        file.set_version(attr);
        if is_written {
            file.shared_at = Some(at);
            machine.save(Fact::Shared(attr.ino), nanos_of(at));
            if let Some(dir) = file.dir.filter(|_| shares_dir && !file.is_log) {
                self.share_dir(machine, dir, at);
            }
        }
    }

    pub(crate) fn set_lent(&mut self, machine: &Machine, ino: Ino, is_lent: bool) {
        if let Some(file) = self.files.get_mut(&ino)
            && core::mem::replace(&mut file.is_lent, is_lent) != is_lent
        {
            match is_lent {
                true => machine.save(Fact::Lent(ino), 0),
                false => machine.forget(Fact::Lent(ino)),
            }
        }
    }

    /// Another mount changed the directory at that time.
    pub(crate) fn share_dir(&mut self, machine: &Machine, ino: Ino, at: Timestamp) {
        if let Some(dir) = self.dirs.get_mut(&ino)
            && dir.shared_at < Some(at)
        {
            dir.shared_at = Some(at);
            machine.save(Fact::Shared(ino), nanos_of(at));
        }
    }

    /// The writers of a file that have shared neither it nor its directory with another mount.
    pub(crate) fn owners(&self, ino: Ino) -> Vec<Arc<Program>> {
        let Some(file) = self.files.get(&ino).filter(|it| !it.is_lent) else {
            return Vec::new();
        };
        let dir = file.dir.and_then(|dir| self.dirs.get(&dir)?.shared_at);
        let programs = file.writers.values().map(|it| &it.program);
        let owners = programs.filter(|it| Some(it.started) >= file.shared_at.max(dir));
        owners.cloned().collect()
    }

    pub(crate) fn needs_pruning(&self) -> bool {
        self.files.len() > self.len_after_pruning.max(FILES_KEPT) + FILES_KEPT / 4
    }

    /// Keeps the files with unsaved writes, and an equal share of each running program's. A bulk copy thus displaces none of
    /// an idle database's.
    pub(crate) fn prune(&mut self, machine: &Machine, is_unsaved: &dyn Fn(Ino) -> bool) {
        let mut by_writer: SortedMap<Option<ProgramId>, Vec<(u64, Ino)>> = SortedMap::new();
        for (ino, file) in &self.files {
            for writer in file.writers.keys().copied().map(Some).chain([None]) {
                by_writer.entry(writer).or_default().push((file.used, *ino));
            }
        }
        let mut ranked = Vec::new();
        for (writer, mut files) in by_writer {
            files.compact_sort();
            rank_files(writer.map(|it| machine.is_running(it)), &files, &mut ranked);
        }
        ranked.compact_sort();
        let mut kept = SortedSet::new();
        for (_, ino) in ranked {
            if kept.len() < FILES_KEPT || is_unsaved(ino) {
                kept.insert(ino);
            }
        }
        let dropped = Vec::from_iter(self.files.remove_if(.., |ino, _| !kept.contains(ino)));
        let latest = dropped.iter().map(|(_, file)| file.known_until).max();
        self.raise_horizon(machine, latest.unwrap_or_default());
        for (ino, mut file) in dropped {
            file.retain_writers(machine, ino, &mut |_| false);
            for fact in [Fact::Shared(ino), Fact::Lent(ino), file.fact(ino)] {
                machine.forget(fact);
            }
            self.leave_dir(machine, file.dir);
        }
        self.len_after_pruning = self.files.len();
    }

    /// Takes over a predecessor's fact, in their order. Returns false if it is obsolete.
    pub(crate) fn restore(
        &mut self,
        fact: Fact,
        value: u64,
        program: Option<Arc<Program>>,
    ) -> bool {
        let time = time_of(value);
        if let Fact::Horizon = fact {
            self.horizon = time;
        } else if let Fact::File(ino, dir) = fact
            && !self.files.contains_key(&ino)
        {
            let file = self.files.entry(ino).or_default();
            (file.known_until, file.saved_until) = (time, time);
            file.dir = (dir != Ino(0)).then_some(dir);
            if file.dir.is_some() {
                self.dirs.entry(dir).or_default().files += 1;
            }
        } else if let (Fact::Writer(ino, id), Some(program)) = (fact, program)
            && let Some(file) = self.files.get_mut(&ino)
        {
            let last_write = 0;
            file.writers.insert(
                id,
                Writer {
                    program,
                    last_write,
                },
            );
        } else if let Fact::Shared(ino) = fact
            && let Some(dir) = self.dirs.get_mut(&ino)
        {
            dir.shared_at = Some(time);
        } else if let Fact::Shared(ino) = fact
            && let Some(file) = self.files.get_mut(&ino)
        {
            file.shared_at = Some(time);
        } else if let Fact::Lent(ino) = fact
            && let Some(file) = self.files.get_mut(&ino)
        {
            file.is_lent = true;
        } else {
            return false;
        }
        true
    }
}

/// Ranks one writer's files, oldest first, for pruning: a low rank stays. `is_running` is `None` for the list of all files.
fn rank_files(is_running: Option<bool>, files: &[(u64, Ino)], ranked: &mut Vec<(usize, Ino)>) {
    for (older, (_, ino)) in files.iter().enumerate() {
        let newer = files.len() - 1 - older;
        match is_running {
            Some(true) => ranked.push((newer.min(older * FIRST_FILES_WEIGHT), *ino)),
            Some(false) => return,
            None => ranked.push((newer + FILES_KEPT / 2, *ino)),
        }
    }
}
