//! Draws what happened, for people: timelines of lanes, charts of figures over time, tables and text on one page.
//!
//! Owns how it looks. What is drawn is plain data; deliberately knows nothing of PolyFS, no clock and no file: the caller
//! says when things happened, counted from the beginning of its record, and writes the text it gets back. The same data
//! give the same bytes. All text is escaped here, so callers hand over what they have.
//!
//! ```
//! use std::time::Duration;
//! use polyfs_timeline::{Arrow, Chart, Kind, Page, Scale, Series, Span, Table, Timeline, Window};
//!
//! let ms = Duration::from_millis;
//! let mut timeline = Timeline::new(Scale::Events);
//! let node = timeline.lane("nodes", "node 1");
//! let mount = timeline.lane("mounts", "mount 1");
//! timeline.span(node, Span::new(Kind::Fault, ms(40), Some(ms(900)), "cut off"));
//! let read = Span::new(Kind::Call, ms(3), Some(ms(9)), "read f => 0 bytes");
//! timeline.span(mount, read.wrong("a filesystem would have answered 5 bytes"));
//! timeline.arrow(Arrow::new((mount, ms(3)), (node, ms(5)), "read"));
//!
//! let mut latencies = Chart::new("milliseconds");
//! latencies.series(Series::dots("writes", vec![(ms(10), 1.5), (ms(20), 80.0)]));
//! latencies.window(Window::new(ms(12), Some(ms(30)), "node 1 killed"));
//!
//! let mut figures = Table::new(["what", "p50", "p99"]);
//! figures.row(["write", "1.5 ms", "80 ms"]);
//!
//! let mut page = Page::new("A cluster under faults");
//! page.add("", "One node was killed, and no write was lost.");
//! page.add("What happened", timeline);
//! page.add("Latency", latencies);
//! page.add("Figures", figures);
//! assert!(page.to_html().starts_with("<!DOCTYPE html>"));
//! ```

use std::time::Duration;

mod chart;
mod page;
mod scale;
mod svg;
#[cfg(test)]
mod tests;
mod timeline;

/// A page of sections, drawn one below the other.
#[derive(Clone, Debug)]
pub struct Page {
    title: String,
    sections: Vec<(String, Section)>,
}

/// What a section shows.
#[derive(Clone, Debug)]
pub enum Section {
    /// Paragraphs: an empty line begins the next one.
    Text(String),
    /// Text in which every space and line end counts: a command, a log.
    Verbatim(String),
    /// Rows and columns.
    Table(Table),
    /// Lanes side by side, time from top to bottom.
    Timeline(Timeline),
    /// Figures over time, from left to right.
    Chart(Chart),
}

impl Page {
    /// An empty page.
    #[must_use]
    pub fn new(title: impl Into<String>) -> Self {
        Self {
            title: title.into(),
            sections: Vec::new(),
        }
    }

    /// Adds a section below the others: text, a [`Table`], a [`Timeline`], a [`Chart`]. It has no heading when that is empty.
    pub fn add(&mut self, heading: impl Into<String>, section: impl Into<Section>) {
        self.sections.push((heading.into(), section.into()));
    }

    /// The whole page as one HTML file that needs no other: no script, readable in light and dark.
    #[must_use]
    pub fn to_html(&self) -> String {
        page::draw(&self.title, &self.sections)
    }
}

impl From<&str> for Section {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<String> for Section {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

impl From<Table> for Section {
    fn from(table: Table) -> Self {
        Self::Table(table)
    }
}

impl From<Timeline> for Section {
    fn from(timeline: Timeline) -> Self {
        Self::Timeline(timeline)
    }
}

impl From<Chart> for Section {
    fn from(chart: Chart) -> Self {
        Self::Chart(chart)
    }
}

/// Rows and columns. A column whose cells all begin with a digit is aligned to the right.
#[derive(Clone, Debug)]
pub struct Table {
    head: Vec<String>,
    rows: Vec<Vec<String>>,
}

impl Table {
    /// A table without rows.
    #[must_use]
    pub fn new<T: Into<String>>(head: impl IntoIterator<Item = T>) -> Self {
        Self {
            head: head.into_iter().map(Into::into).collect(),
            rows: Vec::new(),
        }
    }

