//! A test fixture of one mount and real region leaders on one node. Messages take no time, the clock advances only when
//! the test says so, and the master never learns of a split.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_region::leader::port::{Asker, Input, Output, Token};
use polyfs_region::leader::{Config, Leader};
use polyfs_region::mem::MemKv;
use polyfs_region::query::DataFound;
use polyfs_region::split;
use polyfs_region::{self as region, Root};
use polyfs_schema::command::Descriptor;
use polyfs_schema::ids::{Epoch, GroupId, NodeId, Renewal, ReplicaId, SessionId, VolumeId};
use polyfs_schema::kv::KvRead as _;
use polyfs_schema::level::Level;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest, RegionLine, ReplicaPlace};
use polyfs_schema::place::{Bucket, Ino, Place, Places, Salt};
use polyfs_schema::request::{
    Answer, Aside, ChunkRead, Header, Renewed, Request, RequestBody, Space,
};
use polyfs_schema::split::{Birth, Seat, Split};
use polyfs_schema::time::{Instant, Now, Timestamp};
use polyfs_schema::txn::TxnRequest;
use polyfs_schema::vfs::{Call, CallContext, Outcome};

use crate::port::{self, CallId, MessageId};
use crate::{Client, ClientConfig};

pub(super) const ROOT: Ino = Ino::new(Place::new(Bucket(1), 0), 1);
pub(super) const SALT: Salt = Salt(7);
const NODE: NodeId = NodeId(1);
const DATA: GroupId = GroupId(100);
/// Identifies requests from another region. The mount's requests are identified by their message IDs.
const PEER: Asker = Asker(u64::MAX);

pub(super) struct Real {
    pub client: Client,
    pub now: Now,
    /// The requests that the mount has sent to regions.
    pub asked: Vec<RequestBody>,
    /// The entries of all regions, in order.
    pub logged: Vec<region::command::CommandBody>,
    /// While this is `Some`, responses are held here.
    pub held_back: Option<Vec<port::Input>>,
    /// No lease frame reaches this region.
    pub mute: Option<GroupId>,
    /// The regions that the last lease frame named.
    pub named: BTreeSet<GroupId>,
    /// The rights of the mount's token, if it has one.
    pub rights: Option<polyfs_schema::security::Rights>,
    session: SessionId,
    regions: BTreeMap<GroupId, (MemKv, Leader)>,
    inbox: VecDeque<port::Input>,
    /// The file data that the mount has sent and received.
    pub payload_bytes: usize,
    /// Copies cannot read chunks with this number.
    pub unreadable_chunk: Option<u64>,
    pub outcomes: BTreeMap<CallId, Outcome>,
    calls: u64,
    /// The leaders' responses to a lease frame, and to each other.
    renewed: Vec<Renewed>,
    replies: Vec<Answer>,
    /// The coordinator that waits for responses, and how many it expects.
    coordinator: Option<((GroupId, Token), usize)>,
}

fn lead(group: GroupId, now: Now, state: MemKv) -> (MemKv, Leader) {
    let config = Config {
        group,
        term: 1,
        vacancy: Duration::ZERO,
        requests_max: 99,
    };
    let leader = Leader::new(config, 1, now, &state).unwrap();
    (state, leader)
}

fn peer_header(group: GroupId, epoch: Epoch) -> Header {
    Header {
        group,
        epoch,
        session: SessionId::CLUSTER,
        renewal: Renewal(0),
        slot: None,
        seen: Timestamp::default(),
        aside: Aside::default(),
    }
}

fn master(request: &MasterRequest, session: SessionId, has_data: bool) -> MasterReply {
    let renewal = Renewal(1);
    let line = RegionLine {
        group: GroupId(1),
        space: Space::Meta,
        places: Places::ALL,
        epoch: Epoch(1),
        replicas: vec![ReplicaPlace {
            replica: ReplicaId(1),
            node: NODE,
        }],
        leader: Some(NODE),
    };
    let data = has_data.then(|| RegionLine {
        group: DATA,
        space: Space::Data,
        ..line.clone()
    });
    match request {
        MasterRequest::OpenSession { .. } => MasterReply::Opened {
            session,
            renewal,
            root: ROOT,
        },
        MasterRequest::Map => MasterReply::Map {
            version: 1,
            lines: core::iter::once(line).chain(data).collect(),
        },
        _ => MasterReply::Renewed {
            renewal,
            map: 1,
            low_on_space: false,
        },
    }
}

