//! Every data region refuses a forgotten session, even if its log has no record of the end (P18).

use polyfs_raft::machines;
use polyfs_schema::ids::{Fence, GroupId, Renewal, SessionId, VolumeId};
use polyfs_schema::place::Ino;
use polyfs_schema::request::{
    Answer, Aside, ChunkName, ChunkRead, DataQuery, Header, Refusal, Request, RequestBody, Space,
};
use polyfs_schema::time::Timestamp;
use polyfs_schema::volume::chunk_version;

use super::cluster::Cluster;

/// Sends one such region a read of the latest forgotten session. The others may stay asleep.
pub(super) async fn probe(cluster: &Cluster) {
    let Some(session) = latest_forgotten(cluster) else {
        return;
    };
    let mut unaware = Vec::new();
    for node in cluster.bed.nodes().into_values() {
        for group in node.groups() {
            let (replica, state) = (group.replica(), group.replica().state());
            if replica.is_leader()
                && let Some(region) = state.descriptor().filter(|it| it.space == Space::Data)
                && state.read(|state| polyfs_region::is_over(state, session)) == Ok(false)
            {
                unaware.push((node.identity().node, replica.group(), region));
            }
        }
    }
    let Some((node, group, region)) = cluster.pick(unaware) else {
        return;
    };
    let volume = region.places.pool().unwrap_or(VolumeId::DEFAULT);
    let mut chunks = (1..100_000).map(|ino| ChunkName {
        ino: Ino(ino),
        version: chunk_version(volume, 1),
        number: 0,
    });
    let Some(chunk) = chunks.find(|it| region.places.contains(it.place())) else {
        return;
    };
    let read = ChunkRead {
        chunk,
        fence: Fence(0),
        offset: 0,
        len: 1,
        absent_is_hole: true,
    };
    let header = Header {
        group,
        epoch: region.epoch,
        session,
        renewal: Renewal(u64::MAX),
        slot: None,
        seen: Timestamp::default(),
        aside: Aside::default(),
    };
    let body = RequestBody::DataQuery(DataQuery::ReadAt {
        read,
        position: None,
    });
    match cluster
        .admin
        .request_once(node, Request { header, body })
        .await
    {
        Some(Answer::Refused(Refusal::SessionEnded)) => {
            cluster.journal.mark("session fenced lazily")
        }
        Some(Answer::Refused(_)) | None => {}
        Some(answer) => cluster.journal.violation(format!(
            "a forgotten session is served: {session} in {group}: {answer:?}"
        )),
    }
}

fn latest_forgotten(cluster: &Cluster) -> Option<SessionId> {
    let nodes = cluster.bed.nodes();
    let mut replicas = nodes.values().filter_map(|it| it.replica(GroupId::MASTER));
    let master = replicas.find(|it| it.is_leader())?;
    let state = master.state().read(machines::master_state).ok()?;
    let mut all = (1..=state.header.last_session.0).rev().map(SessionId);
    all.find(|it| !state.sessions.contains_key(it))
}
