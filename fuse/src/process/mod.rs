//! The processes that call into a mount, as the kernel and procfs show them.

pub(crate) mod caller;
pub(crate) mod host_tools;
pub(crate) mod new_names;
pub(crate) mod preempted;
pub(crate) mod privileges;
pub(crate) mod proc_files;
pub(crate) mod programs;
pub(crate) mod replayers;
pub(crate) mod signals;
pub(crate) mod write_buffer;
pub(crate) mod write_flags;
