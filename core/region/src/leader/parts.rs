//! Holds the components in which a request can wait, above the leases and views.

use super::blocked::Blocked;
use super::closes::Closes;
use super::commits::Commits;
use super::coordinator::Coordinator;
use super::delegations::Delegations;
use super::directories::Directories;
use super::eras::EraGate;
use super::followers::Followers;
use super::lock_waiters::LockWaiters;
use super::quota::QuotaGate;
use super::uncommitted::Uncommitted;
use super::unseal::UnsealGate;

/// Each part uses only those listed after it, and a [`LeaseContext`](super::leases::context::LeaseContext).
#[derive(Debug, Default)]
pub(super) struct Parts {
    pub(super) unseals: UnsealGate,
    pub(super) blocked: Blocked,
    pub(super) coordinator: Coordinator,
    pub(super) eras: EraGate,
    pub(super) directories: Directories,
    pub(super) lock_waiters: LockWaiters,
    pub(super) delegations: Delegations,
    pub(super) followers: Followers,
    pub(super) closes: Closes,
    pub(super) commits: Commits,
    pub(super) quota: QuotaGate,
    pub(super) uncommitted: Uncommitted,
}
