//! Starts a scrub on each node of a cluster, and polls its progress.
//!
//! Each node reads all its data and handles any damage itself.

mod compare;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use polyfs_collections::CompactCollect as _;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{Call, Reply};
use polyfs_schema::ids::NodeId;
use polyfs_schema::limits::REQUEST_DEADLINE;
use polyfs_schema::scrub::ScrubStatus;

pub use self::compare::{Comparison, Divergence, compare, compare_with_progress};
use crate::Access;

/// The pause between two polls.
const PAUSE: Duration = Duration::from_millis(250);
/// A node is given up after this many consecutive failures.
const TRIES: u32 = 10;
/// A node that fails during its pass has this long to restart.
const RESTART_TIME: Duration = Duration::from_secs(60);

/// Each node's progress; `None` for an unreachable node.
pub type Scrubs = BTreeMap<NodeId, Option<ScrubStatus>>;

/// Scrubs these nodes and waits until they have finished. `on_progress` receives their progress.
pub async fn run<R: Runtime>(
    access: &Access<R>,
    nodes: &[NodeId],
    on_progress: &(dyn Fn(&Scrubs) + Sync),
) -> Scrubs {
    let all = parking_lot::Mutex::new(
        nodes
            .iter()
            .map(|node| (*node, None))
            .compact_collect::<Scrubs>(),
    );
    let note = |node, status| {
        let mut all = all.lock();
        all.insert(node, status);
        on_progress(&all);
    };
    join_all(
        nodes
            .iter()
            .map(|node| follow(access, *node, |status| note(*node, status))),
    )
    .await;
    all.into_inner()
}

async fn follow<R: Runtime>(access: &Access<R>, node: NodeId, note: impl Fn(Option<ScrubStatus>)) {
    let (mut begin, mut failures) = (true, 0);
    let now = || access.runtime().now().mono;
    let mut awaited_until = now();
    while failures < TRIES || now() < awaited_until {
        match access
            .call(node, Call::Scrub { begin }, vec![], REQUEST_DEADLINE)
            .await
        {
            Some((Reply::Scrub(status), _)) => {
                let is_over = status.is_complete;
                awaited_until = now() + RESTART_TIME;
                // A node that has restarted may have forgotten the request.
                (begin, failures) = (!status.is_running && !is_over, 0);
                note(Some(status));
                if is_over {
                    return;
                }
            }
            _ => failures += 1,
        }
        access.runtime().sleep(PAUSE).await;
    }
    note(None);
}
