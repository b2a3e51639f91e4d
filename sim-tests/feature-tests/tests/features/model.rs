//! What a volume or a snapshot may contain, and the check of what a mount shows against it.
//!
//! A file has one possible state, or several after a change whose outcome is unknown and after `recover`. Each byte must
//! then come from one of them. A check leaves only what it saw, so content that has been read once may never change again.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;

pub(super) const CHUNK: usize = 1 << 20;
const LOST_AND_FOUND: &str = "/lost+found/";

/// Stored as the file's owner, which survives renames, clones and `recover`.
pub(super) type FileId = u32;

#[derive(Clone)]
pub(super) enum Edit {
    Create(String),
    Write(usize, Bytes),
    /// Several writes, of which the model keeps one state.
    Pages(Vec<(usize, Bytes)>),
    Append(Bytes),
    Punch(Range<usize>),
    Truncate(usize),
    Rename(String),
    Delete,
}

impl fmt::Debug for Edit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Create(path) => write!(f, "create {path}"),
            Self::Write(offset, bytes) => write!(f, "write {offset}..{}", offset + bytes.len()),
            Self::Pages(pages) => write!(
                f,
                "write at {:?}",
                Vec::from_iter(pages.iter().map(|it| it.0))
            ),
            Self::Append(bytes) => write!(f, "append {}", bytes.len()),
            Self::Punch(range) => write!(f, "punch {range:?}"),
            Self::Truncate(size) => write!(f, "truncate to {size}"),
            Self::Rename(path) => write!(f, "rename to {path}"),
            Self::Delete => write!(f, "delete"),
        }
    }
}

/// A file as a mount shows it.
#[derive(Debug)]
pub(super) struct Found {
    pub(super) paths: Vec<String>,
    pub(super) ino: Ino,
    pub(super) size: usize,
    /// The bytes that were read, by offset.
    pub(super) parts: Vec<(usize, Bytes)>,
    /// The pages that returned EIO. Only some pages of a damaged chunk are tried.
    pub(super) failed: Vec<Range<usize>>,
}

/// A volume or a snapshot as a mount shows it. Paths start with a slash, and the root's is empty.
#[derive(Debug, Default)]
pub(super) struct Listing {
    pub(super) files: BTreeMap<FileId, Found>,
    pub(super) dirs: BTreeSet<String>,
    /// The sum over all inodes, as a quota counts it.
    pub(super) allocated: u64,
    /// The paths that could not be looked up, listed or opened.
    pub(super) errors: Vec<(String, FsError)>,
}

impl Listing {
    /// Whether a call failed for this path or a directory above it.
    fn has_error_for(&self, path: &str) -> bool {
        let path = format!("{path}/");
        (self.errors.iter()).any(|(failed, _)| path.starts_with(&format!("{failed}/")))
    }
}

#[derive(Clone)]
struct State {
    path: String,
    bytes: Rc<Vec<u8>>,
}

/// Writes `bytes` at `offset`, after extending `content` with zeros if necessary.
pub(super) fn overwrite(content: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    if content.len() < end {
        content.extend_from_slice(&vec![0; end - content.len()]);
    }
    content[offset..end].copy_from_slice(bytes);
}

fn edited(state: Option<State>, edit: &Edit) -> Option<State> {
    if let Edit::Create(path) = edit {
        let (path, bytes) = (path.clone(), Rc::default());
        return Some(State { path, bytes });
    }
    let mut state = state?;
    let size = state.bytes.len();
    let content = Rc::make_mut(&mut state.bytes);
    match edit {
        Edit::Write(offset, bytes) => overwrite(content, *offset, bytes),
        Edit::Pages(pages) => pages.iter().for_each(|it| overwrite(content, it.0, &it.1)),
        Edit::Append(bytes) => overwrite(content, size, bytes),
        Edit::Punch(range) => content[range.start.min(size)..range.end.min(size)].fill(0),
        Edit::Truncate(size) => content.resize(*size, 0),
        Edit::Rename(path) => state.path.clone_from(path),
        Edit::Create(_) | Edit::Delete => return None,
    }
    Some(state)
}

/// One file. A state of `None` means that it does not exist.
#[derive(Clone)]
pub(super) struct File {
    /// Oldest first.
    possible: Vec<Option<State>>,
    /// Every state that a lagging replica may hold.
    history: Vec<Option<State>>,
    /// The states before those, which only a replica that was rolled back may hold.
    forgotten: Vec<Option<State>>,
    /// The chunks that returned EIO at the first read after `recover`. No others may later.
    damaged: BTreeSet<usize>,
    /// fsck has found that it lost a block. Writes may then fail, even if one surviving shard holds all of its bytes.
    pub(super) has_lost_block: bool,
    /// Unknown in a clone that has not been read.
    pub(super) ino: Option<Ino>,
    /// It was cloned, and not written since.
    pub(super) is_borrowed: bool,
    /// Its origin had a sealed chunk when it was cloned.
    pub(super) has_sealed_origin: bool,
}

