//! The operations that have had an early reply and are not known to be committed, and what must not overtake them (P24).
//!
//! Each keeps its slot, so that it can be resent if all voters lose it. `confirmations` sends the requests.

use alloc::vec::Vec;

use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::early::{EarlyReply, ReplyMode, Sequencing};
use polyfs_schema::ids::GroupId;
use polyfs_schema::level::Level;
use polyfs_schema::place::{Ino, Place, Places};
use polyfs_schema::planted;
use polyfs_schema::request::{
    Leadership, LeaseDone, LogPosition, MetaOp, MetaQuery, MetaReply, RequestBody, SlotUse,
};
use polyfs_schema::time::Instant;
use polyfs_schema::volume::Setting;

use super::pending::{Owner, PendingRequest};
use crate::env::Env;
use crate::port::CallId;
use crate::routing::Route;

/// Whether the mount asks for early replies.
fn is_configured(env: &Env) -> bool {
    let settings = env.volume_settings;
    settings.has(Setting::ReplicatedMetadata)
        && !(settings.has(Setting::DeferredMetadata) || env.forces_deferral)
        && env.level >= Level::EARLY_REPLIES
}

/// An operation whose call has returned.
#[derive(Debug)]
pub(super) struct Change {
    /// Counts the mount's early replies.
    number: u64,
    /// The range of its region.
    pub(super) places: Places,
    /// The operation as it is resent.
    pub(super) op: MetaOp,
    victim: Option<Ino>,
    /// `None` once its session has ended, or its resend has the slot.
    pub(super) slot: Option<SlotUse>,
    /// A later leader does not know that it is committed.
    pub(super) is_in_doubt: bool,
    since: Instant,
}

/// A running call that promises that all earlier changes are durable.
#[derive(Debug, PartialEq, Eq)]
enum SyncState {
    Started,
    /// Only the commits are left to wait for.
    Waiting,
    /// A change was lost since it started.
    Failed,
}

/// What happens to the successful result of a call.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    Reply,
    /// It waits for a request with this query, which is never sent.
    Await(MetaQuery),
    Fail,
}

#[derive(Debug, Default)]
pub(crate) struct Uncommitted {
    /// In log order for each region.
    pub(super) changes: SortedMap<LogPosition, Change>,
    last_number: u64,
    /// The regions for which a confirmation or a resend is open.
    pub(super) asking: SortedSet<GroupId>,
    /// The operations that could not be resent. No request is sent until they are reported.
    pub(super) lost: Vec<MetaOp>,
    syncs: SortedMap<CallId, SyncState>,
}

/// The operation that has the same result as `op` had, or fails.
fn for_resend(mut op: MetaOp, reply: &MetaReply) -> MetaOp {
    if let MetaOp::Make {
        home, exclusive, ..
    }
    | MetaOp::MakeWithUmask {
        home, exclusive, ..
    } = &mut op
        && let MetaReply::Made { attr, .. } = reply
    {
        (*home, *exclusive) = (Some((attr.ino, attr.salt)), true);
    } else if let MetaOp::SetLock { delegate, .. } = &mut op {
        *delegate = None;
    }
    op
}

