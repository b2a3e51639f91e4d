//! A run as a page to look at: how calls went while things went wrong, and the calls that fit into no order.
//!
//! Owns what is shown. How it is drawn is the crate `timeline`'s business.

use std::collections::BTreeMap;
use std::time::Duration;

use polyfs_model::history::{ClientId, Event};
use polyfs_timeline::{Chart, Kind, LaneId, Page, Scale, Series, Span, Table, Timeline, Window};

use crate::figures::Figures;
use crate::log::{Noted, Timing};
use crate::run::Outcome;
use crate::verdict::{Anomaly, gaps, line};

/// The page as HTML.
pub(crate) fn html(title: &str, outcome: &Outcome) -> String {
    let noted = &outcome.noted;
    let mut page = Page::new(title);
    let verdict = if outcome.is_good() {
        "Good"
    } else {
        "Something is wrong"
    };
    page.add("", format!("{verdict}: {}.", Figures::of(noted)));
    page.add("How long calls took", latencies(noted));
    page.add("Calls that ended well", throughput(noted));
    page.add("The longest waits", waits(noted));
    if !noted.faults.is_empty() {
        page.add("What was done to the cluster", faults(noted));
    }
    if !outcome.findings.is_empty() {
        page.add("What must not be", outcome.findings.join("\n\n"));
    }
    for anomaly in &outcome.anomalies {
        page.add(&anomaly.title, order(anomaly));
    }
    page.to_html()
}

const fn at(nanos: u64) -> Duration {
    Duration::from_nanos(nanos)
}

fn shade(chart: &mut Chart, noted: &Noted) {
    for fault in &noted.faults {
        chart.window(Window::new(at(fault.from), Some(at(fault.to)), &fault.what));
    }
}

fn latencies(noted: &Noted) -> Chart {
    let mut chart = Chart::new("ms").logarithmic();
    shade(&mut chart, noted);
    let took = |timing: &Timing| {
        let returned = timing.returned?;
        let took = at(returned - timing.invoked).as_secs_f64() * 1e3;
        Some((at(timing.invoked), took))
    };
    let events = noted.history.events().iter().zip(&noted.timings);
    let (known, unknown): (Vec<_>, Vec<_>) = events.partition(|(event, _)| event.ended.is_some());
    for (name, those) in [("ended", known), ("nobody knows the outcome", unknown)] {
        let dots = those
            .into_iter()
            .filter_map(|(_, timing)| took(timing))
            .collect();
        chart.series(Series::dots(name, dots));
    }
    chart
}

fn throughput(noted: &Noted) -> Chart {
    let mut chart = Chart::new("calls or transactions per second");
    shade(&mut chart, noted);
    let mut seconds = BTreeMap::new();
    let ended = noted.timings.iter().filter(|timing| timing.errno.is_none());
    let promised = noted.promises.iter().map(|(at, _)| *at);
    for returned in ended.filter_map(|timing| timing.returned).chain(promised) {
        *seconds.entry(at(returned).as_secs()).or_insert(0_u32) += 1;
    }
    let last = seconds.keys().last().copied().unwrap_or_default();
    let figure = |second: u64| {
        let calls = seconds.get(&second).copied().unwrap_or_default();
        (Duration::from_secs(second), f64::from(calls))
    };
    chart.series(Series::line("calls", (0..=last).map(figure).collect()));
    chart
}

fn time(nanos: u64) -> String {
    format!("{:.1} s", at(nanos).as_secs_f64())
}

fn waits(noted: &Noted) -> Table {
    let mut table = Table::new(["from", "to", "counts as"]);
    for gap in gaps::longest(noted) {
        table.row([time(gap.during.start), time(gap.during.end), gap.words()]);
    }
    table
}

fn faults(noted: &Noted) -> Table {
    let mut table = Table::new(["from", "to", "what"]);
    for fault in &noted.faults {
        table.row([time(fault.from), time(fault.to), fault.what.clone()]);
    }
    table
}

/// The calls that show it, a lane for each mount. Time is the order of things, not their distance.
fn order(anomaly: &Anomaly) -> Timeline {
    let mut timeline = Timeline::new(Scale::Events);
    let mut lanes: BTreeMap<ClientId, LaneId> = BTreeMap::new();
    for (number, event) in anomaly.events.iter().enumerate() {
        let lane = *lanes
            .entry(event.client)
            .or_insert_with(|| timeline.lane("mounts", event.client.0.to_string()));
        timeline.span(lane, span(event, anomaly.stuck.get(&number)));
    }
    timeline
}

fn span(event: &Event, expected: Option<&String>) -> Span {
    let step = Duration::from_millis;
    let name = format!("{:?}", event.call);
    let name = name.split([' ', '{']).next().unwrap_or_default();
    let to = event.ended.as_ref().map(|(to, _)| step(*to));
    let span = Span::new(Kind::Call, step(event.invoked), to, name).detail(line(event));
    match expected {
        Some(expected) => span.wrong(format!("a local filesystem would have said {expected}")),
        None => span,
    }
}
