//! Checks the eras in tokens' requests. A region that entered a future era would leave changes out of later snapshots.

use std::sync::Arc;

use parking_lot::Mutex;
use polyfs_collections::SortedMap;
use polyfs_master::operator::{Answer, Request};
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::level::Level;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::request::RequestBody;
use polyfs_schema::snapshot::{Era, SnapshotReply, SnapshotRequest};

use crate::master::leader::MasterLeader;

/// Lower bounds of the fields of a volume's table.
#[derive(Clone, Copy, Debug, Default)]
struct Bounds {
    era: Era,
    floor: Era,
    is_fetching: bool,
}

impl Bounds {
    fn admits(self, body: &RequestBody) -> bool {
        body.stamp().is_none_or(|it| it.era <= self.era)
            && body.snapshot().is_none_or(|it| it.era < self.floor)
    }

    fn raise(&mut self, era: Era, floor: Era) {
        (self.era, self.floor) = (self.era.max(era), self.floor.max(floor));
    }
}

/// The eras that a node knows to have begun.
#[derive(Debug, Default)]
pub(crate) struct TokenEras(Arc<Mutex<SortedMap<VolumeId, Bounds>>>);

impl TokenEras {
    /// Whether the request's era is known to exist. If not, this asks the master, so that a valid retry succeeds.
    pub(crate) fn admits<R: Runtime>(
        &self,
        master: &Arc<MasterLeader<R>>,
        body: &RequestBody,
    ) -> bool {
        let Some(volume) = body.stamp().or(body.snapshot()).map(|it| it.volume) else {
            return true;
        };
        if self.0.lock().get(&volume).is_some_and(|it| it.admits(body)) {
            return true;
        }
        if master.context().links().gate().level() < Some(Level::SNAPSHOTS) {
            return false;
        }
        let local = master.state();
        let mut all = self.0.lock();
        let bounds = all.entry(volume).or_default();
        if let Some(table) = local.as_ref().map(|state| state.snapshots.table(volume)) {
            bounds.raise(table.era, table.floor);
        }
        if !bounds.admits(body) && !std::mem::replace(&mut bounds.is_fetching, true) {
            master
                .context()
                .runtime()
                .spawn(Self(Arc::clone(&self.0)).fetch(Arc::clone(master), volume));
        }
        bounds.admits(body)
    }

    async fn fetch<R: Runtime>(self, master: Arc<MasterLeader<R>>, volume: VolumeId) {
        let request = Request::Snapshot(SnapshotRequest::Eras(volume));
        let reply = master
            .client()
            .ask_master(MasterRequest::Operator(request))
            .await;
        let mut all = self.0.lock();
        let bounds = all.entry(volume).or_default();
        bounds.is_fetching = false;
        if let Some(MasterReply::Operator(Answer::Snapshot(SnapshotReply::Eras { era, floor }))) =
            reply
        {
            bounds.raise(era, floor);
        }
        if bounds.era == Era(0) {
            all.remove(&volume);
        }
    }
}

#[cfg(test)]
mod tests {
    use polyfs_schema::request::{MetaOp, MetaQuery};
    use polyfs_schema::snapshot::VolumeEra;

    use super::*;

    #[test]
    fn a_token_may_stamp_the_newest_era_but_read_only_committed_ones() {
        let id = |era| VolumeEra {
            volume: VolumeId::DEFAULT,
            era: Era(era),
        };
        let change = |era| {
            RequestBody::InEra(
                id(era),
                RequestBody::MetaOp(MetaOp::NotOpen { inos: Vec::new() }).into(),
            )
        };
        let read = |era| {
            RequestBody::AtSnapshot(
                id(era),
                RequestBody::MetaQuery(MetaQuery::Named { chunks: Vec::new() }).into(),
            )
        };
        let mut bounds = Bounds::default();
        bounds.raise(Era(3), Era(2));
        bounds.raise(Era(1), Era(1));
        assert!(bounds.admits(&change(3)) && !bounds.admits(&change(4)));
        assert!(bounds.admits(&read(1)) && !bounds.admits(&read(2)));
    }
}
