//! Who leads the regions where this mount has leases, its frames to them, and what it re-asserts to a new one (P8).
//!
//! Owns what is known of each such region's leadership. A region is *in doubt* from the first sign that its leader is gone
//! (a broken connection, silence, an answer that does not confirm) until some leadership answers: its replicas are all
//! asked meanwhile. A region once leased from is kept in touch with as long as the session lives: its leaders wait for it.
//! Of many, those *rest* that the mount has no use for at present: frames do not name them, so they can go quiet, and only a new
//! or busy leader answers. Views of theirs run out.
//!
//! A split is a change of leader for all pieces (P5). Leases belong to places, not to groups: whoever holds a place under the
//! latest epoch is told of them and confirms them.
//!
//! ```text
//!  confirmed ──sign──▶ in doubt: frames to all replicas ──T waits──▶ asserts all to T ──taken──▶ confirmed by T
//! ```

use alloc::collections::btree_map::Entry;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::time::Duration;

use super::lease::term_end;
use crate::client::Client;
use crate::client::port::{LeaseFrame, MessageId, Output};
use crate::client::questions::Route;
use crate::client::regions::RegionMap;
use crate::client::timers::Wake;
use crate::ids::{Epoch, GroupId, NodeId};
use crate::limits::{LEASE_RENEWAL, LEASE_TERM};
use crate::place::{Ino, Place, Places};
use crate::planted;
use crate::request::{Assertion, Hold, Leadership, LeaseSerial, RecallKind, Renewed};
use crate::time::Instant;

/// A frame unanswered for this long is forgotten.
const FRAME_LIFE: Duration = LEASE_TERM;
/// However distant a leader is, it is doubted before its frame is forgotten.
const SILENCE_MAX: Duration = FRAME_LIFE.saturating_sub(LEASE_RENEWAL.saturating_mul(2));
/// While a region is in doubt its replicas are asked this often.
const PROBE_PAUSE: Duration = Duration::from_millis(100);
/// Grants that arrive within this time share one early renewal.
const EARLY_RENEWAL: Duration = Duration::from_millis(20);
/// With more leases in a region a frame would be too big. A mount lets those go that it does not use; with more in use it
/// asserts nothing, and the new leader waits its term.
const HOLDS_MAX: usize = 10_000;

/// So few regions never rest: what is known of them is worth more than their silence.
const FEW: usize = 8;
/// A region rests when it has granted nothing for so long, and none of its files is in use.
const REST_AFTER: Duration = Duration::from_secs(10);

/// What is known of one region's leadership.
#[derive(Clone, Copy, Debug)]
struct Led {
    /// The latest heard of: grants and recalls of earlier ones count no more.
    term: u64,
    node: NodeId,
    /// It led when asked then.
    heard: Instant,
    in_doubt: bool,
    /// When it was last asked for a lease or a view.
    used: Instant,
    /// The epoch of that term, ...
    epoch: Epoch,
    /// ... and places that the region holds under it.
    places: Places,
    /// What it held when this mount first had to do with it: all regions that come of it wait for this mount too.
    reach: Places,
}

impl Led {
    /// A region of which no leadership has been heard yet.
    const fn new(node: NodeId, heard: Instant, epoch: Epoch, places: Places) -> Self {
        Self {
            term: Leadership::before(epoch),
            node,
            heard,
            in_doubt: false,
            used: heard,
            epoch,
            places,
            reach: places,
        }
    }

    /// It has been split: all that is sure is that it keeps its first place.
    const fn outlive(&mut self) {
        self.epoch = Epoch(self.epoch.0.saturating_add(1));
        self.term = Leadership::before(self.epoch);
        self.places.end = self.places.start + 1;
    }
}

/// A frame under way.
#[derive(Debug)]
struct Frame {
    node: NodeId,
    sent: Instant,
    /// Which regions it names.
    regions: BTreeSet<GroupId>,
    /// What it asserts, to which leadership.
    asserted: BTreeMap<Leadership, BTreeMap<Ino, LeaseSerial>>,
}

/// All leaders that this mount has to do with.
#[derive(Debug, Default)]
pub(super) struct Leaders {
    led: BTreeMap<GroupId, Led>,
    frames: BTreeMap<MessageId, Frame>,
    frames_at: Option<Instant>,
}

