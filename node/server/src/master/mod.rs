//! The master service: the requests that the leader of group 0 serves.
//!
//! It opens, renews and closes sessions, and serves the region map, the cluster's space and admin requests. A renewal
//! is confirmed only after a read index of group 0 (P8). The rules are in [`polyfs_master`].

mod absent_sessions;
mod clone_copier;
pub(crate) mod controller;
mod cuts;
pub(crate) mod ended_sessions;
pub(crate) mod erasure;
mod hosts;
pub(crate) mod leader;
mod mirrors;
mod mount_health;
mod occupants;
mod pools;
mod read_rounds;
pub(crate) mod session_ends;
mod snapshot_cleanup;
mod snapshot_schedules;
mod snapshots;
mod space;
mod tasks;
mod term_state;
mod tokens;
mod volume_view;
mod volumes;
mod webhook;
mod witnesses;

use std::sync::Arc;

use bytes::Bytes;
use polyfs_master::controller::{Input as ControllerInput, MountInfo};
use polyfs_master::entry::{Entry, Reply as Applied};
use polyfs_master::operator::{Answer, Request};
use polyfs_master::sessions::{Input, Output};
use polyfs_master::settings;
use polyfs_master::state::courtesy;
use polyfs_master::state::writers::{self, Applicant};
use polyfs_net::conn::Answerer;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::Reply;
use polyfs_schema::heartbeat::{Heard, Heartbeat};
use polyfs_schema::heartbeat_extras::HeartbeatExtras;
use polyfs_schema::host::HostRequest;
use polyfs_schema::ids::{Renewal, SessionId, VolumeId};
use polyfs_schema::level::{Level, Levels};
use polyfs_schema::master_rpc::{Joiner, MasterReply, MasterRequest};
use polyfs_schema::security::{PublicKey, TokenEntry};
use polyfs_schema::snapshot::SnapshotRequest;
use polyfs_schema::typed_reasons::CommandOutcome;
use polyfs_schema::volume::{VolumeReply, VolumeRequest};
use polyfs_schema::webhook::WebhookRequest;
use polyfs_schema::writer::WriterRefusal;

use crate::context::Context;
use crate::groups::Groups;
use crate::master::controller::ControllerDriver;
use crate::master::leader::MasterLeader;
use crate::master::read_rounds::ReadRounds;
use crate::master::session_ends::SessionEnds;
use crate::master_client::LocalMaster;

/// How often sessions are checked for expiry.
const CHECK_INTERVAL: core::time::Duration = core::time::Duration::from_millis(500);

/// The master service of one node. It serves requests while the node leads group 0.
pub struct Master<R: Runtime> {
    context: Arc<Context<R>>,
    groups: Arc<Groups<R>>,
    leader: Arc<MasterLeader<R>>,
    controller: Arc<ControllerDriver<R>>,
    ends: Arc<SessionEnds<R>>,
    rounds: Arc<ReadRounds<R>>,
    /// Paces the requests for a large region map, which a mount repeats for as long as any of its requests fails.
    map_rounds: Arc<ReadRounds<R>>,
}

