//! The workload `features`: a random subset of the cluster's features at once, over several volumes.
//!
//! Unlike the other workloads it reconfigures the cluster, so it has its own schedule, and records no history of calls.
//!
//! | module | responsibility |
//! |---|---|
//! | `selection` | which features a seed uses |
//! | `rounds` | the schedule: writers, faults and checks |
//! | `incidents`, `recovery` | the faults and admin actions of single features; the lost quorum |

mod incidents;
mod recovery;
mod rounds;
mod selection;

pub(crate) use self::rounds::run;
pub(crate) use self::selection::Feature;

/// Its name for `--workload`.
pub(crate) const NAME: &str = "features";
/// Its line in `list`.
pub(crate) const ABOUT: &str =
    "a random subset of volumes, snapshots, clones, sealing and more; may end in `polyfs recover`";
