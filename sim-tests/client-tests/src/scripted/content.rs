//! File content: write-back, truncation, holes, and leases between two mounts.

use std::time::Duration;

use bytes::Bytes;
use polyfs_client::port::Input;
use polyfs_schema::error::FsError;
use polyfs_schema::limits::{CALL_DEADLINE, SESSION_TERM, TIMES_BEHIND};
use polyfs_schema::master_rpc::MasterRequest;
use polyfs_schema::place::Ino;
use polyfs_schema::request::RecallKind;
use polyfs_schema::vfs::{AllocateMode, Call, Handle, OpenFlags, Reply, SeekWhat, XattrMode};

use super::script::{
    BOTH, DATA_LOST, SECOND, all_succeed, create, end, forge_recall, open, read, set_size,
    start_sync, sync, with_content, with_file, write,
};
use super::times::times;
use crate::calls::{self, attr};
use crate::cluster::{Cluster, ROOT};
use crate::rng::Rng;

#[test]
fn a_small_file_is_one_entry_and_fsync_awaits_it() {
    let (mut net, file) = with_file(1, 1);
    write(&mut net, 0, file, 0, b"hello");
    assert_eq!(net.inode(file.0).size, 0, "in memory");
    assert_eq!(attr(net.call(Call::GetAttr { ino: file.0 })).size, 5);
    let before = net.trace.meta_entries();
    sync(&mut net, 0, file.0);
    assert_eq!(net.trace.meta_entries(), before + 1);
    assert_eq!(net.inline(file.0).as_deref(), Some(&b"hello"[..]));
    write(&mut net, 0, file, 5, b"!");
    net.pass(Duration::from_millis(1500));
    assert_eq!(net.inode(file.0).size, 6, "written back by age");
}

/// A predicted fdatasync writes the data without the mtime. An fsync that arrives then must wait for both.
#[test]
fn fsync_during_a_predicted_fdatasync_waits_for_the_mtime() {
    let (mut net, file) = with_content(1, 7, &[1; 39_000]);
    for round in 2..12 {
        net.pass(TIMES_BEHIND * 3);
        write(&mut net, 0, file, 1000, &[round; 100]);
        let call = calls::fdatasync(file.0, None);
        assert_eq!(net.call(call), Ok(Reply::Done));
    }
    net.pass(TIMES_BEHIND * 3);
    let before = net.network.requests_in_flight();
    write(&mut net, 0, file, 1000, &[77; 100]);
    assert_eq!(net.network.requests_in_flight(), before + 1, "bytes alone");
    let id = start_sync(&mut net, file.0);
    assert_eq!(end(&mut net, id), Ok(Reply::Done));
    let (told, shown) = times(&mut net, file.0);
    assert!(shown <= told + TIMES_BEHIND, "{told:?} {shown:?}");
}

/// Such an fsync fails if the data is lost, whatever happens to the mtime.
#[test]
fn fsync_fails_if_the_data_in_flight_is_lost() {
    let (mut net, file) = with_content(1, 8, &[1; 39_000]);
    net.pass(TIMES_BEHIND * 3);
    write(&mut net, 0, file, 1000, &[9; 100]);
    let call = calls::fdatasync(file.0, None);
    let first = net.start(call);
    let second = start_sync(&mut net, file.0);
    write(&mut net, 0, file, 3000, b"kept");
    let third = start_sync(&mut net, file.0);
    net.faults.data_response = DATA_LOST;
    assert_eq!(end(&mut net, first), Err(FsError::Io));
    assert_eq!(end(&mut net, second), Err(FsError::Io));
    net.faults.data_response = None;
    assert_eq!(
        end(&mut net, third),
        Err(FsError::Io),
        "an fsync covers all earlier writes"
    );
    net.pass(Duration::from_millis(1500));
    assert_eq!(&net.chunk()[3000..3004], b"kept");
}

