//! Two mounts, the real leaders of a metadata and a data region, and a follower of the data region.
//!
//! A request arrives at once, and its response takes [`ROUND_TRIP`].

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_region::leader::port::{Asker, Input, Output};
use polyfs_region::leader::{Config, Leader};
use polyfs_region::mem::MemKv;
use polyfs_region::{self as region, Root, replica_read};
use polyfs_schema::attr::FileKind;
use polyfs_schema::command::Descriptor;
use polyfs_schema::ids::{Epoch, GroupId, NodeId, Renewal, ReplicaId, SessionId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest, RegionLine, ReplicaPlace};
use polyfs_schema::place::{Bucket, Ino, Place, Places};
use polyfs_schema::request::{Answer, Refusal, Request, RequestBody, Space};
use polyfs_schema::time::{Instant, Now, Timestamp};
use polyfs_schema::vfs::{Call, Handle, OpenFlags, Outcome, Reply};

use super::cluster::kind_of;
use super::real::{ROOT, SALT};
use crate::port::{self, CallId, MessageId};
use crate::{Client, ClientConfig};

pub(super) const ROUND_TRIP: Duration = Duration::from_millis(1);
pub(super) const LEADER: NodeId = NodeId(1);
pub(super) const FOLLOWER: NodeId = NodeId(2);
pub(super) const WRITER: usize = 0;
pub(super) const READER: usize = 1;
const META: GroupId = GroupId(1);
const DATA: GroupId = GroupId(2);
const SPACES: [(GroupId, Space); 2] = [(META, Space::Meta), (DATA, Space::Data)];

/// A mount, and a file that it has open.
pub(super) type File = (usize, Ino, Handle);

pub(super) enum Follower {
    Current,
    /// Its state and applied index.
    Lagging(MemKv, u64),
    Hung,
    Down,
}

struct Region {
    state: MemKv,
    applied: u64,
    leader: Leader,
}

pub(super) struct Replicated {
    pub clients: [Client; 2],
    pub now: Now,
    pub follower: Follower,
    /// The reader's requests.
    pub sent: Vec<(NodeId, RequestBody)>,
    pub recalls: usize,
    /// The time that one byte of file data takes on the link to the mounts.
    pub byte_time: Duration,
    /// The longest wait for that link.
    pub backlog_max: Duration,
    /// While this is set, responses with file data for the reader wait here.
    pub held_back: Option<Vec<port::Input>>,
    link_free: Instant,
    regions: BTreeMap<GroupId, Region>,
    events: BTreeMap<(Instant, u64), (usize, port::Input)>,
    outcomes: BTreeMap<CallId, Outcome>,
    last_id: u64,
}

fn master(mount: usize, request: &MasterRequest) -> MasterReply {
    let (session, renewal) = (SessionId(mount as u64 + 1), Renewal(1));
    let replica = |node: NodeId| ReplicaPlace {
        replica: ReplicaId(node.0),
        node,
    };
    let line = |(group, space)| RegionLine {
        group,
        space,
        places: Places::ALL,
        epoch: Epoch(1),
        replicas: [LEADER, FOLLOWER].map(replica).into(),
        leader: Some(LEADER),
    };
    match request {
        MasterRequest::OpenSession { .. } => MasterReply::Opened {
            session,
            renewal,
            root: ROOT,
        },
        MasterRequest::Map => MasterReply::Map {
            version: 1,
            lines: SPACES.map(line).into(),
        },
        _ => MasterReply::Renewed {
            renewal,
            map: 1,
            low_on_space: false,
        },
    }
}

const fn asker(mount: usize, message: MessageId) -> Asker {
    Asker(message.0 * 2 + mount as u64)
}

impl Replicated {
    pub(super) fn new(level: Level) -> Self {
        let now = Now {
            mono: Instant(1),
            wall: Timestamp {
                seconds: 1000,
                nanos: 0,
            },
        };
        let root = Root {
            ino: ROOT,
            salt: SALT,
            mode: 0o755,
            uid: 0,
            gid: 0,
            volume: VolumeId(1),
            time: now.wall,
        };
        let found = |(group, space)| {
            let mut state = MemKv::default();
            let descriptor = Descriptor {
                space,
                places: Places::ALL,
                epoch: Epoch(1),
            };
            region::found(&mut state, &descriptor, (group == META).then_some(&root)).unwrap();
            region::raise_level(&mut state, level).unwrap();
            let config = Config {
                group,
                term: 1,
                vacancy: Duration::ZERO,
                requests_max: 999,
            };
            let leader = Leader::new(config, 1, now, &state).unwrap();
            (
                group,
                Region {
                    state,
                    applied: 0,
                    leader,
                },
            )
        };
        let client = |seed| {
            let config = ClientConfig {
                volume: "v".into(),
                read_only: false,
                write_back_bytes_max: 1 << 20,
            };
            let mut client = Client::new(config, seed, now);
            client.set_level(level);
            client.use_reliable_transport();
            client
        };
        let mut net = Self {
            clients: [1, 2].map(client),
            now,
            follower: Follower::Current,
            sent: Vec::new(),
            recalls: 0,
            byte_time: Duration::ZERO,
            backlog_max: Duration::ZERO,
            held_back: None,
            link_free: now.mono,
            regions: SPACES.map(found).into(),
            events: BTreeMap::new(),
            outcomes: BTreeMap::new(),
            last_id: 0,
        };
        net.input(WRITER, port::Input::Tick);
        net.input(READER, port::Input::Tick);
        net.pass(ROUND_TRIP * 5);
        net
    }

