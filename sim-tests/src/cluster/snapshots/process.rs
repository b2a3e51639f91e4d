//! A process on a simulated machine that runs the test's jobs.

use futures::StreamExt as _;
use futures::channel::{mpsc, oneshot};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use polyfs_access::Access;
use polyfs_net::Runtime as _;
use polyfs_net::find::Finder;
use polyfs_runtime_sim::{Machine, SimRuntime};
use polyfs_schema::security::Principal;

use crate::cluster::{Cluster, POLL_INTERVAL, programs};

type Job = Box<dyn FnOnce(Access<SimRuntime>) -> BoxFuture<'static, ()> + Send>;

/// A process with access to the cluster. It exits when the last clone is dropped.
#[derive(Clone)]
pub struct Process(mpsc::UnboundedSender<Job>);

impl Process {
    pub(in crate::cluster) fn start(
        cluster: &Cluster,
        machine: &Machine,
        principal: Principal,
    ) -> Self {
        let (sender, jobs) = mpsc::unbounded::<Job>();
        let (jobs, waypoints) = (Mutex::new(Some(jobs)), programs::waypoints(&cluster.plan));
        cluster.world.network().set_principal(machine, principal);
        machine.start(move |runtime| {
            let jobs = jobs.lock().take().expect("the process never restarts");
            let finder = Finder::waypoints(runtime.clone(), waypoints.clone());
            async move {
                loop {
                    match Access::outside(runtime.clone(), finder.clone()).await {
                        Ok(access) => {
                            return jobs
                                .for_each_concurrent(None, |job| job(access.clone()))
                                .await;
                        }
                        Err(_) => runtime.sleep(POLL_INTERVAL).await,
                    }
                }
            }
        });
        Self(sender)
    }

    /// Runs a job on the process's machine, beside its other jobs.
    ///
    /// # Panics
    /// If the machine crashes first.
    pub async fn run<T, F>(self, job: impl FnOnce(Access<SimRuntime>) -> F + Send + 'static) -> T
    where
        T: Send + 'static,
        F: Future<Output = T> + Send,
    {
        let (done, result) = oneshot::channel();
        let job: Job =
            Box::new(|access| Box::pin(async move { drop(done.send(job(access).await)) }));
        self.0.unbounded_send(job).expect("the process is running");
        result.await.expect("the process outlives its jobs")
    }
}
