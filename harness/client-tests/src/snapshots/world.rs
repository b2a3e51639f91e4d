//! Mounts, real region leaders and the master's side of snapshots. Each message takes a millisecond, unless a test delays it.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec;
use alloc::vec::Vec;
use core::time::Duration;

use bytes::Bytes;
use polyfs_client::port::{self, CallId, MessageId};
use polyfs_client::{Client, ClientConfig};
use polyfs_master::snapshot::{Cut, CutAction, SnapshotCatalog};
use polyfs_region::leader::port::{Asker, Input, Output, Token};
use polyfs_region::leader::{Config, Leader};
use polyfs_region::mem::MemKv;
use polyfs_region::split;
use polyfs_region::{self as region, Root};
use polyfs_schema::admin;
use polyfs_schema::command::Descriptor;
use polyfs_schema::ids::{Epoch, GroupId, NodeId, Renewal, ReplicaId, SessionId, VolumeId};
use polyfs_schema::level::Level;
use polyfs_schema::master_rpc::{MasterReply, MasterRequest, RegionLine, ReplicaPlace};
use polyfs_schema::place::{Place, Places};
use polyfs_schema::request::{Answer, Aside, Header, Request, RequestBody, Space};
use polyfs_schema::snapshot::{
    Era, EraNotice, NewSnapshot, SnapshotError, SnapshotReply, SnapshotRequest, VolumeEra,
};
use polyfs_schema::split::{Birth, Split};
use polyfs_schema::time::{Instant, Now, Timestamp};
use polyfs_schema::vfs::{Call, Outcome};

use crate::{ROOT, SALT};

pub(super) const VOLUME: VolumeId = VolumeId::DEFAULT;
const STEP: Duration = Duration::from_millis(1);

/// A message in flight. Mount `n` has session `n + 1`, and region `n` has group and node `n + 1`.
pub(super) enum Packet {
    ToMount(usize, port::Input),
    ToRegion(usize, Input),
}

impl Packet {
    pub(super) fn body(&self) -> Option<&RequestBody> {
        let Self::ToRegion(_, Input::Request { request, .. }) = self else {
            return None;
        };
        Some(&request.body)
    }

    pub(super) fn is_hold_for(&self, mount: usize) -> bool {
        matches!(self, Self::ToMount(to, port::Input::Era { notice: EraNotice::Hold(_), .. }) if *to == mount)
    }
}

#[derive(Clone, Copy)]
enum Sender {
    Mount(usize, MessageId),
    Region(usize, Token),
    Test,
}

pub(super) struct World {
    pub(super) clients: Vec<Client>,
    pub(super) states: Vec<MemKv>,
    pub(super) catalog: SnapshotCatalog,
    pub(super) now: Now,
    /// Matching packets stay in flight.
    pub(super) delays: fn(&Packet) -> bool,
    /// All requests of mounts.
    pub(super) sent: Vec<RequestBody>,
    pub(super) outcomes: BTreeMap<CallId, Outcome>,
    pub(super) refused: Vec<Vec<u8>>,
    /// These mounts receive no input.
    pub(super) crashed: BTreeSet<usize>,
    leaders: Vec<Leader>,
    writers: BTreeSet<SessionId>,
    cut: Option<Cut>,
    taken: Option<Result<VolumeEra, SnapshotError>>,
    wire: Vec<Packet>,
    senders: Vec<Sender>,
    answer: Option<Answer>,
    calls: u64,
}

pub(super) fn config() -> ClientConfig {
    ClientConfig {
        volume: "v".into(),
        read_only: false,
        write_back_bytes_max: 8 << 20,
    }
}

