//! The volumes and snapshots of a run, each with its model, and the steps that keep the two in agreement.

use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;

use polyfs_master::volume::replaced_name;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::place::Ino;
use polyfs_schema::pool::Policy;
use polyfs_schema::security::{Principal, PublicKey};
use polyfs_schema::snapshot::{RECOVERED_PREFIX, VolumeEra};
use polyfs_schema::volume::Quota;
use polyfs_schema::volume::declaration::Declaration;

use super::cluster::Cluster;
use super::feature::Feature;
use super::model::{CHUNK, Edit, FileId, Listing, Tree};
use super::mount::{Mode, Mount};

/// File sizes that are stored with the inode, in a replicated chunk, and in a chunk that can be sealed.
pub(super) const INLINE: Range<usize> = 3_000..4_000;
pub(super) const SMALL: Range<usize> = 33_000..50_000;
pub(super) const SEALABLE: Range<usize> = 265_000..300_000;
/// These take several inline records, or a chunk if the volume has a pool. A few appends move the larger ones to a chunk.
pub(super) const LARGE_INLINE: Range<usize> = 4_000..33_000;
/// Each replica decides whether a write of this size goes into its log or into an extent.
const LONE: Range<usize> = 65_536..200_000;
/// It leaves enough for deferred metadata.
pub(super) const WIDE_QUOTA: Quota = Quota {
    bytes: Some(1 << 30),
    files: Some(100_000),
};

pub(super) struct Volume {
    pub(super) name: String,
    pub(super) tree: Tree,
    /// A long-lived mount, whose caches outlive seals, splits and snapshots.
    pub(super) mount: Option<Mount>,
    pub(super) token: Option<PublicKey>,
    /// The volume that it was cloned or restored from.
    pub(super) origin: Option<VolumeId>,
    pub(super) is_deferred: bool,
    /// It admits one writer, so a new writable mount replaces the long-lived one.
    pub(super) is_exclusive: bool,
    pub(super) was_mounted: bool,
}

pub(super) struct Snapshot {
    pub(super) name: String,
    pub(super) tree: Tree,
}

pub(super) struct Workload {
    pub(super) cluster: Rc<Cluster>,
    pub(super) volumes: BTreeMap<VolumeId, Volume>,
    pub(super) snapshots: BTreeMap<VolumeEra, Snapshot>,
    /// Those removed while a node was down, which `recover` may bring back.
    pub(super) removed_snapshots: BTreeMap<VolumeEra, Snapshot>,
    /// The node that is down until the quorum is lost.
    pub(super) lagging: Option<usize>,
    /// The sizes of files whose last byte the next salvage must copy.
    pub(super) must_salvage: Vec<(Ino, usize)>,
    /// The paths that the next `recover` must list under "may hold older bytes".
    pub(super) must_be_outdated: Vec<String>,
    /// What the master must have stored of the webhook.
    pub(super) webhook: polyfs_schema::webhook::Webhook,
    last_number: u32,
}

impl Workload {
    pub(super) fn new(cluster: Rc<Cluster>) -> Self {
        Self {
            cluster,
            volumes: BTreeMap::new(),
            snapshots: BTreeMap::new(),
            removed_snapshots: BTreeMap::new(),
            lagging: None,
            must_salvage: Vec::new(),
            must_be_outdated: Vec::new(),
            webhook: Default::default(),
            last_number: 0,
        }
    }

    pub(super) fn next_number(&mut self) -> u32 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn volume(&mut self, id: VolumeId) -> &mut Volume {
        self.volumes.get_mut(&id).expect("the volume exists")
    }

    pub(super) fn pick_volume(&self) -> VolumeId {
        let picked = self.cluster.pick(self.volumes.keys().copied());
        picked.expect("one volume always remains")
    }

    /// A clone if there is one.
    pub(super) fn prefer_clone(&self) -> VolumeId {
        let clones = self.volumes.iter().filter(|(_, it)| it.origin.is_some());
        let picked = self.cluster.pick(clones.map(|(id, _)| *id));
        picked.unwrap_or_else(|| self.pick_volume())
    }

