//! Chooses the memory budget of a command's nodes.

use std::sync::OnceLock;

use polyfs_cli_support::output::usage;
use polyfs_command_line::memory_options::{MemoryOption, NODE_BYTES_MIN};
use polyfs_runtime_tokio::{cgroup_memory_bytes, fit_heap, machine_memory_bytes};

/// More would only lengthen a node's queues.
const DEFAULT_BYTES_MAX: u64 = 4 << 30;

static GIVEN_BYTES: OnceLock<u64> = OnceLock::new();

/// Records the process's `--memory`.
pub(crate) fn install(option: MemoryOption) {
    if let Some(bytes) = option.bytes {
        GIVEN_BYTES.get_or_init(|| bytes);
    }
}

/// The flag by which an agent passes its `--memory` to `polyfs node`.
pub(crate) fn node_flag() -> Option<String> {
    GIVEN_BYTES.get().map(|bytes| format!("--memory={bytes}"))
}

/// The budget of each of the command's nodes, in bytes. It also fits the heap to that, so it must precede other threads.
pub(crate) fn per_node(nodes: u16) -> anyhow::Result<u64> {
    let (nodes, limit) = (u64::from(nodes), cgroup_memory_bytes().unwrap_or(u64::MAX));
    let bytes = match GIVEN_BYTES.get() {
        Some(given) => given / nodes,
        // The rest is for mounts, socket buffers and the page cache.
        None => {
            let all = (machine_memory_bytes().unwrap_or(u64::MAX) / 4).min(limit / 2);
            (all / nodes).clamp(NODE_BYTES_MIN, DEFAULT_BYTES_MAX)
        }
    };
    if bytes < NODE_BYTES_MIN {
        let needed = nodes * NODE_BYTES_MIN / 1_000_000;
        return Err(usage(format!(
            "--memory is shared by {nodes} nodes, which need at least {needed}MB"
        )));
    }
    if bytes * nodes > limit {
        tracing::warn!(
            budget = bytes * nodes,
            limit,
            "the memory budget exceeds the container's limit; raise the limit, or lower --memory"
        );
    }
    tracing::info!(bytes, "memory budget of each node");
    fit_heap(bytes);
    Ok(bytes)
}
