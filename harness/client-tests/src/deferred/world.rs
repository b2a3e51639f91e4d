//! Two mounts of a deferred volume, a real metadata leader and a mock data region. Each request takes a millisecond.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_client::port::{self, CallId, MessageId};
use polyfs_client::{Client, ClientConfig};
use polyfs_region::leader::port::{Asker, Input, Output};
use polyfs_region::leader::{Config, Leader};
use polyfs_region::mem::MemKv;
use polyfs_region::{self as region, Root};
use polyfs_schema::admin;
use polyfs_schema::command::Descriptor;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Epoch, GroupId, NodeId, Renewal, ReplicaId, SessionId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest, RegionLine, ReplicaPlace};
use polyfs_schema::place::Places;
use polyfs_schema::request::{
    Answer, ChunkName, DataOp, DataReply, RecallKind, RequestBody, Space,
};
use polyfs_schema::snapshot::{EraNotice, SnapshotRequest};
use polyfs_schema::time::{Instant, Now, Timestamp};
use polyfs_schema::vfs::{Call, Outcome};
use polyfs_schema::volume::{Setting, VolumeSettings};

use crate::{ROOT, SALT};

const NODE: NodeId = NodeId(1);
const STEP: Duration = Duration::from_millis(1);

fn config_of_mount() -> ClientConfig {
    ClientConfig {
        volume: "v".into(),
        read_only: false,
        write_back_bytes_max: 8 << 20,
    }
}

pub(crate) struct World {
    pub clients: Vec<Client>,
    pub now: Now,
    /// Log entries of both regions.
    pub entries: usize,
    /// Metadata queries of both mounts.
    pub queries: usize,
    /// Calls that were not answered at once.
    pub waits: usize,
    /// The requests of mount 0 that match are dropped.
    pub drops: fn(&RequestBody) -> bool,
    /// The leader's recalls and notices, lost ones included.
    pub recalls: Vec<RecallKind>,
    /// Those of this kind are lost.
    pub loses: Option<RecallKind>,
    pub write_error: Option<FsError>,
    pub low_on_space: bool,
    /// The time between the deliveries of two requests.
    pub spacing: Duration,
    pub is_unmounted: bool,
    /// The snapshot notices that mounts have acknowledged.
    pub acknowledged: Vec<EraNotice>,
    state: MemKv,
    leader: Leader,
    chunks: BTreeMap<ChunkName, Vec<u8>>,
    /// The mount of each session, from 1.
    sessions: Vec<usize>,
    ended: BTreeSet<SessionId>,
    wire: VecDeque<(usize, port::Output)>,
    free_at: Instant,
    inbox: VecDeque<(usize, port::Input)>,
    outcomes: BTreeMap<CallId, Outcome>,
    calls: u64,
}

impl World {
    pub(crate) fn new() -> Self {
        Self::at(Level::BATCHES)
    }

    pub(crate) fn at(level: Level) -> Self {
        let wall = Timestamp {
            seconds: 1000,
            nanos: 0,
        };
        let now = Now {
            mono: Instant(5_000_000_000),
            wall,
        };
        let descriptor = Descriptor {
            space: Space::Meta,
            places: Places::ALL,
            epoch: Epoch(1),
        };
        let root = Root {
            ino: ROOT,
            salt: SALT,
            mode: 0o755,
            uid: 0,
            gid: 0,
            volume: VolumeId(1),
            time: wall,
        };
        let mut state = MemKv::default();
        region::found(&mut state, &descriptor, Some(&root)).unwrap();
        region::raise_level(&mut state, level).unwrap();
        let config = Config {
            group: GroupId(1),
            term: 1,
            vacancy: Duration::ZERO,
            requests_max: 999,
        };
        let mut leader = Leader::new(config, 1, now, &state).unwrap();
        leader.set_level(level);
        let mount = |seed| {
            let mut client = Client::new(config_of_mount(), seed, now);
            client.set_level(level);
            client.set_volume_settings(
                VolumeSettings::default().with(Setting::DeferredMetadata, true),
            );
            client
        };
        let mut world = Self {
            clients: vec![mount(1), mount(2)],
            now,
            entries: 0,
            queries: 0,
            waits: 0,
            drops: |_| false,
            recalls: Vec::new(),
            loses: None,
            write_error: None,
            low_on_space: false,
            spacing: Duration::ZERO,
            is_unmounted: false,
            acknowledged: Vec::new(),
            state,
            leader,
            chunks: BTreeMap::new(),
            sessions: Vec::new(),
            ended: BTreeSet::new(),
            wire: VecDeque::new(),
            free_at: now.mono,
            inbox: VecDeque::new(),
            outcomes: BTreeMap::new(),
            calls: 0,
        };
        world.input(0, port::Input::Tick);
        world.input(1, port::Input::Tick);
        world
    }

