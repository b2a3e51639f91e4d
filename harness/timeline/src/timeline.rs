//! Draws timelines: lanes side by side, with time from top to bottom.
//!
//! This module decides the drawing order. [`columns`] computes the horizontal layout, and [`moments`] the vertical.

mod columns;
mod moments;

use std::collections::BTreeSet;
use std::time::Duration;

use self::columns::{PADDING, Placed, STRIP, call_width};
use self::moments::{Moments, Text, Wanted};
use crate::scale::round_steps;
use crate::svg::{LINE, Svg, point, wrap};
use crate::{Arrow, Kind, LaneId, Scale, Span, Timeline};

/// The characters per line in a call's box, and in a label beside a stem.
const CALL_CHARACTERS: usize = 27;
const LABEL_CHARACTERS: usize = 24;
/// The most lines of a box or label.
const LINES_MAX: usize = 4;
/// Width of a character in a term's bar.
const STRIP_CHARACTER: f64 = 5.6;
/// The height of the group and lane names.
const HEAD: f64 = 42.0;
/// A lane this long repeats its name at the bottom.
const LONG: f64 = 900.0;
/// Characters in a line of an explanation, and the width they need.
const WHY_CHARACTERS: usize = 105;
const WHY_WIDTH: f64 = 760.0;
/// The line height of an explanation.
const WHY_LINE: f64 = 17.0;
/// The height of text above its baseline.
const ABOVE: f64 = 10.0;

/// Renders a timeline as a standalone file.
pub(crate) fn draw(timeline: &Timeline) -> String {
    let (svg, size) = Sheet::draw(timeline);
    svg.standalone(size)
}

/// Renders a timeline as part of a page.
pub(crate) fn embedded(timeline: &Timeline) -> String {
    let (svg, size) = Sheet::draw(timeline);
    svg.embedded(size)
}

/// A label beside a stem.
struct Note {
    lane: LaneId,
    at: Duration,
    lines: Vec<String>,
    class: &'static str,
}

/// An item that is marked as a failure. Its number is its position among those.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Item {
    Span(usize),
    Point(usize),
}

struct Sheet<'a> {
    timeline: &'a Timeline,
    placed: Placed,
    moments: Moments,
    wrong: Vec<Item>,
    svg: Svg,
}

impl<'a> Sheet<'a> {
    fn draw(timeline: &'a Timeline) -> (Svg, (f64, f64)) {
        let notes = notes(timeline);
        let labelled: Vec<LaneId> = notes.iter().map(|note| note.lane).collect();
        let placed = columns::place(timeline, &labelled);
        let wanted = wanted(timeline, &notes, &placed.spans);
        let (moments, begins) = Moments::place(timeline.scale, &wanted, HEAD + LINE);
        let mut sheet = Self {
            timeline,
            placed,
            moments,
            wrong: wrong(timeline),
            svg: Svg::default(),
        };
        sheet.lanes();
        sheet.times();
        sheet.faults();
        sheet.terms();
        sheet.stems();
        // Arrows pass behind calls, whose text matters more.
        for arrow in &timeline.arrows {
            sheet.arrow(arrow);
        }
        sheet.calls();
        sheet.points();
        for (note, begin) in notes.iter().zip(begins) {
            sheet.note(note, begin);
        }
        let height = sheet.explanations();
        let width = match sheet.wrong.is_empty() {
            true => sheet.placed.width,
            false => sheet.placed.width.max(WHY_WIDTH),
        };
        (sheet.svg, (width, height))
    }

    fn lanes(&mut self) {
        let (top, bottom) = (self.moments.top - LINE, self.moments.bottom);
        let lanes = &self.timeline.lanes;
        for (lane, columns) in lanes.iter().zip(&self.placed.lanes) {
            let (at, size) = ((columns.left, top), (columns.width, bottom - top));
            self.svg.rect("lane", at, size, "");
            let middle = columns.left + columns.width / 2.0;
            self.svg.text("name", (middle, top - 6.0), &lane.name);
            if bottom - top > LONG {
                self.svg.text("name", (middle, bottom + LINE), &lane.name);
            }
        }
        let mut first = 0;
        for next in 1..=lanes.len() {
            if next < lanes.len() && lanes[next].group == lanes[first].group {
                continue;
            }
            let (left, right) = (&self.placed.lanes[first], &self.placed.lanes[next - 1]);
            let middle = (left.left + right.left + right.width) / 2.0;
            self.svg.text("group", (middle, 15.0), &lanes[first].group);
            first = next;
        }
    }

