//! The timer of a group's task.

use openraft_rt::AsyncRuntime as _;
use polyfs_net::runtime::Runtime;
use polyfs_raft::replica::Replica;

/// The timer that has expired.
pub(super) enum Due {
    Tick,
    Hibernation,
}

/// Waits for the next tick. A quiescent replica gets one when it is woken.
pub(super) async fn due<R: Runtime>(
    replica: &Replica<R>,
    runtime: &R,
    is_quiet: bool,
    pause: core::time::Duration,
) -> Due {
    if !is_quiet {
        runtime.sleep(pause).await;
    } else if replica.is_shelved() {
        replica.woken().await;
    } else if R::Async::timeout(replica.hibernation_interval(), replica.woken())
        .await
        .is_err()
    {
        return Due::Hibernation;
    }
    Due::Tick
}
