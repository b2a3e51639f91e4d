//! Checks `--cache-dir`, and runs a worker's disk cache.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use polyfs_driver::{ClientHandle, disk_cache};
use polyfs_runtime_tokio::{CacheDirectory, DiskCache};
use polyfs_schema::ids::ClusterId;
use polyfs_threads::unblock;

use crate::config::MountConfig;

const DEFAULT_SIZE_BYTES: u64 = 10 << 30;
/// A slow cache disk delays a worker's start, and its exit, by at most this long.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// A worker serves one mount.
static CACHE: OnceLock<Arc<DiskCache>> = OnceLock::new();

/// Creates the directory before the mount exists, and refuses an unusable one.
pub(crate) fn check(options: &MountConfig) -> anyhow::Result<()> {
    let Some(dir) = &options.cache_dir else {
        return Ok(());
    };
    let prepare = || {
        let directory = locate(&std::path::absolute(dir)?, options.cache_size)?;
        // A dead mount may not resolve, but `locate` has covered it.
        let mountpoint = options.mountpoint.canonicalize();
        ensure!(
            !mountpoint.is_ok_and(|it| directory.path().starts_with(it)),
            "it is inside the mount point; choose a directory on a local disk"
        );
        anyhow::Ok(directory.prepare()?)
    };
    prepare().with_context(|| format!("cannot use --cache-dir {}", dir.display()))
}

fn locate(dir: &Path, size_bytes: Option<u64>) -> anyhow::Result<CacheDirectory> {
    let dir = resolve(dir)?;
    if let Some(mount) = polyfs_fuse::polyfs_around(&dir) {
        bail!(
            "it is inside the PolyFS mount {}; choose a directory on a local disk",
            mount.display()
        );
    }
    Ok(CacheDirectory::new(
        &dir,
        size_bytes.unwrap_or(DEFAULT_SIZE_BYTES),
    ))
}

/// Resolves the symbolic links in an absolute path whose last components may not exist yet.
fn resolve(path: &Path) -> io::Result<PathBuf> {
    match (path.canonicalize(), path.parent(), path.file_name()) {
        (Err(error), Some(parent), Some(name)) if error.kind() == io::ErrorKind::NotFound => {
            Ok(resolve(parent)?.join(name))
        }
        (result, ..) => result,
    }
}

/// Attaches the cache to a worker's client. After a failure the worker serves without it.
pub(crate) async fn start(options: &MountConfig, client: &ClientHandle, cluster: ClusterId) {
    // The worker is about to leave its working directory.
    let Some(dir) = options.cache_dir.as_ref().map(std::path::absolute) else {
        return;
    };
    let (size_bytes, client) = (options.cache_size, client.clone());
    let attach = move || {
        let responder = client.clone();
        let respond = move |id, data| disk_cache::respond(&responder, id, data);
        let cache = Arc::new(DiskCache::start(locate(&dir?, size_bytes)?, respond)?);
        CACHE.get_or_init(|| Arc::clone(&cache));
        disk_cache::attach(
            &client,
            cluster,
            Box::new(move |request| cache.submit(request)),
        );
        anyhow::Ok(())
    };
    let attaching = unblock(move || {
        if let Err(error) = attach() {
            tracing::warn!(%error, "cannot use --cache-dir; serving without a disk cache");
        }
    });
    let _ = tokio::time::timeout(WAIT_MAX, attaching).await;
}

/// Writes the queued data and logs the counters, before the worker exits.
pub(crate) fn finish() {
    if let Some(cache) = CACHE.get() {
        cache.flush(WAIT_MAX);
        let stats = cache.stats();
        tracing::info!(
            hit_bytes = stats.hit_bytes,
            miss_bytes = stats.miss_bytes,
            dropped_bytes = stats.dropped_bytes,
            "disk cache closed"
        );
    }
}
