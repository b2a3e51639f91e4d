//! The cluster of a run with its volumes, snapshots, tokens and mounts, and what each volume is expected to hold.

use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use polyfs_processes::cluster::Host;
use rand::seq::IndexedRandom as _;
use rand_chacha::ChaCha8Rng;
use serde_json::Value;

use super::image::{self, Image, Reading};
use super::ledger::{self, Damage, Ledger, Time};
use super::selection::{Feature, Features};
use super::writer::Writer;
use crate::cluster::Cluster;
use crate::log::Log;
use crate::run::Setup;

/// A quota that no run reaches.
pub(super) const AMPLE_QUOTA: &str = "8GiB";
/// Each writer starts with a file of two chunks, which can be sealed, cached and shared.
const FIRST_FILE_BLOCKS: usize = 512;
/// A mount returns its directory leases after 2 s. Recalling one would stop it from deferring for 10 s.
pub(super) const LEASES_RETURNED: Duration = Duration::from_millis(2500);

pub(super) struct Snapshot {
    pub(super) name: String,
    /// When its command ran.
    during: Range<Time>,
    /// What its first read returned.
    pub(super) image: Option<Image>,
}

pub(super) struct Volume {
    pub(super) name: String,
    pub(super) id: u64,
    pub(super) ledger: Arc<Mutex<Ledger>>,
    pub(super) snapshots: Vec<Snapshot>,
}

pub(super) struct Deployment<'a> {
    pub(super) cluster: Cluster,
    pub(super) setup: &'a Setup,
    pub(super) features: Features,
    pub(super) log: Log,
    pub(super) volumes: Vec<Volume>,
    /// The index of each mount's volume.
    placement: Vec<usize>,
    /// Numbers snapshots and clones.
    last_name: u32,
}

impl<'a> Deployment<'a> {
    /// Creates the volumes, mounts them, and gives each writer its first file.
    pub(super) fn new(
        cluster: Cluster,
        setup: &'a Setup,
        features: Features,
        log: &Log,
    ) -> Result<Self> {
        cluster.driver.await_level_above(0)?;
        let names = match features.has(Feature::Volumes) {
            true => ["a", "b"].as_slice(),
            false => &["default"],
        };
        let mut this = Self {
            cluster,
            setup,
            features,
            log: log.clone(),
            volumes: Vec::new(),
            placement: (0..setup.mounts).map(|mount| mount % names.len()).collect(),
            last_name: 0,
        };
        for name in names {
            let mut create = vec!["volume", "create", *name];
            create.extend(this.features.has(Feature::Pools).then_some("--local"));
            let mut reply = this.cluster.admin(&create)?;
            if this.features.has(Feature::Quotas) {
                reply = this
                    .cluster
                    .admin(&["volume", "set", name, "--size", AMPLE_QUOTA])?;
            }
            if this.features.has(Feature::Deferred) {
                reply = this
                    .cluster
                    .admin(&["volume", "set", name, "--metadata", "deferred"])?;
            }
            this.add_volume(&reply, Ledger::default())?;
        }
        for mount in 0..setup.mounts {
            this.cluster.unmount(mount)?;
            this.mount(mount, this.placement[mount])?;
            this.writer(mount).create(FIRST_FILE_BLOCKS, true)?;
        }
        Ok(this)
    }

    /// Registers the volume in a command's reply, and returns its index.
    fn add_volume(&mut self, reply: &Value, ledger: Ledger) -> Result<usize> {
        let volume = &reply["volume"];
        let (name, id) = (volume["name"].as_str().zip(volume["id"].as_u64()))
            .with_context(|| format!("no volume in {reply}"))?;
        self.volumes.push(Volume {
            name: name.into(),
            id,
            ledger: Arc::new(Mutex::new(ledger)),
            snapshots: Vec::new(),
        });
        Ok(self.volumes.len() - 1)
    }