impl Leaders {
    /// Whether a later leadership of a place is known.
    pub(super) fn is_deposed_at(&self, place: Place, term: u64) -> bool {
        let mut leds = self.led.values();
        leds.any(|led| term < led.term && led.places.contains(place))
    }

    /// Whether a leadership of these places under this epoch is known to be over.
    fn is_over(&self, by: Leadership, epoch: Epoch, places: Places) -> bool {
        let succeeds = |led: &Led| epoch < led.epoch && led.places.overlap(places).is_some();
        match self.led.get(&by.group) {
            Some(led) => by.term < led.term,
            None => self.led.values().any(succeeds),
        }
    }
}

impl Client {
    /// A grant came: false when its leadership is over. A successor may have been told already what is held here, without
    /// this one.
    pub(in super::super) fn granted_by(&mut self, route: &Route, term: u64) -> bool {
        let by = Leadership {
            group: route.group,
            term,
        };
        if self.files.leaders.is_over(by, route.epoch, route.places) {
            return false;
        }
        if self.leads(
            by,
            Led::new(route.node, route.sent, route.epoch, route.places),
        ) {
            self.send_frames_soon();
        }
        self.leased_from(route);
        true
    }

    /// A region was asked for a lease at a node that leads it: its leaders may wait for this mount from now on.
    pub(in super::super) fn leased_from(&mut self, route: &Route) {
        let unknown = match self.files.leaders.led.entry(route.group) {
            Entry::Occupied(known) => return known.into_mut().used = self.now.mono,
            Entry::Vacant(unknown) => unknown,
        };
        unknown.insert(Led::new(route.node, route.sent, route.epoch, route.places));
        self.send_frames_soon();
        // It may have been split since it answered.
        self.follow_splits();
    }

    /// The map has changed: new regions that came of one that this mount is in touch with wait for it, and are asked at once.
    pub(in super::super) fn follow_splits(&mut self) {
        let leds = &self.files.leaders.led;
        let mut born = Vec::new();
        for line in self
            .regions
            .meta_lines()
            .filter(|line| !leds.contains_key(&line.group))
        {
            let descends = leds.values().any(|led| led.reach.covers(line.places));
            if let Some(node) = RegionMap::node_for(line, None).filter(|_| descends) {
                let led = Led::new(node, self.now.mono, line.epoch, line.places);
                born.push((
                    line.group,
                    Led {
                        in_doubt: true,
                        ..led
                    },
                ));
            }
        }
        if !born.is_empty() {
            self.files.leaders.led.extend(born);
            self.send_frames_soon();
        }
    }

    /// A leadership was heard of that is not over, as far as known; true when it is a new one.
    fn leads(&mut self, by: Leadership, heard: Led) -> bool {
        let before = self.files.leaders.led.get(&by.group).copied();
        let is_new = before.is_none_or(|led| led.term < by.term);
        let led = Led {
            term: by.term,
            heard: before.map_or(heard.heard, |led| led.heard.max(heard.heard)),
            reach: before.map_or(heard.reach, |led| led.reach),
            used: before.map_or(heard.used, |led| led.used),
            ..heard
        };
        self.files.leaders.led.insert(by.group, led);
        if is_new {
            self.views.led(by);
            self.outlive(led.epoch, led.places);
            if let Some(gone) = before.filter(|gone| gone.in_doubt && gone.node != led.node) {
                self.regions.pass_over(gone.node);
            }
            self.regions.served_by(by.group, led.node);
            self.hurry(by.group, led.node);
        }
        is_new
    }

    /// These places have this epoch: whoever led any of them under an earlier one is deposed, whatever its group. What it has
    /// shown is forgotten, and what it has granted counts only as far as it has come by now.
    fn outlive(&mut self, epoch: Epoch, places: Places) {
        let mut split = Vec::new();
        for (group, led) in &mut self.files.leaders.led {
            if led.epoch < epoch && led.places.overlap(places).is_some() {
                led.outlive();
                split.push((*group, *led));
            }
        }
        for (group, Led { term, node, .. }) in split {
            if !planted!("view_outlives_split") {
                self.views.led(Leadership { group, term });
            }
            self.doubt(group, node);
        }
        self.outlive_flights(epoch, places);
    }