    pub(super) fn pick_file(&self, volume: VolumeId) -> Option<FileId> {
        let files = self.volumes[&volume].tree.existing();
        // Larger files take part in more features.
        let weighted = files.flat_map(|(id, file)| match file.size() {
            size if size < INLINE.end => vec![id],
            size if size < SEALABLE.start => vec![id; 4],
            _ => vec![id; 10],
        });
        self.cluster.pick(weighted)
    }

    /// Creates a volume with the run's options, and three directories that lie in random regions.
    pub(super) async fn create_volume(
        &mut self,
        name: &str,
        is_deferred: bool,
        is_exclusive: bool,
    ) -> VolumeId {
        let cluster = Rc::clone(&self.cluster);
        if cluster.has(Feature::Pools) && name != "default" {
            // A lagging node may be draining, which leaves too few for some policies.
            let drawn = self
                .lagging
                .is_none()
                .then(|| super::pools::draw_policy(&cluster));
            cluster
                .admin
                .create_with_policy(name, drawn.unwrap_or_default())
                .await;
        }
        let id = cluster
            .admin
            .create_volume(name, is_deferred, is_exclusive)
            .await
            .id;
        tracing::info!(
            "created {name} as {id:?}, deferred: {is_deferred}, exclusive: {is_exclusive}"
        );
        if cluster.has(Feature::Quotas) {
            cluster.admin.set_quota(name, WIDE_QUOTA).await;
        }
        if cluster.has(Feature::Sealing) {
            cluster.admin.enable_sealing(name).await;
        }
        self.add_volume(id, name.into(), Tree::default(), None);
        self.volume(id).is_deferred = is_deferred;
        self.volume(id).is_exclusive = is_exclusive;
        let mount = self.take_mount(id).await;
        let volume = self.volume(id);
        volume.tree.dirs.insert(String::new());
        for dir in ["/a", "/b", "/c"] {
            mount.make_dir(dir).await.expect("mkdir succeeds");
            volume.tree.dirs.insert(dir.into());
        }
        volume.mount = Some(mount);
        id
    }

    fn add_volume(&mut self, id: VolumeId, name: String, mut tree: Tree, origin: Option<VolumeId>) {
        tree.is_young = self.lagging.is_some();
        let volume = Volume {
            name,
            tree,
            mount: None,
            token: None,
            origin,
            is_deferred: origin.is_some_and(|it| self.volumes[&it].is_deferred),
            is_exclusive: origin.is_some_and(|it| self.volumes[&it].is_exclusive),
            was_mounted: false,
        };
        self.volumes.insert(id, volume);
    }

    pub(super) async fn principal(&mut self, id: VolumeId) -> Principal {
        let cluster = Rc::clone(&self.cluster);
        if !cluster.has(Feature::Tokens) {
            return Principal::Cluster;
        }
        let volume = self.volume(id);
        let token = match volume.token {
            Some(token) => token,
            None => cluster.admin.create_token(&volume.name).await,
        };
        Principal::Token(*volume.token.insert(token))
    }

    pub(super) async fn new_mount(&mut self, id: VolumeId, mode: Mode<'_>) -> Mount {
        if mode == Mode::Write && self.volumes[&id].is_exclusive {
            self.unmount(id).await;
        }
        let principal = match mode {
            // It may have been a backup's, so no token reads it.
            Mode::Snapshot(name) if name.starts_with(RECOVERED_PREFIX) => Principal::Cluster,
            _ => self.principal(id).await,
        };
        self.volume(id).was_mounted |= !matches!(mode, Mode::Snapshot(_));
        let name = &self.volumes[&id].name;
        let mount = Mount::open_when_free(&self.cluster, principal, name, mode).await;
        mount.unwrap_or_else(|error| panic!("cannot mount: {name}, {mode:?}: {error}"))
    }

    /// The long-lived mount, which the caller puts back.
    pub(super) async fn take_mount(&mut self, id: VolumeId) -> Mount {
        match self.volume(id).mount.take() {
            Some(mount) => mount,
            None => self.new_mount(id, Mode::Write).await,
        }
    }

