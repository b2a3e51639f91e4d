//! One side of a mirror as the engine sees it: a remote, its properties and its control directory.

use std::{
    io::{self, ErrorKind},
    sync::Arc,
};

use parking_lot::Mutex;
use polyfs_collections::{SortedMap, SortedSet};

use crate::{
    Attributes, CONTROL_DIR, Capabilities, Entry, Hash, Kind, Remote, TreePath, Upload, Writes,
    case::differ_in_case, checkpoint::Checkpoint, printable, remote::is_full,
};

pub(crate) fn control_dir() -> TreePath {
    TreePath::new(CONTROL_DIR).expect("the constant is a valid name")
}

/// Creates the control directory or one inside it, unless it exists. Refuses a link in its place.
pub(crate) fn ensure_dir(remote: &dyn Remote, path: &TreePath) -> io::Result<()> {
    // Temporary and trashed files lack the protection of their own directories.
    let mode = if *path == control_dir() { 0o755 } else { 0o700 };
    let created = match remote.stat(path)? {
        Some(entry) if entry.is_dir() => return Ok(()),
        Some(_) => {
            return Err(io::Error::other(format!(
                "{path} is not a directory; move it aside"
            )));
        }
        None => remote.create_dir(
            path,
            Attributes {
                mode: Some(mode),
                owner: None,
            },
        ),
    };
    match created {
        Err(e)
            if e.kind() == ErrorKind::AlreadyExists
                && remote.stat(path)?.is_some_and(|e| e.is_dir()) =>
        {
            Ok(())
        }
        result => {
            result.map_err(|e| io::Error::new(e.kind(), format!("cannot create {path}: {e}")))
        }
    }
}

/// How a tree's listings show a name.
#[derive(Clone)]
pub(crate) enum Spelling {
    Verbatim,
    Alias(Vec<u8>),
    Hidden,
    /// The tree cannot be written, which finding out needs.
    Unknown,
}

pub(crate) struct Tree {
    /// Whether the mirror may change it.
    pub is_written: bool,
    /// The length and hash of the start of each file that has grown while it was read.
    pub growing: Mutex<SortedMap<TreePath, (u64, Hash)>>,
    /// Files that could not be renamed, so that the next attempt copies instead.
    pub immovable: Mutex<SortedSet<TreePath>>,
    /// The version of each file that did not fit although all space was tried.
    pub too_large: Mutex<SortedMap<TreePath, crate::Version>>,
    /// The names that were not listed verbatim when tried in `probe_dir`.
    spellings: Mutex<SortedMap<Vec<u8>, Spelling>>,
    probe_dir: TreePath,
    pub remote: Arc<dyn Remote>,
    pub capabilities: Capabilities,
    /// Whether lookups ignore case; `None` until probed.
    folds_case: Option<bool>,
    pub temporary_dir: TreePath,
    pub trash_dir: TreePath,
    /// Control directories known to exist in this round.
    prepared: Mutex<SortedSet<TreePath>>,
    /// Why the last of those could not be created, if for lack of space. A volume takes seconds to refuse each one.
    refusal: Mutex<Option<ErrorKind>>,
    /// Paths that the next commit relies on.
    unsynced: Mutex<Vec<TreePath>>,
}

impl Tree {
    pub(crate) fn new(remote: Arc<dyn Remote>, mirror: &str) -> Self {
        let dir = |purpose| {
            control_dir()
                .join(format!("{purpose}-{mirror}"))
                .expect("the name is sanitised")
        };
        Self {
            capabilities: remote.capabilities(),
            remote,
            is_written: false,
            growing: Mutex::default(),
            immovable: Mutex::default(),
            too_large: Mutex::default(),
            spellings: Mutex::default(),
            probe_dir: dir("names"),
            folds_case: None,
            temporary_dir: dir("tmp"),
            trash_dir: dir("trash"),
            prepared: Mutex::default(),
            refusal: Mutex::default(),
            unsynced: Mutex::default(),
        }
    }

    pub(crate) fn end(&mut self) {
        self.prepared.get_mut().clear();
        self.unsynced.get_mut().clear();
        self.expect_space();
        self.remote.end();
    }

    pub(crate) fn is_staged(&self) -> bool {
        self.capabilities.writes == Writes::Staged
    }

    pub(crate) fn is_transactional(&self) -> bool {
        self.capabilities.writes == Writes::Transactional
    }

    /// Whether it is a filesystem or server whose ways are unknown, unlike a volume, bucket or briefcase.
    pub(crate) fn is_foreign_filesystem(&self) -> bool {
        self.is_staged() && self.capabilities.needs_identity
    }

    pub(crate) fn is_volume(&self) -> bool {
        self.is_staged() && !self.capabilities.needs_identity
    }

    pub(crate) fn available_bytes(&self) -> Option<u64> {
        Some(self.remote.space().ok()??.available_bytes)
    }

    /// Finds out how listings show a name, by creating it alone in a directory.
    pub(crate) fn spelling(&self, name: &[u8]) -> io::Result<Spelling> {
        let mut known = self.spellings.lock();
        if let Some(spelling) = known.get(name) {
            return Ok(spelling.clone());
        }
        let spelling = match self.is_written.then(|| self.try_name(name)) {
            None => Spelling::Unknown,
            Some(Err(error))
                if is_full(&error) || error.kind() == ErrorKind::ReadOnlyFilesystem =>
            {
                Spelling::Unknown
            }
            Some(result) => result?,
        };
        if let Spelling::Alias(alias) = &spelling {
            let (name, alias) = (printable(name), printable(alias));
            tracing::warn!(%name, %alias, "the target lists a name differently; a restore would use the alias");
        }
        if matches!(spelling, Spelling::Alias(_) | Spelling::Hidden) {
            known.insert(name.to_vec(), spelling.clone());
        }
        Ok(spelling)
    }

