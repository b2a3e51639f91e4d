//! A failed run as a timeline: all faults and terms, and the calls and frames that came just before what is wrong.

use std::time::Duration;

use polyfs_collections::SortedMap;
use polyfs_model::words::Names;
use polyfs_schema::place::Ino;
use polyfs_timeline::{Arrow, Kind, LaneId, Point, Scale, Span, Timeline};

use super::Failed;
use crate::cluster::faults::Scope;
use crate::cluster::programs::INSIDE;
use crate::verdict;
use crate::workload::Seat;

/// A run has thousands of calls, and a hundred times as many frames.
const CALLS_SHOWN: usize = 12;
const FRAMES_SHOWN: usize = 30;

pub(super) fn timeline(failed: &Failed) -> Timeline {
    let (story, laws) = (&failed.recorders.story, &failed.recorders.laws);
    let (plan, mut timeline) = (story.plan(), Timeline::new(Scale::Events));
    let all = timeline.lane("cluster", "all");
    let mut lanes = |what: &str, count: usize| -> Vec<LaneId> {
        let lane = |number| timeline.lane(format!("{what}s"), format!("{what} {number}"));
        (0..count).map(lane).collect()
    };
    let (waypoints, nodes) = (lanes("waypoint", plan.waypoints), lanes("node", plan.nodes));
    let mounts = lanes("mount", plan.mounts_outside);
    let mut seats: SortedMap<_, _> = (0..).map(Seat).zip(mounts.iter().copied()).collect();
    seats.extend(plan.mount_inside.map(|node| {
        (
            INSIDE,
            timeline.lane("mounts", format!("mount in node {node}")),
        )
    }));
    for struck in story.faults() {
        let is_of_one = struck.fault.scope() == Scope::Node || struck.fault.needs_others();
        let span = Span::new(
            Kind::Fault,
            struck.from,
            struck.to,
            format!("{:?}", struck.fault),
        );
        timeline.span(if is_of_one { nodes[struck.node] } else { all }, span);
    }
    for (at, what) in story.remarks() {
        timeline.point(all, Point::new(at, what));
    }
    for ((node, group, term), (from, to)) in laws.terms() {
        let span = Span::new(Kind::Term, from, Some(to), format!("{group}, term {term}"));
        timeline.span(nodes[node], span);
    }
    let broken = laws.broken().into_iter().min_by_key(|(_, at)| *at);
    if let Some((what, at)) = &broken {
        timeline.point(all, Point::new(*at, "a law is broken").wrong(what));
    }
    let until = calls(&mut timeline, failed, &seats, broken.map(|(_, at)| at));
    if let Some(run) = &failed.run {
        let frames = frames(&run.text, &[waypoints, nodes, mounts].concat(), until);
        frames
            .into_iter()
            .rev()
            .take(FRAMES_SHOWN)
            .for_each(|frame| timeline.arrow(frame));
    }
    timeline
}

/// Draws those that fit nowhere and the last ones before; returns when it went wrong.
fn calls(
    timeline: &mut Timeline,
    failed: &Failed,
    seats: &SortedMap<Seat, LaneId>,
    broken: Option<Duration>,
) -> Duration {
    let notes = &failed.recorders.notes;
    let (history, times) = (notes.history(), notes.times());
    let root = failed.run.as_ref().map(|run| run.root);
    let misfits = root
        .map(|root| verdict::misfits(&history, root))
        .unwrap_or_default();
    let why = |number: usize| {
        let invoked = history.events()[number].invoked;
        misfits.iter().find(|(misfit, _)| misfit.invoked == invoked)
    };
    let last = times
        .iter()
        .filter_map(|(number, (_, to))| why(*number).and(*to))
        .max();
    let until = last.or(broken).unwrap_or(Duration::MAX);
    let names = Names::of(root.unwrap_or(Ino(0)), history.events());
    let before = times.iter().rev().filter(|(_, (from, _))| *from <= until);
    for (age, (number, (from, to))) in before.enumerate() {
        let event = &history.events()[*number];
        let outcome = names.outcome(event.ended.as_ref().map(|(_, outcome)| outcome));
        let span = Span::new(
            Kind::Call,
            *from,
            *to,
            format!("{}\n=> {outcome}", names.call(&event.call)),
        );
        let lane = seats[&notes.seat_of(event.client)];
        match why(*number) {
            Some((_, why)) => timeline.span(
                lane,
                span.wrong(format!("A filesystem answers: {}", names.put_into(why))),
            ),
            None if age < CALLS_SHOWN => timeline.span(lane, span),
            None => {}
        }
    }
    until
}

/// What a trace says has arrived by then. It numbers machines from 1, in the order of their making.
fn frames(trace: &[String], machines: &[LaneId], until: Duration) -> Vec<Arrow> {
    let mut ends = SortedMap::new();
    let lane = |machine: &str| machines.get(machine.parse::<usize>().ok()? - 1).copied();
    let arrows =
        trace.iter().filter_map(
            |line| match line.split_whitespace().collect::<Vec<_>>()[..] {
                [_, "connect", connection, one, other] => {
                    ends.insert(connection, [one, other]);
                    None
                }
                [at, "deliver", connection, to, ..] => {
                    let at = Duration::from_nanos(at.parse().ok()?);
                    let from = ends.get(connection)?.iter().find(|end| **end != to)?;
                    (at <= until).then_some(Arrow::new((lane(from)?, at), (lane(to)?, at), "frame"))
                }
                _ => None,
            },
        );
    arrows.collect()
}
