//! The files of a host that several processes read: nodes, mounts and the container agents.
#![warn(missing_docs)]

pub mod cgroup;
pub mod mount_table;
pub mod secret_file;
