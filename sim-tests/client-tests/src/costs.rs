//! What each common call costs on a default volume: its log entries, and how many entries and round trips it awaits in turn.
//!
//! On real nodes, each serial entry takes a sync. So may any other entry, because a node has one log batch in flight.

use std::time::Duration;

use polyfs_schema::attr::{FileKind, SetAttr};
use polyfs_schema::level::Levels;
use polyfs_schema::limits::INLINE_BYTES_MAX;
use polyfs_schema::place::Ino;
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::{Call, LockKind, LockOwner, OpenFlags, Outcome, RenameMode};
use polyfs_schema::volume::{Setting, VolumeSettings};

use crate::calls::{self, File};
use crate::cluster::{Cluster, Config, ROOT};

/// About a commit on a LAN with 5 ms syncs. That decides which mtimes are due.
const ROUND_TRIP: Duration = Duration::from_millis(6);
const OWNER: LockOwner = LockOwner(1);
const PAGE: usize = 4096;
const JOURNAL: &str = "file-journal";

#[derive(Debug, PartialEq, Eq)]
struct Cost {
    /// Those that the calls do not wait for count too.
    entries: usize,
    serial_entries: usize,
    round_trips: u128,
}

/// A program on a mount that has two small files open: `inline`, and `file`, which has a chunk.
struct Program {
    cluster: Cluster,
    inline: File,
    file: File,
    /// The parent of the next mkdir.
    directory: Ino,
    began: Instant,
    /// The distinct times at which entries were logged during calls.
    logged_at: Vec<Instant>,
}

impl Program {
    fn new(config: Config) -> Self {
        let mut cluster = Cluster::new(config);
        let [inline, file] =
            ["inline", "file"].map(|name| calls::created(cluster.call(calls::create(ROOT, name))));
        let mut program = Self {
            began: cluster.now.mono,
            cluster,
            inline,
            file,
            directory: ROOT,
            logged_at: Vec::new(),
        };
        for (file, len) in [(inline, 100), (file, INLINE_BYTES_MAX + PAGE)] {
            program.write(file, Some(0), len);
            program.call(calls::fsync(file.0, Some(file.1)));
        }
        // A further write would otherwise count as one of a run of appends.
        program.cluster.pass_millis(600);
        program.start_counting();
        program
    }

    fn start_counting(&mut self) {
        self.cluster.trace.clear();
        self.logged_at.clear();
        self.began = self.cluster.now.mono;
    }

    fn cost(mut self) -> Cost {
        let elapsed = self.cluster.now.mono.since(self.began).as_nanos();
        assert_eq!(elapsed % ROUND_TRIP.as_nanos(), 0, "a call awaited a timer");
        self.cluster.pass(ROUND_TRIP * 2);
        Cost {
            entries: self.cluster.trace.entries.len(),
            serial_entries: self.logged_at.len(),
            round_trips: elapsed / ROUND_TRIP.as_nanos(),
        }
    }

    fn try_call(&mut self, call: Call) -> Outcome {
        let mut entries = self.cluster.trace.entries.len();
        let id = self.cluster.start(call);
        self.cluster.until(|cluster| {
            let before = std::mem::replace(&mut entries, cluster.trace.entries.len());
            if entries > before && self.logged_at.last() != Some(&cluster.now.mono) {
                self.logged_at.push(cluster.now.mono);
            }
            cluster.take_outcome(id)
        })
    }

    #[track_caller]
    fn call(&mut self, call: Call) {
        self.try_call(call).unwrap();
    }

    fn write(&mut self, file: File, offset: Option<u64>, len: usize) {
        self.call(calls::write(file, offset, vec![7; len].into()));
    }

    fn close(&mut self, file: File) {
        self.call(calls::flush(file, OWNER));
        self.call(calls::release(file));
    }

    fn chmod(&mut self) {
        let set = SetAttr {
            mode: Some(0o600),
            ..SetAttr::default()
        };
        self.call(calls::set_attr(self.file.0, set));
    }

    fn lock(&mut self, kind: LockKind) {
        let lock = calls::range(0, 9, kind);
        self.call(calls::set_lock(self.file.0, OWNER, lock, false));
    }

    fn unlock(&mut self) {
        self.call(calls::unlock(self.file.0, OWNER, 0, 9));
    }

