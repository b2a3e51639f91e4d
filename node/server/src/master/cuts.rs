//! The snapshots that one master is taking.

use std::collections::BTreeSet;
use std::time::Duration;

use polyfs_collections::{CompactCollect as _, SortedMap, SortedSet};
use polyfs_master::snapshot::{Cut, CutAction};
use polyfs_master::state::MasterState;
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::snapshot::{NewSnapshot, SnapshotEntry, SnapshotError};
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
pub(super) struct Running {
    pub(super) cut: Cut,
    if_absent: IfAbsent,
    /// When its sender last asked.
    asked: Instant,
}

/// The snapshots that one master is taking.
#[derive(Debug, Default)]
pub(crate) struct Cuts {
    pub(super) running: SortedMap<VolumeId, Running>,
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
        let all = self.running.iter();
        all.filter(|(_, it)| it.if_absent == IfAbsent::EndSession)
            .map(|(id, _)| *id)
    }

    /// Drops abandoned snapshots. Returns the entries that abort them, and those of earlier masters.
    pub(super) fn expire(&mut self, now: Instant, state: &MasterState) -> Vec<SnapshotEntry> {
        self.running.retain(|_, it| now.since(it.asked) < ABANDONED);
        let idle = state
            .snapshots
            .iter()
            .filter(|(volume, _)| !self.running.contains_key(volume));
        idle.filter_map(|(volume, table)| {
            Some(SnapshotEntry::Abort {
                volume,
                attempt: table.attempt?,
            })
        })
        .collect()
    }

    /// Advances the snapshot `new`, unless another of its volume is in progress.
    pub(super) fn poll(
        &mut self,
        now: Instant,
        state: &MasterState,
        hosts: &VolumeView,
        (new, if_absent): (&NewSnapshot, IfAbsent),
        seed: u64,
    ) -> Vec<CutAction> {
        if state
            .catalog
            .get(new.volume)
            .is_none_or(|it| it.phase != Phase::Ready)
        {
            return vec![CutAction::Done(Err(SnapshotError::NoVolume))];
        }
        self.running.retain(|_, it| now.since(it.asked) < ABANDONED);
        let Running { cut, asked, .. } =
            self.running.entry(new.volume).or_insert_with(|| Running {
                cut: Cut::new(new.clone(), seed, now),
                if_absent,
                asked: now,
            });
        if cut.request() != new {
            return Vec::from_iter(
                state
                    .snapshots
                    .table(new.volume)
                    .outcome(new)
                    .map(CutAction::Done),
            );
        }
        *asked = now;
        let mut actions = cut.step(
            now,
            &state.snapshots,
            &writers(state, new.volume, &self.closed),
        );
        let is_done = matches!(actions.last(), Some(CutAction::Done(_)));
        let awaits_absent = cut.awaited().any(|it| hosts.retained.contains(&it));
        if if_absent == IfAbsent::Fail && awaits_absent && !is_done {
            let failure = SnapshotError::Unresponsive(Vec::new());
            actions.push(CutAction::Done(Err(failure)));
        }
        if let Some(CutAction::Done(result)) = actions.last_mut() {
            if let Err(SnapshotError::Unresponsive(late)) = result {
                late.extend(SortedSet::from_iter(
                    cut.awaited().map(|it| hosts.host(state, it).to_owned()),
                ));
            }
            self.running.remove(&new.volume);
        }
        actions
    }

    /// Advances a volume's snapshot without its sender, so that a hold does not wait for the sender's link.
    pub(super) fn step(
        &mut self,
        now: Instant,
        state: &MasterState,
        volume: VolumeId,
    ) -> Vec<CutAction> {
        let writers = writers(state, volume, &self.closed);
        let running = self.running.get_mut(&volume);
        running.map_or_else(Vec::new, |it| it.cut.step(now, &state.snapshots, &writers))
    }
}

/// An expired session counts until every region refuses it, because its mount may still be running.
fn writers(
    state: &MasterState,
    volume: VolumeId,
    closed: &BTreeSet<SessionId>,
) -> BTreeSet<SessionId> {
    let writable = state
        .sessions
        .iter()
        .filter(|(_, it)| it.volume == volume && !it.read_only);
    writable
        .map(|(id, _)| *id)
        .filter(|id| !closed.contains(id))
        .compact_collect()
}