    /// Adds a row below the others.
    pub fn row<T: Into<String>>(&mut self, cells: impl IntoIterator<Item = T>) {
        self.rows.push(cells.into_iter().map(Into::into).collect());
    }
}

/// Lanes side by side, time from top to bottom: what each of several parties did, and what they sent each other.
#[derive(Clone, Debug)]
pub struct Timeline {
    scale: Scale,
    lanes: Vec<Lane>,
    spans: Vec<(LaneId, Span)>,
    points: Vec<(LaneId, Point)>,
    arrows: Vec<Arrow>,
}

/// How much room time takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scale {
    /// Room is in proportion to time.
    Even,
    /// Moments at which something happens are as far apart as their text needs, and long waits hardly more: for a few
    /// messages within milliseconds, seconds apart. The axis says when it was.
    Events,
}

/// A lane of one [`Timeline`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LaneId(usize);

#[derive(Clone, Debug)]
struct Lane {
    group: String,
    name: String,
}

/// Something on a lane that takes time.
#[derive(Clone, Debug)]
pub struct Span {
    kind: Kind,
    from: Duration,
    to: Option<Duration>,
    label: String,
    detail: String,
    wrong: Option<String>,
}

/// What a span is, which says how it looks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A box with its label; those that overlap stand side by side.
    Call,
    /// The lane itself is shaded.
    Fault,
    /// A thin bar at the lane's edge: a leader's term, say.
    Term,
}

/// Something on a lane that takes no time.
#[derive(Clone, Debug)]
pub struct Point {
    at: Duration,
    label: String,
    detail: String,
    wrong: Option<String>,
}

/// A message from one lane to another, or to the same.
#[derive(Clone, Debug)]
pub struct Arrow {
    from: (LaneId, Duration),
    to: (LaneId, Duration),
    label: String,
    detail: String,
    lost: bool,
}

impl Timeline {
    /// A timeline without lanes.
    #[must_use]
    pub const fn new(scale: Scale) -> Self {
        Self {
            scale,
            lanes: Vec::new(),
            spans: Vec::new(),
            points: Vec::new(),
            arrows: Vec::new(),
        }
    }

    /// Adds a lane to the right of the others. Neighbours of the same group stand below one heading.
    pub fn lane(&mut self, group: impl Into<String>, name: impl Into<String>) -> LaneId {
        self.lanes.push(Lane {
            group: group.into(),
            name: name.into(),
        });
        LaneId(self.lanes.len() - 1)
    }

    /// Adds a span to a lane of this timeline.
    pub fn span(&mut self, lane: LaneId, span: Span) {
        self.spans.push((lane, span));
    }

    /// Adds a point to a lane of this timeline.
    pub fn point(&mut self, lane: LaneId, point: Point) {
        self.points.push((lane, point));
    }

    /// Adds an arrow between lanes of this timeline.
    pub fn arrow(&mut self, arrow: Arrow) {
        self.arrows.push(arrow);
    }

    /// The timeline alone, as an SVG file that needs no other.
    #[must_use]
    pub fn to_svg(&self) -> String {
        timeline::draw(self)
    }
}

impl Span {
    /// A span; `to` is `None` when it has no known end.
    #[must_use]
    pub fn new(kind: Kind, from: Duration, to: Option<Duration>, label: impl Into<String>) -> Self {
        Self {
            kind,
            from,
            to,
            label: label.into(),
            detail: String::new(),
            wrong: None,
        }
    }

    /// More about it, shown when the pointer rests on it.
    #[must_use]
    pub fn detail(self, detail: impl Into<String>) -> Self {
        let detail = detail.into();
        Self { detail, ..self }
    }

