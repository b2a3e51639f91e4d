//! Drives the regions: their leaders, their splits and their follower.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use polyfs_client::port::{self as client, LeaseFrame, MessageId};
use polyfs_region::leader::port::{Asker, Input, Output, Token};
use polyfs_region::leader::{self, Leader};
use polyfs_region::mem::MemKv;
use polyfs_region::query::DataFound;
use polyfs_region::snapshot::{era, old_pages};
use polyfs_region::{self as region, Root, replica_read, split};
use polyfs_schema::command::{Applied, Command, CommandBody, Descriptor, LoggedCommand};
use polyfs_schema::ids::{Epoch, GroupId, NodeId, Renewal, ReplicaId, SessionId, VolumeId};
use polyfs_schema::kv::KvRead as _;
use polyfs_schema::level::Level;
use polyfs_schema::master_rpc::{RegionLine, ReplicaPlace};
use polyfs_schema::place::{Bucket, Ino, PLACES, Place, Places};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{
    Answer, Aside, DataOp, DataQuery, Grant, Header, MetaQuery, MetaReply, Refusal, Renewed,
    Request, RequestBody, Space,
};
use polyfs_schema::security::Rights;
use polyfs_schema::split::{Birth, Seat, Split};
use polyfs_schema::time::{Instant, Now, Timestamp};
use polyfs_schema::txn::TxnRequest;

use super::{Cluster, Config, DATA, FOLLOWER, LEADER, META, Packet, ROOT, SALT, VOLUME};

const TERM: u64 = 1;

pub(crate) struct Region {
    pub state: MemKv,
    pub leader: Leader,
    pub descriptor: Descriptor,
    /// Where the leader runs. A test can move it without an election.
    pub node: Option<NodeId>,
    /// The index of the last entry.
    applied: u64,
    /// The proposals that wait for their commit, and when that is.
    log: VecDeque<(Instant, Token, Command, Bytes)>,
}

/// The condition of the second replica.
#[derive(Default)]
pub(crate) enum Follower {
    #[default]
    Current,
    /// Its state of the data region, and its applied index.
    Lagging(MemKv, u64),
    Hung,
    Down,
}

/// The recipient of a leader's response.
pub(super) enum Requester {
    Mount(usize, MessageId),
    /// A lease frame, with the leaders' responses so far.
    Frame(Vec<Renewed>),
    /// A coordinator, the number of its participants, and their responses so far.
    Transaction(GroupId, Token, usize, Vec<Answer>),
    Query(GroupId, Token),
    /// The test, which polls for the response.
    Test(Option<Answer>),
}

impl Region {
    fn elect(group: GroupId, state: MemKv, now: Now) -> Self {
        let config = leader::Config {
            group,
            term: TERM,
            vacancy: Duration::ZERO,
            requests_max: 999,
        };
        Self {
            leader: Leader::new(config, 1, now, &state).unwrap(),
            descriptor: region::descriptor(&state).unwrap(),
            state,
            node: Some(LEADER),
            applied: 0,
            log: VecDeque::new(),
        }
    }

    pub(super) fn next_commit(&self) -> Option<Instant> {
        self.log.front().map(|(due, ..)| *due)
    }

    /// The result of collecting receipts, if the leader wants them.
    fn receipts(&mut self) -> Option<Input> {
        self.leader.poll_receipts()?;
        let level = self.leader.level();
        let commands = self.log.iter().map(|(_, _, command, _)| command.clone());
        let logged = commands.map(|command| LoggedCommand { level, command });
        let entries = (self.applied + 1..).zip(logged).collect();
        Some(Input::Replicated { entries })
    }

    fn apply(&mut self, command: &Command, payload: &Bytes) -> Applied {
        self.applied += 1;
        region::apply(&mut self.state, command, payload).unwrap()
    }
}

const fn root(ino: Ino, volume: VolumeId, time: Timestamp) -> Root {
    Root {
        ino,
        salt: SALT,
        mode: 0o755,
        uid: 0,
        gid: 0,
        volume,
        time,
    }
}

/// The content leases that a response grants.
fn grants(answer: &mut Answer) -> &mut [Grant] {
    match answer {
        Answer::Viewed(answer, _) => grants(answer),
        Answer::Meta(Ok(reply)) => match reply {
            MetaReply::Inode { grant, .. } | MetaReply::Made { grant, .. } => grant.as_mut_slice(),
            MetaReply::Batch(batch) => batch.grant.as_mut_slice(),
            MetaReply::Granted(grant) => std::slice::from_mut(grant),
            MetaReply::Grants(grants) => grants,
            _ => &mut [],
        },
        _ => &mut [],
    }
}