    pub(super) async fn unmount(&mut self, id: VolumeId) {
        if let Some(mount) = self.volume(id).mount.take() {
            mount.unmount().await;
        }
    }

    pub(super) async fn unmount_all(&mut self) {
        for id in Vec::from_iter(self.volumes.keys().copied()) {
            self.unmount(id).await;
        }
    }

    pub(super) fn new_path(&mut self, volume: VolumeId) -> (FileId, String) {
        let number = self.next_number();
        let dir = self.cluster.pick(&self.volumes[&volume].tree.dirs);
        // A clone's root lies in another region than its origin's, unlike most of its directories.
        let dir = dir
            .filter(|_| !self.cluster.one_in(3))
            .map_or("", String::as_str);
        (number, format!("{dir}/f{number}"))
    }

    /// The edits that create a file.
    pub(super) fn draw_file(
        &mut self,
        volume: VolumeId,
        size: Range<usize>,
    ) -> (FileId, Vec<Edit>) {
        let (id, path) = self.new_path(volume);
        let write = Edit::Write(0, self.cluster.bytes(size));
        (id, vec![Edit::Create(path), write])
    }

    /// A change of an existing file, or a new file.
    pub(super) fn draw_edit(&mut self, volume: VolumeId) -> (FileId, Vec<Edit>) {
        let cluster = Rc::clone(&self.cluster);
        let Some(id) = self.pick_file(volume).filter(|_| !cluster.one_in(6)) else {
            let size = cluster.pick([INLINE, LARGE_INLINE, LARGE_INLINE, SMALL, SMALL, SEALABLE]);
            return self.draw_file(volume, size.expect("there are sizes"));
        };
        let size = self.volume(volume).tree.file(id).size();
        let offset = match size > CHUNK && cluster.one_in(2) {
            true => cluster.within(CHUNK - 5_000..size),
            false => cluster.within(0..size + 1),
        };
        if size < SMALL.end && cluster.one_in(8) {
            let content = cluster.bytes(1..SMALL.end);
            return (id, vec![Edit::Truncate(0), Edit::Write(0, content)]);
        }
        let edit = match cluster.within(0..12) {
            0 => Edit::Delete,
            1 => Edit::Rename(self.new_path(volume).1),
            2 => Edit::Truncate(size.saturating_sub(cluster.within(1..9_000))),
            3 => Edit::Truncate([0, offset, size + 5_000][cluster.within(0..3)]),
            4 => Edit::Punch(offset..offset + cluster.within(1..20_000)),
            5 | 6 => Edit::Append(cluster.bytes(1..9_000)),
            7 | 8 if size >= LONE.end => {
                Edit::Write(offset.min(size - LONE.end), cluster.bytes(LONE))
            }
            _ => Edit::Write(offset, cluster.bytes(1..12_000)),
        };
        (id, vec![edit])
    }

    /// Makes edits durably through a mount. After an error the model allows for any part of them.
    pub(super) async fn try_save(
        &mut self,
        mount: &Mount,
        volume: VolumeId,
        (id, edits): (FileId, Vec<Edit>),
    ) -> Result<(), FsError> {
        let (cluster, sealed) = (Rc::clone(&self.cluster), self.cluster.sealed_inodes());
        let Volume { name, tree, .. } = self.volume(volume);
        let path = match &edits[0] {
            Edit::Create(path) => path.clone(),
            _ => tree.file(id).path().to_owned(),
        };
        let saved = mount.save(&path, id, &edits).await;
        tracing::info!("{name}:{path}: {edits:?}: {saved:?}");
        for edit in &edits {
            match saved {
                Ok(_) => tree.apply(id, edit),
                Err(_) => tree.apply_perhaps(id, edit),
            }
        }
        let (file, ino, journal) = (tree.file(id), saved?, &cluster.journal);
        file.ino = Some(ino);
        if matches!(edits[0], Edit::Write(..) | Edit::Append(_)) {
            journal.mark_if(sealed.contains(&ino), "write to a sealed file");
            if std::mem::take(&mut file.is_borrowed) {
                journal.mark("first write to a cloned file");
                let mark = "first write to a clone of a sealed file";
                journal.mark_if(file.has_sealed_origin, mark);
            }
        }
        Ok(())
    }

