//! What the encodings keep of the feature levels below 10.

use crate::level::Level;

/// The text of the errors that only keep the positions of later variants.
pub(crate) const RETIRED: &str = "the cluster's feature level is below 10";

/// Whether commands and regions record this level. They are replayed and split in the version that they were written in.
#[must_use]
pub fn is_recorded(level: Level) -> bool {
    level >= Level(4)
}
