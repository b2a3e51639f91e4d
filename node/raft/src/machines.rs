//! Binds the groups' logs to their state machines: those of regions and of the master.
//!
//! The master's state is stored with one key for each piece.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use polyfs_collections::CompactCollect as _;
use polyfs_master::entry::{Entry, Reply};
use polyfs_master::state::{MasterState, Piece};
use polyfs_region::leader::port::{Input, Output, Token};
use polyfs_region::leader::{Config, Leader};
use polyfs_region::split::{self, Pieces};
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
use polyfs_schema::{codec, planted};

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
    latest: Mutex<Option<(LogId, Arc<MasterState>)>>,
}

impl Machine for Master {
    fn apply(&self, kv: &mut dyn Kv, command: &GroupCommand) -> Result<GroupApplied, KvError> {
        let before = master_state(kv)?;
        Ok(apply_to_master(kv, &before, command)?.0)
    }

    fn apply_after(
        &self,
        kv: &mut dyn Kv,
        command: &GroupCommand,
        previous: Option<LogId>,
        id: LogId,
    ) -> Result<GroupApplied, KvError> {
        let before = match previous.and_then(|previous| self.master_state_at(previous)) {
            Some(state) => state,
            None => Arc::new(master_state(kv)?),
        };
        let (applied, after) = apply_to_master(kv, &before, command)?;
        *self.latest.lock() = Some((id, Arc::new(after)));
        Ok(applied)
    }

    fn master_state_at(&self, applied: LogId) -> Option<Arc<MasterState>> {
        let latest = self.latest.lock();
        let (id, state) = latest.as_ref()?;
        (*id == applied || planted!("stale_master_state_reused")).then(|| Arc::clone(state))
    }
}

/// Applies a command to the state that `kv` holds. Returns the new state, as a restarted replica would decode it.
fn apply_to_master(
    kv: &mut dyn Kv,
    before: &MasterState,
    command: &GroupCommand,
) -> Result<(GroupApplied, MasterState), KvError> {
    let mut state = before.clone();
    // The tables that grow with the cluster are compared in place, and the rest as pieces.
    let rest_before = without_large_tables(&mut state, |state| keyed_pieces(state));
    let reply: Reply = match Entry::from_stored(&command.head)? {
        Entry::All { at, entries } => state.apply_all(at, Entry::unpack(&entries)?),
        entry => state.apply(entry),
    };
    write_changes(kv, &before.nodes, &state.nodes, |id, it| {
        Piece::Node(*id, it.clone())
    })?;
    write_changes(kv, &before.groups, &state.groups, |id, it| {
        Piece::Group(*id, it.clone())
    })?;
    write_changes(kv, &before.sessions, &state.sessions, |id, it| {
        Piece::Session(*id, it.clone())
    })?;
    without_large_tables(&mut state, |state| {
        let rest = keyed_pieces(state);
        write_changes(kv, &rest_before, &rest, |_, piece| piece.clone())?;
        // Some records are implied by others, so apply and decoding could disagree about them.
        *state =
            MasterState::from_pieces(rest.into_values()).expect("the pieces include the header");
        Ok::<_, KvError>(())
    })?;
    Ok((GroupApplied::Master(codec::encode(&reply).into()), state))
}

fn without_large_tables<T>(state: &mut MasterState, work: impl FnOnce(&mut MasterState) -> T) -> T {
    use std::mem::take;
    let tables = (
        take(&mut state.nodes),
        take(&mut state.groups),
        take(&mut state.sessions),
    );
    let result = work(state);
    (state.nodes, state.groups, state.sessions) = tables;
    result
}

fn keyed_pieces(state: &MasterState) -> BTreeMap<Vec<u8>, Piece> {
    state
        .pieces()
        .map(|piece| (key(&piece), piece))
        .compact_collect()
}