    /// Marks it as what went wrong, with the explanation: it stands out, has a number, and is explained below the lanes.
    #[must_use]
    pub fn wrong(self, why: impl Into<String>) -> Self {
        let wrong = Some(why.into());
        Self { wrong, ..self }
    }
}

impl Point {
    /// A point.
    #[must_use]
    pub fn new(at: Duration, label: impl Into<String>) -> Self {
        Self {
            at,
            label: label.into(),
            detail: String::new(),
            wrong: None,
        }
    }

    /// More about it, shown when the pointer rests on it.
    #[must_use]
    pub fn detail(self, detail: impl Into<String>) -> Self {
        let detail = detail.into();
        Self { detail, ..self }
    }

    /// Marks it as what went wrong, as [`Span::wrong`].
    #[must_use]
    pub fn wrong(self, why: impl Into<String>) -> Self {
        let wrong = Some(why.into());
        Self { wrong, ..self }
    }
}

impl Arrow {
    /// A message that arrived.
    #[must_use]
    pub fn new(from: (LaneId, Duration), to: (LaneId, Duration), label: impl Into<String>) -> Self {
        Self {
            from,
            to,
            label: label.into(),
            detail: String::new(),
            lost: false,
        }
    }

    /// More about it, shown when the pointer rests on it.
    #[must_use]
    pub fn detail(self, detail: impl Into<String>) -> Self {
        let detail = detail.into();
        Self { detail, ..self }
    }

    /// It never arrived; `to` is where and when it would have.
    #[must_use]
    pub fn lost(self) -> Self {
        Self { lost: true, ..self }
    }
}

/// Figures over time, from left to right, with windows that are shaded.
#[derive(Clone, Debug)]
pub struct Chart {
    unit: String,
    logarithmic: bool,
    series: Vec<Series>,
    windows: Vec<Window>,
}

/// Figures that belong together.
#[derive(Clone, Debug)]
pub struct Series {
    name: String,
    drawn: Drawn,
    figures: Vec<(Duration, f64)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Drawn {
    Dots,
    Line,
}

/// A shaded part of a chart: a fault, say.
#[derive(Clone, Debug)]
pub struct Window {
    from: Duration,
    to: Option<Duration>,
    label: String,
}

impl Chart {
    /// A chart without figures; `unit` is said beside the axis: `operations per second`, `ms`.
    #[must_use]
    pub fn new(unit: impl Into<String>) -> Self {
        Self {
            unit: unit.into(),
            logarithmic: false,
            series: Vec::new(),
            windows: Vec::new(),
        }
    }

    /// Each power of ten takes the same room: for latencies. Figures of zero and less stand at the bottom.
    #[must_use]
    pub fn logarithmic(self) -> Self {
        Self {
            logarithmic: true,
            ..self
        }
    }

    /// Adds figures.
    pub fn series(&mut self, series: Series) {
        self.series.push(series);
    }

    /// Shades a part.
    pub fn window(&mut self, window: Window) {
        self.windows.push(window);
    }
}

impl Series {
    /// A dot for each figure, in any order. Dots that would cover each other are drawn once: a hundred thousand are fine.
    #[must_use]
    pub fn dots(name: impl Into<String>, figures: Vec<(Duration, f64)>) -> Self {
        Self {
            name: name.into(),
            drawn: Drawn::Dots,
            figures,
        }
    }

    /// A line through the figures, in the order given.
    #[must_use]
    pub fn line(name: impl Into<String>, figures: Vec<(Duration, f64)>) -> Self {
        Self {
            drawn: Drawn::Line,
            ..Self::dots(name, figures)
        }
    }
}

impl Window {
    /// A window; `to` is `None` when it lasts until the end.
    #[must_use]
    pub fn new(from: Duration, to: Option<Duration>, label: impl Into<String>) -> Self {
        let label = label.into();
        Self { from, to, label }
    }
}