    /// The names that are known to be listed as something other than a change of case, with their aliases.
    pub(crate) fn aliases(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let alias = |(name, spelling): (&Vec<u8>, &Spelling)| match spelling {
            Spelling::Alias(alias) if !differ_in_case(alias, name) => {
                Some((name.clone(), alias.clone()))
            }
            _ => None,
        };
        self.spellings.lock().iter().filter_map(alias).collect()
    }

    fn try_name(&self, name: &[u8]) -> io::Result<Spelling> {
        let (remote, dir) = (&*self.remote, &self.probe_dir);
        ensure_dir(remote, dir)?;
        for (leftover, _) in remote.list(dir)? {
            remote.remove_file(&dir.join(leftover)?)?;
        }
        let path = dir.join(name)?;
        remote.write(&path, &Upload::file(0), &mut io::empty())?;
        let listed = remote.list(dir)?.pop();
        remote.remove_file(&path)?;
        drop(remote.remove_dir(dir));
        Ok(match listed {
            None => Spelling::Hidden,
            Some((listed, _)) if listed == name => Spelling::Verbatim,
            Some((alias, _)) => Spelling::Alias(alias),
        })
    }

    /// Removes the directories that the removal of `path` from this mirror's trash has emptied.
    pub(crate) fn prune_trash(&self, path: &TreePath) {
        let is_own = |dir: &TreePath| self.is_staged() && dir.starts_with(&self.trash_dir);
        for dir in path.ancestors().take_while(is_own) {
            self.prepared.lock().remove(&dir);
            if self.remote.remove_dir(&dir).is_err() {
                return;
            }
        }
    }

    pub(crate) fn folds_case(&self) -> bool {
        self.folds_case == Some(true)
    }

    /// Finds out whether lookups ignore case. The control directory must exist.
    pub(crate) fn probe(&mut self) -> io::Result<()> {
        if self.folds_case.is_none() && self.is_staged() {
            let upper = TreePath::new(CONTROL_DIR.to_ascii_uppercase())?;
            self.folds_case = Some(self.remote.stat(&upper)?.is_some());
        }
        Ok(())
    }

    pub(crate) fn accepts(&self, path: &TreePath, kind: Kind) -> io::Result<()> {
        // FAT and Windows would silently store a different name.
        if self.folds_case() && matches!(path.name(), [.., b'.' | b' ']) {
            return Err(io::Error::new(
                ErrorKind::InvalidFilename,
                "names cannot end in a dot or space there",
            ));
        }
        self.remote.accepts(path, kind)
    }

    /// Whether the path still has the version of `entry`.
    pub(crate) fn still_has(&self, path: &TreePath, entry: &Entry) -> io::Result<bool> {
        let now = self.remote.stat(path)?;
        Ok(now.is_some_and(|now| {
            (now.kind, now.size, now.version) == (entry.kind, entry.size, entry.version)
        }))
    }

    /// Notes that space may have been freed.
    pub(crate) fn expect_space(&self) {
        *self.refusal.lock() = None;
    }

    /// Creates the ancestors of a path in the control directory.
    pub(crate) fn prepare_parents(&self, path: &TreePath) -> io::Result<()> {
        let mut prepared = self.prepared.lock();
        let missing: Vec<_> = path
            .ancestors()
            .take_while(|dir| !dir.is_root() && !prepared.contains(dir))
            .collect();
        for dir in missing.into_iter().rev() {
            if let Some(kind) = *self.refusal.lock() {
                return Err(kind.into());
            }
            ensure_dir(&*self.remote, &dir).inspect_err(|error| {
                *self.refusal.lock() = is_full(error).then(|| error.kind());
            })?;
            self.mark_unsynced(&dir);
            prepared.insert(dir);
        }
        Ok(())
    }

    pub(crate) fn mark_unsynced(&self, path: &TreePath) {
        self.unsynced.lock().push(path.clone());
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        let paths = std::mem::take(&mut *self.unsynced.lock());
        if paths.is_empty() {
            Ok(())
        } else {
            self.remote.sync(&paths)
        }
    }

    /// Removes what interrupted transfers left behind, except the checkpoints to `keep`. Returns whether any remain.
    pub(crate) fn remove_temporaries(&self, keep: impl Fn(Checkpoint) -> bool) -> io::Result<bool> {
        if !self.is_staged()
            || !self
                .remote
                .stat(&self.temporary_dir)?
                .is_some_and(|e| e.is_dir())
        {
            return Ok(false);
        }
        let mut has_kept = false;
        for (name, _) in self.remote.list(&self.temporary_dir)? {
            if Checkpoint::parse(&name).is_some_and(&keep) {
                has_kept = true;
            } else {
                self.remote.remove_file(&self.temporary_dir.join(name)?)?;
            }
        }
        if has_kept {
            return Ok(true);
        }
        self.remote.remove_dir(&self.temporary_dir)?;
        if !self.capabilities.needs_identity && self.remote.list(&control_dir())?.is_empty() {
            self.remote.remove_dir(&control_dir())?;
        }
        Ok(false)
    }
}
