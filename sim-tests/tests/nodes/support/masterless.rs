//! A [`Cluster`] of three nodes with hand-made groups and no master.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::ReadPolicy;
use polyfs_net::replica::{Vote, log_id};
use polyfs_net::wire::{RaftCall, RaftReply, Refused, Reply, VoteAsk};
use polyfs_raft::leading::Leading;
use polyfs_raft::machines;
use polyfs_raft::state::Machine;
use polyfs_raft::types::{GroupApplied, GroupCommand};
use polyfs_region::leader::port::{Asker, Input, Output, Token};
use polyfs_region::{Root, bootstrap};
use polyfs_schema::command::{Applied, Command, CommandBody, Descriptor};
use polyfs_schema::ids::{Epoch, GroupId, NodeId, Renewal, ReplicaId, SessionId, VolumeId};
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::node::Peers;
use polyfs_schema::place::{Bucket, Ino, Place, Places, Salt};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{
    Answer, Aside, ChunkName, Header, Leadership, MetaOp, MetaReply, Refusal, Renewed, Request,
    RequestBody, SlotUse, Space,
};
use polyfs_schema::time::{Instant, Now, Timestamp};
use polyfs_server::node::Node;
use polyfs_store::wal::LogConfig;
use serde::{Deserialize, Serialize};

use super::cluster::{Cluster, store_config};
use super::time;

pub(crate) const GROUP: GroupId = GroupId(7);
pub(crate) const NODES: u64 = 3;
pub(crate) const META: GroupId = GroupId(8);
pub(crate) const DATA: GroupId = GroupId(9);
pub(crate) const ROOT: Ino = Ino::new(Place::new(Bucket(1), 0), 1);

/// The command of the test groups: sets a key, and writes the payload to a chunk.
#[derive(Serialize, Deserialize)]
pub(crate) struct Put {
    pub(crate) key: u64,
    pub(crate) value: u64,
}

pub(crate) struct Puts;

pub(crate) fn chunk(number: u64) -> ChunkName {
    ChunkName {
        ino: Ino::new(Place(5), 1),
        version: 1,
        number,
    }
}

pub(crate) fn put_command(key: u64, value: u64, payload: Bytes) -> GroupCommand {
    GroupCommand::new(&Put { key, value }, payload)
}

pub(crate) fn put_key(key: u64) -> Vec<u8> {
    [&[0x10][..], &key.to_be_bytes()].concat()
}

impl Machine for Puts {
    fn lead(
        &self,
        _: Leadership,
        _: Duration,
        _: u64,
        _: Now,
        _: &dyn KvRead,
    ) -> Result<Option<Box<dyn Leading>>, KvError> {
        Ok(Some(Box::new(MinimalLeader::default())))
    }

    fn apply(&self, kv: &mut dyn Kv, command: &GroupCommand) -> Result<GroupApplied, KvError> {
        if let Ok(command) = command.decode::<Command>("command") {
            kv.put(&put_key(1 << 40), &command.epoch.0.to_be_bytes())?;
            let answer = Answer::Meta(Ok(MetaReply::Done));
            return Ok(GroupApplied::Region(Applied::Answer(answer)));
        }
        let put: Put = command.decode("put")?;
        kv.put(&put_key(put.key), &put.value.to_be_bytes())?;
        if !command.payload.is_empty() {
            kv.put(&key::chunk(Kind::Chunk, &chunk(put.key)), b"chunk")?;
            kv.write_chunk(&chunk(put.key), 0, &command.payload)?;
        }
        Ok(GroupApplied::Master(Bytes::new()))
    }
}

/// A minimal leader: it proposes operations, serves reads from the state, and confirms lease frames.
#[derive(Default)]
pub(crate) struct MinimalLeader {
    next: u64,
    waiting: BTreeMap<Token, (Asker, bool)>,
    outputs: VecDeque<Output>,
}

impl MinimalLeader {
    fn token(&mut self, asker: Asker, renewal: bool) -> Token {
        self.next += 1;
        self.waiting.insert(Token(self.next), (asker, renewal));
        Token(self.next)
    }
}

