//! `--memory`, for the commands that run nodes.

use clap::Args;

use crate::units;

/// The smallest budget of a node.
pub const NODE_BYTES_MIN: u64 = 128_000_000;

#[derive(Args, Clone, Copy, Debug)]
pub struct MemoryOption {
    /// The memory that storage nodes may use together, such as 256MB, without mounts [default: a quarter of the
    /// machine's, at most half of a container's limit].
    #[arg(long = "memory", value_name = "SIZE", env = "POLYFS_MEMORY", allow_hyphen_values = true, value_parser = parse)]
    pub bytes: Option<u64>,
}

pub fn parse(text: &str) -> Result<u64, String> {
    match units::size(text)? {
        ..NODE_BYTES_MIN => Err("a node needs at least 128MB".into()),
        bytes => Ok(bytes),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_commands_that_run_nodes_accept_a_memory_budget() {
        for command in [
            "up /mnt",
            "node --data /d --listen a",
            "docker agent",
            "kubernetes agent --node-name a --node-ip 10.0.0.1",
        ] {
            let parse = |size| crate::parse_line(&format!("polyfs {command} --memory {size}"));
            let (memory, _) = parse("256MB").unwrap().command.node_flags().unwrap();
            assert_eq!(memory.bytes, Some(256_000_000));
            for bad in ["0", "256", "127MB", "-1G", "lots"] {
                assert!(parse(bad).unwrap_err().to_string().contains("--memory"));
            }
        }
    }
}
