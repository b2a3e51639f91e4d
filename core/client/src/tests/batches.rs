//! Batches and reserved chunks against real regions: the log entries of common programs, and what can interrupt a batch.

use alloc::format;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_region::audit::Census;
use polyfs_region::{self as region, garbage};
use polyfs_schema::attr::{Attr, FileKind, NewInode, SetAttr, SetTime};
use polyfs_schema::command::{Applied, Command, CommandBody};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Renewal, SessionId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::place::{Ino, NameHash};
use polyfs_schema::request::{Answer, ChunkName, MetaOp, Refusal, RequestBody};
use polyfs_schema::security::Rights;
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::{Call, Handle, LockOwner, OpenFlags, Outcome, RenameMode, Reply};
use polyfs_schema::volume::{Allowance, QuotaSource, Usage};

use super::real::{ROOT, Real, SALT};
use crate::port::{CallId, Input};

type File = (Ino, Handle);

const LINGER: Duration = Duration::from_millis(2);
const ARCHIVED: Timestamp = Timestamp {
    seconds: 7,
    nanos: 0,
};
const INLINE: usize = 4096;
const CHUNKED: usize = 9000;

fn cluster_at(level: Level) -> Real {
    let mut real = Real::with_data_region();
    real.set_level(level);
    // The first file admits the session.
    let file = written(&mut real, "first", 1);
    fsync(&mut real, file).unwrap();
    real.logged.clear();
    real
}

fn cluster() -> Real {
    cluster_at(Level::BATCHES)
}

/// The number of log entries since the last call.
fn entries(real: &mut Real) -> usize {
    core::mem::take(&mut real.logged).len()
}

fn create(name: &str) -> Call {
    let new = NewInode {
        kind: FileKind::Regular,
        mode: 0o600,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: Bytes::new(),
    };
    let flags = OpenFlags {
        exclusive: true,
        ..OpenFlags::READ_WRITE
    };
    Call::Create {
        dir: ROOT,
        name: name.into(),
        new,
        flags,
    }
}

fn write(real: &mut Real, (ino, handle): File, offset: u64, len: usize) {
    let data = vec![7; len].into();
    real.call(Call::Write {
        ino,
        handle,
        offset: Some(offset),
        data,
        mapped: false,
    })
    .unwrap();
}

fn written(real: &mut Real, name: &str, len: usize) -> File {
    let Ok(Reply::Created(attr, handle)) = real.call(create(name)) else {
        panic!("cannot create {name}");
    };
    write(real, (attr.ino, handle), 0, len);
    (attr.ino, handle)
}

fn fsync(real: &mut Real, (ino, handle): File) -> Outcome {
    real.call(Call::Sync {
        ino,
        handle: Some(handle),
        data_only: true,
    })
}

fn close(real: &mut Real, (ino, handle): File) {
    real.call(Call::Flush {
        ino,
        handle,
        owner: LockOwner(1),
    })
    .unwrap();
    real.call(Call::Release {
        ino,
        handle,
        owner: None,
    })
    .unwrap();
}

fn closed(real: &mut Real, name: &str, len: usize) -> Ino {
    let file = written(real, name, len);
    close(real, file);
    file.0
}

fn set_attr(ino: Ino, change: fn(&mut SetAttr)) -> Call {
    let mut set = SetAttr::default();
    change(&mut set);
    Call::SetAttr {
        ino,
        set,
        size: None,
        handle: None,
    }
}

fn utimens(ino: Ino) -> Call {
    set_attr(ino, |set| set.mtime = Some(SetTime::To(ARCHIVED)))
}

fn unlink(real: &mut Real, name: &str) {
    real.call(Call::Unlink {
        dir: ROOT,
        name: name.into(),
    })
    .unwrap();
}

/// The attributes in the first region's state.
fn stored(real: &mut Real, ino: Ino) -> Attr {
    let kind = polyfs_schema::request::LeaseKind::Shared;
    let grant = region::query::grant(
        &real.first_region().0,
        ino,
        kind,
        polyfs_schema::request::LeaseSerial::default(),
    );
    grant.unwrap().unwrap().attr
}

