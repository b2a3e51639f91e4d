//! Reads volumes and snapshots back, and records in the log how they differ from their ledgers.

use std::ops::Range;
use std::path::Path;

use anyhow::{Context as _, Result};

use super::image::{self, Image, Reading};
use super::ledger::{self, Damage, Time};
use super::volumes::Snapshot;
use super::{Deployment, DiskCache};

impl Deployment {
    /// Reads the writers' files below `root`.
    pub(crate) fn read_directory(&self, root: &Path, damage: Damage) -> Result<Image> {
        let reading = Reading {
            cache: self.options.image_cache,
            expects_damage: damage > Damage::Nothing,
        };
        image::read_image(root, self.plan.mounts, reading)
    }

    /// Runs `visit` on a new mount of `source`, which is `VOLUME` or `VOLUME@SNAPSHOT`.
    pub(crate) fn with_mount<T>(
        &self,
        source: &str,
        damage: Damage,
        visit: impl FnOnce(&Path) -> Result<T>,
    ) -> Result<T> {
        let mut arguments = match source.split_once('@') {
            Some((volume, snapshot)) => vec!["--volume", volume, "--snapshot", snapshot],
            None => vec!["--volume", source],
        };
        let cache = self.cache_arguments();
        if self.options.disk_cache == DiskCache::All {
            arguments.extend(cache.iter().map(String::as_str));
        }
        // Each lost sealed block may cost one timeout.
        arguments.extend((damage > Damage::Nothing).then_some("--timeout=10s"));
        let visited = self.mount_temporarily(&arguments).and_then(|mount| {
            let visited = visit(&mount.point)?;
            // The exit code reports the writes that damaged files have refused.
            if damage == Damage::Nothing {
                mount.stop()?;
            }
            Ok(visited)
        });
        visited.with_context(|| source.to_owned())
    }

    /// Reads a volume or snapshot through a new mount.
    pub(crate) fn read(&self, source: &str, damage: Damage) -> Result<Image> {
        self.with_mount(source, damage, |root| self.read_directory(root, damage))
    }

    /// Records a checker's findings about `subject`.
    pub(crate) fn report(&self, subject: &str, findings: Vec<String>) {
        for finding in findings {
            self.log.violation(format!("{subject}: {finding}"));
        }
    }

    /// Checks that a volume may have had this content at some time in `during`. `how` says how it was read.
    fn check(&self, volume: &str, image: &Image, during: &Range<Time>, how: &str) {
        let ledger = &self.volume(volume).ledger;
        let findings = ledger.lock().check(image, during, Damage::Nothing);
        self.report(&format!("{volume} {how}"), findings);
    }

    /// Checks a mount's view of its whole volume, and returns it. The volume's writers may not be running.
    pub(crate) fn check_mount(&self, mount: usize) -> Result<Image> {
        let (now, how) = (self.log.now(), format!("on mount {mount}"));
        let image = self.read_directory(self.point(mount), Damage::Nothing);
        let image = image.with_context(|| format!("mount {mount}"))?;
        self.check(&self.placement[mount], &image, &(now..now), &how);
        Ok(image)
    }

    /// As [`Self::check_mount`], through a new mount.
    pub(crate) fn check_volume(&self, volume: &str) -> Result<Image> {
        let (now, image) = (self.log.now(), self.read(volume, Damage::Nothing)?);
        self.check(volume, &image, &(now..now), "on a new mount");
        Ok(image)
    }

    /// Runs a command that captures a volume at one instant. What `read_copy` returns must be the content of that instant.
    pub(crate) fn capture(
        &self,
        volume: &str,
        command: &[&str],
        read_copy: impl FnOnce() -> Result<Image>,
    ) -> Result<Image> {
        let from = self.log.now();
        self.admin(command)?;
        let (during, image) = (from..self.log.now(), read_copy()?);
        let how = format!("in the result of polyfs {}", command.join(" "));
        self.check(volume, &image, &during, &how);
        Ok(image)
    }

    /// Reads each new snapshot, which must have the content of the time at which it was taken.
    pub(crate) fn check_new_snapshots(&mut self) -> Result<()> {
        for index in 0..self.volumes.len() {
            for position in 0..self.volumes[index].snapshots.len() {
                let volume = &self.volumes[index];
                let snapshot = &volume.snapshots[position];
                if snapshot.image.is_none() {
                    let source = format!("{}@{}", volume.name, snapshot.name);
                    let image = self.read(&source, Damage::Nothing)?;
                    let how = format!("in the new snapshot {}", snapshot.name);
                    self.check(&volume.name, &image, &snapshot.during, &how);
                    self.volumes[index].snapshots[position].image = Some(image);
                }
            }
        }
        Ok(())
    }

    /// Checks that no snapshot has changed since its first read.
    pub(crate) fn check_snapshots(&self, when: &str, damage: Damage) -> Result<()> {
        for volume in &self.volumes {
            for Snapshot { name, image, .. } in &volume.snapshots {
                let before = image.as_ref().expect("each round reads its snapshots");
                let source = format!("{}@{name}", volume.name);
                let after = match self.read(&source, damage) {
                    // A recovery does not repair a snapshot whose directories are lost.
                    Err(_) if damage == Damage::Files => continue,
                    read => read?,
                };
                let changes = ledger::changes(before, &after, damage);
                self.report(&format!("{source} {when}"), changes);
            }
        }
        Ok(())
    }
}
