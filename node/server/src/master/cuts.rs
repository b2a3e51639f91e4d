//! The snapshots that one master is taking.

use std::collections::BTreeSet;
use std::time::Duration;

use polyfs_collections::SortedSet;
use polyfs_master::snapshot::{Cut, CutAction, Writers};
use polyfs_master::state::MasterState;
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::snapshot::{
    EraNotice, GroupError, NewSnapshot, SnapshotEntry, SnapshotError, SnapshotTable,
};
use polyfs_schema::time::Instant;
use polyfs_schema::volume::Phase;

use crate::master::volume_view::VolumeView;

/// A snapshot is dropped when its sender has not asked for this long.
const ABANDONED: Duration = Duration::from_secs(3);

/// What a snapshot does about a writer whose session is retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IfAbsent {
    EndSession,
    Fail,
}

#[derive(Debug)]
struct Requested {
    all: Vec<NewSnapshot>,
    /// `None` until no earlier request has one of its volumes.
    cut: Option<Cut>,
    if_absent: IfAbsent,
    /// When its sender last asked.
    asked: Instant,
}

/// The snapshots that one master is taking.
#[derive(Debug, Default)]
pub(crate) struct Cuts {
    /// In the order of arrival, so that single volumes cannot starve a group.
    queue: Vec<Requested>,
    /// Sessions whose mounts have closed them, and so send nothing more.
    closed: BTreeSet<SessionId>,
}

impl Cuts {
    /// A mount has closed its session.
    pub(crate) fn close(&mut self, session: SessionId, state: &MasterState) {
        self.closed.retain(|id| state.sessions.contains_key(id));
        self.closed.insert(session);
    }

    /// Whether this master has seen the session's mount close it.
    pub(super) fn is_closed(&self, session: SessionId) -> bool {
        self.closed.contains(&session)
    }

    /// The volumes on which a snapshot waits for the end of every retained session.
    pub(super) fn contended(&self) -> impl Iterator<Item = VolumeId> {
        let all = self.queue.iter();
        all.filter(|it| it.cut.is_some() && it.if_absent == IfAbsent::EndSession)
            .flat_map(|it| it.all.iter().map(|new| new.volume))
    }

    fn is_running(&self, volume: VolumeId) -> bool {
        let mut all = self.queue.iter();
        all.any(|it| it.cut.is_some() && includes(&it.all, volume))
    }

    /// Drops abandoned snapshots. Returns the entries that abort them, and those of earlier masters.
    pub(super) fn expire(&mut self, now: Instant, state: &MasterState) -> Vec<SnapshotEntry> {
        self.queue.retain(|it| now.since(it.asked) < ABANDONED);
        let abort = |(volume, table): (VolumeId, &SnapshotTable)| {
            let attempt = table.attempt.filter(|_| !self.is_running(volume))?;
            Some(SnapshotEntry::Abort { volume, attempt })
        };
        state.snapshots.iter().filter_map(abort).collect()
    }

    /// Advances the snapshots `all`, unless an earlier request has one of their volumes.
    pub(super) fn poll(
        &mut self,
        now: Instant,
        state: &MasterState,
        hosts: &VolumeView,
        (all, if_absent): (&[NewSnapshot], IfAbsent),
        seed: u64,
    ) -> Vec<CutAction> {
        self.queue.retain(|it| now.since(it.asked) < ABANDONED);
        if let Some(result) = refusal(state, all)
            .map(Err)
            .or_else(|| state.snapshots.outcome(all))
        {
            self.queue.retain(|it| it.all != all);
            return vec![CutAction::Done(result)];
        }
        let index = self.queue.iter().position(|it| it.all == all);
        let index = index.unwrap_or_else(|| {
            self.queue.push(Requested {
                all: all.to_vec(),
                cut: None,
                if_absent,
                asked: now,
            });
            self.queue.len() - 1
        });
        self.queue[index].asked = now;
        let mut earlier = self.queue[..index].iter().flat_map(|it| &it.all);
        if earlier.any(|it| includes(all, it.volume)) {
            return Vec::new();
        }
        let cut = &mut self.queue[index].cut;
        let cut = cut.get_or_insert_with(|| Cut::new(all.to_vec(), seed, now));
        let mut actions = cut.step(now, &state.snapshots, &writers(state, all, &self.closed));
        let is_done = matches!(actions.last(), Some(CutAction::Done(_)));
        let awaits_absent = || cut.late().keys().any(|it| hosts.retained.contains(it));
        if if_absent == IfAbsent::Fail && !is_done && awaits_absent() {
            actions.push(CutAction::Done(Err(cut.unresponsive())));
        }
        if let Some(CutAction::Done(result)) = actions.last_mut() {
            if let Err(failure) = result
                && let SnapshotError::Unresponsive(late) = &mut failure.error
            {
                let sessions = cut.late().into_keys();
                late.extend(SortedSet::from_iter(
                    sessions.map(|it| hosts.host(state, it).to_owned()),
                ));
            }
            self.queue.remove(index);
        }
        actions
    }

    /// Takes a mount's acknowledgement and advances its snapshot, so that a hold does not wait for the sender's link.
    pub(super) fn ack(
        &mut self,
        now: Instant,
        state: &MasterState,
        (session, notice, ok): (SessionId, EraNotice, bool),
    ) -> Option<Vec<CutAction>> {
        let volume = state.sessions.get(&session)?.volume;
        let mut cuts = self.queue.iter_mut().filter_map(|it| it.cut.as_mut());
        let cut = cuts.find(|it| includes(it.request(), volume))?;
        cut.ack(session, notice, ok);
        let writers = writers(state, cut.request(), &self.closed);
        Some(cut.step(now, &state.snapshots, &writers))
    }
}

fn includes(all: &[NewSnapshot], volume: VolumeId) -> bool {
    all.binary_search_by_key(&volume, |it| it.volume).is_ok()
}

fn refusal(state: &MasterState, all: &[NewSnapshot]) -> Option<GroupError> {
    if all.len() > 1 && state.level < Level::SNAPSHOT_GROUPS {
        return Some(GroupError::of(all, SnapshotError::Unavailable));
    }
    let mut missing = GroupError::of(all, SnapshotError::NoVolume);
    let is_missing = |id: &VolumeId| {
        state
            .catalog
            .get(*id)
            .is_none_or(|it| it.phase != Phase::Ready)
    };
    missing.volumes.retain(is_missing);
    (!missing.volumes.is_empty()).then_some(missing)
}

/// An expired session counts until every region refuses it, because its mount may still be running.
fn writers(state: &MasterState, all: &[NewSnapshot], closed: &BTreeSet<SessionId>) -> Writers {
    let sessions = state.sessions.iter();
    sessions
        .filter(|(id, it)| includes(all, it.volume) && !it.read_only && !closed.contains(id))
        .map(|(id, it)| (*id, it.volume))
        .collect()
}
