//! What a toy cluster needs for snapshots: the real master's state, and inboxes for the workload's mounts and requests.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use polyfs_client::port::{CallId, Input, Output};
use polyfs_collections::SortedMap;
use polyfs_master::entry::Entry;
use polyfs_master::operator;
use polyfs_master::state::{BootstrapNode, MasterState};
use polyfs_region::leader::{Leader, port};
use polyfs_schema::ids::{BootNumber, ClusterId, GroupId, NodeId, Renewal, SessionId, StoreId};
use polyfs_schema::master_rpc::{MasterReply, MasterRequest};
use polyfs_schema::place::{Ino, Place, Places};
use polyfs_schema::request::{Answer, Aside, DataQuery, Header, Request, RequestBody, Space};
use polyfs_schema::snapshot::{
    Era, EraNotice, Holder, SnapshotEntry, SnapshotError, SnapshotReply, SnapshotRequest, VolumeEra,
};
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::Outcome;

use crate::history::ClientId;
use crate::toy::events::{Event, Origin};
use crate::toy::router::From;
use crate::toy::trace::Party;
use crate::toy::world::World;

/// How long the master and leaders wait for a region.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_millis(700);

/// The events of worlds with snapshots.
#[derive(Debug)]
pub(in crate::toy) enum SnapshotEvent {
    /// The master's notice reaches a mount.
    Notice(ClientId, SessionId, EraNotice),
    /// The master applies an entry.
    Entry(SnapshotEntry),
    /// A leader's read of another region times out.
    ReadTimeout(u64),
    /// A timer of the workload expires.
    Wake,
}

/// A mount of the workload. Its calls are not in the world's history.
#[derive(Default)]
pub(super) struct Guest {
    pub(super) root: Option<Ino>,
    pub(super) outcomes: SortedMap<CallId, Outcome>,
}

pub(in crate::toy) struct Snapshots {
    /// Its sessions follow those of the toy master.
    pub(super) master: MasterState,
    pub(super) closed: BTreeSet<SessionId>,
    /// The sessions of mounts that have ended. One with open tails leaves its session to expire.
    unmounted: BTreeSet<SessionId>,
    pub(super) acks: Vec<(SessionId, EraNotice, bool)>,
    pub(super) guests: SortedMap<ClientId, Guest>,
    pub(super) answers: SortedMap<u64, Answer>,
    /// The workload may be able to continue.
    pub(super) has_news: bool,
    last_id: u64,
}

/// The requests in the cluster's own session. Leaders also send them in worlds without snapshots.
#[derive(Default)]
pub(in crate::toy) struct ClusterRequests {
    source_reads: SortedMap<u64, From>,
    last_id: u64,
}

impl Snapshots {
    pub(super) fn new(root: Ino) -> Self {
        let founder = BootstrapNode {
            store: StoreId::default(),
            boot: BootNumber::default(),
            process: 0,
            address: "master".into(),
            zone: String::new(),
            capacity: 1,
        };
        Self {
            master: MasterState::found(ClusterId(1), founder, root),
            closed: BTreeSet::new(),
            unmounted: BTreeSet::new(),
            acks: Vec::new(),
            guests: SortedMap::new(),
            answers: SortedMap::new(),
            has_news: false,
            last_id: 0,
        }
    }

    pub(super) fn of(world: &mut World) -> &mut Self {
        world.snapshots.as_mut().expect("the world has snapshots")
    }

    pub(super) const fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Whether a new leader is waiting, but for no running mount. A mount that closes just before a split cannot reassert.
    pub(in crate::toy) fn awaits_only_unmounted(&self, leader: &Leader) -> bool {
        let mut awaited = leader.awaited_sessions().peekable();
        awaited.peek().is_some()
            && awaited.all(|it| self.closed.contains(&it) || self.unmounted.contains(&it))
    }