    fn rewrite(&mut self, ino: Ino, len: usize) {
        let flags = OpenFlags::READ_WRITE;
        let file = (ino, calls::opened(self.try_call(Call::Open { ino, flags })));
        // This is how the kernel sends O_TRUNC.
        self.call(calls::truncate(ino, 0));
        self.write(file, Some(0), len);
        self.close(file);
    }

    fn create_synced(&mut self, len: usize) {
        let file = calls::created(self.try_call(calls::create(self.directory, "synced")));
        self.append(file, len);
    }

    fn append(&mut self, file: File, len: usize) {
        self.write(file, None, len);
        self.call(calls::fsync(file.0, Some(file.1)));
    }

    /// The calls of an insert with `journal_mode=delete` and `synchronous=full`.
    fn sqlite_transaction(&mut self) {
        let database = self.file;
        self.lock(LockKind::Shared);
        self.call(Call::GetAttr { ino: database.0 });
        self.lock(LockKind::Exclusive);
        self.try_call(calls::lookup(ROOT, JOURNAL)).unwrap_err();
        let journal = calls::created(self.try_call(calls::create(ROOT, JOURNAL)));
        self.write(journal, Some(0), 2 * PAGE + 528);
        // SQLite reads at the journal's end, for which the kernel requests the size.
        self.call(Call::GetAttr { ino: journal.0 });
        self.call(calls::fdatasync(journal.0, Some(journal.1)));
        self.call(calls::fdatasync(ROOT, None));
        for (file, len) in [(journal, 12), (database, 2 * PAGE)] {
            self.write(file, Some(0), len);
            self.call(calls::fdatasync(file.0, Some(file.1)));
        }
        self.close(journal);
        self.call(calls::unlink(ROOT, JOURNAL));
        self.unlock();
    }
}

