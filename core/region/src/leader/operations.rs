//! Takes an operation from its request to its proposal. `completion` handles the result, and `apply` the effect.
//!
//! A retry joins its original instead of being proposed beside it.

use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_schema::command::CommandBody;
use polyfs_schema::early::{ReplyMode, Sequencing};
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::KvError;
use polyfs_schema::place::Ino;
use polyfs_schema::planted;
use polyfs_schema::request::{Header, LeaseKind, MetaOp, Refusal, Request, RequestBody};
use polyfs_schema::volume::{VolumeAction, VolumeOp};

use super::changes::Change;
use super::env::Env;
use super::leases::context::LeaseContext;
use super::parts::Parts;
use super::pending::{Incoming, Job, Operation, Parked, Recipient};
use super::port::Asker;
use super::quota::Verdict;
use super::{absences, delegations, directories, spanning};
use crate::{dir_lease, invalidation, slot};

/// The lease that an operation requests on the file that it creates.
pub(super) fn wanted_lease(body: &CommandBody) -> Option<LeaseKind> {
    let CommandBody::Meta(op) = body else {
        return None;
    };
    op.footprint().wants_lease
}

/// Starts an admitted operation of a client.
pub(super) fn start(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    incoming: Incoming,
) -> Result<(), KvError> {
    let Incoming {
        asker,
        request: Request { header, body },
        payload,
    } = incoming;
    let (body, mode, payload) = match body {
        RequestBody::MetaOp(op) => (
            CommandBody::Meta(op),
            Sequencing::of(&payload).mode,
            Bytes::new(),
        ),
        RequestBody::DataOp(op) => (CommandBody::Data(op), ReplyMode::Committed, payload),
        RequestBody::MetaQuery(_)
        | RequestBody::DataQuery(_)
        | RequestBody::LeaseDone(_)
        | RequestBody::InEra(..)
        | RequestBody::AtSnapshot(..)
        | RequestBody::Txn(_) => panic!("only operations are started as operations"),
    };
    if let Some(slot) = header.slot {
        let is_same = |other: &Operation| {
            other.header.session == header.session && other.header.slot == Some(slot)
        };
        let former = join(cx.env, asker, &is_same)
            .or_else(|| parts.coordinator.join(asker, header.session, slot));
        if let Some(former) = former {
            cx.env.refuse(former, Refusal::Busy);
            return Ok(());
        }
    }
    // A file that was created under an earlier leader may have been leased to another session since.
    let joined = matches!(mode, ReplyMode::Resend { .. })
        || wanted_lease(&body).is_some()
            && slot::recorded(cx.state, header.session, header.slot)?.is_some();
    let mut operation = Operation {
        recipient: Recipient::Client(asker),
        header,
        body,
        payload,
        joined,
        mode,
    };
    parts
        .lock_waiters
        .withhold_delegation(cx.env.now.mono, &mut operation);
    if let Some((ino, holder)) = delegations::conflicting(cx.state, &operation)? {
        let job = Job::Operation(operation);
        parts.delegations.wait_for_locks(cx.env, ino, holder, job);
        return Ok(());
    }
    if let CommandBody::Meta(op) = &operation.body
        && absences::delay_operation(cx.env, cx.state, &operation.header, op)?
    {
        cx.env.refuse(asker, Refusal::Busy);
        return Ok(());
    }
    parts.directories.skip_contended(cx, &mut operation)?;
    if let Some(answer) = parts.directories.refusal(cx, &parts.quota, &operation)? {
        cx.env.respond(asker, answer);
        return Ok(());
    }
    propose_if_leased(parts, cx, operation, false)
}

/// Makes `asker` the recipient of a matching operation in progress. Returns the former recipient, whose client has given up
/// on that attempt.
pub(super) fn join(
    env: &mut Env,
    asker: Asker,
    is_same: &dyn Fn(&Operation) -> bool,
) -> Option<Asker> {
    env.jobs_mut().find_map(|job| {
        let Job::Operation(operation) = job else {
            return None;
        };
        let is_found = is_same(operation);
        let Recipient::Client(recipient) = &mut operation.recipient else {
            return None;
        };
        is_found.then(|| {
            operation.joined = true;
            core::mem::replace(recipient, asker)
        })
    })
}

/// Proposes an operation if its session holds the lease that it needs. A missing lease is reported only once a read index has
/// `confirmed` this leader, because a deposed one does not know the leases that its successor granted.
pub(super) fn propose_if_leased(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    operation: Operation,
    confirmed: bool,
) -> Result<(), KvError> {
    let Header { session, slot, .. } = operation.header;
    let Recipient::Client(asker) = operation.recipient else {
        panic!("only a client's operation needs a lease");
    };
    let Some(ino) = missing_lease(cx, session, &operation.body) else {
        return propose(parts, cx, operation, Vec::new());
    };
    if precedes_reassertion(cx, &operation) || dir_lease::created_by(cx.state, session, ino)? {
        return propose(parts, cx, operation, Vec::new());
    }
    if let Some(answer) = slot::recorded(cx.state, session, slot)? {
        // An operation that was applied under an earlier leader keeps its result (P6).
        cx.env.respond(asker, answer);
    } else if cx.inheritance.awaits(session) {
        // The session may still reassert the lease.
        cx.env.refuse(asker, Refusal::Busy);
    } else if confirmed {
        // The refusal is logged. The client reacquires the lease and continues, and a late duplicate must not undo that work.
        let body = CommandBody::Unleased { ino };
        propose(parts, cx, Operation { body, ..operation }, Vec::new())?;
    } else {
        cx.env.read_index(Job::Unleased(operation));
    }
    Ok(())
}

