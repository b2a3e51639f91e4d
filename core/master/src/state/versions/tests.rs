//! Compares the shared versions and their writes with a state that is applied and stored whole.

use std::collections::VecDeque;
use std::{format, vec};

use polyfs_region::mem::MemKv;
use polyfs_schema::host::{HostRecord, HostReport, Reporter};
use polyfs_schema::ids::{BootNumber, GroupId, NodeId, ReplicaId, SessionId, StoreId};
use polyfs_schema::placement::TagReport;
use polyfs_schema::split::Measure;
use polyfs_schema::time::Timestamp;

use super::*;
use crate::entry::Role;
use crate::join::Rng;
use crate::state::tests::bootstrapped;

fn open_session(nonce: u64) -> Entry {
    Entry::CreateSession {
        volume: "default".into(),
        read_only: false,
        nonce,
    }
}

fn random_entry(rng: &mut Rng, state: &MasterState) -> Entry {
    let node = NodeId(1 + rng.below(state.header.last_node.0));
    let session = SessionId(1 + rng.below(state.header.last_session.0 + 1));
    let group = GroupId(rng.below(5));
    let known = &state.groups[&group];
    let replica: ReplicaId = *known.replicas.keys().next_back().expect("a replica");
    let at = Timestamp {
        seconds: rng.below(2000).cast_signed(),
        nanos: 0,
    };
    let host = HostRecord {
        report: HostReport::default(),
        stored: at,
    };
    match rng.below(14) {
        0 => Entry::Join {
            store: StoreId(rng.below(30).into()),
            boot: BootNumber(rng.below(4)),
            process: 1,
            address: format!("n:{}", rng.below(9)),
            zone: "z".into(),
            capacity: 1,
        },
        1 if rng.below(3) == 0 => Entry::Remove { node },
        1 => Entry::SetDraining {
            node,
            draining: rng.below(2) == 0,
        },
        2 => Entry::SetTags(TagReport {
            node,
            boot: BootNumber(9),
            tags: (0..rng.below(3)).map(|it| format!("t{it}")).collect(),
        }),
        3 => Entry::Host(Reporter::Node(node), host),
        4 => Entry::Host(Reporter::Agent(format!("a{}", rng.below(3))), host),
        5 => Entry::Place { group, node },
        6 => Entry::SetRole {
            group,
            replica,
            role: Role::Voter,
        },
        7 => Entry::Unplace {
            group,
            replica,
            version: known.version,
        },
        8 => Entry::DrawSplit {
            group,
            epoch: known.epoch,
            births: 1,
            by: Measure::Size,
        },
        9 => open_session(rng.below(1000)),
        10 => Entry::EndSession { session },
        11 => Entry::ForgetSession { session },
        12 => Entry::SetDead { node, dead: true },
        _ => Entry::Set {
            name: "replicas".into(),
            value: format!("{}", 1 + rng.below(3)),
        },
    }
}

fn stored(state: &MasterState) -> MemKv {
    let mut kv = MemKv::default();
    Writes::of_whole(state).store(&mut kv).unwrap();
    kv
}

#[test]
fn readers_keep_their_versions_and_the_store_has_every_change() {
    for seed in polyfs_seeds::wanted(0..10) {
        let (mut rng, mut model) = (Rng::new(seed), bootstrapped());
        let (mut kv, mut versions) = (stored(&model), StateVersions::new(model.clone()));
        let mut readers = vec![];
        for step in 0..400 {
            if rng.below(2) == 0 {
                readers.push((versions.latest(), model.clone()));
            }
            readers.retain(|_| rng.below(5) > 0);
            let entries = [(); 2].map(|()| random_entry(&mut rng, &model));
            let entry = Entry::pack(Timestamp::default(), &entries).remove(0);
            let (reply, writes) = versions.apply(entry).unwrap();
            writes.store(&mut kv).unwrap();
            assert_eq!(reply, model.apply_all(Timestamp::default(), entries.into()));
            assert!(*versions.latest() == model, "seed {seed}, step {step}");
            assert!(kv == stored(&model), "seed {seed}, step {step}");
            assert!(readers.iter().all(|(held, then)| **held == *then));
        }
    }
}

#[test]
fn the_state_is_copied_once_for_each_concurrent_reader() {
    for count in 0..=SPARES_MAX {
        let (mut versions, mut readers) = (StateVersions::new(bootstrapped()), VecDeque::new());
        for nonce in 0..100 {
            readers.push_front(versions.latest());
            readers.truncate(count);
            versions.apply(open_session(nonce)).unwrap();
        }
        assert_eq!(versions.copies, count);
    }
}
