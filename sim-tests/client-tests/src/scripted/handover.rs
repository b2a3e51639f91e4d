//! Suspending a client and continuing its session in another.

use std::time::Duration;

use bytes::Bytes;
use polyfs_client::port::Input;
use polyfs_client::{Client, ImportError, SuspendError};
use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::SessionId;
use polyfs_schema::level::Levels;
use polyfs_schema::limits::SESSION_TERM;
use polyfs_schema::master_rpc::MasterRequest;
use polyfs_schema::vfs::{Call, Handle, Reply};

use super::locks::{delegate, set, unlock};
use super::script::{
    A, B, BOTH, OUT_OF_SPACE, SECOND, end, lose_lock, open, read, sync, take_over, with_file, write,
};
use crate::calls::{self, File, attr, make};
use crate::cluster::{Cluster, Config, ROOT};
use crate::rng::Rng;

const LIMIT: Duration = Duration::from_secs(20);

pub(super) fn begin(net: &mut Cluster) {
    let now = net.now;
    net.clients[0].suspend(now, LIMIT).unwrap();
    net.input(Input::Tick);
}

fn suspend(net: &mut Cluster) -> Result<Vec<u8>, SuspendError> {
    begin(net);
    for _ in 0..=LIMIT.as_millis() {
        if let Some(result) = net.clients[0].poll_suspended() {
            return result;
        }
        net.pass(Duration::from_millis(1));
    }
    panic!("no result within the limit");
}

fn import(net: &Cluster, record: &[u8]) -> Result<Client, ImportError> {
    let config = net.client_config();
    let (mut client, root) = Client::import(config, 99, net.now, record)?;
    assert_eq!(root, ROOT);
    client.handle_input(net.now, Input::Tick);
    assert!(client.poll_output().is_none(), "silent until resumed");
    Ok(client)
}

fn resume(net: &mut Cluster) {
    let now = net.now;
    net.clients[0].resume(now);
    net.input(Input::Tick);
}

fn replace(net: &mut Cluster) {
    let record = suspend(net).unwrap();
    net.clients[0] = import(net, &record).unwrap();
}

pub(super) fn upgrade(net: &mut Cluster) {
    replace(net);
    resume(net);
}

fn fsync((ino, handle): File) -> Call {
    calls::fsync(ino, Some(handle))
}

fn read_call((ino, handle): File) -> Call {
    calls::read((ino, handle), 0, 9)
}

/// Two clients, and a file with buffered data in the first.
fn with_dirty_file(seed: u64) -> (Cluster, File) {
    let (mut net, file) = with_file(2, seed);
    write(&mut net, 0, file, 0, b"old");
    (net, file)
}

#[test]
fn repeated_upgrades_on_a_lossy_network_fail_no_call() {
    for seed in 0..20 {
        let (mut net, file) = with_dirty_file(seed);
        let files = [file, open(&mut net, 1, file.0, BOTH)];
        let (mut rng, mut expected) = (Rng::new(seed), b"old".to_vec());
        net.network.loss_percent = 5;
        for round in 0..12 {
            let writer = rng.below(2);
            let data = vec![round; rng.below(9000)];
            write(
                &mut net,
                writer,
                files[writer],
                expected.len() as u64,
                &data,
            );
            expected.extend(data);
            let name = vec![b'n', b'a' + round];
            let running = net.start(make(ROOT, name.clone(), FileKind::Regular));
            if rng.below_u64(3) == 0 {
                suspend(&mut net).unwrap();
            } else {
                replace(&mut net);
            }
            resume(&mut net);
            let made = attr(end(&mut net, running)).ino;
            assert_eq!(attr(net.call_on(1, calls::lookup(ROOT, name))).ino, made);
            let reader = rng.below(2);
            let found = read(&mut net, reader, files[reader], 0, 1 << 17);
            assert!(found == expected, "seed {seed}, round {round}");
        }
        assert_eq!(net.master.sessions(), 2);
        assert!(open(&mut net, 0, file.0, BOTH).1 > file.1);
    }
}

#[test]
fn a_write_that_follows_the_start_of_a_handover_is_saved_by_it() {
    let (mut net, file) = with_dirty_file(1);
    begin(&mut net);
    write(&mut net, 0, file, 3, b"new");
    let began = net.now.mono;
    while net.clients[0]
        .poll_suspended()
        .map(Result::unwrap)
        .is_none()
    {
        net.pass(Duration::from_millis(1));
    }
    assert!(net.now.mono.since(began) < SECOND / 4, "it awaited a timer");
    assert_eq!(net.inode(file.0).size, 6);
}