/// One line of the table: its name, its preparation, the calls that count, and their [`Cost`] in the order of its fields.
type Row = (&'static str, fn(&mut Program), fn(&mut Program), [u8; 3]);

const fn nothing(_: &mut Program) {}

/// The kernel does this before it creates the name.
fn look_up(it: &mut Program) {
    it.try_call(calls::lookup(ROOT, "new")).unwrap_err();
}

fn rename(it: &mut Program) {
    let (from, to) = ((ROOT, "file"), (ROOT, "new"));
    it.call(calls::rename(from, to, RenameMode::Replace));
}

fn mkdir(it: &mut Program) {
    let call = calls::make(it.directory, "new", FileKind::Directory);
    it.directory = calls::attr(it.try_call(call)).ino;
}

fn lock(it: &mut Program) {
    it.lock(LockKind::Exclusive);
}

fn close(it: &mut Program) {
    it.close(it.file);
}

fn append(it: &mut Program) {
    it.append(it.file, 100);
}

fn sqlite(it: &mut Program) {
    it.sqlite_transaction();
}

#[rustfmt::skip]
const ROWS: &[Row] = &[
    ("lookup of an absent name", nothing, look_up, [0, 0, 1]),
    ("create", look_up, |it| it.call(calls::create(ROOT, "new")), [1, 1, 1]),
    ("unlink", close, |it| it.call(calls::unlink(ROOT, "file")), [1, 1, 1]),
    // It reserves inode numbers, for this and later directories.
    ("the first mkdir in the root", look_up, mkdir, [2, 2, 2]),
    ("mkdir", mkdir, mkdir, [1, 1, 1]),
    ("chmod", nothing, Program::chmod, [1, 1, 1]),
    ("rename", look_up, rename, [1, 1, 1]),
    ("lock", nothing, lock, [1, 1, 1]),
    ("unlock", lock, Program::unlock, [1, 1, 1]),
    ("close", nothing, close, [0, 0, 0]),
    ("close with a lock", lock, close, [1, 1, 1]),
    ("close after an unlock", |it| { lock(it); it.unlock(); }, close, [0, 0, 0]),
    ("close after a small write", |it| it.write(it.inline, None, 100), |it| it.close(it.inline), [1, 1, 1]),
    ("rewrite 100 bytes with O_TRUNC", nothing, |it| it.rewrite(it.inline.0, 100), [1, 1, 1]),
    ("rewrite 16 KiB with O_TRUNC", nothing, |it| it.rewrite(it.file.0, 4 * PAGE), [1, 1, 1]),
    // The truncation, the allocation, the data and the size.
    ("rewrite 64 KiB with O_TRUNC", nothing, |it| it.rewrite(it.inline.0, 16 * PAGE), [4, 4, 4]),
    ("create, write 16 KiB, fsync", nothing, |it| it.create_synced(4 * PAGE), [2, 2, 2]),
    ("growth past 4 KiB, fsync", nothing, |it| it.append(it.inline, 2 * PAGE), [1, 1, 1]),
    ("append to 8 KiB, fsync", |it| it.rewrite(it.inline.0, 2 * PAGE), |it| it.append(it.inline, 100), [1, 1, 1]),
    // The allocation, the move and its commit, then the data and the size.
    ("growth past 32 KiB, fsync", nothing, |it| it.append(it.inline, 8 * PAGE), [5, 5, 5]),
    ("append to an inline file, fsync", nothing, |it| it.append(it.inline, 100), [1, 1, 1]),
    ("append to a chunk, fsync", nothing, append, [2, 2, 2]),
    ("a further append, fsync", |it| (0..2).for_each(|_| append(it)), append, [1, 1, 1]),
    // The journal's create, content and header, the database's pages, and the unlink. The locks are delegated by then.
    ("SQLite with a rollback journal", |it| (0..3).for_each(|_| sqlite(it)), sqlite, [5, 5, 5]),
];

#[test]
fn each_call_costs_its_entries_and_round_trips() {
    let mut wrong = Vec::new();
    for &(name, prepare, run, [entries, serial_entries, round_trips]) in ROWS {
        let mut program = Program::new(Config {
            request_latency: ROUND_TRIP,
            ..Config::at(Levels::BUILD.newest)
        });
        prepare(&mut program);
        program.start_counting();
        run(&mut program);
        let expected = Cost {
            entries: entries.into(),
            serial_entries: serial_entries.into(),
            round_trips: round_trips.into(),
        };
        let trace = format!("{:?}", program.cluster.trace.sent);
        let cost = program.cost();
        if cost != expected {
            wrong.push(format!(
                "{name}: {cost:?} instead of {expected:?}, by {trace}"
            ));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// For each of [`ROWS`], the syncs and round trips that it awaits in turn on a volume with replicated metadata.
const REPLICATED: [(&str, [u128; 2]); ROWS.len()] = [
    ("lookup of an absent name", [0, 1]),
    ("create", [0, 1]),
    ("unlink", [0, 1]),
    ("the first mkdir in the root", [1, 2]),
    ("mkdir", [0, 1]),
    ("chmod", [0, 1]),
    ("rename", [0, 1]),
    ("lock", [0, 1]),
    ("unlock", [0, 1]),
    ("close", [0, 0]),
    ("close with a lock", [0, 1]),
    ("close after an unlock", [0, 0]),
    ("close after a small write", [0, 1]),
    ("rewrite 100 bytes with O_TRUNC", [0, 1]),
    ("rewrite 16 KiB with O_TRUNC", [0, 1]),
    ("rewrite 64 KiB with O_TRUNC", [2, 4]),
    ("create, write 16 KiB, fsync", [1, 2]),
    ("growth past 4 KiB, fsync", [1, 1]),
    ("append to 8 KiB, fsync", [1, 1]),
    ("growth past 32 KiB, fsync", [5, 5]),
    ("append to an inline file, fsync", [1, 1]),
    ("append to a chunk, fsync", [2, 2]),
    ("a further append, fsync", [1, 1]),
    ("SQLite with a rollback journal", [3, 5]),
];

#[test]
fn replicated_metadata_awaits_these_syncs_and_round_trips() {
    const SYNC: Duration = ROUND_TRIP;
    // So short that the elapsed time tells both counts.
    const LINK: Duration = Duration::from_micros(100);
    let measure = |&(name, prepare, run, _): &Row| {
        let mut program = Program::new(Config {
            settings: VolumeSettings::default().with(Setting::ReplicatedMetadata, true),
            request_latency: LINK,
            sync: SYNC,
            ..Config::at(Levels::BUILD.newest)
        });
        prepare(&mut program);
        program.cluster.pass(SYNC * 2);
        program.start_counting();
        run(&mut program);
        let elapsed = program.cluster.now.mono.since(program.began).as_nanos();
        let (syncs, rest) = (elapsed / SYNC.as_nanos(), elapsed % SYNC.as_nanos());
        (name, [syncs, rest / LINK.as_nanos()])
    };
    assert_eq!(Vec::from_iter(ROWS.iter().map(measure)), REPLICATED);
}
