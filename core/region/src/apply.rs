//! Applies one entry of a region's log (P5).
//!
//! Every entry is checked again here, then dispatched. Its time, numbers and identities are part of it, so the result
//! depends only on the state and the entry.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::attr::FileKind;
use polyfs_schema::command::{Applied, Command, CommandBody, Descriptor};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::{Kv, KvError};
use polyfs_schema::level::Level;
use polyfs_schema::locks::Delegation;
use polyfs_schema::place::{Bucket, Ino, Place, Places};
use polyfs_schema::planted;
use polyfs_schema::request::{
    Answer, ContentOp, DataOp, LeaseKind, MetaOp, MetaReply, Refusal, Space,
};
use polyfs_schema::txn::TxnReply;
use polyfs_schema::volume::{VolumeAction, VolumeOp};

use super::clock::{self, EntryContext};
use super::plan::{Plan, plan};
use super::session::{self, Status};
use super::snapshot::old_records;
use super::volume::lifecycle;
use super::{
    acl, attributes, batch, content, data, deferred, dir_lease, feed, garbage, inode, invalidation,
    lazy_ends, lock, open_tail, orphan, record, reservation, slot, temporary, txn, xattr,
};
use crate::legacy::Rule;
use crate::numbers;

/// Raises the region's feature level to the one that the entry carries, then applies the entry.
///
/// # Errors
/// As [`apply`], and if this build does not support the level.
pub fn apply_at(
    state: &mut dyn Kv,
    level: Level,
    command: &Command,
    payload: &Bytes,
) -> Result<Applied, KvError> {
    record::raise_level(state, level)?;
    apply(state, command, payload)
}

/// Applies one entry. A rejected entry yields a response and changes nothing.
///
/// # Errors
/// Only if the state cannot be read or written. The replica must then stop.
pub fn apply(state: &mut dyn Kv, command: &Command, payload: &Bytes) -> Result<Applied, KvError> {
    let descriptor = record::descriptor(state)?;
    if let Some(refusal) = check_routing(&descriptor, command) {
        return Ok(Applied::Answer(Answer::Refused(refusal)));
    }
    let execute = |state: &mut dyn Kv| execute(state, descriptor.places, command, payload);
    match descriptor.space {
        Space::Meta => feed::capture::logged(state, command, |state| {
            old_records::preserving(state, execute)
        }),
        Space::Data => execute(state),
    }
}