fn apply(real: &mut Real, op: MetaOp) -> Applied {
    let state = &mut real.first_region().0;
    let command = Command {
        epoch: region::descriptor(state).unwrap().epoch,
        session: SessionId(1),
        renewal: Renewal(1),
        slot: None,
        time: Timestamp::default(),
        unseen: Vec::new(),
        body: CommandBody::Meta(op),
    };
    region::apply(state, &command, &Bytes::new()).unwrap()
}

fn take_over(real: &mut Real, ino: Ino) {
    apply(
        real,
        MetaOp::Takeover {
            ino,
            dead: SessionId(1),
        },
    );
}

fn garbage(real: &mut Real) -> Vec<ChunkName> {
    garbage::list(&real.first_region().0, 9).unwrap()
}

const fn reserved(ino: Ino) -> ChunkName {
    ChunkName {
        ino,
        version: 1,
        number: 0,
    }
}

fn wait(real: &mut Real, call: CallId) -> Outcome {
    for _ in 0..400 {
        if let Some(outcome) = real.take_outcome(call) {
            return outcome;
        }
        real.pass(Duration::from_millis(100));
    }
    panic!("the call hangs");
}

fn batches(real: &Real) -> Vec<MetaOp> {
    let batch = |body: &RequestBody| match body {
        RequestBody::MetaOp(op @ MetaOp::Batch(_)) => Some(op.clone()),
        _ => None,
    };
    real.asked.iter().filter_map(batch).collect()
}

/// A name in the lower or upper half of the root's cells.
fn name_in_half(is_upper: bool) -> String {
    let fits = |name: &String| {
        (NameHash::of(SALT, name.as_bytes()).place(ROOT).0 % 256 >= 128) == is_upper
    };
    (0..99)
        .map(|number| format!("n{number}"))
        .find(fits)
        .unwrap()
}

#[test]
fn tar_needs_at_most_five_entries_per_file_and_cp_four() {
    for (level, len, copied) in [
        (Level::BATCHES, INLINE, 3),
        (Level::BATCHES, CHUNKED, 4),
        (Level::BATCHES, 1 << 20, 4),
        (Level::VOLUMES, INLINE, 4),
        (Level::VOLUMES, CHUNKED, 6),
    ] {
        for is_tar in [false, true] {
            let real = &mut cluster_at(level);
            let (ino, handle) = written(real, "a", len);
            assert_eq!(real.call(utimens(ino)), Ok(Reply::Attr(stored(real, ino))));
            if is_tar {
                real.call(set_attr(ino, |set| set.uid = Some(3))).unwrap();
            }
            real.call(set_attr(ino, |set| set.mode = Some(0o644)))
                .unwrap();
            let read = real.call(Call::Read {
                ino,
                handle,
                offset: 0,
                size: 1 << 20,
            });
            assert!(read == Ok(Reply::Data(vec![7; len].into())));
            close(real, (ino, handle));
            real.pass(Duration::from_millis(1100));
            assert_eq!(
                entries(real),
                copied + usize::from(is_tar),
                "{len} bytes at level {level}"
            );
            let attr = stored(real, ino);
            assert_eq!(
                (attr.size, attr.mtime, attr.mode),
                (len as u64, ARCHIVED, 0o644)
            );
            assert_eq!(garbage(real), []);
        }
    }
}

#[test]
fn a_checkout_needs_one_metadata_entry_per_file() {
    for (len, each) in [(INLINE, 1), (CHUNKED, 2)] {
        let real = &mut cluster();
        real.asked.clear();
        let files: Vec<_> = (0..20)
            .map(|number| closed(real, &format!("n{number}"), len))
            .collect();
        real.pass(LINGER);
        assert_eq!(entries(real), 20 * each + 1);
        assert_eq!(
            real.asked.len(),
            20 * each + 1,
            "each create brings its lease"
        );
        assert!(
            files
                .iter()
                .all(|ino| stored(real, *ino).size == len as u64)
        );
    }
}

