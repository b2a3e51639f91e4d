//! An unlocked briefcase: atomic commits of tree, bases and packs, and the management of its space.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use polyfs_collections::{CompactSort as _, SortedMap, SortedSet};
use polyfs_mirror::{TreePath, planted};

use crate::Passphrase;
use crate::keys::{KeyFiles, Keys, WORK_FACTOR};
use crate::manifests::Manifests;
use crate::medium::{Area, Folder, Medium, Space};
use crate::packs::{Packs, Usage};
use crate::record::{CHUNK_BYTES, Digest, Kind, Node, Record, now_ns};
use crate::tree::Tree;

/// The identities of named peers are stored as the bases of IDs with this prefix, which earlier releases keep and ignore.
const NAME_PREFIX: &str = "name ";
const PACK_BYTES_MAX: u64 = 16 << 20;
const DELTAS_PER_CHECKPOINT: usize = 128;
/// Each fsync makes a small pack. More than this many are merged.
const SMALL_PACKS_MAX: usize = 16;

/// An unlocked briefcase. Dropping it discards uncommitted changes.
pub struct Briefcase {
    name: String,
    pub(crate) tree: Tree,
    pub(crate) packs: Packs,
    manifests: Manifests,
    /// The mirror engine's encoded base for each peer.
    bases: SortedMap<String, Vec<u8>>,
    base_changes: Vec<Record>,
    medium: Arc<dyn Medium>,
    /// As of the last write.
    space: Space,
}

/// The result of [`Briefcase::repair`].
#[derive(Debug, Default)]
pub struct Repair {
    /// The number of damaged key files, manifests and packs.
    pub damaged: usize,
    /// The files that were dropped because their content was damaged.
    pub lost: Vec<TreePath>,
}

impl Briefcase {
    /// Creates an empty briefcase in a missing or empty directory.
    pub fn init(path: &Path, passphrase: &Passphrase) -> io::Result<()> {
        let keys = Keys::generate();
        let key_file = keys.wrap(passphrase, WORK_FACTOR)?;
        Self::format(Arc::new(Folder::init(path)?), Arc::new(keys), key_file)
    }

    pub(crate) fn format(
        medium: Arc<dyn Medium>,
        keys: Arc<Keys>,
        key_file: Vec<u8>,
    ) -> io::Result<()> {
        let mut this = Self::empty(medium, keys)?;
        this.tree
            .set(&TreePath::root(), Some(Node::new(Kind::Directory, 0o700)));
        this.replace_manifests()?;
        KeyFiles::unwritten(key_file).write(&*this.medium)
    }

    /// Unlocks a briefcase. Fails if the passphrase is wrong, or a key file or manifest is damaged.
    pub fn open(folder: Folder, passphrase: &Passphrase) -> io::Result<Self> {
        Self::unlock(Arc::new(folder), passphrase)
    }

    pub(crate) fn unlock(medium: Arc<dyn Medium>, passphrase: &Passphrase) -> io::Result<Self> {
        let files = KeyFiles::read(&*medium)?;
        match files.damaged.first() {
            Some(name) => Err(Area::Root.damaged(name)),
            None => Self::with_keys(medium, Arc::new(files.unlock(passphrase)?)),
        }
    }

    pub(crate) fn with_keys(medium: Arc<dyn Medium>, keys: Arc<Keys>) -> io::Result<Self> {
        let mut this = Self::empty(medium, keys)?;
        if let Some(name) = this.replay()?.first() {
            return Err(Area::Manifests.damaged(name));
        }
        if this.is_writable() {
            // A killed process may have left its last marker in the page cache.
            this.medium.sync(Area::Manifests)?;
            this.manifests.remove_abandoned()?;
            this.packs.sweep()?;
            this.measure()?;
        }
        Ok(this)
    }

    fn empty(medium: Arc<dyn Medium>, keys: Arc<Keys>) -> io::Result<Self> {
        Ok(Self {
            name: format!(
                "briefcase-{}",
                &blake3::keyed_hash(&keys.pack_mac, b"name").to_hex()[..6]
            ),
            tree: Tree::default(),
            packs: Packs::new(Arc::clone(&medium), Arc::clone(&keys)),
            manifests: Manifests::new(Arc::clone(&medium), keys),
            bases: SortedMap::new(),
            base_changes: Vec::new(),
            space: medium.space()?,
            medium,
        })
    }

