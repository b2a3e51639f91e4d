//! The end of a session leaves idle regions asleep, and yet every region refuses the session once it is forgotten (P18).

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::channel::oneshot;
use polyfs_master::entry::Entry;
use polyfs_master::settings;
use polyfs_net::wire::Reply;
use polyfs_raft::replica::Replica;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::ids::{Fence, GroupId, Renewal, SessionId};
use polyfs_schema::level::Levels;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{
    Answer, Aside, ChunkName, DataOp, Header, Refusal, Request, RequestBody, Space,
};
use polyfs_schema::time::Timestamp;

use crate::nodes::support::cluster::{Cluster, name};
use crate::nodes::support::mount::Mount;
use crate::nodes::support::{once, time};

const POLL: Duration = Duration::from_millis(100);
const REFUSED: Answer = Answer::Refused(Refusal::SessionEnded);

/// Three nodes at rest, and a mount on the master's node that has written to all their data regions.
async fn used_cluster(levels: Levels, files: usize) -> (Cluster, Mount) {
    let mut cluster = Cluster::bootstrap_with_levels(73, levels).await;
    cluster.join().await;
    cluster.join().await;
    cluster.until_ok(3).await;
    let (name, value) = (
        "region_size".into(),
        settings::check("region_size", "64KiB"),
    );
    let value = value.expect("it is allowed");
    cluster.propose(Entry::Set { name, value }).await;
    let mount = cluster.mount(master(&cluster)).await;
    for number in 0..files {
        mount
            .write(mount.root, &number.to_string(), &vec![1; 40_000])
            .await;
    }
    time::sleep(Duration::from_secs(60)).await;
    (cluster, mount)
}

fn master(cluster: &Cluster) -> u64 {
    cluster.leader(GroupId::MASTER).expect("there is one")
}

fn leader(cluster: &Cluster, group: GroupId) -> Replica<SimRuntime> {
    let node = cluster.leader(group).expect("it is led");
    cluster.nodes[&node].replica(group).expect("it runs")
}

/// The last applied entry of each region of a space.
fn positions(cluster: &Cluster, space: Space) -> BTreeMap<GroupId, (u64, u64)> {
    let groups = cluster.state(master(cluster)).groups.into_iter();
    groups
        .filter(|(_, it)| it.region.is_some_and(|(of, _)| of == space))
        .map(|(id, _)| (id, leader(cluster, id).state().applied_entry()))
        .collect()
}

fn has_recorded(cluster: &Cluster, group: GroupId, session: SessionId) -> bool {
    let replica = leader(cluster, group);
    let is_over = replica
        .state()
        .read(|state| polyfs_region::is_over(state, session));
    is_over.expect("the state can be read")
}

/// Unmounts the only mount, and returns its session.
async fn unmount(cluster: &Cluster, mount: &Mount) -> SessionId {
    let session = cluster.state(master(cluster)).header.last_session;
    let (done, wait) = oneshot::channel::<()>();
    mount.client.unmount(Box::new(move || drop(done)));
    let _dropped = wait.await;
    session
}

async fn until_forgotten(cluster: &Cluster, seconds: u64) {
    let begin = time::Instant::now();
    while !cluster.state(master(cluster)).sessions.is_empty() {
        assert!(
            begin.elapsed().as_secs() < seconds,
            "the session is not forgotten"
        );
        time::sleep(POLL).await;
    }
}