impl File {
    fn new() -> Self {
        Self {
            possible: vec![None],
            history: vec![None],
            forgotten: Vec::new(),
            damaged: BTreeSet::new(),
            has_lost_block: false,
            ino: None,
            is_borrowed: false,
            has_sealed_origin: false,
        }
    }

    fn states(&self) -> impl Iterator<Item = &State> + Clone {
        self.possible.iter().flatten()
    }

    fn may_be_absent(&self) -> bool {
        self.possible.iter().any(Option::is_none)
    }

    fn newest(&self) -> &State {
        self.states().last().expect("the file exists")
    }

    pub(super) fn path(&self) -> &str {
        &self.newest().path
    }

    pub(super) fn size(&self) -> usize {
        self.newest().bytes.len()
    }

    /// Whether it was edited since [`Tree::forget_history`].
    pub(super) fn has_changed(&self) -> bool {
        self.history.len() > 1
    }

    pub(super) fn is_damaged(&self) -> bool {
        !self.damaged.is_empty() || self.has_lost_block
    }

    /// A lagging data region lacks an append, or a fresh one has a truncation. The rest of that chunk then reads as zeros.
    fn allows(&self, offset: usize, byte: u8, regions_may_differ: bool) -> bool {
        self.states().any(|state| match state.bytes.get(offset) {
            Some(expected) => *expected == byte,
            None => regions_may_differ && byte == 0 && state.bytes.len() > offset / CHUNK * CHUNK,
        })
    }

    fn check_content(&self, found: &Found, is_first_after_recover: bool) -> Result<(), String> {
        let sizes: Vec<_> = self.states().map(|it| it.bytes.len()).collect();
        if sizes.iter().all(|it| *it < found.size) || sizes.iter().all(|it| *it > found.size) {
            return Err(format!("wrong size: {}, expected {sizes:?}", found.size));
        }
        for (start, bytes) in &found.parts {
            let range = *start..start + bytes.len();
            if (self.states()).any(|it| it.bytes.get(range.clone()) == Some(bytes)) {
                continue;
            }
            let wrong: Vec<_> = (range.zip(bytes.iter().copied()))
                .filter(|(offset, byte)| !self.allows(*offset, *byte, is_first_after_recover))
                .collect();
            if let (Some((first, _)), Some((last, _))) = (wrong.first(), wrong.last()) {
                let are_zeros = wrong.iter().all(|(_, byte)| *byte == 0);
                return Err(format!(
                    "wrong {}: {} in {first}..={last}; size {}, possible sizes {sizes:?}, damaged chunks {:?}",
                    if are_zeros { "zeros" } else { "bytes" },
                    wrong.len(),
                    found.size,
                    self.damaged,
                ));
            }
        }
        let is_new = |page: &&Range<usize>| !self.damaged.contains(&(page.start / CHUNK));
        match found.failed.iter().find(is_new) {
            Some(page) if !is_first_after_recover => Err(format!("unexpected EIO: at {page:?}")),
            _ => Ok(()),
        }
    }

    fn check_path(&self, found: &Found, may_be_adopted: bool) -> Result<(), String> {
        let paths: BTreeSet<_> = self.states().map(|it| &it.path).collect();
        let may_be_adopted = may_be_adopted && (self.may_be_absent() || paths.len() > 1);
        let is_adopted = |path: &String| may_be_adopted && path.starts_with(LOST_AND_FOUND);
        match (found.paths.iter()).any(|path| paths.contains(path) || is_adopted(path)) {
            true => Ok(()),
            false => Err(format!("wrong path: expected {paths:?}")),
        }
    }

    /// Keeps only what was found. Unreadable ranges keep their possible bytes, which are never mere padding.
    fn settle(&mut self, found: &Found) {
        let longest = self.states().map(|it| &it.bytes).max_by_key(|it| it.len());
        let settled = |old: &[u8]| {
            let mut bytes = longest.map_or_else(Vec::new, |it| it.to_vec());
            overwrite(&mut bytes, 0, old);
            bytes.resize(found.size, 0);
            for (offset, part) in &found.parts {
                overwrite(&mut bytes, *offset, part);
            }
            let (path, bytes) = (found.paths[0].clone(), Rc::new(bytes));
            Some(State { path, bytes })
        };
        let is_whole = found.parts.iter().map(|it| it.1.len()).sum::<usize>() == found.size;
        self.possible = match is_whole || longest.is_none() {
            true => vec![settled(&[])],
            false => self.states().map(|it| settled(&it.bytes)).collect(),
        };
        self.damaged
            .extend(found.failed.iter().map(|page| page.start / CHUNK));
        self.ino = Some(found.ino);
    }
}

