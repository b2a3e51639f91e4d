//! A repository's keys, owner and authenticated files (docs/reference/format.md).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use polyfs_briefcase::{Cipher, MacKey, Passphrase};
use polyfs_collections::{CompactSort as _, SortedMap, SortedSet};
use polyfs_mirror::{CONTROL_DIR, Entry, Remote};
use polyfs_schema::ids::ClusterId;
use polyfs_schema::recovery::supersedes;
use polyfs_schema::time::Timestamp;
use polyfs_schema::volume::claim::is_claim_name;
use polyfs_threads::parallel::{self, Stream};

use crate::error::{Error, Result, unless_damaged};
use crate::format::{Document, Extras, Manifest, PackId, PackList, Summary};
use crate::keys::{self, KeyFiles};
use crate::store::{KEY_FILES, Store, THREADS};
use crate::throttle::Throttle;

/// Names that a new filesystem, or an interrupted creation, leaves in an empty target.
const IGNORED_NAMES: [&str; 2] = ["lost+found", CONTROL_DIR];

/// The directories of a repository.
pub(crate) mod dir {
    pub(crate) const OWNERS: &str = "owner";
    pub(crate) const MANIFESTS: &str = "backups";
    /// The second copy of each manifest.
    pub(crate) const COPIES: &str = "copies";
    pub(crate) const PACKS: &str = "packs";
    pub(crate) const JOURNALS: &str = "unfinished";
    /// The packs of backups that are being committed.
    pub(crate) const PINS: &str = "pins";
    /// Packs that prune found unused, and deletes after a grace period.
    pub(crate) const RETIRED: &str = "retired";
    /// Packs that no new backup may use: they are being deleted, or are damaged.
    pub(crate) const EXCLUDED: &str = "excluded";
    /// The backups that an operator has pinned.
    pub(crate) const KEPT: &str = "kept";
    pub(crate) const EXTRAS: &str = "extras";
    /// The last pack that a schedule has verified.
    pub(crate) const VERIFIED: &str = "verified";
    /// Those without which every backup's files can still be restored.
    pub(crate) const EXPENDABLE: [&str; 6] = [JOURNALS, PINS, RETIRED, EXCLUDED, EXTRAS, VERIFIED];
}

/// The name of a manifest's file. Names sort by series, and then newest first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ManifestName {
    /// A keyed hash of the volume's name.
    pub(crate) series: String,
    pub(crate) sequence: Reverse<u64>,
    pub(crate) id: String,
}

impl ManifestName {
    pub(crate) fn path(&self) -> String {
        let (series, sequence, id) = (&self.series, self.sequence.0, &self.id);
        format!("{}/{series}-{sequence:016x}-{id}", dir::MANIFESTS)
    }

    pub(crate) fn copy_path(&self) -> String {
        self.path().replacen(dir::MANIFESTS, dir::COPIES, 1)
    }

    fn parse(name: &str) -> Option<Self> {
        let (series, rest) = name.split_once('-')?;
        let (sequence, id) = rest.split_once('-')?;
        let is_hex = |text: &str, digits| {
            text.len() == digits
                && text
                    .bytes()
                    .all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'))
        };
        let parsed = Self {
            series: series.into(),
            sequence: Reverse(u64::from_str_radix(sequence, 16).ok()?),
            id: id.into(),
        };
        (is_hex(series, 16) && is_hex(sequence, 16) && is_hex(id, 12)).then_some(parsed)
    }
}

/// The backups in a repository.
#[derive(Clone, Debug, Default)]
pub struct Listing {
    /// By volume, and oldest first.
    pub backups: Vec<Summary>,
    /// The IDs of the backups whose manifests are damaged.
    pub damaged: Vec<String>,
}

/// An unlocked repository. It holds no lock on the target.
pub struct Repository {
    pub(crate) store: Store,
    pub(crate) cipher: Cipher,
    key_file: Vec<u8>,
    document_key: MacKey,
    pack_key: MacKey,
    series_key: MacKey,
}

pub(crate) fn cipher_failure(cause: io::Error) -> Error {
    Error::Target("encrypt a file".into(), cause)
}

fn read_keys(store: &Store) -> Result<KeyFiles> {
    match KeyFiles::read(store) {
        Err(Error::NotARepository) if !manifest_names(store)?.is_empty() => Err(Error::KeyLost),
        result => result,
    }
}

