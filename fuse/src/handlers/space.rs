//! Free space as programs see it: statfs(2), and the check before fallocate(2).

use std::sync::Arc;

use fuser::ReplyStatfs;
use polyfs_driver::ClientHandle;
use polyfs_schema::error::FsError;
use polyfs_schema::limits::NAME_BYTES_MAX;
use polyfs_schema::vfs::{Call, FsStats, Outcome, Reply};
use polyfs_schema::volume::VolumeStats;

use crate::calls::last_known::{LastKnown, Race};
use crate::context::Context;
use crate::process::caller::Caller;
use crate::protocol::errno::failure;

const BLOCK_BYTES: u32 = 4096;

/// The figures behind a reply to STATFS.
pub(crate) type Space = (FsStats, Option<VolumeStats>);

/// Requests the figures now, because the first STATFS may come during an outage.
pub(crate) fn last_known(client: &ClientHandle) -> Arc<LastKnown<Space>> {
    let last = LastKnown::new(Space::default());
    let (known, handle) = (Arc::clone(&last), client.clone());
    let done = move |outcome: Outcome| {
        if let Ok(Reply::Stats(stats)) = outcome {
            known.set((stats, handle.volume_stats()));
        }
    };
    client.call(Call::StatFs, Box::new(done));
    last
}

pub(crate) fn statfs(cx: &Context, caller: Caller, reply: ReplyStatfs) {
    let (client, last) = (cx.client.clone(), Arc::clone(&cx.space));
    let call = move |race: Race<ReplyStatfs>| {
        cx.call(caller, Call::StatFs, move |outcome| {
            let volume = client.volume_stats();
            if let Ok(Reply::Stats(stats)) = outcome {
                last.set((stats, volume));
            }
            match (race.finish(), outcome) {
                (Some(reply), Ok(Reply::Stats(stats))) => send(reply, (stats, volume)),
                (Some(reply), Err(FsError::Io)) => send(reply, last.get()),
                (Some(reply), other) => reply.error(failure(other)),
                (None, _) => {}
            }
        });
    };
    cx.space.race(&cx.client, reply, (|| true, send), call);
}

/// A quota is the size. What is available is also limited by the cluster's free space.
fn send(reply: ReplyStatfs, (stats, volume): Space) {
    let available = volume.map_or(stats.bytes_free, |it| it.cluster_free.min(stats.bytes_free));
    let [total, free, available] = [stats.bytes_total, stats.bytes_free, available]
        .map(|bytes| bytes / u64::from(BLOCK_BYTES));
    let unlimited = stats.inodes_used + u64::from(u32::MAX);
    let files = volume.and_then(|it| it.quota.files).unwrap_or(unlimited);
    let files_free = files.saturating_sub(stats.inodes_used);
    let name = u32::try_from(NAME_BYTES_MAX).expect("names are short");
    reply.statfs(
        total,
        free,
        available,
        files,
        files_free,
        BLOCK_BYTES,
        name,
        BLOCK_BYTES,
    );
}

/// The space that an allocation of `len` bytes must fit in. The rest of a quota is left to the region's leader, whose
/// figure is fresher.
pub(crate) fn for_allocation(
    len: u64,
    stats: FsStats,
    volume: Option<VolumeStats>,
) -> (FsStats, FsError) {
    match volume {
        None => (stats, FsError::NoSpace),
        Some(it) if it.quota.bytes.is_some_and(|limit| len > limit) => {
            (stats, FsError::QuotaExceeded)
        }
        Some(it) => (
            FsStats {
                bytes_free: it.cluster_free,
                ..stats
            },
            FsError::NoSpace,
        ),
    }
}