impl Leading for MinimalLeader {
    fn handle_input(&mut self, _: Now, state: &dyn KvRead, input: Input) -> Result<(), KvError> {
        let output = match input {
            Input::Request {
                asker,
                request,
                payload,
            } => match request.body {
                RequestBody::MetaOp(op) => {
                    let token = self.token(asker, false);
                    let header = request.header;
                    let command = Command {
                        epoch: header.epoch,
                        session: header.session,
                        renewal: header.renewal,
                        slot: header.slot,
                        time: header.seen,
                        unseen: vec![],
                        body: CommandBody::Meta(op),
                    };
                    Output::Propose {
                        token,
                        command,
                        payload,
                    }
                }
                _ => Output::ReadIndex {
                    token: self.token(asker, false),
                },
            },
            Input::Renew { asker, .. } => Output::ReadIndex {
                token: self.token(asker, true),
            },
            Input::Applied {
                token,
                applied: Applied::Answer(answer),
            } => {
                let (asker, _) = self.waiting.remove(&token).expect("it was proposed");
                Output::Answer {
                    asker,
                    answer,
                    payload: Bytes::new(),
                }
            }
            Input::ReadReady { token } => {
                match self.waiting.remove(&token).expect("it was asked") {
                    (asker, true) => {
                        let (group, term) = (GroupId(1), 1);
                        let renewed = Some(Renewed {
                            by: Leadership { group, term },
                            waits: false,
                            taken: vec![],
                            epoch: Epoch(1),
                            places: Places::ALL,
                            recalled: vec![],
                        });
                        Output::Renewed { asker, renewed }
                    }
                    (asker, false) => {
                        let value = state.get(&put_key(1 << 40))?.unwrap_or_default();
                        let answer = Answer::Meta(Ok(MetaReply::Bytes(value.into())));
                        Output::Answer {
                            asker,
                            answer,
                            payload: Bytes::new(),
                        }
                    }
                }
            }
            Input::Unknown { token } | Input::ReadFailed { token } => {
                let (asker, _) = self.waiting.remove(&token).expect("it was asked");
                let answer = Answer::Refused(Refusal::Unavailable("again".into()));
                Output::Answer {
                    asker,
                    answer,
                    payload: Bytes::new(),
                }
            }
            _ => return Ok(()),
        };
        self.outputs.push_back(output);
        Ok(())
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        None
    }
}

/// The directories that an entry changes. No client has cached them here.
fn named_in(body: &CommandBody) -> Vec<Ino> {
    match body {
        CommandBody::Meta(MetaOp::Make { dir, .. } | MetaOp::Link { dir, .. }) => vec![*dir],
        _ => vec![],
    }
}

pub(crate) fn request(epoch: u64, body: RequestBody) -> Request {
    let header = Header {
        group: GROUP,
        epoch: Epoch(epoch),
        session: SessionId(5),
        renewal: Renewal(1),
        slot: None,
        seen: Timestamp::default(),
        aside: Aside::default(),
    };
    Request { header, body }
}

/// The bytes of a chunk without its zero pages, which are most of it in these tests.
#[derive(PartialEq, Eq)]
pub(crate) struct SparseChunk {
    len: usize,
    pages: Vec<(usize, Vec<u8>)>,
}

impl SparseChunk {
    fn of(bytes: &[u8]) -> Self {
        const ZEROS: &[u8] = &[0; 4096];
        let pages = bytes.chunks(ZEROS.len()).enumerate();
        let pages = pages.filter(|(_, page)| !ZEROS.starts_with(page));
        Self {
            len: bytes.len(),
            pages: pages.map(|(at, page)| (at, page.to_vec())).collect(),
        }
    }
}

impl Cluster {
    /// Three nodes that replicate [`GROUP`].
    pub(crate) async fn masterless(seed: u64) -> Self {
        Self::masterless_with_log(seed, store_config().log).await
    }

