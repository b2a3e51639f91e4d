//! Tracks the leaders of the regions where this mount holds leases, and sends them lease frames (P8).
//!
//! A leader is *suspected* after a broken connection, a timeout or a response without a confirmation; frames then go to
//! all replicas until one responds as leader. The mount stays in contact with every region that it has leased from,
//! because a new leader waits for it. If there are many, frames omit the idle ones, so that these can become quiescent.
//! An unused mount becomes [dormant](super::dormancy), and sends almost none.
//!
//! A split counts as a leader change for all resulting regions (P5): leases belong to places, not groups.

use alloc::vec::Vec;
use core::time::Duration;

use polyfs_collections::Entry;
use polyfs_collections::{SortedMap, SortedSet};
use polyfs_schema::ids::{Epoch, GroupId, NodeId};
use polyfs_schema::lease::LeaseFrame;
use polyfs_schema::limits::{LEASE_RENEWAL, LEASE_TERM};
use polyfs_schema::place::{Place, Places};
use polyfs_schema::request::{Assertion, Leadership};
use polyfs_schema::time::Instant;

use super::leader_table::{Frame, LeaderState};
use crate::content::state::cache::ContentCache;
use crate::content::state::context::ContentContext;
use crate::env::Env;
use crate::port::{MessageId, Output};
use crate::routing::{RegionMap, Route};
use crate::timers::Wake;

/// A frame unanswered for this long is forgotten.
const FRAME_LIFE: Duration = LEASE_TERM;
/// However distant a leader is, it is suspected before its frame is forgotten.
const SILENCE_MAX: Duration = FRAME_LIFE.saturating_sub(LEASE_RENEWAL.saturating_mul(2));
/// The interval between frames while a leader is suspected.
const PROBE_PAUSE: Duration = Duration::from_millis(100);
/// Grants that arrive within this time share one early renewal.
const EARLY_RENEWAL: Duration = Duration::from_millis(20);
/// One round of frames in so many goes to all replicas. That gives their nodes a route on which to announce a leader change.
const ROUNDS_PER_ROUTE: u32 = 8;
/// With this many regions or fewer, none counts as idle: their cached views are worth the traffic.
const FEW: usize = 8;
/// A region with no file in use is idle this long after its last grant.
const IDLE_AFTER: Duration = Duration::from_secs(10);

/// Returns false for a grant from a deposed leader: the reassertion to its successor may have omitted it.
pub(super) fn accept_grant(cx: &mut ContentContext<'_>, route: &Route, term: u64) -> bool {
    let by = Leadership {
        group: route.group,
        term,
    };
    if cx.files.leaders.is_over(by, route.epoch, route.places) {
        return false;
    }
    if observe_leader(
        cx,
        by,
        LeaderState::new(route.node, route.sent, route.epoch, route.places),
    ) {
        send_frames_soon(cx.files, cx.env);
    }
    track_region(cx, route);
    true
}

/// Starts tracking a region, whose leaders may wait for this mount from now on.
pub(crate) fn track_region(cx: &mut ContentContext<'_>, route: &Route) {
    cx.files.leaders.dormancy.note_grant(cx.env.now.mono);
    end_dormancy(cx.files, cx.env);
    let unknown = match cx.files.leaders.led.entry(route.group) {
        Entry::Occupied(known) => return known.into_mut().used = cx.env.now.mono,
        Entry::Vacant(unknown) => unknown,
    };
    unknown.insert(LeaderState::new(
        route.node,
        route.sent,
        route.epoch,
        route.places,
    ));
    send_frames_soon(cx.files, cx.env);
    // It may have been split since it answered.
    follow_splits(cx);
}

/// A place in each reachable region that no earlier call has returned in this session.
pub(crate) fn take_uninformed(files: &mut ContentCache) -> Vec<Place> {
    let mut places = Vec::new();
    for (group, led) in &files.leaders.led {
        if !led.suspected && files.leaders.informed.insert(*group) {
            places.push(Place(led.places.start));
        }
    }
    places
}

