//! File content: write-back, truncation, holes, and leases between two mounts.

use std::time::Duration;

use bytes::Bytes;
use polyfs_client::port::{CallId, Input};
use polyfs_schema::attr::{FileKind, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::{CALL_DEADLINE, SESSION_TERM, TIMES_BEHIND};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{
    AllocateMode, Call, Handle, OpenFlags, Outcome, Reply, SeekWhat, XattrMode,
};

use super::cluster::{ROOT, kind_of};
use super::harness::Net;
use super::names::attr;
use super::times::times;
use crate::rng::Rng;

pub(super) const BOTH: OpenFlags = OpenFlags::READ_WRITE;

pub(super) fn create(net: &mut Net, client: usize) -> (Ino, Handle) {
    let call = Call::Create {
        dir: ROOT,
        name: b"f".to_vec(),
        new: kind_of(FileKind::Regular),
        flags: BOTH,
    };
    match net.call(client, call) {
        Ok(Reply::Created(attr, handle)) => (attr.ino, handle),
        other => panic!("not created: {other:?}"),
    }
}

pub(super) fn open(net: &mut Net, client: usize, ino: Ino, flags: OpenFlags) -> Handle {
    match net.call(client, Call::Open { ino, flags }) {
        Ok(Reply::Opened(handle)) => handle,
        other => panic!("not opened: {other:?}"),
    }
}

pub(super) fn write(net: &mut Net, client: usize, file: (Ino, Handle), offset: u64, data: &[u8]) {
    write_at(net, client, file, Some(offset), data);
}

fn write_at(net: &mut Net, client: usize, file: (Ino, Handle), offset: Option<u64>, data: &[u8]) {
    let data = Bytes::copy_from_slice(data);
    let len = data.len() as u32;
    let (ino, handle) = file;
    let outcome = net.call(
        client,
        Call::Write {
            ino,
            handle,
            offset,
            data,
            mapped: false,
        },
    );
    assert_eq!(outcome, Ok(Reply::Written(len)));
}

pub(super) fn read(
    net: &mut Net,
    client: usize,
    file: (Ino, Handle),
    offset: u64,
    size: u32,
) -> Bytes {
    let (ino, handle) = file;
    match net.call(
        client,
        Call::Read {
            ino,
            handle,
            offset,
            size,
        },
    ) {
        Ok(Reply::Data(data)) => data,
        other => panic!("not read: {other:?}"),
    }
}

pub(super) fn sync(net: &mut Net, client: usize, ino: Ino) {
    let outcome = net.call(
        client,
        Call::Sync {
            ino,
            handle: None,
            data_only: false,
        },
    );
    assert_eq!(outcome, Ok(Reply::Done));
}

pub(super) fn set_size(net: &mut Net, client: usize, ino: Ino, size: u64) -> u64 {
    let call = Call::SetAttr {
        ino,
        set: SetAttr::default(),
        size: Some(size),
        handle: None,
    };
    attr(net.call(client, call)).size
}

#[test]
fn a_small_file_is_one_entry_and_fsync_awaits_it() {
    let mut net = Net::new(1, 1);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, b"hello");
    assert_eq!(net.cluster.inodes[&file.0].attr.size, 0, "in memory");
    assert_eq!(attr(net.call(0, Call::GetAttr { ino: file.0 })).size, 5);
    let before = net.cluster.executed;
    sync(&mut net, 0, file.0);
    assert_eq!(net.cluster.executed, before + 1);
    assert_eq!(
        net.cluster.inodes[&file.0].inline.as_deref(),
        Some(&b"hello"[..])
    );
    write(&mut net, 0, file, 5, b"!");
    net.pass(Duration::from_millis(1500));
    assert_eq!(
        net.cluster.inodes[&file.0].attr.size, 6,
        "written back by age"
    );
}

pub(super) fn start_sync(net: &mut Net, ino: Ino) -> CallId {
    let call = Call::Sync {
        ino,
        handle: None,
        data_only: false,
    };
    net.start(0, call)
}

