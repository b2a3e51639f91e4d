//! Detects a data directory that went back in time, and limits the damage (P1).
//!
//! * Peers remember how far a node's log was synced ([`Ledger`]). A node that is behind its own past holds its votes back.
//! * If no such peer was reachable, replicas may have diverged ([`polyfs_net::replica::history`]). The minority is set aside.
//! * Directives carry the master's history, so a node notices a fork of the master before it destroys a replica.
//! * Status reports held and set-aside replicas ([`Alerts`]).

mod monitor;
pub(crate) mod pools;
pub(crate) mod quarantine;

pub use polyfs_schema::rollback::{Alerts, Ledger, LogPosition};

pub(crate) use monitor::Monitor;
pub use monitor::PositionReport;