/// Contacts the regions that were split from tracked ones, because their leaders wait for this mount.
pub(crate) fn follow_splits(cx: &mut ContentContext<'_>) {
    let known = &cx.files.leaders.led;
    let mut born = Vec::new();
    for line in cx
        .regions
        .meta_lines()
        .filter(|line| !known.contains_key(&line.group))
    {
        let descends = known.values().any(|led| led.reach.covers(line.places));
        if let Some(node) = RegionMap::node_for(line, None).filter(|_| descends) {
            let led = LeaderState::new(node, cx.env.now.mono, line.epoch, line.places);
            born.push((
                line.group,
                LeaderState {
                    suspected: true,
                    ..led
                },
            ));
        }
    }
    if !born.is_empty() {
        cx.files.leaders.led.extend(born);
        send_frames_soon(cx.files, cx.env);
    }
}

/// Records a current leader. Returns whether its term is new.
pub(super) fn observe_leader(
    cx: &mut ContentContext<'_>,
    by: Leadership,
    heard: LeaderState,
) -> bool {
    let before = cx.files.leaders.led.get(&by.group).copied();
    let is_new = before.is_none_or(|led| led.term < by.term);
    let led = LeaderState {
        term: by.term,
        heard: before.map_or(heard.heard, |led| led.heard.max(heard.heard)),
        reach: before.map_or(heard.reach, |led| led.reach),
        used: before.map_or(heard.used, |led| led.used),
        ..heard
    };
    cx.files.leaders.led.insert(by.group, led);
    if is_new {
        cx.metadata.views.led(by);
        depose_older_epochs(cx, led.epoch, led.places);
        if let Some(gone) = before.filter(|gone| gone.suspected && gone.node != led.node) {
            cx.regions.avoid_node(gone.node);
        }
        cx.regions.served_by(by.group, led.node);
        cx.requests.redirect_to(cx.regions, by.group, led.node);
    }
    is_new
}

/// Deposes every leader of these places from an earlier epoch: its views are invalidated, and its grants in flight are
/// ignored.
fn depose_older_epochs(cx: &mut ContentContext<'_>, epoch: Epoch, places: Places) {
    let mut split = Vec::new();
    for (group, led) in &mut cx.files.leaders.led {
        if led.epoch < epoch && led.places.overlap(places).is_some() {
            led.outlive();
            split.push((*group, *led));
        }
    }
    for (group, LeaderState { term, node, .. }) in split {
        cx.metadata.views.led(Leadership { group, term });
        suspect(cx, group, node);
    }
    cx.requests.discard_stale_epoch(epoch, places);
}

/// Suspects every leader on `node`.
fn suspect_node(cx: &mut ContentContext<'_>, node: NodeId) {
    let of = |(group, led): (&GroupId, &LeaderState)| {
        (led.node == node && !is_idle(cx.files, cx.env, led)).then_some(*group)
    };
    let groups: Vec<GroupId> = cx.files.leaders.led.iter().filter_map(of).collect();
    for group in groups {
        suspect(cx, group, node);
    }
}

/// Suspects that `node` no longer leads `group`, and polls the replicas until one does.
pub(crate) fn suspect(cx: &mut ContentContext<'_>, group: GroupId, node: NodeId) {
    if let Some(led) = cx.files.leaders.led.get_mut(&group)
        && led.node == node
        && !led.suspected
    {
        led.suspected = true;
        send_frames_soon(cx.files, cx.env);
        // The replicas may have moved.
        cx.session.update_map(cx.env);
    }
}

/// A program has made a call that may use views.
pub(crate) fn note_call(files: &mut ContentCache, env: &mut Env) {
    files.leaders.dormancy.note_use(env.now.mono);
    end_dormancy(files, env);
}

fn end_dormancy(files: &mut ContentCache, env: &mut Env) {
    if files.leaders.dormancy.is_dormant() {
        files.leaders.dormancy.leave();
        send_frames_soon(files, env);
    }
}

/// Whether the mount has nothing to renew but its session.
pub(crate) fn needs_no_frames(files: &ContentCache) -> bool {
    files.leaders.dormancy.is_dormant() || files.leaders.led.is_empty()
}

/// Makes a dormant mount contact the nodes that need a frame: new replicas in the map, and `changed`, which has announced a
/// leader change or lost its connection.
pub(crate) fn review_dormancy(files: &mut ContentCache, env: &mut Env, changed: Option<NodeId>) {
    if files.leaders.dormancy.is_dormant() {
        if let Some(node) = changed {
            files.leaders.dormancy.forget(node);
        }
        send_frames_soon(files, env);
    }
}

