//! Checks the eras in tokens' requests. A region that entered a future era would leave changes out of later snapshots,
//! and regions serve every snapshot, also those that backups and copies take.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_master::operator::{Answer, Request};
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::request::{DataQuery, RequestBody};
use polyfs_schema::snapshot::{Era, SnapshotInfo, SnapshotReply, SnapshotRequest, VolumeEra};
use polyfs_schema::time::Instant;

use crate::master::leader::MasterLeader;

/// How often a node looks for the removal of snapshots that tokens are reading.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// A request's use of an era.
#[derive(Clone, Copy, Debug)]
pub(crate) enum EraUse {
    /// It changes the volume in this era.
    Change(VolumeEra),
    /// It reads this snapshot.
    Read(VolumeEra),
}

impl EraUse {
    /// That of a request from a token of the volume `own`. A region checks that a file borrows the chunk that it names.
    pub(crate) fn of(body: &RequestBody, own: VolumeId) -> Option<Self> {
        if let RequestBody::DataQuery(DataQuery::ReadBorrowed { borrower, .. }) = body.plain()
            && body.snapshot().is_some()
        {
            return borrower
                .at
                .map(|era| Self::Read(VolumeEra { volume: own, era }));
        }
        // Regions refuse the eras of other volumes.
        let is_own = |it: &VolumeEra| it.volume == own;
        let read = body.snapshot().filter(is_own).map(Self::Read);
        body.stamp().map(Self::Change).or(read)
    }
}

/// Whether a token may use an era.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Allowed,
    /// The era may not have begun or ended yet. A valid retry succeeds.
    Unknown,
    /// The era has no snapshot that a token may read, and never will.
    Denied,
}

/// What a node knows of a volume's table.
#[derive(Debug, Default)]
struct Known {
    /// Lower bounds of the table's fields.
    era: Era,
    floor: Era,
    /// The snapshots before `floor` that tokens may read.
    readable: SortedSet<Era>,
    refreshed: Option<Instant>,
    is_fetching: bool,
}

impl Known {
    fn verdict(&self, wanted: EraUse) -> Verdict {
        match wanted {
            EraUse::Change(id) if id.era <= self.era => Verdict::Allowed,
            EraUse::Read(id) if id.era < self.floor => match self.readable.contains(&id.era) {
                true => Verdict::Allowed,
                false => Verdict::Denied,
            },
            EraUse::Change(_) | EraUse::Read(_) => Verdict::Unknown,
        }
    }

    /// `snapshots` must not have been listed before `floor` was read.
    fn learn<'a>(
        &mut self,
        (era, floor): (Era, Era),
        snapshots: impl Iterator<Item = &'a SnapshotInfo>,
    ) {
        self.era = self.era.max(era);
        if floor >= self.floor {
            self.floor = floor;
            self.readable = snapshots
                .filter(|it| !it.is_internal())
                .map(|it| it.id.era)
                .collect();
        }
    }
}

/// The eras that a node knows to have begun, and the snapshots that tokens may read.
#[derive(Debug, Default)]
pub(crate) struct TokenEras(Arc<Mutex<SortedMap<VolumeId, Known>>>);

impl TokenEras {
    /// Decides by what this node knows, and asks the master in the background if that is too little or too old.
    pub(crate) fn check<R: Runtime>(
        &self,
        master: &Arc<MasterLeader<R>>,
        wanted: EraUse,
    ) -> Verdict {
        let (EraUse::Change(VolumeEra { volume, .. }) | EraUse::Read(VolumeEra { volume, .. })) =
            wanted;
        let now = master.context().runtime().now().mono;
        let is_due = |known: &Known| {
            matches!(wanted, EraUse::Read(_))
                && known
                    .refreshed
                    .is_none_or(|it| now.since(it) >= REFRESH_INTERVAL)
        };
        let cached = self
            .0
            .lock()
            .get(&volume)
            .filter(|it| !is_due(it))
            .map(|it| it.verdict(wanted));
        if let Some(verdict @ (Verdict::Allowed | Verdict::Denied)) = cached {
            return verdict;
        }
        let local = master.state();
        let mut all = self.0.lock();
        let known = all.entry(volume).or_default();
        let mut must_ask = is_due(known);
        if let Some(table) = local.as_ref().map(|state| state.snapshots.table(volume))
            && (must_ask || table.era > known.era || table.floor > known.floor)
        {
            known.learn((table.era, table.floor), table.snapshots.values());
            must_ask = table.floor < known.floor;
        }
        known.refreshed = Some(now);
        let verdict = known.verdict(wanted);
        if (must_ask || verdict == Verdict::Unknown)
            && !std::mem::replace(&mut known.is_fetching, true)
        {
            master
                .context()
                .runtime()
                .spawn(Self(Arc::clone(&self.0)).fetch(Arc::clone(master), volume));
        }
        verdict
    }

    async fn fetch<R: Runtime>(self, master: Arc<MasterLeader<R>>, volume: VolumeId) {
        let eras = ask(&master, SnapshotRequest::Eras(volume)).await;
        let list = ask(&master, SnapshotRequest::List(volume)).await;
        let mut all = self.0.lock();
        let known = all.entry(volume).or_default();
        known.is_fetching = false;
        if let (Some(SnapshotReply::Eras { era, floor }), Some(SnapshotReply::List(list))) =
            (eras, list)
        {
            known.learn((era, floor), list.iter());
        }
        if known.era == Era(0) {
            all.remove(&volume);
        }
    }
}

async fn ask<R: Runtime>(
    master: &MasterLeader<R>,
    request: SnapshotRequest,
) -> Option<SnapshotReply> {
    let request = MasterRequest::Operator(Request::Snapshot(request));
    match master.client().ask_master(request).await? {
        MasterReply::Operator(Answer::Snapshot(reply)) => Some(reply),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use polyfs_schema::time::Timestamp;

    use super::*;

    const fn id(era: u64) -> VolumeEra {
        VolumeEra {
            volume: VolumeId::DEFAULT,
            era: Era(era),
        }
    }

    fn snapshot(era: u64, name: &str) -> SnapshotInfo {
        SnapshotInfo {
            id: id(era),
            name: name.into(),
            created: Timestamp::default(),
            nonce: 1,
            is_temporary: false,
            holders: [].into(),
        }
    }

    #[test]
    fn a_token_may_stamp_the_newest_era_but_read_only_the_snapshots_of_users() {
        use Verdict::{Allowed, Denied, Unknown};
        let taken = [
            snapshot(0, "monday"),
            snapshot(2, "backup-00000000-00000000"),
        ];
        let mut known = Known::default();
        known.learn((Era(4), Era(3)), taken.iter());
        known.learn((Era(1), Era(0)), [].iter());
        let changes = [4, 5].map(|era| known.verdict(EraUse::Change(id(era))));
        assert_eq!(changes, [Allowed, Unknown]);
        // An era without a snapshot can read like the snapshot after it.
        let reads = [0, 1, 2, 3].map(|era| known.verdict(EraUse::Read(id(era))));
        assert_eq!(reads, [Allowed, Denied, Denied, Unknown]);
        known.learn((Era(4), Era(3)), taken[1..].iter());
        assert_eq!(known.verdict(EraUse::Read(id(0))), Denied);
    }
}
