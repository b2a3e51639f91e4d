//! Shrinks a failing run: fewer calls, faults, lost messages, mounts, nodes and regions, and less time between the
//! remaining steps.
//!
//! This module decides what to remove and in which order. The caller decides whether a run fails.

use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use super::replay::{Again, Course, Draws, MatchBy, Noted, Step, What};
use super::trace::Tell;
use super::world::{Config, World, nanos};

/// A recorded run that can be replayed and shrunk.
#[derive(Clone, Debug)]
pub struct Case {
    config: Config,
    seed: u64,
    draws: Rc<Draws>,
    steps: Vec<Step>,
    match_by: MatchBy,
}

/// The size of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Parts {
    /// Nodes.
    pub nodes: u64,
    /// Regions of each kind.
    pub regions: u32,
    /// Mounts that make calls.
    pub mounts: usize,
    /// Calls.
    pub calls: usize,
    /// Machine faults and splits.
    pub faults: usize,
    /// Lost or delayed messages.
    pub messages: usize,
}

impl Parts {
    /// Each count with its name.
    #[must_use]
    pub fn named(&self) -> [(&'static str, u64); 6] {
        [
            ("calls", self.calls as u64),
            ("faults", self.faults as u64),
            ("lost or late messages", self.messages as u64),
            ("mounts", self.mounts as u64),
            ("nodes", self.nodes),
            ("regions", self.regions.into()),
        ]
    }
}

/// The limits to try for the gaps between steps. The first that still fails is kept.
const GAPS: [Duration; 5] = [
    Duration::from_millis(2),
    Duration::from_millis(20),
    Duration::from_millis(200),
    Duration::from_secs(1),
    Duration::from_secs(3),
];

/// Whether a step is of a kind.
type Kind = fn(&Step) -> bool;

/// The orders in which kinds of steps are removed. Neither always gives the smaller run.
const ORDERS: [[Kind; 3]; 2] = [
    [is_call, is_fault, is_message],
    [is_message, is_fault, is_call],
];

impl Case {
    /// Runs a new world with `run`, and records it, even if `run` catches a panic.
    pub fn of<T>(config: Config, seed: u64, run: impl FnOnce(&mut World) -> T) -> (Self, T) {
        let noted = Course::Noted(Noted::default());
        let mut world = World::under(config.clone(), seed, noted);
        let result = run(&mut world);
        let Course::Noted(Noted { draws, mut steps }) = std::mem::take(&mut world.course) else {
            unreachable!("a world keeps its course");
        };
        let events = world.history.events();
        for step in &mut steps {
            if let What::Call(made) = &mut step.what {
                let ended = events[made.event].ended.as_ref();
                made.outcome = ended.map(|(_, outcome)| outcome.clone());
            }
        }
        let case = Self {
            config,
            seed,
            draws: Rc::new(draws),
            steps,
            match_by: MatchBy::Name,
        };
        (case, result)
    }

    /// A world that replays the run.
    #[must_use]
    pub fn world(&self, tell: Tell) -> World {
        let again = Again::new(Rc::clone(&self.draws), &self.steps, self.match_by);
        let config = Config {
            tell,
            ..self.config.clone()
        };
        World::under(config, self.seed, Course::Again(again))
    }

    /// The size of the run.
    #[must_use]
    pub fn parts(&self) -> Parts {
        let calls = self.steps.iter().filter_map(|step| match &step.what {
            What::Call(made) => Some(made.client),
            _ => None,
        });
        let mut mounts: Vec<_> = calls.collect();
        let calls = mounts.len();
        mounts.sort_unstable();
        mounts.dedup();
        Parts {
            nodes: self.config.nodes,
            regions: self.config.regions,
            mounts: mounts.len(),
            calls,
            faults: self.count(is_fault),
            messages: self.count(is_message),
        }
    }

