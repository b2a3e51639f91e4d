//! Decides which nodes may stop now.

use alloc::collections::BTreeSet;

use polyfs_schema::diagnosis::Quorum;
use polyfs_schema::ids::NodeId;

/// The quorums, of groups or of sealed blocks, that the `running` nodes do not meet without the `stopping` ones.
pub fn broken_quorums<'a>(
    quorums: &'a BTreeSet<Quorum>,
    running: &'a [NodeId],
    stopping: &'a [NodeId],
) -> impl Iterator<Item = &'a Quorum> {
    let remains = |node: &&NodeId| running.contains(node) && !stopping.contains(node);
    quorums
        .iter()
        .filter(move |it| it.voters.iter().filter(remains).count() < it.needed)
}
