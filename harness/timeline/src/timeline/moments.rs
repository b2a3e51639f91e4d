//! The vertical layout: places instants so that their labels stay readable.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::Scale;
use crate::svg::LINE;

/// A label at an instant, which must not overlap its neighbours.
pub(super) struct Text {
    /// Labels in the same column are kept apart.
    pub(super) column: (usize, usize),
    pub(super) at: Duration,
    pub(super) height: f64,
}

/// Everything that needs a vertical position.
pub(super) struct Wanted {
    pub(super) moments: BTreeSet<Duration>,
    pub(super) texts: Vec<Text>,
    /// The start, end and minimum height of each span.
    pub(super) spans: Vec<(Duration, Duration, f64)>,
    /// The start and minimum height of each span without an end.
    pub(super) endless: Vec<(Duration, f64)>,
}

/// The vertical positions of instants.
pub(super) struct Moments {
    places: BTreeMap<Duration, f64>,
    pub(super) top: f64,
    pub(super) bottom: f64,
}

/// The minimum and maximum height of an even scale.
const EVEN: (f64, f64) = (400.0, 4000.0);
/// On an even scale, a label that would be further than this below its instant is omitted.
const LATE_MAX: f64 = 2.0 * LINE;

impl Moments {
    /// Computes the positions below `top` of the instants and of each label. On an even scale, some labels do not fit.
    pub(super) fn place(scale: Scale, wanted: &Wanted, top: f64) -> (Self, Vec<Option<f64>>) {
        match scale {
            Scale::Even => even(wanted, top),
            Scale::Events => by_need(wanted, top),
        }
    }

    /// The position of an instant.
    pub(super) fn of(&self, at: Duration) -> f64 {
        self.places.get(&at).copied().unwrap_or(self.bottom)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Duration, f64)> {
        self.places.iter().map(|(at, place)| (*at, *place))
    }
}

/// The height of a wait. It grows with the duration, but stays small.
fn room(wait: Duration) -> f64 {
    match wait.as_millis() {
        0 => 2.0,
        1..10 => 4.0,
        10..100 => 7.0,
        100..1000 => 11.0,
        _ => 18.0,
    }
}

fn by_need(wanted: &Wanted, top: f64) -> (Moments, Vec<Option<f64>>) {
    let mut ends: BTreeMap<Duration, Vec<(Duration, f64)>> = BTreeMap::new();
    for (from, to, height) in &wanted.spans {
        ends.entry(*to).or_default().push((*from, *height));
    }
    let mut texts: BTreeMap<Duration, Vec<usize>> = BTreeMap::new();
    for (number, text) in wanted.texts.iter().enumerate() {
        texts.entry(text.at).or_default().push(number);
    }
    let mut places: BTreeMap<Duration, f64> = BTreeMap::new();
    let mut free: BTreeMap<(usize, usize), f64> = BTreeMap::new();
    let mut begins = vec![None; wanted.texts.len()];
    let mut before = None;
    for at in &wanted.moments {
        let mut place = before.map_or(top, |(then, place)| place + room(*at - then));
        for (from, height) in ends.get(at).into_iter().flatten() {
            let begin = places.get(from).copied();
            place = place.max(begin.map_or(top, |begin| begin + height));
        }
        let here = || texts.get(at).into_iter().flatten().copied();
        for number in here() {
            let below = free.get(&wanted.texts[number].column);
            place = place.max(below.copied().unwrap_or(top));
        }
        for number in here() {
            let text = &wanted.texts[number];
            let below = free.entry(text.column).or_insert(top);
            let begin = place.max(*below);
            begins[number] = Some(begin);
            *below = begin + text.height;
        }
        places.insert(*at, place);
        before = Some((*at, place));
    }
    let endless = wanted.endless.iter();
    let endless = endless.filter_map(|(from, height)| Some(places.get(from)? + height));
    let last = free.values().copied().chain(endless).fold(top, f64::max);
    let bottom = before.map_or(top, |(_, place)| place).max(last) + LINE;
    let moments = Moments {
        places,
        top,
        bottom,
    };
    (moments, begins)
}

fn even(wanted: &Wanted, top: f64) -> (Moments, Vec<Option<f64>>) {
    let first = wanted.moments.first().copied().unwrap_or_default();
    let last = wanted.moments.last().copied().unwrap_or_default();
    let texts = u32::try_from(wanted.texts.len()).unwrap_or(u32::MAX);
    let height = (f64::from(texts) * LINE).clamp(EVEN.0, EVEN.1);
    let whole = (last - first).as_secs_f64().max(1e-9);
    let place = |at: &Duration| top + (*at - first).as_secs_f64() / whole * height;
    let places = wanted.moments.iter().map(|at| (*at, place(at))).collect();
    let mut order: Vec<usize> = (0..wanted.texts.len()).collect();
    order.sort_by_key(|number| wanted.texts[*number].at);
    let mut free: BTreeMap<(usize, usize), f64> = BTreeMap::new();
    let mut begins = vec![None; wanted.texts.len()];
    for number in order {
        let text = &wanted.texts[number];
        let (own, below) = (place(&text.at), free.entry(text.column).or_insert(top));
        let begin = own.max(*below);
        if begin <= own + LATE_MAX {
            begins[number] = Some(begin);
            *below = begin + text.height;
        }
    }
    let moments = Moments {
        places,
        top,
        bottom: top + height + LINE,
    };
    (moments, begins)
}