#[test]
fn database_commits_need_no_allocation() {
    let real = &mut cluster();
    let small = written(real, "small", INLINE);
    fsync(real, small).unwrap();
    assert_eq!(entries(real), 2);
    let database = written(real, "db", 8192);
    fsync(real, database).unwrap();
    assert_eq!(entries(real), 3);

    // SQLite with a rollback journal, as root.
    let journal = written(real, "db-journal", 0);
    real.call(set_attr(journal.0, |set| set.uid = Some(0)))
        .unwrap();
    for (file, len) in [(journal, 8720), (journal, 12), (database, 8192)] {
        write(real, file, 0, len);
        fsync(real, file).unwrap();
    }
    close(real, journal);
    unlink(real, "db-journal");
    assert_eq!(entries(real), 7);

    // PostgreSQL overwrites a preallocated log.
    write(real, database, 0, 8192);
    fsync(real, database).unwrap();
    assert_eq!(entries(real), 1);
}

#[test]
fn a_call_that_needs_a_closed_file_does_not_wait_for_the_timer() {
    let calls: [fn(Ino) -> Call; 4] = [
        utimens,
        |ino| Call::Sync {
            ino,
            handle: None,
            data_only: false,
        },
        |_| Call::SYNC_MOUNT,
        |_| Call::Rename {
            dir: ROOT,
            name: "a".into(),
            to_dir: ROOT,
            to_name: "b".into(),
            mode: RenameMode::NoReplace,
            victim: None,
        },
    ];
    for (call, expected) in calls.into_iter().zip([2, 2, 2, 3]) {
        let real = &mut cluster();
        let ino = closed(real, "a", 5);
        assert_eq!(stored(real, ino).size, 0);
        real.call(call(ino)).unwrap();
        assert_eq!((stored(real, ino).size, entries(real)), (5, expected));
    }
}

#[test]
fn the_size_is_committed_only_after_the_reserved_chunk_is_written() {
    let real = &mut cluster();
    let (ino, _) = written(real, "a", CHUNKED);
    real.held_back = Some(Vec::new());
    let call = real.start(utimens(ino));
    assert!(matches!(real.logged[..], [_, CommandBody::Data(_)]));
    assert!(
        Census::at_rest(&[&real.first_region().0])
            .unwrap()
            .claims(&reserved(ino))
    );
    for response in real.held_back.take().unwrap() {
        real.input(response);
    }
    wait(real, call).unwrap();
    assert_eq!(stored(real, ino).size, CHUNKED as u64);
    let repeated = batches(real).remove(0);
    assert_eq!(
        apply(real, repeated),
        Applied::Answer(Answer::Refused(Refusal::NoLease)),
        "one claim only"
    );
}

#[test]
fn an_unclaimed_reservation_becomes_garbage() {
    let real = &mut cluster();
    let fenced = closed(real, "a", CHUNKED);
    take_over(real, fenced);
    assert_eq!(
        garbage(real),
        [reserved(fenced)],
        "the reserved chunk leaks"
    );
    real.pass(LINGER);
    real.pass(LINGER);
    assert_eq!(stored(real, fenced).size, CHUNKED as u64);
    let census = Census::at_rest(&[&real.first_region().0]).unwrap();
    assert!(census.written().map(|chunk| chunk.version).eq([2]));

    let real = &mut cluster();
    let (unlinked, _) = written(real, "a", CHUNKED);
    unlink(real, "a");
    apply(
        real,
        MetaOp::NotOpen {
            inos: vec![unlinked],
        },
    );
    assert_eq!(garbage(real), [reserved(unlinked)]);
}

#[test]
fn a_refused_write_back_stops_the_batch_and_stays_ahead_of_its_follow_up() {
    for len in [INLINE, CHUNKED] {
        let real = &mut cluster();
        let (ino, _) = written(real, "a", len);
        take_over(real, ino);
        real.call(utimens(ino)).unwrap();
        let attr = stored(real, ino);
        assert_eq!((attr.size, attr.mtime), (len as u64, ARCHIVED));

        let ino = closed(real, "b", len);
        take_over(real, ino);
        real.call(create("c")).unwrap();
        real.pass(LINGER);
        assert_eq!(stored(real, ino).size, len as u64);
    }
}

#[derive(Debug)]
struct NoMoreFiles;

impl QuotaSource for NoMoreFiles {
    fn allowance(&self, _: VolumeId) -> Allowance {
        Allowance::Left(Usage {
            bytes: 1 << 20,
            files: 0,
        })
    }
}

