//! What a node keeps of its cluster's feature level.
//!
//! Owns the record by which a release that does not know the level refuses the data directory, before it opens a replica
//! and without anybody's help. Deliberately raises nothing: the master does.

use polyfs_net::runtime::Runtime;
use polyfs_schema::level::Level;
use polyfs_schema::stored::Stored;
use polyfs_store::state::StoreError;

use super::{Node, NodeError};

/// The name of the record. Its form is for ever: any release must be able to read it.
pub(crate) const LEVEL: &str = "level";

impl<R: Runtime> Node<R> {
    pub(super) fn remember_level(&self) -> Result<(), NodeError> {
        let Some(bytes) = self.note(LEVEL)? else {
            return Ok(());
        };
        let level = Stored::from_stored(&bytes).map_err(StoreError::from)?;
        let gate = self.links().gate();
        gate.known().check(level)?;
        gate.raise(level);
        Ok(())
    }

    /// The master names the level; durable with the next checkpoint.
    pub(crate) async fn learn_level(&self, level: Level) {
        let gate = self.links().gate();
        if gate.check(level).is_err() || !gate.raise(level) {
            return;
        }
        let bytes = level.to_stored();
        if let Err(error) = self.set_note(LEVEL, &bytes).await {
            tracing::warn!(%error, "cannot save the feature level");
        }
    }
}