    /// Labels the time axis: at round times on an even scale, otherwise wherever there is space.
    fn times(&mut self) {
        let right = self.placed.lanes.first().map_or(0.0, |lane| lane.left) - 6.0;
        let (mut free, mut said) = (0.0, String::new());
        let places: Vec<(f64, String)> = match self.timeline.scale {
            Scale::Events => {
                let places = self.moments.iter();
                places.map(|(at, place)| (place, seconds(at))).collect()
            }
            Scale::Even => self.round_times(),
        };
        for (place, text) in places {
            if place >= free && text != said {
                self.svg.text("time", (right, place + 4.0), &text);
                free = place + LINE;
                said = text;
            }
        }
    }

    fn round_times(&self) -> Vec<(f64, String)> {
        let mut ends = self.moments.iter();
        let Some((first, top)) = ends.next() else {
            return Vec::new();
        };
        let (last, bottom) = ends.last().unwrap_or((first, top));
        let (first, last) = (first.as_secs_f64(), last.as_secs_f64());
        let whole = (last - first).max(1e-9);
        let place = |at: f64| top + (at - first) / whole * (bottom - top);
        let steps = round_steps(first, last, (bottom - top) / 60.0);
        let steps = steps.into_iter();
        steps
            .map(|(at, text)| (place(at), format!("{text} s")))
            .collect()
    }

    /// Where a span begins and ends.
    fn reach(&self, span: &Span) -> (f64, f64) {
        let end = span
            .to
            .map_or(self.moments.bottom, |to| self.moments.of(to));
        (self.moments.of(span.from), end)
    }

    fn faults(&mut self) {
        for (lane, span) in &self.timeline.spans {
            if span.kind == Kind::Fault {
                let (from, to) = self.reach(span);
                let columns = &self.placed.lanes[lane.0];
                let size = (columns.width, (to - from).max(2.0));
                let title = title(&span.label, &span.detail, span.from, span.to);
                self.svg.rect("fault", (columns.left, from), size, &title);
            }
        }
    }

    fn terms(&mut self) {
        for (number, (lane, span)) in self.timeline.spans.iter().enumerate() {
            if span.kind != Kind::Term {
                continue;
            }
            let (from, to) = self.reach(span);
            let left = self.placed.lanes[lane.0].strip(self.placed.spans[number]);
            let size = (STRIP - 2.0, (to - from).max(2.0));
            let title = title(&span.label, &span.detail, span.from, span.to);
            self.svg.rect("term", (left, from), size, &title);
            if strip_height(&span.label) <= to - from {
                let at = (left + STRIP - 5.0, to - PADDING);
                self.svg.text_upwards("strip", at, &span.label);
            }
        }
    }

    fn stems(&mut self) {
        let (top, bottom) = (self.moments.top - LINE, self.moments.bottom);
        for columns in &self.placed.lanes {
            let stem = columns.stem;
            self.svg.line("stem", (stem, top), (stem, bottom));
        }
    }

    fn calls(&mut self) {
        let timeline = self.timeline;
        for (number, (lane, span)) in timeline.spans.iter().enumerate() {
            if span.kind != Kind::Call {
                continue;
            }
            let (from, to) = self.reach(span);
            let left = self.placed.lanes[lane.0].call(self.placed.spans[number]);
            let lines = wrap(&span.label, CALL_CHARACTERS, LINES_MAX);
            let needed = match self.timeline.scale {
                Scale::Events => box_height(&lines),
                Scale::Even => 2.0,
            };
            let height = (to - from).max(needed);
            let class = match (&span.wrong, span.to) {
                (Some(_), _) => "call wrong",
                (None, None) => "call open",
                (None, Some(_)) => "call",
            };
            let title = title(&span.label, &span.detail, span.from, span.to);
            let size = (call_width(), height);
            self.svg.rect(class, (left, from), size, &title);
            let mut base = from + ABOVE + 1.0;
            for line in &lines {
                if base < from + height {
                    self.svg.text("label", (left + PADDING, base), line);
                }
                base += LINE;
            }
            self.badge(Item::Span(number), (left + call_width(), from));
        }
    }

