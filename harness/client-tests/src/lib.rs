//! Tests of features that span the client, the region leaders and the master.
//!
//! They use only the client's public interface. Tests that inspect its private state are in `core/client`.
#![cfg(test)]
#![expect(clippy::cast_possible_truncation, reason = "the cluster is a toy")]

extern crate alloc;

mod deferred;
mod locks;
mod snapshots;

use polyfs_schema::place::{Bucket, Ino, Place, Salt};

/// The root directory of every test's volume, and its salt.
const ROOT: Ino = Ino::new(Place::new(Bucket(1), 0), 1);
const SALT: Salt = Salt(7);
