//! File handles: which errors each reports, and how open and O_APPEND apply to each.

use std::time::Duration;

use polyfs_schema::error::FsError;
use polyfs_schema::limits::SESSION_RENEWAL;
use polyfs_schema::vfs::{Call, LockOwner, OpenFlags, Reply};

use super::cluster::ROOT;
use super::content::{BOTH, create, open, read, sync, write};
use super::harness::Net;

/// Neither fsync(2) of one descriptor nor a child's close of an inherited one consumes the error for the others.
#[test]
fn each_descriptor_reports_a_lost_write() {
    let mut net = Net::new(1, 16);
    let file = create(&mut net, 0);
    let handles = [file.1, open(&mut net, 0, file.0, BOTH)];
    write(&mut net, 0, file, 0, b"mine");
    net.lose_leases(|cluster| cluster.change_content(file.0));
    net.pass(Duration::from_secs(4));
    let child_closes = Call::Flush {
        ino: file.0,
        handle: handles[1],
        owner: LockOwner(2),
    };
    assert_eq!(net.call(0, child_closes), Err(FsError::Io));
    let mut sync = |handle| {
        let call = Call::Sync {
            ino: file.0,
            handle: Some(handle),
            data_only: true,
        };
        net.call(0, call)
    };
    for handle in handles {
        assert_eq!(sync(handle), Err(FsError::Io));
        assert_eq!(sync(handle), Ok(Reply::Done), "once");
    }
}

/// As with cp(1) and then sync(1) of the copy: the writer has exited by the time the data is lost.
#[test]
fn a_later_open_reports_a_lost_write() {
    let mut net = Net::new(1, 21);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, b"mine");
    net.lose_leases(|cluster| cluster.change_content(file.0));
    let close = Call::Release {
        ino: file.0,
        handle: file.1,
        owner: None,
    };
    assert_eq!(net.call(0, close), Ok(Reply::Done));
    net.pass(Duration::from_secs(4));
    for told in [Err(FsError::Io), Ok(Reply::Done)] {
        let sync = Call::Sync {
            ino: file.0,
            handle: Some(open(&mut net, 0, file.0, BOTH)),
            data_only: false,
        };
        assert_eq!(net.call(0, sync), told);
    }
}

/// Such a write comes from a mapping of a file opened with O_APPEND, or after O_APPEND was cleared.
#[test]
fn a_write_with_an_offset_is_not_appended() {
    let mut net = Net::new(1, 17);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, b"12345678");
    let append = OpenFlags {
        append: true,
        ..BOTH
    };
    let handle = open(&mut net, 0, file.0, append);
    write(&mut net, 0, (file.0, handle), 0, b"x");
    assert_eq!(&read(&mut net, 0, file, 0, 20)[..], b"x2345678");
}

/// The kernel releases only the handles of successful opens.
#[test]
fn an_open_that_could_not_truncate_leaves_nothing_open() {
    let mut net = Net::new(1, 18);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &[1; 9000]);
    sync(&mut net, 0, file.0);
    let release = Call::Release {
        ino: file.0,
        handle: file.1,
        owner: None,
    };
    assert_eq!(net.call(0, release), Ok(Reply::Done));
    net.partitioned = true;
    let truncate = Call::Open {
        ino: file.0,
        flags: OpenFlags {
            truncate: true,
            ..BOTH
        },
    };
    assert!(net.call(0, truncate).is_err());
    net.partitioned = false;
    net.pass(Duration::from_secs(8));
    assert!(net.reports_closed(0, file.0));
}

#[test]
fn a_directory_is_open_while_it_is_listed() {
    let mut net = Net::new(1, 19);
    let Ok(Reply::Opened(handle)) = net.call(0, Call::OpenDir { ino: ROOT }) else {
        panic!("not opened");
    };
    assert!(!net.reports_closed(0, ROOT));
    let close = Call::ReleaseDir { handle };
    assert_eq!(net.call(0, close), Ok(Reply::Done));
    assert!(net.reports_closed(0, ROOT));
}

/// cp(1) checks the result of close(2), and nothing later.
#[test]
fn close_waits_for_write_back_when_space_is_low() {
    for out_of_space in [false, true] {
        let mut net = Net::new(1, 7);
        let file = create(&mut net, 0);
        net.pass(SESSION_RENEWAL);
        net.cluster.low_on_space = true;
        net.pass(SESSION_RENEWAL + Duration::from_millis(50));
        net.cluster.out_of_space = out_of_space;
        write(&mut net, 0, file, 0, &[1; 9000]);
        let (ino, handle) = file;
        let owner = LockOwner(7);
        let close = Call::Flush { ino, handle, owner };
        let began = net.now;
        let expected = if out_of_space {
            Err(FsError::NoSpace)
        } else {
            Ok(Reply::Done)
        };
        assert_eq!(net.call(0, close.clone()), expected);
        assert!(net.now.since(began) < Duration::from_secs(1));
        assert_eq!(net.cluster.chunks.is_empty(), out_of_space);
        assert_eq!(net.call(0, close), Ok(Reply::Done), "reported once");
    }
}

/// An earlier copy of the request may still be applied. The write waits for that, but not until the call's deadline.
#[test]
fn enospc_is_reported_soon_while_an_earlier_copy_is_in_flight() {
    let mut net = Net::new(1, 8);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &[1; 9000]);
    net.nodes_unreachable = true;
    let sync = Call::Sync {
        ino: file.0,
        handle: None,
        data_only: true,
    };
    let sync = net.start(0, sync);
    net.pass(Duration::from_secs(1));
    net.nodes_unreachable = false;
    net.cluster.out_of_space = true;
    net.pass(Duration::from_secs(6));
    assert_eq!(net.outcomes.get(&(0, sync)), Some(&Err(FsError::NoSpace)));
}

#[test]
fn a_write_reports_that_an_earlier_one_found_no_space() {
    let mut net = Net::new(1, 7);
    let (ino, handle) = create(&mut net, 0);
    net.cluster.out_of_space = true;
    write(&mut net, 0, (ino, handle), 0, &[1; 9000]);
    net.pass(Duration::from_secs(3));
    net.cluster.out_of_space = false;
    let next = Call::Write {
        ino,
        handle,
        offset: Some(0),
        data: "x".into(),
        mapped: false,
    };
    assert_eq!(net.call(0, next.clone()), Err(FsError::NoSpace));
    assert_eq!(net.call(0, next), Ok(Reply::Written(1)));
    let fsync = Call::Sync {
        ino,
        handle: Some(handle),
        data_only: false,
    };
    assert_eq!(net.call(0, fsync), Err(FsError::NoSpace));
}
