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
use crate::content::state::cache::DEFERRED_QUEUE;
use crate::env::Env;
use crate::port::CallId;
use crate::routing::Route;

/// Whether the mount asks for early replies.
pub(crate) fn is_configured(env: &Env) -> bool {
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
    /// The operation as it is resent. `None` for the changes of a crashed predecessor.
    pub(super) op: Option<MetaOp>,
    victim: Option<Ino>,
    /// `None` once its session has ended, or its resend has the slot.
    pub(super) slot: Option<SlotUse>,
    /// A later leader does not know that it is committed.
    pub(super) is_in_doubt: bool,
    since: Instant,
}

/// The last entry of one leader that has had an early reply and may be uncommitted, and a place in its region.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unconfirmed {
    /// Where to ask about it.
    pub place: Place,
    /// The entry.
    pub entry: LogPosition,
}

/// A running call that promises that all earlier changes are durable.
#[derive(Debug, PartialEq, Eq)]
enum SyncState {
    Started,
    /// Only the commits are left to wait for.
    Waiting,
    /// It reads its inode's attributes, which waits for the commit of other mounts' changes.
    Reading,
    /// A change was lost since it started.
    Failed,
}

/// What happens to the successful result of a call.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    Reply,
    /// It waits for a request with this query, which is never sent.
    Await(MetaQuery),
    /// It gets this inode's attributes first.
    Read(Ino),
    /// That has ended, and its result is not the call's.
    WasRead,
    Fail,
}

#[derive(Debug, Default)]
pub(crate) struct Uncommitted {
    /// In log order for each region.
    pub(super) changes: SortedMap<LogPosition, Change>,
    last_number: u64,
    /// The regions for which a confirmation or a resend is open.
    pub(super) asking: SortedSet<GroupId>,
    /// What the operations that could not be resent had changed. No request is sent until it is reported.
    lost: SortedSet<Ino>,
    /// Each with the inode that other mounts' uncommitted changes may concern.
    syncs: SortedMap<CallId, (SyncState, Option<Ino>)>,
    /// The last result of [`Self::poll_unconfirmed`].
    journaled: Vec<Unconfirmed>,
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
            op: Some(for_resend(op.clone(), reply)),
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
            RequestBody::LeaseDone(ref done) => {
                earlier.any(|it| it.may_change_content(done.ino()))
                    && !planted!("early_lease_returned")
            }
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
            self.lost.extend(change.inos());
        }
        self.syncs
            .values_mut()
            .for_each(|(state, _)| *state = SyncState::Failed);
        slots
    }

    /// What the operations that could not be resent had changed. The caller reports it.
    pub(crate) fn take_lost(&mut self) -> SortedSet<Ino> {
        core::mem::take(&mut self.lost)
    }

    /// What the operations that are not known to be committed have changed.
    pub(crate) fn changed(&self) -> SortedSet<Ino> {
        self.changes.values().flat_map(Change::inos).collect()
    }

    /// All that a successor would have to confirm, if that has changed since the last call.
    pub(crate) fn poll_unconfirmed(&mut self) -> Option<&[Unconfirmed]> {
        let mut all = Vec::<Unconfirmed>::new();
        for (&entry, change) in &self.changes {
            all.pop_if(|it| (it.entry.group, it.entry.term) == (entry.group, entry.term));
            let place = Place(change.places.start);
            all.push(Unconfirmed { place, entry });
        }
        (all != self.journaled).then(|| {
            self.journaled = all;
            &*self.journaled
        })
    }

    /// Takes over a crashed predecessor's early replies. They can be confirmed, but not resent.
    pub(crate) fn inherit(&mut self, now: Instant, all: &[Unconfirmed]) {
        for &Unconfirmed { place, entry } in all {
            let (start, end) = (place.0, place.0.saturating_add(1));
            let change = Change {
                number: 0,
                places: Places { start, end },
                op: None,
                victim: None,
                slot: None,
                is_in_doubt: false,
                since: now,
            };
            self.changes.insert(entry, change);
        }
    }

    /// A call has started that promises that all earlier changes are durable, and those of other mounts to `shared`.
    pub(crate) fn begin_sync(&mut self, call: CallId, shared: Option<Ino>) {
        self.syncs.insert(call, (SyncState::Started, shared));
    }

    /// A call has its result.
    pub(crate) fn end_call(&mut self, call: CallId, has_succeeded: bool) -> Ending {
        let Some((state, shared)) = self.syncs.remove(&call) else {
            return Ending::Reply;
        };
        let (next, ending) = match (state, self.changes.first_key_value(), shared) {
            (SyncState::Reading, ..) => return Ending::WasRead,
            _ if !has_succeeded => return Ending::Reply,
            (SyncState::Failed, ..) => return Ending::Fail,
            (SyncState::Started, Some((entry, change)), _) if !planted!("early_fsync_returns") => {
                let query = change.confirmation(*entry);
                (SyncState::Waiting, Ending::Await(query))
            }
            (_, _, Some(ino)) => (SyncState::Reading, Ending::Read(ino)),
            (_, _, None) => return Ending::Reply,
        };
        self.syncs.insert(call, (next, shared));
        ending
    }
}

impl Change {
    /// Whether it creates this file, or needs its exclusive lease.
    fn may_change_content(&self, ino: Ino) -> bool {
        let footprint = self.op.as_ref().map(MetaOp::footprint);
        footprint.is_none_or(|it| [it.needs_lease, it.home].contains(&Some(ino)))
    }

    /// The files and directories that it changes or creates. The mount as a whole stands for those that are unknown.
    fn inos(&self) -> Vec<Ino> {
        let footprint = self.op.as_ref().map(MetaOp::footprint);
        let known = footprint.map(|it| Vec::from_iter(it.recalls().chain(it.home)));
        known
            .filter(|it| !it.is_empty())
            .unwrap_or_else(|| [DEFERRED_QUEUE].into())
    }

    /// The query whether an entry of its region is committed.
    pub(super) const fn confirmation(&self, entry: LogPosition) -> MetaQuery {
        let place = Place(self.places.start);
        MetaQuery::Committed { place, entry }
    }
}
