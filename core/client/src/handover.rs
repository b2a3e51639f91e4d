//! Passes a mount's session to a client in another process, for an upgrade that fails no call.
//!
//! ```text
//!  running ──suspend──▶ draining ──idle──▶ suspended ──record──▶ import: suspended ──resume──▶ running
//!     ▲────timeout or resume──┴──────resume───┘
//! ```
//!
//! A suspended client changes nothing that the record describes, so either client can continue from it, but only one may.

use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use polyfs_schema::codec::DecodeError;
use polyfs_schema::error::FsError;
use polyfs_schema::handover::{ClientRecord, SessionRecord};
use polyfs_schema::limits::LEASE_RENEWAL;
use polyfs_schema::master_rpc::MasterReply;
use polyfs_schema::place::Ino;
use polyfs_schema::queue_log::QueueRecord;
use polyfs_schema::stored::Stored;
use polyfs_schema::time::Instant;

use super::calls::{completion, locking};
use super::content::leases::{leaders, view_leases};
use super::content::state::handover;
use super::deferred::rescue;
use super::events;
use super::parts::{Parts, Unmount};
use super::port::{Input, MessageId};
use super::timers::Wake;

/// Why a client was not suspended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SuspendError {
    /// Calls or write-back did not finish within the limit.
    #[error("running calls and buffered writes did not finish in time; check `polyfs status`")]
    TimedOut,
    /// The client was resumed first.
    #[error("the handover was cancelled")]
    Cancelled,
    /// An unmount or another handover has begun.
    #[error("an unmount or another handover is in progress")]
    Busy,
}

/// Why a handover record was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImportError {
    /// It is damaged, or has a version that this build cannot read.
    #[error("cannot read the previous process's state ({0}); unmount and mount again")]
    Decode(#[from] DecodeError),
    /// It belongs to a mount with other settings.
    #[error(
        "cannot change the volume or access mode of a running mount (volume {volume}, read-only: {read_only})"
    )]
    Mismatch {
        /// The record's volume.
        volume: String,
        /// The record's access mode.
        read_only: bool,
    },
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Running,
    Draining {
        deadline: Instant,
        has_begun: bool,
        views_returned: bool,
    },
    Suspended {
        /// When the session and leases are next renewed. An imported client leaves that to its predecessor.
        renew_at: Option<Instant>,
        queued: Vec<Input>,
    },
}

/// Decides which inputs reach the client's parts.
#[derive(Debug, Default)]
pub(super) struct Handover {
    stage: Stage,
    result: Option<Result<Vec<u8>, SuspendError>>,
}

impl Handover {
    /// Fills new parts from a record. Also returns the root inode.
    pub(super) fn import(parts: &mut Parts, record: &[u8]) -> Result<(Self, Ino), ImportError> {
        let record = ClientRecord::from_stored(record)?;
        let (volume, read_only) = (record.volume, record.read_only);
        parts.env.era = super::era::MountEra::import(record.era);
        if parts.env.era.snapshot().is_some() {
            parts.env.config.read_only = true;
            parts.locks.delegations.keep_private(&record.locks);
        }
        if volume != parts.env.config.volume || read_only != parts.env.config.read_only {
            return Err(ImportError::Mismatch { volume, read_only });
        }
        let root = record.session.root;
        parts.env.level = parts.env.level.max(record.level);
        parts.env.continue_after(MessageId(record.last_message));
        parts.session.import(record.session);
        parts.regions.replace(record.regions);
        parts
            .requests
            .import_slots(record.slots.into_iter().collect());
        parts.locks.import(record.locks);
        parts
            .locks
            .delegations
            .continue_after(record.last_delegation);
        parts.metadata.views.set_generation(record.view_generation);
        parts.metadata.hints.set_clock(parts.env.now.wall);
        parts.metadata.hints.observe_time(record.latest_time);
        parts.metadata.hints.paths.root = Some(root);
        handover::import(&mut parts.content_context(), root, record.content);
        Ok((Self::imported(), root))
    }

    /// Fills new parts from the keeper's copy of a crashed client's queue.
    pub(super) fn rescue(parts: &mut Parts, records: &[Vec<u8>]) -> Result<Self, ImportError> {
        let records = records.iter().map(|it| QueueRecord::from_stored(it));
        let records = records.collect::<Result<Vec<_>, _>>()?;
        parts.env.rescues = 1;
        if let Some(QueueRecord { sender, .. }) = records.last() {
            parts.env.rescues = sender.rescues.saturating_add(1);
            parts.env.era = super::era::MountEra::import((sender.era, None));
            parts.session.import(sender.session.clone());
        } else {
            parts.session.leave_to_expire(&mut parts.env);
        }
        let (layer, mut cx) = parts.deferred_context();
        rescue::restore(layer, &mut cx, records);
        Ok(Self::imported())
    }

    const fn imported() -> Self {
        let stage = Stage::Suspended {
            renew_at: None,
            queued: Vec::new(),
        };
        Self {
            stage,
            result: None,
        }
    }

