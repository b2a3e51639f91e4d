//! Counts the writes to pools, and reports the machines that sent them to the master, for local volumes.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_collections::SortedMap;
use polyfs_master::operator::Request;
use polyfs_net::runtime::{Net as _, Runtime};
use polyfs_net::sessions::Sessions;
use polyfs_schema::ids::{SessionId, VolumeId};
use polyfs_schema::master_rpc::MasterRequest;
use polyfs_schema::volume::VolumeRequest;
use polyfs_schema::writer::WriteCount;

use crate::context::Context;
use crate::master_client::MasterClient;

const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// A report counts the writes of this many mounts at most.
const MOUNTS_MAX: usize = 1024;

/// The writes that this node has received since its last report.
#[derive(Default)]
pub(crate) struct WriteCounts(Mutex<SortedMap<(VolumeId, SessionId), u32>>);

impl WriteCounts {
    pub(crate) fn count(&self, volume: VolumeId, session: SessionId) {
        let mut counts = self.0.lock();
        if let Some(count) = counts.get_mut(&(volume, session)) {
            *count = count.saturating_add(1);
        } else if counts.len() < MOUNTS_MAX && session != SessionId::CLUSTER {
            counts.insert((volume, session), 1);
        }
    }

    /// Runs until the node stops. A lost report is not repeated.
    pub(crate) async fn report<R: Runtime>(
        self: Arc<Self>,
        context: Arc<Context<R>>,
        sessions: Arc<Sessions>,
        master_client: Arc<MasterClient<R>>,
    ) {
        while !context.is_stopped() {
            context.runtime().rest(REPORT_INTERVAL).await;
            let here = context.runtime().net().machine_id();
            let counts = std::mem::take(&mut *self.0.lock());
            let report = Vec::from_iter(counts.iter().filter_map(|((volume, session), count)| {
                let machine = sessions.machine_of(*session, here)?;
                Some(WriteCount::new(*volume, machine, *count))
            }));
            if !report.is_empty() {
                let request = Request::Volume(VolumeRequest::ReportWrites(report));
                master_client
                    .ask_master(MasterRequest::Operator(request))
                    .await;
            }
        }
    }
}
