//! `polyfs-jepsen exercise`: processes on up to three mounts access one file in every way that Linux offers.
//!
//! It tests the kernel's caches, which the simulator cannot. Each seed is one short round on a new file.
//!
//! | module | responsibility |
//! |---|---|
//! | `campaign` | the options, the loop over seeds and the tally |
//! | `target` | the directories under test, and how they are made to refuse writes |
//! | `mix` | what a seed enables |
//! | `round` | the processes of one seed, and its report |
//! | `process` | the main loop of one such process |
//! | `serial`, `ranges`, `append` | the phases: what writers do, and what readers may see |
//! | `races` | two calls at once within a turn of `serial` |
//! | `worker` | the state and the steps that all phases share |
//! | `access`, `mapping`, `async_io` | the system calls |
//! | `board`, `trace` | the counters and the log that the processes share |
//! | `content`, `rules` | the bytes that are written, and the checkers |

mod access;
mod append;
mod async_io;
mod board;
mod campaign;
mod content;
mod mapping;
mod mix;
mod process;
mod races;
mod ranges;
mod round;
mod rules;
mod serial;
mod target;
mod trace;
mod worker;

pub(crate) use self::campaign::{Options, run};
pub(crate) use self::process::run as run_process;