    /// Removes as much as possible while `fails` holds, in at most `runs_max` runs. Returns the number of runs.
    pub fn shrink(&mut self, runs_max: u32, mut fails: impl FnMut(&mut World) -> bool) -> u32 {
        let mut runs = 0;
        let mut fails = |case: &Self| {
            let may = runs < runs_max;
            runs += u32::from(may);
            may && fails(&mut case.world(Tell::Nothing))
        };
        let shrunk = ORDERS.map(|order| {
            let mut case = self.clone();
            case.shrink_in(order, &mut fails);
            case
        });
        let smallest = shrunk.into_iter().min_by_key(|case| case.steps.len());
        *self = smallest.expect("there are orders");
        runs
    }

    fn shrink_in(&mut self, order: [Kind; 3], fails: &mut impl FnMut(&Self) -> bool) {
        loop {
            let before = self.parts();
            for kind in order {
                self.leave_out(kind, fails);
            }
            self.take_fewer(fails);
            // Shorten the gaps last: between close steps, any other may become necessary merely for the time that it
            // takes.
            if self.parts() == before && !self.pull_together(fails) && !self.match_by_kind(fails) {
                return;
            }
        }
    }

    /// A step may seem necessary only because it gives a lost message its name. So this matches the remaining messages
    /// by kind instead, all together and then one by one.
    fn match_by_kind(&mut self, fails: &mut impl FnMut(&Self) -> bool) -> bool {
        let count = self.count(is_message);
        if self.match_by == MatchBy::Kind || count == 0 {
            return false;
        }
        let mut other = self.clone();
        other.match_by = MatchBy::Kind;
        let alone = |number| {
            let others = other.without(is_message, number + 1..count);
            others.without(is_message, 0..number)
        };
        let alone = (0..count).rev().map(alone);
        let better = std::iter::once(other.clone()).chain(alone).find(fails);
        let found = better.is_some();
        *self = better.unwrap_or_else(|| self.clone());
        found
    }

    fn count(&self, of: Kind) -> usize {
        self.steps.iter().filter(|step| of(step)).count()
    }

    /// Removes steps of one kind: all, then halves, down to single ones.
    fn leave_out(&mut self, of: Kind, fails: &mut impl FnMut(&Self) -> bool) {
        let mut size = self.count(of);
        while size > 0 {
            // Start from the end, because steps after the failure are the least needed.
            let mut end = self.count(of);
            while end > 0 {
                let begin = end.saturating_sub(size);
                let smaller = self.without(of, begin..end);
                if fails(&smaller) {
                    *self = smaller;
                }
                end = begin;
            }
            size = if size == 1 { 0 } else { size.div_ceil(2) };
        }
    }

    fn without(&self, of: Kind, which: Range<usize>) -> Self {
        let mut number = 0;
        let mut smaller = self.clone();
        smaller.steps.retain(|step| {
            if !of(step) {
                return true;
            }
            number += 1;
            !which.contains(&(number - 1))
        });
        smaller
    }

    fn take_fewer(&mut self, fails: &mut impl FnMut(&Self) -> bool) {
        for nodes in (1..self.config.nodes).step_by(2) {
            let mut smaller = self.clone();
            smaller.config.nodes = nodes;
            if fails(&smaller) {
                *self = smaller;
                break;
            }
        }
        for regions in 1..self.config.regions {
            let mut smaller = self.clone();
            smaller.config.regions = regions;
            if fails(&smaller) {
                *self = smaller;
                break;
            }
        }
    }

    /// Shortens the gaps between steps; false if it cannot.
    fn pull_together(&mut self, fails: &mut impl FnMut(&Self) -> bool) -> bool {
        for gap in GAPS {
            let mut shorter = self.clone();
            let (mut before, mut now) = (0, 0);
            for step in &mut shorter.steps {
                now += (step.at - before).min(nanos(gap));
                before = std::mem::replace(&mut step.at, now);
            }
            if now < before && fails(&shorter) {
                *self = shorter;
                return true;
            }
        }
        false
    }
}

const fn is_call(step: &Step) -> bool {
    matches!(step.what, What::Call(_))
}

const fn is_fault(step: &Step) -> bool {
    matches!(step.what, What::Fault | What::Split)
}

const fn is_message(step: &Step) -> bool {
    matches!(step.what, What::Loss(_) | What::Late(_))
}
