//! Requests, renews and returns content leases, and keeps the kernel's pages coherent with them.

mod dormancy;
pub(crate) mod grant;
pub(super) mod leader_table;
pub(crate) mod leaders;
pub(crate) mod lease;
pub(super) mod lease_state;
pub(crate) mod outage;
pub(super) mod own_writes;
pub(crate) mod pages;
pub(crate) mod recall;
pub(crate) mod renewal;
pub(crate) mod turns;
pub(crate) mod view_leases;