impl Uncommitted {
    pub(crate) fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.lost.is_empty()
    }

    /// When the oldest change had its reply.
    pub(crate) fn owed_progress(&self) -> Option<Instant> {
        self.changes.values().map(|change| change.since).min()
    }

    /// Keeps an operation and its slot if its response is an early reply. Returns whether it is.
    pub(super) fn retain(
        &mut self,
        now: Instant,
        pending: &PendingRequest,
        reply: &MetaReply,
        route: &Route,
    ) -> bool {
        let (RequestBody::MetaOp(op), Some(early)) =
            (&pending.body, EarlyReply::of(&route.payload))
        else {
            return false;
        };
        self.last_number += 1;
        let change = Change {
            number: self.last_number,
            places: route.places,
            op: for_resend(op.clone(), reply),
            victim: early.victim,
            slot: pending.slot,
            is_in_doubt: false,
            since: now,
        };
        self.changes.insert(early.position, change);
        true
    }

    /// Whether a request must wait for the commit of changes that had returned when it was first ready to be sent.
    pub(super) fn delays(&self, pending: &mut PendingRequest) -> bool {
        let follows = *pending.follows.get_or_insert(self.last_number);
        if !self.lost.is_empty() {
            return true;
        }
        let mut earlier = self.changes.values().filter(|it| it.number <= follows);
        let is_here = |change: &Change| change.places.contains(pending.place);
        match pending.body {
            _ if matches!(pending.owner, Owner::Uncommitted(_)) => false,
            RequestBody::MetaQuery(MetaQuery::Committed { .. }) => earlier.next().is_some(),
            // Only one region's log keeps changes in order.
            RequestBody::MetaOp(_) | RequestBody::DataOp(_)
                if planted!("early_regions_reordered") =>
            {
                false
            }
            RequestBody::MetaOp(_) => earlier.any(|it| !is_here(it)),
            RequestBody::DataOp(_) => earlier.next().is_some(),
            RequestBody::LeaseDone(LeaseDone::Forgot(..) | LeaseDone::ForgotAll(..)) => false,
            // A query that has waited for this lease reads the applied state.
            RequestBody::LeaseDone(_) => earlier.any(is_here) && !planted!("early_lease_returned"),
            RequestBody::MetaQuery(_)
            | RequestBody::DataQuery(_)
            | RequestBody::InEra(..)
            | RequestBody::AtSnapshot(..)
            | RequestBody::Txn(_) => false,
        }
    }

    /// What a metadata request tells its leader.
    pub(super) fn sequencing(&self, env: &Env, pending: &PendingRequest) -> Sequencing {
        if let Owner::Uncommitted(entry) = pending.owner {
            let resent = self.changes.get(&entry).filter(|_| pending.slotted);
            let mode = resent.map(|it| ReplyMode::Resend { victim: it.victim });
            let mode = mode.unwrap_or_default();
            return Sequencing { after: None, mode };
        }
        let is_early = pending.slotted
            && is_configured(env)
            && (matches!(pending.owner, Owner::Task(..))
                // A sync would wait for the commit anyway, and then for the confirmation.
                || matches!(pending.owner, Owner::Job(..)) && self.syncs.is_empty());
        let mut here = self.changes.iter();
        let first = here.find(|(_, it)| it.places.contains(pending.place));
        Sequencing {
            after: first.map(|(entry, _)| self.last_of_term(*entry)),
            mode: if is_early {
                ReplyMode::Early
            } else {
                ReplyMode::Committed
            },
        }
    }

    /// The last change that the leader of this one has replied to.
    pub(super) fn last_of_term(&self, first: LogPosition) -> LogPosition {
        let later = self.changes.range(first..).map(|(entry, _)| *entry);
        let of_term = later.take_while(|it| (it.group, it.term) == (first.group, first.term));
        of_term.last().unwrap_or(first)
    }

    /// Whether changes to these places may have to be resent to this leader.
    pub(crate) fn may_resend(&self, to: Leadership, places: Places) -> bool {
        self.changes.iter().any(|(entry, change)| {
            change.places.overlap(places).is_some()
                && Leadership::before(entry.epoch).saturating_add(entry.term) < to.term
        })
    }

    /// Gives up the changes in a region. Returns the slots that they had.
    pub(super) fn lose(&mut self, group: GroupId) -> Vec<SlotUse> {
        let mut slots = Vec::new();
        for (_, change) in self.changes.remove_if(.., |entry, _| entry.group == group) {
            slots.extend(change.slot);
            self.lost.push(change.op);
        }
        self.syncs
            .values_mut()
            .for_each(|it| *it = SyncState::Failed);
        slots
    }

    /// The operations that could not be resent. The caller reports them.
    pub(crate) fn take_lost(&mut self) -> Vec<MetaOp> {
        core::mem::take(&mut self.lost)
    }

    /// The operations that are not known to be committed.
    pub(crate) fn operations(&self) -> impl Iterator<Item = &MetaOp> {
        self.changes.values().map(|change| &change.op)
    }

    /// A call has started that promises that all earlier changes are durable.
    pub(crate) fn begin_sync(&mut self, call: CallId) {
        self.syncs.insert(call, SyncState::Started);
    }

    /// A call has its result.
    pub(crate) fn end_call(&mut self, call: CallId, has_succeeded: bool) -> Ending {
        let sync = self.syncs.remove(&call).filter(|_| has_succeeded);
        match (sync, self.changes.first_key_value()) {
            (Some(SyncState::Failed), _) => Ending::Fail,
            (Some(SyncState::Started), Some((entry, change)))
                if !planted!("early_fsync_returns") =>
            {
                let query = change.confirmation(*entry);
                self.syncs.insert(call, SyncState::Waiting);
                Ending::Await(query)
            }
            (Some(SyncState::Started | SyncState::Waiting) | None, _) => Ending::Reply,
        }
    }
}

impl Change {
    /// The query whether an entry of its region is committed.
    pub(super) const fn confirmation(&self, entry: LogPosition) -> MetaQuery {
        let place = Place(self.places.start);
        MetaQuery::Committed { place, entry }
    }
}
