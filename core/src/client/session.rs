//! The mount's session with the master, and the region map it fetches from there.
//!
//! Owns opening, renewing and closing. Time travels only in answers and counts from when the question was sent (P8).

use alloc::collections::BTreeMap;
use core::time::Duration;

use super::Client;
use super::ops::{Got, TaskId};
use super::port::{MasterReply, MasterRequest, MessageId, Output};
use super::timers::Wake;
use crate::ids::{Renewal, SessionId};
use crate::limits::{CLOCK_DRIFT_PPM, REQUEST_DEADLINE, SESSION_RENEWAL, SESSION_TERM};
use crate::place::Ino;
use crate::planted;
use crate::time::Instant;

/// How soon the master is asked again when it was silent.
const MASTER_PAUSE: Duration = Duration::from_millis(200);

/// What was asked of the master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Matter {
    Open,
    Renew,
    Close,
    Map,
    Stats(TaskId),
}

/// An open session.
#[derive(Clone, Copy, Debug)]
pub(super) struct Live {
    pub(super) id: SessionId,
    pub(super) renewal: Renewal,
    pub(super) root: Ino,
}

/// Where the session is.
#[derive(Clone, Copy, Debug)]
enum Stage {
    Opening,
    Open(Live),
    /// Everything was given back; the master is to hear it.
    Closing(SessionId),
    Gone,
}

/// The session.
#[derive(Debug)]
pub(super) struct Session {
    stage: Stage,
    nonce: u64,
    asked: BTreeMap<MessageId, (Matter, Instant)>,
    renew_at: Instant,
    /// When the session was asked for first.
    opening_since: Option<Instant>,
    /// Nobody ends the session before.
    good_until: Instant,
    map_wanted: bool,
    /// Whether what is written here may find no room; also before that is known.
    low_on_space: bool,
    /// The latest version of the region map that was heard of.
    map_version: u64,
}

impl Session {
    pub(super) const fn new(nonce: u64) -> Self {
        Self {
            stage: Stage::Opening,
            nonce,
            asked: BTreeMap::new(),
            renew_at: Instant(0),
            opening_since: None,
            good_until: Instant(0),
            map_wanted: true,
            low_on_space: true,
            map_version: 0,
        }
    }

    /// Whether the session is open and can't have been ended by now, so that leaders still wait for this mount.
    pub(super) fn is_good(&self, now: Instant) -> bool {
        self.live().is_some() && now < self.good_until
    }

    /// Whether a program must not be told that it may go before what it wrote is saved: there may be no room for it.
    pub(super) fn is_low_on_space(&self) -> bool {
        self.low_on_space && !planted!("full_cluster_untold")
    }

    /// The master has confirmed the session in an answer to a question sent then.
    fn confirmed(&mut self, sent: Instant) {
        let life = SESSION_TERM - SESSION_TERM * CLOCK_DRIFT_PPM / 1_000_000;
        self.good_until = self.good_until.max(sent + life);
    }

    /// The session, while it is open.
    pub(super) const fn live(&self) -> Option<Live> {
        match self.stage {
            Stage::Open(live) => Some(live),
            Stage::Opening | Stage::Closing(_) | Stage::Gone => None,
        }
    }

    fn asking(&self, matter: Matter) -> bool {
        self.asked.values().any(|(other, _)| *other == matter)
    }
}

impl Client {
    /// Asks the master whatever is due.
    pub(super) fn drive_session(&mut self) {
        let now = self.now.mono;
        let timeout = self.links.longest_timeout(REQUEST_DEADLINE);
        let lost: alloc::vec::Vec<MessageId> = self
            .session
            .asked
            .iter()
            .filter(|(_, (_, sent))| now.since(*sent) >= timeout)
            .map(|(message, _)| *message)
            .collect();
        for message in lost {
            self.master_silent(message);
        }
        match self.session.stage {
            Stage::Opening => {
                self.session.opening_since.get_or_insert(now);
                self.ask_master_once(
                    Matter::Open,
                    MasterRequest::OpenSession {
                        volume: self.config.volume.clone(),
                        read_only: self.config.read_only,
                        nonce: self.session.nonce,
                    },
                );
            }
            Stage::Open(live) => {
                if now >= self.session.renew_at {
                    self.session.renew_at = now + SESSION_RENEWAL;
                    self.ask_master_once(
                        Matter::Renew,
                        MasterRequest::Renew {
                            session: live.id,
                            renewal: live.renewal,
                        },
                    );
                }
                self.timers.set(self.session.renew_at, Wake::Session);
            }
            // The master ends a session that is not renewed: there is nothing left to say then, whoever is there to hear it.
            Stage::Closing(_) if now >= self.session.good_until => {
                self.session_gone();
                return;
            }
            Stage::Closing(session) => {
                self.timers.set(self.session.good_until, Wake::Session);
                self.ask_master_once(Matter::Close, MasterRequest::CloseSession { session });
            }
            Stage::Gone => return,
        }
        if self.session.map_wanted {
            self.ask_master_once(Matter::Map, MasterRequest::Map);
        }
    }

    fn ask_master_once(&mut self, matter: Matter, request: MasterRequest) {
        if !self.session.asking(matter) {
            self.ask_master(matter, request);
        }
    }

    fn ask_master(&mut self, matter: Matter, request: MasterRequest) {
        let message = self.questions.fresh_message();
        let now = self.now.mono;
        self.session.asked.insert(message, (matter, now));
        let timeout = self.links.longest_timeout(REQUEST_DEADLINE);
        self.timers.set(now + timeout, Wake::Session);
        self.out.push_back(Output::SendMaster { message, request });
    }