impl Real {
    pub(super) fn new() -> Self {
        Self::build(false)
    }

    pub(super) fn with_data_region() -> Self {
        Self::build(true)
    }

    fn build(has_data: bool) -> Self {
        let now = Now {
            mono: Instant(1),
            wall: Timestamp {
                seconds: 1000,
                nanos: 0,
            },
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
            time: now.wall,
        };
        let mut state = MemKv::default();
        region::found(&mut state, &descriptor, Some(&root)).unwrap();
        let config = ClientConfig {
            volume: "v".into(),
            read_only: false,
            write_back_bytes_max: 1 << 20,
        };
        let mut real = Self {
            client: Client::new(config, 1, now),
            now,
            asked: Vec::new(),
            logged: Vec::new(),
            held_back: None,
            mute: None,
            named: BTreeSet::new(),
            rights: None,
            session: SessionId(1),
            regions: BTreeMap::from([(GroupId(1), lead(GroupId(1), now, state))]),
            inbox: VecDeque::new(),
            outcomes: BTreeMap::new(),
            payload_bytes: 0,
            unreadable_chunk: None,
            calls: 0,
            renewed: Vec::new(),
            replies: Vec::new(),
            coordinator: None,
        };
        if has_data {
            let (mut state, space) = (MemKv::default(), Space::Data);
            region::found(
                &mut state,
                &Descriptor {
                    space,
                    ..descriptor
                },
                None,
            )
            .unwrap();
            real.regions.insert(DATA, lead(DATA, now, state));
        }
        real.input(port::Input::Tick);
        real
    }

    /// Splits a region at these cells of the root's bucket; the new ones get the next numbers.
    pub(super) fn split(&mut self, group: u64, cells: &[u8]) {
        self.split_at(
            group,
            &Vec::from_iter(cells.iter().map(|cell| Place::new(ROOT.bucket(), *cell))),
        );
    }

    pub(super) fn split_at(&mut self, group: u64, places: &[Place]) {
        let numbers = self.regions.len() as u64 + 1..;
        let (mut state, leader) = self.regions.remove(&GroupId(group)).unwrap();
        let cut = |(place, number): (&Place, u64)| {
            let seats = vec![Seat {
                old: ReplicaId(group),
                new: ReplicaId(number),
                node: NODE,
            }];
            (
                *place,
                Birth {
                    group: GroupId(number),
                    seats,
                },
            )
        };
        let split = Split {
            epoch: region::descriptor(&state).unwrap().epoch,
            cuts: places.iter().zip(numbers).map(cut).collect(),
        };
        for born in split::apply(&mut state, &split).unwrap().unwrap().born {
            let group = born.birth.group;
            self.regions
                .insert(group, lead(group, self.now, state.give_birth(&born)));
        }
        assert!(leader.is_outlived(&state).unwrap());
        self.regions
            .insert(GroupId(group), lead(GroupId(group), self.now, state));
    }

    /// Whether the next leader of some region would wait for the mount.
    pub(super) fn is_admitted(&self) -> bool {
        let key = region::key::admitted(SessionId(1));
        self.regions
            .values()
            .any(|(state, _)| state.pairs().contains_key(&key))
    }

    pub(super) fn states(&mut self, space: Space) -> impl Iterator<Item = &mut MemKv> {
        self.regions
            .values_mut()
            .map(|(state, _)| state)
            .filter(move |it| region::descriptor(&**it).unwrap().space == space)
    }

    /// Applies an entry in the first region of a space, without its leader.
    pub(super) fn apply(
        &mut self,
        space: Space,
        body: region::command::CommandBody,
        payload: &Bytes,
    ) {
        let command = region::command::Command {
            epoch: Epoch(1),
            session: SessionId::CLUSTER,
            renewal: Renewal(0),
            slot: None,
            time: self.now.wall,
            unseen: Vec::new(),
            body,
        };
        region::apply(self.states(space).next().unwrap(), &command, payload).unwrap();
    }

