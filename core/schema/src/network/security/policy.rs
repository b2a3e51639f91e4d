//! What a token may send. Every match is exhaustive, so a new request must be classified here before it compiles.

use alloc::vec;
use alloc::vec::Vec;

use super::{PublicKey, TokenRequest};
use crate::clone::CloneQuery;
use crate::deferred::DeferredOp;
use crate::footprint::Access;
use crate::ids::SessionId;
use crate::master_rpc::MasterRequest;
use crate::mount_health::MountHealthRequest;
use crate::place::Ino;
use crate::raft::RaftTypes;
use crate::request::{ChunkName, DataOp, DataQuery, LeaseKind, MetaOp, MetaQuery, RequestBody};
use crate::snapshot::SnapshotRequest;
use crate::volume::VolumeRequest;
use crate::wire::Call;
use crate::{admin, waypoint};

/// Whether a token may make a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    /// Never: the call needs the cluster secret.
    Denied,
    /// Always: the call reveals only the cluster's layout, or it is checked where it is handled.
    Granted,
    /// Only if the token opened this session. A region's leader then checks the volume and the access mode.
    InSession(SessionId),
}

/// The permission of the token `key` for a call to a node.
#[must_use]
pub fn permission<R: RaftTypes>(key: PublicKey, call: &Call<R>) -> Permission {
    match call {
        Call::Request(request) => Permission::InSession(request.header.session),
        Call::RenewLeases(frame) => Permission::InSession(frame.session),
        Call::ReportMount(report) => Permission::InSession(report.session),
        Call::Master(request) => match request {
            MasterRequest::Renew { session, .. }
            | MasterRequest::RenewWithSettings { session }
            | MasterRequest::SetPatient { session, .. }
            | MasterRequest::CloseSession { session }
            | MasterRequest::Operator(admin::Request::Snapshot(
                SnapshotRequest::Mount { session, .. }
                | SnapshotRequest::Browse { session, .. }
                | SnapshotRequest::Ack { session, .. },
            ))
            | MasterRequest::Operator(admin::Request::Volume(
                VolumeRequest::Stats { session } | VolumeRequest::Settings(Some(session)),
            )) => Permission::InSession(*session),
            MasterRequest::OpenSession { .. }
            | MasterRequest::OpenWriter(_)
            | MasterRequest::Map
            | MasterRequest::MapSince { .. }
            | MasterRequest::MountHealth(MountHealthRequest::Report(_))
            | MasterRequest::Stats => Permission::Granted,
            MasterRequest::Operator(admin::Request::Token(
                TokenRequest::Rights { token, .. } | TokenRequest::VolumeName(token),
            )) if *token == key => Permission::Granted,
            MasterRequest::Status
            | MasterRequest::TypedStatus
            | MasterRequest::MountHealth(MountHealthRequest::List)
            | MasterRequest::Join(_)
            | MasterRequest::JoinCopyOnly(_)
            | MasterRequest::JoinWitness(_)
            | MasterRequest::Task(_)
            | MasterRequest::Operator(_) => Permission::Denied,
        },
        Call::Shard(request) => request
            .token_access()
            .map_or(Permission::Denied, |(reader, _)| {
                Permission::InSession(reader.session)
            }),
        Call::Members => Permission::Granted,
        Call::Raft { .. }
        | Call::Heartbeat(_)
        | Call::HeartbeatWithTerms(..)
        | Call::HeartbeatWithUplink(..)
        | Call::HeartbeatWithShortage(..)
        | Call::ExtendedHeartbeat(..)
        | Call::Probe(_)
        | Call::Direct(_)
        | Call::SealPlan(_)
        | Call::MountReports
        | Call::EndSessions { .. }
        | Call::FenceSessions { .. }
        | Call::EndedSessions { .. }
        | Call::AbsentSessions(_)
        | Call::Scrub { .. }
        | Call::Diagnose { .. }
        | Call::Routes { .. }
        | Call::Fork { .. }
        | Call::Payloads { .. }
        | Call::CheckPosition(_)
        | Call::Compare(_)
        | Call::Stale(_)
        | Call::ReleaseSetAside
        | Call::Security { .. } => Permission::Denied,
    }
}

/// Whether a token may send this request to a waypoint.
#[must_use]
pub const fn waypoint_permits(request: &waypoint::Request) -> bool {
    use waypoint::Request;
    match request {
        Request::Where => true,
        Request::Who { .. }
        | Request::Register(_)
        | Request::Claim(_)
        | Request::Found { .. }
        | Request::Withdraw(_)
        | Request::Forget(_) => false,
    }
}

