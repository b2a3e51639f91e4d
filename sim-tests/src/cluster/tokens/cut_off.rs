//! A follower that the master could not tell of a revocation serves no token (P18).

use std::time::Duration;

use polyfs_net::wire::Reply;
use polyfs_runtime_sim::World;
use polyfs_schema::ids::{GroupId, Renewal};
use polyfs_schema::limits::REQUEST_DEADLINE;
use polyfs_schema::request::{
    Answer, Aside, DataQuery, Header, LogPosition, Request, RequestBody, Space,
};
use polyfs_schema::security::Principal;
use polyfs_schema::time::Timestamp;

use super::probe::Probe;
use super::{Fault, OWN, Plan, READER, Secured, inspect};

/// Reads from a follower before and after its link to the master fails. With `revokes` it loses all nodes, and the second
/// read follows a revocation at once.
///
/// # Panics
/// Unless it serves only the first read.
pub fn check_cut_off_follower(seed: u64, revokes: bool) {
    World::run(seed, async move |world| {
        let secured = Secured::begin(world.clone(), Plan::of(Fault::LeaderCrash));
        secured.form().await;
        let filling = secured.run_as(Principal::Cluster, |access| async move {
            inspect(&access, OWN, true).await
        });
        let (place, body) = filling.await.reads().remove(0);
        let read = body.chunk_read().expect("the first request reads data");
        let opening = secured.run_as(Principal::Token(READER), |access| async move {
            Probe::open(&access, OWN)
                .await
                .expect("a session")
                .0
                .session
        });
        let session = opening.await;
        let (shared, machines) = (&secured.cluster.shared, &secured.cluster.machines.nodes);
        let master = shared.leader(GroupId::MASTER).expect("there is one");
        let mut followers = Vec::new();
        for (number, node) in shared.nodes.lock().iter().filter(|it| *it.0 != master) {
            for replica in node.groups().iter().map(|it| it.replica()) {
                if let Some(region) = replica.state().descriptor()
                    && region.space == Space::Data
                    && region.places.contains(place)
                    && !replica.is_leader()
                {
                    let (term, index) = replica.state().applied_entry();
                    let position = LogPosition {
                        group: replica.group(),
                        epoch: region.epoch,
                        term,
                        index,
                    };
                    followers.push((*number, node.identity().node, position));
                }
            }
        }
        let (number, node, position) = followers.pop().expect("there are three replicas");
        let is_served = || {
            secured.run_as(Principal::Token(READER), move |access| async move {
                let header = Header {
                    group: position.group,
                    epoch: position.epoch,
                    session,
                    renewal: Renewal(0),
                    slot: None,
                    seen: Timestamp::default(),
                    aside: Aside::default(),
                };
                let body = RequestBody::DataQuery(DataQuery::ReadAt {
                    read,
                    position: Some(position),
                });
                let response =
                    access.request_once(node, Request { header, body }, REQUEST_DEADLINE * 3);
                let (reply, _) = response.await.expect("the follower responds");
                matches!(reply, Reply::Answer(Answer::Data(Ok(_))))
            })
        };
        // This request makes the node ask for a lease.
        is_served().await;
        world.sleep(Duration::from_secs(1)).await;
        assert!(is_served().await, "the follower serves no read at all");
        world.network().set_relaying(&machines[number], false);
        for (other, machine) in machines.iter().enumerate() {
            if other == master || revokes && other != number {
                world.network().break_between(machine, &machines[number]);
                world.network().reject_between(machine, &machines[number]);
            }
        }
        if revokes {
            let revoking = secured.run_as(Principal::Cluster, |access| async move {
                polyfs_access::security::revoke(&access, READER).await
            });
            assert_eq!(revoking.await, Ok(()));
        } else {
            world.sleep(Duration::from_secs(3)).await;
        }
        assert!(!is_served().await, "a cut-off follower serves a token");
    });
}