/// The files of a volume or a snapshot.
#[derive(Clone, Default)]
pub(super) struct Tree {
    files: BTreeMap<FileId, File>,
    pub(super) dirs: BTreeSet<String>,
    pub(super) is_snapshot: bool,
    /// It was created while a replica lagged, so `recover` may keep any part of it.
    pub(super) is_young: bool,
    /// `recover` may have lost some of its metadata.
    pub(super) may_be_partial: bool,
    /// `recover` may have given a renamed file both names.
    is_recovered: bool,
    is_unread_since_recover: bool,
}

impl Tree {
    pub(super) fn file(&mut self, id: FileId) -> &mut File {
        self.files.entry(id).or_insert_with(File::new)
    }

    pub(super) fn files_mut(&mut self) -> impl Iterator<Item = &mut File> {
        self.files.values_mut()
    }

    /// The files that certainly exist.
    pub(super) fn existing(&self) -> impl Iterator<Item = (FileId, &File)> {
        let all = self.files.iter().map(|(id, file)| (*id, file));
        all.filter(|(_, file)| !file.may_be_absent())
    }

    /// Records an edit that took effect.
    pub(super) fn apply(&mut self, id: FileId, edit: &Edit) {
        let before = self.file(id).possible.len();
        self.apply_perhaps(id, edit);
        self.file(id).possible.drain(..before);
    }

    /// Records an edit that may have taken effect, wholly or in part.
    pub(super) fn apply_perhaps(&mut self, id: FileId, edit: &Edit) {
        let file = self.file(id);
        let new: Vec<_> = (file.possible.iter().map(|it| edited(it.clone(), edit))).collect();
        file.history.extend(new.iter().cloned());
        file.possible.extend(new);
    }

    /// Records that all earlier edits of a file took effect.
    pub(super) fn confirm(&mut self, id: FileId) {
        let possible = &mut self.file(id).possible;
        possible.drain(..possible.len() - 1);
    }

    /// The tree of a clone of this one. `sealed` holds the inodes that have a sealed chunk.
    pub(super) fn cloned(&self, sealed: &BTreeSet<Ino>) -> Self {
        let mut clone = self.clone();
        clone.is_snapshot = false;
        for file in clone.files.values_mut() {
            let is_sealed = file.ino.take().is_some_and(|ino| sealed.contains(&ino));
            file.has_sealed_origin = is_sealed || file.is_borrowed && file.has_sealed_origin;
            file.is_borrowed = true;
        }
        clone
    }

    /// Records that every serving replica has the current state.
    pub(super) fn forget_history(&mut self) {
        for file in self.files.values_mut() {
            file.forgotten.append(&mut file.history);
            file.history.clone_from(&file.possible);
        }
    }

    /// Records that a replica survives which was retired before [`Self::forget_history`].
    /// Unless it holds metadata, only the content of files can be that old.
    pub(super) fn recall_history(&mut self, has_old_metadata: bool) {
        self.is_young |= has_old_metadata;
        for file in self.files.values_mut() {
            let mut states = std::mem::take(&mut file.forgotten);
            if !has_old_metadata {
                let path = file.history.iter().flatten().next().map(|it| &it.path);
                let renamed = |it: State| path.cloned().map(|path| State { path, ..it });
                states = states.into_iter().map(|it| it.and_then(renamed)).collect();
                states.retain(Option::is_some);
            }
            file.history.splice(..0, states);
        }
    }

    /// Records a recovery, which may lose any change since [`Self::forget_history`].
    pub(super) fn recover(&mut self, has_lost_metadata: bool) {
        self.may_be_partial = has_lost_metadata || self.is_young;
        (self.is_recovered, self.is_unread_since_recover) = (true, true);
        for file in self.files.values_mut() {
            file.possible.clone_from(&file.history);
            file.possible.extend(self.may_be_partial.then_some(None));
        }
    }

    /// Returns the violations in a listing that may lack whatever returned an error.
    pub(super) fn check_readable(&self, listing: &Listing) -> Vec<String> {
        let verdicts = self.existing().map(|(id, file)| {
            let verdict = match listing.files.get(&id) {
                Some(found) => file.check_content(found, false),
                None if listing.has_error_for(file.path()) => Ok(()),
                None => Err("missing file".into()),
            };
            verdict.map_err(|what| format!("{what}: {}", file.path()))
        });
        verdicts.filter_map(Result::err).collect()
    }