fn manifest_names(store: &Store) -> Result<Vec<ManifestName>> {
    let files = [store.list(dir::MANIFESTS)?, store.list(dir::COPIES)?].concat();
    let mut names = Vec::from_iter(files.iter().filter_map(|it| ManifestName::parse(&it.0)));
    names.compact_sort();
    names.dedup();
    Ok(names)
}

impl Repository {
    fn new(store: Store, cipher: Cipher, key_file: Vec<u8>) -> Self {
        Self {
            document_key: cipher.mac_key("polyfs backup 1 document"),
            pack_key: cipher.mac_key("polyfs backup 1 pack"),
            series_key: cipher.mac_key("polyfs backup 1 series"),
            store,
            cipher,
            key_file,
        }
    }

    /// Opens an existing repository, and writes nothing.
    pub fn open(remote: Arc<dyn Remote>, passphrase: &Passphrase) -> Result<Self> {
        let store = Store::new(remote);
        store.connect()?;
        let (cipher, key_file) = read_keys(&store)?.unlock(passphrase)?;
        Ok(Self::new(store, cipher, key_file))
    }

    /// Creates a repository in a missing or empty directory. If another process does so first, it opens that one.
    pub fn init(remote: Arc<dyn Remote>, passphrase: &Passphrase) -> Result<Self> {
        let store = Store::new(Arc::clone(&remote));
        store.connect()?;
        let names = store.list("")?;
        if names.iter().all(|it| IGNORED_NAMES.contains(&&*it.0)) {
            let cipher = Cipher::generate();
            let key_file = keys::wrap(&cipher, passphrase)?;
            store.create_root()?;
            if store.create(KEY_FILES[0], &key_file)? {
                let repository = Self::new(store, cipher, key_file);
                repository.repair_key_files()?;
                return Ok(repository);
            }
        }
        Self::open(remote, passphrase).map_err(|error| match error {
            Error::NotARepository => Error::NotEmpty,
            error => error,
        })
    }

    /// Limits the bytes per second that are read and written together.
    #[must_use]
    pub fn with_bandwidth_limit(mut self, limit: Option<NonZeroU64>) -> Self {
        self.store.throttle = limit.map(|it| Throttle::new(it, Instant::now()));
        self
    }

    /// The size of the files that were created since it was opened.
    #[must_use]
    pub fn sent_bytes(&self) -> u64 {
        self.store.sent_bytes.load(Ordering::Relaxed)
    }

    /// Releases the target until [`Self::reconnect`], so that it can be unmounted.
    pub fn disconnect(&self) {
        self.store.disconnect();
    }

    /// Connects again, and checks that the target still holds this repository.
    pub fn reconnect(&self) -> Result<()> {
        self.store.connect()?;
        self.check_key()
    }

    pub(crate) fn check_key(&self) -> Result<()> {
        // After a change of the passphrase, the key still authenticates the other files.
        if read_keys(&self.store)?.intact.contains(&self.key_file)
            || unless_damaged(self.owner(self.owner_number()?))?
                .flatten()
                .is_some()
        {
            return Ok(());
        }
        let cause = io::Error::other("it now holds another repository; start the command again");
        Err(Error::Target("use the target".into(), cause))
    }

    pub(crate) fn repair_key_files(&self) -> Result<()> {
        read_keys(&self.store)?.repair(&self.store)
    }

    /// Stores the same key under another passphrase. After an interruption, the old or the new one opens the repository.
    pub fn change_passphrase(&self, passphrase: &Passphrase) -> Result<()> {
        let file = keys::wrap(&self.cipher, passphrase)?;
        self.check_key()?;
        // Some servers remove a file before they replace it, so the other must be intact.
        self.repair_key_files()?;
        for name in KEY_FILES.into_iter().rev() {
            self.store.replace(name, &file)?;
        }
        let stored = read_keys(&self.store)?;
        if stored.bad.is_empty() && stored.intact == [file] {
            return Ok(());
        }
        let cause = io::Error::other("it changed meanwhile; run the command again");
        Err(Error::Target("replace the key".into(), cause))
    }

    /// The number of the newest record of the owner; 0 if there is none.
    pub(crate) fn owner_number(&self) -> Result<u64> {
        let files = self.store.list(dir::OWNERS)?;
        let numbers = files.iter().filter_map(|it| it.0.parse::<u32>().ok());
        Ok(numbers.max().unwrap_or(0).into())
    }