    /// A request that bypasses the mount. Also returns the places of the region that responded.
    pub(super) fn request(
        &mut self,
        space: Space,
        place: Place,
        body: RequestBody,
        rights: Option<polyfs_schema::security::Rights>,
    ) -> (Answer, Places) {
        let mut all = self
            .regions
            .iter()
            .map(|(group, (state, _))| (*group, region::descriptor(state).unwrap()));
        let (group, found) = all
            .find(|(_, it)| it.space == space && it.places.contains(place))
            .unwrap();
        let request = Request {
            header: peer_header(group, found.epoch),
            body,
        };
        self.drive_leader(group, Input::request(PEER, rights, request, Bytes::new()));
        (
            self.replies.pop().expect("it waits for nothing"),
            found.places,
        )
    }

    pub(super) fn first_region(&mut self) -> &mut (MemKv, Leader) {
        self.regions.get_mut(&GroupId(1)).unwrap()
    }

    /// Gives the first region a new leader, and the mount a new session when it next opens one.
    pub(super) fn restart(&mut self) {
        let (state, _) = self.regions.remove(&GroupId(1)).unwrap();
        self.regions
            .insert(GroupId(1), lead(GroupId(1), self.now, state));
        self.session.0 += 1;
    }

    pub(super) fn take_outcome(&mut self, id: CallId) -> Option<Outcome> {
        self.outcomes.remove(&id)
    }

    /// Starts a call, and runs everything that follows without a timer.
    pub(super) fn start(&mut self, call: Call) -> CallId {
        self.calls += 1;
        let id = CallId(self.calls);
        self.input(port::Input::Call { id, call });
        id
    }

    pub(super) fn start_with(&mut self, context: CallContext, call: Call) -> CallId {
        self.client.set_context(CallId(self.calls + 1), context);
        self.start(call)
    }

    /// A call that waits for no timer.
    pub(super) fn call(&mut self, call: Call) -> Outcome {
        self.now.wall = self.now.wall + Duration::from_millis(1);
        let id = self.start(call);
        self.outcomes.remove(&id).expect("it waits for nothing")
    }

    pub(super) fn call_with(&mut self, context: CallContext, call: Call) -> Outcome {
        self.client.set_context(CallId(self.calls + 1), context);
        self.call(call)
    }

    pub(super) fn set_level(&mut self, level: Level) {
        self.client.set_level(level);
        for (state, leader) in self.regions.values_mut() {
            region::raise_level(state, level).unwrap();
            leader.set_level(level);
        }
    }

    pub(super) fn pass(&mut self, span: Duration) {
        self.now.mono = self.now.mono + span;
        self.input(port::Input::Tick);
    }

    pub(super) fn input(&mut self, input: port::Input) {
        self.inbox.push_back(input);
        while let Some(input) = self.inbox.pop_front() {
            self.client.handle_input(self.now, input);
            while let Some(output) = self.client.poll_output() {
                self.execute(output);
            }
        }
    }

    fn execute(&mut self, output: port::Output) {
        match output {
            port::Output::Reply { id, outcome } => drop(self.outcomes.insert(id, outcome)),
            port::Output::Invalidate { ino } => {
                self.inbox.push_back(port::Input::Invalidated { ino })
            }
            port::Output::SendMaster { message, request } => {
                let reply = master(&request, self.session, self.regions.contains_key(&DATA));
                self.inbox
                    .push_back(port::Input::MasterAnswer { message, reply });
            }
            port::Output::Send {
                message,
                request,
                payload,
                ..
            } => {
                self.payload_bytes += payload.len();
                self.asked.push(request.body.clone());
                let (group, asker) = (request.header.group, Asker(message.0));
                self.drive_leader(group, Input::request(asker, self.rights, request, payload));
            }
            port::Output::RenewLeases {
                message,
                node,
                frame:
                    port::LeaseFrame {
                        session,
                        renewal,
                        assertions,
                        regions,
                    },
            } => {
                self.named = regions;
                let groups = self
                    .regions
                    .keys()
                    .copied()
                    .filter(|group| Some(*group) != self.mute);
                for group in groups.collect::<Vec<_>>() {
                    let assertion = assertions.iter().find(|it| it.to.group == group).cloned();
                    self.drive_leader(
                        group,
                        Input::Renew {
                            asker: PEER,
                            session,
                            renewal,
                            assertion,
                        },
                    );
                }
                let by = core::mem::take(&mut self.renewed);
                self.inbox
                    .push_back(port::Input::LeasesRenewed { message, node, by });
            }
            _ => {}
        }
    }

