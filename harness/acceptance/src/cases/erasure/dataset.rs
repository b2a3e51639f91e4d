//! Files of whole chunks, whose content follows from their numbers.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};

use crate::cases::bad_input::store;
use crate::cases::cluster::Cluster;
use crate::cases::files::for_each;
use crate::cases::space::MIB;
use crate::cases::tree::content;

#[derive(Clone, Copy)]
pub(super) struct Dataset {
    pub(super) files: u64,
    pub(super) file_mib: u64,
}

pub(super) fn path(root: &Path, number: u64) -> PathBuf {
    root.join(format!("file-{number}"))
}

/// Fails unless a file has this content.
pub(super) fn compare(path: &Path, expected: &[u8]) -> Result<()> {
    let found = std::fs::read(path).with_context(|| format!("reading {}", path.display()))?;
    ensure!(
        found == expected,
        "{} has {} bytes of {}; the first wrong one is at {:?}",
        path.display(),
        found.len(),
        expected.len(),
        found.iter().zip(expected).position(|(a, b)| a != b)
    );
    Ok(())
}

impl Dataset {
    pub(super) const fn chunks(self) -> u64 {
        self.files * self.file_mib
    }

    pub(super) const fn bytes(self) -> u64 {
        self.chunks() * MIB
    }

    pub(super) fn content(self, number: u64) -> Vec<u8> {
        content(number, self.file_mib * MIB)
    }

    /// Writes the files to the default volume.
    pub(super) fn write(self, cluster: &Cluster) -> Result<()> {
        let mount = cluster.mount("writer")?;
        for number in 0..self.files {
            store(&path(&mount.point, number), &self.content(number))
                .with_context(|| format!("writing file {number}"))?;
        }
        mount.stop().map(drop)
    }

    /// Compares every byte through a new mount, which has nothing cached.
    pub(super) fn verify(self, cluster: &Cluster) -> Result<()> {
        let mount = cluster.mount("reader")?;
        self.verify_in(&mount.point)?;
        mount.stop().map(drop)
    }

    pub(super) fn verify_in(self, root: &Path) -> Result<()> {
        for_each(0..self.files, |number| {
            compare(&path(root, number), &self.content(number))
        })
    }
}
