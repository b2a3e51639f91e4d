//! Open tails against real regions: when a mount opens one, and what makes it close one (P17).

use alloc::sync::Arc;
use alloc::vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_region::offline;
use polyfs_schema::attr::{FileKind, NewInode};
use polyfs_schema::command::CommandBody;
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::limits::LEASE_TERM;
use polyfs_schema::place::Ino;
use polyfs_schema::request::DataOp;
use polyfs_schema::snapshot::{Era, EraNotice, VolumeEra};
use polyfs_schema::vfs::{Call, Handle, OpenFlags, Reply};
use polyfs_schema::volume::{Allowance, QuotaSource, Usage};

use super::real::{ROOT, Real};
use crate::port::{CallId, Input};

const RECORD_BYTES: u64 = 5000;

type File = (Ino, Handle);

fn create(real: &mut Real) -> File {
    let new = NewInode {
        kind: FileKind::Regular,
        mode: 0o600,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: Bytes::new(),
    };
    let call = Call::Create {
        dir: ROOT,
        name: "log".into(),
        new,
        flags: OpenFlags::READ_WRITE,
    };
    let Ok(Reply::Created(attr, handle)) = real.call(call) else {
        panic!("cannot create the file");
    };
    (attr.ino, handle)
}

/// Returns the fsync.
fn start_append(real: &mut Real, (ino, handle): File) -> CallId {
    let write = Call::Write {
        ino,
        handle,
        offset: None,
        data: vec![7; RECORD_BYTES as usize].into(),
        mapped: false,
    };
    real.call(write).unwrap();
    real.start(Call::Sync {
        ino,
        handle: Some(handle),
        data_only: false,
    })
}

/// A new file with four synced appends.
fn appended(level: Level, prepare: fn(&mut Real)) -> (Real, File) {
    let mut real = Real::with_data_region();
    real.set_level(level);
    prepare(&mut real);
    let file = create(&mut real);
    for _ in 0..4 {
        let sync = start_append(&mut real, file);
        assert_eq!(real.take_outcome(sync), Some(Ok(Reply::Done)));
    }
    (real, file)
}

fn committed_size(real: &mut Real, ino: Ino) -> u64 {
    let inode = offline::inode(&real.first_region().0, ino).unwrap();
    inode.unwrap().attr.size
}

#[test]
fn an_append_is_one_entry_and_its_size_follows_within_a_second() {
    let (mut real, file @ (ino, _)) = appended(Level::INTEGRITY, |_| {});
    real.logged.clear();
    start_append(&mut real, file);
    let is_append = matches!(real.logged[..], [CommandBody::Data(DataOp::Append { .. })]);
    assert!(is_append, "{:?}", real.logged);
    let Ok(Reply::Attr(attr)) = real.call(Call::GetAttr { ino }) else {
        panic!("cannot stat the file");
    };
    assert_eq!(attr.size, 5 * RECORD_BYTES);
    assert!(attr.allocated >= attr.size);
    assert_eq!(committed_size(&mut real, ino), RECORD_BYTES);
    real.pass(Duration::from_secs(1));
    assert_eq!(committed_size(&mut real, ino), 5 * RECORD_BYTES);
}

#[test]
fn a_mount_with_an_open_tail_regains_its_lease_as_a_writer() {
    let (mut real, (ino, handle)) = appended(Level::INTEGRITY, |_| {});
    // A pause outlasts the lease, and a read precedes the next tick.
    real.now.mono = real.now.mono + 2 * LEASE_TERM;
    real.asked.clear();
    let flags = OpenFlags {
        write: false,
        ..OpenFlags::READ_WRITE
    };
    real.start(Call::Open { ino, flags });
    let read = real.start(Call::Read {
        ino,
        handle,
        offset: 3 * RECORD_BYTES,
        size: 4096,
    });
    for _ in 0..50 {
        real.pass(Duration::from_millis(100));
    }
    assert!(matches!(real.take_outcome(read), Some(Ok(_))));
    let size = committed_size(&mut real, ino);
    assert_eq!(size, 4 * RECORD_BYTES, "{:?}", real.asked);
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
fn no_tail_is_opened_near_a_quota_or_below_level_8() {
    let limited = appended(Level::INTEGRITY, |real| {
        real.first_region().1.set_quotas(Arc::new(NearlyFull));
    });
    for (mut real, (ino, _)) in [limited, appended(Level::ERASURE, |_| {})] {
        let size = committed_size(&mut real, ino);
        assert_eq!(size, 4 * RECORD_BYTES, "a tail was opened");
    }
}

#[test]
fn a_mount_with_an_open_tail_refuses_a_hold() {
    let (mut real, file) = appended(Level::INTEGRITY, |_| {});
    let notice = EraNotice::Hold(VolumeEra {
        volume: VolumeId(1),
        era: Era(1),
    });
    let session = SessionId(1);
    real.input(Input::Era { session, notice });
    // A mount that holds sends no change.
    let sync = start_append(&mut real, file);
    let outcome = real.take_outcome(sync);
    assert_eq!(
        outcome,
        Some(Ok(Reply::Done)),
        "the snapshot would lack appends"
    );
}