impl<R: Runtime> Master<R> {
    pub(crate) fn new(
        context: &Arc<Context<R>>,
        groups: &Arc<Groups<R>>,
        leader: &Arc<MasterLeader<R>>,
        controller: &Arc<ControllerDriver<R>>,
        ends: &Arc<SessionEnds<R>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            groups: Arc::clone(groups),
            leader: Arc::clone(leader),
            controller: Arc::clone(controller),
            ends: Arc::clone(ends),
            rounds: ReadRounds::new(leader),
            map_rounds: ReadRounds::new(leader),
        })
    }

    /// Starts the background tasks.
    pub(crate) fn spawn_tasks(self: &Arc<Self>) {
        self.context.spawn(Arc::clone(self).expire_sessions());
        self.context.spawn(Arc::clone(&self.controller).run());
        self.context
            .spawn(volumes::maintain(Arc::clone(&self.leader)));
        self.context.spawn(Arc::clone(&self.ends).run());
        self.context
            .spawn(ended_sessions::run(Arc::clone(&self.leader)));
        self.context
            .spawn(ended_sessions::renew_lease(Arc::clone(&self.leader)));
    }

    /// The state that the services share.
    pub(crate) fn leader(&self) -> &Arc<MasterLeader<R>> {
        &self.leader
    }

    /// Serves a request, or names the leader.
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
        self.context.runtime().spawn(async move {
            let reply = match master.reply(token, mount, request).await {
                Some(reply) => Reply::Master(reply),
                None => Reply::NotMaster {
                    leader: master.leader.client().master_node(),
                },
            };
            answer(reply, Bytes::new());
        });
    }

    /// The reply to a request; `None` if this node cannot answer as the leader.
    async fn reply(
        self: &Arc<Self>,
        token: Option<PublicKey>,
        mount: MountInfo,
        request: MasterRequest,
    ) -> Option<MasterReply> {
        if self.context.links().gate().awaits_migration() {
            return None;
        }
        match request {
            MasterRequest::OpenSession {
                volume,
                read_only,
                nonce,
            } => {
                let applicant = Applicant::plain(token, &volume, nonce);
                if !read_only && let Some(refusal) = self.refuse_writer(&applicant).await? {
                    return Some(refusal);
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
                self.open_session(token, mount, entry).await
            }
            MasterRequest::OpenWriter(request) => {
                let applicant = Applicant::writer(token, &request);
                if let Some(refusal) = self.refuse_writer(&applicant).await? {
                    return Some(refusal);
                }
                let entry = Entry::CreateWriter { token, request };
                self.open_session(token, mount, entry).await
            }
            MasterRequest::Renew { session, .. } => self.renew(session, mount, false).await,
            MasterRequest::RenewWithSettings { session } => self.renew(session, mount, true).await,
            MasterRequest::SetPatient {
                session,
                is_patient,
            } => self.set_patient(session, is_patient, &mount.address).await,
            MasterRequest::CloseSession { session } => {
                self.close(session).await?;
                let state = self.leader.state()?;
                self.leader
                    .with_term(|term_state, _| term_state.cuts.close(session, &state));
                self.leader
                    .notify_controller(ControllerInput::Unmounted(session));
                Some(MasterReply::Closed)
            }
            MasterRequest::Map => {
                match self.leader.scan_interval() / 3 {
                    interval if interval.is_zero() => self.leader.read_index().await?,
                    interval => self.map_rounds.confirm_every(interval).await?,
                }
                self.map_since(0)
            }
            MasterRequest::MapSince { version } => {
                self.rounds.confirm().await?;
                self.map_since(version)
            }
            MasterRequest::Stats => Some(MasterReply::Stats(self.leader.cluster_stats()?)),
            MasterRequest::Status | MasterRequest::TypedStatus => {
                self.leader.read_index().await?;
                let commits = self.leader.commits().await;
                let mut status = self.controller.cluster_status(commits).await?;
                witnesses::verify(&self.leader, &mut status).await?;
                Some(status.into_reply(&request))
            }
            MasterRequest::MountHealth(request) => {
                let reply = mount_health::respond(&self.leader, token, &mount.address, request);
                reply.await.map(MasterReply::MountHealth)
            }
            MasterRequest::Task(request) => tasks::respond(&self.leader, &request)
                .await
                .map(MasterReply::Task),
            MasterRequest::Join(joiner) => self.join(join_entry(joiner)).await,
            MasterRequest::JoinCopyOnly(joiner) => self.join(Entry::JoinCopyOnly(joiner)).await,
            MasterRequest::JoinWitness(joiner) => {
                (self.leader.state()?.level >= Level::WITNESSES).then_some(())?;
                self.join(Entry::JoinWitness(joiner)).await
            }
            MasterRequest::Operator(request) => self
                .operate(token, &mount.address, request)
                .await
                .map(MasterReply::Operator),
        }
    }

    /// The refusal that apply would give, if any. A mount that waits for an exclusive volume must not cause log entries.
    async fn refuse_writer(
        self: &Arc<Self>,
        applicant: &Applicant<'_>,
    ) -> Option<Option<MasterReply>> {
        let refusal = || writers::refusal(&*self.leader.state()?, applicant);
        if refusal().is_none() {
            return Some(None);
        }
        self.leader.read_index().await?;
        if let Some(WriterRefusal::Held { session, .. }) = refusal() {
            let volume = self
                .leader
                .state()?
                .sessions
                .get(&session)
                .map(|it| it.volume);
            self.end_expired(volume).await?;
        }
        match refusal() {
            Some(refusal) => volumes::writer_refused(&self.leader, refusal).map(Some),
            None => Some(None),
        }
    }

    /// Proposes an entry that creates a session.
    async fn open_session(
        self: &Arc<Self>,
        token: Option<PublicKey>,
        mount: MountInfo,
        entry: Entry,
    ) -> Option<MasterReply> {
        if let Some(token) = token {
            // An invalid token must not cause log entries.
            self.leader.read_index().await?;
            if polyfs_master::state::tokens::rights(&*self.leader.state()?, token, None).is_none() {
                return Some(MasterReply::NoVolume);
            }
        }
        match self.leader.propose(entry).await? {
            Applied::Session(session, root) => {
                self.leader.start_expiry(session);
                let renewal = self.admit(session, mount).await?;
                let state = self.leader.state()?;
                Some(snapshots::opened(&state, session, renewal, root))
            }
            Applied::NotFound => Some(MasterReply::NoVolume),
            Applied::WriterRefused(refusal) => volumes::writer_refused(&self.leader, refusal),
            other => {
                tracing::warn!(?other, "cannot open a session");
                None
            }
        }
    }

    /// The first renewal of a new session. A mount that a concurrent raise leaves behind gets none, so it never has unsaved
    /// writes: it retries, and the next handshake tells it to upgrade. Later raises see the session and wait for it.
    async fn admit(self: &Arc<Self>, session: SessionId, mount: MountInfo) -> Option<Renewal> {
        let newest = mount.newest;
        volumes::note_host(&self.leader, session, &mount.address);
        self.leader
            .notify_controller(ControllerInput::Mount(session, mount))?;
        let announced = self.controller.announced_raise();
        let renewal = self.extend(session).await??;
        // This also covers a raise that has finished, or that an earlier master proposed.
        self.leader.read_index().await?;
        let is_supported = announced <= Some(newest) && self.leader.state()?.level <= newest;
        is_supported.then_some(renewal)
    }

    async fn operate(
        self: &Arc<Self>,
        token: Option<PublicKey>,
        peer: &str,
        request: Request,
    ) -> Option<Answer> {
        // Usage reports, statfs and acknowledgements are frequent, and need no confirmed leadership.
        // The hosts and the webhook are needed without a quorum too.
        if !matches!(
            request,
            Request::Volume(
                VolumeRequest::Report(_)
                    | VolumeRequest::ReportSpace(_)
                    | VolumeRequest::ReportWrites(_)
                    | VolumeRequest::ReportCommits(_)
                    | VolumeRequest::Stats { .. }
            ) | Request::Snapshot(SnapshotRequest::Ack { .. })
                | Request::Host(HostRequest::List)
                | Request::Webhook(WebhookRequest::Peek)
        ) {
            self.leader.read_index().await?;
        }
        let state = self.leader.state()?;
        match request {
            Request::Volume(VolumeRequest::Release(volume, scope)) => {
                let users = occupants::demand(&self.leader, volume, scope, peer)?;
                self.end_expired(None).await?;
                let hosts = occupants::release(&self.leader, users).await?;
                Some(Answer::Volume(VolumeReply::Released(hosts)))
            }
            Request::Volume(request) => {
                if let Some(volume) = courtesy::contended_by(&state, &request) {
                    self.end_expired(Some(volume)).await?;
                }
                volumes::respond(&self.leader, request)
                    .await
                    .map(Answer::Volume)
            }
            Request::Snapshot(request) => snapshots::respond(&self.leader, token, request)
                .await
                .map(Answer::Snapshot),
            Request::Settings => Some(Answer::Settings(settings::lines(&state.settings))),
            Request::Mirror(request) => mirrors::respond(&self.leader, request).await,
            Request::Host(request) => hosts::respond(&self.leader, &state, request)
                .await
                .map(Answer::Host),
            Request::Webhook(request) => webhook::respond(&self.leader, request).await,
            Request::Events => Some(Answer::Events(state.events.values().cloned().collect())),
            Request::Token(request) => tokens::respond(&self.leader, &state, request).await,
            Request::SetTags(report) => {
                Some(match self.leader.propose(Entry::SetTags(report)).await? {
                    Applied::Done => Answer::Done { losses: Vec::new() },
                    _ => Answer::Refused("the tags are invalid, or the node was replaced".into()),
                })
            }
            Request::Placement => self.leader.with_term(|term_state, now| {
                Answer::Placement(term_state.controller.placement(now.mono, &state))
            }),
            Request::Witnesses => Some(Answer::Witnesses(state.witnesses().collect())),
            Request::CopyOnlyNodes => {
                let nodes = state.nodes.keys().filter(|id| state.is_copy_only(**id));
                Some(Answer::CopyOnlyNodes(nodes.copied().collect()))
            }
            Request::PolicyWarnings(ref policy) => self.leader.with_term(|term_state, _| {
                let warnings = term_state.controller.policy_warnings(&state, policy);
                CommandOutcome::Done(warnings).to_answer(&request)
            }),
            Request::Order(ref order) | Request::TypedOrder(ref order) => {
                let outcome = self.controller.admin_command(order).await?;
                Some(outcome.to_answer(&request))
            }
        }
    }

    /// Admits a store, or records its restart (P1). Idempotent.
    async fn join(&self, entry: Entry) -> Option<MasterReply> {
        match self.leader.propose_dated(&[entry]).await? {
            Applied::Removed => Some(MasterReply::Removed),
            Applied::Joined(node) => Some(MasterReply::Joined(node)),
            Applied::ComeBackEmpty => Some(MasterReply::ComeBackEmpty),
            other => {
                tracing::warn!(?other, "join request failed");
                None
            }
        }
    }

    /// The regions that changed after version `since` of the map, with their leaders.
    fn map_since(&self, since: u64) -> Option<MasterReply> {
        let state = self.leader.state()?;
        // A version from the future belongs to a history that a restored backup has replaced.
        let since = if since > state.header.map_version {
            0
        } else {
            since
        };
        let (version, mut lines) = state.map_since(since);
        self.leader.with_term(|term_state, now| {
            for line in &mut lines {
                let reported = term_state.controller.leader(now.mono, line.group);
                line.leader = reported.map(|(node, ..)| node);
            }
        });
        for line in &mut lines {
            line.leader = line.leader.or_else(|| self.groups.leader_of(line.group));
        }
        Some(MasterReply::Map { version, lines })
    }

    /// Serves a mount's periodic renewal.
    async fn renew(
        self: &Arc<Self>,
        session: SessionId,
        mount: MountInfo,
        with_settings: bool,
    ) -> Option<MasterReply> {
        volumes::note_host(&self.leader, session, &mount.address);
        self.leader
            .notify_controller(ControllerInput::Mount(session, mount))?;
        let renewal = self.extend(session).await?;
        self.rounds.confirm().await?;
        let Some(renewal) = renewal else {
            return Some(MasterReply::SessionOver);
        };
        let state = self.leader.state()?;
        let map = state.header.map_version;
        let low_on_space =
            self.leader.is_low_on_space(session)? || volumes::is_near_quota(&self.leader, session);
        if !with_settings {
            return Some(MasterReply::Renewed {
                renewal,
                map,
                low_on_space,
            });
        }
        let volume = state.sessions.get(&session).map(|it| it.volume);
        let settings = volume
            .map(|volume| state.catalog.settings(volume))
            .unwrap_or_default();
        Some(MasterReply::RenewedWithSettings {
            renewal,
            map,
            low_on_space,
            settings,
        })
    }

    async fn set_patient(
        &self,
        session: SessionId,
        is_patient: bool,
        peer: &str,
    ) -> Option<MasterReply> {
        self.leader.read_index().await?;
        let state = self.leader.state()?;
        if courtesy::is_patient(&state, session) != is_patient {
            let entry = Entry::SetPatient(session, is_patient);
            self.leader.propose(entry).await?;
        }
        occupants::set(&self.leader, session, is_patient.then_some(peer)).await?;
        Some(MasterReply::PatientSet)
    }

    /// Extends a session and returns its renewal number. The inner `None` means that the session has ended. The result
    /// counts only once a later read index has confirmed this leadership.
    async fn extend(self: &Arc<Self>, session: SessionId) -> Option<Option<Renewal>> {
        let renewed = self.leader.with_sessions(|sessions, now, token| {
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
        Some(mine)
    }

    /// Ends a session: in group 0 first, then in every region.
    async fn end(self: &Arc<Self>, session: SessionId) -> Option<()> {
        let entries = [Entry::EndSession { session }];
        self.leader.propose_dated(&entries).await?;
        self.leader.stop_renewing(session);
        self.ends.notify();
        Some(())
    }

    /// As [`Self::end`], for a mount that has unmounted. One log entry also removes its occupant, so no delayed report adds it again.
    async fn close(self: &Arc<Self>, session: SessionId) -> Option<()> {
        if self.leader.state()?.level < Level::OCCUPANTS {
            return self.end(session).await;
        }
        let entries = [
            Entry::EndSession { session },
            Entry::SetOccupant(session, None),
        ];
        self.leader.propose_dated(&entries).await?;
        self.leader.stop_renewing(session);
        self.ends.notify();
        Some(())
    }

    async fn expire_sessions(self: Arc<Self>) {
        while !self.context.is_stopped() {
            self.context.runtime().rest(CHECK_INTERVAL).await;
            self.end_expired(None).await;
            for node in absent_sessions::nodes_to_poll(&self.leader).unwrap_or_default() {
                // A slow node must not delay the others' demands, or the next check.
                let master = Arc::clone(&self);
                self.context.spawn(async move {
                    if absent_sessions::poll(&master.leader, node).await == Some(true) {
                        master.end_expired(None).await;
                    }
                });
            }
        }
    }

    /// Ends the expired sessions that are not retained. A request is waiting for the volume `wanted`.
    async fn end_expired(self: &Arc<Self>, wanted: Option<VolumeId>) -> Option<()> {
        for session in self.leader.expired_sessions(wanted)? {
            self.end(session).await;
        }
        Some(())
    }
}

fn join_entry(joiner: Joiner) -> Entry {
    Entry::Join {
        store: joiner.store,
        boot: joiner.boot,
        process: joiner.process,
        address: joiner.address,
        zone: joiner.zone,
        capacity: joiner.capacity,
    }
}

impl<R: Runtime> LocalMaster for Master<R> {
    fn handle_request(self: Arc<Self>, request: MasterRequest, answer: Answerer) {
        self.request(request, answer);
    }

    fn handle_heartbeat(&self, heartbeat: Heartbeat, extras: HeartbeatExtras) -> Option<Heard> {
        self.controller.on_heartbeat(heartbeat, extras)
    }
}
