//! Renders the cluster's explanations for a terminal.
//!
//! Health reasons, events, refusals and findings are JSON values that scripts match, and events are replicated state
//! that every release must write identically. Their text is therefore frozen, and this table maps it to the manual's terms.

/// Applied in order.
#[rustfmt::skip]
const PHRASES: &[(&str, &str)] = &[
    // Health.
    ("living majority", "quorum"),
    ("one copy: add", "only one replica: add"),
    ("have fewer living copies than they should", "are under-replicated"),
    ("once others can do without them", "once their groups have a quorum without them"),
    ("is not heard", "is unreachable"),
    ("keeps its log waiting: look at that disk", "is stalled: check that disk"),
    ("can't commit: no majority of its group writes its log; look at", "cannot commit: its group has no quorum for writes; check"),
    ("no master answers", "the master is unreachable"),
    ("no majority of the master's group is among them", "they are not a quorum of the master group"),
    ("not reached:", "unreachable:"),
    ("start them again, but for those that were removed", "restart those that were not removed"),
    // Events.
    ("is handed from", "transfers leadership from"),
    ("its copy is suspect, and others are filled from the leader", "its replica is suspect, and the leader supplies snapshots"),
    ("keeps the log waiting", "is stalled"),
    ("of another copy", "of another replica"),
    ("a copy is lost", "a replica is lost"),
    ("it asked to", "it sent a join request"),
    ("it was asked to", "the master requested it"),
    ("it was missed, and is there after all", "the missing replica has reappeared"),
    ("node is silent", "node is unreachable"),
    ("is called off", "is cancelled"),
    ("all nodes know it", "all nodes support it"),
    ("an operator ordered it", "admin command"),
    ("it was not heard for", "no heartbeat for"),
    ("is given up for dead", "is marked dead"),
    ("it is heard again", "its heartbeats have resumed"),
    // Admin commands.
    ("--force does it all the same", "use --force to proceed anyway"),
    ("no living node in a fitting zone has room", "no reachable node in a suitable zone has space"),
    ("are a copy short", "are under-replicated"),
    (", for a removed node never does", "; a removed node cannot rejoin"),
    // Settings.
    ("copies of every name and byte", "replicas of each region"),
    (", as far as there are nodes", ", up to the number of nodes"),
    ("a node unheard for so long loses its replicas to others", "time before an unreachable node's replicas are rebuilt elsewhere"),
    ("a region of content is split at this size at the latest, one of names", "data regions split at this size at the latest, metadata regions"),
    ("at so many requests a second", "at this many requests per second"),
    (" copies: ", " replicas: "),
    ("for more copies", "for more replicas"),
    ("two copies are", "two replicas are"),
    // Findings.
    ("which nobody will cut", "with no truncation pending"),
    ("nobody waits for its end", "no orphan record"),
    ("is not there", "is missing"),
    ("takes space, no map names it and nothing will free it", "is leaked: no chunk map or garbage record refers to it"),
];

/// Rewords one explanation. File names must be added afterwards.
pub(crate) fn for_terminal(text: &str) -> String {
    let reword = |text: String, (frozen, shown): &(&str, &str)| text.replace(frozen, shown);
    PHRASES.iter().fold(text.to_owned(), reword)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_survive_rewording() {
        assert_eq!(
            for_terminal("node n3 at copies.lan:7791 is not heard"),
            "node n3 at copies.lan:7791 is unreachable"
        );
        assert_eq!(
            for_terminal("2 groups have no leader or no living majority"),
            "2 groups have no leader or no quorum"
        );
    }

    #[test]
    fn no_phrase_interferes_with_another() {
        for (frozen, shown) in PHRASES {
            assert_eq!(for_terminal(frozen), *shown);
        }
    }
}