    pub(super) fn suspend(
        &mut self,
        parts: &mut Parts,
        limit: Duration,
    ) -> Result<(), SuspendError> {
        if !matches!(self.stage, Stage::Running) || parts.unmount != Unmount::No {
            return Err(SuspendError::Busy);
        }
        let deadline = parts.env.now.mono + limit;
        parts.env.timers.set(deadline, Wake::Session);
        self.stage = Stage::Draining {
            deadline,
            has_begun: false,
            views_returned: false,
        };
        self.handle(parts, Input::Tick);
        Ok(())
    }

    pub(super) fn resume(&mut self, parts: &mut Parts) {
        match core::mem::take(&mut self.stage) {
            Stage::Running => {}
            Stage::Draining { .. } => self.fail(SuspendError::Cancelled),
            Stage::Suspended { queued, .. } => {
                if self.result.is_some() {
                    // The record has not been collected, and is about to become stale.
                    self.fail(SuspendError::Cancelled);
                }
                parts.session.drive(&mut parts.env);
                parts.env.timers.set(parts.env.now.mono, Wake::Leases);
                handover::resume(&mut parts.content_context());
                for input in queued.into_iter().chain([Input::Tick]) {
                    events::handle(parts, input);
                }
            }
        }
    }

    pub(super) const fn take_result(&mut self) -> Option<Result<Vec<u8>, SuspendError>> {
        self.result.take()
    }

    pub(super) fn next_timeout(&self, parts: &Parts) -> Option<(Instant, &'static str)> {
        match self.stage {
            Stage::Suspended { renew_at, .. } => renew_at.map(|at| (at, "session")),
            Stage::Running | Stage::Draining { .. } => parts.env.timers.next(),
        }
    }

    pub(super) fn handle(&mut self, parts: &mut Parts, input: Input) {
        let is_running = matches!(self.stage, Stage::Running) && parts.unmount == Unmount::No;
        parts.deferral.set_draining(!is_running);
        let Stage::Suspended { renew_at, queued } = &mut self.stage else {
            events::handle(parts, input);
            return self.drain(parts);
        };
        if let Input::MasterAnswer {
            message,
            reply: reply @ MasterReply::Renewed { .. },
        } = input
        {
            // No request is open, so none waits for the confirmation.
            parts.session.on_response(&mut parts.env, message, reply);
        } else if !matches!(input, Input::Tick) {
            queued.push(input);
        }
        let now = parts.env.now.mono;
        if renew_at.is_some_and(|at| at <= now) {
            *renew_at = Some(now + LEASE_RENEWAL);
            parts.session.drive(&mut parts.env);
            leaders::keep_alive(&mut parts.content_context());
        }
    }

    fn drain(&mut self, parts: &mut Parts) {
        let Stage::Draining {
            deadline,
            has_begun,
            views_returned,
        } = &mut self.stage
        else {
            return;
        };
        if parts.unmount != Unmount::No {
            return self.fail(SuspendError::Busy);
        }
        locking::fail_lock_waits(parts, FsError::Interrupted);
        // This visits every cached file, so it must not follow the response to each returned lease.
        if !core::mem::replace(has_begun, true) || parts.requests.is_idle() {
            handover::write_back(&mut parts.content_context());
        }
        completion::send_ready(parts);
        if is_idle(parts) {
            locking::return_all_delegations(parts);
            handover::release_closed(&mut parts.content_context());
            if !core::mem::replace(views_returned, true) {
                view_leases::release_all(&mut parts.content_context());
            }
            completion::send_ready(parts);
        }
        let now = parts.env.now.mono;
        if let Some(session) = parts.session.export().filter(|_| is_idle(parts)) {
            // The kernel must also drop the attributes that it has cached since the views were returned.
            parts
                .metadata
                .views
                .invalidate_all(parts.env.last_message());
            self.result = Some(Ok(export(parts, session).to_stored()));
            self.stage = Stage::Suspended {
                renew_at: Some(now),
                queued: Vec::new(),
            };
        } else if now >= *deadline {
            self.fail(SuspendError::TimedOut);
        }
    }

    fn fail(&mut self, error: SuspendError) {
        self.stage = Stage::Running;
        self.result = Some(Err(error));
    }
}

fn is_idle(parts: &Parts) -> bool {
    parts.tasks.is_idle()
        && parts.locks.reclaim.is_none()
        && parts.deferral.is_idle()
        && parts.requests.is_idle()
        && parts.interrupts.is_idle()
        && handover::is_drained(&parts.files)
}

fn export(parts: &Parts, session: SessionRecord) -> ClientRecord {
    ClientRecord {
        volume: parts.env.config.volume.clone(),
        read_only: parts.env.config.read_only,
        level: parts.env.level,
        era: parts.env.era.export(),
        session,
        regions: parts.regions.export(),
        slots: parts.requests.export_slots().into_iter().collect(),
        last_message: parts.env.last_message().0,
        last_delegation: parts.locks.delegations.last_request(),
        view_generation: parts.metadata.views.generation(),
        latest_time: parts.metadata.hints.latest_time(),
        locks: parts.locks.export(),
        content: handover::export(&parts.files, &parts.metadata.hints.paths),
    }
}
