//! What an entry of group 0 reads and writes, and that the decoded state always equals the stored one.

use std::cell::Cell;

use bytes::Bytes;
use polyfs_master::entry::{Entry, Role};
use polyfs_master::state::{BootstrapNode, MasterState};
use polyfs_net::replica::log_id;
use polyfs_raft::machines::{self, found_master, master_state};
use polyfs_raft::types::GroupCommand;
use polyfs_region::mem::MemKv;
use polyfs_schema::ids::{
    BootNumber, ClusterId, GroupId, NodeId, ReplicaId, SessionId, StoreId, VolumeId,
};
use polyfs_schema::kv::{Kv, KvError, KvRead, Pair};
use polyfs_schema::request::ChunkName;

/// Counts the records that are read and written, each of which is decoded or encoded.
#[derive(Default)]
struct CountingKv {
    inner: MemKv,
    reads: Cell<usize>,
    writes: usize,
}

impl KvRead for CountingKv {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        self.reads.update(|count| count + 1);
        self.inner.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Vec<Pair>, KvError> {
        let pairs = self.inner.scan(from, to, limit)?;
        self.reads.update(|count| count + pairs.len());
        Ok(pairs)
    }

    fn read_chunk(&self, _: &ChunkName, _: u32, _: u32) -> Result<Option<Bytes>, KvError> {
        unreachable!("the master has no chunks")
    }
}

impl Kv for CountingKv {
    fn put(&mut self, key: &[u8], value: &[u8]) -> Result<(), KvError> {
        self.writes += 1;
        self.inner.put(key, value)
    }

    fn delete(&mut self, key: &[u8]) -> Result<(), KvError> {
        self.writes += 1;
        self.inner.delete(key)
    }

    fn write_chunk(&mut self, _: &ChunkName, _: u32, _: &Bytes) -> Result<(), KvError> {
        unreachable!("the master has no chunks")
    }

    fn zero_chunk(&mut self, _: &ChunkName, _: u32, _: u32) -> Result<(), KvError> {
        unreachable!("the master has no chunks")
    }

    fn delete_chunk(&mut self, _: &ChunkName) -> Result<(), KvError> {
        unreachable!("the master has no chunks")
    }
}

fn stored(state: &MasterState) -> MemKv {
    let mut kv = MemKv::default();
    found_master(&mut kv, state).expect("memory does not fail");
    kv
}

fn first_state() -> MasterState {
    let node = BootstrapNode {
        store: StoreId(1),
        boot: BootNumber(1),
        process: 1,
        address: "n1:1".into(),
        zone: String::new(),
        capacity: 0,
    };
    MasterState::found(ClusterId(1), node, VolumeId::DEFAULT.root())
}

fn open_session(nonce: u64) -> Entry {
    Entry::CreateSession {
        volume: "default".into(),
        read_only: false,
        nonce,
    }
}

fn command(entry: &Entry) -> GroupCommand {
    GroupCommand::new(entry, Bytes::new())
}

#[test]
fn an_entry_decodes_nothing_and_encodes_only_its_changes() {
    let set = |value: &str| Entry::Set {
        name: "replicas".into(),
        value: value.into(),
    };
    let join = Entry::Join {
        store: StoreId(2),
        boot: BootNumber(1),
        process: 2,
        address: "n2:1".into(),
        zone: String::new(),
        capacity: 0,
    };
    let (group, node) = (GroupId(1), NodeId(2));
    let (replica, role) = (ReplicaId(6), Role::Voter);
    // The header changes with each new ID and map version.
    let mut entries = Vec::from_iter((1..=100).map(|nonce| (open_session(nonce), 2)));
    for session in [1, 50, 100].map(SessionId) {
        entries.push((Entry::EndSession { session }, 1));
        entries.push((Entry::ForgetSession { session }, 1));
        entries.push((Entry::ForgetSession { session }, 0));
    }
    entries.extend([
        (set("2"), 1),
        (set(""), 1),
        (join, 2),
        (Entry::Place { group, node }, 2),
        (
            Entry::SetRole {
                group,
                replica,
                role,
            },
            2,
        ),
    ]);
    let (mut model, machine) = (first_state(), machines::of_group(GroupId::MASTER));
    let mut kv = CountingKv {
        inner: stored(&model),
        ..CountingKv::default()
    };
    for (index, (entry, writes)) in (1..).zip(entries) {
        let (previous, id) = (log_id(1, index - 1), log_id(1, index));
        let applied = machine.apply_after(&mut kv, &command(&entry), Some(previous), id);
        applied.expect("it is applied");
        assert_eq!(kv.reads.take() > 0, index == 1, "{entry:?}");
        assert_eq!(std::mem::take(&mut kv.writes), writes, "{entry:?}");
        model.apply(entry);
        assert!(kv.inner == stored(&model), "entry {index}");
        assert_eq!(machine.master_state_at(id).as_deref(), Some(&model));
    }
}

/// A commit fails on a full disk, after its entries have passed through the state machine.
#[test]
fn an_entry_whose_commit_failed_is_applied_again() {
    let machine = machines::of_group(GroupId::MASTER);
    for attempt in 1..=2 {
        let mut kv = stored(&first_state());
        let applied = machine.apply_after(
            &mut kv,
            &command(&open_session(7)),
            Some(log_id(1, 1)),
            log_id(1, 2),
        );
        applied.expect("it is applied");
        let sessions = master_state(&kv).expect("it is stored").sessions;
        assert_eq!(sessions.len(), 1, "attempt {attempt} stored no session");
    }
}
