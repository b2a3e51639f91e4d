//! The interface between a group and the state machine of its leader.

use std::sync::Arc;

use polyfs_region::leader::port::{AbsentSessions, Input, Output, Token};
use polyfs_schema::ids::SessionId;
use polyfs_schema::kv::{KvError, KvRead};
use polyfs_schema::level::Level;
use polyfs_schema::request::DataQuery;
use polyfs_schema::session_ends::SessionSet;
use polyfs_schema::snapshot::VolumeEra;
use polyfs_schema::time::{Instant, Now};

/// What a leader does besides ordering entries, as [`polyfs_region::leader`] defines it.
pub trait Leading: Send {
    /// Takes one input, with the replica's applied state.
    ///
    /// # Errors
    /// When the state cannot be read. The replica then stops.
    fn handle_input(&mut self, now: Now, state: &dyn KvRead, input: Input) -> Result<(), KvError>;
    /// Sets the longest round trip to another replica.
    fn set_round_trip(&mut self, _round_trip: core::time::Duration) {}
    /// Reports the term and index of the last applied entry.
    fn set_applied(&mut self, _term: u64, _index: u64) {}
    /// Reports the cluster's feature level; returns the level that proposed commands carry.
    fn update_level(&mut self, _level: Level) -> Level {
        Level::FIRST
    }
    /// Reports whether this node's disk is down to its reserve.
    fn set_disk_full(&mut self, _is_full: bool) {}
    /// Reports whether receipts can be collected sooner than the commit.
    fn set_receipts(&mut self, _has_receipts: bool) {}
    /// Reports the last index of each earlier term that the committed log is known to have.
    fn set_term_ends(&mut self, _ends: Vec<(u64, u64)>) {}
    /// Reports whether the region has used up its budget for inline files.
    fn set_inline_full(&mut self, _is_full: bool) {}
    /// Sets where quotas are looked up.
    fn set_quotas(&mut self, _source: Arc<dyn polyfs_schema::volume::QuotaSource>) {}
    /// Sets where absent sessions are looked up and demanded.
    fn set_absent_sessions(&mut self, _source: Arc<dyn AbsentSessions>) {}
    /// Whether the group's state has changed so that a new state machine must replace this one.
    ///
    /// # Errors
    /// When the state cannot be read.
    fn is_outlived(&self, state: &dyn KvRead) -> Result<bool, KvError> {
        let _ = state;
        Ok(false)
    }
    /// The sessions that may hold leases in the group.
    fn admitted_sessions(&self) -> Vec<SessionId> {
        Vec::new()
    }
    /// Proposes to record the ended sessions that the group has missed.
    ///
    /// # Errors
    /// When the state cannot be read.
    fn record_ends(&mut self, _state: &dyn KvRead, _ended: &SessionSet) -> Result<(), KvError> {
        Ok(())
    }
    /// The next output, if any.
    fn poll_output(&mut self) -> Option<Output>;
    /// The next read for a server-side copy.
    fn poll_source_read(&mut self) -> Option<(Token, DataQuery)> {
        None
    }
    /// The index after which receipts are wanted.
    fn poll_receipts(&mut self) -> Option<u64> {
        None
    }
    /// The eras of the latest [`Output::DeleteChunks`].
    fn deletion_eras(&self) -> &[VolumeEra] {
        &[]
    }
    /// When the next tick is due, and why.
    fn poll_timeout(&self) -> Option<(Instant, &'static str)>;
}
