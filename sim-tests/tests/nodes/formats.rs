//! Golden bytes of the types built on openraft, and the formats that depend on the feature level.

use bytes::Bytes;
use futures::channel::oneshot;
use polyfs_net::replica::ReplicaRecord;
use polyfs_net::replica::history::{Announcement, History};
use polyfs_net::replica::{Membership, SnapshotMeta, StoredMembership, Vote, log_id};
use polyfs_net::wire::{Call, Reply};
use polyfs_raft::state::SetAside;
use polyfs_region as region;
use polyfs_schema::codec;
use polyfs_schema::ids::{Fence, GroupId, Lineage, NodeId, ReplicaId, SessionId};
use polyfs_schema::level::{Level, Levels};
use polyfs_schema::node::{HistoryRecord, SetAsideList, VoteRecord};
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Answer, ChunkName, DataOp, DataReply, RequestBody, Space};
use polyfs_schema::stored::Stored;

use crate::nodes::support::cluster::Cluster;
use crate::nodes::support::masterless::request;
use crate::nodes::support::once;

/// Log ID (3, 7), then the membership of log ID (2, 4) with voter 8 and learner 9.
const POSITION: &[u8] = &[1, 3, 7, 1, 2, 4, 1, 1, 8, 2, 8, 9];

#[test]
fn raft_records_match_their_golden_bytes() {
    assert_eq!(
        VoteRecord(Vote::new_committed(3, 8)).to_stored(),
        [1, 3, 1, 8, 1]
    );
    let members = Membership::new_with_defaults(vec![[8].into()], [8, 9]);
    let record = ReplicaRecord {
        applied: Some(log_id(3, 7)),
        membership: StoredMembership::new(Some(log_id(2, 4)), members),
        ..ReplicaRecord::blank(ReplicaId(8), Lineage(5))
    };
    let first = [&[1, 8, 5], POSITION].concat();
    assert_eq!(record.to_stored(), first);
    assert_eq!(ReplicaRecord::from_stored(&first).as_ref(), Ok(&record));
    let second = [&[2, 8, 5], POSITION, &[1, 0, 99, 6]].concat();
    let shared = ReplicaRecord::from_stored(&second).unwrap();
    assert_eq!(shared.share.unwrap().own, Lineage(6));
    assert_eq!(shared.to_stored(), second);

    let snapshot = SnapshotMeta {
        last_log_id: record.applied,
        last_membership: record.membership.clone(),
    };
    assert_eq!(codec::encode(&snapshot), [POSITION, &[0]].concat());
    let list = SetAsideList(vec![SetAside {
        group: GroupId(6),
        record,
        reason: "r".into(),
    }]);
    assert_eq!(
        list.to_stored(),
        [&[1, 1, 6, 8, 5], POSITION, &[0, 1, b'r']].concat()
    );
}

#[test]
fn term_histories_match_their_golden_bytes() {
    // Term 3 has nonce 33 and follows log ID (2, 4).
    let history: &[u8] = &[1, 3, 33, 1, 2, 4];
    let stored = [&[1, 8], history].concat();
    assert_eq!(
        HistoryRecord::<History>::from_stored(&stored)
            .unwrap()
            .to_stored(),
        stored
    );
    for (role, name) in [(&[0, 3][..], "Leader"), (&[1, 1, 3, 9], "Candidate")] {
        let sent = [role, &[1, 3, 7], history].concat();
        let announcement: Announcement = codec::decode("announcement", &sent).unwrap();
        assert!(format!("{announcement:?}").contains(name));
        assert_eq!(codec::encode(&announcement), sent);
    }
}

#[test]
fn a_command_raises_its_region_to_the_level_of_the_cluster() {
    for newest in [Level::BASE, Levels::BUILD.newest] {
        once(async move || {
            let mut cluster = Cluster::bootstrap_with_levels(72, Levels::BUILD.up_to(newest)).await;
            cluster.join().await;
            cluster.join().await;
            cluster.until_ok(3).await;
            let chunk = ChunkName {
                ino: Ino(7),
                version: 1,
                number: 0,
            };
            let (group, line) = cluster
                .state(1)
                .groups
                .into_iter()
                .find(|(_, it)| {
                    it.region.is_some_and(|(space, places)| {
                        space == Space::Data && places.contains(chunk.place())
                    })
                })
                .unwrap();
            let leader = cluster.leader(group).unwrap();
            let conn = cluster.nodes[&(1 + leader % 3)]
                .links()
                .reach(NodeId(leader))
                .await
                .unwrap();

            let write = DataOp::Write {
                chunk,
                fence: Fence(0),
                offset: 0,
            };
            let mut request = request(line.epoch.0, RequestBody::DataOp(write));
            (request.header.group, request.header.session) = (group, SessionId::CLUSTER);
            let (sender, reply) = oneshot::channel();
            conn.ask(
                Call::Request(request),
                vec![Bytes::from("abcde")],
                Box::new(move |reply, _| drop(sender.send(reply))),
            );
            let done = Reply::Answer(Answer::Data(Ok(DataReply::Done)));
            assert_eq!(reply.await, Ok(done));

            let replica = cluster.nodes[&leader].replica(group).unwrap();
            let found = replica
                .state()
                .read(|state| Ok((region::level(state)?, state.read_chunk(&chunk, 0, 6)?)));
            assert_eq!(found, Ok((newest, Some(Bytes::from("abcde\0")))));
        });
    }
}