#[test]
fn an_unmount_right_after_a_handover_returns_the_views_from_its_last_call() {
    let mut net = Cluster::new(Config::two_mounts(Levels::BUILD.newest));
    let mkdir = |name| make(ROOT, name, FileKind::Directory);
    net.call(mkdir("first")).unwrap();
    begin(&mut net);
    net.call(mkdir("last")).unwrap();
    let record = net.until(|it| it.clients[0].poll_suspended());
    net.resume(0, Some(&record.unwrap()));
    net.input(Input::Unmount);
    assert!(net.run_until(SECOND, |net| net.trace.has_unmounted));
    net.faults.crashed.insert(0);
    let change = net.start_on(1, mkdir("other"));
    assert!(net.finishes_within(SECOND / 10, change));
}

#[test]
fn locks_survive_and_are_released_by_close() {
    for delegated in [false, true] {
        let (mut net, (ino, handle)) = with_dirty_file(1);
        if delegated {
            delegate(&mut net, 0, ino);
        }
        net.call(set(ino, A, 7)).unwrap();
        upgrade(&mut net);
        net.pass(SESSION_TERM * 2);
        for client in 0..2 {
            assert_eq!(
                net.call_on(client, set(ino, B, 7)),
                Err(FsError::WouldBlock)
            );
        }
        net.call(calls::flush((ino, handle), A)).unwrap();
        assert_eq!(net.call_on(1, set(ino, B, 7)), Ok(Reply::Done));
    }
}

#[test]
fn a_blocked_lock_call_ends_and_can_be_repeated() {
    let (mut net, (ino, _)) = with_dirty_file(1);
    net.call_on(1, set(ino, B, 0)).unwrap();
    let mut call = set(ino, A, 0);
    if let Call::SetLock { wait, .. } = &mut call {
        *wait = true;
    }
    let first = net.start(call.clone());
    upgrade(&mut net);
    assert_eq!(end(&mut net, first), Err(FsError::Interrupted));
    let second = net.start(call);
    net.call_on(1, unlock(ino, B, 0)).unwrap();
    assert_eq!(end(&mut net, second), Ok(Reply::Done));
}

#[test]
fn a_session_that_ends_during_the_handover_revokes_locked_files() {
    let (mut net, file) = with_dirty_file(1);
    net.call(set(file.0, A, 0)).unwrap();
    replace(&mut net);
    lose_lock(&mut net, file.0, 0);
    resume(&mut net);
    for _ in 0..2 {
        net.pass(SECOND);
        assert_eq!(net.trace.locks_lost, [(0, file.0)]);
        assert_eq!(net.call(read_call(file)), Err(FsError::Io));
        assert_eq!(net.call(set(file.0, A, 0)), Err(FsError::Io));
        upgrade(&mut net);
    }
}

#[test]
fn an_orphan_is_reported_as_closed_only_after_its_inherited_handle_is() {
    let (mut net, (ino, handle)) = with_dirty_file(1);
    upgrade(&mut net);
    let reports = |net: &mut Cluster| {
        net.pass(SECOND);
        let before = net.trace.meta_entries();
        net.input(Input::AskOpen { inos: [ino].into() });
        net.pass(SECOND);
        net.trace.meta_entries() - before
    };
    assert_eq!(reports(&mut net), 0);
    net.call(calls::release((ino, handle))).unwrap();
    assert_eq!(reports(&mut net), 1);
}

#[test]
fn the_lease_of_a_closed_file_is_returned() {
    let (mut net, (ino, handle)) = with_dirty_file(1);
    net.call(calls::release((ino, handle))).unwrap();
    suspend(&mut net).unwrap();
    assert_eq!(net.trace.lease(0, ino), None);
    assert_eq!(net.inode(ino).size, 3);
}

#[test]
fn a_failed_write_back_is_reported_by_the_successor() {
    let (mut net, file) = with_dirty_file(1);
    write(&mut net, 0, file, 0, &[1; 100_000]);
    net.faults.data_response = OUT_OF_SPACE;
    replace(&mut net);
    net.faults.data_response = None;
    resume(&mut net);
    assert_eq!(net.clients[0].write_losses(), 1);
    let later = open(&mut net, 0, file.0, BOTH);
    for file in [file, later] {
        assert_eq!(net.call(fsync(file)), Err(FsError::NoSpace));
        assert_eq!(net.call(fsync(file)), Ok(Reply::Done));
    }
}

