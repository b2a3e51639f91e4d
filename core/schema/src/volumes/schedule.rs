//! A volume's schedule of snapshots.

mod rules;

use alloc::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The time between two scheduled snapshots, in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Interval(pub u32);

/// For each interval, how many of its snapshots are kept. An empty schedule takes none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Schedule(pub BTreeMap<Interval, u16>);
