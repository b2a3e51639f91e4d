//! `polyfs mount --stale`: finds the volume without a master, and reports how old its state may be.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use polyfs_cli_support::{format, output};
use polyfs_client::stale::Staleness;
use polyfs_connect::client::{self, StaleVolume};
use polyfs_connect::cluster::ClusterAccess;
use polyfs_net::Runtime as _;
use polyfs_schema::time::Timestamp;

const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How often the mount checks whether it has had to switch to older replicas.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A process serves one mount.
static IS_ENABLED: AtomicBool = AtomicBool::new(false);

pub(crate) fn enable() {
    IS_ENABLED.store(true, Ordering::Release);
}

pub(crate) fn is_enabled() -> bool {
    IS_ENABLED.load(Ordering::Acquire)
}

/// Retries until `end`. Prints the age of the volume's state, and logs it whenever that gets worse.
pub(crate) async fn find(
    access: &ClusterAccess,
    name: &str,
    end: Instant,
) -> anyhow::Result<StaleVolume> {
    let volume = loop {
        match client::find_stale(access.clone(), name.into()).await {
            Err(_) if Instant::now() < end => tokio::time::sleep(RETRY_DELAY).await,
            found => break found?,
        }
    };
    let (mut last, runtime) = (volume.staleness(), access.runtime().clone());
    output::notice(&describe(last, runtime.now().wall));
    let watched = Arc::downgrade(&volume);
    access.runtime().spawn(async move {
        while let Some(current) = watched.upgrade().map(|it| it.staleness()) {
            let is_older = current.horizon.map(|it| it + CHECK_INTERVAL) < last.horizon;
            if is_older || (last.is_complete && !current.is_complete) {
                tracing::warn!("{}", describe(current, runtime.now().wall));
            }
            last = current;
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    });
    Ok(volume)
}

fn describe(staleness: Staleness, now: Timestamp) -> String {
    let age = staleness.horizon.map_or_else(
        || "the nodes cannot tell how old their state is".to_owned(),
        |horizon| {
            let span = match now
                .seconds
                .saturating_sub(horizon.seconds)
                .max(0)
                .unsigned_abs()
                + 1
            {
                seconds @ ..120 => format!("{seconds} s"),
                seconds @ 120..7200 => format!("{} min", seconds.div_ceil(60)),
                seconds => format!("{} h", seconds.div_ceil(3600)),
            };
            let time = format::utc(horizon);
            format!("its state may be up to {span} old, and changes since {time} may be missing")
        },
    );
    let gaps = match staleness.is_complete {
        true => "",
        false => ". The reachable nodes lack some regions, whose files return EIO",
    };
    format!("this mount is stale and read-only: {age}{gaps}")
}
