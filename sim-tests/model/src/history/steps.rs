//! Splits the calls that are not atomic on a local filesystem either into their steps.
//!
//! `open` with `O_TRUNC` opens, then truncates. Resolving a name and reading its inode are separate steps, so `stat` of
//! a name that is being unlinked may show no links. Whatever a region decides in one entry or query stays atomic: a
//! name and an inode that share a bucket share a region, unless a split separated them. A listing of a split directory
//! is not atomic: each of its names existed at some time, and it includes every name that existed throughout.

use std::collections::BTreeSet;

use polyfs_schema::attr::{Attr, FileKind, Name, SetAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::limits::NAME_BYTES_MAX;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::vfs::{Call, DirEntry, Handle, OpenFlags, Outcome, Reply};

use super::Kind;
use super::cuts::Layout;
use crate::calls;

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

/// The steps of a call with this outcome; empty if it is atomic.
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
            // The size is irrelevant here, as it is for a link.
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
        // The file existed, because a new inode is placed beside its name.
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

/// Whether the names are unique and in cookie order. Any other listing is invalid, and is checked as one step.
fn is_orderly(after: Cookie, entries: &[DirEntry]) -> bool {
    let names: BTreeSet<&Name> = entries.iter().map(|entry| &entry.name).collect();
    let cookies = [after]
        .into_iter()
        .chain(entries.iter().map(|entry| entry.cookie));
    names.len() == entries.len() && cookies.is_sorted_by(|one, next| one < next)
}

/// Steps that assert that each listed name existed and, if `is_all`, that each other name did not.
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

/// A step that asserts that a name existed, in the form of a listing.
fn named(dir: Ino, name: &Name, ino: Ino, kind: FileKind) -> Step {
    let call = calls::read_dir(dir, Cookie::START, 1);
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