#[test]
fn a_failed_create_loses_no_data_of_the_previous_file() {
    for (name, error) in [("a", FsError::Exists), ("b", FsError::QuotaExceeded)] {
        let real = &mut cluster();
        let ino = closed(real, "a", CHUNKED);
        real.first_region().1.set_quotas(Arc::new(NoMoreFiles));
        let call = real.start(create(name));
        assert_eq!(wait(real, call), Err(error));
        assert_eq!(stored(real, ino).size, CHUNKED as u64);
    }
}

#[test]
fn a_create_that_is_refused_after_its_timeout_loses_no_data_either() {
    let real = &mut cluster();
    let ino = closed(real, "a", 5);
    real.first_region().1.set_quotas(Arc::new(NoMoreFiles));
    real.held_back = Some(Vec::new());
    let call = real.start(create("b"));
    assert_eq!(wait(real, call), Err(FsError::Io));
    for response in real.held_back.take().unwrap() {
        real.input(response);
    }
    let call = real.start(Call::SYNC_MOUNT);
    assert_eq!(wait(real, call), Ok(Reply::Done));
    assert_eq!(real.client.write_losses(), 0);
    assert_eq!(stored(real, ino).size, 5);
}

#[test]
fn a_token_needs_write_access_to_the_volume() {
    for (volume, read_only, error) in [
        (1, false, None),
        (1, true, Some(FsError::ReadOnly)),
        (2, false, Some(FsError::Access)),
    ] {
        let real = &mut cluster();
        let ino = closed(real, "a", 5);
        real.rights = Some(Rights {
            volume: VolumeId(volume),
            read_only,
        });
        assert_eq!(real.call(create("b")).err(), error);
        assert_eq!(stored(real, ino).size == 5, error.is_none());
    }
}

#[test]
fn a_batch_is_repeated_unchanged_after_a_split_and_applied_once() {
    for was_applied in [false, true] {
        let real = &mut cluster();
        let ino = closed(real, &name_in_half(false), 5);
        if !was_applied {
            real.split(1, &[128]);
        }
        real.held_back = Some(Vec::new());
        let call = real.start(create(&name_in_half(true)));
        real.held_back = None;
        if was_applied {
            real.split(1, &[128]);
        }
        wait(real, call).unwrap();
        let sent = batches(real);
        assert!(sent.len() > 1 && sent.iter().all(|batch| *batch == sent[0]));
        assert_eq!(stored(real, ino).change, 2);
        let creates = real
            .logged
            .iter()
            .filter(|body| matches!(body, CommandBody::Meta(MetaOp::Make { .. })));
        assert_eq!(creates.count(), if was_applied { 1 } else { 2 });
    }
}

#[test]
fn a_call_times_out_and_its_write_back_continues_under_the_same_slot() {
    let real = &mut cluster();
    let file = written(real, "a", 5);
    real.held_back = Some(Vec::new());
    let call = real.start(utimens(file.0));
    assert_eq!(wait(real, call), Err(FsError::Io));
    real.held_back = None;
    let call = real.start(Call::Sync {
        ino: file.0,
        handle: Some(file.1),
        data_only: false,
    });
    assert_eq!(wait(real, call), Ok(Reply::Done));
    assert!(
        matches!(batches(real).last(), Some(MetaOp::Batch(batch)) if batch.follow_up.is_none())
    );
    assert_eq!(stored(real, file.0).change, 3);
}

#[test]
fn a_batch_that_was_applied_before_its_session_ended_is_no_conflict() {
    for len in [INLINE, CHUNKED] {
        let real = &mut cluster();
        let ino = closed(real, "a", len);
        real.held_back = Some(Vec::new());
        let call = real.start(utimens(ino));
        let Some(Input::Answer {
            message, payload, ..
        }) = real.held_back.take().unwrap().pop()
        else {
            panic!("no response");
        };
        take_over(real, ino);
        apply(
            real,
            MetaOp::EndSession {
                session: SessionId(1),
                unheard: false,
            },
        );
        real.restart();
        real.input(Input::Answer {
            message,
            answer: Answer::Refused(Refusal::SessionEnded),
            payload,
        });
        assert_eq!(wait(real, call), Err(FsError::Io));
        let call = real.start(Call::Sync {
            ino,
            handle: None,
            data_only: false,
        });
        assert_eq!(wait(real, call), Ok(Reply::Done));
        assert_eq!(real.client.write_losses(), 0);
    }
}
