//! Renders reports as HTML and SVG: timelines of lanes, charts of values over time, tables and text.
//!
//! The input is plain data. This crate knows nothing of PolyFS and uses no clock or file: the caller supplies times,
//! counted from the start of its recording, and writes out the result. The same input gives the same bytes. All text is
//! escaped here, so callers pass it raw.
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

/// A page of sections, drawn from top to bottom.
#[derive(Clone, Debug)]
pub struct Page {
    title: String,
    sections: Vec<(String, Section)>,
}

/// The content of a section.
#[derive(Clone, Debug)]
pub enum Section {
    /// Paragraphs, separated by empty lines.
    Text(String),
    /// Preformatted text, such as a command or a log.
    Verbatim(String),
    /// Rows and columns.
    Table(Table),
    /// Lanes side by side, time from top to bottom.
    Timeline(Timeline),
    /// Values over time, from left to right.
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

    /// Appends a section: text, a [`Table`], a [`Timeline`] or a [`Chart`]. An empty heading is omitted.
    pub fn add(&mut self, heading: impl Into<String>, section: impl Into<Section>) {
        self.sections.push((heading.into(), section.into()));
    }

    /// Renders the page as a self-contained HTML file, without scripts and with light and dark themes.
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

/// Lanes side by side, with time from top to bottom: each participant's activity, and the messages between them.
#[derive(Clone, Debug)]
pub struct Timeline {
    scale: Scale,
    lanes: Vec<Lane>,
    spans: Vec<(LaneId, Span)>,
    points: Vec<(LaneId, Point)>,
    arrows: Vec<Arrow>,
}

/// How time maps to vertical space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scale {
    /// Space is proportional to time.
    Even,
    /// Events are as far apart as their labels need, and long waits take little more. This suits bursts of messages
    /// that are seconds apart. The axis shows the real times.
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

/// An interval on a lane.
#[derive(Clone, Debug)]
pub struct Span {
    kind: Kind,
    from: Duration,
    to: Option<Duration>,
    label: String,
    detail: String,
    wrong: Option<String>,
}

/// The kind of a span, which determines its appearance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// A labelled box. Overlapping ones are placed side by side.
    Call,
    /// The lane itself is shaded.
    Fault,
    /// A thin bar at the lane's edge, such as a leader's term.
    Term,
}

/// An instant on a lane.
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

    /// Adds a lane to the right of the others. Adjacent lanes of the same group share a heading.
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

    /// Renders the timeline as a self-contained SVG file.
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

    /// Sets the tooltip.
    #[must_use]
    pub fn detail(self, detail: impl Into<String>) -> Self {
        let detail = detail.into();
        Self { detail, ..self }
    }

    /// Marks the span as a failure. It is highlighted and numbered, and `why` appears below the lanes.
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

    /// Sets the tooltip.
    #[must_use]
    pub fn detail(self, detail: impl Into<String>) -> Self {
        let detail = detail.into();
        Self { detail, ..self }
    }

    /// Marks the point as a failure, like [`Span::wrong`].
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

    /// Sets the tooltip.
    #[must_use]
    pub fn detail(self, detail: impl Into<String>) -> Self {
        let detail = detail.into();
        Self { detail, ..self }
    }

    /// Marks the message as lost; `to` is where and when it would have arrived.
    #[must_use]
    pub fn lost(self) -> Self {
        Self { lost: true, ..self }
    }
}

/// Values over time, from left to right, with shaded windows.
#[derive(Clone, Debug)]
pub struct Chart {
    unit: String,
    logarithmic: bool,
    series: Vec<Series>,
    windows: Vec<Window>,
}

/// A named sequence of values.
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

/// A shaded interval of a chart, such as a fault.
#[derive(Clone, Debug)]
pub struct Window {
    from: Duration,
    to: Option<Duration>,
    label: String,
}

impl Chart {
    /// An empty chart. `unit` labels the axis: `operations per second`, `ms`.
    #[must_use]
    pub fn new(unit: impl Into<String>) -> Self {
        Self {
            unit: unit.into(),
            logarithmic: false,
            series: Vec::new(),
            windows: Vec::new(),
        }
    }

    /// Uses a logarithmic axis, as for latencies. Values of zero or less are drawn at the bottom.
    #[must_use]
    pub fn logarithmic(self) -> Self {
        Self {
            logarithmic: true,
            ..self
        }
    }

    /// Adds a series.
    pub fn series(&mut self, series: Series) {
        self.series.push(series);
    }

    /// Adds a shaded window.
    pub fn window(&mut self, window: Window) {
        self.windows.push(window);
    }
}

impl Series {
    /// A scatter plot of values in any order. Coinciding dots are drawn once, so a hundred thousand are fine.
    #[must_use]
    pub fn dots(name: impl Into<String>, figures: Vec<(Duration, f64)>) -> Self {
        Self {
            name: name.into(),
            drawn: Drawn::Dots,
            figures,
        }
    }

    /// A line through the values, in the order given.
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