/// A node has announced a leader change. A new leader holds back other mounts' requests until this one has reasserted its
/// leases, so the frame that finds it does not wait for the next renewal. The announcements of many regions share one.
pub(crate) fn on_announcement(cx: &mut ContentContext<'_>, node: NodeId) {
    if cx.files.leaders.dormancy.is_dormant() {
        review_dormancy(cx.files, cx.env, Some(node));
    } else {
        cx.files.leaders.announced.insert(node);
        send_frames_by(cx, cx.env.now.mono + PROBE_PAUSE / 2);
    }
}

fn send_frames_by(cx: &mut ContentContext<'_>, at: Instant) {
    if cx.files.leaders.frames_at > Some(at) {
        cx.files.leaders.frames_at = Some(at);
        cx.env.timers.set(at, Wake::Leases);
    }
}

/// A dormant mount still sends requests, such as responses to recalls. One that has to wait needs frames: the leader counts
/// that time only while its leadership is confirmed.
pub(crate) fn watch_requests(cx: &mut ContentContext<'_>) {
    let check_at = cx.env.now.mono + LEASE_RENEWAL;
    if cx.files.leaders.dormancy.is_dormant() && !has_no_work(cx) {
        send_frames_by(cx, check_at);
    }
}

fn has_no_work(cx: &ContentContext<'_>) -> bool {
    cx.files.by_ino.is_empty() && cx.requests.is_idle()
}

/// Sends frames to the leaders and replicas that would not announce a leader change.
fn drive_dormant(cx: &mut ContentContext<'_>) {
    let now = cx.env.now.mono;
    let next_round = cx.files.leaders.dormancy.enter(now);
    let leaders = &cx.files.leaders;
    let mut nodes = SortedSet::new();
    for (group, led) in &leaders.led {
        let all = cx.regions.replicas(*group).chain([led.node]);
        nodes.extend(all.filter(|node| !leaders.dormancy.is_watching(*node)));
    }
    for node in nodes {
        send_frame(cx, node, Vec::new());
    }
    let at = match cx.files.leaders.frames.is_empty() {
        true => next_round,
        false => now + LEASE_RENEWAL,
    };
    cx.files.leaders.frames_at = Some(at);
    cx.env.timers.set(at, Wake::Leases);
}

/// A grant has arrived. If that used up much of its term, the regular renewal could come too late.
pub(super) fn renew_grant(cx: &mut ContentContext<'_>, route: &Route) {
    let now = cx.env.now.mono;
    if now.since(route.sent) >= LEASE_RENEWAL {
        send_frames_by(cx, now + EARLY_RENEWAL);
    }
    drive(cx);
}

/// Changes that had early replies are committed, so a reassertion that waited for them may follow (P24).
pub(crate) fn resume_reassertion(files: &mut ContentCache, env: &mut Env) {
    if core::mem::take(&mut files.leaders.withholds_reassertion) {
        send_frames_soon(files, env);
    }
}

fn send_frames_soon(files: &mut ContentCache, env: &mut Env) {
    files.leaders.frames_at = None;
    env.timers.set(env.now.mono, Wake::Leases);
}

/// Sends the lease frames that are due, to leaders and their possible successors.
pub(crate) fn drive(cx: &mut ContentContext<'_>) {
    let now = cx.env.now.mono;
    if cx.files.leaders.frames_at.is_some_and(|at| now < at) {
        return;
    }
    // A rescuer's frame would renew leases that nobody uses, and tell a new leader that their writes need no fence.
    if cx.files.leaders.led.is_empty() || cx.env.is_rescuer() {
        return;
    }
    if cx.session.live().is_none() {
        return cx.env.timers.set(now + LEASE_RENEWAL, Wake::Leases);
    }
    suspect_unresponsive(cx);
    let is_suspicious = cx.files.leaders.led.values().any(|led| led.suspected);
    if cx.env.minimises_idle_traffic
        && !is_suspicious
        && cx.files.leaders.dormancy.is_unused(now)
        && has_no_work(cx)
    {
        return drive_dormant(cx);
    }
    cx.files.leaders.dormancy.leave();
    let mut nodes = core::mem::take(&mut cx.files.leaders.announced);
    cx.files.leaders.round = (cx.files.leaders.round + 1) % ROUNDS_PER_ROUTE;
    let leaders = &cx.files.leaders;
    nodes.extend(leaders.led.values().map(|led| led.node));
    // An idle region's new leader also waits for this mount, which would not otherwise find it.
    let unsure = |(_, led): &(&GroupId, &LeaderState)| {
        leaders.round == 0 || led.suspected || is_idle(cx.files, cx.env, led)
    };
    for (group, _) in leaders.led.iter().filter(unsure) {
        nodes.extend(cx.regions.replicas(*group));
    }
    let pause = match is_suspicious {
        true => PROBE_PAUSE,
        false => LEASE_RENEWAL,
    };
    for node in nodes {
        if !(is_suspicious && is_backlogged(cx, node)) {
            send_frame(cx, node, Vec::new());
        }
    }
    cx.files.leaders.frames_at = Some(now + pause);
    cx.env.timers.set(now + pause, Wake::Leases);
}