    pub(crate) fn owner_path(number: u64) -> String {
        format!("{}/{number:08}", dir::OWNERS)
    }

    pub(crate) fn owner(&self, number: u64) -> Result<Option<ClusterId>> {
        match self.read(&Self::owner_path(number)) {
            Err(Error::Damaged(path) | Error::Unreadable(path, _)) => {
                Err(Error::DamagedOwner(path))
            }
            result => result,
        }
    }

    /// Fails unless `cluster` owns the repository.
    pub(crate) fn check_owner(&self, cluster: ClusterId) -> Result<()> {
        let number = self.owner_number()?;
        match self.owner(number)? {
            Some(owner) if owner == cluster => Ok(()),
            Some(owner) => Err(Error::OtherCluster(owner)),
            None => Err(Error::DamagedOwner(Self::owner_path(number))),
        }
    }

    /// Makes `cluster` the owner, if there is none, if it was recovered from the owner, or with `take_over`.
    pub fn claim(&self, cluster: ClusterId, take_over: bool) -> Result<()> {
        let number = self.owner_number()?;
        let must_write = match self.owner(number) {
            Ok(Some(owner)) if owner == cluster => false,
            Ok(Some(owner)) if !take_over && !supersedes(cluster, owner) => {
                return Err(Error::OtherCluster(owner));
            }
            Ok(None) if !take_over && !self.manifest_names()?.is_empty() => {
                return self.check_owner(cluster);
            }
            Err(Error::DamagedOwner(_)) if take_over => true,
            result => result.map(|_| true)?,
        };
        if must_write {
            let path = Self::owner_path(number + 1);
            // Of two clusters that claim it at once, one creates the file.
            self.store.create(&path, &self.seal(&path, &cluster)?)?;
            self.check_owner(cluster)?;
        }
        self.repair_key_files()
    }

    /// The tag also covers the path, so that files cannot be swapped.
    fn tag(&self, path: &str, ciphertext: &[u8]) -> blake3::Hash {
        let mut hasher = blake3::Hasher::new_keyed(&self.document_key);
        hasher.update(path.as_bytes()).update(&[0]);
        hasher.update(ciphertext).finalize()
    }

    pub(crate) fn seal(&self, path: &str, document: &impl Document) -> Result<Vec<u8>> {
        let mut file = self.encrypt(&document.encode())?;
        file.extend(*self.tag(path, &file).as_bytes());
        Ok(file)
    }

    pub(crate) fn encrypt(&self, plaintext: &[u8]) -> Result<Vec<u8>> {
        self.cipher.encrypt(plaintext).map_err(cipher_failure)
    }

    pub(crate) fn pack_tag(&self, file: &[u8]) -> [u8; 16] {
        let hash = blake3::keyed_hash(&self.pack_key, file);
        *hash.as_bytes().first_chunk().expect("a hash has 32 bytes")
    }

    /// Creates a file whose name is random.
    pub(crate) fn write(&self, path: &str, document: &impl Document) -> Result<()> {
        self.store.create_unique(path, &self.seal(path, document)?)
    }

    /// The authenticated plaintext of a file; `None` if it does not exist.
    pub(crate) fn unseal(&self, path: &str) -> Result<Option<Vec<u8>>> {
        let Some(file) = self.store.read(path)? else {
            return Ok(None);
        };
        let authentic = file
            .split_last_chunk::<32>()
            .filter(|(ciphertext, tag)| self.tag(path, ciphertext) == **tag);
        let plaintext = authentic.and_then(|(ciphertext, _)| self.cipher.decrypt(ciphertext).ok());
        plaintext.map(Some).ok_or(Error::Damaged(path.into()))
    }

    pub(crate) fn read<T: Document>(&self, path: &str) -> Result<Option<T>> {
        let decode = |bytes: Vec<u8>| T::decode(&bytes).ok_or(Error::Damaged(path.into()));
        self.unseal(path)?.map(decode).transpose()
    }

    /// The paths in a directory whose names this format could have given.
    pub(crate) fn files(&self, dir: &str) -> Result<Vec<(String, Entry)>> {
        let is_ours = |name: &str| name.bytes().all(|it| it.is_ascii_hexdigit() || it == b'-');
        let files = self
            .store
            .list(dir)?
            .into_iter()
            .filter(|it| is_ours(&it.0));
        Ok(files
            .map(|(name, entry)| (format!("{dir}/{name}"), entry))
            .collect())
    }