impl World {
    /// Two mounts, two metadata regions and a data region.
    pub(super) fn new() -> Self {
        let now = Now {
            mono: Instant(5_000_000_000),
            wall: Timestamp {
                seconds: 1000,
                nanos: 0,
            },
        };
        let mut world = Self {
            clients: Vec::new(),
            states: Vec::new(),
            catalog: SnapshotCatalog::default(),
            now,
            delays: |_| false,
            sent: Vec::new(),
            outcomes: BTreeMap::new(),
            refused: Vec::new(),
            crashed: BTreeSet::new(),
            leaders: Vec::new(),
            writers: BTreeSet::new(),
            cut: None,
            taken: None,
            wire: Vec::new(),
            senders: Vec::new(),
            answer: None,
            calls: 0,
        };
        let root = Root {
            ino: ROOT,
            salt: SALT,
            mode: 0o755,
            uid: 0,
            gid: 0,
            volume: VOLUME,
            time: now.wall,
        };
        for space in [Space::Meta, Space::Data] {
            let mut state = MemKv::default();
            region::found(
                &mut state,
                &Descriptor {
                    space,
                    places: Places::ALL,
                    epoch: Epoch(1),
                },
                Some(&root),
            )
            .unwrap();
            region::raise_level(&mut state, Level::SNAPSHOTS).unwrap();
            world.add_region(state);
        }
        world.split(Place(Places::ALL.end / 2));
        world.mount(None);
        world.mount(None);
        world
    }

    fn add_region(&mut self, state: MemKv) {
        self.states.push(state);
        self.leaders.push(self.elect(self.leaders.len()));
    }

    fn elect(&self, index: usize) -> Leader {
        let config = Config {
            group: GroupId(index as u64 + 1),
            term: 1,
            vacancy: Duration::ZERO,
            requests_max: 999,
        };
        Leader::new(config, 1, self.now, &self.states[index]).unwrap()
    }

    pub(super) fn region_at(&self, space: Space, place: Place) -> (usize, Descriptor) {
        let mut all = self
            .states
            .iter()
            .map(|it| region::descriptor(it).unwrap())
            .enumerate();
        all.find(|(_, it)| it.space == space && it.places.contains(place))
            .unwrap()
    }

    pub(super) fn split(&mut self, at: Place) {
        let (index, Descriptor { epoch, .. }) = self.region_at(Space::Meta, at);
        let birth = Birth {
            group: GroupId(self.states.len() as u64 + 1),
            seats: Vec::new(),
        };
        let pieces = split::apply(
            &mut self.states[index],
            &Split {
                epoch,
                cuts: vec![(at, birth)],
            },
        )
        .unwrap()
        .unwrap();
        let child = self.states[index].give_birth(&pieces.born[0]);
        // Checked at once, because the next request would bring the era too.
        assert_eq!(
            region::era::of(&child, VOLUME),
            region::era::of(&self.states[index], VOLUME)
        );
        self.add_region(child);
        self.leaders[index] = self.elect(index);
        self.pass(3000);
    }

    pub(super) fn mount(&mut self, snapshot: Option<&str>) -> usize {
        let index = self.clients.len();
        let mut client = match snapshot {
            Some(name) => Client::at_snapshot(config(), name, index as u64, self.now),
            None => Client::new(config(), index as u64, self.now),
        };
        client.set_level(Level::ERASURE);
        self.clients.push(client);
        self.feed(index, port::Input::Tick);
        self.pass(5);
        index
    }

    pub(super) fn begin_snapshot(&mut self, name: &str) {
        let nonce = self.now.mono.0;
        self.cut = Some(Cut::new(
            NewSnapshot {
                volume: VOLUME,
                name: name.into(),
                nonce,
                is_temporary: false,
            },
            nonce,
            self.now.mono,
        ));
    }

    pub(super) fn await_snapshot(&mut self) -> Result<VolumeEra, SnapshotError> {
        self.until(|world| world.taken.take())
    }

    pub(super) fn snapshot(&mut self, name: &str) -> VolumeEra {
        self.begin_snapshot(name);
        self.await_snapshot().unwrap()
    }

    /// The master fails, and its successor knows of no snapshot in progress.
    pub(super) fn lose_master(&mut self) {
        self.cut = None;
    }

    pub(super) fn start(&mut self, mount: usize, call: Call) -> CallId {
        self.calls += 1;
        let id = CallId(self.calls);
        self.feed(mount, port::Input::Call { id, call });
        id
    }

    pub(super) fn call(&mut self, mount: usize, call: Call) -> Outcome {
        let id = self.start(mount, call);
        self.until(|world| world.outcomes.remove(&id))
    }

    /// Sends a request as the cluster.
    pub(super) fn ask(&mut self, space: Space, place: Place, body: RequestBody) -> Answer {
        self.send(Sender::Test, space, place, body);
        self.until(|world| world.answer.take())
    }