pub(super) fn end(net: &mut Net, id: CallId) -> Outcome {
    let over = |net: &Net| net.outcomes.contains_key(&(0, id));
    assert!(net.run_until(Duration::from_secs(1), over));
    net.outcomes[&(0, id)].clone()
}

/// A predicted fdatasync writes the data without the mtime. An fsync that arrives then must wait for both.
#[test]
fn fsync_during_a_predicted_fdatasync_waits_for_the_mtime() {
    let mut net = Net::new(1, 7);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &[1; 9000]);
    sync(&mut net, 0, file.0);
    for round in 2..12 {
        net.pass(TIMES_BEHIND * 3);
        write(&mut net, 0, file, 1000, &[round; 100]);
        let call = Call::Sync {
            ino: file.0,
            handle: None,
            data_only: true,
        };
        assert_eq!(net.call(0, call), Ok(Reply::Done));
    }
    net.pass(TIMES_BEHIND * 3);
    let before = net.requests_in_flight();
    write(&mut net, 0, file, 1000, &[77; 100]);
    assert_eq!(net.requests_in_flight(), before + 1, "bytes alone");
    let id = start_sync(&mut net, file.0);
    assert_eq!(end(&mut net, id), Ok(Reply::Done));
    let (told, shown) = times(&mut net, file.0);
    assert!(shown <= told + TIMES_BEHIND, "{told:?} {shown:?}");
}

/// Such an fsync fails if the data is lost, whatever happens to the mtime.
#[test]
fn fsync_fails_if_the_data_in_flight_is_lost() {
    let mut net = Net::new(1, 8);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &[1; 9000]);
    sync(&mut net, 0, file.0);
    net.pass(TIMES_BEHIND * 3);
    write(&mut net, 0, file, 1000, &[9; 100]);
    let call = Call::Sync {
        ino: file.0,
        handle: None,
        data_only: true,
    };
    let first = net.start(0, call);
    let second = start_sync(&mut net, file.0);
    write(&mut net, 0, file, 3000, b"kept");
    let third = start_sync(&mut net, file.0);
    net.cluster.data_lost = true;
    assert_eq!(end(&mut net, first), Err(FsError::Io));
    assert_eq!(end(&mut net, second), Err(FsError::Io));
    net.cluster.data_lost = false;
    assert_eq!(
        end(&mut net, third),
        Err(FsError::Io),
        "an fsync covers all earlier writes"
    );
    net.pass(Duration::from_millis(1500));
    let chunk = net.cluster.chunks.values().next().expect("one chunk");
    assert_eq!(&chunk[3000..3004], b"kept");
}

#[test]
fn a_predicted_sync_starts_write_back_early() {
    let mut net = Net::new(1, 6);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &[1; 9000]);
    sync(&mut net, 0, file.0);
    for round in 2..12 {
        write(&mut net, 0, file, 1000, &[round; 100]);
        sync(&mut net, 0, file.0);
    }
    let before = net.requests_in_flight();
    write(&mut net, 0, file, 1000, &[77; 100]);
    let under_way = net.requests_in_flight();
    assert!(under_way > before, "write-back starts before the sync");
    let id = start_sync(&mut net, file.0);
    assert_eq!(
        net.requests_in_flight(),
        under_way,
        "and the sync asks for no more"
    );
    assert_eq!(end(&mut net, id), Ok(Reply::Done));
    let chunk = net.cluster.chunks.values().next().expect("one chunk");
    assert_eq!(chunk[1000], 77);
}

/// P8, local reads: a leader that has served a read may skip the read index, until the next write or a new lease.
#[test]
fn a_write_or_a_new_lease_requires_a_new_read_index() {
    let mut net = Net::new(2, 7);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &[1; 9000]);
    sync(&mut net, 0, file.0);
    let led = |net: &mut Net, client, handle| {
        net.cluster.reads_led.borrow_mut().clear();
        assert_eq!(read(net, client, (file.0, handle), 0, 9000).len(), 9000);
        net.cluster.reads_led.borrow().clone()
    };
    assert_eq!(led(&mut net, 0, file.1), [false]);
    assert_eq!(led(&mut net, 0, file.1), [true]);
    write(&mut net, 0, file, 0, b"new");
    sync(&mut net, 0, file.0);
    assert_eq!(led(&mut net, 0, file.1), [false], "written since");
    assert_eq!(led(&mut net, 0, file.1), [true]);
    let other = open(&mut net, 1, file.0, BOTH);
    assert_eq!(led(&mut net, 1, other), [false], "another mount");
    write(&mut net, 1, (file.0, other), 0, b"theirs");
    sync(&mut net, 1, file.0);
    assert_eq!(led(&mut net, 0, file.1), [false], "another lease");
}

