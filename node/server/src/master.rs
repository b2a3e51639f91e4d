//! The master at work: what mounts ask of the leader of group 0.
//!
//! Owns the service: sessions opened, renewed and closed, the region map, the room in the cluster. A renewal is answered
//! only after a read index of group 0 (P8). Deliberately knows no rule of placement or of lives: core does.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use openraft_rt::AsyncRuntime;
use openraft_rt::watch::WatchReceiver;
use parking_lot::Mutex;
use polyfs_master::controller::{Input as ControllerInput, MountInfo};
use polyfs_master::entry::{Entry, Reply as Applied};
use polyfs_master::operator::{Answer, Request};
use polyfs_master::sessions::{Input, Output, Sessions};
use polyfs_master::settings;
use polyfs_master::state::{MasterState, tokens};
use polyfs_net::conn::Answerer;
use polyfs_net::replica::LogId;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::Reply;
use polyfs_raft::machines;
use polyfs_raft::read_index::read_index;
use polyfs_raft::replica::Replica;
use polyfs_raft::types::{GroupApplied, GroupCommand};
use polyfs_schema::codec;
use polyfs_schema::ids::{GroupId, Renewal, SessionId};
use polyfs_schema::level::{Level, Levels};
use polyfs_schema::master_rpc::{Joiner, MasterReply, MasterRequest, RegionLine};
use polyfs_schema::planted;
use polyfs_schema::security::{PublicKey, TokenEntry};
use polyfs_schema::snapshot::SnapshotRequest;
use polyfs_schema::time::{Instant, Now};
use polyfs_schema::volume::VolumeRequest;

use crate::controller::Steering;
use crate::node::Node;
use crate::snapshot::service as snapshots;
use crate::volume::service as volumes;

/// How often lives are looked at.
const LOOK_EVERY: core::time::Duration = core::time::Duration::from_millis(500);

/// A commit that takes longer, when somebody asks how the cluster is, is none. Well below the asker's own patience.
const COMMIT_PATIENCE: core::time::Duration = core::time::Duration::from_millis(600);

/// The lives are looked at several times a second. Who has not done so for this long was away: asleep, stopped or cut off.
const AWAY: core::time::Duration = core::time::Duration::from_secs(3);

/// The lives of sessions under one leadership of group 0.
struct Term {
    term: u64,
    seen: Instant,
    sessions: Sessions,
    next_token: u64,
    steering: Steering,
}

/// The master's service on one node; answers while this node leads group 0.
pub struct Master<R: Runtime> {
    pub(crate) node: Node<R>,
    term: Mutex<Option<Term>>,
    /// The state as of some applied entry: decoding it for each heartbeat would be a waste.
    decoded: Mutex<Option<(LogId, Arc<MasterState>)>>,
    proposing: AtomicBool,
    /// The feature level that the controller's outstanding proposal may raise the cluster to.
    raising: Mutex<Option<Level>>,
}

impl<R: Runtime> Master<R> {
    /// Starts the service of a node.
    #[must_use]
    pub fn start(node: Node<R>) -> Arc<Self> {
        let master = Arc::new(Self {
            node: node.clone(),
            term: Mutex::new(None),
            decoded: Mutex::new(None),
            proposing: AtomicBool::new(false),
            raising: Mutex::new(None),
        });
        node.runtime().spawn(Arc::clone(&master).watch_lives());
        node.runtime().spawn(Arc::clone(&master).steer());
        node.runtime().spawn(volumes::maintain(Arc::clone(&master)));
        master
    }

    /// Answers a request, or says who leads.
    pub fn request(self: &Arc<Self>, request: MasterRequest, answer: Answerer) {
        // A mount inside a node's process needs no limit of its own: the node holds the level back.
        let (newest, address) = (Levels::BUILD.newest, String::new());
        self.request_as(None, MountInfo { newest, address }, request, answer);
    }

    /// As [`Self::request`], from a process that is not a node. A session that it opens belongs to `token`.
    pub(crate) fn request_as(
        self: &Arc<Self>,
        token: Option<PublicKey>,
        mount: MountInfo,
        request: MasterRequest,
        answer: Answerer,
    ) {
        let master = Arc::clone(self);
        self.node.runtime().spawn(async move {
            let reply = match master.reply(token, mount, request).await {
                Some(reply) => Reply::Master(reply),
                None => Reply::NotMaster {
                    leader: master.node.master_node(),
                },
            };
            answer(reply, Bytes::new());
        });
    }