/// Stores the difference between two versions of a table, in one pass over both.
fn write_changes<K: Ord, V: PartialEq>(
    kv: &mut dyn Kv,
    before: &BTreeMap<K, V>,
    after: &BTreeMap<K, V>,
    piece: fn(&K, &V) -> Piece,
) -> Result<(), KvError> {
    let mut before = before.iter().peekable();
    for (id, value) in after {
        while let Some((removed, old)) = before.next_if(|(old_id, _)| *old_id < id) {
            kv.delete(&key(&piece(removed, old)))?;
        }
        let old = before.next_if(|(old_id, _)| *old_id == id);
        if old.is_none_or(|(_, old)| old != value) {
            let piece = piece(id, value);
            kv.put(&key(&piece), &piece.to_stored())?;
        }
    }
    before.try_for_each(|(removed, old)| kv.delete(&key(&piece(removed, old))))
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
    for (key, piece) in keyed_pieces(state) {
        kv.put(&key, &piece.to_stored())?;
    }
    Ok(())
}

fn key(piece: &Piece) -> Vec<u8> {
    let (kind, id): (u8, Vec<u8>) = match piece {
        Piece::Header(_) => (0x01, Vec::new()),
        Piece::Node(id, _) => (0x02, id.0.to_be_bytes().to_vec()),
        Piece::Group(id, _) => (0x03, id.0.to_be_bytes().to_vec()),
        Piece::Volume(name, _) => (0x04, name.as_bytes().to_vec()),
        Piece::VolumeRecord(id, _) => (0x0f, id.0.to_be_bytes().to_vec()),
        Piece::VolumeSettings(id, _) => (0x11, id.0.to_be_bytes().to_vec()),
        Piece::Snapshots(id, _) => (0x18, id.0.to_be_bytes().to_vec()),
        Piece::Schedule(id, _) => (0x1d, id.0.to_be_bytes().to_vec()),
        Piece::SnapshotLimit(id, _) => (0x3c, id.0.to_be_bytes().to_vec()),
        Piece::ErasurePolicies(_) => (0x1e, Vec::new()),
        Piece::CopyProgress(id, _) => (0x4d, id.0.to_be_bytes().to_vec()),
        Piece::Pool(id, _) => (0x57, id.0.to_be_bytes().to_vec()),
        Piece::Clone(id, _) => (0x1c, id.0.to_be_bytes().to_vec()),
        Piece::Session(id, _) => (0x05, id.0.to_be_bytes().to_vec()),
        Piece::Patient(id) => (0x3d, id.0.to_be_bytes().to_vec()),
        Piece::Setting(name, _) => (0x06, name.as_bytes().to_vec()),
        Piece::Token(key, _) => (0x10, key.0.to_vec()),
        Piece::Move(id, _) => (0x07, id.0.to_be_bytes().to_vec()),
        Piece::Mirror(key, _) => (0x19, codec::encode(key)),
        Piece::Absences(id, _) => (0x2a, id.0.to_be_bytes().to_vec()),
        Piece::WriterEpoch(id, _) => (0x2c, id.0.to_be_bytes().to_vec()),
        Piece::Host(key, _) => (0x30, codec::encode(key)),
        Piece::Backup(key, _) => (0x38, codec::encode(key)),
        Piece::Tags(id, _) => (0x5a, id.0.to_be_bytes().to_vec()),
        Piece::Claim(id, _) => (0x5c, id.0.to_be_bytes().to_vec()),
        Piece::Declaration(id, _) => (0x5d, id.0.to_be_bytes().to_vec()),
        Piece::WriteLosses(id, _) => (0x5e, id.0.to_be_bytes().to_vec()),
        Piece::CopyOnly(id) => (0x5f, id.0.to_be_bytes().to_vec()),
        Piece::Dead(id) => (0x08, id.0.to_be_bytes().to_vec()),
        Piece::Removed(id, _) => (0x09, id.0.to_be_bytes().to_vec()),
        Piece::Event(number, _) => (0x0a, number.to_be_bytes().to_vec()),
        Piece::Level(_) => (0x0b, Vec::new()),
    };
    [vec![kind], id].concat()
}
