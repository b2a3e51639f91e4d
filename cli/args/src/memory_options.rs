//! `--memory`, for the commands that run nodes. Their released option types cannot get a field for it.

use clap::Arg;
pub use polyfs_command_line::memory_options::NODE_BYTES_MIN;
use polyfs_command_line::memory_options::parse;

use crate::extra_flag::{extra_flag, value};

const ID: &str = "memory";

/// The value of `--memory` in bytes, if it was given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryOption(pub Option<u64>);

pub(crate) fn memory_flag() -> Arg {
    Arg::new(ID)
        .long(ID)
        .value_name("SIZE")
        .env("POLYFS_MEMORY")
        .allow_hyphen_values(true)
        .value_parser(parse)
        .help("The memory that storage nodes may use together, such as 256MB, without mounts [default: a quarter of the machine's, at most half of a container's limit]")
}

extra_flag!(MemoryOption, |matches| Self(value(matches, ID)));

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
            assert_eq!(parse("256MB").unwrap().memory.0, Some(256_000_000));
            for bad in ["0", "256", "127MB", "-1G", "lots"] {
                assert!(parse(bad).unwrap_err().to_string().contains("--memory"));
            }
        }
    }
}