    fn replica(&self) -> Option<Replica<R>> {
        self.node.replica(GroupId::MASTER)
    }

    /// `None` when this node does not lead.
    async fn reply(
        self: &Arc<Self>,
        token: Option<PublicKey>,
        mount: MountInfo,
        request: MasterRequest,
    ) -> Option<MasterReply> {
        match request {
            MasterRequest::OpenSession {
                volume,
                read_only,
                nonce,
            } => {
                if let Some(token) = token {
                    // An invalid token must not cause log entries. Below level 4 there is no valid one.
                    self.read_index().await?;
                    if tokens::rights(&*self.state()?, token, None).is_none() {
                        return Some(MasterReply::NoVolume);
                    }
                }
                let entry = match token {
                    Some(token) => Entry::Token(TokenEntry::OpenSession {
                        token,
                        volume,
                        read_only,
                        nonce,
                    }),
                    None => Entry::CreateSession {
                        volume,
                        read_only,
                        nonce,
                    },
                };
                match self.propose(entry).await? {
                    Applied::Session(session, root) => {
                        self.lives(|sessions, now, _| {
                            sessions.handle_input(now, Input::Created(session));
                        })?;
                        let renewal = self.admit(session, mount).await?;
                        Some(snapshots::opened(&*self.state()?, session, renewal, root))
                    }
                    Applied::NotFound => Some(MasterReply::NoVolume),
                    other => {
                        tracing::warn!(?other, "cannot open a session");
                        None
                    }
                }
            }
            MasterRequest::Renew { session, .. } => {
                volumes::note_host(self, session, &mount.address);
                self.notify_controller(ControllerInput::Mount(session, mount))?;
                Some(match self.renew(session).await? {
                    Some(renewal) => MasterReply::Renewed {
                        renewal,
                        map: self.state()?.header.map_version,
                        low_on_space: self.is_low_on_space()?
                            || volumes::is_near_quota(self, session),
                    },
                    None => MasterReply::SessionOver,
                })
            }
            MasterRequest::CloseSession { session } => {
                self.end(session).await?;
                let state = self.state()?;
                self.steering(|steering, _| steering.cuts.close(session, &state));
                self.notify_controller(ControllerInput::Unmounted(session));
                Some(MasterReply::Closed)
            }
            MasterRequest::Map => {
                self.read_index().await?;
                let (version, mut lines) = self.state()?.map_since(0);
                for line in &mut lines {
                    self.add_leader(line);
                }
                Some(MasterReply::Map { version, lines })
            }
            MasterRequest::Stats => Some(MasterReply::Stats(self.cluster_stats()?)),
            MasterRequest::Status => {
                self.read_index().await?;
                let commits = self.commits().await;
                Some(MasterReply::Status(self.cluster_status(commits)?))
            }
            MasterRequest::Join(joiner) => self.join(joiner).await,
            MasterRequest::Operator(request) => {
                self.operate(request).await.map(MasterReply::Operator)
            }
        }
    }

    /// The first renewal of a new session. A mount that a concurrent raise leaves behind gets none, so it never has unsaved
    /// writes: it retries, and the next handshake tells it to upgrade. Later raises see the session and wait for it.
    async fn admit(self: &Arc<Self>, session: SessionId, mount: MountInfo) -> Option<Renewal> {
        let newest = mount.newest;
        volumes::note_host(self, session, &mount.address);
        self.notify_controller(ControllerInput::Mount(session, mount))?;
        let announced = *self.raising.lock();
        // Its read index also covers a raise that has finished, or that an earlier master proposed.
        let renewal = self.renew(session).await??;
        let is_supported = announced <= Some(newest) && self.state()?.level <= newest;
        (is_supported || planted!("session_opened_during_raise")).then_some(renewal)
    }

