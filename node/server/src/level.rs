//! Saves the cluster's feature level in the node's state.
//!
//! With this record, a release that does not know the level refuses the data directory before it opens a replica. Only
//! the master raises the level.

use polyfs_net::runtime::Runtime;
use polyfs_raft::node_records::LEVEL_RECORD;
use polyfs_schema::level::Level;
use polyfs_schema::stored::Stored;
use polyfs_store::state::StoreError;

use crate::context::Context;
use crate::error::NodeError;

/// Loads the saved level, and fails if this release does not know it.
pub(crate) fn load<R: Runtime>(context: &Context<R>) -> Result<(), NodeError> {
    let Some(bytes) = context.read_record(LEVEL_RECORD)? else {
        return Ok(());
    };
    let level = Stored::from_stored(&bytes).map_err(StoreError::from)?;
    let gate = context.links().gate();
    gate.known().with_older().check(level)?;
    match gate.raise(level) {
        true => context.log().allow_large_records(),
        false => gate.require_migration(),
    }
    Ok(())
}

/// Records the level that the master reports. It is durable after the next checkpoint.
pub(crate) async fn learn<R: Runtime>(context: &Context<R>, level: Level) {
    let gate = context.links().gate();
    if gate.check(level).is_err() || !gate.raise(level) {
        return;
    }
    context.log().allow_large_records();
    let bytes = level.to_stored();
    if let Err(error) = context.write_record(LEVEL_RECORD, &bytes).await {
        tracing::warn!(%error, "cannot save the feature level");
    }
}
