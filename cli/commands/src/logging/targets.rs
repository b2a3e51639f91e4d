//! Keeps the log filters of released versions working.
//!
//! An event's target is its module path, and modules have since moved out of the crates `polyfs`, `polyfs_core`,
//! `polyfs_docker` and `polyfs_node`. A filter may use either the released or the current path.

use std::collections::BTreeSet;

/// A filter is translated only if one of its targets starts with one of these.
const RELEASED_CRATES: [&str; 4] = ["polyfs::", "polyfs_core", "polyfs_docker", "polyfs_node"];

/// The released and the current path of the modules that log. A row also covers the submodules that have no row of their own.
const MOVED: &[(&str, &str)] = &[
    ("polyfs::", "polyfs_cli_support::"),
    ("polyfs::", "polyfs_commands::"),
    ("polyfs::serving", "polyfs_commands::listen"),
    ("polyfs::", "polyfs_connect::"),
    ("polyfs::", "polyfs_daemon::"),
    ("polyfs::serving", "polyfs_daemon::node"),
    ("polyfs::mirror", "polyfs_mirror_runner"),
    ("polyfs::mount", "polyfs_mount"),
    ("polyfs::up", "polyfs_mount::in_process"),
    ("polyfs::farewell", "polyfs_mount::shutdown"),
    ("polyfs::timeout", "polyfs_mount::unmount"),
    ("polyfs_core::client", "polyfs_client"),
    ("polyfs_docker::plugin", "polyfs_supervisor"),
    ("polyfs_node", "polyfs_access"),
    ("polyfs_node::shard::client", "polyfs_access::shard"),
    ("polyfs_node::client", "polyfs_driver"),
    ("polyfs_node::shard::mount", "polyfs_driver::sealed_reads"),
    ("polyfs_node", "polyfs_net"),
    ("polyfs_node::security::handshake", "polyfs_net::handshake"),
    ("polyfs_node::raft", "polyfs_raft"),
    ("polyfs_node::health", "polyfs_raft::health"),
    ("polyfs_node::raft::quiet", "polyfs_raft::quiescence"),
    ("polyfs_node::store", "polyfs_raft::store"),
    ("polyfs_node", "polyfs_server"),
    ("polyfs_node::founding", "polyfs_server::bootstrap"),
    ("polyfs_node::security::gateway", "polyfs_server::gateway"),
    ("polyfs_node::node::level", "polyfs_server::level"),
    (
        "polyfs_node::volume::copier",
        "polyfs_server::master::clone_copier",
    ),
    (
        "polyfs_node::controller",
        "polyfs_server::master::controller",
    ),
    (
        "polyfs_node::shard_health::service",
        "polyfs_server::master::shards",
    ),
    (
        "polyfs_node::snapshot::schedules",
        "polyfs_server::master::snapshot_schedules",
    ),
    ("polyfs_node::standing", "polyfs_server::membership"),
    ("polyfs_node::node", "polyfs_server::replicas"),
    (
        "polyfs_node::node::upkeep",
        "polyfs_server::replicas::checkpoints",
    ),
    (
        "polyfs_node::node::pulse",
        "polyfs_server::replicas::coalesced_heartbeats",
    ),
    (
        "polyfs_node::node::ailing",
        "polyfs_server::replicas::disk_faults",
    ),
    (
        "polyfs_node::node::upkeep",
        "polyfs_server::replicas::disk_monitor",
    ),
    (
        "polyfs_node::node::directives",
        "polyfs_server::replicas::lifecycle",
    ),
    (
        "polyfs_node::node::ailing",
        "polyfs_server::replicas::marks",
    ),
    (
        "polyfs_node::node::remains",
        "polyfs_server::replicas::replica_gc",
    ),
    (
        "polyfs_node::node::ailing",
        "polyfs_server::replicas::shutdown",
    ),
    ("polyfs_node::waypoint::service", "polyfs_server::waypoint"),
];

/// One comma-separated part of a filter: `target[selector]=level`.
struct Directive<'a> {
    /// Empty in a bare level.
    target: &'a str,
    /// The span and fields, with their brackets. Usually empty.
    selector: &'a str,
    level: &'a str,
}

impl<'a> Directive<'a> {
    fn parse(text: &'a str) -> Self {
        let (scope, level) = match text.rsplit_once('=') {
            Some((scope, level)) if !level.contains(']') => (scope, level),
            _ if text.contains('[') => (text, "trace"),
            _ => ("", text),
        };
        let (target, selector) = scope.split_at(scope.find('[').unwrap_or(scope.len()));
        Self {
            target,
            selector,
            level,
        }
    }
}