    /// Adds the root directory of a second volume.
    pub(super) fn add_volume(&mut self) -> Ino {
        let ino = Ino::new(Place::new(Bucket(2), 0), 1);
        let root = Root {
            ino,
            salt: SALT,
            mode: 0o755,
            uid: 0,
            gid: 0,
            volume: VolumeId(2),
            time: self.now.wall,
        };
        let state = &mut self.regions.get_mut(&META).unwrap().state;
        let (descriptor, level) = (
            region::descriptor(state).unwrap(),
            region::level(state).unwrap(),
        );
        region::found(state, &descriptor, Some(&root)).unwrap();
        region::raise_level(state, level).unwrap();
        ino
    }

    /// The follower applies no further entries.
    pub(super) fn lag(&mut self) {
        let data = &self.regions[&DATA];
        self.follower = Follower::Lagging(data.state.clone(), data.applied);
    }

    pub(super) fn pass(&mut self, span: Duration) {
        let end = self.now.mono + span;
        while self.step(end) {}
        self.now.mono = end;
    }

    pub(super) fn call(&mut self, mount: usize, call: Call) -> Reply {
        self.last_id += 1;
        let (id, end) = (
            CallId(self.last_id),
            self.now.mono + Duration::from_secs(60),
        );
        self.input(mount, port::Input::Call { id, call });
        while !self.outcomes.contains_key(&id) {
            assert!(self.step(end), "the call hangs");
        }
        self.outcomes.remove(&id).unwrap().unwrap()
    }

    /// The writer creates a file.
    pub(super) fn create(&mut self, dir: Ino, name: &str, data: &[u8]) -> Ino {
        let create = Call::Create {
            dir,
            name: name.into(),
            new: kind_of(FileKind::Regular),
            flags: OpenFlags::READ_WRITE,
        };
        let Reply::Created(attr, handle) = self.call(WRITER, create) else {
            panic!("not created")
        };
        self.write((WRITER, attr.ino, handle), data);
        self.close((WRITER, attr.ino, handle));
        attr.ino
    }

    pub(super) fn open(&mut self, mount: usize, ino: Ino, write: bool) -> File {
        let flags = OpenFlags {
            write,
            ..OpenFlags::READ_WRITE
        };
        let Reply::Opened(handle) = self.call(mount, Call::Open { ino, flags }) else {
            panic!("not opened")
        };
        (mount, ino, handle)
    }

    /// Writes at the start of a file, and syncs.
    pub(super) fn write(&mut self, (mount, ino, handle): File, data: &[u8]) {
        self.call(
            mount,
            Call::Write {
                ino,
                handle,
                offset: Some(0),
                data: Bytes::copy_from_slice(data),
                mapped: false,
            },
        );
        self.call(
            mount,
            Call::Sync {
                ino,
                handle: Some(handle),
                data_only: false,
            },
        );
    }

    pub(super) fn read(&mut self, (mount, ino, handle): File, size: u32) -> Bytes {
        let Reply::Data(data) = self.call(
            mount,
            Call::Read {
                ino,
                handle,
                offset: 0,
                size,
            },
        ) else {
            panic!("not read")
        };
        data
    }

    pub(super) fn close(&mut self, (mount, ino, handle): File) {
        let owner = None;
        self.call(mount, Call::Release { ino, handle, owner });
    }

    /// Handles the next message or timer, unless it is after `end`.
    fn step(&mut self, end: Instant) -> bool {
        let message = self.events.keys().next().map(|(at, _)| (*at, None));
        let timer = |mount: usize| Some((self.clients[mount].poll_timeout()?.0, Some(mount)));
        let next = [message, timer(WRITER), timer(READER)]
            .into_iter()
            .flatten()
            .min();
        let Some((at, ticks)) = next.filter(|(at, _)| *at <= end) else {
            return false;
        };
        self.now.mono = self.now.mono.max(at);
        let (mount, input) = match ticks {
            Some(mount) => (mount, port::Input::Tick),
            None => self.events.pop_first().unwrap().1,
        };
        self.input(mount, input);
        true
    }

