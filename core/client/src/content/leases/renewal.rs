//! Handles responses to lease frames: extends confirmed leases, and reasserts them to a new leader (P8).

use alloc::vec::Vec;

use polyfs_collections::SortedSet;
use polyfs_schema::ids::{GroupId, NodeId};
use polyfs_schema::place::{Ino, Places};
use polyfs_schema::planted;
use polyfs_schema::request::{Assertion, Hold, Leadership, LeaseSerial, RecallKind, Renewed};

use super::leader_table::{Frame, LeaderState};
use super::{leaders, lease, view_leases};
use crate::content::state::cache::ContentCache;
use crate::content::state::context::ContentContext;
use crate::env::Env;
use crate::port::MessageId;
use crate::routing::term_end;

/// The most leases that one frame reasserts to a region. Idle ones are dropped first; if too many remain, none is
/// reasserted and the new leader waits out the term.
const HOLDS_MAX: usize = 10_000;

/// Handles a node's response to a lease frame.
pub(crate) fn on_response(
    cx: &mut ContentContext<'_>,
    message: MessageId,
    node: NodeId,
    by: &[Renewed],
) {
    let Some(frame) = cx.files.leaders.frames.remove(&message) else {
        return;
    };
    if frame.node != node {
        return;
    }
    cx.files.leaders.dormancy.note_response(node, frame.sent);
    let mut assertions = Vec::new();
    for renewed in by {
        let by = renewed.by;
        let (epoch, places) = (renewed.epoch, renewed.places);
        let leaders = &cx.files.leaders;
        // An untracked region that waits for this mount was split from a tracked one.
        let concerns = renewed.waits || leaders.led.contains_key(&by.group);
        if !concerns || leaders.is_over(by, epoch, places) {
            continue;
        }
        let is_new =
            leaders::observe_leader(cx, by, LeaderState::new(node, frame.sent, epoch, places));
        if is_new && !cx.regions.knows(by.group, epoch) {
            cx.session.update_map(cx.env);
        }
        // While the leader waits for this mount, it admits no other change that could prevent a resend (P24).
        if renewed.waits
            && cx.requests.uncommitted.may_resend(by, places)
            && !planted!("early_resend_overtaken")
        {
            cx.files.leaders.withholds_reassertion = true;
        } else if renewed.waits {
            assertions.extend(assertion(cx.files, cx.env, by, places));
        }
        extend_confirmed(cx, &frame, renewed);
        for (ino, serial) in &renewed.recalled {
            view_leases::on_recall(cx, by.group, *ino, *serial);
        }
        let now = cx.env.now.mono;
        cx.metadata
            .views
            .confirmed(by, renewed.epoch, frame.sent, now);
    }
    if !assertions.is_empty() {
        leaders::send_frame(cx, node, assertions);
    }
    let unconfirmed = |(group, led): (&GroupId, &LeaderState)| {
        let gone = led.node == node
            && frame.regions.contains(group)
            && led.heard <= frame.sent
            && !by.iter().any(|renewed| renewed.by.group == *group);
        gone.then_some(*group)
    };
    let led = cx.files.leaders.led.iter();
    let unconfirmed: Vec<GroupId> = led.filter_map(unconfirmed).collect();
    for group in unconfirmed {
        leaders::suspect(cx, group, node);
    }
}

/// The leases that earlier leaders of these places granted.
fn assertion(
    files: &mut ContentCache,
    env: &Env,
    to: Leadership,
    places: Places,
) -> Option<Assertion> {
    let mut holds = holds_before(files, env, to, places);
    if holds.len() > HOLDS_MAX {
        holds.retain(|hold| !files.file(hold.ino).drop_if_idle());
    }
    (holds.len() <= HOLDS_MAX).then_some(Assertion { to, holds })
}

fn holds_before(files: &ContentCache, env: &Env, to: Leadership, places: Places) -> Vec<Hold> {
    let now = env.now.mono;
    let mut holds = Vec::new();
    for (ino, file) in files.at(places) {
        if let Some(hold) = file.hold(*ino, now)
            && hold.claim.serial.term < to.term
        {
            holds.push(hold);
        }
    }
    holds
}

/// Extends the leases that a leader has granted or adopted.
fn extend_confirmed(cx: &mut ContentContext<'_>, frame: &Frame, renewed: &Renewed) {
    let now = cx.env.now.mono;
    let by = renewed.by;
    let until = term_end(frame.sent);
    let taken: SortedSet<Ino> = renewed.taken.iter().copied().collect();
    let asserted = frame.asserted.get(&by);
    let mut deposed = Vec::new();
    let reach = cx.files.leaders.led.get(&by.group).map(|led| led.reach);
    let reach = reach.filter(|_| planted!("parent_confirms_right_half"));
    for (ino, file) in cx.files.at_mut(reach.unwrap_or(renewed.places)) {
        // A late confirmation does not revive an expired lease: another mount may hold it.
        let Some(held) = file.lease.held.as_mut() else {
            continue;
        };
        if !renewed.places.contains(ino.place()) {
            if reach.is_some_and(|reach| reach.contains(ino.place())) && now < held.until {
                (held.serial, held.until) = (LeaseSerial::taken_up(by.term), until);
            }
            continue;
        }
        if held.until <= now || held.since > frame.sent {
            continue;
        }
        let same = asserted.and_then(|asserted| asserted.get(ino)) == Some(&held.serial);
        if held.serial.term == by.term {
            held.until = held.until.max(until);
        } else if taken.contains(ino) && same {
            held.serial = LeaseSerial::taken_up(by.term);
            held.node = frame.node;
            held.until = held.until.max(until);
            // Acknowledge the old leader's recall to the new one.
            if let Some(recall) = &mut file.lease.recall
                && recall.want != RecallKind::Flush
            {
                recall.serial = held.serial;
            }
        } else if !renewed.waits {
            deposed.push(*ino);
        }
    }
    for ino in deposed {
        reassert(cx, ino);
    }
}

/// Reasserts an unconfirmed lease that is in use, before it expires (P8).
fn reassert(cx: &mut ContentContext<'_>, ino: Ino) {
    let now = cx.env.now.mono;
    let file = cx.files.file(ino);
    let used = file.opens > 0 || !file.is_idle();
    let held = file.lease.held.filter(|held| now < held.until);
    if let Some(held) = held.filter(|_| used) {
        lease::acquire(cx, ino, held.kind);
    }
}
