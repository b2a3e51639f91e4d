//! The mount's session with the master: opening, renewing, closing, and fetching the region map.
//!
//! A confirmation counts from the time its request was sent (P8).

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_schema::admin;
use polyfs_schema::handover::SessionRecord;
use polyfs_schema::ids::{Renewal, SessionId};
use polyfs_schema::limits::{CLOCK_DRIFT_PPM, REQUEST_DEADLINE, SESSION_RENEWAL, SESSION_TERM};
use polyfs_schema::master_rpc::{MasterReply, MasterRequest, RegionLine};
use polyfs_schema::place::Ino;
use polyfs_schema::snapshot::{SnapshotReply, SnapshotRequest, VolumeEra};
use polyfs_schema::task::{MountId, TaskReply};
use polyfs_schema::time::Instant;
use polyfs_schema::vfs::FsStats;
use polyfs_schema::volume::Setting;
use polyfs_schema::writer::{OpenWriter, WriterRefusal};

use super::attendance::{Attendance, Replacements};
use super::env::Env;
use super::ids::TaskId;
use super::timers::Wake;
use crate::port::{MessageId, Output};

/// The retry delay when the master is unreachable.
const MASTER_PAUSE: Duration = Duration::from_millis(200);
/// Requests that fail for longer than a failover takes may show that the changes of the map are not enough: `recover` can
/// reuse its versions.
const WHOLE_MAP_AFTER: Duration = Duration::from_secs(5);
/// The time between whole maps while they go on failing.
const WHOLE_MAP_INTERVAL: Duration = Duration::from_secs(60);
/// Failures that are further apart belong to different outages.
const OUTAGE_GAP: Duration = Duration::from_secs(3);

/// The purpose of a request to the master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Open,
    Renew,
    Close,
    Map,
    MapChanges,
    Stats(TaskId),
    /// Makes this session a holder of the mounted snapshot.
    Pin(SessionId),
    /// Reports whether the mount has no timeout.
    Patience(SessionId, bool),
    /// Asks which containers were replaced.
    Attend(SessionId),
    /// Ends the retention of a crashed worker's session.
    Predecessor,
}

/// An open session.
#[derive(Clone, Copy, Debug)]
pub(super) struct Live {
    pub(super) id: SessionId,
    pub(super) renewal: Renewal,
    pub(super) root: Ino,
}

/// The session's lifecycle.
#[derive(Clone, Copy, Debug)]
enum Stage {
    Opening,
    Open(Live),
    /// All leases are returned, and the master is being notified.
    /// The client gives up at this time.
    Closing(SessionId, Instant),
    /// A mounted client was refused a new session.
    Denied,
    Gone,
}

/// The session.
#[derive(Debug)]
pub(super) struct Session {
    stage: Stage,
    nonce: u64,
    in_flight: SortedMap<MessageId, (Purpose, Instant)>,
    renew_at: Instant,
    /// The last [`Wake::Renewal`].
    renewal_timeout: Instant,
    /// When the first open request was sent.
    opening_since: Option<Instant>,
    /// The session cannot expire before this.
    valid_until: Instant,
    map_wanted: bool,
    /// The version of the installed map; `None` while the whole map is needed.
    map_base: Option<u64>,
    /// When a request last failed, and from when on a failure fetches the whole map.
    failures: Option<(Instant, Instant)>,
    /// Buffered writes may not fit. True until the first renewal.
    low_on_space: bool,
    /// The latest known version of the region map.
    map_version: u64,
    /// The root of the mounted volume, once the first session has opened.
    root: Option<Ino>,
    /// The last session that became a holder of the mounted snapshot.
    pinned: Option<SessionId>,
    /// Whether its sessions keep the mounted snapshot from being removed.
    pins: bool,
    /// The mount's latest session, open or not. It proves the mount's writer epoch (P16).
    latest: Option<SessionId>,
    /// Why the master refused the last open request, if the volume is or was exclusive.
    refusal: Option<WriterRefusal>,
    /// Whether the volume was exclusive at this session's last renewal; `None` before the first.
    is_exclusive: Option<bool>,
    /// The session that the master knows to have no timeout (P21).
    patient: Option<SessionId>,
    attendance: Attendance,
    /// A crashed worker's session, until the master is asked not to wait for its return.
    crashed: Option<SessionId>,
}