    /// Draws the number that refers to an item's explanation.
    fn badge(&mut self, item: Item, (right, top): (f64, f64)) {
        if let Some(number) = self.wrong.iter().position(|wrong| *wrong == item) {
            let side = LINE + 1.0;
            self.svg.rect("mark", (right - side, top), (side, side), "");
            let at = (right - side / 2.0, top + ABOVE + 1.0);
            self.svg.text("badge", at, &(number + 1).to_string());
        }
    }

    fn end(&self, (lane, at): (LaneId, Duration)) -> (f64, f64) {
        (self.placed.lanes[lane.0].stem, self.moments.of(at))
    }

    fn arrow(&mut self, arrow: &Arrow) {
        let (from, to) = (self.end(arrow.from), self.end(arrow.to));
        let (sent, arrived) = (arrow.from.1, arrow.to.1);
        let title = title(&arrow.label, &arrow.detail, sent, Some(arrived));
        if arrow.lost {
            // A lost message ends partway.
            let end = (
                from.0 + (to.0 - from.0) * 0.6,
                from.1 + (to.1 - from.1) * 0.6,
            );
            let steps = point("M", from) + &point("L", end);
            self.svg.path("arrow lost", &steps, &title);
            let corner = |x: f64, y: f64| (end.0 + x, end.1 + y);
            let cross = [
                point("M", corner(-4.0, -4.0)),
                point("L", corner(4.0, 4.0)),
                point("M", corner(-4.0, 4.0)),
                point("L", corner(4.0, -4.0)),
            ];
            return self.svg.path("cross", &cross.concat(), &title);
        }
        // A message to the same lane is drawn as a loop.
        let over = match arrow.from.0 == arrow.to.0 {
            true => (from.0 + 10.0, from.1.midpoint(to.1)),
            false => from,
        };
        let steps = point("M", from) + &point("L", over) + &point("L", to);
        self.svg.path("arrow", &steps, &title);
        let (along, down) = (to.0 - over.0, to.1 - over.1);
        let length = along.hypot(down).max(0.1);
        let (along, down) = (along / length * 7.0, down / length * 7.0);
        let side = |sign: f64| {
            let (across, up) = (down * 0.45 * sign, along * 0.45 * sign);
            (to.0 - along + across, to.1 - down - up)
        };
        let head = point("M", to) + &point("L", side(1.0)) + &point("L", side(-1.0)) + "Z";
        self.svg.path("head", &head, &title);
    }

    fn points(&mut self) {
        let timeline = self.timeline;
        for (number, (lane, what)) in timeline.points.iter().enumerate() {
            let (x, y) = self.end((*lane, what.at));
            let class = match what.wrong {
                Some(_) => "mark",
                None => "dot",
            };
            let steps = point("M", (x - 3.0, y)) + "a3 3 0 1 0 6 0a3 3 0 1 0 -6 0";
            let title = title(&what.label, &what.detail, what.at, Some(what.at));
            self.svg.path(class, &steps, &title);
            self.badge(Item::Point(number), (x - PADDING, y));
        }
    }

    fn note(&mut self, note: &Note, begin: Option<f64>) {
        let Some(begin) = begin else {
            return;
        };
        let left = self.placed.lanes[note.lane.0].stem + 6.0;
        let mut base = begin + ABOVE;
        for line in &note.lines {
            self.svg.text(note.class, (left, base), line);
            base += LINE;
        }
    }

    /// Draws the explanations of failures below the lanes. Returns the total height.
    fn explanations(&mut self) -> f64 {
        let timeline = self.timeline;
        let mut base = self.moments.bottom + 2.0 * LINE + PADDING;
        for item in self.wrong.clone() {
            let (at, label, why) = match item {
                Item::Span(number) => {
                    let span = &timeline.spans[number].1;
                    (span.from, &span.label, &span.wrong)
                }
                Item::Point(number) => {
                    let point = &timeline.points[number].1;
                    (point.at, &point.label, &point.wrong)
                }
            };
            self.badge(item, (26.0, base - ABOVE - 1.0));
            let label = label.replace('\n', " ");
            let why = why.as_deref().unwrap_or_default();
            let text = format!("{}: {label}\n{why}", seconds(at));
            for line in wrap(&text, WHY_CHARACTERS, 12) {
                self.svg.text("why", (34.0, base), &line);
                base += WHY_LINE;
            }
            base += PADDING;
        }
        base
    }
}

