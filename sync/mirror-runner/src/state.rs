//! A mirror's local state: the engine's journal, the change cursor, and a file lock.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use polyfs_change_feed::Cursor;
use polyfs_cli_support::output::usage;
use polyfs_mirror::{Base, FileJournal, Version};
use polyfs_remotes::Target;
use polyfs_schema::ids::VolumeId;

use crate::config::MirrorConfig;
use crate::session::if_present;

const JOURNAL: &str = "journal";
const CURSOR: &str = "cursor";
const NAMES: &str = "volume-names";
const VOLUME: &str = "volume-id";
/// A killed runner keeps its lock until its disk writes have returned.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// The directory with one mirror's state.
pub(crate) struct State(PathBuf);

/// Excludes other runners that use the same state.
pub(crate) struct LocalLock {
    _file: File,
    id: u128,
}

impl LocalLock {
    /// Equal only for locks that exclude each other.
    pub(crate) const fn id(&self) -> u128 {
        self.id
    }
}

impl State {
    /// Creates nothing. A new volume with an old name gets new state, so that its missing files do not count as deleted.
    pub(crate) fn locate(
        options: &MirrorConfig,
        history: &str,
        target: &Target,
    ) -> anyhow::Result<Self> {
        let parent = options
            .state_dir
            .clone()
            .map_or_else(default_directory, Ok)?;
        let direction = if options.restore { "restore" } else { "mirror" };
        let unique = digest(&[history, &target.to_string()]);
        Ok(Self(parent.join(format!("{direction}-{unique:032x}"))))
    }

    /// Whether a mirror has synchronised any path with this state. A run that was refused leaves an empty journal.
    pub(crate) fn has_paths(&self) -> bool {
        !self.base().is_ok_and(|it| it.is_empty())
    }

    /// Whether this machine has restored the same volume from the same target.
    pub(crate) fn follows_restore(&self) -> bool {
        let name = self.0.file_name().unwrap_or_default().to_string_lossy();
        let restore = self.0.with_file_name(name.replace("mirror-", "restore-"));
        restore.join(VOLUME).exists()
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn lock(&self) -> anyhow::Result<LocalLock> {
        let failed = || {
            format!(
                "cannot keep the mirror's state in {} (choose another place with --state-dir)",
                self.0.display()
            )
        };
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.0)
            .with_context(failed)?;
        let file = File::create(self.0.join("lock")).with_context(failed)?;
        let deadline = Instant::now() + LOCK_TIMEOUT;
        while let Err(error) = file.try_lock() {
            match error {
                TryLockError::WouldBlock if Instant::now() < deadline => {
                    std::thread::sleep(LOCK_TIMEOUT / 50)
                }
                TryLockError::WouldBlock => {
                    bail!("this mirror is already running on this machine; stop it first")
                }
                TryLockError::Error(error) => return Err(error).with_context(failed),
            }
        }
        let boot =
            procfs::sys::kernel::random::boot_id().context("cannot read the kernel's boot ID")?;
        let metadata = file.metadata()?;
        let id = digest(&[
            &boot,
            &metadata.dev().to_string(),
            &metadata.ino().to_string(),
        ]);
        Ok(LocalLock { _file: file, id })
    }

    pub(crate) fn open_journal(&self) -> anyhow::Result<(FileJournal, Base)> {
        FileJournal::open(&self.0.join(JOURNAL)).with_context(|| self.unreadable())
    }

    /// Reads the journal without changing it.
    pub(crate) fn base(&self) -> anyhow::Result<Base> {
        let base = if_present(FileJournal::load(&self.0.join(JOURNAL)));
        Ok(base.with_context(|| self.unreadable())?.unwrap_or_default())
    }

    fn unreadable(&self) -> String {
        format!(
            "cannot read the mirror's state in {} (--reset rebuilds it)",
            self.0.display()
        )
    }

    /// A missing or damaged cursor is no error, because each start also compares all versions.
    pub(crate) fn cursor(&self) -> Option<Cursor> {
        fs::read_to_string(self.0.join(CURSOR))
            .ok()?
            .trim()
            .parse()
            .ok()
    }