    pub(crate) fn call(&mut self, mount: usize, call: Call) -> Outcome {
        let id = self.start(mount, call);
        self.finish(id)
    }

    pub(crate) fn start(&mut self, mount: usize, call: Call) -> CallId {
        self.calls += 1;
        let id = CallId(self.calls);
        self.input(mount, port::Input::Call { id, call });
        id
    }

    pub(crate) fn has_finished(&self, id: CallId) -> bool {
        self.outcomes.contains_key(&id)
    }

    pub(crate) fn finish(&mut self, id: CallId) -> Outcome {
        self.waits += usize::from(!self.outcomes.contains_key(&id));
        for _ in 0..100_000 {
            if let Some(outcome) = self.outcomes.remove(&id) {
                return outcome;
            }
            self.pass(1);
        }
        panic!("call {id:?} hangs");
    }

    /// Hands mount 0 over to a new client.
    pub(crate) fn reload(&mut self) {
        let limit = Duration::from_secs(2);
        self.clients[0].suspend(self.now, limit).unwrap();
        self.input(0, port::Input::Tick);
        let record = loop {
            match self.clients[0].poll_suspended() {
                Some(result) => break result.unwrap(),
                None => self.pass(1),
            }
        };
        self.resume(Some(&record));
    }

    /// Resumes the suspended mount 0, or a successor with its record.
    pub(crate) fn resume(&mut self, record: Option<&[u8]>) {
        if let Some(record) = record {
            let settings = self.clients[0].volume_settings();
            (self.clients[0], _) = Client::import(config_of_mount(), 3, self.now, record).unwrap();
            self.clients[0].set_volume_settings(settings);
        }
        self.clients[0].resume(self.now);
        self.input(0, port::Input::Tick);
    }

    /// Ends the first session of mount 0, and waits until it has another.
    pub(crate) fn expire_session(&mut self) {
        let session = SessionId(1);
        self.ended.insert(session);
        for _ in 0..4 {
            self.lead(Input::SessionOver { session });
            self.pass(1000);
        }
        self.drops = |_| false;
    }

    pub(crate) fn pass(&mut self, millis: u64) {
        for _ in 0..millis {
            self.now = Now {
                mono: self.now.mono + STEP,
                wall: self.now.wall + STEP,
            };
            let now = self.now.mono;
            while self.free_at <= now
                && let Some((mount, output)) = self.wire.pop_front()
            {
                self.free_at = now + self.spacing;
                self.deliver(mount, output);
            }
            if self.leader.poll_timeout().is_some_and(|(at, _)| at <= now) {
                self.lead(Input::Tick);
            }
            for mount in 0..2 {
                if self.clients[mount]
                    .poll_timeout()
                    .is_some_and(|(at, _)| at <= now)
                {
                    self.inbox.push_back((mount, port::Input::Tick));
                }
            }
            self.run_clients();
        }
    }

    pub(crate) fn input(&mut self, mount: usize, input: port::Input) {
        self.inbox.push_back((mount, input));
        self.run_clients();
    }

    fn run_clients(&mut self) {
        while let Some((mount, input)) = self.inbox.pop_front() {
            self.clients[mount].handle_input(self.now, input);
            while let Some(output) = self.clients[mount].poll_output() {
                match &output {
                    port::Output::Send { request, .. }
                        if mount == 0 && (self.drops)(&request.body) => {}
                    port::Output::Send { .. } => self.wire.push_back((mount, output)),
                    _ => self.deliver(mount, output),
                }
            }
        }
    }

    fn deliver(&mut self, mount: usize, output: port::Output) {
        let asker = |message: MessageId| Asker(message.0 * 2 + mount as u64);
        if let port::Output::Send { request, .. } = &output {
            self.queries += usize::from(matches!(request.body, RequestBody::MetaQuery(_)));
        }
        match output {
            port::Output::Reply { id, outcome } => {
                assert!(self.outcomes.insert(id, outcome).is_none())
            }
            port::Output::Gone => self.is_unmounted = true,
            port::Output::Invalidate { ino } => self
                .inbox
                .push_back((mount, port::Input::Invalidated { ino })),
            port::Output::SendMaster { message, request } => {
                let reply = self.master(mount, &request);
                self.inbox
                    .push_back((mount, port::Input::MasterAnswer { message, reply }));
            }
            port::Output::Send {
                message,
                request,
                payload,
                ..
            } if request.header.group == GroupId(2) => {
                let (result, payload) = self.data(&request.body, &payload);
                self.inbox.push_back((
                    mount,
                    port::Input::Answer {
                        message,
                        answer: Answer::Data(result),
                        payload,
                    },
                ));
            }
            port::Output::Send {
                message,
                request,
                payload,
                ..
            } => self.lead(Input::Request {
                asker: asker(message),
                request,
                payload,
            }),
            port::Output::RenewLeases {
                message, mut frame, ..
            } => self.lead(Input::Renew {
                asker: asker(message),
                session: frame.session,
                renewal: frame.renewal,
                assertion: frame.assertions.pop(),
            }),
            _ => {}
        }
    }

