//! Detects a tree that was rolled back, as by a restore from a backup, whose old files would look like a user's edits.
//!
//! The tree holds an empty file whose name is a counter. It advances before the base records a change.

use std::io::{self, ErrorKind};

use polyfs_collections::CompactSort as _;

use crate::{
    Base, Error, Remote, Rename, Side, TreePath, Upload,
    base::{Change, Generation, Record},
    tree::{Tree, control_dir},
};

fn directory(generation: Generation) -> TreePath {
    let name = format!("generation-{:016x}", generation.series);
    control_dir().join(name).expect("a valid name")
}

/// The counters that the tree has, in ascending order.
fn list(remote: &dyn Remote, generation: Generation) -> io::Result<Vec<u64>> {
    let dir = directory(generation);
    let names = match remote.list(&dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        result => result?,
    };
    let parse = |(name, _): &(Vec<u8>, _)| str::from_utf8(name).ok()?.parse().ok();
    let mut numbers: Vec<u64> = names.iter().filter_map(parse).collect();
    numbers.compact_sort();
    Ok(numbers)
}

/// A backup that is copied over the tree leaves an old counter beside the current one. A crash leaves a later one.
fn is_behind(found: &[u64], generation: Generation) -> bool {
    found
        .first()
        .is_none_or(|&oldest| oldest < generation.number)
}

impl Base {
    /// Whether `remote`, the tree on `side`, has returned to a state from before this base. Its files then prove nothing.
    pub fn is_ahead_of(&self, side: Side, remote: &dyn Remote) -> io::Result<bool> {
        match self.generation(side) {
            Some(generation) => Ok(is_behind(&list(remote, generation)?, generation)),
            None => Ok(false),
        }
    }
}

pub(crate) fn rolled_back() -> Error {
    Error::Unavailable(io::Error::other(
        "the target is older than at the last synchronisation, as after a restore from a backup, so nothing is copied \
         or deleted; once it is complete, run once with --reset to merge both sides",
    ))
}

/// Whether an earlier state of `side` would be misread once the base has this change.
pub(crate) fn is_outdated_by(base: &Base, side: Side, change: &Change) -> bool {
    let meaning = |record: Option<&Record>| {
        record.map(|it| (it.content, it.sides[side].attributes, it.sides[side].xattrs))
    };
    match change {
        Change::Record(path, new) => meaning(new.as_ref()) != meaning(base.record(path)),
        Change::Intent(_, intent) => intent.side != side,
        _ => false,
    }
}

/// Durably replaces the tree's counter by a higher one. Returns `None` if the tree is behind, unless it `is_repaired`.
pub(crate) fn advance(
    tree: &Tree,
    current: Option<Generation>,
    is_repaired: bool,
) -> io::Result<Option<Generation>> {
    let remote = &*tree.remote;
    let mut found = current.map_or(Ok(Vec::new()), |it| list(remote, it))?;
    if !is_repaired && current.is_some_and(|it| is_behind(&found, it)) {
        return Ok(None);
    }
    let mut next = current.unwrap_or_else(|| Generation {
        series: rand::random(),
        number: 0,
    });
    let (dir, latest) = (directory(next), found.pop());
    next.number = next.number.max(latest.unwrap_or(0)).saturating_add(1);
    let file = |number: u64| dir.join(number.to_string());
    let (new, mut paths) = (file(next.number)?, Vec::new());
    for number in found {
        remote.remove_file(&file(number)?)?;
        paths.push(file(number)?);
    }
    match latest.map(file).transpose()? {
        Some(old) if tree.is_staged() => remote.rename(&old, &new, Rename::Replace)?,
        old => {
            if old.is_none() {
                tree.prepare_parents(&new)?;
                paths.push(dir.clone());
            }
            remote.write(&new, &Upload::file(0), &mut io::empty())?;
            old.map_or(Ok(()), |old| remote.remove_file(&old))?;
        }
    }
    paths.push(new);
    remote.sync(&paths).map(|()| Some(next))
}