    /// Makes edits that must succeed, through the long-lived mount.
    pub(super) async fn save(&mut self, volume: VolumeId, edits: (FileId, Vec<Edit>)) {
        let mount = self.take_mount(volume).await;
        let saved = self.try_save(&mount, volume, edits).await;
        saved.expect("an edit failed although a quorum exists");
        self.volume(volume).mount = Some(mount);
    }

    /// Takes a snapshot that must hold `tree`.
    pub(super) async fn snapshot_as(&mut self, volume: VolumeId, tree: Tree) -> VolumeEra {
        let name = self.snapshot_name();
        let id = self.cluster.admin.create_snapshot(volume, &name).await;
        self.add_snapshot(id, name, tree);
        id
    }

    pub(super) async fn snapshot(&mut self, volume: VolumeId) -> VolumeEra {
        self.snapshot_as(volume, self.volumes[&volume].tree.clone())
            .await
    }

    pub(super) fn snapshot_name(&mut self) -> String {
        format!("s{}", self.next_number())
    }

    pub(super) fn add_snapshot(&mut self, id: VolumeEra, name: String, mut tree: Tree) {
        let (volume, journal) = (&self.volumes[&id.volume], &self.cluster.journal);
        tracing::info!("took {}@{name} as {id:?}", volume.name);
        let sealed = self.cluster.sealed_blocks();
        let is_sealed = sealed.iter().any(|(chunk, _)| chunk.volume() == id.volume);
        journal.mark_if(is_sealed, "snapshot of a sealed file");
        journal.mark_if(volume.origin.is_some(), "snapshot of a clone");
        (tree.is_snapshot, tree.is_young) = (true, self.lagging.is_some());
        self.snapshots.insert(id, Snapshot { name, tree });
    }

    /// Clones a snapshot, or else the volume as it is now.
    pub(super) async fn clone_volume(
        &mut self,
        source: VolumeId,
        snapshot: Option<VolumeEra>,
    ) -> VolumeId {
        self.clone_with_policy(source, snapshot, None).await
    }

    /// Without a policy, the clone inherits its source's.
    pub(super) async fn clone_with_policy(
        &mut self,
        source: VolumeId,
        snapshot: Option<VolumeEra>,
        policy: Option<Policy>,
    ) -> VolumeId {
        let (cluster, name) = (Rc::clone(&self.cluster), format!("c{}", self.next_number()));
        let (origin, snapshot) = (
            &self.volumes[&source],
            snapshot.map(|it| &self.snapshots[&it]),
        );
        let tree = snapshot.map_or(&origin.tree, |it| &it.tree);
        let (at, journal) = (snapshot.map(|it| it.name.as_str()), &cluster.journal);
        let clone = cluster
            .admin
            .clone_volume(&origin.name, at, &name, policy)
            .await;
        tracing::info!("cloned {} at {at:?} to {name}, {:?}", origin.name, clone.id);
        let quota = cluster.admin.volume(&origin.name).await.record.quota;
        if clone.record.quota != quota {
            journal.violation(format!("a clone lacks its origin's quota: {clone:?}"));
        }
        let tree = tree.cloned(&cluster.sealed_inodes());
        let is_sealed = tree.existing().any(|(_, it)| it.has_sealed_origin);
        journal.mark_if(is_sealed, "clone of a sealed file");
        journal.mark_if(origin.origin.is_some(), "clone of a clone");
        self.add_volume(clone.id, name, tree, Some(source));
        clone.id
    }

