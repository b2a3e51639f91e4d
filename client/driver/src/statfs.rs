//! Turns a mount's request for the cluster's space into one for its volume's.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use polyfs_master::operator::{Answer, Request};
use polyfs_schema::ids::SessionId;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::volume::{VolumeReply, VolumeRequest, VolumeStats};

/// Sees all traffic between one client and the master.
#[derive(Default)]
pub(crate) struct Statfs {
    /// The session that was last opened or renewed.
    session: AtomicU64,
    last: Mutex<Option<VolumeStats>>,
    writable_bytes: Mutex<Option<u64>>,
}

impl Statfs {
    pub(crate) fn outgoing(&self, request: MasterRequest) -> MasterRequest {
        if let MasterRequest::Renew { session, .. } = request {
            self.session.fetch_max(session.0, Ordering::AcqRel);
        }
        if request != MasterRequest::Stats {
            return request;
        }
        let session = SessionId(self.session.load(Ordering::Acquire));
        MasterRequest::Operator(Request::Volume(VolumeRequest::Stats { session }))
    }

    pub(crate) fn incoming(&self, reply: MasterReply) -> MasterReply {
        let (volume, stats) = match reply {
            MasterReply::Operator(Answer::Volume(VolumeReply::Stats(stats))) => {
                (Some(stats), stats.into())
            }
            MasterReply::Operator(Answer::Volume(VolumeReply::ClusterStats(stats))) => {
                (None, stats)
            }
            MasterReply::Operator(Answer::Volume(VolumeReply::Statfs {
                volume,
                cluster,
                writable_bytes,
            })) => {
                *self.writable_bytes.lock() = Some(writable_bytes);
                (volume, volume.map_or(cluster, Into::into))
            }
            MasterReply::Opened { session, .. } | MasterReply::OpenedInEra { session, .. } => {
                self.session.fetch_max(session.0, Ordering::AcqRel);
                return reply;
            }
            _ => return reply,
        };
        *self.last.lock() = volume;
        MasterReply::Stats(stats)
    }

    pub(crate) fn writable_bytes(&self) -> Option<u64> {
        *self.writable_bytes.lock()
    }

    pub(crate) fn last(&self) -> Option<VolumeStats> {
        *self.last.lock()
    }
}