/// What must belong to the token's volume.
#[doc(hidden)]
pub enum Target {
    /// Nothing: the request only gives up what its session holds, or reserves inode numbers.
    None,
    /// These inodes. The first decides the region; transactions keep those of other regions within its volume.
    Inodes(Vec<Ino>),
    Chunk(ChunkName),
}

/// The access that a request to a region needs, and to what.
pub fn requirement(body: &RequestBody) -> (Access, Target) {
    let inode = |ino: &Ino, lease: Option<LeaseKind>| {
        let access = match lease {
            Some(LeaseKind::Exclusive) => Access::Write,
            Some(LeaseKind::Shared) | None => Access::Read,
        };
        (access, Target::Inodes(vec![*ino]))
    };
    match body {
        RequestBody::MetaQuery(query) => match query {
            MetaQuery::Lookup { dir, lease, .. } => inode(dir, *lease),
            MetaQuery::Open { ino, lease, .. } => inode(ino, Some(*lease)),
            MetaQuery::GetAttr { ino }
            | MetaQuery::Map { ino, .. }
            | MetaQuery::Clone(CloneQuery::Bases { ino, .. })
            | MetaQuery::PrefetchFiles { first: ino, .. }
            | MetaQuery::PrefetchDir { dir: ino }
            | MetaQuery::PrefetchEntries { dir: ino, .. }
            | MetaQuery::ReadLink { ino }
            | MetaQuery::GetXattr { ino, .. }
            | MetaQuery::ListXattr { ino }
            | MetaQuery::TestLock { ino, .. } => inode(ino, None),
            MetaQuery::ReadDir { dir, .. } | MetaQuery::Part { dir } => inode(dir, None),
            MetaQuery::Committed { .. } => (Access::Read, Target::None),
            MetaQuery::Feed(_)
            | MetaQuery::Named { .. }
            | MetaQuery::Clone(_)
            | MetaQuery::Audit { .. } => (Access::Cluster, Target::None),
        },
        // Apply confines these to the leases of the session, which were checked when it acquired them.
        RequestBody::MetaOp(MetaOp::Deferred(
            DeferredOp::Apply { .. } | DeferredOp::Release { .. },
        )) => (Access::Write, Target::None),
        // Leaders ask a session about the orphans of any volume until they know its own, and a locked file may be gone.
        RequestBody::MetaOp(
            op @ (MetaOp::NotOpen { .. }
            | MetaOp::NotOpenIn { .. }
            | MetaOp::Unlock { .. }
            | MetaOp::ReturnLocks { .. }
            | MetaOp::Reserve { .. }),
        ) => (op.footprint().access, Target::None),
        RequestBody::MetaOp(op) => {
            let footprint = op.footprint();
            (
                footprint.access,
                Target::Inodes(footprint.inodes().collect()),
            )
        }
        RequestBody::InEra(_, body) | RequestBody::AtSnapshot(_, body) => requirement(body),
        RequestBody::LeaseDone(_) => (Access::Read, Target::None),
        RequestBody::DataQuery(
            DataQuery::ReadAt { read, .. } | DataQuery::ReadBorrowed { read, .. },
        ) => (Access::Read, Target::Chunk(read.chunk)),
        RequestBody::DataQuery(DataQuery::Read { chunk, .. }) => {
            (Access::Read, Target::Chunk(*chunk))
        }
        // Apply confines the other chunks of a scattered write to the volume of the first.
        RequestBody::DataOp(
            DataOp::Write { chunk, .. }
            | DataOp::Scatter { chunk, .. }
            | DataOp::ScatterChunks { chunk, .. }
            | DataOp::Copy { chunk, .. }
            | DataOp::Unshare { chunk, .. }
            | DataOp::Zero { chunk, .. }
            | DataOp::ClearTail { chunk, .. }
            | DataOp::Append { chunk, .. },
        ) => (Access::Write, Target::Chunk(*chunk)),
        RequestBody::DataQuery(
            DataQuery::List { .. }
            | DataQuery::Verify { .. }
            | DataQuery::VerifyOld { .. }
            | DataQuery::Erasure(_)
            | DataQuery::Changed { .. }
            | DataQuery::StoredPages { .. }
            | DataQuery::TailEnd { .. },
        )
        | RequestBody::DataOp(
            DataOp::RaiseFence { .. }
            | DataOp::Delete { .. }
            | DataOp::DeleteInEras { .. }
            | DataOp::Erasure(_),
        )
        | RequestBody::Txn(_) => (Access::Cluster, Target::None),
    }
}