    async fn operate(self: &Arc<Self>, request: Request) -> Option<Answer> {
        // Usage reports, statfs and acknowledgements are frequent, and need no confirmed leadership.
        if !matches!(
            request,
            Request::Volume(VolumeRequest::Report(_) | VolumeRequest::Stats { .. })
                | Request::Snapshot(SnapshotRequest::Ack { .. })
        ) {
            self.read_index().await?;
        }
        let state = self.state()?;
        match request {
            Request::Volume(request) => volumes::respond(self, request).await.map(Answer::Volume),
            Request::Snapshot(request) => snapshots::respond(self, request)
                .await
                .map(Answer::Snapshot),
            Request::Settings => Some(Answer::Settings(settings::lines(&state.settings))),
            Request::Mirror(request) => crate::mirrors::respond(self, request).await,
            Request::Events => Some(Answer::Events(state.events.values().cloned().collect())),
            Request::Token(request) => {
                crate::security::tokens::respond(self, &state, request).await
            }
            Request::Order(order) => self.order(&order).await,
        }
    }

    /// A store joins, or has started again (P1); asked twice, it is told the same.
    async fn join(&self, joiner: Joiner) -> Option<MasterReply> {
        let Joiner {
            store,
            boot,
            process,
            address,
            zone,
            capacity,
        } = joiner;
        let entry = Entry::Join {
            store,
            boot,
            process,
            address,
            zone,
            capacity,
        };
        match self.propose_dated(&[entry]).await? {
            Applied::Removed => Some(MasterReply::Removed),
            Applied::Joined(node) => Some(MasterReply::Joined(node)),
            Applied::ComeBackEmpty => Some(MasterReply::ComeBackEmpty),
            other => {
                tracing::warn!(?other, "join request failed");
                None
            }
        }
    }

    fn add_leader(&self, line: &mut RegionLine) {
        let reported = self.reported_leader(line.group);
        line.leader = reported.or_else(|| self.node.leader_of(line.group));
    }

    pub(crate) fn state(&self) -> Option<Arc<MasterState>> {
        let replica = self.replica()?;
        // Read before the state: that may only be newer.
        let applied = replica.state().record().applied?;
        if let Some((of, state)) = &*self.decoded.lock()
            && *of == applied
        {
            return Some(Arc::clone(state));
        }
        let state = Arc::new(replica.state().read(machines::master_state).ok()?);
        *self.decoded.lock() = Some((applied, Arc::clone(&state)));
        Some(state)
    }

    /// Whether the caller may propose for the controller; then it says when it is through.
    pub(crate) fn begin_proposing(&self) -> bool {
        !self.proposing.swap(true, Ordering::AcqRel)
    }

    /// Until [`Self::end_proposing`], mounts that do not support `level` get no session.
    pub(crate) fn announce_raise(&self, level: Level) {
        *self.raising.lock() = Some(level);
    }

    pub(crate) fn end_proposing(&self) {
        *self.raising.lock() = None;
        self.proposing.store(false, Ordering::Release);
    }

    /// What this leadership knows of the nodes; `None` when this node does not lead.
    pub(crate) fn steering<T>(&self, use_it: impl FnOnce(&mut Steering, Now) -> T) -> Option<T> {
        self.under_term(|term, now| use_it(&mut term.steering, now))
    }

    pub(crate) async fn propose(&self, entry: Entry) -> Option<Applied> {
        let raft = self.replica()?.raft();
        let written = raft
            .client_write(GroupCommand::of(&entry, Bytes::new()))
            .await
            .ok()?;
        match written.data {
            GroupApplied::Master(reply) => codec::decode("master reply", &reply).ok(),
            GroupApplied::Nothing | GroupApplied::Region(_) => None,
        }
    }

    /// Whether group 0 commits an entry, one that changes nothing, in time. That the others hear this leader does not say
    /// that they can write.
    async fn commits(&self) -> bool {
        let nobody = Entry::ForgetSession {
            session: SessionId::CLUSTER,
        };
        let round_trip = self.replica().map(|replica| replica.round_trip());
        let patience = COMMIT_PATIENCE + round_trip.unwrap_or_default() * 2;
        let committed = R::Async::timeout(patience, self.propose(nobody)).await;
        matches!(committed, Ok(Some(_)))
    }

    async fn read_index(&self) -> Option<()> {
        read_index(&self.replica()?, core::time::Duration::ZERO).await
    }

