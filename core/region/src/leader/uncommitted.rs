//! The entries that may get an early reply or have had one, and the requests that must wait for their commit (P24).
//!
//! `early_replies` predicts the entries' results.

use alloc::collections::VecDeque;
use alloc::sync::Arc;
use alloc::vec::Vec;

use polyfs_collections::SortedMap;
use polyfs_overlay::{Layer, Overlay};
use polyfs_schema::command::{Command, CommandBody};
use polyfs_schema::early::{ReplyMode, Sequencing};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::level::Level;
use polyfs_schema::planted;
use polyfs_schema::request::{
    Answer, ContentOp, FollowUp, Header, LogPosition, MetaOp, MetaQuery, MetaReply, Refusal,
    RequestBody, SlotUse,
};

use super::env::{Env, NOT_LEADER};
use super::leases::context::LeaseContext;
use super::pending::{Incoming, Job, Query};
use super::port::Token;
use crate::numbers;

/// Whether this leader has skipped the inode numbers of its predecessors' early replies.
#[derive(Debug, Default)]
enum Skip {
    /// The region has never replied early.
    #[default]
    Needless,
    Due,
    /// With the operations that wait for it.
    Proposed(Vec<Incoming>),
    Done,
}

#[derive(Debug, Default)]
pub(super) struct Uncommitted {
    /// The driver can collect receipts, and they are likely to come before the commit.
    pub(super) has_receipts: bool,
    /// The last index of each earlier term that the committed log is known to have.
    pub(super) term_ends: Vec<(u64, u64)>,
    /// An earlier leader of the region may have replied early.
    has_inherited: bool,
    skip: Skip,
    /// The proposals that may get an early reply.
    awaited: SortedMap<(SessionId, SlotUse), Token>,
    is_collecting: bool,
    /// They follow the applied state without a gap.
    layers: VecDeque<Arc<Layer>>,
    /// Queries, each with the index that must be applied first.
    waiting: Vec<(u64, Token)>,
}

/// Whether a mount can send the operation again with the same effect.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "all others wait for the commit"
)]
fn is_repeatable(op: &MetaOp) -> bool {
    // The data writes that follow any other change wait for its commit anyway.
    let is_last_step = |change: &ContentOp| {
        matches!(
            change,
            ContentOp::WriteInline { .. }
                | ContentOp::EditInline(_)
                | ContentOp::Commit { .. }
                | ContentOp::Truncate { .. }
                | ContentOp::Times { .. }
        )
    };
    match op {
        MetaOp::Make { .. }
        | MetaOp::MakeWithUmask { .. }
        | MetaOp::Unlink { .. }
        | MetaOp::RemoveDir { .. }
        | MetaOp::Link { .. }
        | MetaOp::SetAttr { .. }
        | MetaOp::SetXattr { .. }
        | MetaOp::RemoveXattr { .. }
        | MetaOp::SetLock { .. }
        | MetaOp::Unlock { .. } => true,
        // A resend cannot name the number of a whiteout, or of a follow-up's file.
        MetaOp::Rename { mode, .. } => mode.whiteout().is_none(),
        MetaOp::Batch(batch) => {
            is_last_step(&batch.change) && !matches!(batch.follow_up, Some(FollowUp::Create { .. }))
        }
        MetaOp::Content { change, .. } | MetaOp::TrackedContent { change, .. } => {
            is_last_step(change)
        }
        _ => false,
    }
}

/// Whether the entry is one of this leader's term, and so in its log.
fn is_own(env: &Env, entry: LogPosition) -> bool {
    env.position
        .is_some_and(|it| (it.group, it.term) == (entry.group, entry.term))
}

fn applied_index(env: &Env) -> u64 {
    env.position.map_or(0, |it| it.index)
}

impl Uncommitted {
    pub(super) fn new(state: &dyn KvRead) -> Result<Self, KvError> {
        let skip = match numbers::skips(state)? {
            0 => Skip::Needless,
            _ if planted!("early_numbers_reused") => Skip::Done,
            _ => Skip::Due,
        };
        Ok(Self {
            has_inherited: !matches!(skip, Skip::Needless),
            skip,
            ..Self::default()
        })
    }