/// One metadata region and one data region.
pub(super) fn bootstrap(level: Level, now: Now) -> BTreeMap<GroupId, Region> {
    let create = |(group, space)| {
        let descriptor = Descriptor {
            space,
            places: Places::ALL,
            epoch: Epoch(1),
        };
        let mut state = MemKv::default();
        region::bootstrap(&mut state, &descriptor, Some(&root(ROOT, VOLUME, now.wall))).unwrap();
        region::raise_level(&mut state, level).unwrap();
        (group, Region::elect(group, state, now))
    };
    [(META, Space::Meta), (DATA, Space::Data)]
        .map(create)
        .into()
}

impl Cluster {
    pub(crate) fn region(&mut self, group: GroupId) -> &mut Region {
        self.regions.get_mut(&group).unwrap()
    }

    pub(crate) fn group_at(&self, space: Space, place: Place) -> GroupId {
        let covers = |it: &Descriptor| it.space == space && it.places.contains(place);
        let found = self.regions.iter().find(|(_, it)| covers(&it.descriptor));
        *found.unwrap().0
    }

    pub(crate) fn states(&mut self, space: Space) -> impl Iterator<Item = &mut MemKv> {
        let regions = self.regions.values_mut();
        regions.filter_map(move |it| (it.descriptor.space == space).then_some(&mut it.state))
    }

    /// Adds a second volume, and returns its root directory.
    pub(crate) fn add_volume(&mut self) -> Ino {
        let ino = Ino::new(Place::new(Bucket(2), 0), 1);
        let root = root(ino, VolumeId(2), self.now.wall);
        let meta = self.region(META);
        region::bootstrap(&mut meta.state, &meta.descriptor, Some(&root)).unwrap();
        ino
    }

    pub(crate) fn restart_leader(&mut self, group: GroupId) {
        let state = std::mem::take(&mut self.region(group).state);
        *self.region(group) = Region::elect(group, state, self.now);
    }

    /// The follower applies no further entries.
    pub(crate) fn stall_follower(&mut self) {
        let data = &self.regions[&DATA];
        self.faults.follower = Follower::Lagging(data.state.clone(), data.applied);
    }

    /// Splits a metadata region at these cells of the root directory.
    pub(crate) fn split_root(&mut self, cells: &[u8]) {
        let places = cells.iter().map(|cell| Place::new(ROOT.bucket(), *cell));
        self.split(&Vec::from_iter(places));
    }

    /// Splits a metadata region. The master learns of that only through [`Self::publish_map`].
    pub(crate) fn split(&mut self, places: &[Place]) {
        self.split_in(Space::Meta, places);
    }

    pub(crate) fn split_in(&mut self, space: Space, places: &[Place]) {
        let parent = self.group_at(space, places[0]);
        let children = (self.regions.len() as u64..).map(|number| Birth {
            group: GroupId(number),
            seats: vec![Seat {
                old: ReplicaId(parent.0),
                new: ReplicaId(number),
                node: LEADER,
            }],
        });
        let region = self.region(parent);
        let split = Split {
            epoch: region.descriptor.epoch,
            cuts: places.iter().copied().zip(children).collect(),
        };
        let pieces = split::apply(&mut region.state, &split).unwrap().unwrap();
        assert!(region.leader.is_outlived(&region.state).unwrap());
        for child in pieces.born {
            let source = &mut self.region(parent).state;
            let (group, state) = (child.birth.group, source.split_off(&child));
            // Checked at once, because the next request would bring the era too.
            assert_eq!(era::of(&state, VOLUME), era::of(source, VOLUME));
            self.regions
                .insert(group, Region::elect(group, state, self.now));
        }
        self.restart_leader(parent);
    }

    /// Splits both spaces in half, and gives each node a leader.
    pub(super) fn spread_regions(&mut self) {
        for space in [Space::Meta, Space::Data] {
            self.split_in(space, &[Place(PLACES / 2)]);
        }
        for (region, node) in self.regions.values_mut().zip([2, 3, 2, 1]) {
            region.node = Some(NodeId(node));
        }
    }

    /// Moves each region's leader to the node that `to` returns for it.
    pub(crate) fn move_leaders(&mut self, to: impl Fn(Space, NodeId) -> NodeId) {
        for region in self.regions.values_mut() {
            region.node = region.node.map(|it| to(region.descriptor.space, it));
        }
    }

