//! A content call, from its validation through its file's queue to its reply.

pub(crate) mod barrier;
pub(crate) mod handles;
pub(crate) mod io;
pub(crate) mod queue;
pub(super) mod queued;
pub(crate) mod replies;
pub(crate) mod timeouts;
pub(crate) mod waits;
pub(crate) mod withdraw;
