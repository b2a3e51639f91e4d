//! The names of the node records that the server writes and this crate reads.

/// The node record with the cluster's feature level. Its format never changes, since every release must be able to read it.
pub const LEVEL_RECORD: &str = "level";
/// The node record with the estimated horizons of the replicas.
pub const HORIZONS_RECORD: &str = "horizons";