/// Extends `filter` so that its released targets select the same events at their current paths.
pub(super) fn translate(filter: &str) -> String {
    let parts = filter.split(',').filter(|part| !part.is_empty());
    let directives: Vec<_> = parts.map(Directive::parse).collect();
    let is_released = |it: &Directive<'_>| {
        RELEASED_CRATES
            .iter()
            .any(|name| it.target.starts_with(name))
    };
    if !directives.iter().any(is_released) {
        return filter.to_owned();
    }
    // The longest matching target wins, and among equal targets the last.
    let mut translated = vec![filter.to_owned()];
    for (released, current) in MOVED {
        for it in &directives {
            if let Some(submodule) = it.target.strip_prefix(released) {
                translated.push(format!("{current}{submodule}{}={}", it.selector, it.level));
            }
        }
    }
    let selectors: BTreeSet<_> = directives.iter().map(|it| it.selector).collect();
    for (released, current) in MOVED {
        for &selector in &selectors {
            let winner = directives
                .iter()
                .filter(|it| it.selector == selector)
                .filter(|it| released.starts_with(it.target) || current.starts_with(it.target))
                .max_by_key(|it| it.target.len());
            match winner {
                Some(it) => translated.push(format!("{current}{selector}={}", it.level)),
                // Otherwise the module would inherit the level of a parent that it did not have in the release.
                None if selector.is_empty() => translated.push(format!("{current}=off")),
                None => {}
            }
        }
    }
    translated.join(",")
}

#[cfg(test)]
mod tests {
    use tracing::Level;
    use tracing_subscriber::EnvFilter;
    use tracing_subscriber::filter::Targets;

    use super::*;

    /// Released and current targets of submodules, and of modules that have not moved.
    const OTHERS: &[(&str, &str)] = &[
        ("polyfs::mount::keeper", "polyfs_mount::keeper"),
        ("polyfs::node", "polyfs_commands::node"),
        ("polyfs_core::client::content", "polyfs_client::content"),
        ("polyfs_node::links", "polyfs_net::links"),
        ("polyfs_node::raft::network", "polyfs_raft::network"),
        ("polyfs_node::shard::store", "polyfs_server::shard::store"),
        ("polyfs_node::client::losses", "polyfs_node::client::losses"),
        ("polyfs_mirror::engine", "polyfs_mirror::engine"),
        ("polyfs_store::state", "polyfs_store::state"),
        ("openraft::core", "openraft::core"),
    ];

    fn enables(filter: &str, target: &str, level: Level) -> bool {
        let targets: Targets = filter.parse().unwrap();
        targets.would_enable(target, &level)
    }

    #[test]
    fn a_released_filter_selects_the_same_events() {
        let modules = || MOVED.iter().chain(OTHERS);
        let mut filters = vec![
            "warn,polyfs=info".to_owned(),
            "polyfs_core=debug".to_owned(),
        ];
        for (target, _) in modules() {
            filters.push(format!("{target}=debug"));
            filters.push(format!("warn,{target}=info"));
            filters.push(format!("{target}=off,polyfs_node=debug,polyfs=info,error"));
        }
        for filter in filters {
            let translated = translate(&filter);
            EnvFilter::try_new(&translated).unwrap();
            for (released, current) in modules() {
                for level in [Level::ERROR, Level::WARN, Level::INFO, Level::DEBUG] {
                    assert_eq!(
                        enables(&translated, current, level),
                        enables(&filter, released, level),
                        "{filter}: {current} at {level}"
                    );
                }
            }
        }
    }

    #[test]
    fn current_targets_work_alone_and_beside_released_ones() {
        assert_eq!(translate("warn,polyfs_raft=info"), "warn,polyfs_raft=info");
        let mixed = translate("warn,polyfs_raft=info,polyfs_node::links=off");
        assert!(enables(&mixed, "polyfs_raft::store", Level::INFO));
        assert!(!enables(&mixed, "polyfs_net::links", Level::ERROR));
    }

    #[test]
    fn a_span_selector_is_kept() {
        let translated = translate("polyfs_node::raft[apply{group=7}]=debug");
        assert!(translated.contains(",polyfs_raft[apply{group=7}]=debug"));
        EnvFilter::try_new(&translated).unwrap();
    }
}