impl Session {
    pub(super) const fn new(nonce: u64) -> Self {
        Self {
            stage: Stage::Opening,
            nonce,
            in_flight: SortedMap::new(),
            renew_at: Instant(0),
            renewal_timeout: Instant(0),
            opening_since: None,
            valid_until: Instant(0),
            map_wanted: true,
            map_base: None,
            failures: None,
            low_on_space: true,
            map_version: 0,
            root: None,
            pinned: None,
            pins: true,
            latest: None,
            refusal: None,
            is_exclusive: None,
            patient: None,
            attendance: Attendance::new(),
            crashed: None,
        }
    }

    /// Whether the session is open and cannot have expired, so that leaders still wait for this mount.
    pub(super) fn is_valid(&self, now: Instant) -> bool {
        self.live().is_some() && now < self.valid_until
    }

    /// The session cannot expire before this.
    pub(super) const fn valid_until(&self) -> Instant {
        self.valid_until
    }

    /// Whether this mount is the unfenced writer of an exclusive volume (P16); `None` until a renewal shows it.
    pub(super) fn is_sole_writer(&self, env: &Env) -> Option<bool> {
        if env.config.read_only || self.is_denied() {
            return Some(false);
        }
        self.is_exclusive
    }

    /// Whether the master knows that the mount has no timeout.
    pub(super) fn is_patient(&self) -> bool {
        self.patient.is_some() && self.patient == self.latest
    }

    /// Whether the open session's mount knows which of its containers it must fence (P23).
    pub(super) fn is_attended(&self, env: &Env) -> bool {
        self.live()
            .is_none_or(|live| self.attendance.permits(env.level, live.id))
    }

    pub(super) const fn set_mount_id(&mut self, mount: MountId) {
        self.attendance.mount = Some(mount);
    }

    /// Whether close(2) must wait for write-back, because that may fail for lack of space.
    pub(super) fn is_low_on_space(&self) -> bool {
        self.low_on_space
    }

    /// Extends the session after the master confirmed a request sent at `sent`.
    pub(super) fn confirmed(&mut self, sent: Instant) {
        let life = SESSION_TERM - SESSION_TERM * CLOCK_DRIFT_PPM / 1_000_000;
        self.valid_until = self.valid_until.max(sent + life);
    }

    /// The session, while it is open.
    pub(super) const fn live(&self) -> Option<Live> {
        match self.stage {
            Stage::Open(live) => Some(live),
            Stage::Opening | Stage::Closing(..) | Stage::Denied | Stage::Gone => None,
        }
    }

    fn is_in_flight(&self, purpose: Purpose) -> bool {
        self.in_flight.values().any(|(other, _)| *other == purpose)
    }

