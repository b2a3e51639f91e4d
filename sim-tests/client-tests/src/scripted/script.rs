//! The steps that many scripted tests share: file calls, forged messages and a rival mount.

use std::time::Duration;

use bytes::Bytes;
use polyfs_client::port::{CallId, Input, Output};
use polyfs_schema::error::FsError;
use polyfs_schema::limits::{LEASE_TERM, SESSION_RENEWAL};
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Answer, LeaseKind, Recall, RecallKind, Refusal, Space};
use polyfs_schema::vfs::{Call, LockKind, LockOwner, OpenFlags, Outcome, Reply};

use crate::calls::{self, File, attr, created, data, opened};
use crate::cluster::{Cluster, ROOT};

pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const BOTH: OpenFlags = OpenFlags::READ_WRITE;
pub(super) const READ: OpenFlags = OpenFlags {
    write: false,
    ..BOTH
};
pub(super) const A: LockOwner = LockOwner(1);
pub(super) const B: LockOwner = LockOwner(2);
/// Responses to data operations, for [`Faults::data_response`](crate::cluster::Faults::data_response).
pub(super) const DATA_LOST: Option<Answer> = Some(Answer::Data(Err(FsError::Io)));
pub(super) const OUT_OF_SPACE: Option<Answer> = Some(Answer::Refused(Refusal::ReserveOnly));

/// A cluster whose first mount has the empty file `f` open.
pub(super) fn with_file(mounts: usize, seed: u64) -> (Cluster, File) {
    let mut net = Cluster::seeded(mounts, seed);
    let file = create(&mut net, 0);
    (net, file)
}

/// As [`with_file`], with content that is synced.
pub(super) fn with_content(mounts: usize, seed: u64, content: &[u8]) -> (Cluster, File) {
    let (mut net, file) = with_file(mounts, seed);
    write(&mut net, 0, file, 0, content);
    sync(&mut net, 0, file.0);
    (net, file)
}

pub(super) fn create(net: &mut Cluster, mount: usize) -> File {
    created(net.call_on(mount, calls::create(ROOT, "f")))
}

#[track_caller]
pub(super) fn open(net: &mut Cluster, mount: usize, ino: Ino, flags: OpenFlags) -> File {
    (ino, opened(net.call_on(mount, Call::Open { ino, flags })))
}

#[track_caller]
pub(super) fn write(net: &mut Cluster, mount: usize, file: File, offset: u64, data: &[u8]) {
    let call = calls::write(file, Some(offset), Bytes::copy_from_slice(data));
    let written = Reply::Written(data.len() as u32);
    assert_eq!(net.call_on(mount, call), Ok(written));
}

#[track_caller]
pub(super) fn read(net: &mut Cluster, mount: usize, file: File, offset: u64, size: u32) -> Bytes {
    data(net.call_on(mount, calls::read(file, offset, size)))
}

#[track_caller]
pub(super) fn sync(net: &mut Cluster, mount: usize, ino: Ino) {
    assert_eq!(net.call_on(mount, calls::fsync(ino, None)), Ok(Reply::Done));
}

pub(super) fn start_sync(net: &mut Cluster, ino: Ino) -> CallId {
    net.start(calls::fsync(ino, None))
}

pub(super) fn set_size(net: &mut Cluster, mount: usize, ino: Ino, size: u64) -> u64 {
    attr(net.call_on(mount, calls::truncate(ino, size))).size
}

/// The outcome of a call that must end within a second.
#[track_caller]
pub(super) fn end(net: &mut Cluster, id: CallId) -> Outcome {
    assert!(net.finishes_within(SECOND, id));
    net.outcome(id).unwrap()
}

/// Recalls the exclusive lease of mount 0, in the name of its leader.
pub(super) fn forge_recall(net: &mut Cluster, ino: Ino, want: RecallKind, round: u64) {
    let group = net.group_at(Space::Meta, ino.place());
    let recall = Recall {
        group,
        ino,
        serial: net.trace.leases[&(0, ino)].1,
        round,
        want,
        counted: LeaseKind::Exclusive,
    };
    let node = net.region(group).node.unwrap();
    net.input(Input::Recall { node, recall });
}