/// Whether it is a resend from a session that has yet to reassert its leases, which it does only afterwards. The earlier
/// leader has checked its lease and recalled the views that it changes, and apply checks its fence (P24).
fn precedes_reassertion(cx: &LeaseContext<'_>, operation: &Operation) -> bool {
    matches!(operation.mode, ReplyMode::Resend { .. })
        && cx.inheritance.is_unasserted(operation.header.session)
}

/// Whether a resend would undo what another mount may have done since, and could not notice that.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "no other operation needs the wait for resends"
)]
const fn may_undo_others(op: &MetaOp) -> bool {
    match op {
        MetaOp::Unlink { .. }
        | MetaOp::Rename { .. }
        | MetaOp::SetAttr { .. }
        | MetaOp::SetXattr { .. }
        | MetaOp::RemoveXattr { .. }
        | MetaOp::SetLock { .. } => true,
        MetaOp::Batch(batch) => batch.follow_up.is_some(),
        _ => false,
    }
}

/// Whether it is a resend that cannot have its first effect: other mounts were admitted before it, or the name that it removes
/// no longer has the same inode. Apply refuses to change an inode whose views were not recalled, so a name that changes later
/// leads here again.
fn is_outdated(cx: &LeaseContext<'_>, operation: &Operation) -> Result<bool, KvError> {
    let (ReplyMode::Resend { victim }, CommandBody::Meta(op)) = (operation.mode, &operation.body)
    else {
        return Ok(false);
    };
    let Header { session, slot, .. } = operation.header;
    let is_late = may_undo_others(op) && !cx.inheritance.awaits(session);
    Ok((is_late || invalidation::victim(cx.state, op)? != victim)
        && slot::recorded(cx.state, session, slot)?.is_none()
        && !planted!("early_resend_unchecked"))
}

/// The file whose content this would change without the exclusive lease. Apply checks again, through the fence.
fn missing_lease(cx: &LeaseContext<'_>, session: SessionId, body: &CommandBody) -> Option<Ino> {
    let CommandBody::Meta(op) = body else {
        return None;
    };
    op.footprint()
        .needs_lease
        .filter(|ino| !cx.leases.holds(*ino, session, LeaseKind::Exclusive))
}

/// Proposes an operation once no other client has a view of what it changes. `inos` are inodes that it is known to change
/// beyond those that the current state shows.
pub(super) fn propose(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    operation: Operation,
    mut inos: Vec<Ino>,
) -> Result<(), KvError> {
    if is_outdated(cx, &operation)? {
        cx.env.refuse(operation.asker(), Refusal::Changed);
        return Ok(());
    }
    match &operation.body {
        CommandBody::Meta(op) => inos.extend(invalidation::by_op(cx.state, op)?),
        CommandBody::Prepare { steps, .. } => inos.extend(invalidation::by_steps(steps)),
        CommandBody::Data(_)
        | CommandBody::Begin { .. }
        | CommandBody::Decide { .. }
        | CommandBody::Finish { .. }
        | CommandBody::Forget { .. }
        | CommandBody::Unleased { .. } => {}
    }
    inos.extend(directories::beside_inherited_views(cx, &operation));
    let mut command = cx.env.command(&operation.header, operation.body.clone());
    if let Some(lease) = dir_lease::blocking(cx.state, &command)? {
        let job = Job::Operation(operation);
        parts
            .directories
            .wait(cx.env, &mut parts.delegations, &lease, job);
        return Ok(());
    }
    if let (CommandBody::Meta(op), &Recipient::Client(asker)) =
        (&operation.body, &operation.recipient)
    {
        command.unseen.clone_from(&inos);
        match parts.quota.check(cx.env.now.mono, cx.state, &command)? {
            // The proposal below takes the next token.
            Verdict::Admit(growth) => parts.quota.reserve(cx.env.next_token(), growth),
            Verdict::Retry => {
                cx.env.refuse(asker, Refusal::Busy);
                return Ok(());
            }
            Verdict::Refuse => {
                let (place, action) = (op.first_place(), VolumeAction::RefuseOverQuota);
                command.body = CommandBody::Meta(MetaOp::Volume(VolumeOp { place, action }));
            }
        }
        if spanning::spans_regions(cx.state, cx.env.descriptor.places, cx.env.level, &command)?
            && command.slot.is_some()
        {
            return parts.coordinator.begin(cx, &parts.eras, operation);
        }
    }
    let aside = operation.header.aside.clone();
    let is_recalled = precedes_reassertion(cx, &operation);
    let change = Change {
        payload: operation.payload.clone(),
        job: Job::Operation(operation),
        command,
        inos,
        aside: &aside,
    };
    match is_recalled {
        true => cx.propose_resend(change),
        false => cx.propose_change(change),
    }
    Ok(())
}

/// Continues requests whose intent or delegation is gone.
pub(super) fn resume(
    parts: &mut Parts,
    cx: &mut LeaseContext<'_>,
    requests: Vec<Parked>,
) -> Result<(), KvError> {
    for request in requests {
        match request {
            Parked::Operation(operation) => propose(parts, cx, operation, Vec::new())?,
            Parked::Query(query) => cx.env.schedule_query(query),
        }
    }
    Ok(())
}