    /// `None` when this node does not lead.
    pub(crate) fn is_any_mount_overdue(&self) -> Option<bool> {
        self.lives(|sessions, now, _| sessions.is_any_overdue(now.mono))
    }

    /// The lives of the present leadership; a new one gives everybody a whole new life.
    fn lives<T>(&self, use_them: impl FnOnce(&mut Sessions, Now, u64) -> T) -> Option<T> {
        self.under_term(|term, now| {
            term.next_token += 1;
            use_them(&mut term.sessions, now, term.next_token)
        })
    }

    fn under_term<T>(&self, use_it: impl FnOnce(&mut Term, Now) -> T) -> Option<T> {
        let replica = self.replica()?;
        let (leads, term) = {
            let metrics = replica.metrics();
            let metrics = metrics.borrow_watched();
            let leads = metrics.state == openraft::ServerState::Leader;
            let settled = metrics.last_applied.map(|id| id.committed_leader_id().term)
                == Some(metrics.current_term);
            (leads && settled, metrics.current_term)
        };
        let mut held = self.term.lock();
        if !leads {
            *held = None;
            return None;
        }
        // Who hears nobody holds that against nobody. It is as if it had been away.
        if !replica.hears_majority() && !planted!("cut_off_master_judges") {
            return None;
        }
        let now = self.node.runtime().now();
        if held.as_ref().is_none_or(|held| held.term != term) {
            let state = self.state()?;
            let living = state.sessions.iter().filter(|(_, session)| !session.ended);
            let sessions = Sessions::new(term, living.map(|(id, _)| *id), now);
            *held = Some(Term {
                term,
                seen: now.mono,
                sessions,
                next_token: 0,
                steering: Steering::new(now),
            });
        }
        let term = held.as_mut()?;
        if now.mono.since(term.seen) >= AWAY {
            term.sessions.handle_input(now, Input::WasAway);
            // The nodes' silence counts from now on, too: else all others would be dead until they are heard.
            term.steering = Steering::new(now);
        }
        term.seen = now.mono;
        Some(use_it(term, now))
    }

    /// A renewal's number once leadership is confirmed; the inner `None` when the session is over.
    async fn renew(self: &Arc<Self>, session: SessionId) -> Option<Option<Renewal>> {
        let renewed = self.lives(|sessions, now, token| {
            sessions.handle_input(now, Input::Renew { session, token });
            let mut mine = None;
            let mut others = Vec::new();
            while let Some(output) = sessions.poll_output() {
                match output {
                    Output::Renewed { token: of, renewal } if of == token => mine = Some(renewal),
                    Output::ProposeEnd(session) => others.push(session),
                    Output::Renewed { .. } | Output::Over { .. } => {}
                }
            }
            (mine, others)
        })?;
        let (mine, ended) = renewed;
        for session in ended {
            self.end(session).await;
        }
        self.read_index().await?;
        Some(mine)
    }

    /// Ends a session: in group 0 first, then in every region.
    async fn end(self: &Arc<Self>, session: SessionId) -> Option<()> {
        self.propose(Entry::EndSession { session }).await?;
        self.stop_renewing(session);
        let master = Arc::clone(self);
        self.node
            .runtime()
            .spawn(async move { master.spread_ends().await });
        Some(())
    }

    /// The end of a session was applied.
    pub(crate) fn stop_renewing(&self, session: SessionId) -> Option<()> {
        self.lives(|sessions, now, _| sessions.handle_input(now, Input::Ended(session)))
    }

    async fn watch_lives(self: Arc<Self>) {
        while !self.node.is_stopped() {
            self.node.runtime().rest(LOOK_EVERY).await;
            let over = self.lives(|sessions, now, _| {
                sessions.handle_input(now, Input::Tick);
                let outputs = std::iter::from_fn(|| sessions.poll_output());
                let ends = outputs.filter_map(|output| match output {
                    Output::ProposeEnd(session) => Some(session),
                    Output::Renewed { .. } | Output::Over { .. } => None,
                });
                ends.collect::<Vec<_>>()
            });
            if over.is_none() {
                continue;
            }
            for session in over.unwrap_or_default() {
                self.end(session).await;
            }
            self.spread_ends().await;
        }
    }
}