fn notes(timeline: &Timeline) -> Vec<Note> {
    let mut notes = Vec::new();
    let mut note = |lane: LaneId, at: Duration, text: &str, class: &'static str| {
        if !text.is_empty() {
            let lines = wrap(text, LABEL_CHARACTERS, LINES_MAX);
            notes.push(Note {
                lane,
                at,
                lines,
                class,
            });
        }
    };
    for (lane, span) in &timeline.spans {
        if span.kind == Kind::Fault {
            note(*lane, span.from, &span.label, "beside fault-label");
        }
    }
    for (lane, point) in &timeline.points {
        note(*lane, point.at, &point.label, "beside");
    }
    for arrow in &timeline.arrows {
        let (lane, at) = arrow.to;
        match arrow.lost {
            true => note(lane, at, &format!("lost: {}", arrow.label), "beside faint"),
            false => note(lane, at, &arrow.label, "beside"),
        }
    }
    notes
}

/// The height that a term's bar needs for its label.
fn strip_height(label: &str) -> f64 {
    let characters = u32::try_from(label.chars().count()).unwrap_or(u32::MAX);
    f64::from(characters) * STRIP_CHARACTER + 2.0 * PADDING
}

fn box_height(lines: &[String]) -> f64 {
    let lines = u32::try_from(lines.len()).unwrap_or(1);
    f64::from(lines.max(1)) * LINE + PADDING
}

/// The instants to lay out, and the space that their text needs: first the notes, then the calls.
fn wanted(timeline: &Timeline, notes: &[Note], columns: &[usize]) -> Wanted {
    let mut moments = BTreeSet::new();
    let (mut spans, mut endless) = (Vec::new(), Vec::new());
    let text = |note: &Note| Text {
        column: (note.lane.0, 0),
        at: note.at,
        height: box_height(&note.lines) - PADDING,
    };
    let mut texts: Vec<Text> = notes.iter().map(text).collect();
    for ((lane, span), column) in timeline.spans.iter().zip(columns) {
        moments.insert(span.from);
        moments.extend(span.to);
        if span.kind == Kind::Term && span.to.is_none() {
            endless.push((span.from, strip_height(&span.label)));
        }
        if span.kind == Kind::Call {
            let height = box_height(&wrap(&span.label, CALL_CHARACTERS, LINES_MAX));
            texts.push(Text {
                column: (lane.0, column + 1),
                at: span.from,
                height: height + 2.0,
            });
            spans.extend(span.to.map(|to| (span.from, to, height)));
        }
    }
    moments.extend(timeline.points.iter().map(|(_, point)| point.at));
    for arrow in &timeline.arrows {
        moments.extend([arrow.from.1, arrow.to.1]);
    }
    Wanted {
        moments,
        texts,
        spans,
        endless,
    }
}

/// The items that are marked as failures, in time order.
fn wrong(timeline: &Timeline) -> Vec<Item> {
    let spans = timeline.spans.iter().enumerate();
    let spans = spans.filter(|(_, (_, span))| span.wrong.is_some());
    let spans = spans.map(|(number, (_, span))| (span.from, Item::Span(number)));
    let points = timeline.points.iter().enumerate();
    let points = points.filter(|(_, (_, point))| point.wrong.is_some());
    let points = points.map(|(number, (_, point))| (point.at, Item::Point(number)));
    let mut wrong: Vec<(Duration, Item)> = spans.chain(points).collect();
    wrong.sort_by_key(|(at, _)| *at);
    wrong.into_iter().map(|(_, item)| item).collect()
}

fn seconds(at: Duration) -> String {
    format!("{:.3} s", at.as_secs_f64())
}

/// The text of a tooltip.
fn title(label: &str, detail: &str, from: Duration, to: Option<Duration>) -> String {
    let when = match to {
        Some(to) if to == from => seconds(from),
        Some(to) => format!("{} to {}", seconds(from), seconds(to)),
        None => format!("{}, no end known", seconds(from)),
    };
    let parts = [label, detail, &when];
    let parts: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
    parts.join("\n")
}
