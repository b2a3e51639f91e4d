//! Calls to the client that are in progress.

pub(crate) mod activity;
pub(crate) mod fences;
pub(crate) mod fill;
pub(crate) mod last_known;
pub(crate) mod requests;
pub(crate) mod syncfs;
