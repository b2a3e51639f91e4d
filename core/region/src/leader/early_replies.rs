//! Predicts the results of the entries that all voters have in memory, and replies before their commit (P24).
//!
//! Apply depends only on the state and the entry, so a prediction is exact. Everything else happens at the commit, as usual.

use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_overlay::Layer;
use polyfs_schema::codec;
use polyfs_schema::command::{Applied, Command, CommandBody, LoggedCommand};
use polyfs_schema::early::EarlyReply;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::planted;
use polyfs_schema::request::{Answer, LogPosition, MetaOp, MetaReply};

use super::completion;
use super::leases::context::LeaseContext;
use super::pending::Job;
use super::port::Token;
use super::uncommitted::Uncommitted;
use crate::offline::Patch;
use crate::{apply_at, invalidation, numbers, slot};

/// Once an entry has been uncommitted for this long, the disks have stalled, and all replies wait for them.
const UNCOMMITTED_FOR_MAX: Duration = Duration::from_millis(100);
/// Bounds the cost of each read from an overlay.
const LAYERS_MAX: usize = 256;

pub(super) fn on_replicated(
    uncommitted: &mut Uncommitted,
    cx: &mut LeaseContext<'_>,
    entries: Vec<(u64, LoggedCommand)>,
) -> Result<(), KvError> {
    let mut has_progressed = !entries.is_empty();
    for (index, logged) in entries {
        let (last, layers) = (uncommitted.last_index(cx.env), uncommitted.layers());
        if index <= last {
            continue;
        }
        let is_late = |it: &Layer| cx.env.now.mono.since(it.since) >= UNCOMMITTED_FOR_MAX;
        let is_stalled = layers.front().is_some_and(|it| is_late(it));
        if index != last + 1
            || layers.len() >= LAYERS_MAX
            || is_stalled && !planted!("early_despite_stall")
        {
            has_progressed = false;
            break;
        }
        predict(uncommitted, cx, index, &logged)?;
    }
    uncommitted.on_collected(has_progressed);
    Ok(())
}

/// Adds the layer of the next entry, and replies if that is safe.
fn predict(
    uncommitted: &mut Uncommitted,
    cx: &mut LeaseContext<'_>,
    index: u64,
    LoggedCommand { level, command }: &LoggedCommand,
) -> Result<(), KvError> {
    let (state, session) = (cx.state, command.session);
    let before = uncommitted.for_entry(state, session);
    let mut patch = Patch::new(&before);
    let applied = apply_at(&mut patch, *level, command, &Bytes::new())?;
    let mut early = None;
    if let Some(token) = uncommitted.take_awaited(command)
        && let (CommandBody::Meta(op), Applied::Answer(Answer::Meta(Ok(reply)))) =
            (&command.body, applied)
        && is_due(cx, token, command, &before)?
        && is_repeatable(state, op, &reply)?
        // The result must neither show another mount's uncommitted change, nor depend on one that may not be resent.
        && (!before.has_met_watched() || planted!("early_on_others_changes"))
    {
        early = Some((token, reply, invalidation::victim(&before, op)?));
    }
    uncommitted.push(Layer {
        index,
        edits: patch.into_edits(),
        answered: early.as_ref().and(command.slot).map(|it| (session, it)),
        since: cx.env.now.mono,
    });
    let (Some((token, reply, victim)), Some(applied)) = (early, cx.env.position) else {
        return Ok(());
    };
    let Some(Job::Operation(operation)) = cx.env.take_job(token) else {
        unreachable!("its response is due");
    };
    let (after, answer) = (
        uncommitted.for_session(state, session, index),
        Answer::Meta(Ok(reply)),
    );
    let response = completion::with_grants(&mut cx.with_state(&after), &operation, answer.clone())?;
    let position = LogPosition { index, ..applied };
    let mut payload = codec::encode(&EarlyReply { position, victim });
    payload.extend(cx.env.inline_full_mark());
    cx.env
        .respond_with_payload(operation.asker(), response, payload.into());
    cx.env.restore_job(token, Job::Answered(operation, answer));
    Ok(())
}

/// Whether the entry is the first attempt of a request that still waits, from a session that the next leader will wait for.
fn is_due(
    cx: &LeaseContext<'_>,
    token: Token,
    command: &Command,
    before: &dyn KvRead,
) -> Result<bool, KvError> {
    Ok(
        matches!(cx.env.job(token), Some(Job::Operation(it)) if !it.joined)
            && cx.holders.is_admitted(command.session)
            && !cx.sessions.is_ending(command.session)
            && slot::recorded(before, command.session, command.slot)?.is_none(),
    )
}

/// Whether a resend can have this result again, after the entries that follow `committed` are lost.
fn is_repeatable(committed: &dyn KvRead, op: &MetaOp, reply: &MetaReply) -> Result<bool, KvError> {
    Ok(if let MetaReply::Made { attr, existed, .. } = reply {
        let next = numbers::counter(committed, attr.ino.bucket())?;
        !existed && attr.ino.number() < next.saturating_add(numbers::SKIPPED)
    } else if let (MetaOp::Batch(batch), MetaReply::Batch(reply)) = (op, reply) {
        batch.follow_up.is_some() == reply.follow_up.is_some()
    } else {
        matches!(
            reply,
            MetaReply::Done | MetaReply::Inode { .. } | MetaReply::Content { .. }
        )
    })
}
