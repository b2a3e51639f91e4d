//! Draws charts: values over time, from left to right, with shaded windows.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::scale::round_steps;
use crate::svg::{CHARACTER, LINE, Svg, number, point};
use crate::{Chart, Drawn, Series, Window};

/// The width of the plot area.
const WIDTH: f64 = 900.0;
const HEIGHT: f64 = 240.0;
const LEFT: f64 = 64.0;
const TOP: f64 = 18.0;
/// Rows for the labels of windows that are close to each other.
const ROWS: usize = 3;
/// The number of colours in `style.css`.
const COLOURS: usize = 6;

pub(crate) fn draw(chart: &Chart) -> String {
    let field = Field::of(chart);
    let mut svg = Svg::default();
    svg.text("faint", (4.0, 12.0), &chart.unit);
    for window in &chart.windows {
        let (from, to) = field.window(window);
        let size = ((to - from).max(1.0), HEIGHT);
        svg.rect("fault", (from, TOP), size, &window.label);
    }
    field.axes(&mut svg);
    for (index, series) in chart.series.iter().enumerate() {
        let colour = format!("s{}", index % COLOURS);
        match series.drawn {
            Drawn::Dots => field.dots(&mut svg, series, &format!("dots {colour}")),
            Drawn::Line => field.line(&mut svg, series, &format!("line {colour}")),
        }
    }
    label_windows(&mut svg, &field, &chart.windows);
    let height = TOP + HEIGHT + 2.5 * LINE;
    legend(&mut svg, &chart.series, height);
    svg.embedded((LEFT + WIDTH + 40.0, height + LINE))
}

/// The plot area, which maps times and values to coordinates.
struct Field {
    from: f64,
    to: f64,
    low: f64,
    high: f64,
    logarithmic: bool,
}

impl Field {
    fn of(chart: &Chart) -> Self {
        let figures = || chart.series.iter().flat_map(|series| &series.figures);
        let ends = |window: &Window| [Some(window.from), window.to];
        let windows = chart.windows.iter().flat_map(ends).flatten();
        let times = figures().map(|(at, _)| *at).chain(windows);
        let times: Vec<f64> = times.map(|at| at.as_secs_f64()).collect();
        let (from, to) = ends_of(times.iter().copied()).unwrap_or((0.0, 1.0));
        let sizes = figures().map(|(_, size)| *size);
        let sizes = sizes.filter(|size| size.is_finite());
        let (low, high) = if chart.logarithmic {
            let (low, high) = ends_of(sizes.filter(|size| *size > 0.0)).unwrap_or((1.0, 10.0));
            (low.log10().floor(), high.log10().ceil())
        } else {
            let (low, high) = ends_of(sizes).unwrap_or((0.0, 1.0));
            // Leave a margin above the highest value.
            (low.min(0.0), high * 1.05)
        };
        Self {
            from,
            to: to.max(from + 1e-9),
            low,
            high: if high > low { high } else { low + 1.0 },
            logarithmic: chart.logarithmic,
        }
    }

    fn x(&self, at: f64) -> f64 {
        LEFT + (at - self.from) / (self.to - self.from) * WIDTH
    }

    fn y(&self, size: f64) -> f64 {
        let size = match self.logarithmic {
            true if size > 0.0 => size.log10(),
            true => self.low,
            false => size,
        };
        let share = (size - self.low) / (self.high - self.low);
        TOP + HEIGHT - share.clamp(0.0, 1.0) * HEIGHT
    }

    fn window(&self, window: &Window) -> (f64, f64) {
        let to = window.to.map_or(self.to, |to| to.as_secs_f64());
        (self.x(window.from.as_secs_f64()), self.x(to))
    }

    fn axes(&self, svg: &mut Svg) {
        let figures = if self.logarithmic {
            let powers = round_steps(self.low, self.high, 8.0).into_iter();
            let powers = powers.filter(|(power, _)| power.fract().abs() < 1e-6);
            powers
                .map(|(power, _)| 10_f64.powf(power))
                .map(|size| (size, number_of(size)))
                .collect()
        } else {
            round_steps(self.low, self.high, 5.0)
        };
        for (size, text) in figures {
            let y = self.y(size);
            svg.line("grid", (LEFT, y), (LEFT + WIDTH, y));
            svg.text("time", (LEFT - 6.0, y + 4.0), &text);
        }
        for (at, text) in round_steps(self.from, self.to, 10.0) {
            let (x, bottom) = (self.x(at), TOP + HEIGHT);
            svg.line("axis", (x, bottom), (x, bottom + 4.0));
            svg.text("tick", (x, bottom + LINE + 3.0), &format!("{text} s"));
        }
        let (left, bottom) = (LEFT, TOP + HEIGHT);
        svg.line("axis", (left, bottom), (left + WIDTH, bottom));
    }

    fn place(&self, (at, size): &(Duration, f64)) -> (f64, f64) {
        (self.x(at.as_secs_f64()), self.y(*size))
    }

    fn dots(&self, svg: &mut Svg, series: &Series, class: &str) {
        let figures = series.figures.iter().filter(|(_, size)| size.is_finite());
        let places = figures.map(|figure| self.place(figure));
        // At most one dot per pixel.
        let dots: BTreeSet<String> = places
            .map(|(x, y)| point("M", (x.round(), y.round())) + "h0")
            .collect();
        let steps: String = dots.into_iter().collect();
        svg.path(class, &steps, &series.name);
    }

    fn line(&self, svg: &mut Svg, series: &Series, class: &str) {
        let figures = series.figures.iter().filter(|(_, size)| size.is_finite());
        let mut steps = String::new();
        for figure in figures {
            let step = if steps.is_empty() { "M" } else { "L" };
            steps += &point(step, self.place(figure));
        }
        svg.path(class, &steps, &series.name);
    }
}

fn ends_of(figures: impl Iterator<Item = f64>) -> Option<(f64, f64)> {
    figures.fold(None, |ends, figure| {
        let (low, high) = ends.unwrap_or((figure, figure));
        Some((low.min(figure), high.max(figure)))
    })
}

/// Formats a power of ten.
fn number_of(size: f64) -> String {
    if size >= 1.0 {
        number(size)
    } else {
        let text = format!("{size:.9}");
        text.trim_end_matches('0').to_owned()
    }
}

/// Labels are at the top of their windows, and move to another row if they would overlap.
fn label_windows(svg: &mut Svg, field: &Field, windows: &[Window]) {
    let mut free = [0.0; ROWS];
    let mut order: Vec<&Window> = windows.iter().collect();
    order.sort_by_key(|window| window.from);
    for window in order {
        let left = field.window(window).0 + 3.0;
        let Some(row) = free.iter().position(|free| *free <= left) else {
            // The label still appears in the window's tooltip.
            continue;
        };
        free[row] = left + width_of(&window.label);
        let rows = u32::try_from(row).map_or(0.0, f64::from);
        let at = (left, TOP + LINE * (rows + 1.0) - 2.0);
        svg.text("beside fault-label", at, &window.label);
    }
}

fn legend(svg: &mut Svg, series: &[Series], base: f64) {
    let mut left = LEFT;
    for (index, series) in series.iter().enumerate() {
        let class = format!("dots s{}", index % COLOURS);
        let at = (left, base - 4.0);
        svg.path(&class, &(point("M", at) + "h8"), "");
        svg.text("faint", (left + 14.0, base), &series.name);
        left += 14.0 + width_of(&series.name) + LINE;
    }
}

fn width_of(text: &str) -> f64 {
    let characters = u32::try_from(text.chars().count()).unwrap_or(u32::MAX);
    f64::from(characters) * CHARACTER
}
