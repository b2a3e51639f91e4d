//! One boot of one machine, as a node sees it.

use std::sync::Arc;
use std::time::Duration;

use polyfs_net::runtime::{Lane, Runtime};
use polyfs_schema::time::Now;
use tokio::sync::oneshot;

use crate::SimDir;
use crate::chance;
use crate::clock::MachineClock;
use crate::executor::{SimAsync, Sleep};
use crate::lanes::{Job, Lanes};
use crate::net::SimNet;

/// What a machine's program is given at each start. Cheap to clone; for tasks of that machine and boot only.
#[derive(Clone)]
pub struct SimRuntime {
    pub(crate) clock: MachineClock,
    pub(crate) net: SimNet,
    pub(crate) dir: SimDir,
    pub(crate) lanes: Arc<Lanes>,
}

impl SimRuntime {
    /// The data directory of this boot.
    #[must_use]
    pub fn dir(&self) -> SimDir {
        self.dir.clone()
    }
}

impl Runtime for SimRuntime {
    type Async = SimAsync;
    type Net = SimNet;
    type Dir = SimDir;

    fn now(&self) -> Now {
        self.clock.now()
    }

    fn random(&self) -> u64 {
        chance::bits()
    }

    fn net(&self) -> &SimNet {
        &self.net
    }

    fn blocking<T, F>(&self, lane: Lane, work: F) -> impl Future<Output = T> + Send
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        let (done, result) = oneshot::channel();
        let job = Job {
            work: Box::new(move || {
                let answer = work();
                Box::new(move || {
                    // Nobody may be waiting any more; the work counts all the same.
                    let _ = done.send(answer);
                })
            }),
            // A read without a result has delivered its data by the time it returns.
            serves_read: lane == Lane::Read && size_of::<T>() == 0,
        };
        self.lanes.push(lane, job);
        async { result.await.expect("a lane lives as long as its machine") }
    }

    fn look_up(&self, work: Box<dyn FnOnce() + Send>) {
        let job = Job {
            work: Box::new(|| {
                work();
                Box::new(|| ())
            }),
            serves_read: false,
        };
        self.lanes.push(Lane::Read, job);
    }

    fn sleep(&self, span: Duration) -> impl Future<Output = ()> + Send {
        Sleep::truly(self.clock.true_span(span))
    }

    fn rest(&self, span: Duration) -> impl Future<Output = ()> + Send {
        self.sleep(span * crate::context::rest_percent() / 100)
    }
}
