//! Batches and reserved chunks against real regions: the log entries of common programs, and what can interrupt a batch.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use polyfs_client::port::Input;
use polyfs_region::audit::Auditor;
use polyfs_region::{self as region, garbage};
use polyfs_schema::attr::{Attr, FileKind, SetAttr, SetTime};
use polyfs_schema::command::{Applied, CommandBody};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::limits::COMMITS_EXPECTED_FOR;
use polyfs_schema::place::{Ino, NameHash};
use polyfs_schema::request::{Answer, ChunkName, MetaOp, Refusal, RequestBody};
use polyfs_schema::security::Rights;
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::{Call, LockOwner, OpenFlags, Outcome, RenameMode, Reply};
use polyfs_schema::volume::{Allowance, QuotaSource, Setting, Usage, VolumeSettings};

use crate::calls::{self, File, new_inode};
use crate::cluster::{Cluster, Config, META, Packet, ROOT, SALT};

const LINGER: Duration = Duration::from_millis(2);
const ARCHIVED: Timestamp = Timestamp {
    seconds: 7,
    nanos: 0,
};
const INLINE: usize = 4096;
const CHUNKED: usize = 9000;

fn setup_at() -> Cluster {
    // Only on an exclusive volume does a write-back outlast close(2), so that a create can join it.
    let mut cluster = Cluster::new(Config {
        settings: VolumeSettings::default().with(Setting::Exclusive, true),
        ..Config::at(Level::BASE)
    });
    // The first file admits the session.
    let file = written(&mut cluster, "first", 1);
    fsync(&mut cluster, file).unwrap();
    cluster.trace.entries.clear();
    cluster
}

fn setup() -> Cluster {
    setup_at()
}

/// The number of log entries since the last call.
fn entries(cluster: &mut Cluster) -> usize {
    std::mem::take(&mut cluster.trace.entries).len()
}

