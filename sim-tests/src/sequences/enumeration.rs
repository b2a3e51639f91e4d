//! All sequences up to a length, each of them once.
//!
//! Owns what counts as the same sequence: names do not matter (an operation is about things), nor does the order of
//! neighbours that have nothing in common; what a local filesystem refuses, or what changes nothing, is no step.

use std::collections::BTreeSet;

use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Handle};

use super::operation::{MOUNT, Operation, Stage, Step, TO_WRITE, steps};

/// A sequence to be tried.
#[derive(Clone, Debug)]
pub(super) struct Sequence {
    /// Its number: the same whatever the greatest length is, since short ones come first.
    pub(super) number: u64,
    /// The number of the sequence without the last step; 0 for that without any.
    pub(super) prefix: u64,
    pub(super) steps: Vec<Step>,
}

/// A sequence on its way to longer ones.
struct Branch {
    sequence: Sequence,
    stage: Stage,
    /// Which step of the list was the last, and what it was about.
    last: Option<(usize, BTreeSet<Ino>)>,
}

/// All sequences of one to `depth` steps that begin with this tree. Their numbers count from 1.
pub(super) fn sequences(start: &Stage, depth: usize) -> Vec<Sequence> {
    let steps = steps();
    let mut all = Vec::new();
    let empty = Sequence {
        number: 0,
        prefix: 0,
        steps: Vec::new(),
    };
    let mut branches = vec![Branch {
        sequence: empty,
        stage: start.clone(),
        last: None,
    }];
    for _ in 0..depth {
        let mut longer = Vec::new();
        for branch in &branches {
            for (place, step) in steps.iter().enumerate() {
                let number = 1 + (all.len() + longer.len()) as u64;
                longer.extend(branch.with(place, *step, number));
            }
        }
        all.extend(longer.iter().map(|branch| branch.sequence.clone()));
        branches = longer;
    }
    all
}

impl Branch {
    fn with(&self, place: usize, step: Step, number: u64) -> Option<Self> {
        let at = self.sequence.steps.len();
        let call = self.stage.call(step.operation, at, Handle(0))?;
        if !self.stage.allows(step.operation, &call) {
            return None;
        }
        let stage = self.stage.after(&call, None)?;
        if stage.tree == self.stage.tree {
            return None;
        }
        let mut concerns = self.stage.concerns(&call);
        if let Some((last, others)) = &self.last
            && place < *last
            && concerns.is_disjoint(others)
        {
            return None;
        }
        // What it made counts too.
        concerns.extend(stage.concerns(&call));
        let mut steps = self.sequence.steps.clone();
        steps.push(step);
        Some(Self {
            sequence: Sequence {
                number,
                prefix: self.sequence.number,
                steps,
            },
            stage,
            last: Some((place, concerns)),
        })
    }
}

impl Stage {
    fn allows(&self, operation: Operation, call: &Call) -> bool {
        let opens = operation.content_of().is_none_or(|file| {
            let flags = TO_WRITE;
            let ino = self.things[&file];
            self.tree.allows(MOUNT, &Call::Open { ino, flags })
        });
        opens && self.tree.allows(MOUNT, call)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use polyfs_model::reference::Tree;
    use polyfs_schema::attr::FileKind;
    use polyfs_schema::place::Place;

    use super::*;
    use crate::sequences::operation::Thing::{Here, Large, New, Small, There};
    use crate::sequences::operation::{name, new_inode};

    fn start() -> Stage {
        let root = Ino::new(Place(1), 1);
        let mut stage = Stage {
            tree: Tree::new(root, 0o755, 0, 0),
            things: BTreeMap::new(),
        };
        for (thing, kind, number) in [
            (Here, FileKind::Directory, 0),
            (There, FileKind::Directory, 1),
            (Small, FileKind::Regular, 0),
            (Large, FileKind::Regular, 1),
        ] {
            let dir = match kind {
                FileKind::Directory => root,
                _ => stage.things[&Here],
            };
            let (name, new) = (name(number), new_inode(kind, 0o755));
            let made = stage.after(&Call::Make { dir, name, new }, None);
            stage = made.expect("the name is free");
            let ino = stage.things.remove(&New).expect("it was just made");
            stage.things.insert(thing, ino);
        }
        stage
    }

    fn pairs(of: &[Sequence]) -> BTreeSet<String> {
        of.iter().map(|sequence| sequence.to_string()).collect()
    }

    #[test]
    fn each_sequence_comes_once_and_keeps_its_number() {
        let (short, long) = (sequences(&start(), 1), sequences(&start(), 2));
        assert_eq!(pairs(&long).len(), long.len());
        for (one, other) in short.iter().zip(&long) {
            assert_eq!((one.number, &one.steps), (other.number, &other.steps));
        }
        for (place, sequence) in long.iter().enumerate() {
            assert_eq!(sequence.number, 1 + place as u64);
        }
    }

    #[test]
    fn what_is_refused_or_the_same_is_left_out() {
        let all = pairs(&sequences(&start(), 2));
        let has = |text: &str| all.contains(text);
        assert!(
            has("MakeDir(There), Unlink(Small), checkpoint")
                != has("Unlink(Small), MakeDir(There), checkpoint"),
            "in one order"
        );
        assert!(has("Link(Small, There), Unlink(Small), checkpoint"));
        assert!(
            has("Unlink(Small), Create(Here), checkpoint"),
            "both are in one directory"
        );
        assert!(has("Create(Here), Unlink(Small), checkpoint"));
        assert!(
            !has("MakeDir(There), RemoveDir(There), checkpoint"),
            "it is not empty"
        );
        assert!(!has("Unlink(New), checkpoint"), "nothing was made");
        assert!(
            !has("Chmod(Small), Chmod(Small), checkpoint"),
            "nothing changes"
        );
    }
}