    /// The token of a volume's name, which a restore keeps.
    fn token_file(&self, volume: &str) -> Result<String> {
        let path = self.setup.home.join(format!("{volume}.token"));
        if !path.exists() {
            let output = self
                .cluster
                .driver
                .command(&["token", "create", volume])
                .output()?;
            let error = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.success(), "cannot create a token: {error}");
            let mut options = std::fs::File::options();
            let mut file = options
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(&path)?;
            std::io::Write::write_all(&mut file, &output.stdout)?;
        }
        Ok(path.display().to_string())
    }

    /// All mounts share one cache directory.
    fn mount_arguments(&self, volume: usize) -> Vec<String> {
        let mut arguments = vec![format!("--volume={}", self.volumes[volume].name)];
        // Other workloads judge availability.
        arguments.push("--wait=45s".into());
        if self.features.has(Feature::DiskCache) {
            arguments.push(format!("--cache-dir={}", self.cache_dir().display()));
            arguments.push("--cache-size=64MiB".into());
        }
        arguments
    }

    /// Its prefix has it deleted with the nodes' data.
    pub(super) fn cache_dir(&self) -> std::path::PathBuf {
        self.setup.home.join("disk-cache")
    }

    fn mount(&mut self, mount: usize, volume: usize) -> Result<()> {
        let mut arguments = self.mount_arguments(volume);
        // Incidents outlast this timeout and the session, and writers must stop while a quorum is lost.
        arguments.push("--timeout=30s".into());
        if self.features.has(Feature::Tokens) {
            let file = self.token_file(&self.volumes[volume].name)?;
            arguments.push(format!("--token-file={file}"));
        }
        self.cluster.set_mount_arguments(mount, arguments);
        self.cluster.mount(mount)?;
        self.placement[mount] = volume;
        let directory = self.cluster.seats()[mount]
            .path()
            .join(image::directory_of(mount));
        std::fs::create_dir_all(&directory)?;
        Ok(std::fs::File::open(directory)?.sync_all()?)
    }

    pub(super) fn volume_of(&self, mount: usize) -> &Volume {
        &self.volumes[self.placement[mount]]
    }

    pub(super) fn writer(&self, mount: usize) -> Writer {
        Writer {
            seat: Arc::clone(&self.cluster.seats()[mount]),
            directory: image::directory_of(mount),
            ledger: Arc::clone(&self.volume_of(mount).ledger),
            log: self.log.clone(),
            reading: self.reading(Damage::Nothing),
            is_deferred: self.features.has(Feature::Deferred),
            unsynced: Vec::new(),
        }
    }

    fn reading(&self, damage: Damage) -> Reading {
        Reading {
            cache: self.setup.cache,
            expects_damage: damage > Damage::Nothing,
        }
    }

    /// Takes a snapshot of a mount's volume, if the run uses snapshots.
    pub(super) fn snapshot(&mut self, mount: usize) -> Result<()> {
        if self.features.has(Feature::Snapshots) {
            self.last_name += 1;
            let (name, from) = (format!("s{}", self.last_name), self.log.now());
            self.cluster
                .admin(&["snapshot", "create", &self.volume_of(mount).name, &name])?;
            self.volumes[self.placement[mount]]
                .snapshots
                .push(Snapshot {
                    name,
                    during: from..self.log.now(),
                    image: None,
                });
        }
        Ok(())
    }

    /// The volume and name of a random snapshot of a mounted volume, and the ledger of a clone of it.
    fn choose_source(&self, random: &mut ChaCha8Rng) -> Result<(usize, String, Ledger)> {
        let mut sources = Vec::new();
        for &volume in &self.placement {
            for snapshot in &self.volumes[volume].snapshots {
                sources.extend(
                    snapshot
                        .image
                        .as_ref()
                        .map(|image| (volume, &snapshot.name, image)),
                );
            }
        }
        let (volume, name, image) = sources.choose(random).context("there is no snapshot")?;
        Ok((*volume, (*name).clone(), Ledger::inheriting(image)))
    }

    /// Clones a snapshot, and moves the last mount to the clone.
    pub(super) fn clone_volume(&mut self, random: &mut ChaCha8Rng) -> Result<()> {
        let (source, snapshot, ledger) = self.choose_source(random)?;
        self.last_name += 1;
        let source = format!("{}@{snapshot}", self.volumes[source].name);
        let reply =
            self.cluster
                .admin(&["volume", "clone", &source, &format!("c{}", self.last_name)])?;
        let (clone, mount) = (self.add_volume(&reply, ledger)?, self.placement.len() - 1);
        self.cluster.unmount(mount)?;
        self.mount(mount, clone)
    }

    /// Returns a volume to a snapshot. Its previous state stays under observation, under its new name.
    pub(super) fn restore_volume(&mut self, random: &mut ChaCha8Rng) -> Result<()> {
        let (old, snapshot, ledger) = self.choose_source(random)?;
        let mounts: Vec<usize> = (0..self.placement.len())
            .filter(|mount| self.placement[*mount] == old)
            .collect();
        mounts
            .iter()
            .try_for_each(|mount| self.cluster.unmount(*mount))?;
        let reply =
            self.cluster
                .admin(&["snapshot", "restore", &self.volumes[old].name, &snapshot])?;
        let previous = reply["previous"].as_str();
        self.volumes[old].name = previous.context("no previous volume is named")?.into();
        let new = self.add_volume(&reply, ledger)?;
        mounts.iter().try_for_each(|mount| self.mount(*mount, new))
    }

    /// Runs `visit` on a new mount of a volume or snapshot.
    pub(super) fn with_mount<T>(
        &self,
        volume: usize,
        snapshot: Option<&str>,
        damage: Damage,
        visit: impl FnOnce(&Path) -> Result<T>,
    ) -> Result<T> {
        let mut arguments = self.mount_arguments(volume);
        arguments.extend(snapshot.map(|name| format!("--snapshot={name}")));
        if damage > Damage::Nothing {
            // Each lost sealed block may cost one timeout.
            arguments.push("--timeout=10s".into());
        }
        let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
        let mount = self
            .cluster
            .driver
            .mount_on(Host::Client(0), "reader", &words);
        let visited = mount.and_then(|mount| visit(&mount.point));
        visited.with_context(|| self.label(volume, snapshot))
    }

    /// Reads a volume or snapshot through a new mount.
    pub(super) fn read(
        &self,
        volume: usize,
        snapshot: Option<&str>,
        damage: Damage,
    ) -> Result<Image> {
        self.with_mount(volume, snapshot, damage, |root| {
            image::read_image(root, self.setup.mounts, self.reading(damage))
        })
    }

    fn label(&self, volume: usize, snapshot: Option<&str>) -> String {
        let name = &self.volumes[volume].name;
        snapshot.map_or_else(|| name.clone(), |snapshot| format!("{name}@{snapshot}"))
    }

    /// Records the checker's findings about a volume or snapshot.
    pub(super) fn report(
        &self,
        volume: usize,
        snapshot: Option<&str>,
        when: &str,
        findings: Vec<String>,
    ) {
        for finding in findings {
            self.log.violation(format!(
                "{} {when}: {finding}",
                self.label(volume, snapshot)
            ));
        }
    }

    /// Checks each mount's view of its whole volume, and the new snapshots. No writer may be running.
    pub(super) fn check_mounts_and_new_snapshots(&mut self) -> Result<()> {
        if self.features.has(Feature::Deferred) {
            std::thread::sleep(LEASES_RETURNED);
        }
        for (mount, &volume) in self.placement.iter().enumerate() {
            let (root, now) = (self.cluster.seats()[mount].path(), self.log.now());
            let image = image::read_image(root, self.setup.mounts, self.reading(Damage::Nothing));
            let image = image.with_context(|| format!("mount {mount}"))?;
            let findings =
                self.volumes[volume]
                    .ledger
                    .lock()
                    .check(&image, &(now..now), Damage::Nothing);
            self.report(volume, None, &format!("on mount {mount}"), findings);
        }
        for volume in 0..self.volumes.len() {
            for index in 0..self.volumes[volume].snapshots.len() {
                let Volume {
                    ledger, snapshots, ..
                } = &self.volumes[volume];
                let Snapshot {
                    name,
                    during,
                    image: None,
                } = &snapshots[index]
                else {
                    continue;
                };
                let image = self.read(volume, Some(name), Damage::Nothing)?;
                let findings = ledger.lock().check(&image, during, Damage::Nothing);
                self.report(volume, Some(name), "when it was taken", findings);
                self.volumes[volume].snapshots[index].image = Some(image);
            }
        }
        Ok(())
    }

    /// Checks every volume through a new mount. No writer may be running.
    pub(super) fn check_volumes(&self) -> Result<()> {
        let now = self.log.now();
        for (index, volume) in self.volumes.iter().enumerate() {
            let image = self.read(index, None, Damage::Nothing)?;
            let findings = volume
                .ledger
                .lock()
                .check(&image, &(now..now), Damage::Nothing);
            self.report(index, None, "at the end", findings);
        }
        Ok(())
    }

    /// Checks that no snapshot has changed since its first read.
    pub(super) fn check_snapshots(&self, when: &str, damage: Damage) -> Result<()> {
        for (index, volume) in self.volumes.iter().enumerate() {
            for Snapshot { name, image, .. } in &volume.snapshots {
                let before = image.as_ref().expect("each round reads its snapshots");
                let after = match self.read(index, Some(name), damage) {
                    // A recovery does not repair a snapshot whose directories are lost.
                    Err(_) if damage == Damage::Files => continue,
                    read => read?,
                };
                self.report(
                    index,
                    Some(name),
                    when,
                    ledger::changes(before, &after, damage),
                );
            }
        }
        Ok(())
    }
}