    pub(super) fn until<T>(&mut self, mut check: impl FnMut(&mut Self) -> Option<T>) -> T {
        for _ in 0..100_000 {
            if let Some(result) = check(self) {
                return result;
            }
            self.pass(1);
        }
        panic!("no result after 100 s");
    }

    pub(super) fn pass(&mut self, millis: u64) {
        for _ in 0..millis {
            self.now = Now {
                mono: self.now.mono + STEP,
                wall: self.now.wall + STEP,
            };
            let now = self.now.mono;
            let is_due =
                |timeout: Option<(Instant, &str)>| timeout.is_some_and(|(at, _)| at <= now);
            for index in
                (0..self.leaders.len()).filter(|it| is_due(self.leaders[*it].poll_timeout()))
            {
                self.wire.push(Packet::ToRegion(index, Input::Tick));
            }
            for index in
                (0..self.clients.len()).filter(|it| is_due(self.clients[*it].poll_timeout()))
            {
                self.wire.push(Packet::ToMount(index, port::Input::Tick));
            }
            for packet in core::mem::take(&mut self.wire) {
                match packet {
                    _ if (self.delays)(&packet) => self.wire.push(packet),
                    Packet::ToMount(index, input) => self.feed(index, input),
                    Packet::ToRegion(index, input) => self.lead(index, input),
                }
            }
            let actions = self
                .cut
                .as_mut()
                .map(|cut| cut.step(now, &self.catalog, &self.writers));
            for action in actions.unwrap_or_default() {
                match action {
                    CutAction::Notify(session, notice) => {
                        self.notify(session, port::Input::Era { session, notice })
                    }
                    CutAction::Propose(entry) => self.catalog.apply(entry, self.now.wall).unwrap(),
                    CutAction::Done(result) => {
                        (self.cut, self.taken) = (None, Some(result.map(|it| it.id)))
                    }
                }
            }
        }
    }

    fn notify(&mut self, session: SessionId, input: port::Input) {
        self.wire
            .push(Packet::ToMount(session.0 as usize - 1, input));
    }

    fn asker(&mut self, sender: Sender) -> Asker {
        self.senders.push(sender);
        Asker(self.senders.len() as u64 - 1)
    }

    fn send(&mut self, sender: Sender, space: Space, place: Place, body: RequestBody) {
        let (index, Descriptor { epoch, .. }) = self.region_at(space, place);
        let header = Header {
            group: GroupId(index as u64 + 1),
            epoch,
            session: SessionId::CLUSTER,
            renewal: Renewal(0),
            slot: None,
            seen: Timestamp::default(),
            aside: Aside::default(),
        };
        let input = Input::request(
            self.asker(sender),
            None,
            Request { header, body },
            Bytes::new(),
        );
        self.wire.push(Packet::ToRegion(index, input));
    }

    pub(super) fn feed(&mut self, mount: usize, input: port::Input) {
        if self.crashed.contains(&mount) {
            return;
        }
        self.clients[mount].handle_input(self.now, input);
        while let Some(output) = self.clients[mount].poll_output() {
            let packet = match output {
                port::Output::Invalidate { ino } => {
                    Packet::ToMount(mount, port::Input::Invalidated { ino })
                }
                port::Output::SendMaster { message, request } => {
                    let reply = self.master(SessionId(mount as u64 + 1), request);
                    Packet::ToMount(mount, port::Input::MasterAnswer { message, reply })
                }
                port::Output::Send {
                    message,
                    node,
                    request,
                    payload,
                } => {
                    self.sent.push(request.body.clone());
                    let asker = self.asker(Sender::Mount(mount, message));
                    Packet::ToRegion(
                        node.0 as usize - 1,
                        Input::request(asker, None, request, payload),
                    )
                }
                port::Output::RenewLeases {
                    message,
                    node,
                    mut frame,
                } => {
                    let asker = self.asker(Sender::Mount(mount, message));
                    Packet::ToRegion(
                        node.0 as usize - 1,
                        Input::Renew {
                            asker,
                            session: frame.session,
                            renewal: frame.renewal,
                            assertion: frame.assertions.pop(),
                        },
                    )
                }
                port::Output::Reply { id, outcome } => {
                    assert!(id.0 <= self.calls, "a reply without a call");
                    self.outcomes.insert(id, outcome);
                    continue;
                }
                port::Output::Refused { volume } => {
                    self.refused.push(volume);
                    continue;
                }
                _ => continue,
            };
            self.wire.push(packet);
        }
    }

