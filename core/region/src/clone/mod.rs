//! A metadata region's part in cloning: it exports a snapshot's records, imports them into the clone, and stores the
//! origins of borrowed chunks.

pub(super) mod bases;
pub(super) mod export;
pub(super) mod import;
