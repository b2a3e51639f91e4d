//! File handles: which errors each reports, and how open and O_APPEND apply to each.

use std::time::Duration;

use polyfs_schema::error::FsError;
use polyfs_schema::limits::SESSION_RENEWAL;
use polyfs_schema::vfs::{Call, LockOwner, OpenFlags, Reply};

use super::script::{
    BOTH, OUT_OF_SPACE, SECOND, open, read, reports_closed, rewrite, take_over, with_content,
    with_file, write,
};
use crate::calls;
use crate::cluster::{Cluster, ROOT};

/// Neither fsync(2) of one descriptor nor a child's close of an inherited one consumes the error for the others.
#[test]
fn each_descriptor_reports_a_lost_write() {
    let (mut net, file) = with_file(1, 16);
    let handles = [file.1, open(&mut net, 0, file.0, BOTH).1];
    write(&mut net, 0, file, 0, b"mine");
    take_over(&mut net, file.0, rewrite);
    net.pass(Duration::from_secs(4));
    let child_closes = calls::flush((file.0, handles[1]), LockOwner(2));
    assert_eq!(net.call(child_closes), Err(FsError::Io));
    let mut sync = |handle| {
        let call = calls::fdatasync(file.0, Some(handle));
        net.call(call)
    };
    for handle in handles {
        assert_eq!(sync(handle), Err(FsError::Io));
        assert_eq!(sync(handle), Ok(Reply::Done), "once");
    }
}

/// As with cp(1) and then sync(1) of the copy: the writer has exited by the time the data is lost.
#[test]
fn a_later_open_reports_a_lost_write() {
    let (mut net, file) = with_file(1, 21);
    write(&mut net, 0, file, 0, b"mine");
    take_over(&mut net, file.0, rewrite);
    let close = calls::release(file);
    assert_eq!(net.call(close), Ok(Reply::Done));
    net.pass(Duration::from_secs(4));
    for told in [Err(FsError::Io), Ok(Reply::Done)] {
        let sync = calls::fsync(file.0, Some(open(&mut net, 0, file.0, BOTH).1));
        assert_eq!(net.call(sync), told);
    }
}

/// Such a write comes from a mapping of a file opened with O_APPEND, or after O_APPEND was cleared.
#[test]
fn a_write_with_an_offset_is_not_appended() {
    let (mut net, file) = with_file(1, 17);
    write(&mut net, 0, file, 0, b"12345678");
    let append = OpenFlags {
        append: true,
        ..BOTH
    };
    let appender = open(&mut net, 0, file.0, append);
    write(&mut net, 0, appender, 0, b"x");
    assert_eq!(&read(&mut net, 0, file, 0, 20)[..], b"x2345678");
}

/// The kernel releases only the handles of successful opens.
#[test]
fn an_open_that_could_not_truncate_leaves_nothing_open() {
    let (mut net, file) = with_content(1, 18, &[1; 2 << 20]);
    let release = calls::release(file);
    assert_eq!(net.call(release), Ok(Reply::Done));
    net.faults.partitioned = true;
    let truncate = Call::Open {
        ino: file.0,
        flags: OpenFlags {
            truncate: true,
            ..BOTH
        },
    };
    assert!(net.call(truncate).is_err());
    net.faults.partitioned = false;
    net.pass(Duration::from_secs(8));
    assert!(reports_closed(&mut net, file.0));
}

#[test]
fn a_directory_is_open_while_it_is_listed() {
    let mut net = Cluster::seeded(1, 19);
    let Ok(Reply::Opened(handle)) = net.call(Call::OpenDir { ino: ROOT }) else {
        panic!("not opened");
    };
    assert!(!reports_closed(&mut net, ROOT));
    let close = Call::ReleaseDir { handle };
    assert_eq!(net.call(close), Ok(Reply::Done));
    assert!(reports_closed(&mut net, ROOT));
}

/// cp(1) checks the result of close(2), and nothing later.
#[test]
fn close_waits_for_write_back_when_space_is_low() {
    for out_of_space in [false, true] {
        let (mut net, file) = with_file(1, 7);
        net.pass(SESSION_RENEWAL);
        net.master.low_on_space = true;
        net.pass(SESSION_RENEWAL + Duration::from_millis(50));
        net.faults.data_response = OUT_OF_SPACE.filter(|_| out_of_space);
        write(&mut net, 0, file, 0, &[1; 39_000]);
        let (ino, handle) = file;
        let owner = LockOwner(7);
        let close = Call::Flush { ino, handle, owner };
        let began = net.now.mono;
        let expected = if out_of_space {
            Err(FsError::NoSpace)
        } else {
            Ok(Reply::Done)
        };
        assert_eq!(net.call(close.clone()), expected);
        assert!(net.now.mono.since(began) < SECOND);
        assert_eq!(net.chunks().count() == 0, out_of_space);
        assert_eq!(net.call(close), Ok(Reply::Done), "reported once");
    }
}

/// An earlier copy of the request may still be applied. The write waits for that, but not until the call's deadline.
#[test]
fn enospc_is_reported_soon_while_an_earlier_copy_is_in_flight() {
    let (mut net, file) = with_file(1, 8);
    write(&mut net, 0, file, 0, &[1; 39_000]);
    net.faults.nodes_unreachable = true;
    let sync = calls::fdatasync(file.0, None);
    let sync = net.start(sync);
    net.pass(SECOND);
    net.faults.nodes_unreachable = false;
    net.faults.data_response = OUT_OF_SPACE;
    net.pass(Duration::from_secs(6));
    assert_eq!(net.outcome(sync), Some(Err(FsError::NoSpace)));
}

#[test]
fn a_write_reports_that_an_earlier_one_found_no_space() {
    let (mut net, (ino, handle)) = with_file(1, 7);
    net.faults.data_response = OUT_OF_SPACE;
    write(&mut net, 0, (ino, handle), 0, &[1; 39_000]);
    net.pass(Duration::from_secs(3));
    net.faults.data_response = None;
    let next = calls::write((ino, handle), Some(0), "x".into());
    assert_eq!(net.call(next.clone()), Err(FsError::NoSpace));
    assert_eq!(net.call(next), Ok(Reply::Written(1)));
    let fsync = calls::fsync(ino, Some(handle));
    assert_eq!(net.call(fsync), Err(FsError::NoSpace));
}
