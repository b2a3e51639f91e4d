//! One side of a mirror as the engine sees it: a remote, its properties and its control directory.

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
    sync::Arc,
};

use parking_lot::Mutex;

use crate::{
    Attributes, CONTROL_DIR, Capabilities, Entry, Kind, Remote, TreePath, Writes,
    checkpoint::Checkpoint,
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

pub(crate) struct Tree {
    pub remote: Arc<dyn Remote>,
    pub capabilities: Capabilities,
    /// Whether lookups ignore case; `None` until probed.
    folds_case: Option<bool>,
    pub temporary_dir: TreePath,
    pub trash_dir: TreePath,
    /// Control directories known to exist in this round.
    prepared: Mutex<BTreeSet<TreePath>>,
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
            folds_case: None,
            temporary_dir: dir("tmp"),
            trash_dir: dir("trash"),
            prepared: Mutex::default(),
            unsynced: Mutex::default(),
        }
    }

    pub(crate) fn end(&mut self) {
        self.prepared.get_mut().clear();
        self.unsynced.get_mut().clear();
        self.remote.end();
    }

    pub(crate) fn is_staged(&self) -> bool {
        self.capabilities.writes == Writes::Staged
    }

    pub(crate) fn is_transactional(&self) -> bool {
        self.capabilities.writes == Writes::Transactional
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

    /// Creates the ancestors of a path in the control directory.
    pub(crate) fn prepare_parents(&self, path: &TreePath) -> io::Result<()> {
        let mut prepared = self.prepared.lock();
        let missing: Vec<_> = path
            .ancestors()
            .take_while(|dir| !dir.is_root() && !prepared.contains(dir))
            .collect();
        for dir in missing.into_iter().rev() {
            ensure_dir(&*self.remote, &dir)?;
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
