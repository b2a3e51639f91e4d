//! Programs write and mounts leave at random. Exactly the programs whose files another mount writes meanwhile are fenced.

use std::sync::Arc;

use polyfs_client::programs::Program;
use polyfs_schema::place::Ino;

use super::{ABSENCES, Absence, Bed, write};
use crate::calls::{create, created, fsync, release, truncate, unlink};
use crate::rng::Rng;

const PROGRAMS: usize = 3;
const FILES: [&str; 3] = ["a", "b", "c"];

/// A program with a directory of its own.
struct Owner {
    program: Arc<Program>,
    dir: Ino,
    /// The other mount has changed its directory since it started.
    is_sharing: bool,
    /// The files that it has saved.
    saved: Vec<&'static str>,
}

fn text(rng: &mut Rng, letter: &str) -> String {
    letter.repeat([1, 30, 5000, 70_000][rng.below(4)])
}

fn work(bed: &mut Bed, rng: &mut Rng, owner: &mut Owner) {
    let name = FILES[rng.below(FILES.len())];
    match rng.below(12) {
        0 => {
            bed.save_elsewhere(owner.dir, &format!("foreign {}", rng.below(1 << 30)), "x");
            owner.is_sharing = true;
        }
        1 => bed.cluster.pass_millis(rng.below(15_000) as u64),
        2 => bed.reload(),
        choice => {
            let file = created(bed.call(&owner.program, create(owner.dir, name)));
            let offset = (choice % 2 == 0).then_some(0);
            bed.call(&owner.program, write(file, offset, &text(rng, "o")))
                .unwrap();
            if choice < 8 {
                bed.call(&owner.program, fsync(file.0, Some(file.1)))
                    .unwrap();
            }
            bed.cluster.call(release(file)).unwrap();
            owner.saved.push(name);
        }
    }
}

/// Returns whether the other mount has written one of the program's files.
fn meddle(bed: &mut Bed, rng: &mut Rng, owner: &Owner) -> bool {
    let Some(&name) = owner.saved.get(rng.below(owner.saved.len() + 1)) else {
        return false;
    };
    let (choice, text) = (rng.below(5), text(rng, "n"));
    bed.change_elsewhere(owner.dir, name, |file| match choice {
        0 => vec![write(file, Some(0), &text)],
        1 => vec![write(file, None, &text)],
        2 => vec![truncate(file.0, 0), write(file, None, &text)],
        3 => vec![truncate(file.0, 0)],
        _ => vec![unlink(owner.dir, name)],
    });
    choice < 3
}

/// Returns how many programs went on, and how many were fenced.
fn run(seed: u64) -> [usize; 2] {
    let (mut bed, mut rng) = (Bed::new(), Rng::new(seed));
    let mut owners = Vec::from_iter((0..PROGRAMS).map(|number| Owner {
        dir: bed.mkdir(&number.to_string()),
        program: bed.spawn(&[]),
        is_sharing: false,
        saved: Vec::new(),
    }));
    for _ in 0..rng.below(30) {
        let index = rng.below(PROGRAMS);
        work(&mut bed, &mut rng, &mut owners[index]);
    }
    // The absence begins at any point of the write-back.
    bed.cluster.pass_millis(rng.below(6) as u64);
    let absence = ABSENCES[rng.below(ABSENCES.len())];
    bed.leave(absence);
    let mut replaced = Vec::new();
    for owner in &owners {
        if meddle(&mut bed, &mut rng, owner) && !owner.is_sharing {
            replaced.push((owner, FILES.map(|name| bed.read_elsewhere(owner.dir, name))));
        }
    }
    if absence == Absence::Retained && rng.below(2) == 0 {
        // A second absence interrupts the check.
        bed.come_back(absence);
        bed.cluster.pass_millis(rng.below(4) as u64);
        bed.leave(Absence::Expired);
    }
    bed.come_back(absence);
    for (owner, _) in &replaced {
        bed.cluster
            .with_program(&owner.program)
            .start(unlink(owner.dir, FILES[0]));
    }
    let expected = Vec::from_iter(replaced.iter().map(|(owner, _)| owner.program.id));
    assert_eq!(
        bed.fenced(),
        expected,
        "exactly the replaced programs are fenced: {absence:?}"
    );
    for (owner, before) in &replaced {
        let after = FILES.map(|name| bed.read_elsewhere(owner.dir, name));
        assert!(
            after == *before,
            "an old writer changed its successor's files: {absence:?}"
        );
    }
    for owner in &owners {
        assert_eq!(
            bed.can_write(&owner.program),
            !expected.contains(&owner.program.id)
        );
    }
    [PROGRAMS - expected.len(), expected.len()]
}

#[test]
fn exactly_the_replaced_programs_are_fenced() {
    let mut totals = [0; 2];
    polyfs_seeds::Sweep::new(0..2000, 100).run(|seed| {
        let counts = run(seed);
        totals = [0, 1].map(|index| totals[index] + counts[index]);
    });
    assert!(!totals.contains(&0), "unfenced and fenced: {totals:?}");
}