/// Tells mount 0 at once that its session has ended, by refusing a query. Its reaction is left for the test to poll.
pub(super) fn refuse_session(net: &mut Cluster) {
    let (now, id) = (net.now, net.next_call());
    let client = &mut net.clients[0];
    let ino = Ino::new(ROOT.place(), 99);
    let call = Call::GetAttr { ino };
    client.handle_input(now, Input::Call { id, call });
    let outputs = Vec::from_iter(std::iter::from_fn(|| client.poll_output()));
    let [Output::Send { message, .. }] = outputs[..] else {
        panic!("not one query: {outputs:?}");
    };
    let refusal = Input::Answer {
        message,
        answer: Answer::Refused(Refusal::SessionEnded),
        payload: Bytes::new(),
    };
    client.handle_input(now, refusal);
    assert_eq!(client.session_id(), None);
}

/// Whether mount 0 fails a call at once, because it has lost access to its volume.
pub(super) fn is_denied(net: &mut Cluster) -> bool {
    let id = net.start(Call::GetAttr { ino: ROOT });
    net.outcome(id) == Some(Err(FsError::Access))
}

/// Asks mount 0 whether an inode is open. Returns whether it reports that it is not.
pub(super) fn reports_closed(net: &mut Cluster, ino: Ino) -> bool {
    use polyfs_schema::request::MetaOp::{NotOpen, NotOpenIn};
    use polyfs_schema::request::RequestBody::MetaOp;
    let before = net.trace.sent.len();
    net.input(Input::AskOpen { inos: vec![ino] });
    net.run_until(SECOND, |net| {
        net.trace.requests().skip(before).any(
            |it| matches!(it, MetaOp(NotOpen { inos } | NotOpenIn { inos, .. }) if inos.contains(&ino)),
        )
    })
}

/// Runs `action` on a further mount, which no fault affects. It holds the file's exclusive lease, and unmounts afterwards.
pub(super) fn as_rival(
    net: &mut Cluster,
    ino: Ino,
    action: impl FnOnce(&mut Cluster, usize, File),
) {
    let rival = net.mount(None);
    let file = open(net, rival, ino, BOTH);
    read(net, rival, file, 0, 1);
    action(net, rival, file);
    sync(net, rival, ino);
    net.input_on(rival, Input::Unmount);
    net.pass_millis(50);
}

/// Partitions the mounts for longer than a lease term, while a rival takes a file over.
pub(super) fn take_over(
    net: &mut Cluster,
    ino: Ino,
    action: impl FnOnce(&mut Cluster, usize, File),
) {
    net.faults.partitioned = true;
    net.pass(LEASE_TERM * 2);
    as_rival(net, ino, action);
    net.faults.partitioned = false;
}

/// A takeover that changes nothing.
pub(super) fn lose_lease(net: &mut Cluster, ino: Ino) {
    take_over(net, ino, |_, _, _| {});
}

/// A rival's change of the content, which leaves the size as it is.
pub(super) fn rewrite(net: &mut Cluster, rival: usize, file: File) {
    let size = net.inode(file.0).size;
    write(net, rival, file, 0, b"x");
    sync(net, rival, file.0);
    set_size(net, rival, file.0, size);
}

/// Pauses mount 0 until the regions have ended its session and `meanwhile` has run. It has yet to notice.
pub(super) fn expire_session_while(net: &mut Cluster, meanwhile: impl FnOnce(&mut Cluster)) {
    net.faults.crashed.insert(0);
    net.end_session(0);
    net.pass(LEASE_TERM + SECOND / 2);
    meanwhile(net);
    net.faults.crashed.remove(&0);
}

pub(super) fn expire_session(net: &mut Cluster) {
    expire_session_while(net, |_| {});
}

/// A rival briefly locks a byte.
pub(super) fn take_lock(net: &mut Cluster, ino: Ino, at: u64) {
    let rival = net.mount(None);
    let lock = calls::set_lock(ino, A, calls::range(at, at, LockKind::Exclusive), false);
    for call in [lock, calls::unlock(ino, A, at, at)] {
        net.call_on(rival, call).unwrap();
    }
}

/// Ends the session of mount 0, and lets it notice that a rival has taken a lock since.
pub(super) fn lose_lock(net: &mut Cluster, ino: Ino, at: u64) {
    expire_session_while(net, |net| take_lock(net, ino, at));
    net.pass(SESSION_RENEWAL + SECOND / 2);
}

/// Whether all these calls succeed within a minute.
pub(super) fn all_succeed(net: &mut Cluster, ids: &[CallId]) -> bool {
    net.run_until(60 * SECOND, |net| {
        ids.iter().all(|id| net.has_finished(*id))
    });
    ids.iter().all(|id| matches!(net.outcome(*id), Some(Ok(_))))
}