    /// Returns the violations in a listing, and from then on expects exactly that listing.
    pub(super) fn check(&mut self, listing: &Listing) -> Vec<String> {
        let is_first = std::mem::take(&mut self.is_unread_since_recover);
        let (is_repaired, mut wrong) = (is_first && !self.is_snapshot, Vec::new());
        // `recover` repairs the namespace of a volume, but not that of a snapshot.
        if !(self.is_snapshot && self.may_be_partial) {
            wrong.extend(
                listing
                    .errors
                    .iter()
                    .map(|it| format!("failed call: {it:?}")),
            );
        }
        let must_show_losses = is_first && self.is_snapshot && !self.is_young;
        let may_lack_dirs = is_first && self.may_be_partial;
        if !is_repaired && !listing.dirs.is_subset(&self.dirs)
            || !may_lack_dirs && !listing.dirs.is_superset(&self.dirs)
        {
            let (found, expected) = (&listing.dirs, &self.dirs);
            wrong.push(format!(
                "wrong directories: {found:?}, expected {expected:?}"
            ));
        }
        self.dirs.clone_from(&listing.dirs);
        for id in listing.files.keys() {
            self.file(*id);
        }
        for (id, file) in &mut self.files {
            let Some(found) = listing.files.get(id) else {
                if !file.may_be_absent() {
                    wrong.push(format!("missing file: {}", file.path()));
                } else if must_show_losses
                    && !file.history.iter().any(Option::is_none)
                    && !listing.has_error_for(file.path())
                {
                    wrong.push(format!("file vanished without an error: {}", file.path()));
                }
                file.possible = vec![None];
                continue;
            };
            let verdict = if file.states().next().is_none() {
                Err("unexpected file".into())
            } else if found.paths.len() > 1 && !self.is_recovered {
                Err("several names".into())
            } else {
                (file.check_path(found, is_repaired)).and(file.check_content(found, is_first))
            };
            if let Err(what) = verdict {
                wrong.push(format!("{what}: {:?} ({:?})", found.paths, found.ino));
            }
            file.settle(found);
        }
        wrong
    }
}

fn tree_with(edits: &[Edit]) -> Tree {
    let mut tree = Tree::default();
    tree.apply(1, &Edit::Create("/f".into()));
    tree.apply(1, &Edit::Append("abcd".into()));
    tree.forget_history();
    edits.iter().for_each(|edit| tree.apply(1, edit));
    tree
}

/// The kinds of violations if `/f` has this content; `None` is EIO.
fn verdict(tree: &mut Tree, size: usize, content: Option<&'static str>) -> Vec<String> {
    let found = Found {
        paths: vec!["/f".into()],
        ino: Ino(1),
        size,
        parts: Vec::from_iter(content.map(|it| (0, it.into()))),
        failed: Vec::from_iter(content.is_none().then_some(0..size)),
    };
    let listing = Listing {
        files: [(1, found)].into(),
        ..Listing::default()
    };
    let kind = |text: &String| polyfs_model::failure::law(text).to_owned();
    tree.check(&listing).iter().map(kind).collect()
}

#[test]
fn only_recover_excuses_old_bytes_and_eio() {
    let tree = tree_with(&[Edit::Write(0, "XY".into())]);
    assert_eq!(verdict(&mut tree.clone(), 4, Some("abcd")), ["wrong bytes"]);
    assert_eq!(verdict(&mut tree.clone(), 4, None), ["unexpected EIO"]);
    assert_eq!(tree.clone().check(&Listing::default()).len(), 1);
    let mut recovered = tree;
    recovered.recover(false);
    assert_eq!(
        verdict(&mut recovered.clone(), 4, Some("\0bcd")),
        ["wrong zeros"]
    );
    assert_eq!(verdict(&mut recovered, 4, Some("aYcd")), [""; 0]);
    assert_eq!(verdict(&mut recovered, 4, Some("XYcd")), ["wrong bytes"]);
}

#[test]
fn only_a_retired_replica_excuses_forgotten_bytes() {
    let mut tree = tree_with(&[Edit::Write(0, "XY".into())]);
    tree.forget_history();
    let mut retired = tree.clone();
    tree.recover(false);
    assert_eq!(verdict(&mut tree, 4, Some("abcd")), ["wrong bytes"]);
    retired.recall_history(false);
    retired.recover(false);
    assert_eq!(retired.clone().check(&Listing::default()).len(), 1);
    assert_eq!(verdict(&mut retired, 4, Some("abcd")), [""; 0]);
}

#[test]
fn lost_bytes_must_not_turn_into_zeros() {
    let mut tree = tree_with(&[Edit::Append("ef".into())]);
    tree.recover(false);
    assert_eq!(verdict(&mut tree, 6, None), [""; 0]);
    tree.apply(1, &Edit::Append("x".into()));
    assert_eq!(verdict(&mut tree.clone(), 7, None), [""; 0]);
    assert_eq!(verdict(&mut tree.clone(), 7, Some("abcdefx")), [""; 0]);
    assert_eq!(verdict(&mut tree, 7, Some("abcd\0\0x")), ["wrong zeros"]);
}
