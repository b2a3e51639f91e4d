//! Keeps a program that returns after its mount's absence from overwriting its successor (P22).
//!
//! `tracking` records what programs write and lock. After an absence, `check` holds all other requests back while it looks for
//! a successor's traces, and `fencing` then stops the programs that have one.

pub(crate) mod check;
mod fencing;
mod restore;
pub(crate) mod tracking;

pub(crate) use self::fencing::{LockLosers, fence, unfence};
pub(crate) use self::restore::restore;