#[test]
fn a_predicted_sync_starts_write_back_early() {
    let (mut net, file) = with_content(1, 6, &[1; 39_000]);
    for round in 2..12 {
        write(&mut net, 0, file, 1000, &[round; 100]);
        sync(&mut net, 0, file.0);
    }
    let before = net.network.requests_in_flight();
    write(&mut net, 0, file, 1000, &[77; 100]);
    let under_way = net.network.requests_in_flight();
    assert!(under_way > before, "write-back starts before the sync");
    let id = start_sync(&mut net, file.0);
    assert_eq!(
        net.network.requests_in_flight(),
        under_way,
        "and the sync asks for no more"
    );
    assert_eq!(end(&mut net, id), Ok(Reply::Done));
    assert_eq!(net.chunk()[1000], 77);
}

#[test]
fn a_large_file_is_no_longer_inline() {
    let (mut net, file) = with_content(1, 2, b"start");
    let big = vec![7_u8; 3 << 20];
    write(&mut net, 0, file, 1000, &big);
    sync(&mut net, 0, file.0);
    assert_eq!(net.inline(file.0), None);
    let all = read(&mut net, 0, file, 0, 4 << 20);
    assert_eq!(all.len(), 1000 + (3 << 20));
    assert_eq!(&all[..5], b"start");
    assert!(all[5..1000].iter().all(|byte| *byte == 0));
    assert!(all[1000..].iter().all(|byte| *byte == 7));
}

#[test]
fn eight_tebibytes_of_hole() {
    let (mut net, file) = with_file(1, 3);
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
    assert_eq!(net.call(seek(SeekWhat::Data)), Ok(Reply::Offset(far)));
    assert_eq!(net.call(seek(SeekWhat::Hole)), Ok(Reply::Offset(0)));
    assert_eq!(net.chunks().count(), 1);
}

#[test]
fn old_bytes_never_come_back() {
    let (mut net, file) = with_file(1, 4);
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
    let (mut net, file) = with_file(2, 5);
    let append = OpenFlags {
        append: true,
        ..BOTH
    };
    let files = [0, 1].map(|mount| open(&mut net, mount, file.0, append));
    for round in 0..10 {
        let mount = usize::from(round % 2);
        let call = calls::write(files[mount], None, vec![round].into());
        assert_eq!(net.call_on(mount, call), Ok(Reply::Written(1)));
    }
    let all = read(&mut net, 0, file, 0, 100);
    assert_eq!(&all[..], (0..10).collect::<Vec<u8>>());
}

#[test]
fn unmount_writes_back_and_closes() {
    let (mut net, file) = with_file(1, 9);
    write(&mut net, 0, file, 0, b"kept");
    net.input(Input::Unmount);
    assert!(net.run_until(Duration::from_secs(5), |net| net.trace.has_unmounted));
    assert_eq!(net.inode(file.0).size, 4);
    let requests = net.trace.master_requests.iter();
    let closes = requests.filter(|it| matches!(it.1, MasterRequest::CloseSession { .. }));
    assert_eq!(closes.count(), 1);
}

#[test]
fn an_unmount_right_after_an_absence_closes_the_retained_session() {
    let (mut net, _) = with_file(1, 1);
    net.faults.crashed.insert(0);
    net.pass(Duration::from_secs(12));
    net.faults.crashed.remove(&0);
    net.input(Input::Unmount);
    assert!(net.run_until(Duration::from_secs(5), |net| net.trace.has_unmounted));
    let mut requests = net.trace.master_requests.iter();
    assert!(requests.any(|it| matches!(it.1, MasterRequest::CloseSession { .. })));
}

#[test]
fn unmount_ends_without_a_cluster() {
    let (mut net, file) = with_file(1, 9);
    write(&mut net, 0, file, 0, b"too late");
    (net.faults.partitioned, net.faults.master_unreachable) = (true, true);
    net.input(Input::Unmount);
    let limit = CALL_DEADLINE + SESSION_TERM;
    assert!(net.run_until(limit, |net| net.trace.has_unmounted));
}