    /// Sends the requests that are due.
    pub(super) fn drive(&mut self, env: &mut Env) {
        let now = env.now.mono;
        let timeout = env.links.longest_timeout(REQUEST_DEADLINE);
        let lost: Vec<MessageId> = self
            .in_flight
            .iter()
            .filter(|(_, (_, sent))| now.since(*sent) >= timeout)
            .map(|(message, _)| *message)
            .collect();
        for message in lost {
            self.on_unreachable(env, message);
        }
        match self.stage {
            Stage::Opening => {
                self.opening_since.get_or_insert(now);
                let request = self.open_request(env);
                self.send_once(env, Purpose::Open, request);
            }
            Stage::Open(live) => {
                if let Some(name) = env
                    .era
                    .snapshot()
                    .filter(|_| self.pins && self.pinned != Some(live.id))
                {
                    let mount = SnapshotRequest::Mount {
                        session: live.id,
                        name: name.into(),
                    };
                    let request = MasterRequest::Operator(admin::Request::Snapshot(mount));
                    self.send_once(env, Purpose::Pin(live.id), request);
                }
                self.report_patience(env, live.id);
                if let Some(request) =
                    self.attendance
                        .request(env.level, live.id, now >= self.renew_at)
                {
                    self.send_once(env, Purpose::Attend(live.id), MasterRequest::Task(request));
                }
                if now >= self.renew_at {
                    self.renew_at = now + SESSION_RENEWAL;
                    self.send_once(
                        env,
                        Purpose::Renew,
                        MasterRequest::Renew {
                            session: live.id,
                            renewal: live.renewal,
                        },
                    );
                }
                env.timers.set(self.renew_at, Wake::Session);
            }
            Stage::Closing(_, until) if now >= until => {
                self.on_closed(env);
                return;
            }
            Stage::Closing(session, until) => {
                env.timers.set(until, Wake::Session);
                self.send_once(env, Purpose::Close, MasterRequest::CloseSession { session });
            }
            Stage::Denied | Stage::Gone => return,
        }
        if self.map_wanted
            && !self.is_in_flight(Purpose::Map)
            && !self.is_in_flight(Purpose::MapChanges)
        {
            match self.map_base.filter(|_| env.minimises_idle_traffic) {
                Some(version) => self.send(
                    env,
                    Purpose::MapChanges,
                    MasterRequest::MapSince { version },
                ),
                None => self.send(env, Purpose::Map, MasterRequest::Map),
            }
        }
    }

    fn report_patience(&mut self, env: &mut Env, session: SessionId) {
        // Sent once: if it is lost, that session only keeps deleted files for longer.
        if let Some(crashed) = self.crashed.take().filter(|it| *it != session) {
            let request = MasterRequest::SetPatient {
                session: crashed,
                is_patient: false,
            };
            self.send(env, Purpose::Predecessor, request);
        }
        let is_patient = env.deadlines.timeout() == Duration::MAX && !env.config.read_only;
        if is_patient != self.is_patient() {
            let request = MasterRequest::SetPatient {
                session,
                is_patient,
            };
            self.send_once(env, Purpose::Patience(session, is_patient), request);
        }
    }

    /// States the epoch only when the master asks for it.
    fn open_request(&self, env: &Env) -> MasterRequest {
        let (volume, nonce) = (env.config.volume.clone(), self.nonce);
        match self.refusal {
            None => MasterRequest::OpenSession {
                volume,
                read_only: env.config.read_only,
                nonce,
            },
            Some(_) => MasterRequest::OpenWriter(OpenWriter {
                volume,
                nonce,
                previous: self.latest,
            }),
        }
    }

    fn send_once(&mut self, env: &mut Env, purpose: Purpose, request: MasterRequest) {
        if !self.is_in_flight(purpose) {
            self.send(env, purpose, request);
        }
    }

    fn send(&mut self, env: &mut Env, purpose: Purpose, request: MasterRequest) {
        let message = env.next_message();
        let now = env.now.mono;
        self.in_flight.insert(message, (purpose, now));
        let timeout = env.links.longest_timeout(REQUEST_DEADLINE);
        if purpose == Purpose::Renew && env.minimises_idle_traffic {
            self.renewal_timeout = now + timeout;
            env.timers.set(self.renewal_timeout, Wake::Renewal);
        } else {
            env.timers.set(now + timeout, Wake::Session);
        }
        env.out.push_back(Output::SendMaster { message, request });
    }

    pub(super) fn request_stats(&mut self, env: &mut Env, task: TaskId) {
        self.send(env, Purpose::Stats(task), MasterRequest::Stats);
    }

    /// A mount that only holds leases gets no redirects, but must still find new leaders in time (P8).
    fn observe_map_version(&mut self, env: &mut Env, version: u64) {
        if self.map_version < version {
            self.map_version = version;
            self.update_map(env);
        }
    }

