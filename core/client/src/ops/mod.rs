//! State machines of the calls that do not touch file content. Each takes an event and returns its next step.

pub(super) mod await_commits;
pub(super) mod directory;
pub(super) mod locks;
pub(super) mod machine;
pub(super) mod rename;
pub(super) mod single;
pub(super) mod sync_mount;
pub(super) mod xattr;