    /// Whether another session may yet resend changes whose calls have returned.
    pub(super) fn awaits_resends(&self, cx: &LeaseContext<'_>, session: SessionId) -> bool {
        self.has_inherited && cx.inheritance.awaits_others(session)
    }

    fn may_reply_early(&self, env: &Env, op: &MetaOp, mode: ReplyMode) -> bool {
        mode == ReplyMode::Early
            && self.has_receipts
            && env.level >= Level::EARLY_REPLIES
            && is_repeatable(op)
    }

    /// Returns a metadata query or operation unless it has to wait, or is refused.
    pub(super) fn check(
        &mut self,
        cx: &mut LeaseContext<'_>,
        incoming: Incoming,
    ) -> Option<Incoming> {
        let Sequencing { after, mode } = Sequencing::of(&incoming.payload);
        // That entry may be lost, and its mount is about to find out.
        if after.is_some_and(|entry| !is_own(cx.env, entry)) {
            cx.env.refuse(incoming.asker, Refusal::Busy);
            return None;
        }
        let RequestBody::MetaOp(op) = &incoming.request.body else {
            return Some(incoming);
        };
        if matches!(self.skip, Skip::Needless) && !self.may_reply_early(cx.env, op, mode) {
            return Some(incoming);
        }
        // Changes of names and attributes wait anyway, for the views of those sessions.
        if matches!(op, MetaOp::SetLock { .. } | MetaOp::ReclaimLocks { .. })
            && !matches!(mode, ReplyMode::Resend { .. })
            && self.awaits_resends(cx, incoming.request.header.session)
            && !planted!("early_lock_given_twice")
        {
            cx.env.refuse(incoming.asker, Refusal::Busy);
            return None;
        }
        match &mut self.skip {
            Skip::Done => return Some(incoming),
            Skip::Proposed(waiting) => waiting.push(incoming),
            Skip::Needless | Skip::Due => {
                self.skip = Skip::Proposed(Vec::from([incoming]));
                let skip = CommandBody::Meta(MetaOp::SkipNumbers);
                cx.env.propose_own(Job::SkipNumbers, skip);
            }
        }
        None
    }

    /// The proposal to skip numbers has ended. Returns the operations that waited for it.
    pub(super) fn on_skipped(&mut self, is_applied: bool) -> Vec<Incoming> {
        let next = if is_applied { Skip::Done } else { Skip::Due };
        match core::mem::replace(&mut self.skip, next) {
            Skip::Proposed(waiting) => waiting,
            Skip::Needless | Skip::Due | Skip::Done => Vec::new(),
        }
    }

    /// The driver has taken a proposal.
    pub(super) fn on_proposed(&mut self, env: &Env, token: Token, command: &Command) {
        if let (Some(Job::Operation(operation)), Some(slot)) = (env.job(token), command.slot)
            && let CommandBody::Meta(op) = &command.body
            && matches!(self.skip, Skip::Done)
            && self.may_reply_early(env, op, operation.mode)
        {
            self.awaited.insert((command.session, slot), token);
        }
    }

    /// A proposal was applied or abandoned.
    pub(super) fn on_ended(&mut self, token: Token) {
        self.awaited.retain(|_, it| *it != token);
    }

    /// The index after which the driver should collect receipts, unless it is doing so or none is needed.
    pub(super) fn poll_receipts(&mut self, env: &Env) -> Option<u64> {
        let starts = !self.is_collecting && !self.awaited.is_empty();
        self.is_collecting |= starts;
        starts.then(|| self.last_index(env))
    }

    /// The driver has collected receipts. Without progress, the awaited proposals get their replies at the commit.
    pub(super) fn on_collected(&mut self, has_progressed: bool) {
        self.is_collecting = false;
        if !has_progressed {
            self.awaited.clear();
        }
    }

    /// The proposal of this command, if it may get an early reply.
    pub(super) fn take_awaited(&mut self, command: &Command) -> Option<Token> {
        self.awaited.remove(&(command.session, command.slot?))
    }