/// Applies an entry that belongs to this region.
fn execute(
    state: &mut dyn Kv,
    places: Places,
    command: &Command,
    payload: &Bytes,
) -> Result<Applied, KvError> {
    // Only a client's requests end with its session. A decided transaction continues.
    let is_client_request = matches!(
        &command.body,
        CommandBody::Meta(_)
            | CommandBody::Data(_)
            | CommandBody::Begin { .. }
            | CommandBody::Unleased { .. }
    );
    if is_client_request && command.session != SessionId::CLUSTER {
        match session::status(state, command.session)? {
            Status::Over => {
                return Ok(Applied::Answer(Answer::Refused(Refusal::SessionEnded)));
            }
            Status::New if !matches!(command.body, CommandBody::Begin { .. }) => {
                session::note_seen(state, command.session)?;
            }
            Status::New | Status::Seen => {}
        }
    }
    if let Some(lease) = dir_lease::blocking(state, command)? {
        return Ok(Applied::Leased(lease.dir, lease.holder));
    }
    clock::correct(state, command)?;
    match &command.body {
        CommandBody::Meta(MetaOp::Volume(VolumeOp {
            action: VolumeAction::RaiseEra(to),
            ..
        })) => old_records::apply_raise(state, *to),
        CommandBody::Meta(MetaOp::Volume(VolumeOp {
            action: VolumeAction::SweepOld(lists, cursor),
            ..
        })) => old_records::apply_sweep(state, lists, cursor),
        CommandBody::Meta(op) => meta(state, places, command, op),
        // A late duplicate of a write must not undo later writes (P6).
        CommandBody::Data(op) => once(state, command, |state| {
            // A recovery compares this time with those of the files (P15).
            if Rule::DataClocks.holds(state)? {
                clock::stamp(state, command.time)?;
            }
            data::apply(state, command.time, op, payload)
        }),
        CommandBody::Unleased { .. } => {
            once(state, command, |_| Ok(Answer::Refused(Refusal::NoLease)))
        }
        CommandBody::Begin { txn, op } => {
            match slot::recorded(state, command.session, Some(txn.slot))? {
                Some(answer) => Ok(Applied::Answer(answer)),
                None => {
                    let begun = txn::begin(state, places, txn, op, (command.time, &command.unseen));
                    let begun = final_answer(begun?);
                    if let Applied::Answer(answer) = &begun {
                        slot::store_late(state, command.session, txn.slot, answer)?;
                    }
                    Ok(begun)
                }
            }
        }
        CommandBody::Prepare { txn, steps } => {
            let reply: TxnReply = txn::participate(state, places, txn, steps)?;
            Ok(Applied::Txn(reply))
        }
        CommandBody::Decide {
            txn,
            decision,
            failure,
        } => txn::decide(state, places, command, txn, *decision, failure.as_ref()),
        CommandBody::Finish {
            txn,
            decision,
            places: theirs,
        } => {
            let decision = clock::localise(state, *decision, command.time)?;
            txn::finish(state, places, txn, decision, *theirs).map(Applied::Txn)
        }
        CommandBody::Forget { txn } => {
            let reply: TxnReply = txn::forget(state, txn)?;
            Ok(Applied::Txn(reply))
        }
    }
}

/// Runs an operation unless its slot already has the response, and records the response there.
fn once(
    state: &mut dyn Kv,
    command: &Command,
    operation: impl FnOnce(&mut dyn Kv) -> Result<Answer, KvError>,
) -> Result<Applied, KvError> {
    let (session, slot) = (command.session, command.slot);
    if let Some(answer) = slot::recorded(state, session, slot)? {
        return Ok(Applied::Answer(answer));
    }
    let answer = operation(state)?;
    slot::store(state, session, slot, &answer)?;
    Ok(Applied::Answer(answer))
}

/// The refusal of an entry whose epoch, key space or places do not match the region.
fn check_routing(descriptor: &Descriptor, command: &Command) -> Option<Refusal> {
    if command.epoch != descriptor.epoch && !planted!("epoch_unchecked_at_apply") {
        let (epoch, places) = (descriptor.epoch, descriptor.places);
        return Some(Refusal::Epoch { epoch, places });
    }
    let fits = match &command.body {
        CommandBody::Data(_) => descriptor.space == Space::Data,
        // A session has slots in every region.
        CommandBody::Meta(MetaOp::EndSession { .. } | MetaOp::EndSessions(_)) => true,
        CommandBody::Meta(MetaOp::Volume(op)) if op.action.is_for_snapshots() => true,
        CommandBody::Meta(_)
        | CommandBody::Begin { .. }
        | CommandBody::Prepare { .. }
        | CommandBody::Decide { .. }
        | CommandBody::Finish { .. }
        | CommandBody::Forget { .. }
        | CommandBody::Unleased { .. } => descriptor.space == Space::Meta,
    };
    let is_local = fits && is_here(descriptor.places, &command.body);
    (!is_local).then_some(Refusal::NoRegion)
}

