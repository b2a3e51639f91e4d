//! The flags shared by all commands that mount.

use polyfs_node::client::ClientHandle;

use crate::timeout::TimeoutOption;

/// How a mount behaves.
#[derive(clap::Args, Clone, Copy, Debug)]
pub(crate) struct MountOptions {
    #[command(flatten)]
    timeout: TimeoutOption,
    /// Make close() wait until the file is durable. Safer for programs that never call fsync, slower for small files.
    #[arg(long)]
    sync_on_close: bool,
}

impl MountOptions {
    pub(crate) fn apply(self, client: &ClientHandle) {
        self.timeout.apply(client);
        client.set_sync_on_close(self.sync_on_close);
    }
}
