//! The parts that run a simulation, with a process for each seed or batch of sequences.

use anyhow::{Context as _, Result, ensure};
use polyfs_processes::Echo;
use polyfs_processes::metadata::Metadata;

use super::setup::Setup;
use super::suite::{Outcome, Suite};
use crate::sim::{self, Coverage, Finder, Floor};

const SEQUENCE_DEPTH: u8 = 3;
/// Beyond the last sequence. Numbers that no sequence has cost little.
const SEQUENCES_END: u64 = 40_001;
const SEQUENCE_BATCH: u64 = 250;

/// `count` seeds from the part's first one.
pub(super) fn open(
    setup: Setup<'_>,
    floor: Floor,
    metadata: Metadata,
    count: u64,
) -> Result<Suite<'_>> {
    let seeds = setup.first_seed..setup.first_seed + count;
    let command = sim::command_line(floor, None, metadata);
    let replay = move |seed: &str| format!("{command} --seed {seed}");
    let mut suite = Suite::new("seeds", seeds, replay, move || {
        let finder = Finder::build(setup.workspace, floor, None, metadata)?;
        Ok(move |seed: &str, _| run_seed(&finder, seed.parse()?))
    });
    suite.checks_marks = floor.meets_all_marks(count);
    Ok(suite.jobs(sim::cores()))
}

fn run_seed(finder: &Finder, seed: u64) -> Result<Outcome> {
    let finished = finder.attempt(&(seed..seed + 1), Echo::Hide)?;
    if !finished.success() {
        return Ok(Outcome::Failed(sim::why(&finished)));
    }
    let mut coverage = Coverage::default();
    coverage.read(&finished.text);
    Ok(Outcome::Passed { count: 1, coverage })
}

/// All sequences. They are numbered, so there is no seed to draw.
pub(super) fn sequences(setup: Setup<'_>) -> Result<Suite<'_>> {
    let (floor, depth, metadata) = (Floor::Sequence, Some(SEQUENCE_DEPTH), Metadata::Replicated);
    let starts = (1..SEQUENCES_END).step_by(usize::try_from(SEQUENCE_BATCH)?);
    let batches = starts.map(|start| format!("{start}..{}", start + SEQUENCE_BATCH));
    let command = sim::command_line(floor, depth, metadata);
    let replay = move |batch: &str| format!("{command} --release --seeds {batch}");
    let suite = Suite::new("sequences", batches, replay, move || {
        let finder = Finder::build(setup.workspace, floor, depth, metadata)?;
        Ok(move |batch: &str, _| run_batch(&finder, batch))
    });
    Ok(suite.jobs(sim::cores()))
}

fn run_batch(finder: &Finder, batch: &str) -> Result<Outcome> {
    let numbers = sim::parse_range(batch).map_err(anyhow::Error::msg)?;
    let finished = finder.attempt(&numbers, Echo::Hide)?;
    if finished.text.contains(sim::NO_SUCH_SEQUENCE) {
        return Ok(Outcome::passed(0));
    }
    if !finished.success() {
        return Ok(Outcome::Failed(sim::why(&finished)));
    }
    let (ran, all) = sequence_counts(&finished.text)
        .with_context(|| format!("the test printed no count:\n{}", finished.tail()))?;
    ensure!(
        all < SEQUENCES_END,
        "there are {all} sequences; raise SEQUENCES_END"
    );
    Ok(Outcome::passed(ran))
}

/// The numbers in `250 of 39000 sequences: `.
fn sequence_counts(text: &str) -> Option<(u64, u64)> {
    let (before, _) = text.rsplit_once(" sequences: ")?;
    let mut words = before.split_whitespace().rev();
    let all = words.next()?.parse().ok()?;
    Some((words.nth(1)?.parse().ok()?, all))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_count_of_sequences_follows_the_name_of_the_test() {
        let text = "test sequences::seeds ... 250 of 39000 sequences: Effort { cuts: 9 }\nok";
        assert_eq!(sequence_counts(text), Some((250, 39_000)));
        assert_eq!(sequence_counts("running 8 tests"), None);
    }
}