/// Whether the entry's leading keys are in this region.
fn is_here(places: Places, body: &CommandBody) -> bool {
    match body {
        // Further keys that a split has moved away are skipped, and the sender requests them again.
        CommandBody::Meta(op) => op.footprint().place.is_none_or(|it| places.contains(it)),
        CommandBody::Data(op) => match op {
            DataOp::Write { chunk, .. }
            | DataOp::Scatter { chunk, .. }
            | DataOp::Copy { chunk, .. }
            | DataOp::Unshare { chunk, .. }
            | DataOp::Zero { chunk, .. }
            | DataOp::ClearTail { chunk, .. }
            | DataOp::Append { chunk, .. }
            | DataOp::RaiseFence { chunk, .. } => places.contains(chunk.place()),
            // The others are checked after the slot, which may show that they were written before a split.
            DataOp::ScatterChunks { chunk, .. } => places.contains(chunk.place()),
            DataOp::Erasure(op) => op.chunks().iter().all(|it| places.contains(it.place())),
            DataOp::Delete { chunks } | DataOp::DeleteInEras { chunks, .. } => {
                chunks.iter().all(|chunk| places.contains(chunk.place()))
            }
        },
        CommandBody::Begin { txn, .. }
        | CommandBody::Decide { txn, .. }
        | CommandBody::Forget { txn } => places.contains(txn.place),
        CommandBody::Unleased { ino } => places.contains(ino.place()),
        CommandBody::Prepare { .. } | CommandBody::Finish { .. } => true,
    }
}

/// A transaction that fails before it begins yields its client's response.
fn final_answer(begun: Applied) -> Applied {
    let Applied::Txn(reply) = &begun else {
        return begun;
    };
    match reply {
        TxnReply::Failed(error) => Applied::Answer(Answer::Meta(Err(*error))),
        TxnReply::Changed => Applied::Answer(Answer::Refused(Refusal::Changed)),
        TxnReply::Prepared
        | TxnReply::Conflict(_)
        | TxnReply::Finished
        | TxnReply::Undecided
        | TxnReply::LaterEra(_)
        | TxnReply::Decided(_) => begun,
    }
}

fn meta(
    state: &mut dyn Kv,
    places: Places,
    command: &Command,
    op: &MetaOp,
) -> Result<Applied, KvError> {
    if let Some(answer) = slot::recorded(state, command.session, command.slot)? {
        return Ok(Applied::Answer(answer));
    }
    let applied = operation(state, places, command, op)?;
    if let Applied::Answer(answer) = &applied {
        slot::store(state, command.session, command.slot, answer)?;
    }
    Ok(applied)
}