    /// Writes a list of packs under a new name, and returns its path.
    pub(crate) fn write_list(
        &self,
        dir: &str,
        time: Timestamp,
        packs: Vec<PackId>,
    ) -> Result<String> {
        let path = format!("{dir}/{:016x}", rand::random::<u64>());
        self.write(&path, &PackList { time, packs })?;
        Ok(path)
    }

    /// The packs that no new backup may use.
    pub(crate) fn excluded_packs(&self) -> Result<SortedSet<PackId>> {
        let mut packs = SortedSet::new();
        for (path, _) in self.files(dir::EXCLUDED)? {
            let list: Option<PackList> = self.read(&path)?;
            packs.extend(list.into_iter().flat_map(|it| it.packs));
        }
        Ok(packs)
    }

    /// The packs in the intact lists of a directory.
    pub(crate) fn listed_packs(&self, dir: &str) -> Result<SortedSet<PackId>> {
        let mut packs = SortedSet::new();
        for (path, _) in self.files(dir)? {
            let list = unless_damaged(self.read::<PackList>(&path))?.flatten();
            packs.extend(list.into_iter().flat_map(|it| it.packs));
        }
        Ok(packs)
    }

    /// The size of each pack file.
    pub(crate) fn pack_sizes(&self) -> Result<SortedMap<PackId, u64>> {
        let list = |(shard, _): (String, Entry)| -> Result<Vec<(PackId, u64)>> {
            let parse = |(name, entry): (String, Entry)| {
                let id =
                    PackId::parse(&name).filter(|it| it.path() == format!("{shard}/{name}"))?;
                Some((id, entry.size))
            };
            let files = self.store.list(&shard)?;
            Ok(files.into_iter().filter_map(parse).collect())
        };
        let (mut shards, mut sizes) = (self.files(dir::PACKS)?.into_iter(), SortedMap::new());
        parallel::map_stream(THREADS / 2, &mut shards, &list, |listings| {
            for listing in listings {
                sizes.extend(listing?);
            }
            Ok(sizes)
        })
    }

    pub(crate) fn series(&self, volume: &str) -> String {
        blake3::keyed_hash(&self.series_key, volume.as_bytes()).to_hex()[..16].into()
    }

    /// The start of the names of the snapshots that a volume's backups in this repository take.
    #[must_use]
    pub fn snapshot_prefix(&self, volume: &str) -> String {
        format!("backup-{}-", &self.series(volume)[..8])
    }

    /// By series, and newest first.
    pub(crate) fn manifest_names(&self) -> Result<Vec<ManifestName>> {
        manifest_names(&self.store)
    }

    /// `None` if it has been pruned.
    pub(crate) fn manifest(&self, name: &ManifestName) -> Result<Option<Manifest>> {
        let mut is_damaged = false;
        for path in [name.path(), name.copy_path()] {
            match unless_damaged(self.read(&path))? {
                Some(Some(manifest)) => return Ok(Some(manifest)),
                found => is_damaged |= found.is_none(),
            }
        }
        match is_damaged {
            true => Err(Error::DamagedManifest(name.id.clone())),
            false => Ok(None),
        }
    }

