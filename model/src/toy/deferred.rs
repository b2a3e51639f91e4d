//! Worlds whose volume defers metadata: their programs, their mount faults, and the final read of the whole tree.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use polyfs_core::client::DeferredStats;
use polyfs_core::deferred::{DeferredOp, DeferredReply, Stop};
use polyfs_core::error::FsError;
use polyfs_core::request::{Answer, MetaOp, MetaReply, RequestBody};
use polyfs_core::vfs::{Call, Outcome};
use polyfs_core::volume::{Setting, VolumeSettings};
use rand::{Rng as _, RngExt as _};

use super::events::Event;
use super::world::{World, nanos};
use crate::burst::Burst;
use crate::history::ClientId;
use crate::marks::{Marks, Table};

/// The marks that only deferred volumes can meet.
pub const DEFERRED_MARKS: &Table = &[(
    "P12",
    &[
        "change deferred",
        "several changes in one request",
        "deferred changes resent to another region",
        "directory recalled",
"recall of a directory lost",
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
    /// A [`Burst`] on each thread.
    Bursts,
}

pub(super) struct Deferral {
    programs: Programs,
    is_on: bool,
    bursts: BTreeMap<(ClientId, u32), Burst>,
    stats: BTreeMap<ClientId, DeferredStats>,
    /// The one mount that was paused until its session expired.
    expired: Option<ClientId>,
    reader: Option<ClientId>,
    marks: Marks,
}

impl Deferral {
    pub(super) fn observe(&mut self, event: &Event) {
        let mark =
            match event {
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
            5..25 => return delay,
            _ => {}
        }
        delay / 100
    }
}
