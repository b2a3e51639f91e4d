//! Binds the groups' logs to their state machines: those of regions and of the master.
//!
//! The master's state is stored with one key for each piece.

use std::sync::Arc;
use std::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_master::entry::{Entry, Reply};
use polyfs_master::state::{MasterState, Piece};
use polyfs_region::leader::port::{Input, Output, Token};
use polyfs_region::leader::{Config, Leader};
use polyfs_region::split::{self, Pieces};
use polyfs_schema::codec;
use polyfs_schema::command::LoggedCommand;
use polyfs_schema::ids::GroupId;
use polyfs_schema::kv::{Kv, KvError, KvRead};
use polyfs_schema::level::Level;
use polyfs_schema::request::{DataQuery, Leadership};
use polyfs_schema::snapshot::VolumeEra;
use polyfs_schema::split::Split;
use polyfs_schema::stored::Stored;
use polyfs_schema::time::{Instant, Now};

use crate::leading::Leading;
use crate::machine::Machine;
use crate::types::{GroupApplied, GroupCommand};

/// The most requests that a region's leader handles at a time.
const REQUESTS_MAX: usize = 4096;

/// The state machine of a group.
#[must_use]
pub fn of_group(group: GroupId) -> Arc<dyn Machine> {
    if group == GroupId::MASTER {
        Arc::new(Master)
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

    fn is_outlived(&self, state: &dyn KvRead) -> Result<bool, KvError> {
        Self::is_outlived(self, state)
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

/// Group 0. Its entries are rare, so each one reads the whole state and writes the changes.
struct Master;

impl Machine for Master {
    fn apply(&self, kv: &mut dyn Kv, command: &GroupCommand) -> Result<GroupApplied, KvError> {
        let entry = Entry::from_stored(&command.head)?;
        let mut state = master_state(kv)?;
        let before = stored(&state);
        let reply: Reply = match entry {
            Entry::All { at, entries } => state.apply_all(at, Entry::unpack(&entries)?),
            entry => state.apply(entry),
        };
        let after = stored(&state);
        for key in before.keys().filter(|key| !after.contains_key(*key)) {
            kv.delete(key)?;
        }
        for (key, value) in &after {
            if before.get(key) != Some(value) {
                kv.put(key, value)?;
            }
        }
        Ok(GroupApplied::Master(codec::encode(&reply).into()))
    }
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
    for (key, value) in stored(state) {
        kv.put(&key, &value)?;
    }
    Ok(())
}

fn stored(state: &MasterState) -> SortedMap<Vec<u8>, Vec<u8>> {
    let pieces = state.pieces();
    pieces
        .map(|piece| (key(&piece), piece.to_stored()))
        .collect()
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
        Piece::ErasurePolicies(_) => (0x1e, Vec::new()),
        Piece::Clone(id, _) => (0x1c, id.0.to_be_bytes().to_vec()),
        Piece::Session(id, _) => (0x05, id.0.to_be_bytes().to_vec()),
        Piece::Setting(name, _) => (0x06, name.as_bytes().to_vec()),
        Piece::Token(key, _) => (0x10, key.0.to_vec()),
        Piece::Move(id, _) => (0x07, id.0.to_be_bytes().to_vec()),
        Piece::Mirror(key, _) => (0x19, codec::encode(key)),
        Piece::Absences(id, _) => (0x2a, id.0.to_be_bytes().to_vec()),
        Piece::WriterEpoch(id, _) => (0x2c, id.0.to_be_bytes().to_vec()),
        Piece::Host(key, _) => (0x30, codec::encode(key)),
        Piece::Backup(key, _) => (0x38, codec::encode(key)),
        Piece::Dead(id) => (0x08, id.0.to_be_bytes().to_vec()),
        Piece::Removed(id, _) => (0x09, id.0.to_be_bytes().to_vec()),
        Piece::Event(number, _) => (0x0a, number.to_be_bytes().to_vec()),
        Piece::Level(_) => (0x0b, Vec::new()),
    };
    [vec![kind], id].concat()
}
