//! The commands that make and remove volumes and snapshots, and the content that each is then expected to have.

use std::ops::Range;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use polyfs_processes::metadata::Metadata;

use super::Deployment;
use super::image::Image;
use super::ledger::{Ledger, Time};
use crate::cluster::until;

/// A quota that no run reaches.
pub(crate) const AMPLE_QUOTA: &str = "8GiB";

pub(crate) struct Snapshot {
    pub(crate) name: String,
    /// When its command ran.
    pub(super) during: Range<Time>,
    /// What its first read returned.
    pub(crate) image: Option<Image>,
}

pub(crate) struct Volume {
    pub(crate) name: String,
    pub(super) metadata: Metadata,
    pub(crate) ledger: Arc<Mutex<Ledger>>,
    pub(crate) snapshots: Vec<Snapshot>,
}

impl Deployment {
    pub(crate) fn volumes(&self) -> &[Volume] {
        &self.volumes
    }

    pub(super) fn index_of(&self, volume: &str) -> usize {
        let index = self.volumes.iter().position(|it| it.name == volume);
        index.expect("the volume is tracked")
    }

    pub(crate) fn volume(&self, name: &str) -> &Volume {
        &self.volumes[self.index_of(name)]
    }

    pub(crate) fn volume_of(&self, mount: usize) -> &Volume {
        self.volume(&self.placement[mount])
    }

    fn track(&mut self, name: &str, metadata: Metadata, image: &Image) {
        self.volumes.push(Volume {
            name: name.into(),
            metadata,
            ledger: Arc::new(Mutex::new(Ledger::inheriting(image))),
            snapshots: Vec::new(),
        });
    }

    /// Tracks a volume that starts with the content `image`, and with the settings of `origin`.
    pub(crate) fn track_clone(&mut self, origin: &str, name: &str, image: &Image) {
        self.track(name, self.volume(origin).metadata, image);
    }

    /// `metadata` is the mode in which the volume will be written.
    pub(crate) fn create_volume(
        &mut self,
        name: &str,
        metadata: Metadata,
        options: &[&str],
    ) -> Result<()> {
        self.admin(&[&["volume", "create", name], options].concat())?;
        self.track(name, metadata, &Image::new());
        Ok(())
    }

    pub(crate) fn remove_volume(&mut self, name: &str) -> Result<()> {
        self.volumes.retain(|it| it.name != name);
        // A fault may have killed one of its mounts. Otherwise the removal reports what is wrong.
        drop(self.admin(&["volume", "release", name]));
        self.admin(&["volume", "remove", name, "--now"])
    }

    fn new_name(&mut self, prefix: &str) -> String {
        self.last_name += 1;
        format!("{prefix}{}", self.last_name)
    }

    /// Takes a snapshot, and returns its name. [`Self::check_new_snapshots`] reads it.
    pub(crate) fn snapshot(&mut self, volume: &str) -> Result<String> {
        let (name, index, from) = (self.new_name("s"), self.index_of(volume), self.log.now());
        self.admin(&["snapshot", "create", volume, &name])?;
        self.volumes[index].snapshots.push(Snapshot {
            name: name.clone(),
            during: from..self.log.now(),
            image: None,
        });
        Ok(name)
    }

    pub(crate) fn remove_snapshot(&mut self, volume: &str, name: &str) -> Result<()> {
        let index = self.index_of(volume);
        self.volumes[index].snapshots.retain(|it| it.name != name);
        self.admin(&["snapshot", "remove", volume, name])
    }

    fn image_of(&self, volume: &str, snapshot: &str) -> Image {
        let mut snapshots = self.volume(volume).snapshots.iter();
        let image = snapshots.find_map(|it| it.image.as_ref().filter(|_| it.name == snapshot));
        image.expect("the snapshot has been read").clone()
    }

    /// Returns the clone's name.
    pub(crate) fn clone_snapshot(&mut self, volume: &str, snapshot: &str) -> Result<String> {
        let name = self.new_name("c");
        self.admin(&["volume", "clone", &format!("{volume}@{snapshot}"), &name])?;
        self.track_clone(volume, &name, &self.image_of(volume, snapshot));
        Ok(name)
    }

    /// Returns a volume and its mounts to a snapshot. Its previous state stays tracked, under the returned name.
    pub(crate) fn restore(&mut self, volume: &str, snapshot: &str) -> Result<String> {
        let mounts =
            Vec::from_iter((0..self.plan.mounts).filter(|it| self.placement[*it] == volume));
        for mount in &mounts {
            self.cluster.unmount(*mount)?;
        }
        let reply = (self.cluster).admin(&["snapshot", "restore", volume, snapshot])?;
        let previous = reply["previous"].as_str();
        let previous = previous.context("no previous volume is named")?;
        let index = self.index_of(volume);
        self.volumes[index].name = previous.into();
        self.track_clone(previous, volume, &self.image_of(previous, snapshot));
        for mount in mounts {
            self.mount(mount, volume)?;
        }
        Ok(previous.into())
    }

    /// Lowers a volume's quota below its usage until its writers are refused. No other volume may be affected.
    pub(crate) fn exhaust_quota(&self, volume: &str) -> Result<()> {
        self.admin(&["volume", "set", volume, "--size", "8KiB"])?;
        until("the quota refuses writes", || {
            Ok(self.volume(volume).ledger.lock().quota_errors > 2)
        })?;
        self.admin(&["volume", "set", volume, "--size", AMPLE_QUOTA])?;
        for other in self.volumes.iter().filter(|it| it.name != volume) {
            let errors = other.ledger.lock().quota_errors;
            ensure!(
                errors == 0,
                "volume {} got EDQUOT {errors} times within its quota",
                other.name
            );
        }
        Ok(())
    }
}