    /// The last entry that is applied or predicted.
    pub(super) fn last_index(&self, env: &Env) -> u64 {
        let last = self.layers.back();
        last.map_or_else(|| applied_index(env), |layer| layer.index)
    }

    pub(super) const fn layers(&self) -> &VecDeque<Arc<Layer>> {
        &self.layers
    }

    pub(super) fn push(&mut self, layer: Layer) {
        self.layers.push_back(Arc::new(layer));
    }

    fn select(&self, selects: impl Fn(&Layer) -> bool) -> Vec<Arc<Layer>> {
        let selected = self.layers.iter().filter(|layer| selects(layer));
        selected.cloned().collect()
    }

    /// The state for the next entry. It watches whatever that entry's session could not resend before it.
    pub(super) fn for_entry<'a>(&self, state: &'a dyn KvRead, session: SessionId) -> Overlay<'a> {
        let watched = self.select(|layer| !layer.is_answered_to(session));
        Overlay::new(state, self.select(|_| true), watched)
    }

    /// The state with a session's early replies up to `after`. It watches those to other sessions.
    pub(super) fn for_session<'a>(
        &self,
        state: &'a dyn KvRead,
        session: SessionId,
        after: u64,
    ) -> Overlay<'a> {
        let own = self.select(|it| it.is_answered_to(session) && it.index <= after);
        let others = self.select(|it| it.answered.is_some_and(|(to, _)| to != session));
        Overlay::new(state, own, others)
    }

    /// The last entry that has had an early reply and is not applied.
    pub(super) fn last_answered(&self) -> Option<u64> {
        let answered = self.layers.iter().rfind(|it| it.answered.is_some());
        answered.map(|layer| layer.index)
    }

    /// Whether the request repeats one that has had an early reply and is not applied.
    pub(super) fn is_answered(&self, header: &Header) -> bool {
        let request = header.slot.map(|slot| (header.session, slot));
        request.is_some() && self.layers.iter().any(|it| it.answered == request)
    }

    /// Runs the query again once the entry at `index` is applied.
    pub(super) fn wait(&mut self, env: &mut Env, index: u64, mut query: Query) {
        query.has_waited = true;
        self.waiting.push((index, env.start_job(Job::Query(query))));
    }

    /// Responds to [`MetaQuery::Committed`]. It needs no read index: even a deposed leader has applied only committed entries.
    pub(super) fn confirm(&mut self, env: &mut Env, query: Query, entry: LogPosition) {
        let is_here = env.position.filter(|it| it.group == entry.group);
        if is_here.is_some_and(|it| it.term < entry.term) {
            return env.refuse(query.asker, NOT_LEADER);
        }
        let end = match is_own(env, entry) {
            true if (applied_index(env) + 1..=self.last_index(env)).contains(&entry.index) => {
                return self.wait(env, entry.index, query);
            }
            true => Some(applied_index(env)),
            false => {
                let end = self.term_ends.iter().find(|(term, _)| *term == entry.term);
                is_here.and(end).map(|(_, index)| *index)
            }
        };
        let result = match Some(entry.index) <= end {
            true => Ok(MetaReply::Done),
            false => Err(FsError::NotFound),
        };
        env.respond(query.asker, Answer::Meta(result));
    }

    /// Drops the layers that the state has by now, and continues the queries that waited for them.
    pub(super) fn advance(&mut self, env: &mut Env) {
        let applied = applied_index(env);
        while self.layers.pop_front_if(|it| it.index <= applied).is_some() {}
        for (_, token) in self.waiting.extract_if(.., |(index, _)| *index <= applied) {
            let Some(Job::Query(query)) = env.take_job(token) else {
                panic!("only queries wait for a commit");
            };
            if let RequestBody::MetaQuery(MetaQuery::Committed { .. }) = query.request.body {
                env.respond(query.asker, Answer::Meta(Ok(MetaReply::Done)));
            } else {
                env.schedule_query(query);
            }
        }
    }
}