    fn drive_leader(&mut self, group: GroupId, input: Input) {
        let (state, leader) = self.regions.get_mut(&group).unwrap();
        leader.handle_input(self.now, state, input).unwrap();
        if let Some((token, query)) = leader.poll_source_read() {
            let read @ ChunkRead {
                chunk, offset, len, ..
            } = query.chunk_read().unwrap();
            let bytes = match RequestBody::from(query)
                .snapshot()
                .map(|id| region::old_pages::read(state, id.era, &read))
            {
                None => state.read_chunk(&chunk, offset, len).unwrap(),
                Some(Ok(DataFound::Reply(_, bytes))) => Some(bytes),
                Some(_) => None,
            };
            let bytes = bytes.filter(|_| self.unreadable_chunk != Some(chunk.number));
            self.drive_leader(group, Input::SourceRead { token, bytes });
        }
        while let Some(output) = self.regions.get_mut(&group).unwrap().1.poll_output() {
            match output {
                Output::Propose {
                    token,
                    command,
                    payload,
                } => {
                    let (state, _) = self.regions.get_mut(&group).unwrap();
                    let applied = region::apply(state, &command, &payload).unwrap();
                    self.logged.push(command.body);
                    self.drive_leader(group, Input::Applied { token, applied });
                }
                Output::ReadIndex { token } => self.drive_leader(group, Input::ReadReady { token }),
                Output::Answer {
                    asker: PEER,
                    answer,
                    ..
                } => self.replies.push(answer),
                Output::Answer {
                    asker,
                    answer,
                    payload,
                } => {
                    self.payload_bytes += payload.len();
                    let message = MessageId(asker.0);
                    let input = port::Input::Answer {
                        message,
                        answer,
                        payload,
                    };
                    match &mut self.held_back {
                        Some(held_back) => held_back.push(input),
                        None => self.inbox.push_back(input),
                    }
                }
                Output::Renewed { renewed, .. } => self.renewed.extend(renewed),
                Output::Recall { recall, .. } => self
                    .inbox
                    .push_back(port::Input::Recall { node: NODE, recall }),
                Output::AskTxn {
                    token,
                    places,
                    request,
                } => self.send_txn((group, token), places, &request),
                Output::AskQuery {
                    token,
                    place,
                    query,
                } => {
                    let answer = Some(
                        self.request(Space::Meta, place, RequestBody::MetaQuery(query), None)
                            .0,
                    );
                    self.drive_leader(group, Input::QueryAnswer { token, answer });
                }
                other => panic!("nothing here needs {other:?}"),
            }
            self.complete_txn();
        }
    }

    fn send_txn(&mut self, by: (GroupId, Token), places: Places, request: &TxnRequest) {
        let described = |(group, (state, _)): (&GroupId, &(MemKv, Leader))| {
            (*group, region::descriptor(state).unwrap())
        };
        let mut asked: Vec<_> = self.regions.iter().map(described).collect();
        asked.retain(|(_, region)| {
            region.space == Space::Meta && region.places.overlap(places).is_some()
        });
        assert!(
            self.coordinator.replace((by, asked.len())).is_none(),
            "one at a time"
        );
        for (group, Descriptor { epoch, .. }) in asked {
            let header = peer_header(group, epoch);
            let request = Request {
                header,
                body: RequestBody::Txn(request.clone()),
            };
            self.drive_leader(
                group,
                Input::Request {
                    asker: PEER,
                    request,
                    payload: Bytes::new(),
                },
            );
        }
    }

    /// Passes the participants' responses to the coordinator, once all have arrived.
    fn complete_txn(&mut self) {
        let count = self.replies.len();
        let Some(((group, token), _)) = self.coordinator.take_if(|(_, asked)| *asked == count)
        else {
            return;
        };
        let mut replies = core::mem::take(&mut self.replies);
        replies.dedup();
        let [Answer::Txn(reply)] = &replies[..] else {
            panic!("participants differ: {replies:?}");
        };
        let answer = Some(reply.clone());
        self.drive_leader(group, Input::TxnAnswer { token, answer });
    }
}