    /// A request has found no leader, so the replicas may have moved. The replicas name their leader: after the death of a
    /// node, the whole map for each mount would overload the master.
    pub(super) fn on_routing_failure(&mut self, env: &mut Env) {
        let now = env.now.mono;
        let outage = self
            .failures
            .filter(|(last, _)| now.since(*last) < OUTAGE_GAP);
        let mut whole_at = outage.map_or(now + WHOLE_MAP_AFTER, |(_, at)| at);
        if now >= whole_at {
            (self.map_base, whole_at) = (None, now + WHOLE_MAP_INTERVAL);
        }
        self.failures = Some((now, whole_at));
        self.update_map(env);
    }

    /// Fetches the whole region map again.
    pub(super) fn refresh_map(&mut self, env: &mut Env) {
        self.map_base = None;
        self.update_map(env);
    }

    /// Fetches the changes of the region map.
    pub(super) fn update_map(&mut self, env: &mut Env) {
        if !self.map_wanted {
            self.map_wanted = true;
            self.drive(env);
        }
    }

    /// Renews at once, because a region refused the renewal number.
    pub(super) fn renew_soon(&mut self, env: &mut Env) {
        self.renew_at = env.now.mono;
        self.drive(env);
    }

    pub(super) fn on_unreachable(&mut self, env: &mut Env, message: MessageId) {
        let Some((purpose, _)) = self.in_flight.remove(&message) else {
            return;
        };
        let again = env.now.mono + MASTER_PAUSE;
        match purpose {
            Purpose::Stats(task) => env.timers.set(again, Wake::Task(task)),
            Purpose::Renew => {
                self.renew_at = again;
                env.timers.set(again, Wake::Session);
            }
            Purpose::Open
            | Purpose::Close
            | Purpose::Map
            | Purpose::MapChanges
            | Purpose::Patience(..)
            | Purpose::Attend(_)
            | Purpose::Predecessor
            | Purpose::Pin(_) => env.timers.set(again, Wake::Session),
        }
    }

    pub(super) fn on_response(
        &mut self,
        env: &mut Env,
        message: MessageId,
        reply: MasterReply,
    ) -> Option<SessionEvent> {
        let (purpose, sent) = self.in_flight.remove(&message)?;
        if purpose == Purpose::Predecessor {
            return None;
        }
        match reply {
            MasterReply::Opened {
                session,
                renewal,
                root,
            } => {
                return self.on_opened(
                    env,
                    Live {
                        id: session,
                        renewal,
                        root,
                    },
                );
            }
            MasterReply::OpenedInEra {
                session: id,
                renewal,
                root,
                era,
            } => {
                let event = self.on_opened(env, Live { id, renewal, root })?;
                env.era.enter(era);
                return Some(event);
            }
            MasterReply::Operator(admin::Answer::Snapshot(SnapshotReply::Snapshot(found))) => {
                return self.on_pinned(env, purpose, found.ok().map(|it| it.id));
            }
            MasterReply::Renewed {
                renewal,
                map,
                low_on_space,
            } => {
                env.timers.unset(self.renewal_timeout, Wake::Renewal);
                self.low_on_space = low_on_space;
                if let Stage::Open(live) = &mut self.stage {
                    live.renewal = live.renewal.max(renewal);
                    self.is_exclusive = Some(env.volume_settings.has(Setting::Exclusive));
                    let was_good = self.is_valid(env.now.mono);
                    self.confirmed(sent);
                    self.observe_map_version(env, map);
                    return (!was_good).then_some(SessionEvent::Reconfirmed);
                }
            }
            MasterReply::PatientSet => {
                if let Purpose::Patience(session, is_patient) = purpose {
                    self.patient = is_patient.then_some(session);
                }
            }
            MasterReply::Task(reply) => return self.on_attended(purpose, reply),
            MasterReply::Closed => self.on_closed(env),
            MasterReply::SessionOver => {
                if purpose == Purpose::Close {
                    self.on_closed(env);
                } else {
                    return Some(SessionEvent::Ended);
                }
            }
            MasterReply::NoVolume => self.on_refused(env),
            MasterReply::WriterRefused(refusal) => self.on_writer_refused(env, refusal),
            MasterReply::Map { version, lines } => {
                return Some(self.on_map(purpose, version, lines));
            }
            MasterReply::Stats(stats) => {
                if let Purpose::Stats(task) = purpose {
                    return Some(SessionEvent::Stats(task, stats));
                }
            }
            // A mount never sends these requests.
            MasterReply::Status(_)
            | MasterReply::TypedStatus(..)
            | MasterReply::MountHealth(_)
            | MasterReply::Joined(_)
            | MasterReply::ComeBackEmpty
            | MasterReply::Removed
            | MasterReply::RenewedWithSettings { .. }
            | MasterReply::Operator(_) => {}
        }
        None
    }