#[test]
fn a_large_file_is_no_longer_inline() {
    let mut net = Net::new(1, 2);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, b"start");
    sync(&mut net, 0, file.0);
    let big = vec![7_u8; 3 << 20];
    write(&mut net, 0, file, 1000, &big);
    sync(&mut net, 0, file.0);
    assert_eq!(net.cluster.inodes[&file.0].inline, None);
    let all = read(&mut net, 0, file, 0, 4 << 20);
    assert_eq!(all.len(), 1000 + (3 << 20));
    assert_eq!(&all[..5], b"start");
    assert!(all[5..1000].iter().all(|byte| *byte == 0));
    assert!(all[1000..].iter().all(|byte| *byte == 7));
}

#[test]
fn eight_tebibytes_of_hole() {
    let mut net = Net::new(1, 3);
    let file = create(&mut net, 0);
    let far = 8_u64 << 40;
    assert_eq!(set_size(&mut net, 0, file.0, far), far);
    write(&mut net, 0, file, far, b"end");
    sync(&mut net, 0, file.0);
    assert_eq!(&read(&mut net, 0, file, far - 2, 100)[..], b"\0\0end");
    let seek = |what| Call::Seek {
        ino: file.0,
        handle: file.1,
        offset: 0,
        what,
    };
    assert_eq!(net.call(0, seek(SeekWhat::Data)), Ok(Reply::Offset(far)));
    assert_eq!(net.call(0, seek(SeekWhat::Hole)), Ok(Reply::Offset(0)));
    assert!(net.cluster.chunks.len() == 1);
}

#[test]
fn old_bytes_never_come_back() {
    let mut net = Net::new(1, 4);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &vec![9; 100_000]);
    assert_eq!(set_size(&mut net, 0, file.0, 10_000), 10_000);
    write(&mut net, 0, file, 50_000, b"x");
    let unsynced = read(&mut net, 0, file, 0, 200_000);
    sync(&mut net, 0, file.0);
    let synced = read(&mut net, 0, file, 0, 200_000);
    assert_eq!(unsynced, synced);
    assert!(synced[10_000..50_000].iter().all(|byte| *byte == 0));
    assert_eq!(synced.len(), 50_001);
}

#[test]
fn append_goes_to_the_end_known_under_the_lease() {
    let mut net = Net::new(2, 5);
    let file = create(&mut net, 0);
    let append = OpenFlags {
        append: true,
        ..BOTH
    };
    let handles = [
        open(&mut net, 0, file.0, append),
        open(&mut net, 1, file.0, append),
    ];
    for round in 0..10_usize {
        let client = round % 2;
        let at_the_end = None;
        let file = (file.0, handles[client]);
        write_at(&mut net, client, file, at_the_end, &[round as u8]);
    }
    let all = read(&mut net, 0, file, 0, 100);
    assert_eq!(&all[..], (0..10).collect::<Vec<u8>>());
}

#[test]
fn unmount_writes_back_and_closes() {
    let mut net = Net::new(1, 9);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, b"kept");
    net.input(0, Input::Unmount);
    assert!(net.run_until(Duration::from_secs(5), |net| net.gone == [0]));
    assert_eq!(net.cluster.inodes[&file.0].attr.size, 4);
    assert_eq!(net.cluster.closed.len(), 1);
}

#[test]
fn unmount_ends_without_a_cluster() {
    let mut net = Net::new(1, 9);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, b"too late");
    (net.partitioned, net.master_unreachable) = (true, true);
    net.input(0, Input::Unmount);
    let limit = CALL_DEADLINE + SESSION_TERM;
    assert!(net.run_until(limit, |net| net.gone == [0]));
}