    pub(super) fn ask_stats(&mut self, task: TaskId) {
        self.ask_master(Matter::Stats(task), MasterRequest::Stats);
    }

    /// Who only holds leases asks no region anything, and yet must find the next leader of each in time (P8).
    fn map_is_at(&mut self, version: u64) {
        if self.session.map_version < version && !planted!("old_map_kept") {
            self.session.map_version = version;
            self.want_map();
        }
    }

    /// The map did not say where a place is, or may be too old: it is asked for again.
    pub(super) fn want_map(&mut self) {
        if !self.session.map_wanted {
            self.session.map_wanted = true;
            self.drive_session();
        }
    }

    /// The renewal number is too old.
    pub(super) fn renew_soon(&mut self) {
        self.session.renew_at = self.now.mono;
        self.drive_session();
    }

    pub(super) fn master_silent(&mut self, message: MessageId) {
        let Some((matter, _)) = self.session.asked.remove(&message) else {
            return;
        };
        let again = self.now.mono + MASTER_PAUSE;
        match matter {
            Matter::Stats(task) => self.wake_task_at(task, again),
            Matter::Renew => {
                self.session.renew_at = again;
                self.timers.set(again, Wake::Session);
            }
            Matter::Open | Matter::Close | Matter::Map => self.timers.set(again, Wake::Session),
        }
    }

    pub(super) fn master_answer(&mut self, message: MessageId, reply: MasterReply) {
        let Some((matter, sent)) = self.session.asked.remove(&message) else {
            return;
        };
        match reply {
            MasterReply::Opened {
                session,
                renewal,
                root,
            } => self.session_opened(Live {
                id: session,
                renewal,
                root,
            }),
            MasterReply::Renewed {
                renewal,
                map,
                low_on_space,
            } => {
                self.session.low_on_space = low_on_space;
                if let Stage::Open(live) = &mut self.session.stage {
                    live.renewal = live.renewal.max(renewal);
                    let was_good = self.session.is_good(self.now.mono);
                    self.session.confirmed(sent);
                    if !was_good {
                        self.questions.unpark();
                    }
                    self.map_is_at(map);
                }
            }
            MasterReply::Closed => self.session_gone(),
            MasterReply::SessionOver => {
                if matter == Matter::Close {
                    self.session_gone();
                } else {
                    self.session_over();
                }
            }
            MasterReply::NoVolume => {
                self.session.stage = Stage::Gone;
                let volume = self.config.volume.clone().into_bytes();
                self.out.push_back(Output::Refused { volume });
            }
            MasterReply::Map { version, lines } => {
                // An answer may have been overtaken by the news that there is a later one.
                self.session.map_wanted = version < self.session.map_version;
                self.session.map_version = self.session.map_version.max(version);
                self.regions.replace(lines);
                self.follow_splits();
                self.questions.unpark();
                self.drive_session();
            }
            MasterReply::Stats(stats) => {
                if let Matter::Stats(task) = matter {
                    self.step_task(task, Got::Stats(stats), None);
                }
            }
            // A mount does not ask how the cluster is.
            MasterReply::Status(_)
            | MasterReply::Joined(_)
            | MasterReply::ComeBackEmpty
            | MasterReply::Removed
            | MasterReply::Operator(_) => {}
        }
    }

    fn session_opened(&mut self, live: Live) {
        if !matches!(self.session.stage, Stage::Opening) {
            return;
        }
        self.session.stage = Stage::Open(live);
        // A repeated question is answered with the session that the first one opened.
        if let Some(asked) = self.session.opening_since.take() {
            self.session.confirmed(asked);
        }
        // At once: only then it is known how much space is left.
        self.session.renew_at = self.now.mono;
        self.timers.set(self.session.renew_at, Wake::Session);
        self.questions.unpark();
        self.introduce_session();
        if !self.mounted {
            self.mounted = true;
            self.caches.paths.root = Some(live.root);
            self.out.push_back(Output::Mounted { root: live.root });
        }
    }

    /// Everything this session had is gone: operations in slots fail, and a new session is opened. Dirty data is kept.
    pub(super) fn session_over(&mut self) {
        if !matches!(self.session.stage, Stage::Open(_)) {
            return;
        }
        self.session.stage = Stage::Opening;
        self.session.nonce = self.rng.next();
        self.session.opening_since = None;
        self.session.good_until = Instant(0);
        // What is still said of this one is not meant for the next.
        let asked = &mut self.session.asked;
        asked.retain(|_, (matter, _)| *matter != Matter::Renew || planted!("old_session_answered"));
        let waiting = self.lose_delegations();
        self.strand_dirty_files();
        self.leave_session();
        self.lose_locks();
        self.views.forget_session(self.questions.last_message());
        self.lose_all_leases();
        for task in waiting {
            self.step_waiting(task, Got::Woken);
        }
        self.drive_session();
    }

    pub(super) fn close_session(&mut self) {
        match self.session.stage {
            Stage::Open(live) => {
                self.session.stage = Stage::Closing(live.id);
                self.session.map_wanted = false;
                self.drive_session();
            }
            Stage::Opening => self.session_gone(),
            Stage::Closing(_) | Stage::Gone => {}
        }
    }

    fn session_gone(&mut self) {
        if !matches!(self.session.stage, Stage::Gone) {
            self.session.stage = Stage::Gone;
            self.out.push_back(Output::Gone);
        }
    }
}