    /// The leader that `node` was is perhaps gone.
    fn doubt_node(&mut self, node: NodeId) {
        let of = |(group, led): (&GroupId, &Led)| {
            (led.node == node && !self.rests(led)).then_some(*group)
        };
        let groups: Vec<GroupId> = self.files.leaders.led.iter().filter_map(of).collect();
        for group in groups {
            self.doubt(group, node);
        }
    }

    /// The leadership of `group` at `node` is perhaps over: its replicas are asked until one of them leads.
    pub(in super::super) fn doubt(&mut self, group: GroupId, node: NodeId) {
        if let Some(led) = self.files.leaders.led.get_mut(&group)
            && led.node == node
            && !led.in_doubt
        {
            led.in_doubt = true;
            self.send_frames_soon();
            // Its replicas may be elsewhere by now.
            self.want_map();
        }
    }

    /// A grant has arrived. If that used up much of its term, the regular renewal could come too late.
    pub(super) fn renew_grant(&mut self, route: &Route) {
        let now = self.now.mono;
        let is_old = now.since(route.sent) >= LEASE_RENEWAL;
        if is_old && self.files.leaders.frames_at > Some(now + EARLY_RENEWAL) {
            self.files.leaders.frames_at = Some(now + EARLY_RENEWAL);
            self.timers.set(now + EARLY_RENEWAL, Wake::Leases);
        }
        self.drive_leases();
    }

    fn send_frames_soon(&mut self) {
        self.files.leaders.frames_at = None;
        self.timers.set(self.now.mono, Wake::Leases);
    }

    /// Sends a lease frame to each leader, and to whoever may have become one, when it is time.
    pub(in super::super) fn drive_leases(&mut self) {
        let now = self.now.mono;
        if self.files.leaders.frames_at.is_some_and(|at| now < at) {
            return;
        }
        if self.files.leaders.led.is_empty() {
            return;
        }
        if self.session.live().is_none() {
            return self.timers.set(now + LEASE_RENEWAL, Wake::Leases);
        }
        self.doubt_the_silent();
        let leaders = &self.files.leaders;
        let mut nodes: BTreeSet<NodeId> = leaders.led.values().map(|led| led.node).collect();
        // A new leader waits for this mount, and nobody tells it of the one of a region that rests.
        let unsure = |(_, led): &(&GroupId, &Led)| led.in_doubt || self.rests(led);
        for (group, _) in leaders.led.iter().filter(unsure) {
            nodes.extend(self.regions.replicas(*group));
        }
        let pause = match leaders.led.values().any(|led| led.in_doubt) {
            true => PROBE_PAUSE,
            false => LEASE_RENEWAL,
        };
        for node in nodes {
            self.send_frame(node, Vec::new());
        }
        self.files.leaders.frames_at = Some(now + pause);
        self.timers.set(now + pause, Wake::Leases);
    }

    fn rests(&self, led: &Led) -> bool {
        self.files.leaders.led.len() > FEW
            && !led.in_doubt
            && self.now.mono.since(led.used) >= REST_AFTER
            && self.files.at(led.places).next().is_none()
    }

    /// Who does not answer a frame within a renewal is perhaps gone.
    fn doubt_the_silent(&mut self) {
        let now = self.now.mono;
        let leaders = &mut self.files.leaders;
        leaders
            .frames
            .retain(|_, frame| now.since(frame.sent) < FRAME_LIFE);
        let mut silent = Vec::new();
        for frame in leaders.frames.values() {
            for (group, led) in &leaders.led {
                let unheard = led.node == frame.node && led.heard <= frame.sent;
                if unheard
                    && frame.regions.contains(group)
                    && now.since(frame.sent)
                        >= self
                            .links
                            .timeout(frame.node, LEASE_RENEWAL)
                            .min(SILENCE_MAX)
                {
                    silent.push((*group, led.node));
                }
            }
        }
        for (group, node) in silent {
            self.doubt(group, node);
        }
    }