    /// Returns the new volume, which has the name and the token of the old one.
    pub(super) async fn restore(&mut self, snapshot: VolumeEra) -> VolumeId {
        let (cluster, old) = (Rc::clone(&self.cluster), snapshot.volume);
        self.unmount(old).await;
        let (name, from) = (self.volumes[&old].name.clone(), &self.snapshots[&snapshot]);
        let declared = Declaration::new(old.0.into(), [("from".into(), from.name.clone())].into());
        cluster.admin.declare(&name, declared.clone()).await;
        let new = cluster.admin.restore(old, &name, &from.name).await.id;
        if cluster.admin.declaration(new).await != Some(declared) {
            cluster
                .journal
                .violation(format!("declared options lost: in {name}"));
        }
        tracing::info!("restored {name}@{} as {new:?}", from.name);
        let tree = from.tree.cloned(&cluster.sealed_inodes());
        self.volume(old).name = replaced_name(&name, old);
        self.add_volume(new, name, tree, Some(old));
        self.volume(new).token = self.volume(old).token.take();
        cluster.journal.mark("volume restored");
        new
    }

    /// Reads a whole volume through a mount, and checks it.
    pub(super) async fn verify_through(&mut self, mount: &Mount, id: VolumeId) -> Listing {
        let (listing, journal) = (mount.list().await, self.cluster.journal.clone());
        let volume = self.volume(id);
        tracing::info!("read {}: {}", volume.name, summary(&listing));
        for violation in volume.tree.check(&listing) {
            journal.violation(format!("{violation} in {}", volume.name));
        }
        let is_borrowed = volume.tree.existing().any(|(_, it)| it.is_borrowed);
        let has_token = volume.token.is_some();
        journal.mark_if(is_borrowed && has_token, "clone read with a token");
        listing
    }

    /// The same through a new mount.
    pub(super) async fn verify(&mut self, id: VolumeId) -> Listing {
        let mode = match self.volumes[&id].is_exclusive {
            true => Mode::ReadOnly,
            false => Mode::Write,
        };
        let mount = self.new_mount(id, mode).await;
        let listing = self.verify_through(&mount, id).await;
        mount.unmount().await;
        listing
    }

    pub(super) async fn verify_snapshot(&mut self, id: VolumeEra) -> Listing {
        let name = self.snapshots[&id].name.clone();
        let mount = self.new_mount(id.volume, Mode::Snapshot(&name)).await;
        // The lookup of a name whose inode is lost fails only at the timeout.
        (mount.shorten_timeout_if(self.snapshots[&id].tree.may_be_partial)).await;
        let listing = mount.list().await;
        mount.unmount().await;
        let name = format!("the snapshot {}@{name}", self.volumes[&id.volume].name);
        tracing::info!("read {name}: {}", summary(&listing));
        let snapshot = self.snapshots.get_mut(&id).expect("the snapshot exists");
        for violation in snapshot.tree.check(&listing) {
            (self.cluster.journal).violation(format!("{violation} in {name}"));
        }
        listing
    }

    /// Reads all volumes and snapshots through new mounts. Returns the listings of the volumes.
    pub(super) async fn verify_all(&mut self) -> Vec<Listing> {
        let mut listings = Vec::new();
        for id in Vec::from_iter(self.volumes.keys().copied()) {
            listings.push(self.verify(id).await);
        }
        for id in Vec::from_iter(self.snapshots.keys().copied()) {
            self.verify_snapshot(id).await;
        }
        listings
    }

    pub(super) fn trees(&mut self) -> impl Iterator<Item = &mut Tree> {
        let snapshots = (self.snapshots.values_mut()).chain(self.removed_snapshots.values_mut());
        let volumes = self.volumes.values_mut().map(|it| &mut it.tree);
        volumes.chain(snapshots.map(|it| &mut it.tree))
    }
}

fn summary(listing: &Listing) -> String {
    let damaged = listing.files.values().filter(|it| !it.failed.is_empty());
    let damaged: Vec<_> = damaged.map(|it| (&it.paths[0], it.ino)).collect();
    let (files, errors) = (listing.files.len(), &listing.errors);
    format!("{files} files, EIO in {damaged:?}, failed calls {errors:?}")
}
