//! The soak: every feature under every fault on long-lived processes, whose resources must level off.
//!
//! A killed process loses its leaks, so faults end only some of the processes, and the others are measured.
//!
//! | module | responsibility |
//! |---|---|
//! | `rounds` | the schedule: load, a fault, a task, then checks and a sample at a quiet point |
//! | `activity`, `faults`, `tasks`, `pools` | what a round can do, and the order in which it is drawn |
//! | `site` | the nodes, volumes and mounts of its deployment; the checks between rounds |
//! | `services` | what runs throughout: mirror, watcher, metrics, snapshot schedule and disk cache |
//! | `probes`, `samples` | what is measured; the series and their table |
//! | `trend` | the rule that tells a leak from a level series |
//! | `teardown` | fsck, and the return of the space |

mod activity;
mod faults;
mod pools;
mod probes;
mod rounds;
mod samples;
mod services;
mod site;
mod tasks;
mod teardown;
mod trend;

pub(crate) use self::rounds::{Options, run};
