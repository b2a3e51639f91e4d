//! Counts writes by mount, and reports their machines to the master, which moves leaders and local volumes there.

use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::StreamExt as _;
use futures::channel::mpsc;
use futures::future::select;
use parking_lot::Mutex;
use polyfs_collections::SortedMap;
use polyfs_master::operator::Request;
use polyfs_net::runtime::{Net as _, Runtime};
use polyfs_net::sessions::Sessions;
use polyfs_schema::ids::{GroupId, SessionId, VolumeId};
use polyfs_schema::master_rpc::MasterRequest;
use polyfs_schema::volume::VolumeRequest;
use polyfs_schema::writer::{CommitCount, WriteCount};

use crate::context::Context;
use crate::master_client::MasterClient;

const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// A report has this many counts at most.
const COUNTS_MAX: usize = 1024;

/// The requests of each mount to each target.
struct Counts<T>(Mutex<SortedMap<(T, SessionId), u32>>);

impl<T> Default for Counts<T> {
    fn default() -> Self {
        Self(Mutex::new(SortedMap::new()))
    }
}

impl<T: Copy + Ord> Counts<T> {
    /// Returns the earlier count.
    fn add(&self, target: T, session: SessionId) -> u32 {
        let mut counts = self.0.lock();
        if let Some(count) = counts.get_mut(&(target, session)) {
            return std::mem::replace(count, count.saturating_add(1));
        }
        if counts.len() < COUNTS_MAX && session != SessionId::CLUSTER {
            counts.insert((target, session), 1);
        }
        0
    }

    fn of(&self, targets: &[T]) -> Vec<((T, SessionId), u32)> {
        let counts = self.0.lock();
        let all = counts.iter().map(|(key, count)| (*key, *count));
        all.filter(|(key, _)| targets.contains(&key.0)).collect()
    }

    fn take(&self) -> SortedMap<(T, SessionId), u32> {
        std::mem::take(&mut *self.0.lock())
    }
}

/// The writes that this node has received since its last reports.
#[derive(Default)]
pub(crate) struct WriteCounts {
    pools: Counts<VolumeId>,
    commits: Counts<GroupId>,
    /// Takes the regions in which a count has reached [`CommitCount::BURST`].
    bursts: OnceLock<mpsc::UnboundedSender<GroupId>>,
}

impl WriteCounts {
    /// Counts a write of any size to a volume's pool.
    pub(crate) fn count(&self, volume: VolumeId, session: SessionId) {
        self.pools.add(volume, session);
    }

    /// Counts a metadata change or a short write.
    pub(crate) fn count_commit(&self, group: GroupId, session: SessionId) {
        if self.commits.add(group, session) == CommitCount::BURST - 1
            && let Some(bursts) = self.bursts.get()
        {
            // It fails once the node has stopped.
            bursts.unbounded_send(group).ok();
        }
    }

    /// Runs until the node stops. A lost report is not repeated.
    pub(crate) async fn report<R: Runtime>(
        self: Arc<Self>,
        context: Arc<Context<R>>,
        sessions: Arc<Sessions>,
        master_client: Arc<MasterClient<R>>,
    ) {
        let send =
            |request| master_client.ask_master(MasterRequest::Operator(Request::Volume(request)));
        let machine_of =
            |session| sessions.machine_of(session, context.runtime().net().machine_id());
        let send_commits = async |counts: Vec<((GroupId, SessionId), u32)>| {
            let report = Vec::from_iter(counts.into_iter().map(|((group, session), count)| {
                CommitCount::new(group, machine_of(session), count)
            }));
            if !report.is_empty() {
                send(VolumeRequest::ReportCommits(report)).await;
            }
        };
        let periodic = async {
            let mut window_end = context.runtime().now().mono + CommitCount::WINDOW;
            while !context.is_stopped() {
                context.runtime().rest(REPORT_INTERVAL).await;
                let counts = self.pools.take();
                let report =
                    Vec::from_iter(counts.iter().filter_map(|((volume, session), count)| {
                        Some(WriteCount::new(*volume, machine_of(*session)?, *count))
                    }));
                if !report.is_empty() {
                    send(VolumeRequest::ReportWrites(report)).await;
                }
                let now = context.runtime().now().mono;
                if now >= window_end {
                    window_end = now + CommitCount::WINDOW;
                    send_commits(Vec::from_iter(self.commits.take())).await;
                }
            }
        };
        let (sender, bursts) = mpsc::unbounded();
        self.bursts.get_or_init(|| sender);
        let early = async {
            let mut bursts = bursts.ready_chunks(COUNTS_MAX);
            while let Some(groups) = bursts.next().await {
                send_commits(self.commits.of(&groups)).await;
            }
        };
        select(pin!(periodic), pin!(early)).await;
    }
}
