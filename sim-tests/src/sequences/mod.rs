//! Every short sequence of operations on a small tree, with a power cut at every write and sync of the disk (after ACE and
//! CrashMonkey, OSDI 2018).
//!
//! ```text
//! one life makes the tree ─▶ its disk ─┬▶ a life carries out a sequence, then a checkpoint ─▶ the disk at each write and sync
//!                                      │    ─▶ power cuts: of what was not synced nothing, everything, something survives
//!                                      │        ─▶ a life on each different disk: read back, fsck, work on ─▶ verdict
//!                                      └▶ the next sequence
//! ```
//! Whole nodes: the real store, consensus and client. Owns the order of it, and which cuts are tried. What of a sequence was
//! tried with its beginning (all but its last step) is not tried again.

mod enumeration;
mod judge;
mod lives;
mod operation;

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures::channel::oneshot;
use futures::future::{Either, select};
use parking_lot::Mutex;
use polyfs_collections::SortedMap;
use polyfs_runtime_sim::{Drive, Image, SimRuntime, Survivors, World};

use self::enumeration::Sequence;
use self::lives::{Found, Run, Wrong};
use self::operation::Stage;

/// What a life draws from. What two sequences have in common happens in the same way; who starts after a power cut draws
/// other numbers than who was there before.
#[derive(Clone, Copy)]
enum Seed {
    Founding = 1,
    Sequence = 2,
    Look = 3,
}

/// Past this, in simulated time, nothing moves any more.
const PATIENCE: Duration = Duration::from_secs(120);
/// So often is drawn, at each moment, what survives, until that is something new.
const DRAWS: usize = 3;
/// After several operations one in so many moments of the checkpoint is tried.
const CHECKPOINT_SHARE: u64 = 32;

/// The tree, the sequences on it, and what was found so far.
pub struct Sequences {
    stage: Stage,
    base: Image,
    all: Vec<Sequence>,
    /// What is found on a disk, by its fingerprint: of the sequences that are longer by one operation than this one.
    found: SortedMap<u64, Result<Found, Wrong>>,
    prefix: u64,
}

/// What trying a sequence took.
#[derive(Clone, Copy, Debug, Default)]
pub struct Effort {
    /// Power cuts judged.
    pub cuts: usize,
    /// Disks that were new, and a node started on.
    pub starts: usize,
}

/// A power cut: when, what survives, and the disk after it.
struct Cut {
    moment: usize,
    survivors: Survivors,
    image: Image,
    fingerprint: u64,
}

impl Sequences {
    /// Makes the tree, and all sequences of up to `depth` operations on it.
    ///
    /// # Panics
    /// When not even the tree can be made.
    #[must_use]
    pub fn new(depth: usize) -> Self {
        let (stage, base) = live(Seed::Founding, None, lives::found).expect("a tree can be made");
        let all = enumeration::sequences(&stage, depth);
        Self {
            stage,
            base,
            all,
            found: SortedMap::new(),
            prefix: 0,
        }
    }

    /// How many there are; their numbers count from 1.
    #[must_use]
    pub fn count(&self) -> usize {
        self.all.len()
    }

    /// The numbers of the sequences that are one part's share of so many. What is longer by one operation than another
    /// stays with it, since they leave some disks in common.
    #[must_use]
    pub fn part(&self, part: u64, parts: u64) -> Vec<u64> {
        let home = |sequence: &Sequence| match sequence.prefix {
            0 => sequence.number,
            prefix => prefix,
        };
        let own = |sequence: &&Sequence| home(sequence) % parts == part;
        self.all
            .iter()
            .filter(own)
            .map(|sequence| sequence.number)
            .collect()
    }