/// The final response of a data region's leader to a write, such as one that the network has delayed.
async fn write(cluster: &Cluster, group: GroupId, session: SessionId) -> Answer {
    let region = leader(cluster, group)
        .state()
        .descriptor()
        .expect("it is a region");
    let mut chunks = (1..u64::MAX).map(|ino| ChunkName {
        ino: Ino(ino),
        version: 1,
        number: 0,
    });
    let chunk = chunks.find(|it| region.places.contains(it.place()));
    let request = Request {
        header: Header {
            group,
            epoch: region.epoch,
            session,
            renewal: Renewal(u64::MAX),
            slot: None,
            seen: Timestamp::default(),
            aside: Aside::default(),
        },
        body: RequestBody::DataOp(DataOp::Write {
            chunk: chunk.expect("chunks have all places"),
            fence: Fence(0),
            offset: 0,
        }),
    };
    for _ in 0..20 {
        let (sender, response) = oneshot::channel();
        let answer = Box::new(move |reply: Reply, _: Bytes| drop(sender.send(reply)));
        let node = &cluster.nodes[&cluster.leader(group).expect("it is led")];
        node.request(request.clone(), Bytes::from_static(b"late"), answer);
        match response.await.expect("it responds") {
            Reply::Answer(Answer::Refused(Refusal::Busy | Refusal::NotLeader { .. })) => {}
            Reply::Answer(answer) => return answer,
            other => panic!("{group}: {other:?}"),
        }
        time::sleep(POLL).await;
    }
    panic!("{group} does not serve {session}");
}

async fn transfer(cluster: &Cluster, group: GroupId, to: u64) {
    let target = cluster.nodes[&to]
        .replica(group)
        .expect("each node has all");
    for _ in 0..20 {
        match cluster.leader(group) {
            Some(node) if node == to => return,
            Some(_) => {
                let current = leader(cluster, group);
                current.rouse().await;
                time::sleep(5 * POLL).await;
                let sent = current
                    .raft()
                    .trigger()
                    .transfer_leader(target.id().0)
                    .await;
                sent.expect("it runs");
            }
            None => {}
        }
        time::sleep(2 * POLL).await;
    }
    panic!("node {to} does not come to lead {group}");
}

#[test]
fn used_data_regions_stay_asleep_and_refuse_the_session() {
    once(async || {
        let (cluster, mount) = used_cluster(Levels::BUILD, 40).await;
        let before = positions(&cluster, Space::Data);
        assert!(before.len() > 8, "only {} data regions", before.len());
        let session = unmount(&cluster, &mount).await;
        until_forgotten(&cluster, 4).await;
        assert_eq!(positions(&cluster, Space::Data), before);
        for group in positions(&cluster, Space::Meta).into_keys() {
            let users = leader(&cluster, group)
                .state()
                .read(polyfs_region::offline::sessions);
            assert_eq!(
                users.expect("it is read").0,
                [],
                "{group} has not cleaned up"
            );
        }
        for group in before.into_keys() {
            assert!(leader(&cluster, group).is_shelved(), "{group} was woken");
            let late = write(&cluster, group, session).await;
            assert_eq!(late, REFUSED, "a forgotten session is served");
            // The next change brings the record.
            let next = write(&cluster, group, SessionId(session.0 + 1)).await;
            assert!(matches!(next, Answer::Data(Ok(_))), "{next:?}");
            time::sleep(POLL).await;
            assert!(has_recorded(&cluster, group, session), "{group}");
            assert_eq!(cluster.assert_same(group).await, 3);
        }
    });
}

#[test]
fn a_leader_that_missed_the_end_learns_it_without_a_link_to_the_master() {
    once(async || {
        let (mut cluster, mount) = used_cluster(Levels::BUILD, 4).await;
        let first = master(&cluster);
        let (relay, absent) = (first % 3 + 1, (first + 1) % 3 + 1);
        cluster.kill(absent).await;
        time::sleep(Duration::from_secs(15)).await;
        let session = unmount(&cluster, &mount).await;
        until_forgotten(&cluster, 4).await;
        let (group, _) = positions(&cluster, Space::Data)
            .pop_first()
            .expect("there is one");
        assert!(!has_recorded(&cluster, group, session));

        transfer(&cluster, group, relay).await;
        cluster.fabric.cut(&name(first), &name(absent), true);
        cluster.start(absent).await;
        transfer(&cluster, group, absent).await;
        let late = write(&cluster, group, session).await;
        assert_eq!(late, REFUSED, "a forgotten session is served");
    });
}
