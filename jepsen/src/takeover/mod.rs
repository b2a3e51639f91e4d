//! The workload `exclusive-volume`: hosts contend for an exclusive volume while its writer is partitioned, frozen or killed.
//!
//! It starts and ends mounts of its own, so it has its own schedule, and records no history of calls.
//!
//! | module | responsibility |
//! |---|---|
//! | `rounds` | the schedule: the writer's fault, the nemesis, the takeover |
//! | `contender` | one host, which mounts, writes until it fails, and mounts again |
//! | `content` | the files that writers change, and how they are read back |
//! | `checker` | no two writers overlap, and no acknowledged write is lost |

mod checker;
mod contender;
mod content;
mod rounds;

pub(crate) use self::rounds::run;

/// Its name for `--workload`.
pub(crate) const NAME: &str = "exclusive-volume";
/// Its line in `list`.
pub(crate) const ABOUT: &str =
    "hosts take an exclusive volume over from writers that are partitioned, frozen or killed";
