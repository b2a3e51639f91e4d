//! Connects the rules of [`polyfs_schema::security`] to nodes .

pub(crate) mod gateway;

pub(crate) mod tokens;
