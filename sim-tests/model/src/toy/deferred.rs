//! Worlds whose volume defers metadata: their programs, their mount faults, and the final read of the whole tree.

use std::ops::Range;
use std::time::Duration;

use polyfs_client::DeferredStats;
use polyfs_collections::SortedMap;
use polyfs_schema::deferred::{DeferredOp, DeferredReply, Stop};
use polyfs_schema::error::FsError;
use polyfs_schema::request::{Answer, MetaOp, MetaReply, RequestBody};
use polyfs_schema::vfs::{Call, Outcome};
use polyfs_schema::volume::{Setting, VolumeSettings};
use rand::{Rng as _, RngExt as _};

use super::events::Event;
use super::world::{World, nanos};
use crate::burst::Burst;
use crate::burst::sweep::Sweep;
use crate::history::ClientId;
use crate::marks::{Marks, Table};

/// The marks that only deferred volumes can meet.
pub const DEFERRED_MARKS: &Table = &[(
    "P12",
    &[
        "change deferred",
        "several changes in one request",
        "batch stopped and continued",
        "directory recalled",
        "recall of a directory lost",
        "leases granted ahead",
        "mount died with deferred changes",
        "loss of deferred changes reported",
        "deferral switched off with changes queued",
        "tail lost",
    ],
)];

/// A pause that ends the mount's session.
const EXPIRY_MILLIS: Range<u64> = 10_000..14_000;

/// What the mounts of a deferred volume do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Programs {
    /// The usual random calls.
    Random,
    /// A [`Burst`] on each thread; with [`World::walks_trees`], a program that builds and changes trees.
    Bursts,
}

pub(super) struct Deferral {
    programs: Programs,
    is_on: bool,
    bursts: SortedMap<(ClientId, u32), Burst>,
    sweeps: SortedMap<(ClientId, u32), Sweep>,
    stats: SortedMap<ClientId, DeferredStats>,
    /// The one mount that was paused until its session expired.
    expired: Option<ClientId>,
    reader: Option<ClientId>,
    marks: Marks,
}

impl Deferral {
    pub(super) fn observe(&mut self, event: &Event) {
        let mark = match event {
            Event::Request { request, .. } => {
                match &request.body {
                    RequestBody::MetaOp(MetaOp::Deferred(DeferredOp::Apply {
                        changes, ..
                    })) if changes.len() > 1 => "several changes in one request",
                    _ => return,
                }
            }
            Event::Answer { answer, .. } if asks_to_resend(answer) => "batch stopped and continued",
            Event::Answer { answer, .. } if grants_ahead(answer) => "leases granted ahead",
            _ => return,
        };
        self.marks.note(mark);
    }

    /// Counts a mark if it is one of [`DEFERRED_MARKS`].
    pub(super) fn takes_mark(&mut self, mark: &'static str) -> bool {
        let is_own = DEFERRED_MARKS
            .iter()
            .any(|(_, marks)| marks.contains(&mark));
        if is_own {
            self.marks.note(mark);
        }
        is_own
    }

    fn has_queued(&self, client: ClientId) -> bool {
        self.stats
            .get(&client)
            .is_some_and(|stats| stats.queued > 0)
    }
}

fn asks_to_resend(answer: &Answer) -> bool {
    match answer {
        Answer::Viewed(answer, _) => asks_to_resend(answer),
        Answer::Meta(Ok(MetaReply::Deferred(DeferredReply::Applied { stop, .. }))) => {
            matches!(stop, Some(Stop::Resend | Stop::Distributed))
        }
        _ => false,
    }
}

fn grants_ahead(answer: &Answer) -> bool {
    match answer {
        Answer::Viewed(answer, _) => grants_ahead(answer),
        Answer::Meta(Ok(MetaReply::Deferred(DeferredReply::AcquiredAhead(dirs)))) => {
            !dirs.is_empty()
        }
        _ => false,
    }
}

impl World {
    /// Makes the volume defer metadata, with short breaks. Call it before the run.
    pub fn defer_metadata(&mut self, programs: Programs) {
        self.deferral = Some(Deferral {
            programs,
            is_on: true,
            bursts: SortedMap::new(),
            sweeps: SortedMap::new(),
            stats: SortedMap::new(),
            expired: None,
            reader: None,
            marks: Marks::of(DEFERRED_MARKS),
        });
    }

    /// How often each of [`DEFERRED_MARKS`] was met.
    #[must_use]
    pub fn deferred_marks(&self) -> Marks {
        self.deferral.as_ref().map_or_else(
            || Marks::of(DEFERRED_MARKS),
            |deferral| deferral.marks.clone(),
        )
    }

    /// After the run on a deferred volume: ends all faults, and lets a new mount read everything.
    pub fn read_back(&mut self, limit: Duration) {
        let (root, last) = (self.root(), self.clients.keys().next_back());
        let reader = ClientId(last.map_or(0, |last| last.0) + 1);
        let Some(deferral) = &mut self.deferral else {
            return;
        };
        deferral.reader = Some(reader);
        deferral.bursts.insert((reader, 0), Burst::reader(root));
        self.heal();
        self.calls_left = 1;
        self.mount(reader);
        self.run(limit);
    }

