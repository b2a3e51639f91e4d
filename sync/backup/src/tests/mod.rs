//! Tests on targets and volumes in memory. The acceptance tests `backup*` cover real clusters and servers.

mod content;
mod damage;
mod faults;
mod format;
mod recovery;
mod retention;
mod schedule;
mod volume;

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use polyfs_briefcase::Passphrase;
use polyfs_mirror::memory::{Memory, Traits};
use polyfs_schema::ids::ClusterId;
use polyfs_schema::time::Timestamp;
use polyfs_transfer::{Entry, EntryPath, Kind, Resumable, Sink};

use self::volume::{Tree, Volume};
use crate::error::Result;
use crate::{
    Baseline, Exclude, Extras, Progress, PruneOptions, Pruned, Repository, Restore, Retention,
    SnapshotId, Summary, VolumeOptions,
};

const CLUSTER: ClusterId = ClusterId(7 << 64);
const NAME: &str = "customers";

fn passphrase() -> Passphrase {
    "open sesame".to_owned().into()
}

/// A target in memory has mtimes near 0, so its files count as abandoned from 3600 s on.
fn time(seconds: i64) -> Timestamp {
    Timestamp { seconds, nanos: 0 }
}

/// Incompressible bytes.
fn noise(seed: u64, length: usize) -> Vec<u8> {
    let (mut hasher, mut bytes) = (blake3::Hasher::new(), vec![0; length]);
    hasher
        .update(&seed.to_le_bytes())
        .finalize_xof()
        .fill(&mut bytes);
    bytes
}

fn new_target(is_atomic: bool) -> Arc<Memory> {
    Arc::new(Memory::with_traits(Traits {
        atomic: is_atomic,
        ..Traits::default()
    }))
}

fn copy_of(target: &Memory, is_atomic: bool) -> Arc<Memory> {
    let copy = new_target(is_atomic);
    for (path, content) in target.files() {
        copy.put(&path.to_string(), &content);
    }
    copy
}

fn paths(target: &Memory, prefix: &str) -> Vec<String> {
    let all = target.files().into_keys().map(|it| it.to_string());
    all.filter(|it| it.starts_with(prefix)).collect()
}

fn is_data_pack(path: &str) -> bool {
    let id = path
        .rsplit('/')
        .next()
        .and_then(crate::format::PackId::parse);
    id.is_some_and(|it| it.twin().is_none())
}

fn open(target: &Arc<Memory>) -> Result<Repository> {
    Repository::open(target.clone(), &passphrase())
}

/// A volume, and what its cluster knows.
#[derive(Clone)]
struct Source {
    volume: Volume,
    name: &'static str,
    cluster: ClusterId,
    snapshots: Vec<SnapshotId>,
    exclude: Vec<Exclude>,
    extras: Extras,
}

impl Source {
    fn new() -> Self {
        Self {
            volume: Volume::default(),
            name: NAME,
            cluster: CLUSTER,
            snapshots: Vec::new(),
            exclude: Vec::new(),
            extras: Extras::default(),
        }
    }

    /// Files of a few packs.
    fn with_files(seed: u64) -> Self {
        let mut source = Self::new();
        source.fill(seed);
        source
    }

    /// Replaces most of the data.
    fn fill(&mut self, seed: u64) {
        for (number, name) in (0..).zip(["first-name", "d/second-name", "d/third-name"]) {
            self.volume
                .write(name, 0, &noise(seed * 10 + number, 40_000));
        }
        self.volume.write("inline", 0, b"confidential text");
    }

    fn try_back_up(&mut self, target: &Arc<Memory>) -> Result<(Summary, Progress)> {
        let era = self.volume.snapshot();
        let (cluster, nonce) = (self.cluster, era.era.0);
        let snapshot = SnapshotId {
            cluster,
            era,
            nonce,
        };
        self.snapshots.push(snapshot);
        let repository = Repository::init(target.clone(), &passphrase())?;
        repository.claim(cluster, false)?;
        let baseline = Baseline::load(&repository, self.name, &self.snapshots)?;
        let created = time(era.era.0.cast_signed());
        let summary = Summary::new(self.name, snapshot, created, VolumeOptions::default());
        crate::create_with(
            &repository,
            baseline,
            summary,
            self.extras.clone(),
            &self.exclude,
            &self.volume,
            &|_| {},
        )
    }

