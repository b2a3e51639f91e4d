//! Connects the rules of [`polyfs_schema::security`] to nodes and to the operator's commands.

pub mod admin;
pub(crate) mod gateway;
pub(crate) mod handshake;
pub(crate) mod tokens;