fn operation(
    state: &mut dyn Kv,
    places: Places,
    command: &Command,
    op: &MetaOp,
) -> Result<Applied, KvError> {
    let cx = EntryContext::at(state, places, command.time)?;
    match op {
        MetaOp::Make { .. }
        | MetaOp::MakeWithUmask { .. }
        | MetaOp::Unlink { .. }
        | MetaOp::RemoveDir { .. }
        | MetaOp::Rename { .. }
        | MetaOp::Link { .. } => names(state, cx, op, &command.unseen),
        MetaOp::MakeTemporary {
            dir,
            salt,
            new,
            umask,
            linkable,
            ..
        } => temporary::create(
            state,
            cx,
            command.session,
            (*dir, *salt),
            new,
            *umask,
            *linkable,
        ),
        MetaOp::Reserve { buckets } => reserve(state, places, buckets),
        MetaOp::SetAttr { ino, set } => {
            let steps = attributes::steps(state, places, *ino, set)?;
            if !steps.is_empty() {
                return Ok(Applied::Distributed(steps));
            }
            on_inode(state, *ino, |state| attributes::set(state, cx, *ino, set))
        }
        MetaOp::SetXattr {
            ino,
            name,
            value,
            mode,
        } => match acl::kind(state, name)? {
            Some(kind) => acl::set(state, cx, *ino, kind, Some(value)),
            None => on_inode(state, *ino, |state| {
                xattr::set(state, cx, *ino, name, value, *mode)
            }),
        },
        MetaOp::RemoveXattr { ino, name } => match acl::kind(state, name)? {
            Some(kind) => acl::set(state, cx, *ino, kind, None),
            None => on_inode(state, *ino, |state| xattr::remove(state, cx, *ino, name)),
        },
        MetaOp::SetLock { .. }
        | MetaOp::Unlock { .. }
        | MetaOp::ReturnLocks { .. }
        | MetaOp::ReclaimLocks { .. } => locks(state, cx, command.session, op),
        MetaOp::Content { ino, fence, change } => {
            change_content(state, command.session, *ino, change, |state| {
                content::change(state, cx, *ino, *fence, change)
            })
        }
        MetaOp::TrackedContent {
            ino,
            fence,
            change,
            effects,
        } => change_content(state, command.session, *ino, change, |state| {
            content::change_with(state, cx, *ino, *fence, change, Some(effects))
        }),
        MetaOp::Batch(ops) => batch::apply(state, places, ops, &|state, op| {
            batch_member(state, places, command, op)
        }),
        MetaOp::NotOpen { inos } | MetaOp::NotOpenIn { inos, .. } => {
            if let MetaOp::NotOpenIn { volume, .. } = op {
                session::note_volume(state, command.session, *volume)?;
            }
            let close = |ino: &Ino| orphan::note_closed(state, *ino, command.session);
            inos.iter().try_for_each(close).and(done(MetaReply::Done))
        }
        MetaOp::Reclaimed { chunks } => garbage::remove(state, chunks).and(done(MetaReply::Done)),
        MetaOp::Deferred(op) => deferred::apply(state, places, command.session, op),
        MetaOp::Volume(op) => {
            let time = clock::root_time(state, cx.time, command.time)?;
            lifecycle::apply(state, EntryContext { places, time }, &op.action).map(Applied::Answer)
        }
        MetaOp::Feed(op) => feed::apply(state, command.time, op).and(done(MetaReply::Done)),
        MetaOp::Takeover { ino, .. } => content::take_over(state, *ino).and(done(MetaReply::Done)),
        MetaOp::RecoverTail { ino, tail, end } => {
            content::recover_tail(state, *ino, *tail, *end).and(done(MetaReply::Done))
        }
        MetaOp::AdmitSession { session } => admit(state, *session),
        MetaOp::EndSession { session, unheard } => {
            lock::note_end(state, *session, cx.time)?;
            session::end(state, *session, *unheard).and(done(MetaReply::Done))
        }
        MetaOp::EndSessions(ended) => lazy_ends::apply(state, ended).and(done(MetaReply::Done)),
        MetaOp::SkipNumbers => numbers::skip(state).and(done(MetaReply::Done)),
    }
}

/// Runs `change` through `operate`, and records the session that has opened a tail.
fn change_content(
    state: &mut dyn Kv,
    session: SessionId,
    ino: Ino,
    change: &ContentOp,
    operate: impl FnOnce(&mut dyn Kv) -> Result<Answer, KvError>,
) -> Result<Applied, KvError> {
    let applied = on_inode(state, ino, operate)?;
    if *change == ContentOp::OpenTail
        && let Applied::Answer(Answer::Meta(Ok(MetaReply::Content { attr, .. }))) = &applied
    {
        open_tail::open(state, session, attr)?;
    }
    Ok(applied)
}

fn batch_member(
    state: &mut dyn Kv,
    places: Places,
    command: &Command,
    op: &MetaOp,
) -> Result<Applied, KvError> {
    match dir_lease::blocking_op(state, command.session, op)? {
        Some(lease) => Ok(Applied::Leased(lease.dir, lease.holder)),
        None => operation(state, places, command, op),
    }
}

fn admit(state: &mut dyn Kv, session: SessionId) -> Result<Applied, KvError> {
    if session::is_over(state, session)? {
        return Ok(Applied::Answer(Answer::Refused(Refusal::SessionEnded)));
    }
    session::admit(state, session)?;
    done(MetaReply::Done)
}

