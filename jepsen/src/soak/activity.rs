//! The faults and tasks of rounds: their order, and how often each has run.

use crate::deployment::Deployment;
use anyhow::{Context as _, Result};
use rand::seq::SliceRandom as _;
use rand_chacha::ChaCha8Rng;

type Run = fn(&mut Deployment, &mut ChaCha8Rng) -> Result<()>;

/// A fault or a task. It fails unless it took effect, and leaves nothing behind.
#[derive(Clone, Copy)]
pub(super) struct Activity {
    pub(super) name: &'static str,
    run: Run,
    /// Its effect is permanent, so a repetition would look like a leak.
    runs_once: bool,
    /// It runs beside the writers.
    has_load: bool,
}

impl Activity {
    pub(super) const fn new(name: &'static str, run: Run) -> Self {
        Self {
            name,
            run,
            runs_once: false,
            has_load: true,
        }
    }

    pub(super) const fn without_load(self) -> Self {
        Self {
            has_load: false,
            ..self
        }
    }

    pub(super) const fn once(self) -> Self {
        Self {
            runs_once: true,
            ..self
        }
    }
}

/// Draws activities in cycles, each of which has them all in a random order.
pub(super) struct Deck {
    /// Each activity, and how often it has completed.
    activities: Vec<(Activity, u64)>,
    /// The indices that remain in this cycle.
    cycle: Vec<usize>,
}

impl Deck {
    /// The activities of `table` that `only` names, or all if it is empty.
    pub(super) fn new(table: &[Activity], only: &[String]) -> Self {
        let is_chosen = |it: &&Activity| only.is_empty() || only.iter().any(|name| name == it.name);
        Self {
            activities: table.iter().filter(is_chosen).map(|it| (*it, 0)).collect(),
            cycle: Vec::new(),
        }
    }

    fn draw(&mut self, random: &mut ChaCha8Rng) -> Option<usize> {
        self.refill(random);
        self.cycle.pop()
    }

    /// Whether the next activity runs beside the writers.
    pub(super) fn next_has_load(&mut self, random: &mut ChaCha8Rng) -> bool {
        self.refill(random);
        let next = self.cycle.last();
        next.is_none_or(|index| self.activities[*index].0.has_load)
    }

    fn refill(&mut self, random: &mut ChaCha8Rng) {
        if self.cycle.is_empty() {
            let all = self.activities.iter().enumerate();
            let due = all.filter(|(_, (activity, runs))| !activity.runs_once || *runs == 0);
            self.cycle = due.map(|(index, _)| index).collect();
            self.cycle.shuffle(random);
            // These come first, within the warm-up.
            self.cycle
                .sort_by_key(|index| self.activities[*index].0.runs_once);
        }
    }

    /// Runs the next activity, and returns its name.
    pub(super) fn play(
        &mut self,
        site: &mut Deployment,
        random: &mut ChaCha8Rng,
    ) -> Result<&'static str> {
        let Some(index) = self.draw(random) else {
            return Ok("none");
        };
        let (activity, runs) = &mut self.activities[index];
        (activity.run)(site, random).context(activity.name)?;
        *runs += 1;
        Ok(activity.name)
    }

    /// How often each activity has completed.
    pub(super) fn runs(&self) -> Vec<(&'static str, u64)> {
        let runs = self.activities.iter();
        runs.map(|(activity, runs)| (activity.name, *runs))
            .collect()
    }

    /// Whether every activity has completed at least once.
    pub(super) fn is_covered(&self) -> bool {
        self.activities.iter().all(|(_, runs)| *runs > 0)
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    const TABLE: [Activity; 3] = [
        Activity::new("a", |_, _| Ok(())),
        Activity::new("permanent", |_, _| Ok(())).once(),
        Activity::new("b", |_, _| Ok(())),
    ];

    #[test]
    fn each_cycle_has_every_activity_and_a_permanent_one_runs_only_first() {
        for seed in 0..20 {
            let (mut deck, mut random) = (Deck::new(&TABLE, &[]), ChaCha8Rng::seed_from_u64(seed));
            for round in 0..9 {
                assert_eq!(deck.is_covered(), round >= 3, "seed {seed}");
                let index = deck.draw(&mut random).unwrap();
                assert_eq!(index == 1, round == 0, "seed {seed}");
                deck.activities[index].1 += 1;
            }
            assert_eq!(deck.runs(), [("a", 4), ("permanent", 1), ("b", 4)]);
        }
    }

    #[test]
    fn a_selection_leaves_the_other_activities_out() {
        assert_eq!(Deck::new(&TABLE, &["b".into()]).runs(), [("b", 0)]);
        let mut empty = Deck::new(&TABLE, &["other".into()]);
        assert_eq!(empty.draw(&mut ChaCha8Rng::seed_from_u64(1)), None);
    }
}
