//! The storage flags of `polyfs node` and the agents.

use std::path::PathBuf;

use clap::{ArgAction, Args};

use crate::memory_options::MemoryOption;
use crate::policy_flags::TagList;

pub(crate) const LIST: &str = "data-list";
pub(crate) const DATABASE_HELP: &str = "Keep the log and database below this directory, such as on an SSD. An existing node moves them there";

/// A flag of its own, because a path in `--data` may contain commas.
#[derive(Args, Debug, Default)]
pub struct DataList {
    /// One directory on each of this host's data disks, separated by commas.
    #[arg(id = LIST, long = LIST, env = "POLYFS_DATA", value_name = "DIR,...", value_delimiter = ',', action = ArgAction::Set)]
    items: Vec<String>,
}

impl DataList {
    /// The items that are not blank, trimmed.
    pub fn directories(&self) -> Vec<PathBuf> {
        let items = self.items.iter().map(|it| it.trim());
        items.filter(|it| !it.is_empty()).map(Into::into).collect()
    }
}

/// The flags that both agents pass to their host's nodes.
#[derive(Args, Debug)]
pub struct HostStorage {
    #[command(flatten)]
    pub memory: MemoryOption,
    #[command(flatten)]
    pub disks: DataList,
    #[arg(long, value_name = "DIR", env = "POLYFS_DATABASE_DIR", value_parser = host_path, help = DATABASE_HELP)]
    pub database_dir: Option<PathBuf>,
    #[command(flatten)]
    pub tags: TagList,
}

pub fn host_path(text: &str) -> Result<PathBuf, &'static str> {
    match text.starts_with('/') {
        true => Ok(text.into()),
        false => Err("it must be an absolute path on the host"),
    }
}