    fn master(&mut self, mount: usize, request: &MasterRequest) -> MasterReply {
        let line = |(group, space)| RegionLine {
            group: GroupId(group),
            space,
            places: Places::ALL,
            epoch: Epoch(1),
            replicas: vec![ReplicaPlace {
                replica: ReplicaId(group),
                node: NODE,
            }],
            leader: Some(NODE),
        };
        let renewal = Renewal(1);
        if let MasterRequest::Operator(admin::Request::Snapshot(SnapshotRequest::Ack {
            notice,
            ..
        })) = request
        {
            self.acknowledged.push(*notice);
        }
        match request {
            MasterRequest::OpenSession { .. } => {
                self.sessions.push(mount);
                MasterReply::Opened {
                    session: SessionId(self.sessions.len() as u64),
                    renewal,
                    root: ROOT,
                }
            }
            MasterRequest::Map => MasterReply::Map {
                version: 1,
                lines: [(1, Space::Meta), (2, Space::Data)].map(line).into(),
            },
            MasterRequest::CloseSession { .. } => MasterReply::Closed,
            MasterRequest::Renew { session, .. } if self.ended.contains(session) => {
                MasterReply::SessionOver
            }
            _ => MasterReply::Renewed {
                renewal,
                map: 1,
                low_on_space: self.low_on_space,
            },
        }
    }

    fn data(&mut self, body: &RequestBody, payload: &Bytes) -> (Result<DataReply, FsError>, Bytes) {
        let (chunk, start, len) = match *body {
            RequestBody::DataOp(DataOp::Write { chunk, offset, .. }) => {
                (chunk, offset as usize, payload.len())
            }
            // No test reads what a write of several ranges stores.
            RequestBody::DataOp(_) => {
                let result = self.write_error.map_or(Ok(DataReply::Done), Err);
                return (result, Bytes::new());
            }
            _ => {
                let read = body.chunk_read().expect("the mock only writes and reads");
                (read.chunk, read.offset as usize, read.len as usize)
            }
        };
        let stored = self.chunks.entry(chunk).or_default();
        stored.resize(stored.len().max(start + len), 0);
        let range = &mut stored[start..start + len];
        if payload.is_empty() {
            return (
                Ok(DataReply::Read { term: 1 }),
                Bytes::copy_from_slice(range),
            );
        }
        let inode = region::key::of_inode(region::key::Kind::Inode, chunk.ino);
        assert!(
            self.state.pairs().contains_key(&inode),
            "a chunk precedes its inode"
        );
        self.entries += 1;
        range.copy_from_slice(payload);
        (
            self.write_error.map_or(Ok(DataReply::Done), Err),
            Bytes::new(),
        )
    }

    fn lead(&mut self, input: Input) {
        self.leader
            .handle_input(self.now, &self.state, input)
            .unwrap();
        let sender = |Asker(number)| ((number % 2) as usize, MessageId(number / 2));
        while let Some(output) = self.leader.poll_output() {
            match output {
                Output::Propose {
                    token,
                    command,
                    payload,
                } => {
                    self.entries += 1;
                    let applied = region::apply(&mut self.state, &command, &payload).unwrap();
                    self.lead(Input::Applied { token, applied });
                }
                Output::ReadIndex { token } => self.lead(Input::ReadReady { token }),
                Output::Answer {
                    asker,
                    answer,
                    payload,
                } => {
                    let (mount, message) = sender(asker);
                    self.inbox.push_back((
                        mount,
                        port::Input::Answer {
                            message,
                            answer,
                            payload,
                        },
                    ));
                }
                Output::Renewed { asker, renewed } => {
                    let ((mount, message), by) = (sender(asker), renewed.into_iter().collect());
                    self.inbox.push_back((
                        mount,
                        port::Input::LeasesRenewed {
                            message,
                            node: NODE,
                            by,
                        },
                    ));
                }
                Output::Recall { session, recall } => {
                    self.recalls.push(recall.want);
                    if self.loses == Some(recall.want) {
                        continue;
                    }
                    let mount = self.sessions[session.0 as usize - 1];
                    self.inbox
                        .push_back((mount, port::Input::Recall { node: NODE, recall }));
                }
                _ => {}
            }
        }
    }
}