    /// Loads the newest intact state, and returns the damaged manifests.
    fn replay(&mut self) -> io::Result<Vec<String>> {
        let (batches, damaged) = self.manifests.load()?;
        for records in batches {
            for record in records {
                match record {
                    Record::Pack(number, pack) => self.packs.set(number, pack),
                    Record::Entry(path, node) => drop(self.tree.set(&path, node)),
                    Record::Base(peer, bytes) => self.bases.entry(peer).or_default().extend(bytes),
                    Record::Forget(peer) => drop(self.bases.remove(&peer)),
                }
            }
            self.packs.committed();
        }
        self.tree.committed();
        Ok(damaged)
    }

    /// Its name as a mirror, which appears in conflict copies.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Whether it was locked for writing.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.medium.is_writable()
    }

    /// The amount of content in all packs.
    #[must_use]
    pub fn stored_bytes(&self) -> u64 {
        self.packs
            .usage(&SortedSet::new())
            .iter()
            .map(|usage| usage.total_bytes)
            .sum()
    }

    /// Verifies packs, from a varying start, until about `limit_bytes` are read. `progress` gets each pack's size.
    pub fn verify(&self, limit_bytes: u64, progress: &dyn Fn(u64)) -> io::Result<()> {
        let mut packs = self.packs.usage(&SortedSet::new());
        let start = usize::try_from(now_ns() / 1000).unwrap_or(0) % packs.len().max(1);
        packs.rotate_left(start);
        let mut read_bytes = 0;
        for usage in packs {
            if read_bytes >= limit_bytes {
                break;
            }
            self.packs.verify(usage.pack)?;
            progress(usage.total_bytes);
            read_bytes += usage.total_bytes;
        }
        Ok(())
    }

    /// Keeps all that is intact, and drops the rest. `progress` gets the bytes verified so far and their total.
    pub fn repair(
        folder: Folder,
        passphrase: &Passphrase,
        progress: &dyn Fn(u64, u64),
    ) -> io::Result<Repair> {
        Self::repair_medium(Arc::new(folder), passphrase, progress)
    }

    pub(crate) fn repair_medium(
        medium: Arc<dyn Medium>,
        passphrase: &Passphrase,
        progress: &dyn Fn(u64, u64),
    ) -> io::Result<Repair> {
        let files = KeyFiles::read(&*medium)?;
        let mut this = Self::empty(medium, Arc::new(files.unlock(passphrase)?))?;
        let mut repair = Repair {
            damaged: files.damaged.len() + this.replay()?.len(),
            lost: Vec::new(),
        };
        if repair.damaged > 0 {
            files.write(&*this.medium)?;
            this.replace_manifests()?;
        }
        let (live, total_bytes, mut read_bytes) = (this.live_chunks(), this.stored_bytes(), 0);
        for usage in this.packs.usage(&live) {
            match this.packs.verify(usage.pack) {
                Err(error) if error.kind() == ErrorKind::InvalidData => {
                    repair.damaged += 1;
                    this.packs.dissolve(usage.pack, &live, true)?;
                    repair.lost.extend(this.drop_incomplete_files());
                    this.release_packs()?;
                }
                result => result?,
            }
            read_bytes += usage.total_bytes;
            progress(read_bytes, total_bytes);
        }
        this.close()?;
        Ok(repair)
    }

    fn drop_incomplete_files(&mut self) -> Vec<TreePath> {
        let incomplete = self.tree.iter().filter(|(_, node)| {
            !node
                .chunks
                .values()
                .all(|digest| self.packs.contains(digest))
        });
        let lost: Vec<TreePath> = incomplete.map(|(path, _)| path.clone()).collect();
        for path in &lost {
            self.tree.set(path, None);
        }
        // With a base, the next sync would delete the peer's good copy.
        if !lost.is_empty() {
            self.base_changes.extend(
                std::mem::take(&mut self.bases)
                    .into_keys()
                    .map(Record::Forget),
            );
        }
        lost
    }

    pub(crate) fn base(&self, peer: &str) -> Option<&[u8]> {
        self.bases.get(peer).map(Vec::as_slice)
    }

    /// Sets a peer's base. Appending `delta` to the old one must be equivalent.
    pub(crate) fn set_base(&mut self, peer: &str, base: Vec<u8>, delta: &[u8]) {
        if self
            .base(peer)
            .is_some_and(|old| !polyfs_mirror::Base::is_same_format(old, &base))
        {
            self.bases.remove(peer);
            self.base_changes.push(Record::Forget(peer.to_owned()));
        }
        let appended = if self.bases.contains_key(peer) {
            delta
        } else {
            &base
        };
        self.base_changes
            .push(Record::Base(peer.to_owned(), appended.to_vec()));
        self.bases.insert(peer.to_owned(), base);
    }

    /// Makes the next sync with a peer a first one, which deletes and overwrites nothing.
    pub fn forget(&mut self, peer: &crate::Peer) {
        if self.bases.remove(&peer.id).is_some() {
            self.base_changes.push(Record::Forget(peer.id.clone()));
        }
    }

    /// Whether the briefcase has been synced with a peer.
    #[must_use]
    pub fn knows(&self, peer: &crate::Peer) -> bool {
        self.bases.contains_key(&peer.id)
    }

    /// The identity of the peer that last had this name.
    #[must_use]
    pub fn identity_of(&self, name: &str) -> Option<&str> {
        str::from_utf8(self.base(&format!("{NAME_PREFIX}{name}"))?).ok()
    }

    /// Records that with the next commit.
    pub fn set_identity(&mut self, name: &str, identity: &str) {
        if self.identity_of(name) != Some(identity) {
            let key = format!("{NAME_PREFIX}{name}");
            self.base_changes.extend([
                Record::Forget(key.clone()),
                Record::Base(key.clone(), identity.into()),
            ]);
            self.bases.insert(key, identity.into());
        }
    }

    /// Stores a chunk. The caller has checked the space.
    pub(crate) fn put_chunk(&mut self, digest: Digest, bytes: &[u8]) -> io::Result<()> {
        if self.packs.staged_bytes() + bytes.len() as u64 > self.pack_bytes() {
            self.commit_packs()?;
        }
        self.packs.stage(digest, bytes);
        Ok(())
    }

    /// Commits content without the tree, so that an interrupted transfer need not write it again.
    pub(crate) fn commit_packs(&mut self) -> io::Result<()> {
        let records = self.packs.seal()?;
        if !records.is_empty() {
            self.append(records)?;
        }
        self.measure()
    }

    /// Commits all changes atomically.
    pub(crate) fn commit(&mut self) -> io::Result<()> {
        let mut records = self.packs.seal()?;
        if planted!("briefcase_base_before_tree") && !self.base_changes.is_empty() {
            self.manifests
                .append(std::mem::take(&mut self.base_changes))?;
        }
        records.extend(self.tree.changes().chain(self.base_changes.iter().cloned()));
        if records.is_empty() {
            return Ok(());
        }
        self.append(records)?;
        self.tree.committed();
        self.base_changes.clear();
        self.measure()?;
        // Deltas must not use up the reserve.
        if self.manifests.deltas() >= DELTAS_PER_CHECKPOINT || self.available_bytes() == 0 {
            self.checkpoint_if_it_fits()?;
        }
        Ok(())
    }

    fn append(&mut self, records: Vec<Record>) -> io::Result<()> {
        self.manifests.append(records)?;
        self.packs.committed();
        Ok(())
    }

    fn checkpoint(&mut self) -> io::Result<()> {
        let entries = self
            .tree
            .iter()
            .map(|(path, node)| Record::Entry(path.clone(), Some(node.clone())));
        let bases = self
            .bases
            .iter()
            .map(|(peer, base)| Record::Base(peer.clone(), base.clone()));
        self.manifests
            .checkpoint(self.packs.records().chain(entries).chain(bases).collect())?;
        self.packs.committed();
        self.measure()
    }

    fn checkpoint_if_it_fits(&mut self) -> io::Result<()> {
        match self.checkpoint() {
            Err(error) if error.kind() == ErrorKind::StorageFull => {
                self.manifests.remove_abandoned()
            }
            result => result,
        }
    }

    /// Leaves two checkpoints of the current state, and nothing older.
    fn replace_manifests(&mut self) -> io::Result<()> {
        self.checkpoint()?;
        self.checkpoint()
    }

    /// Commits, reclaims space, and leaves a state that survives the loss of any one manifest.
    pub(crate) fn close(&mut self) -> io::Result<()> {
        self.reclaim(&[], false)?;
        if self.manifests.deltas() > 0 {
            self.checkpoint_if_it_fits()?;
        }
        Ok(())
    }

    fn live_chunks(&self) -> SortedSet<Digest> {
        self.tree
            .iter()
            .flat_map(|(_, node)| node.chunks.values().copied())
            .collect()
    }

    /// Commits, then rewrites the packs that are at least a quarter garbage, or with `thorough` have any.
    /// `pinned` chunks are needed although the tree lacks them.
    pub(crate) fn reclaim(&mut self, pinned: &[Digest], thorough: bool) -> io::Result<()> {
        self.commit()?;
        let mut live = self.live_chunks();
        live.extend(pinned);
        let (mut packs, pack_bytes) = (self.packs.usage(&live), self.pack_bytes());
        let is_small = |usage: &Usage| usage.total_bytes < pack_bytes / 4;
        let merge = packs.iter().filter(|usage| is_small(usage)).count() > SMALL_PACKS_MAX;
        packs.retain(|usage| {
            let garbage = usage.total_bytes - usage.live_bytes;
            garbage * 4 >= usage.total_bytes
                || (thorough && garbage > 0)
                || (merge && is_small(usage))
        });
        packs.compact_sort_by_key(|usage| usage.live_bytes);
        for usage in packs {
            let fits = |this: &Self, limit: u64| {
                let free_bytes = this
                    .space
                    .free_bytes
                    .saturating_sub(this.manifest_reserve() / 3);
                this.packs.staged_bytes() + usage.live_bytes <= limit.min(free_bytes)
            };
            if !fits(self, pack_bytes) {
                self.release_packs()?;
            }
            if !fits(self, u64::MAX) {
                break;
            }
            match self.packs.dissolve(usage.pack, &live, false) {
                Err(error) if error.kind() == ErrorKind::InvalidData => {
                    tracing::warn!(%error, "cannot compact a pack");
                }
                result => result?,
            }
        }
        self.release_packs()
    }

    /// Commits until the previous state needs no dropped pack, and removes those.
    fn release_packs(&mut self) -> io::Result<()> {
        self.commit()?;
        if self.packs.has_retired() {
            self.append(Vec::new())?;
        }
        self.packs.sweep()?;
        self.measure()
    }

    fn measure(&mut self) -> io::Result<()> {
        self.space = self.medium.space()?;
        Ok(())
    }

    fn pack_bytes(&self) -> u64 {
        (self.space.total_bytes / 32).clamp(CHUNK_BYTES, PACK_BYTES_MAX)
    }

    /// Up to three checkpoints exist at once.
    fn manifest_reserve(&self) -> u64 {
        let bases: usize = self.bases.values().map(Vec::len).sum();
        let checkpoint =
            self.tree.encoded_bytes() + 60 * self.packs.chunk_count() + bases as u64 * 4 / 3;
        3 * checkpoint + 24 * self.space.block_bytes.max(4096)
    }

    /// The space for new content. The rest is reserved for manifests and compaction, so deleting always works.
    pub(crate) fn available_bytes(&self) -> u64 {
        self.space
            .free_bytes
            .saturating_sub(self.packs.staged_bytes() + self.manifest_reserve() + self.pack_bytes())
    }

    /// Fails with `StorageFull` unless `bytes` of new content fit, or with 0 a new entry.
    pub(crate) fn check_space(&self, bytes: u64) -> io::Result<()> {
        let for_entries =
            self.packs.staged_bytes() + self.manifest_reserve() + self.pack_bytes() / 2;
        if bytes > self.available_bytes() || (bytes == 0 && for_entries > self.space.free_bytes) {
            let message =
                "no space left in the briefcase; delete files, or copy it to a larger stick";
            return Err(io::Error::new(ErrorKind::StorageFull, message));
        }
        Ok(())
    }

    /// The medium's capacity, less the reserve.
    pub(crate) fn space(&mut self) -> io::Result<Space> {
        self.measure()?;
        Ok(Space {
            free_bytes: self.available_bytes(),
            ..self.space
        })
    }
}