/// Whether a node owes an overdue response, and has had a frame within the usual interval. Polling would only add to the
/// work that makes it late.
fn is_backlogged(cx: &ContentContext<'_>, node: NodeId) -> bool {
    let frames = cx.files.leaders.frames.values();
    let ages = Vec::from_iter(
        frames
            .filter(|it| it.node == node)
            .map(|it| cx.env.now.mono.since(it.sent)),
    );
    cx.requests.is_reliable
        && ages.iter().any(|age| *age >= LEASE_RENEWAL)
        && ages.iter().any(|age| *age < LEASE_RENEWAL - PROBE_PAUSE)
}

fn is_idle(files: &ContentCache, env: &Env, led: &LeaderState) -> bool {
    files.leaders.led.len() > FEW
        && !led.suspected
        && env.now.mono.since(led.used) >= IDLE_AFTER
        && files.at(led.places).next().is_none()
}

/// Suspects leaders that have not responded to a frame within a renewal interval.
fn suspect_unresponsive(cx: &mut ContentContext<'_>) {
    let now = cx.env.now.mono;
    let leaders = &mut cx.files.leaders;
    leaders
        .frames
        .retain(|_, frame| now.since(frame.sent) < FRAME_LIFE);
    let mut silent = Vec::new();
    for frame in leaders.frames.values() {
        // This runs once an interval, so a LAN's round trips must not postpone the suspicion by a whole one.
        let timeout = cx.env.links.timeout(frame.node, LEASE_RENEWAL);
        let limit = (timeout.saturating_sub(PROBE_PAUSE)).clamp(LEASE_RENEWAL, SILENCE_MAX);
        for (group, led) in &leaders.led {
            let unheard = led.node == frame.node && led.heard <= frame.sent;
            if unheard && frame.regions.contains(group) && now.since(frame.sent) >= limit {
                silent.push((*group, led.node));
            }
        }
    }
    for (group, node) in silent {
        suspect(cx, group, node);
    }
}

pub(super) fn send_frame(cx: &mut ContentContext<'_>, node: NodeId, assertions: Vec<Assertion>) {
    let Some(live) = cx.session.live() else {
        return;
    };
    let message = cx.env.next_message();
    let mut asserted = SortedMap::new();
    for assertion in &assertions {
        let holds = assertion.holds.iter();
        let holds = holds.map(|hold| (hold.ino, hold.claim.serial)).collect();
        asserted.insert(assertion.to, holds);
    }
    let named = cx
        .files
        .leaders
        .led
        .iter()
        .filter(|(_, led)| !is_idle(cx.files, cx.env, led));
    let mut regions: SortedSet<GroupId> = named.map(|(group, _)| *group).collect();
    regions.extend(asserted.keys().map(|to| to.group));
    let frame = Frame {
        node,
        sent: cx.env.now.mono,
        regions: regions.clone(),
        asserted,
    };
    cx.files.leaders.frames.insert(message, frame);
    cx.env.out.push_back(Output::RenewLeases {
        message,
        node,
        frame: LeaseFrame {
            session: live.id,
            renewal: live.renewal,
            regions: regions.into_iter().collect(),
            assertions,
        },
    });
}

/// Handles a failed delivery if the message was a lease frame, and returns whether it was.
pub(crate) fn frame_undelivered(cx: &mut ContentContext<'_>, message: MessageId) -> bool {
    let Some(frame) = cx.files.leaders.frames.remove(&message) else {
        return false;
    };
    cx.files.leaders.dormancy.forget(frame.node);
    suspect_node(cx, frame.node);
    true
}

/// Keeps the leases alive at their leaders, without reasserting or returning any.
pub(crate) fn keep_alive(cx: &mut ContentContext<'_>) {
    let nodes: SortedSet<NodeId> = cx.files.leaders.led.values().map(|led| led.node).collect();
    for node in nodes {
        send_frame(cx, node, Vec::new());
    }
}