fn step(net: &mut Cluster, rng: &mut Rng, model: &mut Vec<u8>, ino: Ino, handles: &[Handle]) {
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
            let call = calls::allocate((ino, handle), offset, len, mode);
            assert_eq!(net.call_on(client, call), Ok(Reply::Done));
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
        let mut net = Cluster::seeded(clients, seed);
        let mut rng = Rng::new(seed);
        let (ino, first) = create(&mut net, 0);
        let mut handles = vec![first];
        for client in 1..clients {
            handles.push(open(&mut net, client, ino, BOTH).1);
        }
        net.network.loss_percent = loss;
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
        let mut net = Cluster::seeded(2, seed);
        let mut rng = Rng::new(seed);
        let (ino, first) = create(&mut net, 0);
        let handles = [first, open(&mut net, 1, ino, BOTH).1];
        net.network.loss_percent = seed % 2 * 5;
        let mut model = vec![0_u8; 64 * 50_000];
        let mut ids = Vec::new();
        for number in 0..64_u64 {
            let client = rng.below(2);
            let handle = handles[client];
            let offset = number * 50_000;
            let data = Bytes::from(vec![number as u8 + 1; 50_000]);
            model[offset as usize..][..50_000].copy_from_slice(&data);
            let write = calls::write((ino, handle), Some(offset), data);
            ids.push(net.start_on(client, write));
            let size = 50_000;
            let read = calls::read((ino, handle), offset, size);
            ids.push(net.start_on(1 - client, Call::GetAttr { ino }));
            ids.push(net.start_on(client, read));
            if number % 9 == 0 {
                let fsync = calls::fsync(ino, None);
                ids.push(net.start_on(client, fsync));
            }
            net.pass(Duration::from_millis(rng.below_u64(30)));
        }
        assert!(all_succeed(&mut net, &ids), "seed {seed}");
        let all = read(&mut net, 0, (ino, handles[0]), 0, 8 << 20);
        assert!(all == model, "seed {seed}: whole content");
    }
}

#[test]
fn writers_wait_for_memory() {
    let (mut net, (ino, handle)) = with_file(1, 7);
    let ids = Vec::from_iter((0..12_u8).map(|number| {
        let data = Bytes::from(vec![number; 1 << 20]);
        net.start(calls::write(
            (ino, handle),
            Some(u64::from(number) << 20),
            data,
        ))
    }));
    assert!(!net.has_finished(ids[4]), "three MiB of memory");
    assert!(
        all_succeed(&mut net, &ids),
        "writers go on when write-back has freed memory"
    );
    sync(&mut net, 0, ino);
    assert_eq!(net.inode(ino).size, 12 << 20);
}

/// The buffer that one file's lost writes occupied becomes available to other files.
#[test]
fn writers_that_wait_for_memory_resume_when_dirty_data_is_lost() {
    let (mut net, full) = with_file(1, 7);
    let other = calls::create(ROOT, "other");
    let Ok(Reply::Created(attr, handle)) = net.call(other) else {
        panic!("not created");
    };
    for number in 0..3 {
        write(&mut net, 0, full, number << 20, &vec![1; 1 << 20]);
    }
    net.faults.partitioned = true;
    let waiting = calls::write((attr.ino, handle), Some(0), Bytes::from(vec![2; 1 << 20]));
    let waiting = net.start(waiting);
    assert!(!net.has_finished(waiting), "memory is full");
    net.faults.data_response = DATA_LOST;
    net.faults.partitioned = false;
    net.run_until(Duration::from_secs(10), |net| {
        net.clients[0].write_losses() > 0 || net.has_finished(waiting)
    });
    assert_eq!(net.clients[0].write_losses(), 1);
    assert!(net.has_finished(waiting), "it is free");
}

