//! `--stale` of `polyfs mount`.

use clap::{Arg, ArgAction};

use crate::extra_flag::{extra_flag, value};

const ID: &str = "stale";

/// Whether `--stale` was given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stale(pub bool);

pub(crate) fn flag() -> Arg {
    Arg::new(ID)
        .long(ID)
        .action(ArgAction::SetTrue)
        .help("Mount read-only from the nodes that still run, without a quorum. Recent changes may be missing, and what those nodes lack returns EIO. If the waypoints are off too, name a node with --node HOST[:PORT]")
}

extra_flag!(Stale, |matches| Self(value(matches, ID) == Some(true)));
