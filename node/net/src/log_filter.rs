//! Keeps log filters working that name `polyfs_node`, such as `polyfs_node::raft=info`.
//!
//! The target of an event is its module path, and `polyfs_node` only re-exports the crates that log.

const FACADE: &str = "polyfs_node";
const CRATES: [&str; 5] = [
    "polyfs_access",
    "polyfs_driver",
    "polyfs_net",
    "polyfs_raft",
    "polyfs_server",
];
/// The modules whose paths differ by more than the name of the crate.
const MOVED: [(&str, &str); 5] = [
    ("::raft", "polyfs_raft"),
    ("::client", "polyfs_driver"),
    ("::security::handshake", "polyfs_net::handshake"),
    ("::shard::client", "polyfs_access::shard"),
    ("::shard::mount", "polyfs_driver::sealed_reads"),
];

/// Adds to each directive for `polyfs_node` the same directive for the crates behind it.
#[must_use]
pub fn expand(filter: &str) -> String {
    let mut directives = Vec::new();
    for directive in filter.split(',') {
        directives.push(directive.to_owned());
        let Some(rest) = directive.trim_start().strip_prefix(FACADE) else {
            continue;
        };
        let moved = MOVED
            .iter()
            .find_map(|(old, new)| Some(format!("{new}{}", rest.strip_prefix(old)?)));
        match moved {
            Some(moved) => directives.push(moved),
            None => directives.extend(CRATES.map(|name| format!("{name}{rest}"))),
        }
    }
    directives.join(",")
}

#[cfg(test)]
mod tests {
    use super::expand;

    #[test]
    fn a_directive_for_the_facade_covers_its_crates() {
        assert_eq!(expand("warn,openraft=error"), "warn,openraft=error");
        assert_eq!(
            expand("polyfs_node::raft::network=info"),
            "polyfs_node::raft::network=info,polyfs_raft::network=info"
        );
        assert!(
            expand("warn,polyfs_node=debug").ends_with(",polyfs_raft=debug,polyfs_server=debug")
        );
        assert!(expand("polyfs_node::links=info").contains(",polyfs_net::links=info,"));
    }
}