#[test]
fn a_capability_set_after_a_write_outlives_that_write() {
    let (mut net, file) = with_file(1, 13);
    let name = b"security.capability".to_vec();
    for step in 0..2 {
        write(&mut net, 0, file, step * 5000, &[7; 5000]);
        let set = Call::SetXattr {
            ino: file.0,
            name: name.clone(),
            value: Bytes::from_static(b"cap"),
            mode: XattrMode::Set,
        };
        assert_eq!(net.call(set), Ok(Reply::Done));
        net.pass(Duration::from_secs(3));
        let get = Call::GetXattr {
            ino: file.0,
            name: name.clone(),
        };
        assert_eq!(net.call(get), Ok(Reply::Data(Bytes::from_static(b"cap"))));
    }
}

/// A read overlays the response with the data that is dirty when it ends. Data saved meanwhile could be in neither.
#[test]
fn write_back_waits_for_reads_under_way() {
    let (mut net, file) = with_content(1, 14, &[1; 39_000]);
    let reading = net.start(calls::read(file, 0, 39_000));
    let asked = net.network.requests_in_flight();
    write(&mut net, 0, file, 1000, &[2; 100]);
    let syncing = start_sync(&mut net, file.0);
    assert_eq!(
        net.network.requests_in_flight(),
        asked,
        "only the read's request"
    );
    assert_eq!(end(&mut net, syncing), Ok(Reply::Done));
    let Ok(Reply::Data(data)) = end(&mut net, reading) else {
        panic!("not read");
    };
    assert_eq!((data[999], data.len()), (1, 39_000));
    assert_eq!(net.chunk()[1000], 2, "committed");
}

/// The read waits for write-back to begin, not to end.
#[test]
fn a_read_behind_write_back_goes_out_with_it() {
    let (mut net, file) = with_content(1, 16, &[1; 39_000]);
    let read = calls::read(file, 0, 39_000);
    let first = net.start(read.clone());
    write(&mut net, 0, file, 1000, &[2; 100]);
    let syncing = start_sync(&mut net, file.0);
    let second = net.start(read);
    assert!(net.finishes_within(SECOND, first));
    assert_eq!(
        net.network.requests_in_flight(),
        2,
        "the bytes and the second read"
    );
    assert_eq!(end(&mut net, syncing), Ok(Reply::Done));
    assert!(end(&mut net, second).is_ok());
}

/// When mounts repeatedly stat a file that is being written, each flush round waits only for earlier writes, not for
/// those of the next round.
#[test]
fn flush_rounds_of_a_busy_file_are_not_starved() {
    let (mut net, file) = with_content(1, 17, &[1; 39_000]);

    for round in 1..=40 {
        write(&mut net, 0, file, 1000, &[2; 100]);
        forge_recall(&mut net, file.0, RecallKind::Flush, round);
        net.pass(Duration::from_millis(1));
    }
    let answered = &net.trace.flushed_rounds();
    assert!(answered.len() > 2 && answered.is_sorted(), "{answered:?}");
    net.pass(Duration::from_millis(20));
    assert_eq!(net.trace.flushed_rounds().last(), Some(&40));
}

/// One request per write would take longer than a mount waits for the lease.
#[test]
fn small_writes_all_over_a_chunk_are_saved_together() {
    let (mut net, file) = with_file(1, 15);
    let mut expected = vec![1; 200_000];
    write(&mut net, 0, file, 0, &expected);
    sync(&mut net, 0, file.0);
    let before = net.network.requests_in_flight();
    for at in (500..200_000).step_by(1000) {
        write(&mut net, 0, file, at as u64, &[2; 300]);
        expected[at..at + 300].fill(2);
    }
    let syncing = start_sync(&mut net, file.0);
    assert_eq!(net.network.requests_in_flight() - before, 1, "one request");
    assert_eq!(end(&mut net, syncing), Ok(Reply::Done));
    assert!(net.chunk()[..expected.len()] == expected[..], "other bytes");
}