fn reserve(state: &mut dyn Kv, places: Places, buckets: &[Bucket]) -> Result<Applied, KvError> {
    let mut reserved = Vec::with_capacity(buckets.len());
    for bucket in buckets
        .iter()
        .filter(|bucket| places.covers(bucket.places()))
    {
        let Some(ino) = numbers::next(state, Place::new(*bucket, 0))? else {
            return Ok(Applied::Answer(Answer::Meta(Err(FsError::NoSpace))));
        };
        numbers::claim(state, ino)?;
        reserved.push(ino);
    }
    done(MetaReply::Reserved(reserved))
}

/// An operation on an inode's locks.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "`operation` passes only lock operations"
)]
fn locks(
    state: &mut dyn Kv,
    cx: EntryContext,
    session: SessionId,
    op: &MetaOp,
) -> Result<Applied, KvError> {
    match op {
        MetaOp::SetLock {
            ino,
            owner,
            lock,
            delegate,
        } => {
            if let Some(txn) = super::intent::blocks_inode(state, *ino, &[])? {
                return Ok(Applied::Blocked(txn));
            }
            let (owner, wanted) = ((session, *owner), (*lock, *delegate));
            Ok(match lock::set(state, *ino, owner, wanted, cx.time)? {
                lock::Outcome::Replied(reply) => Applied::Answer(Answer::Meta(reply)),
                lock::Outcome::Elsewhere(by) => Applied::Delegated(*ino, by),
            })
        }
        MetaOp::Unlock {
            ino,
            owner,
            start,
            end,
        } => {
            let (owner, range) = ((session, *owner), (*start, *end));
            let answer = lock::unlock(state, *ino, owner, range, cx.time)?;
            Ok(Applied::Answer(answer))
        }
        MetaOp::ReturnLocks {
            ino,
            grant,
            locks,
            recalled,
        } => {
            let grant = *grant;
            let to = Delegation { session, grant };
            lock::return_delegation(state, *ino, to, (locks.as_deref(), *recalled), cx.time)?;
            done(MetaReply::Done)
        }
        MetaOp::ReclaimLocks {
            ino,
            previous,
            locks,
            delegate,
        } => on_inode(state, *ino, |state| {
            let wanted = (locks.as_slice(), *delegate);
            lock::reclaim(state, *ino, (session, previous), wanted, cx.time).map(Answer::Meta)
        }),
        other => unreachable!("no operation on locks: {other:?}"),
    }
}

fn done(reply: MetaReply) -> Result<Applied, KvError> {
    Ok(Applied::Answer(Answer::Meta(Ok(reply))))
}

/// Applies a namespace operation at once if all its keys are in this region. Otherwise reports that it needs a transaction.
fn names(
    state: &mut dyn Kv,
    cx: EntryContext,
    op: &MetaOp,
    unseen: &[Ino],
) -> Result<Applied, KvError> {
    let (steps, reply) = match plan(state, cx.places, op, cx.time)? {
        Plan::Answer(reply) => {
            let blocked = super::intent::blocks_answer(state, op, &reply)?;
            return blocked.map_or_else(|| done(reply), |txn| Ok(Applied::Blocked(txn)));
        }
        Plan::Rejected(rejection) => {
            let blocked = super::intent::blocks_failure(state, cx.places, op)?;
            let refused = || Applied::Answer(txn::refused(rejection));
            return Ok(blocked.map_or_else(refused, Applied::Blocked));
        }
        Plan::Steps {
            steps,
            reply,
            ancestors_unseen,
        } => {
            let all_here = steps.iter().all(|step| cx.places.covers(step.places()));
            if !all_here || ancestors_unseen {
                return Ok(Applied::Distributed(steps));
            }
            let seen = invalidation::unrecalled(&steps, unseen);
            if !seen.is_empty() && !planted!("view_unchecked_at_apply") {
                return Ok(Applied::Seen(seen));
            }
            (steps, reply)
        }
    };
    let applied = txn::in_one_entry(state, cx, &steps, reply)?;
    if let Applied::Answer(Answer::Meta(Ok(MetaReply::Made { attr, .. }))) = &applied
        && attr.kind == FileKind::Regular
        && op.footprint().wants_lease == Some(LeaseKind::Exclusive)
    {
        reservation::reserve(state, attr.ino)?;
    }
    // The response to a link includes the inode's attributes if it is in this region.
    if let (MetaOp::Link { target, .. }, Applied::Answer(Answer::Meta(Ok(_)))) = (op, &applied) {
        let inode = inode::expect(state, target.ino)?;
        let attr = inode::attr(state, cx.places, target.ino, &inode)?;
        return done(MetaReply::Inode { attr, grant: None });
    }
    Ok(applied)
}