    fn master(&mut self, session: SessionId, request: MasterRequest) -> MasterReply {
        let (renewal, root, version) = (Renewal(1), ROOT, self.states.len() as u64);
        let line = |(id, state): (u64, &MemKv)| {
            let Descriptor {
                space,
                places,
                epoch,
            } = region::descriptor(state).unwrap();
            RegionLine {
                group: GroupId(id),
                space,
                places,
                epoch,
                replicas: vec![ReplicaPlace {
                    replica: ReplicaId(id),
                    node: NodeId(id),
                }],
                leader: Some(NodeId(id)),
            }
        };
        match request {
            MasterRequest::OpenSession {
                read_only: true, ..
            } => MasterReply::Opened {
                session,
                renewal,
                root,
            },
            MasterRequest::OpenSession { .. } => {
                self.writers.insert(session);
                self.catalog.session_opened(VOLUME);
                match self.catalog.table(VOLUME).era_for_new_session() {
                    Era(0) => MasterReply::Opened {
                        session,
                        renewal,
                        root,
                    },
                    era => MasterReply::OpenedInEra {
                        session,
                        renewal,
                        root,
                        era: VolumeEra {
                            volume: VOLUME,
                            era,
                        },
                    },
                }
            }
            MasterRequest::Map => MasterReply::Map {
                version,
                lines: (1..).zip(&self.states).map(line).collect(),
            },
            MasterRequest::Operator(admin::Request::Snapshot(request)) => {
                MasterReply::Operator(admin::Answer::Snapshot(match (request, &mut self.cut) {
                    (SnapshotRequest::Mount { name, .. }, _) => {
                        let found = self.catalog.table(VOLUME).named(&name).cloned();
                        SnapshotReply::Snapshot(found.ok_or(SnapshotError::NotFound(name)))
                    }
                    (SnapshotRequest::Ack { notice, ok, .. }, Some(cut)) => {
                        cut.ack(session, notice, ok);
                        SnapshotReply::Done(Ok(()))
                    }
                    _ => SnapshotReply::Done(Ok(())),
                }))
            }
            _ => MasterReply::Renewed {
                renewal,
                map: version,
                low_on_space: false,
            },
        }
    }

    fn lead(&mut self, index: usize, input: Input) {
        let node = NodeId(index as u64 + 1);
        self.leaders[index]
            .handle_input(self.now, &self.states[index], input)
            .unwrap();
        while let Some(output) = self.leaders[index].poll_output() {
            match output {
                Output::Propose {
                    token,
                    command,
                    payload,
                } => {
                    let applied =
                        region::apply(&mut self.states[index], &command, &payload).unwrap();
                    self.lead(index, Input::Applied { token, applied });
                }
                Output::ReadIndex { token } => self.lead(index, Input::ReadReady { token }),
                Output::Answer {
                    asker,
                    answer,
                    payload,
                } => match self.senders[asker.0 as usize] {
                    Sender::Mount(mount, message) => self.wire.push(Packet::ToMount(
                        mount,
                        port::Input::Answer {
                            message,
                            answer,
                            payload,
                        },
                    )),
                    Sender::Region(to, token) => {
                        let answer = if let Answer::Txn(reply) = answer {
                            Some(reply)
                        } else {
                            None
                        };
                        self.wire
                            .push(Packet::ToRegion(to, Input::TxnAnswer { token, answer }));
                    }
                    Sender::Test => self.answer = Some(answer),
                },
                Output::Renewed { asker, renewed } => {
                    if let Sender::Mount(mount, message) = self.senders[asker.0 as usize] {
                        let by = renewed.into_iter().collect();
                        self.wire.push(Packet::ToMount(
                            mount,
                            port::Input::LeasesRenewed { message, node, by },
                        ));
                    }
                }
                Output::AskTxn {
                    token,
                    places,
                    request,
                } => self.send(
                    Sender::Region(index, token),
                    Space::Meta,
                    Place(places.start),
                    RequestBody::Txn(request),
                ),
                Output::Recall { session, recall } => {
                    self.notify(session, port::Input::Recall { node, recall })
                }
                Output::AskOpen { session, inos } => {
                    self.notify(session, port::Input::AskOpen { inos })
                }
                _ => {}
            }
        }
    }
}