    /// Reports the current regions to the master.
    pub(crate) fn publish_map(&mut self) {
        let nodes: &[NodeId] = match self.config {
            Config { seed: Some(_), .. } => &[LEADER, FOLLOWER, NodeId(3)],
            Config { has_follower, .. } => &[LEADER, FOLLOWER][..=usize::from(has_follower)],
        };
        let replica = |node: &NodeId| ReplicaPlace {
            replica: ReplicaId(node.0),
            node: *node,
        };
        let line = |(group, region): (&GroupId, &Region)| RegionLine {
            group: *group,
            space: region.descriptor.space,
            places: region.descriptor.places,
            epoch: region.descriptor.epoch,
            replicas: nodes.iter().map(replica).collect(),
            leader: region.node,
        };
        self.master.map_version += 1;
        self.master.map = self.regions.iter().map(line).collect();
    }

    /// Applies an entry of `session` in the first region of its space, without the leader.
    pub(crate) fn apply(
        &mut self,
        session: SessionId,
        body: CommandBody,
        payload: &Bytes,
    ) -> Applied {
        let is_data = matches!(body, CommandBody::Data(_));
        self.apply_in(if is_data { DATA } else { META }, session, body, payload)
    }

    fn apply_in(
        &mut self,
        group: GroupId,
        session: SessionId,
        body: CommandBody,
        payload: &Bytes,
    ) -> Applied {
        let time = self.now.wall;
        let region = self.region(group);
        let command = Command {
            epoch: region.descriptor.epoch,
            session,
            renewal: Renewal(1),
            slot: None,
            time,
            unseen: Vec::new(),
            body,
        };
        region.apply(&command, payload)
    }

    /// Sends a request that bypasses the mounts. Also returns the places of the region that responded.
    pub(crate) fn request(
        &mut self,
        space: Space,
        place: Place,
        body: RequestBody,
        rights: Option<Rights>,
    ) -> (Answer, Places) {
        let group = self.group_at(space, place);
        let asker = self.register(Requester::Test(None));
        self.send_as_node(asker, group, body, rights);
        let answer = self.until(|it| match &mut it.requesters[asker.0 as usize] {
            Requester::Test(answer) => answer.take(),
            _ => unreachable!("registered above"),
        });
        (answer, self.regions[&group].descriptor.places)
    }

    /// Sends a query in the name of a session, whose mount never sees the response.
    pub(crate) fn query_as(&mut self, session: SessionId, place: Place, query: MetaQuery) {
        let (group, asker) = (
            self.group_at(Space::Meta, place),
            self.register(Requester::Test(None)),
        );
        let header = Header {
            session,
            renewal: Renewal(u64::MAX),
            ..self.node_header(group)
        };
        let body = RequestBody::MetaQuery(query);
        self.drive_leader(
            group,
            Input::request(asker, None, Request { header, body }, Bytes::new()),
        );
    }

    /// No response to a request so far reaches the mount.
    pub(super) fn disconnect(&mut self, mount: usize) {
        self.network.drop_packets_for(mount);
        for requester in &mut self.requesters {
            if matches!(requester, Requester::Mount(of, _) if *of == mount) {
                *requester = Requester::Test(None);
            }
        }
    }

    fn register(&mut self, requester: Requester) -> Asker {
        self.requesters.push(requester);
        Asker(self.requesters.len() as u64 - 1)
    }

    fn node_header(&self, group: GroupId) -> Header {
        Header {
            group,
            epoch: self.regions[&group].descriptor.epoch,
            session: SessionId::CLUSTER,
            renewal: Renewal(0),
            slot: None,
            seen: Timestamp::default(),
            aside: Aside::default(),
        }
    }

    fn send_as_node(
        &mut self,
        asker: Asker,
        group: GroupId,
        body: RequestBody,
        rights: Option<Rights>,
    ) {
        let header = self.node_header(group);
        let input = Input::request(asker, rights, Request { header, body }, Bytes::new());
        self.send(Packet::ToLeader(group, input));
    }