    /// Corrects the toy master's reply, which knows only the volume `default`.
    fn respond(&mut self, request: MasterRequest, reply: MasterReply) -> Option<MasterReply> {
        match (request, reply) {
            (
                MasterRequest::OpenSession {
                    volume,
                    read_only,
                    nonce,
                },
                MasterReply::Opened {
                    session, renewal, ..
                },
            ) => {
                if session > self.master.header.last_session {
                    self.master.header.last_session.0 = session.0 - 1;
                    self.master.apply(Entry::CreateSession {
                        volume,
                        read_only,
                        nonce,
                    });
                }
                let (volume, root) = self
                    .master
                    .sessions
                    .get(&session)
                    .map(|it| (it.volume, it.root))?;
                Some(
                    match self.master.snapshots.table(volume).era_for_new_session() {
                        era if era > Era(0) && !read_only => MasterReply::OpenedInEra {
                            session,
                            renewal,
                            root,
                            era: VolumeEra { volume, era },
                        },
                        _ => MasterReply::Opened {
                            session,
                            renewal,
                            root,
                        },
                    },
                )
            }
            (MasterRequest::CloseSession { session }, reply) => {
                self.closed.insert(session);
                self.master.apply(Entry::EndSession { session });
                Some(reply)
            }
            (MasterRequest::Operator(operator::Request::Snapshot(request)), _) => Some(
                MasterReply::Operator(operator::Answer::Snapshot(self.respond_to_mount(request)?)),
            ),
            (_, reply) => Some(reply),
        }
    }

    fn respond_to_mount(&mut self, request: SnapshotRequest) -> Option<SnapshotReply> {
        match request {
            SnapshotRequest::Ack {
                session,
                notice,
                ok,
            } => {
                self.acks.push((session, notice, ok));
                self.has_news = true;
                Some(SnapshotReply::Done(Ok(())))
            }
            SnapshotRequest::Mount { session, name } => {
                let found = self
                    .master
                    .snapshots
                    .table(self.master.sessions.get(&session)?.volume)
                    .named(&name)
                    .cloned();
                if let Some(found) = &found {
                    self.master.apply(Entry::Snapshot(SnapshotEntry::Pin(
                        found.id,
                        Holder::Session(session),
                    )));
                }
                Some(SnapshotReply::Snapshot(
                    found.ok_or(SnapshotError::NotFound(name)),
                ))
            }
            other => panic!("a mount sent {other:?}"),
        }
    }
}

pub(in crate::toy) fn is_guest(world: &World, client: ClientId) -> bool {
    world
        .snapshots
        .as_ref()
        .is_some_and(|it| it.guests.contains_key(&client))
}

/// Handles an event, or returns it for the usual handling.
pub(in crate::toy) fn intercept_event(world: &mut World, event: Event) -> Option<Event> {
    match event {
        Event::Snapshot(SnapshotEvent::ReadTimeout(id)) => end_source_read(world, id, None),
        Event::Answer {
            origin: Origin::Cluster(id),
            answer,
            payload,
            ..
        } if world.cluster_requests.source_reads.contains_key(&id) => {
            let bytes = matches!(answer, Answer::Data(Ok(_))).then_some(payload);
            end_source_read(world, id, bytes);
        }
        event => return intercept_for_snapshots(world, event),
    }
    None
}

fn intercept_for_snapshots(world: &mut World, event: Event) -> Option<Event> {
    let Some(state) = &mut world.snapshots else {
        return Some(event);
    };
    match event {
        Event::Snapshot(SnapshotEvent::Wake) => state.has_news = true,
        Event::Snapshot(SnapshotEvent::Entry(entry)) => {
            drop(state.master.apply(Entry::Snapshot(entry)))
        }
        Event::Snapshot(SnapshotEvent::Notice(client, session, notice)) => {
            world.give_client(client, Input::Era { session, notice })
        }
        Event::Answer {
            origin: Origin::Cluster(id),
            answer,
            ..
        } => {
            state.answers.insert(id, answer);
            state.has_news = true;
        }
        Event::Master {
            client,
            message,
            request,
        } if !matches!(request, MasterRequest::Map) => {
            let reply = world
                .master
                .answer(world.schedule.now(), client, &request, Vec::new);
            let (reply, delay) = (state.respond(request, reply), world.delay());
            world.schedule.after(
                delay,
                Event::MasterAnswer {
                    client,
                    message,
                    reply,
                },
            );
        }
        Event::MasterTick => {
            let sessions = state.master.sessions.keys().copied();
            for session in
                Vec::from_iter(sessions.filter(|it| world.master.client_of(*it).is_none()))
            {
                state.master.apply(Entry::EndSession { session });
                if !world.master.ending.contains(&session) {
                    state.master.apply(Entry::ForgetSession { session });
                }
            }
            return Some(event);
        }
        _ => return Some(event),
    }
    None
}

