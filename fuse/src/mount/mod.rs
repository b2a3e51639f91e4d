//! Mount points, the mount table, and their users.

pub(crate) mod abort_on_exit;
pub(crate) mod block;
pub(crate) mod detached;
pub(crate) mod flags;
pub(crate) mod mountpoint;
pub(crate) mod probe;
pub(crate) mod table;
pub(crate) mod users;