    pub(crate) fn save_cursor(&self, cursor: &Cursor) {
        let temporary = self.0.join("cursor.new");
        let saved = fs::write(&temporary, format!("{cursor}\n"))
            .and_then(|()| fs::rename(&temporary, self.0.join(CURSOR)));
        if let Err(error) = saved {
            tracing::warn!(%error, "cannot save the mirror's cursor");
        }
    }

    /// The names under which the volume has been mirrored, oldest first. The last may not have reached the target.
    pub(crate) fn volume_names(&self) -> Vec<String> {
        let text = fs::read_to_string(self.0.join(NAMES)).unwrap_or_default();
        text.lines().map(Into::into).collect()
    }

    pub(crate) fn add_volume_name(&self, name: &str) -> anyhow::Result<()> {
        let mut names = self.volume_names();
        if names.iter().any(|it| it == name) {
            return Ok(());
        }
        names.push(name.into());
        self.replace(NAMES, &names.join("\n"))
    }

    /// The volume that was mirrored last. It differs from the current one after `volume copy`.
    fn volume(&self) -> Option<VolumeId> {
        let text = fs::read_to_string(self.0.join(VOLUME)).ok()?;
        text.parse().ok().map(VolumeId)
    }

    /// Fails if the history has passed to a copy of `volume`. The target may have newer files, which the mirror would delete.
    pub(crate) fn check_volume(&self, volume: VolumeId, name: &str) -> anyhow::Result<()> {
        // A copy has a higher ID than its original.
        if self.volume().is_some_and(|last| last > volume) {
            bail!(
                "volume {name} was replaced by a copy, which has been mirrored to this target since; mirror the copy, or start again with --reset"
            );
        }
        Ok(())
    }

    pub(crate) fn set_volume(&self, volume: VolumeId) -> anyhow::Result<()> {
        match self.volume() == Some(volume) {
            true => Ok(()),
            false => self.replace(VOLUME, &volume.0.to_string()),
        }
    }

    fn replace(&self, name: &str, text: &str) -> anyhow::Result<()> {
        let temporary = self.0.join(format!("{name}.new"));
        fs::write(&temporary, text)
            .and_then(|()| File::open(&temporary)?.sync_all())
            .and_then(|()| fs::rename(&temporary, self.0.join(name)))
            .with_context(|| format!("cannot write {}", temporary.display()))
    }

    /// Deletes the journal and the cursor. The caller must hold the lock.
    pub(crate) fn clear(&self) -> anyhow::Result<()> {
        for file in [JOURNAL, CURSOR].map(|name| self.0.join(name)) {
            if_present(fs::remove_file(&file))
                .with_context(|| format!("cannot delete {}", file.display()))?;
        }
        Ok(())
    }
}

/// A hash that is the same in every release.
pub(crate) fn digest(parts: &[&str]) -> u128 {
    u128::from_be_bytes(Version::of(parts.join("\0").as_bytes()).0)
}

fn default_directory() -> anyhow::Result<PathBuf> {
    let absolute = |name| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    let parent = match nix::unistd::geteuid().is_root() {
        true => Some("/var/lib".into()),
        false => {
            absolute("XDG_STATE_HOME").or_else(|| Some(absolute("HOME")?.join(".local/state")))
        }
    };
    let parent = parent
        .ok_or_else(|| usage("neither XDG_STATE_HOME nor HOME is usable; pass --state-dir DIR"))?;
    Ok(parent.join("polyfs-mirror"))
}

#[cfg(test)]
mod tests {
    use super::{State, VolumeId};

    #[test]
    fn the_history_never_returns_from_a_copy_to_its_original() {
        let directory = tempfile::tempdir().unwrap();
        let state = State(directory.path().into());
        let (original, copy) = (VolumeId(2), VolumeId(7));
        for volume in [original, copy] {
            state.check_volume(volume, "db").unwrap();
            state.set_volume(volume).unwrap();
        }
        state.check_volume(copy, "db").unwrap();
        assert!(state.check_volume(original, "db.before-copy-1").is_err());
    }

    #[test]
    fn state_is_named_by_a_blake3_prefix() {
        assert_eq!(
            super::digest(&["abc"]),
            0x6437_b3ac_3846_5133_ffb6_3b75_273a_8db5
        );
        assert_eq!(super::digest(&["a", "b"]), super::digest(&["a\0b"]));
    }
}