    /// Sends a mount's request, which leaves at `due`, to the leader. Another replica responds by itself.
    pub(super) fn route(
        &mut self,
        due: Instant,
        (mount, message): (usize, MessageId),
        node: NodeId,
        request: Request,
        payload: Bytes,
    ) {
        let group = request.header.group;
        let region = &self.regions[&group];
        let (state, applied) = match (node, &self.faults.follower) {
            (LEADER, _) | (_, Follower::Current) => (&region.state, region.applied),
            (_, Follower::Lagging(state, applied)) => (state, *applied),
            (_, Follower::Hung) => return,
            (_, Follower::Down) => {
                return self.send(Packet::ToMount(
                    mount,
                    client::Input::Undelivered { message },
                ));
            }
        };
        let serve = || replica_read::serve(state, (TERM, applied), self.rights, &request).unwrap();
        let (answer, payload) = match self.config.has_follower.then(serve).flatten() {
            Some(bytes) => (replica_read::SERVED, bytes),
            None if region.node == Some(node) => {
                let asker = self.register(Requester::Mount(mount, message));
                let input = Input::request(asker, self.rights, request, payload);
                return self.network.send(due, Packet::ToLeader(group, input));
            }
            None => {
                let leader = region.node.filter(|_| !self.config.has_follower);
                let leader = leader.map(|it| (it, ReplicaId(it.0)));
                (Answer::Refused(Refusal::NotLeader { leader }), Bytes::new())
            }
        };
        let input = client::Input::Answer {
            message,
            answer,
            payload,
        };
        self.network.send(due, Packet::ToMount(mount, input));
    }

    /// Passes a lease frame to a node's metadata leaders, without latency. The follower does not respond.
    pub(super) fn renew_leases(
        &mut self,
        node: NodeId,
        frame: &LeaseFrame,
    ) -> Option<Vec<Renewed>> {
        if self.config.has_follower && node != LEADER || self.faults.dead == Some(node) {
            return None;
        }
        let asker = self.register(Requester::Frame(Vec::new()));
        for group in self.meta_groups(Places::ALL) {
            let assertion = frame.assertions.iter().find(|it| it.to.group == group);
            let input = Input::Renew {
                asker,
                session: frame.session,
                renewal: frame.renewal,
                assertion: assertion.cloned(),
            };
            if self.faults.lost_frames != Some(group) && self.regions[&group].node == Some(node) {
                self.drive_leader(group, input);
            }
        }
        Some(std::mem::take(self.frame_responses(asker)))
    }

    fn frame_responses(&mut self, asker: Asker) -> &mut Vec<Renewed> {
        match &mut self.requesters[asker.0 as usize] {
            Requester::Frame(responses) => responses,
            _ => panic!("{asker:?} is no lease frame"),
        }
    }

    pub(super) fn meta_groups(&self, places: Places) -> Vec<GroupId> {
        let overlaps =
            |it: &Descriptor| it.space == Space::Meta && it.places.overlap(places).is_some();
        let regions = self.regions.iter().filter(|it| overlaps(&it.1.descriptor));
        regions.map(|(group, _)| *group).collect()
    }

    pub(super) fn drive_leader(&mut self, group: GroupId, input: Input) {
        let now = self.now_offset_by(self.faults.clock_offsets.0);
        let region = self.regions.get_mut(&group).unwrap();
        let leader = &mut region.leader;
        let has_slow_commits = !self.config.sync.is_zero();
        leader.set_receipts(has_slow_commits);
        if self.config.has_follower || has_slow_commits {
            leader.set_applied(TERM, region.applied);
        }
        leader.handle_input(now, &region.state, input).unwrap();
        if let Some((token, query)) = leader.poll_source_read() {
            let bytes = self.read_source(query);
            self.drive_leader(group, Input::SourceRead { token, bytes });
        }
        while let Some(output) = self.region(group).leader.poll_output() {
            self.on_leader_output(group, output);
        }
        if let Some(receipts) = self.region(group).receipts() {
            self.drive_leader(group, receipts);
        }
    }

    pub(super) fn commit_next(&mut self, group: GroupId) {
        let (_, token, command, payload) = self.region(group).log.pop_front().unwrap();
        let applied = self.commit(group, command, &payload);
        self.drive_leader(group, Input::Applied { token, applied });
    }

    /// Reads the source of a copy, or the end of an open tail.
    fn read_source(&mut self, query: DataQuery) -> Option<Bytes> {
        if let DataQuery::TailEnd { chunk, .. } = query {
            return self.read_tail_end(self.group_at(Space::Data, chunk.place()), &query);
        }
        let read = query.chunk_read().unwrap();
        let state = &self.regions[&self.group_at(Space::Data, read.chunk.place())].state;
        if self.faults.unreadable_chunk == Some(read.chunk.number) {
            return None;
        }
        let snapshot = RequestBody::from(query).snapshot();
        match snapshot.map(|id| old_pages::read(state, id.era, &read)) {
            None => state
                .read_chunk(&read.chunk, read.offset, read.len)
                .unwrap(),
            Some(Ok(DataFound::Reply(_, bytes))) => Some(bytes),
            Some(_) => None,
        }
    }

