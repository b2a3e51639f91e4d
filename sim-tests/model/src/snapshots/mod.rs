//! The workload and checkers of snapshots and clones, which both simulators run through [`Cluster`].
//!
//! Writers change several directories, each in one known sequence, while an operator takes, clones and removes snapshots.
//!
//! | invariant | checker |
//! |---|---|
//! | a snapshot shows one instant during its command, with all that was written before the command | `ledger` |
//! | it passes the audit | `stored`, `image` |
//! | it never changes | `operator` |
//! | a clone starts equal to its snapshot, and no volume affects another | `operator`, `ledger` |
//! | a copy of only the paths in the change feed ends up equal to the volume | `follower` |
//! | nothing old remains after the last removal | `stored` |

mod change;
mod cluster;
mod follower;
mod image;
mod ledger;
mod operator;
mod scenario;
mod stored;
mod writer;

use futures::future::{join, join_all};

pub use self::cluster::{Cluster, Command, Mount};
use self::operator::Operator;
use self::scenario::Scenario;
pub use self::scenario::{MARKS, Plan};
use crate::marks::Marks;

const WRITERS: usize = 3;

/// Runs the workload, and removes all that it created. Returns how often each of [`MARKS`] was met.
///
/// # Panics
/// When an invariant is violated.
pub async fn run(cluster: &dyn Cluster, plan: Plan, seed: u64) -> Marks {
    let scenario = Scenario::new(cluster, plan, seed);
    let mut operator = Operator::start(&scenario).await;
    let writers = join_all((0..WRITERS).map(|_| writer::run(&scenario)));
    join(writers, operator.work()).await;
    operator.finish().await;
    scenario.marks()
}