    /// The same with another log configuration.
    pub(crate) async fn masterless_with_log(seed: u64, log: LogConfig) -> Self {
        let machines = Arc::new(|group: GroupId| match group {
            GROUP => Arc::new(Puts) as Arc<dyn Machine>,
            group => machines::of_group(group),
        });
        let mut cluster = Self {
            log,
            machines,
            has_master: false,
            ..Self::empty(seed)
        };
        for node in 1..=NODES {
            cluster.start(node).await;
        }
        let replicas = (1..=NODES).map(|node| ((GROUP, ReplicaId(10 + node)), NodeId(node)));
        let replicas: BTreeMap<_, _> = replicas.collect();
        for node in 1..=NODES {
            let peers = Peers {
                replicas: replicas.clone(),
                ..Peers::default()
            };
            cluster.nodes[&node]
                .learn(&peers)
                .await
                .expect("the disk works");
            let made = cluster.nodes[&node].create_replica(GROUP, ReplicaId(10 + node), |_| Ok(()));
            made.await.expect("a replica is made");
        }
        let first = cluster.nodes[&1].replica(GROUP).expect("it was made");
        let members: BTreeMap<u64, ()> = (11..=10 + NODES).map(|id| (id, ())).collect();
        first.raft().initialize(members).await.expect("it is new");
        cluster
    }

    /// Starts a further node with a learner of [`GROUP`], and returns its number.
    pub(crate) async fn add_learner(&mut self) -> u64 {
        let (node, id) = (NODES + 1, ReplicaId(11 + NODES));
        self.start(node).await;
        let replicas = (1..=node).map(|node| ((GROUP, ReplicaId(10 + node)), NodeId(node)));
        let peers = Peers {
            replicas: replicas.collect(),
            ..Peers::default()
        };
        for member in self.nodes.values() {
            member.learn(&peers).await.expect("the disk works");
        }
        let made = self.nodes[&node].create_replica(GROUP, id, |_| Ok(()));
        made.await.expect("a replica is made");
        let leader = &self.nodes[&self.leader(GROUP).expect("the group has a leader")];
        let raft = leader.replica(GROUP).expect("it leads").raft();
        raft.add_learner(id.0, (), true).await.expect("it leads");
        node
    }

    /// Creates a region on all nodes.
    pub(crate) async fn create_region(&self, group: GroupId, space: Space) {
        let id = |node: u64| ReplicaId(group.0 * 10 + node);
        let replicas = (1..=NODES).map(|node| ((group, id(node)), NodeId(node)));
        let peers = Peers {
            replicas: replicas.collect(),
            ..Peers::default()
        };
        for (number, node) in &self.nodes {
            node.learn(&peers).await.expect("the disk works");
            let made = node.create_replica(group, id(*number), move |state| {
                let descriptor = Descriptor {
                    space,
                    places: Places::ALL,
                    epoch: Epoch(1),
                };
                let root = Root {
                    mode: 0o755,
                    ino: ROOT,
                    salt: Salt(7),
                    uid: 0,
                    gid: 0,
                    volume: VolumeId(1),
                    time: Timestamp::default(),
                };
                bootstrap(state, &descriptor, (space == Space::Meta).then_some(&root))
            });
            made.await.expect("a replica is made");
        }
        let members: BTreeMap<u64, ()> = (1..=NODES).map(|node| (id(node).0, ())).collect();
        let first = self.nodes[&1].replica(group).expect("it was made");
        first.raft().initialize(members).await.expect("it is new");
    }

    /// Commits a command through the leader.
    pub(crate) async fn order(
        &self,
        group: GroupId,
        sequence: u64,
        body: CommandBody,
        payload: Bytes,
    ) -> Answer {
        let command = Command {
            epoch: Epoch(1),
            session: SessionId(1),
            renewal: Renewal(0),
            slot: Some(SlotUse { slot: 0, sequence }),
            time: Timestamp::default(),
            unseen: named_in(&body),
            body,
        };
        for _ in 0..1000 {
            for node in self.nodes.values() {
                let replica = node.replica(group).expect("it was made");
                let command = GroupCommand::new(&command, payload.clone());
                let raft = replica.raft();
                let ordered = raft.client_write(command);
                let ordered = time::timeout(Duration::from_secs(2), ordered).await;
                if let Ok(Ok(done)) = ordered
                    && let GroupApplied::Region(Applied::Answer(answer)) = done.data
                {
                    return answer;
                }
            }
            time::sleep(Duration::from_millis(20)).await;
        }
        panic!("seed {}: nobody takes {command:?}", self.seed);
    }