    /// The next call of a thread.
    pub(super) fn next_of_program(&mut self, client: ClientId, thread: u32) -> Option<Call> {
        let root = self.root();
        let Some(deferral) = &mut self.deferral else {
            return self.draw_call(client);
        };
        if let Some(reader) = deferral.reader {
            let program = deferral
                .bursts
                .get_mut(&(client, thread))
                .filter(|_| client == reader)?;
            let call = program.next_call();
            self.calls_left = call.is_some().into();
            return call;
        }
        // A break returns all leases, so that the next walk needs new ones.
        let (on, off) = if self.walks_trees { (50, 2) } else { (400, 20) };
        if self
            .random
            .random_ratio(1, if deferral.is_on { on } else { off })
        {
            deferral.is_on = !deferral.is_on;
            if !deferral.is_on && deferral.has_queued(client) {
                deferral
                    .marks
                    .note("deferral switched off with changes queued");
            }
        }
        let settings = VolumeSettings::default().with(Setting::DeferredMetadata, deferral.is_on);
        self.clients
            .get_mut(&client)?
            .client
            .set_volume_settings(settings);
        if deferral.programs == Programs::Random {
            return self.draw_call(client);
        }
        self.calls_left = self.calls_left.checked_sub(1)?;
        if self.walks_trees {
            let sweep = deferral.sweeps.entry((client, thread));
            return Some(
                sweep
                    .or_insert_with(|| Sweep::new(root, self.random.next_u64()))
                    .next_call(),
            );
        }
        let program = deferral.bursts.entry((client, thread));
        program
            .or_insert_with(|| Burst::new(root, self.random.next_u64()))
            .next_call()
    }

    /// Records what a mount has deferred or discarded since the last look.
    pub(super) fn watch_deferral(&mut self, client: ClientId) {
        let (Some(deferral), Some(mount)) = (&mut self.deferral, self.clients.get_mut(&client))
        else {
            return;
        };
        let now = mount.client.deferred_stats();
        let before = deferral.stats.insert(client, now).unwrap_or_default();
        (before.answered..now.answered).for_each(|_| deferral.marks.note("change deferred"));
        if now.losses > before.losses {
            assert!(
                deferral.expired == Some(client),
                "{client:?} discarded deferred changes although its session is alive"
            );
            deferral.marks.note("loss of deferred changes reported");
            self.history.may_lose_tail(client, false);
        }
    }

    /// Whether the mount's closes were durable. That of a handle which a loss has revoked promises nothing.
    pub(super) fn close_syncs(&self, client: ClientId) -> bool {
        self.deferral.is_none()
            && !self.closes_early(client)
            && self.clients.get(&client).is_some_and(|it| !it.lost)
    }

    /// A crash excuses a lost tail only if the mount had changes queued.
    pub(super) fn crash_deferral(&mut self, client: ClientId) {
        if let Some(deferral) = self.deferral.as_mut().filter(|it| it.has_queued(client)) {
            deferral.marks.note("mount died with deferred changes");
            self.history.may_lose_tail(client, true);
        }
    }

    /// Passes an outcome to the thread's program. Returns the outcome for the history.
    pub(super) fn tell_program(
        &mut self,
        (client, thread): (ClientId, u32),
        call: &Call,
        outcome: Outcome,
    ) -> Outcome {
        let Some(deferral) = &mut self.deferral else {
            return outcome;
        };
        if let Some(program) = deferral.bursts.get_mut(&(client, thread)) {
            program.learn(call, &outcome);
        } else if let Some(sweep) = deferral.sweeps.get_mut(&(client, thread)) {
            sweep.learn(call, &outcome);
        }
        match (call, &outcome) {
            // An unlinked open file ends with the session.
            (Call::Read { .. }, Err(FsError::Stale)) if deferral.expired == Some(client) => {
                Err(FsError::Io)
            }
            _ => outcome,
        }
    }

    /// The time between two calls of a thread. Faults by the clock would rarely hit a queue, so some strike here.
    pub(super) fn between_calls(&mut self, client: ClientId) -> Duration {
        let delay = self.delay();
        let Some(deferral) = &mut self.deferral else {
            return delay;
        };
        let is_exposed =
            self.faults_left && self.config.fault_every.is_some() && deferral.has_queued(client);
        let may_expire = deferral.programs == Programs::Bursts && deferral.expired.is_none();
        match self.random.random_range(0..200) {
            0 if is_exposed => _ = self.kill_mount(client),
            1 if is_exposed => self.dies_synced = true,
            2 if is_exposed => self.pause_mount(client),
            3 if is_exposed && may_expire => {
                deferral.expired = Some(client);
                let span = Duration::from_millis(self.random.random_range(EXPIRY_MILLIS));
                self.paused
                    .insert(client, self.schedule.now() + nanos(span));
                self.clients.get_mut(&client).expect("a known client").lost = true;
            }
            // Long enough for idle leases to be returned.
            4 => return delay * 200,
            // Random calls seldom leave anything queued.
            25..45 if is_exposed && deferral.programs == Programs::Random => {
                _ = self.kill_mount(client)
            }
            5..25 => return delay,
            _ => {}
        }
        delay / 100
    }
}
