//! When all disks are full writers are told so, deletes succeed, and what they free can be written again (P10).

use std::time::Duration;

use polyfs_driver::ClientHandle;
use polyfs_net::Runtime as _;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::Call;

use crate::file::File;
use crate::workload::ask;

/// What each disk has left when this begins.
pub(in crate::cluster) const LEFT_BYTES: u64 = 12 << 20;
/// As in earnest, a quarter of the reserve takes what a mount has under way, and a step of a data file.
pub(in crate::cluster) const RESERVE_BYTES: u64 = 16 << 20;
const FILE_BYTES: usize = 512 << 10;
/// Far more than fit.
const FILES_MAX: usize = 400;
/// Most of the space is back within so many seconds.
const SECONDS: usize = 60;

/// Fills the disks, and empties them.
pub(in crate::cluster) async fn check(
    runtime: &SimRuntime,
    client: &ClientHandle,
    dir: Ino,
) -> Result<(), String> {
    let mut files = 0;
    while fits(client, dir, files).await? {
        files += 1;
        if files == FILES_MAX {
            return Err("full disks take whatever is written".into());
        }
    }
    for number in 0..files {
        let name = name(number).into();
        let removed = ask(client, Call::Unlink { dir, name }).await;
        removed.map_err(|error| format!("a delete on full disks failed: {error}"))?;
    }
    let mut again = 0;
    for _ in 0..SECONDS {
        while again < files && fits(client, dir, again).await? {
            again += 1;
        }
        if again > files / 2 {
            return Ok(());
        }
        runtime.sleep(Duration::from_secs(1)).await;
    }
    Err(format!(
        "deletes made no room: {files} files are gone, {again} fit again"
    ))
}

fn name(number: usize) -> String {
    format!("filler{number}")
}

async fn fits(client: &ClientHandle, dir: Ino, number: usize) -> Result<bool, String> {
    let written = async {
        let file = File::open(client, dir, &name(number)).await?;
        let saved = file.save(0, vec![1; FILE_BYTES]).await;
        saved.and(file.close().await)
    };
    match written.await {
        Ok(()) => Ok(true),
        Err(FsError::NoSpace) => Ok(false),
        Err(error) => Err(format!("a write to filling disks failed: {error}")),
    }
}