    fn on_attended(&mut self, purpose: Purpose, reply: TaskReply) -> Option<SessionEvent> {
        let live = self.live().filter(|it| purpose == Purpose::Attend(it.id))?;
        let TaskReply::Replaced(replaced) = reply else {
            return None;
        };
        Some(SessionEvent::Attended(
            self.attendance.on_response(live.id, replaced),
        ))
    }

    fn on_map(&mut self, purpose: Purpose, version: u64, lines: Vec<RegionLine>) -> SessionEvent {
        let is_whole = purpose == Purpose::Map;
        if is_whole || self.map_base.is_some() {
            self.map_base = Some(version);
        }
        // A newer version may have been announced since, or the whole map requested.
        self.map_wanted = version < self.map_version || self.map_base.is_none();
        self.map_version = self.map_version.max(version);
        if is_whole {
            SessionEvent::Map(lines)
        } else {
            SessionEvent::MapChanges(lines)
        }
    }

    fn on_opened(&mut self, env: &mut Env, live: Live) -> Option<SessionEvent> {
        if !matches!(self.stage, Stage::Opening) {
            return None;
        }
        if self.root.is_some_and(|root| root != live.root) {
            // The name now belongs to another volume, which this session must not keep in use.
            self.close_unused(env, live.id);
            self.on_refused(env);
            return None;
        }
        self.stage = Stage::Open(live);
        (self.latest, self.refusal) = (Some(live.id), None);
        // A retry returns the session that the first request opened.
        if let Some(sent) = self.opening_since.take() {
            self.confirmed(sent);
        }
        // Renew at once, to learn whether space is low.
        self.renew_at = env.now.mono;
        env.timers.set(self.renew_at, Wake::Session);

        if !env.era.is_unresolved() && self.root.replace(live.root).is_none() {
            env.out.push_back(Output::Mounted { root: live.root });
        }
        Some(SessionEvent::Opened { root: live.root })
    }

    fn on_pinned(
        &mut self,
        env: &mut Env,
        purpose: Purpose,
        found: Option<VolumeEra>,
    ) -> Option<SessionEvent> {
        let live = self
            .live()
            .filter(|live| purpose == Purpose::Pin(live.id))?;
        if !found.is_some_and(|id| env.era.resolve(id)) {
            self.stage = self.root.map_or(Stage::Gone, |_| Stage::Denied);
            self.close_unused(env, live.id);
            let volume =
                alloc::format!("{}@{}", env.config.volume, env.era.snapshot()?).into_bytes();
            env.out.push_back(Output::Refused { volume });
            return None;
        }
        self.pinned = Some(live.id);
        if self.root.replace(live.root).is_none() {
            env.out.push_back(Output::Mounted { root: live.root });
        }
        Some(SessionEvent::Reconfirmed)
    }

    /// Sends one request to close a session, and ignores the response. If that is lost, the session expires.
    fn close_unused(&mut self, env: &mut Env, session: SessionId) {
        self.send(env, Purpose::Close, MasterRequest::CloseSession { session });
        self.in_flight
            .retain(|_, (purpose, _)| *purpose != Purpose::Close);
    }

