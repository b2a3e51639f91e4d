//! Draws a run's trace as a timeline and a page.

use std::collections::BTreeMap;
use std::time::Duration;

use polyfs_model::history::Event;
use polyfs_model::toy::{Party, State, Timed, World};
use polyfs_model::words::Names;
use polyfs_timeline::{Arrow, Kind, LaneId, Page, Point, Scale, Section, Span, Table, Timeline};

use super::{Explained, Failure};

type Lanes = BTreeMap<Party, LaneId>;

/// The world as lanes: mounts, then nodes.
pub(super) fn timeline(world: &World, failure: &Failure) -> Timeline {
    let account = world.account();
    let events = world.history().events();
    let names = Names::of(world.root(), events);
    let mut timeline = Timeline::new(Scale::Events);
    let lanes = lanes(&mut timeline, world);
    for call in &account.calls {
        let event = &events[call.event];
        let outcome = names.outcome(event.ended.as_ref().map(|(_, outcome)| outcome));
        let label = format!("{}\n=> {outcome}", names.call(&event.call));
        let mut span = Span::new(Kind::Call, at(call.from), call.to.map(at), label);
        let mut wrong = failure.wrong.iter();
        if let Some((_, why)) = wrong.find(|(wrong, _)| is_of(wrong, event)) {
            span = span.wrong(names.put_into(why));
        }
        timeline.span(lanes[&Party::Mount(event.client)], span);
    }
    for lasting in &account.states {
        if let Some(lane) = lanes.get(&lasting.party) {
            let (kind, label) = match lasting.state {
                State::Leads(group, term) => {
                    let space = format!("{:?}", world.space(group)).to_lowercase();
                    (Kind::Term, format!("{group} {space}, term {term}"))
                }
                State::Down => (Kind::Fault, "down".into()),
                State::CutOff => (Kind::Fault, "cut off".into()),
                State::Still => (Kind::Fault, "stands still".into()),
                State::Dead => (Kind::Fault, "dead".into()),
            };
            let span = Span::new(kind, at(lasting.from), lasting.to.map(at), label);
            timeline.span(*lane, span);
        }
    }
    for moment in &account.moments {
        if let Some(lane) = lanes.get(&moment.party) {
            let point = Point::new(at(moment.at), &moment.what);
            timeline.point(*lane, point.detail(names.put_into(&moment.says)));
        }
    }
    for message in &account.messages {
        if let (Some(from), Some(to)) = (lanes.get(&message.from), lanes.get(&message.to)) {
            let (sent, arrives) = ((*from, at(message.sent)), (*to, at(message.arrives)));
            let arrow = Arrow::new(sent, arrives, &message.what);
            let arrow = arrow.detail(names.put_into(&message.says));
            timeline.arrow(if message.lost { arrow.lost() } else { arrow });
        }
    }
    timeline
}

/// A lane for each mount that made a call, and for each node. The master is omitted, because it never fails.
fn lanes(timeline: &mut Timeline, world: &World) -> Lanes {
    let events = world.history().events();
    let callers = world.account().calls.iter();
    let mut parties: Vec<Party> = callers
        .map(|call| Party::Mount(events[call.event].client))
        .collect();
    parties.extend(world.nodes().map(Party::Node));
    parties.sort_unstable();
    parties.dedup();
    let mut lanes = Lanes::new();
    for party in parties {
        let lane = match party {
            Party::Mount(mount) => timeline.lane("mounts", format!("mount {}", mount.0)),
            Party::Node(node) => timeline.lane("nodes", format!("node {}", node.0)),
            Party::Master => continue,
        };
        lanes.insert(party, lane);
    }
    lanes
}

const fn at(nanos: u64) -> Duration {
    Duration::from_nanos(nanos)
}

/// Whether the checked event is this call, or a step of it.
fn is_of(judged: &Event, event: &Event) -> bool {
    (judged.client, judged.invoked) == (event.client, event.invoked)
}

/// One row per call: its time, mount, description and outcome.
pub(super) fn calls(world: &World) -> Vec<[String; 4]> {
    let events = world.history().events();
    let names = Names::of(world.root(), events);
    let row = |call: &Timed| {
        let event = &events[call.event];
        [
            format!("{:.3} s", at(call.from).as_secs_f64()),
            format!("mount {}", event.client.0),
            names.call(&event.call),
            names.outcome(event.ended.as_ref().map(|(_, outcome)| outcome)),
        ]
    };
    world.account().calls.iter().map(row).collect()
}

pub(super) fn page(explained: &Explained, world: &World, timeline: Timeline) -> Page {
    let (seed, weather) = (explained.seed, explained.weather.name());
    let mut page = Page::new(format!("Seed {seed} of {weather} weather, made small"));
    let names = Names::of(world.root(), world.history().events());
    page.add(
        "",
        Section::Verbatim(names.put_into(&explained.failure.text)),
    );
    page.add("What happened", timeline);
    let mut table = Table::new(["when", "mount", "call", "ended with"]);
    for call in calls(world) {
        table.row(call);
    }
    page.add("Calls", table);
    let parts = explained.before.named().into_iter();
    let mut table = Table::new(["of the run", "at first", "left"]);
    for ((what, before), (_, after)) in parts.zip(explained.after.named()) {
        table.row([what.to_owned(), before.to_string(), after.to_string()]);
    }
    let runs = explained.runs;
    page.add(
        "What was left out",
        format!("Found in {runs} runs: whatever else is left out, it fails no more, or otherwise."),
    );
    page.add("", table);
    page.add(
        "The whole seed",
        Section::Verbatim(format!(
            "cargo xtask sim --floor machine --weather {weather} --seed {seed}"
        )),
    );
    page
}