fn step(net: &mut Net, rng: &mut Rng, model: &mut Vec<u8>, ino: Ino, handles: &[Handle]) {
    let client = rng.below(handles.len());
    let handle = handles[client];
    let span = if rng.below_u64(2) == 0 {
        6000
    } else {
        2_500_000
    };
    let offset = rng.below_u64(span);
    let most = if rng.below_u64(4) == 0 { 1 << 20 } else { 3000 };
    let len = 1 + rng.below_u64(most);
    let end = (offset + len) as usize;
    let at = offset as usize;
    match rng.below_u64(10) {
        0..=3 => {
            let data = vec![rng.next() as u8; len as usize];
            write(net, client, (ino, handle), offset, &data);
            model.resize(model.len().max(end), 0);
            model[at..end].copy_from_slice(&data);
        }
        4 => {
            assert_eq!(set_size(net, client, ino, offset), offset);
            model.resize(at, 0);
        }
        5 => sync(net, client, ino),
        6 => {
            let modes = [
                AllocateMode::Extend,
                AllocateMode::KeepSize,
                AllocateMode::Punch,
                AllocateMode::Zero,
                AllocateMode::ZeroKeepSize,
            ];
            let mode = modes[rng.below(5)];
            let call = Call::Allocate {
                ino,
                handle,
                offset,
                len,
                mode,
            };
            assert_eq!(net.call(client, call), Ok(Reply::Done));
            if matches!(mode, AllocateMode::Extend | AllocateMode::Zero) {
                model.resize(model.len().max(end), 0);
            }
            if !matches!(mode, AllocateMode::Extend | AllocateMode::KeepSize) {
                let (from, to) = (at.min(model.len()), end.min(model.len()));
                model[from..to].fill(0);
            }
        }
        7 => net.pass(Duration::from_millis(rng.below_u64(3000))),
        _ => {
            let got = read(net, client, (ino, handle), offset, len as u32);
            let (from, to) = (at.min(model.len()), end.min(model.len()));
            assert!(
                got == model[from..to],
                "read {offset}+{len} of {}",
                model.len()
            );
        }
    }
}

fn random_files(clients: usize, loss: u64, seeds: core::ops::Range<u64>) {
    for seed in seeds {
        std::eprintln!("seed {seed}");
        let mut net = Net::new(clients, seed);
        let mut rng = Rng::new(seed);
        let (ino, first) = create(&mut net, 0);
        let mut handles = vec![first];
        for client in 1..clients {
            handles.push(open(&mut net, client, ino, BOTH));
        }
        net.loss_percent = loss;
        let mut model = Vec::new();
        for _ in 0..60 {
            step(&mut net, &mut rng, &mut model, ino, &handles);
        }
        let all = read(
            &mut net,
            clients - 1,
            (ino, handles[clients - 1]),
            0,
            8 << 20,
        );
        assert!(all == model, "seed {seed}: whole content");
    }
}

#[test]
fn random_operations_of_one_mount() {
    random_files(1, 0, 0..15);
}

#[test]
fn random_operations_of_one_mount_with_losses() {
    random_files(1, 10, 100..110);
}

#[test]
fn random_operations_of_two_mounts() {
    random_files(2, 0, 200..210);
}

#[test]
fn random_operations_of_two_mounts_with_losses() {
    random_files(2, 5, 300..308);
}

