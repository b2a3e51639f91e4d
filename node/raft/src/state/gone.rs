//! Reads and updates the node's list of destroyed replicas.

pub use polyfs_schema::node::Gone;
use polyfs_schema::stored::Stored;
use polyfs_store::state::StoreError;

/// Decodes the record; a missing one is empty.
pub fn decode(bytes: Option<Vec<u8>>) -> Result<Gone, StoreError> {
    let gone = bytes.as_deref().map(Gone::from_stored);
    Ok(gone.transpose()?.unwrap_or_default())
}

/// Turns a change of the list into a change of its stored bytes.
pub fn changed(
    change: impl FnOnce(&mut Gone),
) -> impl FnOnce(Option<Vec<u8>>) -> Result<Vec<u8>, StoreError> {
    |bytes| {
        let mut gone = decode(bytes)?;
        change(&mut gone);
        Ok(gone.to_stored())
    }
}
