//! Open tails against real regions: when a mount opens one, and what makes it close one (P17).

use std::sync::Arc;
use std::time::Duration;

use polyfs_client::port::{CallId, Input};
use polyfs_region::offline;
use polyfs_schema::command::CommandBody;
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::limits::LEASE_TERM;
use polyfs_schema::place::Ino;
use polyfs_schema::request::DataOp;
use polyfs_schema::snapshot::{Era, EraNotice, VolumeEra};
use polyfs_schema::vfs::{Call, OpenFlags, Reply};
use polyfs_schema::volume::{Allowance, QuotaSource, Usage};

use crate::calls::{self, File};
use crate::cluster::{Cluster, META, ROOT};

const RECORD_BYTES: u64 = 5000;

fn create(cluster: &mut Cluster) -> File {
    calls::created(cluster.call(calls::create(ROOT, "log")))
}

/// Returns the fsync.
fn start_append(cluster: &mut Cluster, (ino, handle): File) -> CallId {
    let write = calls::write((ino, handle), None, vec![7; RECORD_BYTES as usize].into());
    cluster.call(write).unwrap();
    cluster.start(calls::fsync(ino, Some(handle)))
}

/// A new file with four synced appends.
fn appended(prepare: fn(&mut Cluster)) -> (Cluster, File) {
    let mut cluster = Cluster::at(Level::BASE);
    prepare(&mut cluster);
    let file = create(&mut cluster);
    for _ in 0..4 {
        let sync = start_append(&mut cluster, file);
        assert_eq!(cluster.take_outcome(sync), Some(Ok(Reply::Done)));
    }
    (cluster, file)
}

fn committed_size(cluster: &mut Cluster, ino: Ino) -> u64 {
    let inode = offline::inode(&cluster.region(META).state, ino).unwrap();
    inode.unwrap().attr.size
}

#[test]
fn an_append_is_one_entry_and_its_size_follows_within_a_second() {
    let (mut cluster, file @ (ino, _)) = appended(|_| {});
    cluster.trace.entries.clear();
    start_append(&mut cluster, file);
    let is_append = matches!(
        cluster.trace.entries[..],
        [CommandBody::Data(DataOp::Append { .. })]
    );
    assert!(is_append, "{:?}", cluster.trace.entries);
    let Ok(Reply::Attr(attr)) = cluster.call(Call::GetAttr { ino }) else {
        panic!("cannot stat the file");
    };
    assert_eq!(attr.size, 5 * RECORD_BYTES);
    assert!(attr.allocated >= attr.size);
    assert_eq!(committed_size(&mut cluster, ino), RECORD_BYTES);
    cluster.pass(Duration::from_secs(1));
    assert_eq!(committed_size(&mut cluster, ino), 5 * RECORD_BYTES);
}

#[test]
fn a_mount_with_an_open_tail_regains_its_lease_as_a_writer() {
    let (mut cluster, (ino, handle)) = appended(|_| {});
    // A pause outlasts the lease, and a read precedes the next tick.
    cluster.now.mono = cluster.now.mono + 2 * LEASE_TERM;
    cluster.trace.sent.clear();
    let flags = OpenFlags {
        write: false,
        ..OpenFlags::READ_WRITE
    };
    cluster.start(Call::Open { ino, flags });
    let read = cluster.start(calls::read((ino, handle), 3 * RECORD_BYTES, 4096));
    for _ in 0..50 {
        cluster.pass(Duration::from_millis(100));
    }
    assert!(matches!(cluster.take_outcome(read), Some(Ok(_))));
    let size = committed_size(&mut cluster, ino);
    assert_eq!(size, 4 * RECORD_BYTES, "{:?}", cluster.trace.sent);
}

#[derive(Debug)]
struct NearlyFull;

impl QuotaSource for NearlyFull {
    fn allowance(&self, _: VolumeId) -> Allowance {
        Allowance::Left(Usage {
            bytes: 8 << 20,
            files: 100,
        })
    }
}

#[test]
fn no_tail_is_opened_near_a_quota() {
    let (mut cluster, (ino, _)) = appended(|cluster| {
        cluster.region(META).leader.set_quotas(Arc::new(NearlyFull));
    });
    let size = committed_size(&mut cluster, ino);
    assert_eq!(size, 4 * RECORD_BYTES, "a tail was opened");
}

#[test]
fn a_mount_with_an_open_tail_refuses_a_hold() {
    let (mut cluster, file) = appended(|_| {});
    let notice = EraNotice::Hold(VolumeEra {
        volume: VolumeId(1),
        era: Era(1),
    });
    let session = SessionId(1);
    cluster.input(Input::Era { session, notice });
    // A mount that holds sends no change.
    let sync = start_append(&mut cluster, file);
    let outcome = cluster.take_outcome(sync);
    assert_eq!(
        outcome,
        Some(Ok(Reply::Done)),
        "the snapshot would lack appends"
    );
}