    /// Reads manifests, a few at a time.
    pub(crate) fn with_manifests<'n, R>(
        &self,
        names: &'n [ManifestName],
        consume: impl FnOnce(Stream<'_, (&'n ManifestName, Result<Option<Manifest>>)>) -> R,
    ) -> R {
        let read = |name: &'n ManifestName| (name, self.manifest(name));
        parallel::map_stream(THREADS / 2, &mut names.iter(), &read, consume)
    }

    /// Those of one volume, of all, or of the volumes whose newest backup has the claim `NAMESPACE/CLAIM`.
    fn manifests_of(&self, volume: Option<&str>) -> Result<Vec<ManifestName>> {
        let mut names = self.manifest_names()?;
        match volume {
            Some(claim) if is_claim_name(claim) => {
                let all = names
                    .iter()
                    .rev()
                    .map(|it| (it.series.clone(), it.id.clone()));
                let claims = self.read_claims(all.collect())?;
                names.retain(|name| claims.get(&name.series).is_some_and(|it| it == claim));
            }
            Some(volume) => {
                let series = self.series(volume);
                names.retain(|name| name.series == series);
            }
            None => {}
        }
        Ok(names)
    }

    /// For each volume, the Kubernetes claim in the last of these backups.
    pub fn claim_names(&self, backups: &[Summary]) -> Result<BTreeMap<String, String>> {
        self.read_claims(
            backups
                .iter()
                .map(|it| (it.volume.clone(), it.id.clone()))
                .collect(),
        )
    }

    /// Replaces each backup's ID by the name of its claim, if it has one.
    fn read_claims(&self, ids: BTreeMap<String, String>) -> Result<BTreeMap<String, String>> {
        let read = |(key, id): (String, String)| -> Result<Option<(String, String)>> {
            let extras = unless_damaged(self.extras(&id))?;
            Ok(extras
                .and_then(|it| it.claim)
                .map(|claim| (key, claim.name)))
        };
        parallel::map_stream(THREADS / 2, &mut ids.into_iter(), &read, |claims| {
            claims.filter_map(|it| it.transpose()).collect()
        })
    }

    /// Lists the backups of one volume or claim, or of all.
    pub fn list(&self, volume: Option<&str>) -> Result<Listing> {
        let mut names = self.manifests_of(volume)?;
        names.reverse();
        let mut listing = Listing::default();
        self.with_manifests(&names, |manifests| {
            for (_, manifest) in manifests {
                match manifest {
                    Err(Error::DamagedManifest(id)) => listing.damaged.push(id),
                    manifest => listing.backups.extend(manifest?.map(|it| it.summary)),
                }
            }
            listing
                .backups
                .compact_sort_by(|a, b| a.volume.cmp(&b.volume));
            Ok(listing)
        })
    }

    pub(crate) fn extras_path(id: &str) -> String {
        format!("{}/{id}", dir::EXTRAS)
    }

    /// The extras of the backup with an ID. One without that file has the defaults.
    pub fn extras(&self, id: &str) -> Result<Extras> {
        Ok(self.read(&Self::extras_path(id))?.unwrap_or_default())
    }

    /// Whether a volume has a backup, intact or not.
    pub fn has_backups(&self, volume: &str) -> Result<bool> {
        Ok(!self.manifests_of(Some(volume))?.is_empty())
    }

    /// The newest backup of a volume, unless there is none or its manifest is damaged.
    pub fn newest(&self, volume: &str) -> Result<Option<Summary>> {
        let (names, series) = (self.manifest_names()?, self.series(volume));
        let newest = names.iter().find(|it| it.series == series);
        match newest.map_or(Ok(None), |it| self.manifest(it)) {
            Err(Error::DamagedManifest(_)) => Ok(None),
            manifest => Ok(manifest?.map(|it| it.summary)),
        }
    }

    /// The backup with an ID; or else the newest of `volume`; or else the newest of the only volume.
    pub(crate) fn select(&self, id: Option<&str>, volume: Option<&str>) -> Result<Manifest> {
        let mut names = self.manifests_of(volume)?;
        names.retain(|name| id.is_none_or(|it| it == name.id));
        names.dedup_by(|a, b| a.series == b.series);
        if names.len() > 1 && volume.is_some() {
            // The claim was deleted and created again.
            let all: Result<Vec<_>> =
                self.with_manifests(&names, |all| all.map(|(_, it)| it).collect());
            let newest = all?
                .into_iter()
                .flatten()
                .max_by_key(|it| it.summary.created);
            return newest.ok_or_else(|| Error::NoBackup(String::new()));
        }
        if names.len() > 1 {
            let mut volumes: Vec<String> = self.with_manifests(&names, |manifests| {
                let intact = manifests.filter_map(|(_, it)| it.ok().flatten());
                intact.map(|it| it.summary.volume).collect()
            });
            volumes.compact_sort();
            return Err(Error::SeveralVolumes(volumes));
        }
        let manifest = names.first().map_or(Ok(None), |it| self.manifest(it))?;
        manifest.ok_or_else(|| {
            let id = id.map(|it| format!(" {it}")).unwrap_or_default();
            Error::NoBackup(id + &volume.map(|it| format!(" of {it}")).unwrap_or_default())
        })
    }
}
