//! Compares the pruning search with an exhaustive one, on histories short enough to try every order.
//!
//! The histories use few names, so that calls conflict.

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;
use polyfs_schema::attr::{Attr, FileKind, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::{Fence, VolumeId};
use polyfs_schema::place::{Cookie, Ino, Salt};
use polyfs_schema::time::Timestamp;
use polyfs_schema::vfs::{Call, DirEntry, Handle, OpenFlags, Outcome, RenameMode, Reply};
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::{Verdict, check};
use crate::calls;
use crate::history::{ClientId, Event, History, Kind};
use crate::reference::Tree;

const ROOT: Ino = Ino(1);
static DIRS: [Ino; 3] = [ROOT, Ino(2), Ino(3)];
static FILES: [Ino; 3] = [Ino(7), Ino(8), Ino(9)];
/// The number of histories compared.
const HISTORIES: u64 = 10_000;
/// The number of calls in each. About half have an unknown outcome.
const CALLS: u64 = 9;

fn attr(ino: Ino, (nlink, size, mode): (u32, u64, u16)) -> Attr {
    let time = Timestamp::default();
    let kind = match DIRS.contains(&ino) {
        true => FileKind::Directory,
        false => FileKind::Regular,
    };
    Attr {
        ino,
        kind,
        mode,
        nlink,
        uid: 0,
        gid: 0,
        rdev: 0,
        size,
        allocated: 0,
        atime: time,
        mtime: time,
        ctime: time,
        btime: time,
        change: 0,
        fence: Fence(0),
        volume: VolumeId(1),
        salt: Salt(0),
        parent: ROOT,
    }
}

fn draw_call(random: &mut ChaCha8Rng) -> Call {
    let mut dir = || [ROOT, ROOT, Ino(2)][random.random_range(0..3)];
    let (dir, to_dir) = (dir(), dir());
    let mut name = || vec![b'a' + random.random_range(0..2)];
    let (name, to_name) = (name(), name());
    let ino = FILES[random.random_range(0..2)];
    let handle = Handle(1);
    let new = |kind| calls::new_inode(kind, 0o644);
    match random.random_range(0..14) {
        0..3 => Call::Create {
            dir,
            name,
            new: new(FileKind::Regular),
            flags: OpenFlags {
                read: true,
                write: true,
                exclusive: random.random(),
                ..OpenFlags::default()
            },
        },
        3 => Call::Make {
            dir,
            name,
            new: new(FileKind::Directory),
        },
        4 => Call::Unlink { dir, name },
        5 => Call::RemoveDir {
            dir,
            name,
            victim: None,
        },
        6..8 => Call::Rename {
            dir,
            name,
            to_dir,
            to_name,
            mode: [RenameMode::Replace, RenameMode::Exchange][random.random_range(0..2)],
            victim: None,
        },
        8 => Call::Link {
            ino,
            to_dir,
            to_name,
        },
        9 => Call::Lookup { dir, name },
        10 => Call::GetAttr {
            ino: [ino, dir][random.random_range(0..2)],
        },
        11 => calls::write(
            (ino, handle),
            Some(0),
            Bytes::from_static([b"x", b"y"][random.random_range(0..2)]),
        ),
        12 => calls::read((ino, handle), 0, 10),
        _ if random.random() => Call::SetAttr {
            ino,
            set: SetAttr {
                mode: Some(0o600),
                ..SetAttr::default()
            },
            size: None,
            handle: None,
        },
        _ => Call::ReadDir {
            ino: dir,
            handle,
            cookie: Cookie::START,
            limit: 100,
            plus: false,
        },
    }
}

/// All possible outcomes of a call, right or wrong.
fn answers(call: &Call) -> Vec<Outcome> {
    let attrs = DIRS.iter().chain(&FILES).flat_map(|ino| {
        let links = 1..=4;
        let sizes = links.flat_map(|links| [(links, 0), (links, 1)]);
        let modes = sizes.flat_map(|(links, size)| [(links, size, 0o644), (links, size, 0o600)]);
        modes.map(move |shown| attr(*ino, shown))
    });
    let mut answers: Vec<Outcome> = match call {
        Call::Create { .. } => attrs
            .map(|attr| Ok(Reply::Created(attr, Handle(1))))
            .collect(),
        Call::Make { .. }
        | Call::Link { .. }
        | Call::Lookup { .. }
        | Call::GetAttr { .. }
        | Call::SetAttr { .. } => attrs.map(|attr| Ok(Reply::Attr(attr))).collect(),
        Call::Write { .. } => vec![Ok(Reply::Written(1))],
        Call::Read { .. } => [&b""[..], b"x", b"y"]
            .map(|data| Ok(Reply::Data(Bytes::from_static(data))))
            .into(),
        Call::ReadDir { .. } => listings(),
        _ => vec![Ok(Reply::Done)],
    };
    answers.extend(
        [
            FsError::NotFound,
            FsError::Exists,
            FsError::NotEmpty,
            FsError::NotDirectory,
            FsError::IsDirectory,
            FsError::Invalid,
            FsError::NotPermitted,
        ]
        .map(Err),
    );
    answers
}

fn listings() -> Vec<Outcome> {
    let named = |name: u8| {
        let inodes = DIRS[1..].iter().chain(&FILES);
        let entry = move |ino: &Ino| DirEntry {
            cookie: Cookie::START,
            name: vec![name],
            ino: *ino,
            kind: attr(*ino, (1, 0, 0)).kind,
            attr: None,
        };
        let entries: Vec<_> = inodes.map(|ino| vec![entry(ino)]).collect();
        [vec![Vec::new()], entries].concat()
    };
    let (first, second) = (named(b'a'), named(b'b'));
    let both = |one: &Vec<DirEntry>| {
        let one = one.clone();
        let with = move |other: &Vec<DirEntry>| [one.clone(), other.clone()].concat();
        second.iter().map(with).collect::<Vec<_>>()
    };
    let all = first.iter().flat_map(both);
    all.map(|entries| Ok(Reply::Entries(entries))).collect()
}

/// A linearizable history, perhaps with one outcome replaced by a wrong one.
fn draw(random: &mut ChaCha8Rng) -> History {
    let mut tree = Tree::new(ROOT, 0o755, 0, 0);
    let mut events = Vec::new();
    for number in 0..CALLS {
        let at = 100 + number * 10;
        let mut event = Event {
            kind: Kind::Call,
            client: ClientId(random.random_range(0..2)),
            call: draw_call(random),
            invoked: at - random.random_range(0..30),
            ended: None,
        };
        let mut answers = answers(&event.call);
        answers.shuffle(random);
        let end = at + random.random_range(1..30);
        let mut known = answers.into_iter().map(|answer| Event {
            ended: Some((end, answer)),
            ..event.clone()
        });
        let fits = known.find_map(|event| Some((tree.after(&event)?, event)));
        let is_unknown = random.random_ratio(2, 5);
        if let Some((after, known)) = fits {
            if !is_unknown {
                event = known;
                tree = after;
            } else if random.random() {
                tree = tree.after(&event).unwrap_or(tree);
            }
        }
        events.push(event);
    }
    if random.random_ratio(2, 3) {
        let number = random.random_range(0..events.len());
        let event = &mut events[number];
        if let Some((_, answer)) = &mut event.ended {
            let answers = answers(&event.call);
            *answer = answers.choose(random).expect("there are some").clone();
        }
    }
    History::of(events)
}

/// Whether any order is valid.
fn has_order(history: &History) -> bool {
    let history = history.in_order();
    let events = history.events();
    let mut tried = HashSet::new();
    let mut open = vec![(Tree::new(ROOT, 0o755, 0, 0), BTreeSet::new())];
    while let Some((tree, placed)) = open.pop() {
        let rest = events.iter().enumerate();
        let rest: Vec<_> = rest
            .filter(|(number, _)| !placed.contains(number))
            .collect();
        let ends = rest.iter().filter_map(|(_, event)| event.ended.as_ref());
        let Some(first_end) = ends.map(|(end, _)| *end).min() else {
            return true;
        };
        for (number, event) in rest.iter().filter(|(_, event)| event.invoked < first_end) {
            let mut placed = placed.clone();
            placed.insert(*number);
            if let Some(tree) = tree.after(event)
                && tried.insert((tree.clone(), placed.clone()))
            {
                open.push((tree, placed));
            }
        }
    }
    false
}

#[test]
fn pruning_agrees_with_an_exhaustive_search() {
    let simulate = |seed, verdicts: &mut [u32; 2]| {
        let history = draw(&mut ChaCha8Rng::seed_from_u64(seed));
        let found = check(&Tree::new(ROOT, 0o755, 0, 0), &history);
        let expected = has_order(&history);
        assert_eq!(
            found == Verdict::Linearizable,
            expected,
            "seed {seed}: {found:?} of {:#?}",
            history.in_order().events()
        );
        verdicts[usize::from(expected)] += 1;
        Ok(())
    };
    polyfs_seeds::Sweep::new(0..HISTORIES, 1000).cover(&mut [0; 2], simulate, |verdicts| {
        Vec::from_iter(
            verdicts
                .iter()
                .any(|it| *it <= 500)
                .then_some("both verdicts over 500 times"),
        )
    });
}