    fn deliver(&mut self, mount: usize, input: port::Input) {
        let mut at = self.now.mono;
        if let port::Input::Answer { payload, .. } = &input
            && !payload.is_empty()
        {
            if let (Some(held_back), READER) = (&mut self.held_back, mount) {
                return held_back.push(input);
            }
            self.backlog_max = self.backlog_max.max(self.link_free.since(at));
            at = at.max(self.link_free) + self.byte_time * payload.len() as u32;
            self.link_free = at;
        }
        self.last_id += 1;
        self.events
            .insert((at + ROUND_TRIP, self.last_id), (mount, input));
    }

    pub(super) fn input(&mut self, mount: usize, input: port::Input) {
        self.clients[mount].handle_input(self.now, input);
        while let Some(output) = self.clients[mount].poll_output() {
            match output {
                port::Output::Reply { id, outcome } => drop(self.outcomes.insert(id, outcome)),
                port::Output::Invalidate { ino } => {
                    self.deliver(mount, port::Input::Invalidated { ino })
                }
                port::Output::SendMaster { message, request } => {
                    let reply = master(mount, &request);
                    self.deliver(mount, port::Input::MasterAnswer { message, reply });
                }
                port::Output::Send {
                    message,
                    node,
                    request,
                    payload,
                } => self.request(mount, message, node, request, payload),
                port::Output::RenewLeases {
                    message,
                    node: LEADER,
                    frame,
                } => {
                    self.give(
                        META,
                        Input::Renew {
                            asker: asker(mount, message),
                            session: frame.session,
                            renewal: frame.renewal,
                            assertion: None,
                        },
                    );
                }
                _ => {}
            }
        }
    }

    fn request(
        &mut self,
        mount: usize,
        message: MessageId,
        node: NodeId,
        request: Request,
        payload: Bytes,
    ) {
        if mount == READER {
            self.sent.push((node, request.body.clone()));
        }
        let group = request.header.group;
        let (state, applied) = match (node, &self.follower) {
            (LEADER, _) | (_, Follower::Current) => {
                (&self.regions[&group].state, self.regions[&group].applied)
            }
            (_, Follower::Lagging(state, applied)) => (state, *applied),
            (_, Follower::Hung) => return,
            (_, Follower::Down) => {
                return self.deliver(mount, port::Input::Undelivered { message });
            }
        };
        let (answer, payload) =
            match replica_read::serve(state, (1, applied), None, &request).unwrap() {
                Some(bytes) => (replica_read::SERVED, bytes),
                None if node == LEADER => {
                    return self.give(
                        group,
                        Input::request(asker(mount, message), None, request, payload),
                    );
                }
                None => (
                    Answer::Refused(Refusal::NotLeader { leader: None }),
                    Bytes::new(),
                ),
            };
        self.deliver(
            mount,
            port::Input::Answer {
                message,
                answer,
                payload,
            },
        );
    }

    fn give(&mut self, group: GroupId, input: Input) {
        let region = self.regions.get_mut(&group).unwrap();
        region.leader.set_applied(1, region.applied);
        region
            .leader
            .handle_input(self.now, &region.state, input)
            .unwrap();
        while let Some(output) = self.regions.get_mut(&group).unwrap().leader.poll_output() {
            match output {
                Output::Propose {
                    token,
                    command,
                    payload,
                } => {
                    let region = self.regions.get_mut(&group).unwrap();
                    region.applied += 1;
                    let applied = region::apply(&mut region.state, &command, &payload).unwrap();
                    self.give(group, Input::Applied { token, applied });
                }
                Output::ReadIndex { token } => self.give(group, Input::ReadReady { token }),
                Output::Answer {
                    asker,
                    answer,
                    payload,
                } => {
                    self.deliver(
                        asker.0 as usize % 2,
                        port::Input::Answer {
                            message: MessageId(asker.0 / 2),
                            answer,
                            payload,
                        },
                    );
                }
                Output::Renewed { asker, renewed } => {
                    self.deliver(
                        asker.0 as usize % 2,
                        port::Input::LeasesRenewed {
                            message: MessageId(asker.0 / 2),
                            node: LEADER,
                            by: Vec::from_iter(renewed),
                        },
                    );
                }
                Output::Recall { session, recall } => {
                    self.recalls += 1;
                    self.deliver(
                        session.0 as usize - 1,
                        port::Input::Recall {
                            node: LEADER,
                            recall,
                        },
                    );
                }
                other => panic!("nothing here needs {other:?}"),
            }
        }
    }
}
