//! The texts of [`Finding`](crate::finding::Finding) that need a decoder: a snapshot's finding quotes one as released text.

use alloc::string::String;

use super::template::messages;

messages! {
    /// The findings of fsck whose released text differs from the displayed one.
    pub(crate) enum FindingText {
        Forgotten { inode: String } = "forgotten",
            "{inode} has no name and nobody waits for its end"
            => "{inode} has no name and no orphan record";
        Stray { record: String, inode: String } = "stray",
            "{record} of {inode}, which is not there"
            => "{record} of {inode}, which is missing";
        ChunkMissing { chunk: String } = "chunk-missing",
            "{chunk} was written and is not there"
            => "{chunk} was written and is missing";
        ChunkUnclaimed { chunk: String } = "chunk-unclaimed",
            "{chunk} takes space, no map names it and nothing will free it"
            => "{chunk} is leaked: no chunk map or garbage record refers to it";
        ..Other;
    }
}