    /// Discards the open session so that a new one is opened.
    pub(super) fn reset(&mut self, env: &mut Env) {
        self.stage = Stage::Opening;
        self.nonce = env.rng.next();
        self.opening_since = None;
        self.is_exclusive = None;
        self.valid_until = Instant(0);
        // Late responses for the old session must not affect the new one.
        let in_flight = &mut self.in_flight;
        in_flight
            .retain(|_, (purpose, _)| !matches!(purpose, Purpose::Renew | Purpose::Patience(..)));
    }

    pub(super) fn close(&mut self, env: &mut Env) {
        match self.stage {
            Stage::Open(live) => {
                // The master retains a session past its term, and its volume stays in use. So that gets one attempt too.
                let attempt = env.now.mono + env.links.longest_timeout(REQUEST_DEADLINE);
                self.stage = Stage::Closing(live.id, self.valid_until.max(attempt));
                self.map_wanted = false;
                self.drive(env);
            }
            Stage::Denied | Stage::Opening => self.on_closed(env),
            Stage::Closing(..) | Stage::Gone => {}
        }
    }

    /// Ends the mount without notifying the master.
    pub(super) fn leave_to_expire(&mut self, env: &mut Env) {
        self.on_closed(env);
    }

    fn on_closed(&mut self, env: &mut Env) {
        if !matches!(self.stage, Stage::Gone) {
            self.stage = Stage::Gone;
            env.out.push_back(Output::Gone);
        }
    }

    /// `None` unless the session is open.
    pub(super) fn export(&self) -> Option<SessionRecord> {
        let Live { id, renewal, root } = self.live()?;
        Some(SessionRecord { id, renewal, root })
    }

    /// Adopts a predecessor's session. It is not valid until the master has confirmed it.
    pub(super) const fn import(&mut self, record: SessionRecord) {
        let SessionRecord { id, renewal, root } = record;
        self.stage = Stage::Open(Live { id, renewal, root });
        self.root = Some(root);
        self.latest = Some(id);
    }

    /// Makes this a further session of `mount`, on the same volume. It holds no snapshot.
    pub(super) const fn accompany(&mut self, mount: &Self) {
        self.root = mount.root;
        self.pins = false;
    }

    /// Continues the writer epoch of a crashed predecessor, whose latest session was `previous`.
    pub(super) const fn follow(&mut self, previous: SessionId) {
        (self.latest, self.crashed) = (Some(previous), Some(previous));
    }

    pub(super) const fn latest(&self) -> Option<SessionId> {
        self.latest
    }

    pub(super) const fn refusal(&self) -> Option<&WriterRefusal> {
        self.refusal.as_ref()
    }

    /// Whether the volume was removed, the token revoked, or the mount fenced, while it was mounted.
    pub(super) const fn is_denied(&self) -> bool {
        matches!(self.stage, Stage::Denied)
    }

    fn on_writer_refused(&mut self, env: &mut Env, refusal: WriterRefusal) {
        if !matches!(self.stage, Stage::Opening) {
            return;
        }
        match self.refusal.insert(refusal) {
            WriterRefusal::EpochRequired => self.drive(env),
            WriterRefusal::Held { .. } if self.root.is_some() => {
                env.timers.set(env.now.mono + MASTER_PAUSE, Wake::Session);
            }
            // The caller of a new mount decides how long to wait.
            WriterRefusal::Held { .. } => {
                self.on_refused(env);
                env.out.push_back(Output::Gone);
            }
            WriterRefusal::Fenced => {
                self.on_refused(env);
                self.stage = Stage::Denied;
            }
        }
    }

    fn on_refused(&mut self, env: &mut Env) {
        self.stage = self.root.map_or(Stage::Gone, |_| Stage::Denied);
        let volume = env.config.volume.clone().into_bytes();
        env.out.push_back(Output::Refused { volume });
    }
}

/// What a response from the master means for the other parts.
#[derive(Debug)]
pub(super) enum SessionEvent {
    Opened {
        root: Ino,
    },
    /// A session that might have expired is alive.
    Reconfirmed,
    Attended(Replacements),
    Ended,
    Map(Vec<RegionLine>),
    MapChanges(Vec<RegionLine>),
    Stats(TaskId, FsStats),
}