#[test]
fn two_mounts_write_and_read_at_once() {
    for seed in 400..410 {
        let mut net = Net::new(2, seed);
        let mut rng = Rng::new(seed);
        let (ino, first) = create(&mut net, 0);
        let handles = [first, open(&mut net, 1, ino, BOTH)];
        net.loss_percent = seed % 2 * 5;
        let mut model = vec![0_u8; 64 * 50_000];
        let mut calls = Vec::new();
        for number in 0..64_u64 {
            let client = rng.below(2);
            let handle = handles[client];
            let offset = number * 50_000;
            let data = Bytes::from(vec![number as u8 + 1; 50_000]);
            model[offset as usize..][..50_000].copy_from_slice(&data);
            let write = Call::Write {
                ino,
                handle,
                offset: Some(offset),
                data,
                mapped: false,
            };
            calls.push((client, net.start(client, write)));
            let size = 50_000;
            let read = Call::Read {
                ino,
                handle,
                offset,
                size,
            };
            calls.push((1 - client, net.start(1 - client, Call::GetAttr { ino })));
            calls.push((client, net.start(client, read)));
            if number % 9 == 0 {
                let fsync = Call::Sync {
                    ino,
                    handle: None,
                    data_only: false,
                };
                calls.push((client, net.start(client, fsync)));
            }
            net.pass(Duration::from_millis(rng.below_u64(30)));
        }
        let over = net.run_until(Duration::from_secs(60), |net| {
            calls.iter().all(|call| net.outcomes.contains_key(call))
        });
        assert!(over, "seed {seed}: a call hangs");
        assert!(net.outcomes.values().all(Result::is_ok), "seed {seed}");
        let all = read(&mut net, 0, (ino, handles[0]), 0, 8 << 20);
        assert!(all == model, "seed {seed}: whole content");
    }
}

#[test]
fn writers_wait_for_memory() {
    let mut net = Net::new(1, 7);
    let (ino, handle) = create(&mut net, 0);
    let calls: Vec<_> = (0..12_u64)
        .map(|number| {
            let data = Bytes::from(vec![number as u8; 1 << 20]);
            let offset = number << 20;
            (
                0,
                net.start(
                    0,
                    Call::Write {
                        ino,
                        handle,
                        offset: Some(offset),
                        data,
                        mapped: false,
                    },
                ),
            )
        })
        .collect();
    assert!(net.outcomes.len() < 6, "three MiB of memory");
    let over = net.run_until(Duration::from_secs(60), |net| {
        calls.iter().all(|call| net.outcomes.contains_key(call))
    });
    assert!(over, "writers go on when write-back has freed memory");
    sync(&mut net, 0, ino);
    assert_eq!(net.cluster.inodes[&ino].attr.size, 12 << 20);
}

/// The buffer that one file's lost writes occupied becomes available to other files.
#[test]
fn writers_that_wait_for_memory_resume_when_dirty_data_is_lost() {
    let mut net = Net::new(1, 7);
    let full = create(&mut net, 0);
    let other = Call::Create {
        dir: ROOT,
        name: b"other".to_vec(),
        new: kind_of(FileKind::Regular),
        flags: BOTH,
    };
    let Ok(Reply::Created(attr, handle)) = net.call(0, other) else {
        panic!("not created");
    };
    for number in 0..3 {
        write(&mut net, 0, full, number << 20, &vec![1; 1 << 20]);
    }
    net.partitioned = true;
    let waiting = Call::Write {
        ino: attr.ino,
        handle,
        offset: Some(0),
        data: Bytes::from(vec![2; 1 << 20]),
        mapped: false,
    };
    let waiting = net.start(0, waiting);
    assert!(!net.outcomes.contains_key(&(0, waiting)), "memory is full");
    net.cluster.inodes.remove(&full.0);
    net.partitioned = false;
    net.run_until(Duration::from_secs(10), |net| {
        net.clients[0].write_losses() > 0 || net.outcomes.contains_key(&(0, waiting))
    });
    assert_eq!(net.clients[0].write_losses(), 1);
    assert!(net.outcomes.contains_key(&(0, waiting)), "it is free");
}

#[test]
fn a_capability_set_after_a_write_outlives_that_write() {
    let mut net = Net::new(1, 13);
    let file = create(&mut net, 0);
    let name = b"security.capability".to_vec();
    for step in 0..2 {
        write(&mut net, 0, file, step * 5000, &[7; 5000]);
        let set = Call::SetXattr {
            ino: file.0,
            name: name.clone(),
            value: Bytes::from_static(b"cap"),
            mode: XattrMode::Set,
        };
        assert_eq!(net.call(0, set), Ok(Reply::Done));
        net.pass(Duration::from_secs(3));
        let get = Call::GetXattr {
            ino: file.0,
            name: name.clone(),
        };
        assert_eq!(
            net.call(0, get),
            Ok(Reply::Data(Bytes::from_static(b"cap")))
        );
    }
}