    /// Writes through the leader, and retries until the write is acknowledged.
    pub(crate) async fn put(&self, key: u64, value: u64, payload: Bytes) {
        for _ in 0..2000 {
            if let Some(leader) = self.leader(GROUP) {
                let replica = self.nodes[&leader].replica(GROUP).expect("it leads");
                let command = put_command(key, value, payload.clone());
                let raft = replica.raft();
                let written = time::timeout(Duration::from_secs(2), raft.client_write(command));
                if matches!(written.await, Ok(Ok(_))) {
                    return;
                }
            }
            time::sleep(Duration::from_millis(10)).await;
        }
        let all: Vec<_> = self.nodes.values().map(Node::status).collect();
        panic!(
            "seed {}: a write of key {key} is never taken: {all:#?}",
            self.seed
        );
    }

    /// Reads a key through a read index.
    pub(crate) async fn get(&self, key: u64) -> Option<u64> {
        for _ in 0..2000 {
            if let Some(leader) = self.leader(GROUP) {
                let replica = self.nodes[&leader].replica(GROUP).expect("it leads");
                let raft = replica.raft();
                let index = raft.get_read_linearizer(ReadPolicy::ReadIndex);
                if let Ok(Ok(index)) = time::timeout(Duration::from_secs(1), index).await
                    && index.await_ready(&raft).await.is_ok()
                {
                    let value = replica
                        .state()
                        .read(|kv| kv.get(&put_key(key)))
                        .expect("reads");
                    return value.map(|bytes| {
                        u64::from_be_bytes(bytes.try_into().expect("eight bytes were put"))
                    });
                }
            }
            time::sleep(Duration::from_millis(10)).await;
        }
        panic!("seed {}: key {key} can't be read", self.seed);
    }

    /// Everything a replica has applied: keys, and the bytes of chunks.
    pub(crate) fn content(&self, node: u64) -> Vec<(Vec<u8>, Vec<u8>, SparseChunk)> {
        let replica = self.nodes[&node].replica(GROUP).expect("it runs");
        let read = replica.state().read(|kv| {
            let pairs = kv.scan(&[0], &[0xff], usize::MAX)?;
            let mut all = Vec::new();
            for (key, value) in pairs {
                let number = u64::from_be_bytes(key[1..9].try_into().expect("eight bytes"));
                let bytes = if key[0] == 0x10 {
                    kv.read_chunk(&chunk(number), 0, 1 << 20)?
                        .unwrap_or_default()
                } else {
                    Bytes::new()
                };
                all.push((key, value, SparseChunk::of(&bytes)));
            }
            Ok(all)
        });
        read.expect("the state can be read")
    }

    /// Waits until all replicas of all groups have applied the same, and compares what [`GROUP`]'s hold.
    pub(crate) async fn converge(&self) {
        for _ in 0..1000 {
            if self.level() {
                let first = self.content(1);
                for node in 2..=NODES {
                    assert!(
                        self.content(node) == first,
                        "seed {}: replicas differ",
                        self.seed
                    );
                }
                return;
            }
            time::sleep(Duration::from_millis(20)).await;
        }
        let all: Vec<_> = self.nodes.values().map(Node::status).collect();
        panic!("seed {}: replicas do not converge: {all:#?}", self.seed);
    }

    /// Whether a node's replica denies a full vote to every candidate, however long its log.
    pub(crate) async fn refuses_votes(&self, node: u64) -> bool {
        let replica = self.nodes[&node].replica(GROUP).expect("it runs");
        let ask = VoteAsk {
            vote: Vote::new(1000, 13),
            last: Some(log_id(999, 10_000)),
            transfer: false,
        };
        let answer = replica.answer(RaftCall::PreVote(ask), Bytes::new()).await;
        matches!(
            answer,
            Reply::Refused(Refused::JustStarted)
                | Reply::Raft(RaftReply::Vote { in_doubt: true, .. })
        )
    }

    /// Whether in every group all replicas have applied everything that any of them has.
    fn level(&self) -> bool {
        let mut groups: BTreeMap<GroupId, BTreeSet<_>> = BTreeMap::new();
        for replica in self.nodes.values().flat_map(|node| node.status().replicas) {
            let reached = groups.entry(replica.group).or_default();
            reached.extend([replica.applied, replica.last]);
        }
        groups.values().all(|reached| reached.len() == 1)
    }
}