#[test]
fn mapped_pages_are_saved_when_a_recall_arrives_during_the_handover() {
    for seed in 0..20 {
        let (mut net, file) = with_dirty_file(seed);
        let theirs = open(&mut net, 1, file.0, BOTH);
        let record = suspend(&mut net).unwrap();
        net.dirty_page = Some(calls::write_mapped(file, b"map"));
        let reading = net.start_on(1, read_call(theirs));
        net.pass(Duration::from_millis(seed));
        net.clients[0] = import(&net, &record).unwrap();
        resume(&mut net);
        net.pass(LIMIT);
        let expected = Ok(Reply::Data(Bytes::from_static(b"map")));
        assert_eq!(net.outcome(reading).unwrap(), expected, "seed {seed}");
    }
}

#[test]
fn mapped_pages_do_not_overwrite_a_change_made_after_the_lease_expired() {
    let (mut net, file) = with_dirty_file(1);
    replace(&mut net);
    take_over(&mut net, file.0, |net, rival, file| {
        write(net, rival, file, 0, b"new")
    });
    resume(&mut net);
    assert_eq!(
        net.call(calls::write_mapped(file, b"map")),
        Err(FsError::Io)
    );
    assert_eq!(&read(&mut net, 0, file, 0, 9)[..], b"new");
}

#[test]
fn the_old_client_continues_after_a_refusal() {
    let (mut net, file) = with_dirty_file(1);
    let mut record = suspend(&mut net).unwrap();
    let mut config = net.client_config();
    config.read_only = true;
    let refused = Client::import(config, 1, net.now, &record);
    assert!(matches!(refused, Err(ImportError::Mismatch { .. })));
    assert!((0..record.len()).all(|len| import(&net, &record[..len]).is_err()));
    record[0] += 1;
    assert!(matches!(import(&net, &record), Err(ImportError::Decode(_))));

    let queued = net.start(read_call(file));
    net.pass(SESSION_TERM * 2);
    assert!(!net.has_finished(queued));
    // A renewal's number rises only when the client has accepted the response to the one before.
    let renewals = net.trace.master_requests.iter().filter_map(|it| match it {
        (sent, MasterRequest::Renew { renewal, .. }) => Some((*sent, *renewal)),
        _ => None,
    });
    let [.., (sent, confirmed), (_, latest)] = Vec::from_iter(renewals)[..] else {
        panic!("the session was not renewed");
    };
    assert!(confirmed < latest && net.now.mono < sent + SESSION_TERM);
    assert_eq!(net.clients[0].session_id(), Some(SessionId(1)));
    resume(&mut net);
    assert_eq!(
        end(&mut net, queued),
        Ok(Reply::Data(Bytes::from_static(b"old")))
    );
}

#[test]
fn a_handover_that_times_out_or_is_cancelled_loses_nothing() {
    let (mut net, file) = with_dirty_file(1);
    net.faults.partitioned = true;
    assert_eq!(suspend(&mut net), Err(SuspendError::TimedOut));
    begin(&mut net);
    let now = net.now;
    assert_eq!(net.clients[0].suspend(now, LIMIT), Err(SuspendError::Busy));
    resume(&mut net);
    assert_eq!(
        net.clients[0].poll_suspended(),
        Some(Err(SuspendError::Cancelled))
    );
    net.faults.partitioned = false;
    sync(&mut net, 0, file.0);
    assert_eq!(net.inode(file.0).size, 3);
}

#[test]
fn a_file_is_unsaved_until_it_is_durable_or_its_loss_is_reported() {
    let (mut net, (ino, _)) = with_dirty_file(1);
    net.clients[0].track_unsaved();
    assert_eq!(net.clients[0].poll_unsaved(), Some((ino, true)));
    sync(&mut net, 0, ino);
    assert_eq!(net.clients[0].poll_unsaved(), Some((ino, false)));

    net.clients[0].mark_lost(ino);
    net.clients[0].start_handles_at(1 << 48);
    assert_eq!(net.clients[0].poll_unsaved(), Some((ino, true)));
    let file = open(&mut net, 0, ino, BOTH);
    assert!(file.1 > Handle(1 << 48));
    assert_eq!(net.call(fsync(file)), Err(FsError::Io));
    assert_eq!(net.clients[0].poll_unsaved(), Some((ino, false)));

    for expected in [Some((ino, true)), None] {
        write(&mut net, 0, file, 0, b"new");
        assert_eq!(net.clients[0].poll_unsaved(), expected);
    }
}