/// A read overlays the response with the data that is dirty when it ends. Data saved meanwhile could be in neither.
#[test]
fn write_back_waits_for_reads_under_way() {
    let mut net = Net::new(1, 14);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &[1; 9000]);
    sync(&mut net, 0, file.0);
    let reading = net.start(
        0,
        Call::Read {
            ino: file.0,
            handle: file.1,
            offset: 0,
            size: 9000,
        },
    );
    let asked = net.requests_in_flight();
    write(&mut net, 0, file, 1000, &[2; 100]);
    let syncing = start_sync(&mut net, file.0);
    assert_eq!(net.requests_in_flight(), asked, "only the read's request");
    assert_eq!(end(&mut net, syncing), Ok(Reply::Done));
    let Ok(Reply::Data(data)) = end(&mut net, reading) else {
        panic!("not read");
    };
    assert_eq!((data[999], data.len()), (1, 9000));
    let chunk = net.cluster.chunks.values().next().expect("one chunk");
    assert_eq!(chunk[1000], 2, "committed");
}

/// The read waits for write-back to begin, not to end.
#[test]
fn a_read_behind_write_back_goes_out_with_it() {
    let mut net = Net::new(1, 16);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &[1; 9000]);
    sync(&mut net, 0, file.0);
    let read = Call::Read {
        ino: file.0,
        handle: file.1,
        offset: 0,
        size: 9000,
    };
    let first = net.start(0, read.clone());
    write(&mut net, 0, file, 1000, &[2; 100]);
    let syncing = start_sync(&mut net, file.0);
    let second = net.start(0, read);
    let over = |net: &Net| net.outcomes.contains_key(&(0, first));
    assert!(net.run_until(Duration::from_secs(1), over));
    assert_eq!(net.requests_in_flight(), 2, "the bytes and the second read");
    assert_eq!(end(&mut net, syncing), Ok(Reply::Done));
    assert!(end(&mut net, second).is_ok());
}

/// When mounts repeatedly stat a file that is being written, each flush round waits only for earlier writes, not for
/// those of the next round.
#[test]
fn flush_rounds_of_a_busy_file_are_not_starved() {
    let mut net = Net::new(1, 17);
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, &[1; 9000]);
    sync(&mut net, 0, file.0);
    let session = *net.cluster.sessions.values().next().expect("it is open");
    for round in 1..=40 {
        write(&mut net, 0, file, 1000, &[2; 100]);
        let (node, recall) = (NodeId(1), net.cluster.flush(session, file.0, round));
        net.input(0, Input::Recall { node, recall });
        net.pass(Duration::from_millis(1));
    }
    let answered = &net.cluster.flushed;
    assert!(answered.len() > 2 && answered.is_sorted(), "{answered:?}");
    net.pass(Duration::from_millis(20));
    assert_eq!(net.cluster.flushed.last(), Some(&40));
}

/// One request per write would take longer than a mount waits for the lease.
#[test]
fn small_writes_all_over_a_chunk_are_saved_together() {
    let mut net = Net::new(1, 15);
    let file = create(&mut net, 0);
    let mut expected = vec![1; 200_000];
    write(&mut net, 0, file, 0, &expected);
    sync(&mut net, 0, file.0);
    let before = net.requests_in_flight();
    for at in (500..200_000).step_by(1000) {
        write(&mut net, 0, file, at as u64, &[2; 300]);
        expected[at..at + 300].fill(2);
    }
    let syncing = start_sync(&mut net, file.0);
    assert_eq!(net.requests_in_flight() - before, 1, "one request");
    assert_eq!(end(&mut net, syncing), Ok(Reply::Done));
    let chunk = net.cluster.chunks.values().next().expect("one chunk");
    assert!(chunk[..expected.len()] == expected[..], "other bytes");
}