fn create(name: &str) -> Call {
    let new = new_inode(FileKind::Regular, 0o600);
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

fn write(cluster: &mut Cluster, file: File, offset: u64, len: usize) {
    let data = vec![7; len].into();
    cluster
        .call(calls::write(file, Some(offset), data))
        .unwrap();
}

fn written(cluster: &mut Cluster, name: &str, len: usize) -> File {
    let Ok(Reply::Created(attr, handle)) = cluster.call(create(name)) else {
        panic!("cannot create {name}");
    };
    write(cluster, (attr.ino, handle), 0, len);
    (attr.ino, handle)
}

fn fsync(cluster: &mut Cluster, (ino, handle): File) -> Outcome {
    cluster.call(calls::fdatasync(ino, Some(handle)))
}

fn close(cluster: &mut Cluster, (ino, handle): File) {
    cluster
        .call(calls::flush((ino, handle), LockOwner(1)))
        .unwrap();
    cluster.call(calls::release((ino, handle))).unwrap();
}

fn closed(cluster: &mut Cluster, name: &str, len: usize) -> Ino {
    let file = written(cluster, name, len);
    close(cluster, file);
    file.0
}

fn set_attr(ino: Ino, change: fn(&mut SetAttr)) -> Call {
    let mut set = SetAttr::default();
    change(&mut set);
    calls::set_attr(ino, set)
}

fn utimens(ino: Ino) -> Call {
    set_attr(ino, |set| set.mtime = Some(SetTime::To(ARCHIVED)))
}

fn unlink(cluster: &mut Cluster, name: &str) {
    cluster.call(calls::unlink(ROOT, name)).unwrap();
}

/// The attributes in the first region's state.
fn stored(cluster: &mut Cluster, ino: Ino) -> Attr {
    let kind = polyfs_schema::request::LeaseKind::Shared;
    let grant = region::query::grant(
        &cluster.region(META).state,
        ino,
        kind,
        polyfs_schema::request::LeaseSerial::default(),
    );
    grant.unwrap().unwrap().attr
}

fn apply(cluster: &mut Cluster, op: MetaOp) -> Applied {
    cluster.apply(SessionId(1), CommandBody::Meta(op), &Bytes::new())
}

fn take_over(cluster: &mut Cluster, ino: Ino) {
    apply(
        cluster,
        MetaOp::Takeover {
            ino,
            dead: SessionId(1),
        },
    );
}

fn garbage(cluster: &mut Cluster) -> Vec<ChunkName> {
    garbage::list(&cluster.region(META).state, 9).unwrap()
}

const fn reserved(ino: Ino) -> ChunkName {
    ChunkName {
        ino,
        version: 1,
        number: 0,
    }
}

fn batches(cluster: &Cluster) -> Vec<MetaOp> {
    let batch = |body: &RequestBody| match body {
        RequestBody::MetaOp(op @ MetaOp::Batch(_)) => Some(op.clone()),
        _ => None,
    };
    cluster.trace.requests().filter_map(batch).collect()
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
    for (len, copied) in [(INLINE, 3), (CHUNKED, 4), (1 << 20, 4)] {
        for is_tar in [false, true] {
            let cluster = &mut setup_at();
            cluster.pass(COMMITS_EXPECTED_FOR);
            let (ino, handle) = written(cluster, "a", len);
            assert_eq!(
                cluster.call(utimens(ino)),
                Ok(Reply::Attr(stored(cluster, ino)))
            );
            if is_tar {
                cluster
                    .call(set_attr(ino, |set| set.uid = Some(3)))
                    .unwrap();
            }
            cluster
                .call(set_attr(ino, |set| set.mode = Some(0o644)))
                .unwrap();
            let read = cluster.call(calls::read((ino, handle), 0, 1 << 20));
            assert!(read == Ok(Reply::Data(vec![7; len].into())));
            close(cluster, (ino, handle));
            cluster.pass(Duration::from_millis(1100));
            assert_eq!(
                entries(cluster),
                copied + usize::from(is_tar),
                "{len} bytes"
            );
            let attr = stored(cluster, ino);
            assert_eq!(
                (attr.size, attr.mtime, attr.mode),
                (len as u64, ARCHIVED, 0o644)
            );
            assert_eq!(garbage(cluster), []);
        }
    }
}

#[test]
fn the_chunks_of_a_large_file_take_three_entries_only_just_after_a_commit() {
    let count = |pause, len| {
        let cluster = &mut setup();
        cluster.pass(pause);
        let file = written(cluster, "a", len);
        fsync(cluster, file).unwrap();
        entries(cluster)
    };
    for (len, further) in [(1 << 20, 0), (2 << 20, 4)] {
        let alone = count(COMMITS_EXPECTED_FOR, len);
        assert_eq!(count(Duration::ZERO, len), alone + further);
    }
}

#[test]
fn a_checkout_needs_one_metadata_entry_per_file() {
    for (len, each) in [(INLINE, 1), (CHUNKED, 2)] {
        let cluster = &mut setup();
        cluster.trace.sent.clear();
        let files: Vec<_> = (0..20)
            .map(|number| closed(cluster, &format!("n{number}"), len))
            .collect();
        cluster.pass(LINGER);
        assert_eq!(entries(cluster), 20 * each + 1);
        assert_eq!(
            cluster.trace.sent.len(),
            20 * each + 1,
            "each create brings its lease"
        );
        assert!(
            files
                .iter()
                .all(|ino| stored(cluster, *ino).size == len as u64)
        );
    }
}

#[test]
fn on_a_shared_volume_close_commits_the_file_and_a_checkout_needs_one_more_entry_for_each() {
    for (len, each) in [(INLINE, 2), (CHUNKED, 3)] {
        let cluster = &mut setup();
        cluster.clients[0].set_volume_settings(VolumeSettings::default());
        for number in 0..20 {
            let ino = closed(cluster, &format!("n{number}"), len);
            assert_eq!(stored(cluster, ino).size, len as u64);
        }
        cluster.pass(LINGER);
        assert_eq!(entries(cluster), 20 * each);
    }
}

#[test]
fn database_commits_need_no_allocation() {
    let cluster = &mut setup();
    let small = written(cluster, "small", INLINE);
    fsync(cluster, small).unwrap();
    assert_eq!(entries(cluster), 2);
    let database = written(cluster, "db", 8192);
    fsync(cluster, database).unwrap();
    assert_eq!(entries(cluster), 3);

    // SQLite with a rollback journal, as root.
    let journal = written(cluster, "db-journal", 0);
    cluster
        .call(set_attr(journal.0, |set| set.uid = Some(0)))
        .unwrap();
    for (file, len) in [(journal, 8720), (journal, 12), (database, 8192)] {
        write(cluster, file, 0, len);
        fsync(cluster, file).unwrap();
    }
    close(cluster, journal);
    unlink(cluster, "db-journal");
    assert_eq!(entries(cluster), 7);

    // PostgreSQL overwrites a preallocated log.
    write(cluster, database, 0, 8192);
    fsync(cluster, database).unwrap();
    assert_eq!(entries(cluster), 1);
}

#[test]
fn a_call_that_needs_a_closed_file_does_not_wait_for_the_timer() {
    let calls: [fn(Ino) -> Call; 4] = [
        utimens,
        |ino| calls::fsync(ino, None),
        |_| Call::SYNC_MOUNT,
        |_| calls::rename((ROOT, "a"), (ROOT, "b"), RenameMode::NoReplace),
    ];
    for (call, expected) in calls.into_iter().zip([2, 2, 2, 3]) {
        let cluster = &mut setup();
        let ino = closed(cluster, "a", 5);
        assert_eq!(stored(cluster, ino).size, 0);
        cluster.call(call(ino)).unwrap();
        assert_eq!((stored(cluster, ino).size, entries(cluster)), (5, expected));
    }
}

#[test]
fn the_size_is_committed_only_after_the_reserved_chunk_is_written() {
    let cluster = &mut setup();
    let (ino, _) = written(cluster, "a", CHUNKED);
    cluster.network.hold(Packet::is_response);
    let call = cluster.start(utimens(ino));
    assert!(matches!(
        cluster.trace.entries[..],
        [_, CommandBody::Data(_)]
    ));
    assert!(
        Auditor::at_rest(&[&cluster.region(META).state])
            .unwrap()
            .claims(&reserved(ino))
    );
    cluster.release_held();
    cluster.finish(call).unwrap();
    assert_eq!(stored(cluster, ino).size, CHUNKED as u64);
    let repeated = batches(cluster).remove(0);
    assert_eq!(
        apply(cluster, repeated),
        Applied::Answer(Answer::Refused(Refusal::NoLease)),
        "one claim only"
    );
}

#[test]
fn an_unclaimed_reservation_becomes_garbage() {
    let cluster = &mut setup();
    let fenced = closed(cluster, "a", CHUNKED);
    take_over(cluster, fenced);
    assert_eq!(
        garbage(cluster),
        [reserved(fenced)],
        "the reserved chunk leaks"
    );
    cluster.pass(LINGER);
    cluster.pass(LINGER);
    assert_eq!(stored(cluster, fenced).size, CHUNKED as u64);
    let census = Auditor::at_rest(&[&cluster.region(META).state]).unwrap();
    assert!(census.written().map(|chunk| chunk.version).eq([2]));

    let cluster = &mut setup();
    let (unlinked, _) = written(cluster, "a", CHUNKED);
    unlink(cluster, "a");
    apply(
        cluster,
        MetaOp::NotOpen {
            inos: vec![unlinked],
        },
    );
    assert_eq!(garbage(cluster), [reserved(unlinked)]);
}

#[test]
fn a_refused_write_back_stops_the_batch_and_stays_ahead_of_its_follow_up() {
    for len in [INLINE, CHUNKED] {
        let cluster = &mut setup();
        let (ino, _) = written(cluster, "a", len);
        take_over(cluster, ino);
        cluster.call(utimens(ino)).unwrap();
        let attr = stored(cluster, ino);
        assert_eq!((attr.size, attr.mtime), (len as u64, ARCHIVED));

        let ino = closed(cluster, "b", len);
        take_over(cluster, ino);
        cluster.call(create("c")).unwrap();
        cluster.pass(LINGER);
        assert_eq!(stored(cluster, ino).size, len as u64);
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
        let cluster = &mut setup();
        let ino = closed(cluster, "a", CHUNKED);
        cluster
            .region(META)
            .leader
            .set_quotas(Arc::new(NoMoreFiles));
        let call = cluster.start(create(name));
        assert_eq!(cluster.finish(call), Err(error));
        assert_eq!(stored(cluster, ino).size, CHUNKED as u64);
    }
}

#[test]
fn a_create_that_is_refused_after_its_timeout_loses_no_data_either() {
    let cluster = &mut setup();
    let ino = closed(cluster, "a", 5);
    cluster
        .region(META)
        .leader
        .set_quotas(Arc::new(NoMoreFiles));
    cluster.network.hold(Packet::is_response);
    let call = cluster.start(create("b"));
    assert_eq!(cluster.finish(call), Err(FsError::Io));
    cluster.release_held();
    let call = cluster.start(Call::SYNC_MOUNT);
    assert_eq!(cluster.finish(call), Ok(Reply::Done));
    assert_eq!(cluster.clients[0].write_losses(), 0);
    assert_eq!(stored(cluster, ino).size, 5);
}

#[test]
fn a_token_needs_write_access_to_the_volume() {
    for (volume, read_only, error) in [
        (1, false, None),
        (1, true, Some(FsError::ReadOnly)),
        (2, false, Some(FsError::Access)),
    ] {
        let cluster = &mut setup();
        let ino = closed(cluster, "a", 5);
        cluster.rights = Some(Rights {
            volume: VolumeId(volume),
            read_only,
        });
        assert_eq!(cluster.call(create("b")).err(), error);
        assert_eq!(stored(cluster, ino).size == 5, error.is_none());
    }
}

#[test]
fn a_batch_is_repeated_unchanged_after_a_split_and_applied_once() {
    for was_applied in [false, true] {
        let cluster = &mut setup();
        let ino = closed(cluster, &name_in_half(false), 5);
        if !was_applied {
            cluster.split_root(&[128]);
        }
        cluster.network.hold(Packet::is_response);
        let call = cluster.start(create(&name_in_half(true)));
        cluster.network.take_held();
        if was_applied {
            cluster.split_root(&[128]);
        }
        cluster.finish(call).unwrap();
        let sent = batches(cluster);
        assert!(sent.len() > 1 && sent.iter().all(|batch| *batch == sent[0]));
        assert_eq!(stored(cluster, ino).change, 2);
        let creates = cluster
            .trace
            .entries
            .iter()
            .filter(|body| matches!(body, CommandBody::Meta(MetaOp::Make { .. })));
        assert_eq!(creates.count(), if was_applied { 1 } else { 2 });
    }
}

#[test]
fn a_call_times_out_and_its_write_back_continues_under_the_same_slot() {
    let cluster = &mut setup();
    let file = written(cluster, "a", 5);
    cluster.network.hold(Packet::is_response);
    let call = cluster.start(utimens(file.0));
    assert_eq!(cluster.finish(call), Err(FsError::Io));
    cluster.network.take_held();
    let call = cluster.start(calls::fsync(file.0, Some(file.1)));
    assert_eq!(cluster.finish(call), Ok(Reply::Done));
    assert!(
        matches!(batches(cluster).last(), Some(MetaOp::Batch(batch)) if batch.follow_up.is_none())
    );
    assert_eq!(stored(cluster, file.0).change, 3);
}

#[test]
fn a_batch_that_was_applied_before_its_session_ended_is_no_conflict() {
    for len in [INLINE, CHUNKED] {
        let cluster = &mut setup();
        let ino = closed(cluster, "a", len);
        cluster.network.hold(Packet::is_response);
        let call = cluster.start(utimens(ino));
        let Some(Input::Answer {
            message, payload, ..
        }) = cluster.network.take_held().pop()
        else {
            panic!("no response");
        };
        take_over(cluster, ino);
        apply(
            cluster,
            MetaOp::EndSession {
                session: SessionId(1),
                unheard: false,
            },
        );
        cluster.restart_leader(META);
        cluster.input(Input::Answer {
            message,
            answer: Answer::Refused(Refusal::SessionEnded),
            payload,
        });
        assert_eq!(cluster.finish(call), Err(FsError::Io));
        let call = cluster.start(calls::fsync(ino, None));
        assert_eq!(cluster.finish(call), Ok(Reply::Done));
        assert_eq!(cluster.clients[0].write_losses(), 0);
    }
}
