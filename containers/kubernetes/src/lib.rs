//! PolyFS on Kubernetes: the processes of the two DaemonSets in `polyfs.yml`.
//!
//! The [`agent`] installs the release in a directory of its node and serves CSI. One agent holds a Lease, and provisions
//! volumes. The [`host`] process runs the node's waypoint, storage node and mounts from that directory, and outlives the
//! agents. See docs/guides/kubernetes.md.

pub mod agent;
mod api;
mod budget;
mod cache;
mod claim_records;
mod dead_mounts;
mod defaults;
mod deleted_nodes;
mod discovery;
mod events;
mod failover;
mod guard;
mod guard_scheduler;
pub mod host;
mod leader;
mod lease;
mod noexec;
mod objects;
mod pods;
mod provisioner;
mod quantity;
mod registration;
mod report;
mod settings;
mod snapshot_dirs;

pub use claim_records::restored_objects;

/// Where both pods see the host directory.
pub const HOST_DIR: &str = "/state";

/// Passes arbitrary bytes to the decoders of this crate and to gRPC's framing, for the fuzzer.
///
/// # Panics
/// If an accepted value does not round-trip.
#[doc(hidden)]
pub fn exercise_decoders(input: &[u8]) {
    registration::exercise(input);
    let details = String::from_utf8_lossy(input).into_owned();
    let record = polyfs_schema::volume::claim::Claim::new("shop/db".into(), details);
    drop(restored_objects(&[("db".to_owned(), Some(record))].into()));
    if let Ok(message) = polyfs_csi::grpc::unframe(input) {
        assert_eq!(polyfs_csi::grpc::frame(message), input);
    }
    if let Some(bytes) = quantity::bytes(&String::from_utf8_lossy(input)) {
        assert_eq!(quantity::bytes(&bytes.to_string()), Some(bytes));
    }
}