    fn back_up(&mut self, target: &Arc<Memory>) -> (String, Progress) {
        let (summary, progress) = self.try_back_up(target).unwrap();
        (summary.id, progress)
    }
}

/// A destination in memory.
#[derive(Default)]
struct Collector {
    entries: BTreeMap<String, (Entry, Vec<u8>)>,
    position: u64,
    /// It fails after so many more entries.
    capacity: Option<usize>,
    received_bytes: usize,
    is_finished: bool,
}

impl Collector {
    fn tree(&self) -> Tree {
        assert!(self.is_finished);
        let file = |(path, (entry, content)): (&String, &(Entry, Vec<u8>))| match &entry.kind {
            Kind::File(_) => Some((path.clone(), content.clone())),
            Kind::HardLink(target) => Some((path.clone(), self.entries[&text(target)].1.clone())),
            _ => None,
        };
        self.entries.iter().filter_map(file).collect()
    }
}

fn text(path: &EntryPath) -> String {
    String::from_utf8(path.as_bytes().to_vec()).unwrap()
}

impl Sink for Collector {
    fn add(
        &mut self,
        entry: &Entry,
        data: &mut dyn Read,
    ) -> std::result::Result<(), polyfs_transfer::Error> {
        let failed = |cause| polyfs_transfer::Error::Write(entry.path.clone(), cause);
        if let Some(capacity) = &mut self.capacity {
            *capacity = capacity
                .checked_sub(1)
                .ok_or_else(|| failed(io::Error::other("full")))?;
        }
        let (index, mut content) = (|offset| usize::try_from(offset).unwrap(), Vec::new());
        if let Kind::File(layout) = &entry.kind {
            content = vec![0; index(layout.size())];
            for extent in layout.extents() {
                let part = &mut content[index(extent.start)..index(extent.end)];
                data.read_exact(part).map_err(failed)?;
                self.received_bytes += part.len();
            }
        }
        self.entries
            .insert(text(&entry.path), (entry.clone(), content));
        Ok(())
    }

    fn finish(&mut self) -> std::result::Result<(), polyfs_transfer::Error> {
        self.is_finished = true;
        Ok(())
    }
}

impl Resumable for Collector {
    fn position(&self) -> u64 {
        self.position
    }

    fn checkpoint(&mut self, position: u64) -> std::result::Result<(), polyfs_transfer::Error> {
        self.position = position;
        Ok(())
    }
}

fn restore_into(target: &Arc<Memory>, id: &str, path: &str, sink: &mut Collector) -> Result<()> {
    let (repository, path) = (open(target)?, EntryPath::parse(path.as_bytes()).unwrap());
    let restore = Restore::prepare(&repository, Some(id), None, path)?;
    restore.run(&repository, sink, Duration::ZERO, &|_| {})
}

fn restore(target: &Arc<Memory>, id: &str) -> Result<Tree> {
    let mut sink = Collector::default();
    restore_into(target, id, "", &mut sink).map(|()| sink.tree())
}

fn assert_restores(target: &Arc<Memory>, id: &str, expected: &Tree) {
    let restored =
        restore(target, id).unwrap_or_else(|error| panic!("a backup is broken: {error}"));
    assert!(restored == *expected, "backup {id} differs");
}

fn ids(target: &Arc<Memory>) -> Vec<String> {
    let listing = open(target).unwrap().list(None).unwrap();
    assert!(listing.damaged.is_empty());
    listing.backups.into_iter().map(|it| it.id).collect()
}

/// Keeps the newest backups, with a grace period of 100 s.
fn prune(target: &Arc<Memory>, last: u32, seconds: i64) -> Result<Pruned> {
    let options = PruneOptions {
        retention: Some(Retention {
            last,
            ..Retention::default()
        }),
        grace: Duration::from_secs(100),
        ..PruneOptions::default()
    };
    crate::prune(&open(target)?, &options, time(seconds))
}

fn verify(target: &Arc<Memory>) -> crate::Verification {
    crate::verify(&open(target).unwrap(), None, None, &|_, _| {}).unwrap()
}