    fn read_tail_end(&mut self, group: GroupId, query: &DataQuery) -> Option<Bytes> {
        match region::query::data(&self.regions[&group].state, query).unwrap() {
            DataFound::Reply(_, bytes) => Some(bytes),
            DataFound::RaiseFence { chunk, fence } => {
                let raise = CommandBody::Data(DataOp::RaiseFence { chunk, fence });
                self.apply_in(group, SessionId::CLUSTER, raise, &Bytes::new());
                self.read_tail_end(group, query)
            }
            DataFound::Error(_) | DataFound::Refused(_) => None,
        }
    }

    fn on_leader_output(&mut self, group: GroupId, output: Output) {
        match output {
            Output::Propose {
                token,
                command,
                payload,
            } => {
                let due = self.now.mono + self.config.sync;
                let log = &mut self.region(group).log;
                log.push_back((due, token, command, payload));
                if self.config.sync.is_zero() {
                    self.commit_next(group);
                }
            }
            Output::ReadIndex { token } => self.drive_leader(group, Input::ReadReady { token }),
            Output::Answer {
                asker,
                answer,
                payload,
            } => self.respond(asker, answer, payload),
            Output::Renewed { asker, renewed } => self.frame_responses(asker).extend(renewed),
            Output::Recall { session, recall } => {
                self.trace.recalls.push(recall.want);
                if self.faults.lost_recalls != Some(recall.want) {
                    let node = self.regions[&group].node.unwrap_or(LEADER);
                    self.notify(session, client::Input::Recall { node, recall });
                }
            }
            Output::AskOpen { session, inos } => {
                self.notify(session, client::Input::AskOpen { inos })
            }
            Output::AskTxn {
                token,
                places,
                request,
            } => self.send_to_participants(group, token, places, &request),
            Output::AskQuery {
                token,
                place,
                query,
            } => {
                let asker = self.register(Requester::Query(group, token));
                let owner = self.group_at(Space::Meta, place);
                self.send_as_node(asker, owner, RequestBody::MetaQuery(query), None);
            }
            // Garbage stays, so that tests can inspect it.
            Output::DeleteChunks { .. } => {}
        }
    }

    fn commit(&mut self, group: GroupId, command: Command, payload: &Bytes) -> Applied {
        if let CommandBody::Data(DataOp::Write { chunk, .. }) = &command.body {
            let home = &self.regions[&self.group_at(Space::Meta, chunk.ino.place())];
            let inode = home.state.get(&key::of_inode(Kind::Inode, chunk.ino));
            assert!(inode.unwrap().is_some(), "a chunk precedes its inode");
        }
        let applied = self.region(group).apply(&command, payload);
        self.trace.entries.push(command.body);
        let error = self.faults.write_error.filter(|_| group == DATA);
        error.map_or(applied, |error| Applied::Answer(Answer::Data(Err(error))))
    }

    fn send_to_participants(
        &mut self,
        coordinator: GroupId,
        token: Token,
        places: Places,
        request: &TxnRequest,
    ) {
        let groups = self.meta_groups(places);
        let requester = Requester::Transaction(coordinator, token, groups.len(), Vec::new());
        let asker = self.register(requester);
        for group in groups {
            self.send_as_node(asker, group, RequestBody::Txn(request.clone()), None);
        }
    }

    pub(super) fn respond(&mut self, asker: Asker, mut answer: Answer, payload: Bytes) {
        let packet = match self.requesters[asker.0 as usize] {
            Requester::Mount(mount, message) => {
                self.trace.payload_bytes += payload.len();
                for grant in grants(&mut answer) {
                    grant.attr.fence = self.faults.forged_fence.unwrap_or(grant.attr.fence);
                    self.trace.note_grant(mount, grant);
                }
                let due = self.network.bottleneck.carry(self.now.mono, payload.len());
                if self.is_partitioned(mount) || self.network.loses() {
                    return;
                }
                let input = client::Input::Answer {
                    message,
                    answer,
                    payload,
                };
                return self.network.send(due, Packet::ToMount(mount, input));
            }
            Requester::Transaction(group, token, participants, ref mut responses) => {
                responses.push(answer);
                if responses.len() < participants {
                    return;
                }
                responses.dedup();
                let answer = match &responses[..] {
                    [Answer::Txn(reply)] => Some(reply.clone()),
                    [_] => None,
                    _ => panic!("the participants differ: {responses:?}"),
                };
                Packet::ToLeader(group, Input::TxnAnswer { token, answer })
            }
            Requester::Query(group, token) => {
                let answer = Some(answer);
                Packet::ToLeader(group, Input::QueryAnswer { token, answer })
            }
            Requester::Test(ref mut response) => return *response = Some(answer),
            Requester::Frame(_) => panic!("a lease frame got {answer:?}"),
        };
        self.send(packet);
    }
}