    /// Tries a sequence.
    ///
    /// # Errors
    /// What is wrong, in words.
    ///
    /// # Panics
    /// When there is no sequence of that number.
    pub fn run(&mut self, number: u64) -> Result<Effort, String> {
        let place = usize::try_from(number - 1).expect("few");
        let sequence = self.all[place].clone();
        let told = |wrong: Wrong| format!("{sequence}: {wrong}");
        let (stage, steps) = (self.stage.clone(), sequence.steps.clone());
        let base = self.base.clone();
        let (run, cuts) = live(Seed::Sequence, Some(&self.base), move |runtime, drive| {
            let (stage, steps, base) = (stage.clone(), steps.clone(), base.clone());
            async move {
                let run = lives::carry_out(runtime, drive, stage, steps).await?;
                let cuts = cuts(&run, number, &base);
                Ok((run, cuts))
            }
        })
        .map_err(told)?;
        if std::mem::replace(&mut self.prefix, sequence.prefix) != sequence.prefix {
            // Others have hardly any disk in common with those.
            self.found.clear();
        }
        let mut effort = Effort::default();
        for cut in &cuts {
            effort.cuts += 1;
            let found = self.found.entry(cut.fingerprint).or_insert_with(|| {
                effort.starts += 1;
                live(Seed::Look, Some(&cut.image), |runtime, _| {
                    lives::look(runtime)
                })
            });
            let verdict = match found {
                Ok(found) => judge::judge(&self.stage.tree, &run.changes, cut.moment, found),
                Err(wrong) => Err(wrong.clone()),
            };
            verdict.map_err(|wrong| {
                let (moment, last) = (cut.moment, run.moments.len() - 1);
                let survivors = cut.survivors;
                told(format!(
                    "power cut at write or sync {moment} of {last}, {survivors:?} survives of what was not synced: {wrong}"
                ))
            })?;
        }
        Ok(effort)
    }
}

/// The power cuts to be tried after sequence `number`.
fn cuts(run: &Run, number: u64, base: &Image) -> Vec<Cut> {
    let mut cuts: Vec<Cut> = Vec::new();
    for (place, moment) in run.moments.iter().enumerate() {
        if !is_tried(run, number, place) {
            continue;
        }
        let cut = |survivors| {
            let image = moment.cut(survivors);
            Cut {
                moment: place,
                survivors,
                fingerprint: image.fingerprint(base),
                image,
            }
        };
        cuts.push(cut(Survivors::Nothing));
        cuts.push(cut(Survivors::Everything));
        let mut drawn = (0..DRAWS).map(|_| cut(Survivors::Some));
        let is_new = |cut: &Cut| {
            cuts.iter()
                .all(|other| other.fingerprint != cut.fingerprint)
        };
        let new = drawn.find(is_new);
        cuts.extend(new);
    }
    cuts
}

/// What comes before the last change was tried with the sequence that ends there. Of the checkpoint after several
/// operations each sequence tries other moments; after a single one, all are tried.
fn is_tried(run: &Run, number: u64, moment: usize) -> bool {
    let begun = run.changes.last().map_or(0, |change| change.begun);
    let is_end = moment + 1 == run.moments.len();
    let is_turn = (number + moment as u64).is_multiple_of(CHECKPOINT_SHARE);
    let of_checkpoint = moment >= run.checkpoint && !is_end;
    moment >= begun && (!of_checkpoint || run.changes.len() == 1 || is_turn)
}

/// Lets a program run on a machine with this disk, to its end; then the power goes. What it came to.
fn live<T, F>(
    seed: Seed,
    disk: Option<&Image>,
    program: impl Fn(SimRuntime, Drive) -> F + Send + Sync + 'static,
) -> Result<T, Wrong>
where
    T: Send + 'static,
    F: Future<Output = Result<T, Wrong>> + Send + 'static,
{
    let disk = disk.cloned();
    let world = async move |world: World| {
        // The images move between runs, whose seeds differ.
        world.encrypt_disks(false);
        let machine = world.machine("one");
        if let Some(image) = &disk {
            machine.disk().insert(image);
        }
        let (tell, told) = oneshot::channel();
        let (tell, drive) = (Arc::new(Mutex::new(Some(tell))), machine.disk().clone());
        machine.start(move |runtime| {
            let (tell, end) = (Arc::clone(&tell), program(runtime, drive.clone()));
            async move {
                let end = end.await;
                if let Some(tell) = tell.lock().take() {
                    drop(tell.send(end));
                }
                std::future::pending::<()>().await;
            }
        });
        let end = match select(told, Box::pin(world.sleep(PATIENCE))).await {
            Either::Left((Ok(end), _)) => end,
            Either::Left((Err(_), _)) => Err("the program has ended without a word".into()),
            Either::Right(_) => Err(format!("nothing came of it within {PATIENCE:?}")),
        };
        machine.crash();
        end
    };
    let ended = catch_unwind(AssertUnwindSafe(|| World::run(seed as u64, world)));
    ended.unwrap_or_else(|_| Err("a panic".into()))
}

impl fmt::Display for Sequence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for step in &self.steps {
            let synced = if step.synced { "" } else { " without fsync" };
            write!(f, "{:?}{synced}, ", step.operation)?;
        }
        f.write_str("checkpoint")
    }
}
