//! What commands read and check on this machine: its directories, disks, addresses, memory and packages.

pub(crate) mod boot_id;
pub(crate) mod data_dir;
pub(crate) mod data_disk;
pub(crate) mod disk_assignment;
pub(crate) mod fstab;
pub(crate) mod listen;
pub(crate) mod memory;
pub(crate) mod package;
pub(crate) mod path_checks;
pub(crate) mod tags;
pub(crate) mod temp_files;
