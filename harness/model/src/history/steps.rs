//! Calls that a local filesystem, too, carries out in several steps, between which others may come.
//!
//! Owns which these are. `open` with `O_TRUNC` opens, then truncates. Finding a name is one thing, looking at the inode it
//! names another: `stat` of a name that is being unlinked may show no links. What a region decides in one entry or query
//! stays whole: a name and an inode that share a bucket share a region, unless it was cut between them. A listing of a
//! directory that is cut is not one moment's: it shows what was there at some time, and all that was there all the time.

use std::collections::BTreeSet;

use polyfs_schema::attr::{Attr, FileKind, Name, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::limits::NAME_BYTES_MAX;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::vfs::{Call, DirEntry, Handle, OpenFlags, Outcome, Reply};

use super::Kind;
use super::cuts::Layout;

/// One step of a call.
pub(super) struct Step {
    pub(super) kind: Kind,
    pub(super) call: Call,
    pub(super) outcome: Outcome,
}

impl Step {
    const fn of(call: Call, outcome: Outcome) -> Self {
        Self {
            kind: Kind::Call,
            call,
            outcome,
        }
    }
}

/// The steps of a call that ended so; none when it is one step.
pub(super) fn of(call: &Call, outcome: &Outcome, layout: &Layout<'_>) -> Vec<Step> {
    match (call, outcome) {
        (Call::Open { ino, flags }, Ok(Reply::Opened(handle))) if flags.truncate => {
            vec![open(*ino, *flags, *handle), cut(*ino, *handle)]
        }
        (Call::Lookup { dir, name }, Ok(Reply::Attr(attr)))
            if layout.is_elsewhere(*dir, name, attr.ino) =>
        {
            let look = Call::GetAttr { ino: attr.ino };
            vec![
                named(*dir, name, attr.ino, attr.kind),
                Step::of(look, outcome.clone()),
            ]
        }
        (
            Call::Link {
                ino,
                to_dir,
                to_name,
            },
            Ok(Reply::Attr(attr)),
        ) if layout.is_elsewhere(*to_dir, to_name, attr.ino) => {
            // As its size is beside the point of a link, so it is here.
            let look = match *attr == Attr::of_removed(*ino, attr.kind) {
                true => Step::of(Call::GetAttr { ino: *ino }, Err(FsError::NotFound)),
                false => Step::of(set_attr(*ino, None, Handle(0)), outcome.clone()),
            };
            vec![Step::of(call.clone(), Ok(Reply::Done)), look]
        }
        (
            Call::Create {
                dir, name, flags, ..
            },
            Ok(Reply::Created(attr, handle)),
        ) => create(call, (*dir, name), *flags, (attr, *handle), layout),
        (
            Call::ReadDir {
                ino, cookie, limit, ..
            },
            Ok(Reply::Entries(entries)),
        ) if *limit > 1 && layout.is_cut(*ino) && is_orderly(*cookie, entries) => {
            let is_all = *cookie == Cookie::START && entries.len() < *limit as usize;
            listing(*ino, entries, is_all, layout)
        }
        _ => Vec::new(),
    }
}

fn create(
    call: &Call,
    (dir, name): (Ino, &Name),
    flags: OpenFlags,
    (attr, handle): (&Attr, Handle),
    layout: &Layout<'_>,
) -> Vec<Step> {
    let mut steps = Vec::new();
    if layout.is_elsewhere(dir, name, attr.ino) {
        // It was there: what is made has its place beside its name.
        steps.push(named(dir, name, attr.ino, attr.kind));
        steps.push(open(attr.ino, flags, handle));
        let look = set_attr(attr.ino, None, handle);
        steps.push(Step::of(look, Ok(Reply::Attr(attr.clone()))));
    } else if flags.truncate
        && let Call::Create { new, .. } = call
    {
        let call = Call::Create {
            dir,
            name: name.clone(),
            new: new.clone(),
            flags: OpenFlags {
                truncate: false,
                ..flags
            },
        };
        steps.push(Step::of(call, Ok(Reply::Created(attr.clone(), handle))));
    }
    if flags.truncate {
        steps.push(cut(attr.ino, handle));
    }
    steps
}

/// Whether each name comes once, and in the order of the cookies: what does not fits no moment, and is judged as one step.
fn is_orderly(after: Cookie, entries: &[DirEntry]) -> bool {
    let names: BTreeSet<&Name> = entries.iter().map(|entry| &entry.name).collect();
    let cookies = [after]
        .into_iter()
        .chain(entries.iter().map(|entry| entry.cookie));
    names.len() == entries.len() && cookies.is_sorted_by(|one, next| one < next)
}

/// Each name that is shown was there; if that `is_all`, each other one was not.
fn listing(dir: Ino, entries: &[DirEntry], is_all: bool, layout: &Layout<'_>) -> Vec<Step> {
    let there = |entry: &DirEntry| named(dir, &entry.name, entry.ino, entry.kind);
    let mut steps: Vec<Step> = entries.iter().map(there).collect();
    for name in layout.names(dir).into_iter().filter(|_| is_all) {
        if name.len() <= NAME_BYTES_MAX && entries.iter().all(|entry| entry.name != *name) {
            let name = name.clone();
            steps.push(Step::of(Call::Lookup { dir, name }, Err(FsError::NotFound)));
        }
    }
    steps
}

/// The name was there: as a listing shows it.
fn named(dir: Ino, name: &Name, ino: Ino, kind: FileKind) -> Step {
    let call = Call::ReadDir {
        ino: dir,
        handle: Handle(0),
        cookie: Cookie::START,
        limit: 1,
        plus: false,
    };
    let entry = DirEntry {
        cookie: Cookie::START,
        name: name.clone(),
        ino,
        kind,
        attr: None,
    };
    Step::of(call, Ok(Reply::Entries(vec![entry])))
}

fn open(ino: Ino, flags: OpenFlags, handle: Handle) -> Step {
    let flags = OpenFlags {
        truncate: false,
        ..flags
    };
    Step::of(Call::Open { ino, flags }, Ok(Reply::Opened(handle)))
}

fn cut(ino: Ino, handle: Handle) -> Step {
    Step {
        kind: Kind::Cut,
        ..Step::of(set_attr(ino, Some(0), handle), Ok(Reply::Done))
    }
}

fn set_attr(ino: Ino, size: Option<u64>, handle: Handle) -> Call {
    Call::SetAttr {
        ino,
        set: SetAttr::default(),
        size,
        handle: Some(handle),
    }
}