/// Handles a client's output, or returns it for the usual handling.
pub(in crate::toy) fn intercept_output(
    world: &mut World,
    client: ClientId,
    output: Output,
) -> Option<Output> {
    let Some(guest) = world
        .snapshots
        .as_mut()
        .and_then(|it| it.guests.get_mut(&client))
    else {
        return Some(output);
    };
    match output {
        Output::Reply { id, outcome } => drop(guest.outcomes.insert(id, outcome)),
        Output::Mounted { root } => guest.root = Some(root),
        Output::Gone => {
            world.dead.insert(client);
            let session = world.clients[&client].client.latest_session();
            Snapshots::of(world).unmounted.extend(session);
        }
        Output::Lost { .. } => {}
        _ => return Some(output),
    }
    Snapshots::of(world).has_news = true;
    None
}

/// Sends a request in the cluster's own session. It may be lost or late. Returns its ID and the places of its region.
pub(super) fn send(
    world: &mut World,
    space: Space,
    place: Place,
    body: RequestBody,
) -> (u64, Places) {
    world.cluster_requests.last_id += 1;
    let id = world.cluster_requests.last_id;
    let line = world
        .lines
        .iter()
        .find(|it| it.space == space && it.places.contains(place));
    let (group, epoch, places) = line
        .map(|it| (it.group, it.epoch, it.places))
        .expect("regions tile the space");
    if let Some(node) = world.groups[&group].leader
        && !world.is_lost(Party::Master, Some(Party::Node(node)), &body)
    {
        let delay = world.request_delay(Party::Master, Party::Node(node), &body);
        let header = Header {
            group,
            epoch,
            session: SessionId::CLUSTER,
            renewal: Renewal(0),
            slot: None,
            seen: Timestamp::default(),
            aside: Aside::default(),
        };
        world.schedule.after(
            delay,
            Event::Request {
                node,
                origin: Origin::Cluster(id),
                request: Request { header, body },
                payload: Bytes::new(),
            },
        );
    }
    (id, places)
}

/// Sends the reads with which a leader copies borrowed chunks and recovers open tails.
pub(in crate::toy) fn start_source_reads(world: &mut World, group: GroupId, node: NodeId) {
    while let Some(replica) = world
        .groups
        .get_mut(&group)
        .and_then(|it| it.replicas.get_mut(&node))
        && let Some((token, query)) = replica.leader.as_mut().and_then(|it| it.poll_source_read())
    {
        let from = From {
            group,
            node,
            reign: replica.reign(),
            token,
        };
        let place = match query {
            DataQuery::TailEnd { chunk, .. } => chunk.place(),
            _ => query
                .chunk_read()
                .expect("a source is a chunk")
                .chunk
                .place(),
        };
        let (id, _) = send(world, Space::Data, place, query.into());
        world.cluster_requests.source_reads.insert(id, from);
        world.schedule.after(
            REQUEST_TIMEOUT,
            Event::Snapshot(SnapshotEvent::ReadTimeout(id)),
        );
    }
}

fn end_source_read(world: &mut World, id: u64, bytes: Option<Bytes>) {
    if let Some(From {
        group,
        node,
        reign,
        token,
    }) = world.cluster_requests.source_reads.remove(&id)
        && world.groups[&group].replicas[&node].reign() == reign
    {
        world.give(group, node, port::Input::SourceRead { token, bytes });
    }
}
