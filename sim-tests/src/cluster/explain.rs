//! Explains a failing seed: finds a smaller plan under which it breaks the same law, and draws that run.
//!
//! Owns what is left out. Whole nodes take another cluster after the least change, and a run takes seconds: so parts of the
//! plan go, not single calls or messages as among core's machines.

mod drawing;

use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::time::Duration;

use polyfs_model::failure::{law, said};
use polyfs_timeline::{Page, Section};

use super::{Plan, Recorders, Run, run_as};

/// Runs that making a seed smaller may take.
const RUNS_MAX: usize = 40;

/// A run that has failed.
struct Failed {
    why: String,
    recorders: Recorders,
    /// Unless it ended in a panic.
    run: Option<Run>,
}

fn attempt(seed: u64, plan: Option<Plan>) -> Option<Failed> {
    let recorders = Recorders::default();
    let run = || run_as(seed, plan, true, recorders.clone());
    let (why, run) = match std::panic::catch_unwind(AssertUnwindSafe(run)) {
        Ok(run) => (run.judge().err()?, Some(run)),
        Err(panic) => (said(panic.as_ref()), None),
    };
    Some(Failed {
        why,
        recorders,
        run,
    })
}

/// Makes a failing seed small and writes its picture: a page, or the timeline alone if `file` ends in .svg. Says what is left.
///
/// # Errors
/// When the file can't be written.
pub fn explain(seed: u64, file: &Path) -> std::io::Result<String> {
    let Some(mut failed) = attempt(seed, None) else {
        return Ok(format!("seed {seed} does not fail when it is run again"));
    };
    let before = size(&failed);
    shrink(failed.recorders.story.plan(), |plan| {
        let same =
            attempt(seed, Some(plan.clone())).filter(|other| law(&other.why) == law(&failed.why));
        same.map(|smaller| failed = smaller).is_some()
    });
    let left = format!("Of {before} are left: {}.", size(&failed));
    let timeline = drawing::timeline(&failed);
    if file.extension().is_some_and(|extension| extension == "svg") {
        std::fs::write(file, timeline.to_svg())?;
    } else {
        let mut page = Page::new(format!("Seed {seed} of clusters, made small"));
        page.add("", left.clone());
        page.add("What happened", timeline);
        page.add("What is wrong", Section::Verbatim(failed.why));
        page.add(
            "Plan and faults",
            Section::Verbatim(failed.recorders.story.to_string()),
        );
        std::fs::write(file, page.to_html())?;
    }
    Ok(format!("{left}\ndrawn: {}", file.display()))
}

fn size(failed: &Failed) -> String {
    let Recorders { notes, story, .. } = &failed.recorders;
    let (nodes, faults, calls) = (
        story.plan().nodes,
        story.faults().len(),
        notes.times().len(),
    );
    format!("{nodes} nodes, {faults} faults and {calls} calls")
}

/// Ways to make a plan smaller. Those come first that leave the beginning of a run as it was.
const LESS: &[fn(&mut Plan)] = &[
    |plan| plan.fills = false,
    |plan| plan.work = Duration::ZERO,
    |plan| plan.rounds /= 2,
    |plan| plan.rounds = plan.rounds.saturating_sub(1),
    |plan| plan.bulk = false,
    |plan| plan.elastic = plan.elastic.map(|groups| groups.min(6)),
    |plan| plan.mount_inside = None,
    |plan| plan.mounts_outside = 1,
    |plan| plan.waypoints = 1,
    |plan| {
        plan.nodes = if plan.nodes > 3 { 3 } else { 1 };
        plan.mount_inside = plan.mount_inside.map(|number| number % plan.nodes);
    },
    |plan| plan.mix.truncate(plan.mix.len().div_ceil(2)),
    |plan| plan.mix = plan.mix.split_off(plan.mix.len() / 2),
];

fn shrink(mut plan: Plan, mut fails: impl FnMut(&Plan) -> bool) -> Plan {
    let mut tried = vec![plan.clone()];
    loop {
        let before = plan.clone();
        for less in LESS {
            let mut smaller = plan.clone();
            less(&mut smaller);
            if tried.len() < RUNS_MAX && !tried.contains(&smaller) {
                tried.push(smaller.clone());
                if fails(&smaller) {
                    plan = smaller;
                }
            }
        }
        if plan == before {
            return plan;
        }
    }
}

#[cfg(test)]
mod tests {
    use polyfs_runtime_sim::World;

    use super::*;

    #[test]
    fn only_what_the_failure_needs_is_left() {
        let mut plan = World::run(1, async |world| Plan::draw(&world));
        plan.nodes = 9;
        let needed = plan.mix[1];
        let small = shrink(plan, |plan| {
            plan.nodes >= 3 && plan.rounds >= 1 && plan.mix.contains(&needed)
        });
        assert_eq!((small.nodes, small.rounds, small.mix), (3, 1, vec![needed]));
    }
}