    fn send_frame(&mut self, node: NodeId, assertions: Vec<Assertion>) {
        let Some(live) = self.session.live() else {
            return;
        };
        let message = self.questions.fresh_message();
        let mut asserted = BTreeMap::new();
        for assertion in &assertions {
            let holds = assertion.holds.iter();
            let holds = holds.map(|hold| (hold.ino, hold.claim.serial)).collect();
            asserted.insert(assertion.to, holds);
        }
        let named = self
            .files
            .leaders
            .led
            .iter()
            .filter(|(_, led)| !self.rests(led));
        let mut regions: BTreeSet<GroupId> = named.map(|(group, _)| *group).collect();
        regions.extend(asserted.keys().map(|to| to.group));
        let frame = Frame {
            node,
            sent: self.now.mono,
            regions: regions.clone(),
            asserted,
        };
        self.files.leaders.frames.insert(message, frame);
        self.out.push_back(Output::RenewLeases {
            message,
            node,
            frame: LeaseFrame {
                session: live.id,
                renewal: live.renewal,
                regions,
                assertions,
            },
        });
    }

    /// A frame could not be delivered; true when it was one.
    pub(in super::super) fn frame_undelivered(&mut self, message: MessageId) -> bool {
        let Some(frame) = self.files.leaders.frames.remove(&message) else {
            return false;
        };
        self.doubt_node(frame.node);
        true
    }

    /// A node answered a frame.
    pub(in super::super) fn leases_renewed(
        &mut self,
        message: MessageId,
        node: NodeId,
        by: &[Renewed],
    ) {
        let Some(frame) = self.files.leaders.frames.remove(&message) else {
            return;
        };
        if frame.node != node {
            return;
        }
        let mut assertions = Vec::new();
        for renewed in by {
            let by = renewed.by;
            let (epoch, places) = (renewed.epoch, renewed.places);
            let leaders = &self.files.leaders;
            // One that waits for this mount came of a region that it had to do with.
            let concerns = renewed.waits || leaders.led.contains_key(&by.group);
            if !concerns || leaders.is_over(by, epoch, places) {
                continue;
            }
            let is_new = self.leads(by, Led::new(node, frame.sent, epoch, places));
            if is_new && !self.regions.knows(by.group, epoch) {
                self.want_map();
            }
            if renewed.waits {
                assertions.extend(self.assertion(by, places));
            }
            self.confirmed(&frame, renewed);
            for (ino, serial) in &renewed.recalled {
                self.view_recalled(by.group, *ino, *serial);
            }
            let now = self.now.mono;
            self.views.confirmed(by, renewed.epoch, frame.sent, now);
        }
        if !assertions.is_empty() {
            self.send_frame(node, assertions);
        }
        let unconfirmed = |(group, led): (&GroupId, &Led)| {
            let gone = led.node == node
                && frame.regions.contains(group)
                && led.heard <= frame.sent
                && !by.iter().any(|renewed| renewed.by.group == *group);
            gone.then_some(*group)
        };
        let led = self.files.leaders.led.iter();
        let unconfirmed: Vec<GroupId> = led.filter_map(unconfirmed).collect();
        for group in unconfirmed {
            self.doubt(group, node);
        }
    }

    /// Everything this mount has by the grants of earlier leaders of these places.
    fn assertion(&mut self, to: Leadership, places: Places) -> Option<Assertion> {
        let mut holds = self.holds_before(to, places);
        if holds.len() > HOLDS_MAX {
            holds.retain(|hold| !self.file(hold.ino).let_go_if_idle());
        }
        (holds.len() <= HOLDS_MAX).then_some(Assertion { to, holds })
    }

    fn holds_before(&self, to: Leadership, places: Places) -> Vec<Hold> {
        let now = self.now.mono;
        let mut holds = Vec::new();
        for (ino, file) in self.files.at(places) {
            if let Some(hold) = file.hold(*ino, now)
                && hold.claim.serial.term < to.term
            {
                holds.push(hold);
            }
        }
        holds
    }

    /// A leadership has confirmed what it granted and what it has taken up.
    fn confirmed(&mut self, frame: &Frame, renewed: &Renewed) {
        let now = self.now.mono;
        let by = renewed.by;
        let until = term_end(frame.sent);
        let taken: BTreeSet<Ino> = renewed.taken.iter().copied().collect();
        let asserted = frame.asserted.get(&by);
        let mut deposed = Vec::new();
        let reach = self.files.leaders.led.get(&by.group).map(|led| led.reach);
        let reach = reach.filter(|_| planted!("parent_confirms_right_half"));
        for (ino, file) in self.files.at_mut(reach.unwrap_or(renewed.places)) {
            // One that has run out may be somebody else's by now: a late confirmation doesn't bring it back.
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
                // What the one before asked is answered to the one that is.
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
            self.assert_anew(ino);
        }
    }
}