/// Runs an operation on an inode, unless an intent blocks it.
fn on_inode(
    state: &mut dyn Kv,
    ino: Ino,
    operate: impl FnOnce(&mut dyn Kv) -> Result<Answer, KvError>,
) -> Result<Applied, KvError> {
    if let Some(txn) = super::intent::blocks_inode(state, ino, &[])? {
        return Ok(Applied::Blocked(txn));
    }
    Ok(Applied::Answer(operate(state)?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::leader::port::{Asker, Input, Output};
    use crate::leader::{Config, Leader};
    use crate::mem::MemKv;
    use polyfs_schema::ids::{Epoch, Fence, GroupId, Renewal};
    use polyfs_schema::request::{Aside, ChunkName, Header, Request, RequestBody};
    use polyfs_schema::time::{Now, Timestamp};

    const HERE: Epoch = Epoch(2);
    const EARLIER: Epoch = Epoch(1);

    fn region() -> MemKv {
        let mut state = MemKv::default();
        let descriptor = Descriptor {
            space: Space::Data,
            places: Places::ALL,
            epoch: HERE,
        };
        crate::bootstrap(&mut state, &descriptor, None).expect("memory");
        state
    }

    fn write() -> DataOp {
        let chunk = ChunkName {
            ino: Ino(7),
            version: 1,
            number: 0,
        };
        DataOp::Write {
            chunk,
            fence: Fence(0),
            offset: 0,
        }
    }

    fn applied(epoch: Epoch) -> Answer {
        let command = Command {
            epoch,
            session: SessionId(1),
            renewal: Renewal(1),
            slot: None,
            time: Timestamp::default(),
            unseen: Vec::new(),
            body: CommandBody::Data(write()),
        };
        let payload = Bytes::from_static(b"late");
        let applied = apply(&mut region(), &command, &payload).expect("memory");
        let Applied::Answer(answer) = applied else {
            panic!("a data operation is answered, not {applied:?}");
        };
        answer
    }

    /// P5: an entry that was accepted in another epoch may concern places that now belong to another region.
    #[test]
    fn an_entry_of_an_earlier_epoch_changes_nothing() {
        assert!(matches!(applied(HERE), Answer::Data(Ok(_))));
        let refused = Answer::Refused(Refusal::Epoch {
            epoch: HERE,
            places: Places::ALL,
        });
        assert_eq!(applied(EARLIER), refused);
    }

    #[test]
    fn a_request_of_an_earlier_epoch_is_not_even_proposed() {
        let state = region();
        let config = Config {
            group: GroupId(1),
            term: 1,
            vacancy: core::time::Duration::ZERO,
            requests_max: 9,
        };
        let now = Now::default();
        let mut leader = Leader::new(config, 1, now, &state).expect("memory");
        let header = Header {
            group: GroupId(1),
            epoch: EARLIER,
            session: SessionId(1),
            renewal: Renewal(1),
            slot: None,
            seen: Timestamp::default(),
            aside: Aside::default(),
        };
        let body = RequestBody::DataOp(write());
        let input = Input::Request {
            asker: Asker(1),
            request: Request { header, body },
            payload: Bytes::new(),
        };
        leader.handle_input(now, &state, input).expect("memory");
        let refused = |output: &Output| {
            matches!(output, Output::Answer { answer, .. }
                if matches!(answer, Answer::Refused(Refusal::Epoch { .. })))
        };
        assert!(leader.poll_output().as_ref().is_some_and(refused));
    }
}
