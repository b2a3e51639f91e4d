//! Binds the groups' logs to their state machines: those of regions and of the master.
//!
//! The master's state is stored with one key for each piece.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use polyfs_master::entry::{Entry, Reply};
use polyfs_master::state::{MasterState, Piece, StateVersions, Writes};
use polyfs_region::leader::port::{Input, Output, Token};
use polyfs_region::leader::{Config, Leader};
use polyfs_region::split::{self, Pieces};
use polyfs_schema::codec;
use polyfs_schema::command::LoggedCommand;
use polyfs_schema::ids::{GroupId, SessionId};
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::level::Level;
use polyfs_schema::request::{DataQuery, Leadership};
use polyfs_schema::session_ends::SessionSet;
use polyfs_schema::snapshot::VolumeEra;
use polyfs_schema::split::Split;
use polyfs_schema::stored::Stored;
use polyfs_schema::time::{Instant, Now};

use crate::leading::Leading;
use crate::machine::Machine;
use crate::types::{GroupApplied, GroupCommand, LogId};

/// The most requests that a region's leader handles at a time.
const REQUESTS_MAX: usize = 4096;

/// The state machine of a group.
#[must_use]
pub fn of_group(group: GroupId) -> Arc<dyn Machine> {
    if group == GroupId::MASTER {
        Arc::new(Master::default())
    } else {
        Arc::new(Region)
    }
}

/// A region.
struct Region;

impl Machine for Region {
    fn apply(&self, kv: &mut dyn Kv, command: &GroupCommand) -> Result<GroupApplied, KvError> {
        let logged = LoggedCommand::from_stored(&command.head)?;
        let applied = polyfs_region::apply_at(kv, logged.level, &logged.command, &command.payload)?;
        Ok(GroupApplied::Region(applied))
    }

    fn dry_run(&self, kv: &mut dyn Kv, command: &GroupCommand) -> bool {
        self.apply(kv, command).is_ok()
    }

    fn split(&self, kv: &mut dyn Kv, split: &Split) -> Result<Option<Pieces>, KvError> {
        split::apply(kv, split)
    }

    fn lead(
        &self,
        leadership: Leadership,
        vacancy: Duration,
        seed: u64,
        now: Now,
        state: &dyn KvRead,
    ) -> Result<Option<Box<dyn Leading>>, KvError> {
        let config = Config {
            group: leadership.group,
            term: leadership.term,
            vacancy,
            requests_max: REQUESTS_MAX,
        };
        Ok(Some(Box::new(Leader::new(config, seed, now, state)?)))
    }
}

impl Leading for Leader {
    fn handle_input(&mut self, now: Now, state: &dyn KvRead, input: Input) -> Result<(), KvError> {
        Self::handle_input(self, now, state, input)
    }

    fn set_disk_full(&mut self, is_full: bool) {
        Self::set_disk_full(self, is_full);
    }

    fn set_receipts(&mut self, has_receipts: bool) {
        Self::set_receipts(self, has_receipts);
    }

    fn set_term_ends(&mut self, ends: Vec<(u64, u64)>) {
        Self::set_term_ends(self, ends);
    }

    fn poll_receipts(&mut self) -> Option<u64> {
        Self::poll_receipts(self)
    }

    fn set_inline_full(&mut self, is_full: bool) {
        Self::set_inline_full(self, is_full);
    }

    fn set_round_trip(&mut self, round_trip: Duration) {
        Self::set_round_trip(self, round_trip);
    }

    fn set_applied(&mut self, term: u64, index: u64) {
        Self::set_applied(self, term, index);
    }

    fn update_level(&mut self, level: Level) -> Level {
        self.set_level(level);
        self.level()
    }

    fn set_quotas(&mut self, source: Arc<dyn polyfs_schema::volume::QuotaSource>) {
        Self::set_quotas(self, source);
    }

    fn set_absent_sessions(
        &mut self,
        source: Arc<dyn polyfs_region::leader::port::AbsentSessions>,
    ) {
        Self::set_absent_sessions(self, source);
    }

    fn is_outlived(&self, state: &dyn KvRead) -> Result<bool, KvError> {
        Self::is_outlived(self, state)
    }

    fn record_ends(&mut self, state: &dyn KvRead, ended: &SessionSet) -> Result<(), KvError> {
        Self::record_ends(self, state, ended)
    }

    fn admitted_sessions(&self) -> Vec<SessionId> {
        Self::admitted_sessions(self).collect()
    }

    fn deletion_eras(&self) -> &[VolumeEra] {
        Self::deletion_eras(self)
    }

    fn poll_source_read(&mut self) -> Option<(Token, DataQuery)> {
        Self::poll_source_read(self)
    }

    fn poll_output(&mut self) -> Option<Output> {
        Self::poll_output(self)
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        Self::poll_timeout(self)
    }
}

/// Group 0. It keeps its decoded state between entries, and encodes only the pieces that an entry changes.
#[derive(Default)]
struct Master {
    /// The state after this entry. If that entry's commit failed, or a snapshot was installed, no later entry follows it.
    latest: Mutex<Option<(LogId, StateVersions)>>,
}

impl Machine for Master {
    fn apply(&self, kv: &mut dyn Kv, command: &GroupCommand) -> Result<GroupApplied, KvError> {
        let entry = Entry::from_stored(&command.head)?;
        let (reply, writes) = StateVersions::new(master_state(kv)?).apply(entry)?;
        store(kv, &reply, &writes)
    }

    fn apply_after(
        &self,
        kv: &mut dyn Kv,
        command: &GroupCommand,
        previous: Option<LogId>,
        id: LogId,
    ) -> Result<GroupApplied, KvError> {
        let entry = Entry::from_stored(&command.head)?;
        // Readers wait for this lock, so it is not held while the disk is used.
        let mut latest = self.latest.lock();
        let cached = latest.take_if(|(of, _)| previous.is_some_and(|it| is_current(*of, it)));
        let mut versions = match cached {
            Some((_, versions)) => versions,
            None => MutexGuard::unlocked(&mut latest, || master_state(kv).map(StateVersions::new))?,
        };
        let (reply, writes) = versions.apply(entry)?;
        *latest = Some((id, versions));
        drop(latest);
        store(kv, &reply, &writes)
    }

    fn master_state_at(&self, applied: LogId) -> Option<Arc<MasterState>> {
        let latest = self.latest.lock();
        let (id, versions) = latest.as_ref()?;
        is_current(*id, applied).then(|| versions.latest())
    }
}

fn is_current(cached: LogId, applied: LogId) -> bool {
    cached == applied
}

/// Stores the changes of an entry of group 0, and encodes its reply.
fn store(kv: &mut dyn Kv, reply: &Reply, writes: &Writes) -> Result<GroupApplied, KvError> {
    writes.store(kv)?;
    Ok(GroupApplied::Master(codec::encode(reply).into()))
}

/// The master's state, as stored.
///
/// # Errors
/// When it cannot be read or is missing.
pub fn master_state(kv: &dyn KvRead) -> Result<MasterState, KvError> {
    let mut pieces = Vec::new();
    for (_, value) in kv.scan(&[0], &[u8::MAX], usize::MAX)? {
        let piece = Piece::from_stored(&value)?;
        pieces.push(piece);
    }
    MasterState::from_pieces(pieces)
        .ok_or_else(|| KvError::Corrupt("the master's state has no header".into()))
}

/// Writes the master's initial state.
///
/// # Errors
/// As [`KvError`].
pub fn found_master(kv: &mut dyn Kv, state: &MasterState) -> Result<(), KvError> {
    Writes::of_whole(state).store(kv)
}
