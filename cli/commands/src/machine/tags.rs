//! Chooses the tags of a command's nodes.

use std::path::{Path, absolute};
use std::sync::OnceLock;

use polyfs_cli_support::output::usage;
use polyfs_command_line::policy_flags::TagList;
use polyfs_command_line::{Command, Node};
use polyfs_daemon::encryption;
use polyfs_daemon::node::RunningNode;
use polyfs_runtime_tokio::disk_kind;
use polyfs_schema::placement::{ENCRYPTED, TAGS_MAX};
use polyfs_supervisor::host_disks::{HOST_ROOT, host_path, resolve};
use polyfs_supervisor::local_host::LocalHost;
use polyfs_supervisor::tags::TagRules;

static GIVEN: OnceLock<(String, TagRules)> = OnceLock::new();

/// Checks and records the process's `--tag`.
pub(crate) fn install(tags: &TagList, command: &Command) -> anyhow::Result<()> {
    let list = tags.rules.join(",");
    let rules = TagRules::parse(&list).map_err(|error| usage(format!("--tag: {error}")))?;
    // Container hosts share one list, and may have different disks.
    if let Command::Node(Node::Run(node)) = command
        && let Some(dir) = rules
            .directories()
            .find(|dir| !node.directories().iter().any(|data| is_below(data, dir)))
        && LocalHost::detect().is_none()
    {
        return Err(usage(format!(
            "--tag names {}, which holds no data directory; write the path as in --data",
            dir.display()
        )));
    }
    GIVEN.get_or_init(|| (list, rules));
    Ok(())
}

/// The flag by which an agent passes its `--tag` to `polyfs node`.
pub(crate) fn node_flag() -> Option<String> {
    let (list, _) = GIVEN.get().filter(|it| !it.0.is_empty())?;
    Some(format!("--tag={list}"))
}

/// Sends the tags of the node in `data` to the master, in the background.
pub(crate) fn report(node: &dyn RunningNode, data: &Path) {
    let (_, rules) = GIVEN.get_or_init(Default::default);
    let mut tags = rules.of_disk(&|dir| is_below(data, dir), disk_kind(data));
    if tags.len() < TAGS_MAX && encryption::is_encrypted(data).is_ok_and(|it| it) {
        tags.insert(ENCRYPTED.into());
    }
    tracing::info!(?tags, "tags of the node");
    node.handle().report_tags(tags);
}

fn is_below(data: &Path, dir: &Path) -> bool {
    match host_path(data) {
        Some(data) => data.starts_with(resolve(Path::new(HOST_ROOT), dir)),
        // Resolving links could hang on another node's disk.
        None => {
            matches!((absolute(data), absolute(dir)), (Ok(data), Ok(dir)) if data.starts_with(&dir))
        }
    }
}
