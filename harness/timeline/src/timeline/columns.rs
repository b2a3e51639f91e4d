//! The horizontal layout: the lanes, and in each the columns for terms, calls, the stem to which messages attach, and
//! its labels.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{CALL_CHARACTERS, LABEL_CHARACTERS};
use crate::svg::CHARACTER;
use crate::{Kind, LaneId, Timeline};

/// The width of the time axis on the left.
const AXIS: f64 = 58.0;
const GAP: f64 = 8.0;
const LANE_MIN: f64 = 70.0;
/// The width of a term's bar.
pub(super) const STRIP: f64 = 14.0;
/// The padding around text in a box.
pub(super) const PADDING: f64 = 4.0;

/// A lane's columns.
pub(super) struct Columns {
    pub(super) left: f64,
    pub(super) width: f64,
    /// The vertical line to which messages attach.
    pub(super) stem: f64,
    /// The number of columns for terms. Overlapping terms, like overlapping calls, are placed side by side.
    strips: f64,
}

/// All lanes, and which column of its lane each span has.
pub(super) struct Placed {
    pub(super) lanes: Vec<Columns>,
    pub(super) spans: Vec<usize>,
    pub(super) width: f64,
}

pub(super) fn call_width() -> f64 {
    count(CALL_CHARACTERS) * CHARACTER + 2.0 * PADDING
}

impl Columns {
    pub(super) fn strip(&self, column: usize) -> f64 {
        self.left + PADDING + count(column) * STRIP
    }

    pub(super) fn call(&self, column: usize) -> f64 {
        self.strip(0) + self.strips * STRIP + count(column) * (call_width() + PADDING)
    }
}

fn count(number: usize) -> f64 {
    u32::try_from(number).map_or(0.0, f64::from)
}

/// Lays out every lane. The `labelled` ones have labels beside their stems.
pub(super) fn place(timeline: &Timeline, labelled: &[LaneId]) -> Placed {
    let (spans, taken) = side_by_side(timeline);
    let columns = |lane: LaneId, kind: Kind| taken.get(&(lane, kind)).map_or(0, Vec::len);
    let mut left = AXIS;
    let mut lanes = Vec::new();
    for (number, lane) in timeline.lanes.iter().enumerate() {
        let id = LaneId(number);
        let strips = count(columns(id, Kind::Term));
        let calls = count(columns(id, Kind::Call)) * (call_width() + PADDING);
        let before = PADDING + strips * STRIP + calls + PADDING;
        let label = if labelled.contains(&id) {
            count(LABEL_CHARACTERS) * CHARACTER
        } else {
            0.0
        };
        let name = count(lane.name.chars().count()) * (CHARACTER + 1.0);
        let width = (before + label + 2.0 * PADDING).max(LANE_MIN).max(name);
        lanes.push(Columns {
            left,
            width,
            stem: left + before,
            strips,
        });
        left += width + GAP;
    }
    Placed {
        lanes,
        spans,
        width: left,
    }
}

/// The time until which each column of a lane is occupied.
type Taken = BTreeMap<(LaneId, Kind), Vec<Duration>>;

fn side_by_side(timeline: &Timeline) -> (Vec<usize>, Taken) {
    let mut order: Vec<usize> = (0..timeline.spans.len()).collect();
    order.sort_by_key(|number| timeline.spans[*number].1.from);
    let mut taken = Taken::new();
    let mut columns = vec![0; timeline.spans.len()];
    for number in order {
        let (lane, span) = &timeline.spans[number];
        let untils = taken.entry((*lane, span.kind)).or_default();
        let free = untils.iter().position(|until| *until <= span.from);
        let column = free.unwrap_or(untils.len());
        if column == untils.len() {
            untils.push(Duration::ZERO);
        }
        untils[column] = span.to.unwrap_or(Duration::MAX);
        columns[number] = column;
    }
    (columns, taken)
}
