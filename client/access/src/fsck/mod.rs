//! fsck: reads all regions through their leaders, and checks them against each other.
//!
//! The order of the reads keeps a live cluster from appearing damaged. The invariants are in `polyfs_region`'s audit.
//!
//! ```text
//!  chunks' names ─▶ all meta records ─▶ census ─▶ suspects ─▶ read again, twice the same ─▶ findings
//!                                          └─▶ chunks written ─▶ verified ─▶ suspects ──┘
//! ```
//! A suspect inode's own records are read before and after the entries that refer to it. If both reads agree and no
//! transaction involves it, the records were all true at one moment: each change of an inode raises its change number,
//! and each change of a directory's entries updates its fragment's times. A chunk is checked against a map that was
//! read *after* the chunk (P9).
//!
//! Everything that grows with the cluster is in temporary files. Memory holds the suspects and the findings.

mod chunks;
mod reader;
mod shards;
mod snapshots;
mod volumes;

use std::collections::BTreeSet;
use std::time::Duration;

use polyfs_collections::{CompactCollect as _, CompactSort as _, SortedMap};
use polyfs_net::runtime::Runtime;
use polyfs_region::audit::{Auditor, Finding, SpilledAudit};
use polyfs_region::lost;
use polyfs_region::offline::{PathIndex, Paths};
pub use polyfs_region::spill::Scratch;
use polyfs_region::spill::SpillMap;
use polyfs_schema::attr::FileKind;
use polyfs_schema::kv::KvError;
use polyfs_schema::master_rpc::RegionLine;
use polyfs_schema::place::{Ino, Place};
use polyfs_schema::records::Entry;
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::request::{ChunkName, ChunkState, Space};
use polyfs_schema::stored::Stored as _;
use thiserror::Error;

use crate::Access;
use chunks::{Borrowed, Written};
use reader::{Reader, Record};

/// The most times that a suspect inode is read again.
const ROUNDS: u32 = 8;
/// The consecutive reads that must agree.
const CONFIRMATIONS: u32 = 2;
/// The pause before a round, which lets running operations finish.
const PAUSE: Duration = Duration::from_millis(300);

/// Why an audit failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum FsckError {
    /// The region map is unavailable.
    #[error("cannot reach the master to list the regions; see polyfs status")]
    NoMaster,
    /// A region is unavailable.
    #[error("the {space:?} region that holds {place:?} is unavailable; see polyfs status")]
    NoAnswer {
        /// The region's space.
        space: Space,
        /// A place in the region.
        place: Place,
    },
    /// A node sent an unexpected response, probably because it runs another version.
    #[error("unexpected response from a node, possibly of another version: {0}")]
    Unexpected(String),
}

/// Why an audit with temporary files failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum AuditError {
    /// The cluster cannot be read.
    #[error(transparent)]
    Cluster(#[from] FsckError),
    /// A temporary file has failed.
    #[error("{0}")]
    Scratch(String),
}

impl From<KvError> for AuditError {
    fn from((KvError::Corrupt(why) | KvError::Failed(why)): KvError) -> Self {
        Self::Scratch(why)
    }
}

impl AuditError {
    /// The error of an audit that used no files.
    fn in_memory(self) -> FsckError {
        match self {
            Self::Cluster(error) => error,
            Self::Scratch(why) => FsckError::Unexpected(why),
        }
    }
}

/// The progress of an audit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The current stage.
    pub stage: &'static str,
    /// The completed work of the stage.
    pub done: u64,
    /// The total work of the stage, if known.
    pub total: Option<u64>,
}

/// The result of an audit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Regions read.
    pub regions: u64,
    /// Inodes counted.
    pub inodes: u64,
    /// Chunks that the data regions hold.
    pub chunks: u64,
    /// Chunks that were read whole.
    pub verified: u64,
    /// The inconsistencies found.
    pub findings: Vec<Finding>,
    /// Items that changed too fast to be checked. Another run may check them.
    pub unsettled: u64,
}

/// Audits a cluster, which may be in use.
///
/// # Errors
/// When a region cannot be read.
pub async fn run<R: Runtime>(
    access: Access<R>,
    on_progress: &(dyn Fn(Progress) + Sync),
) -> Result<Report, FsckError> {
    let mut auditor = ClusterAuditor::new(access, Scratch::in_memory(), on_progress, false).await?;
    auditor.run().await.map_err(AuditError::in_memory)
}

/// Finds the shards that are missing, or that their holders know to be damaged. It reads no file data. Also returns the
/// regions that did not respond.
///
/// # Errors
/// When the master is unavailable.
pub async fn probe_available_shards<R: Runtime>(
    access: Access<R>,
) -> Result<(Report, Vec<RegionLine>), FsckError> {
    let (mut reader, mut report) = (Reader::new(access, true).await?, Report::default());
    shards::check(&mut reader, false, &|_| {}, &mut report).await?;
    Ok((report, reader.skipped().to_vec()))
}

/// What an audit could not check, and the paths of the inodes that it mentions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage {
    /// The regions that did not respond.
    pub regions: Vec<RegionLine>,
    /// The files and directories that are known to depend on them.
    pub inodes: BTreeSet<Ino>,
    /// The paths of those, and of the subjects of findings.
    pub paths: Paths,
}

/// As [`run`], but it goes on past regions that do not respond, and looks up paths.
///
/// # Errors
/// When the master is unavailable.
pub async fn run_available<R: Runtime>(
    access: Access<R>,
    on_progress: &(dyn Fn(Progress) + Sync),
) -> Result<(Report, Coverage), FsckError> {
    let audit = run_spilling(access, Scratch::in_memory(), on_progress);
    audit.await.map_err(AuditError::in_memory)
}

/// As [`run_available`], in bounded memory.
///
/// # Errors
/// When the master is unavailable, or a temporary file fails.
pub async fn run_spilling<R: Runtime>(
    access: Access<R>,
    scratch: Scratch,
    on_progress: &(dyn Fn(Progress) + Sync),
) -> Result<(Report, Coverage), AuditError> {
    let mut auditor = ClusterAuditor::new(access, scratch, on_progress, true).await?;
    let report = auditor.run().await?;
    let coverage = auditor.coverage(&report).await?;
    Ok((report, coverage))
}

/// Reports the progress of a stage whose total is unknown.
fn counter(
    on_progress: &(dyn Fn(Progress) + Sync),
    stage: &'static str,
) -> impl Fn(usize) + Send + Sync {
    move |done| {
        on_progress(Progress {
            stage,
            done: done as u64,
            total: None,
        })
    }
}

/// Whether one of these regions holds an inode, or entries of it.
fn depends_on(regions: &[RegionLine], ino: Ino, kind: FileKind) -> bool {
    let mut meta = regions.iter().filter(|line| line.space == Space::Meta);
    meta.any(|line| match kind {
        FileKind::Directory => line.places.overlap(ino.bucket().places()).is_some(),
        _ => line.places.contains(ino.place()),
    })
}

/// What the first reading of the metadata leaves to be checked.
struct Survey {
    suspects: Vec<Finding>,
    unclaimed: Vec<ChunkName>,
    written: Written,
    /// Unwritten chunks that no snapshot has lost, because a recovery would have renamed them.
    unwritten: SpillMap,
    borrowed: Borrowed,
}

struct ClusterAuditor<'a, R: Runtime> {
    scratch: Scratch,
    reader: Reader<R>,
    on_progress: &'a (dyn Fn(Progress) + Sync),
    /// Files with chunks in skipped regions.
    unchecked: BTreeSet<Ino>,
}

impl<'a, R: Runtime> ClusterAuditor<'a, R> {
    async fn new(
        access: Access<R>,
        scratch: Scratch,
        on_progress: &'a (dyn Fn(Progress) + Sync),
        skips: bool,
    ) -> Result<Self, FsckError> {
        let (reader, unchecked) = (Reader::new(access, skips).await?, BTreeSet::new());
        Ok(Self {
            scratch,
            reader,
            on_progress,
            unchecked,
        })
    }

    /// Whether a finding holds whatever the skipped regions contain.
    fn is_certain(&self, finding: &Finding) -> bool {
        let skipped = self.reader.skipped();
        let lacks_names = match finding {
            Finding::LinkCount { names, nlink, .. } => *names < u64::from(*nlink),
            Finding::DirectoryNames { names, .. } => *names == 0,
            _ => false,
        };
        let is_unread = |ino| depends_on(skipped, ino, FileKind::Directory);
        !(lacks_names && skipped.iter().any(|line| line.space == Space::Meta)
            || finding.subjects().into_iter().any(is_unread))
    }

    async fn coverage(mut self, report: &Report) -> Result<Coverage, AuditError> {
        let (root, skipped) = (
            polyfs_schema::ids::VolumeId::DEFAULT.root(),
            self.reader.skipped().to_vec(),
        );
        let (mut paths, mut inodes) = (Paths::new(vec![root]), self.unchecked.clone());
        inodes.extend(depends_on(&skipped, root, FileKind::Directory).then_some(root));
        let subjects: BTreeSet<Ino> = report
            .findings
            .iter()
            .flat_map(Finding::subjects)
            .compact_collect();
        if !(subjects.is_empty() && skipped.is_empty()) {
            self.tell("looking up paths", 0, None);
            for (root, label) in self.reader.volumes().await?.roots() {
                paths.label_root(root, &label);
                inodes.extend(depends_on(&skipped, root, FileKind::Directory).then_some(root));
            }
            let is_unchecked =
                |ino, kind| self.unchecked.contains(&ino) || depends_on(&skipped, ino, kind);
            let mut index = PathIndex::new(paths, &self.scratch);
            let mut take = |(key, value): &Record| {
                let (Some(dir), Ok(entry)) = (key::number(key, 0), Entry::from_stored(value))
                else {
                    return Ok(());
                };
                inodes.extend(is_unchecked(entry.child, entry.kind).then_some(entry.child));
                let is_wanted = inodes.contains(&entry.child) || subjects.contains(&entry.child);
                match is_wanted || entry.kind == FileKind::Directory {
                    true => index.insert(Ino(dir), &entry),
                    false => Ok(()),
                }
            };
            self.reader.scan(Kind::Entry, &mut take).await?;
            paths = index.into_paths(&Vec::from_iter(inodes.union(&subjects).copied()))?;
        }
        let regions = self.reader.skipped().to_vec();
        Ok(Coverage {
            regions,
            inodes,
            paths,
        })
    }

    fn tell(&self, stage: &'static str, done: usize, total: Option<usize>) {
        let count = |count: usize| u64::try_from(count).unwrap_or(u64::MAX);
        (self.on_progress)(Progress {
            stage,
            done: count(done),
            total: total.map(count),
        });
    }

    async fn survey(&mut self, report: &mut Report) -> Result<Survey, AuditError> {
        let mut audit = SpilledAudit::new(&self.scratch);
        let (listed, mut count) = (counter(self.on_progress, "listing chunks"), 0_usize);
        listed(0);
        let mut take = |chunk: &ChunkName| {
            count += 1;
            if count.is_multiple_of(1024) {
                listed(count);
            }
            audit.take_chunk(chunk)
        };
        self.reader.chunks(&mut take).await?;
        let read = counter(self.on_progress, "reading metadata");
        let total = self.reader.read_metadata(&mut audit, &read).await?;
        let mut survey = Survey {
            suspects: Vec::new(),
            unclaimed: Vec::new(),
            written: Written::new(&self.scratch),
            unwritten: SpillMap::new(&self.scratch),
            borrowed: Borrowed::new(&self.scratch),
        };
        let mut done = 0;
        self.tell("checking metadata", done, Some(total));
        while let Some(mut batch) = audit.next_batch()? {
            batch.findings.retain(|found| self.is_certain(found));
            let suspects = self.without_purging(&batch.auditor, batch.findings).await?;
            survey.suspects.extend(suspects);
            batch
                .unclaimed
                .retain(|chunk| self.reader.gap(Space::Meta, chunk.ino.place()).is_none());
            survey.unclaimed.extend(batch.unclaimed);
            survey.written.add_all(&batch.auditor)?;
            // Chunk 0 keeps its name if inline content may hide it.
            for chunk in batch.auditor.unwritten().filter(|it| it.number > 0) {
                survey.unwritten.insert(&chunks::by_file(&chunk), &[])?;
            }
            survey.borrowed.add_all(&batch.auditor, &|_| true)?;
            done += batch.auditor.inodes();
            self.tell("checking metadata", done, Some(total));
        }
        (report.inodes, report.chunks) = (done as u64, count as u64);
        Ok(survey)
    }

    async fn run(&mut self) -> Result<Report, AuditError> {
        let mut report = Report::default();
        let survey = self.survey(&mut report).await?;
        let origins = self.check_borrowed(&survey.borrowed, &mut report).await?;
        let (live, broken) = self
            .verify(survey.written, survey.unwritten, &mut report)
            .await?;
        self.settle(survey.suspects, &mut report).await?;
        self.check_incomplete(&broken, &mut report).await?;
        self.check_unclaimed(&survey.unclaimed, &mut report).await?;
        shards::check(&mut self.reader, true, self.on_progress, &mut report).await?;
        self.name_borrowers(&survey.borrowed, &mut report).await?;
        let progress = counter(self.on_progress, "verifying snapshot data");
        for chunk in self.reader.verify_old_pages(progress).await? {
            report.findings.push(Finding::SnapshotDataDamaged { chunk });
        }
        let present = snapshots::Present { live, origins };
        let progress = counter(self.on_progress, "checking snapshots");
        let found = snapshots::check(&mut self.reader, present, &self.scratch, &progress).await?;
        report.findings.extend(found);
        report.regions = self
            .reader
            .regions()
            .saturating_sub(self.reader.skipped().len()) as u64;
        report.findings.retain(|found| self.is_certain(found));
        report.findings.compact_sort();
        report.findings.dedup();
        Ok(report)
    }

    /// The findings of a census, apart from those in volumes that are being purged.
    async fn without_purging(
        &self,
        census: &Auditor,
        mut findings: Vec<Finding>,
    ) -> Result<Vec<Finding>, AuditError> {
        if !findings.is_empty() {
            let purging = self.reader.volumes().await?.purging();
            let is_purging = |ino| {
                census
                    .volume_of(ino)
                    .is_some_and(|it| purging.contains(&it))
            };
            findings.retain(|found| !found.subjects().into_iter().any(is_purging));
        }
        Ok(findings)
    }

    /// Reads all written chunks. Returns `whole` with those that are, and the others.
    async fn verify(
        &mut self,
        mut written: Written,
        mut whole: SpillMap,
        report: &mut Report,
    ) -> Result<(SpillMap, Vec<ChunkName>), AuditError> {
        let (mut broken, mut done) = (Vec::new(), 0);
        while let Some(page) = written.next_page()? {
            let mut rest = &page[..];
            while !rest.is_empty() {
                self.tell("verifying chunks", done, Some(written.count));
                let states = self.reader.verify(rest).await?;
                for (chunk, state) in rest.iter().zip(states) {
                    match state {
                        None => _ = self.unchecked.insert(chunk.ino),
                        // A placeholder's intact pages say nothing about the rest of it.
                        Some(ChunkState::Whole) if !lost::is_placeholder(chunk) => {
                            whole.insert(&chunks::by_file(chunk), &[])?;
                        }
                        Some(_) => broken.push(*chunk),
                    }
                    report.verified += u64::from(state.is_some());
                    (rest, done) = (&rest[1..], done + 1);
                }
            }
        }
        Ok((whole, broken))
    }

    /// Reads suspects again until they are consistent, or inconsistent in two stable reads.
    async fn settle(
        &mut self,
        suspects: Vec<Finding>,
        report: &mut Report,
    ) -> Result<(), AuditError> {
        let (racy, sure): (Vec<_>, Vec<_>) = suspects
            .into_iter()
            .partition(|found| !found.subjects().is_empty());
        report.findings.extend(sure);
        let mut pending: SortedMap<Finding, u32> = racy.into_iter().map(|f| (f, 0)).collect();
        for _ in 0..ROUNDS {
            if pending.is_empty() {
                return Ok(());
            }
            self.tell("rechecking findings", 0, Some(pending.len()));
            self.reader.pause(PAUSE).await;
            let subjects = pending.keys().flat_map(Finding::subjects).compact_collect();
            let (found, unsettled) = self.read_again(subjects).await?;
            let is_settled = |found: &Finding| {
                let mut subjects = found.subjects().into_iter();
                subjects.all(|subject| !unsettled.contains(&subject))
            };
            let mut next: SortedMap<Finding, u32> = SortedMap::new();
            for (suspect, _) in pending.iter().filter(|(suspect, _)| !is_settled(suspect)) {
                next.insert(suspect.clone(), 0);
            }
            for suspect in found.into_iter().filter(is_settled) {
                let times = pending.get(&suspect).map_or(0, |times| *times) + 1;
                if times >= CONFIRMATIONS {
                    report.findings.push(suspect);
                } else {
                    next.insert(suspect, times);
                }
            }
            pending = next;
        }
        report.unsettled += pending.len() as u64;
        Ok(())
    }

    /// Returns the current findings for these inodes, and the inodes that changed during the read.
    async fn read_again(
        &mut self,
        subjects: BTreeSet<Ino>,
    ) -> Result<(Vec<Finding>, BTreeSet<Ino>), AuditError> {
        let mut census = Auditor::of(subjects.clone());
        let mut before = SortedMap::new();
        for subject in &subjects {
            let records = self.reader.records_of(*subject).await?;
            for (key, value) in &records {
                census.take(key, value);
            }
            before.insert(*subject, records);
        }
        // Intents are read before and after the entries. One that ends before the first read is reflected in the
        // entries; one that begins later changes the inode or appears in the second read.
        for kind in [Kind::Intent, Kind::Entry, Kind::Intent] {
            let mut take = |record: &Record| {
                census.take(&record.0, &record.1);
                Ok(())
            };
            self.reader.scan(kind, &mut take).await?;
        }
        let mut unsettled = census.moving().clone();
        for (subject, before) in before {
            if self.reader.records_of(subject).await? != before {
                unsettled.insert(subject);
            }
        }
        Ok((
            self.without_purging(&census, census.check()).await?,
            unsettled,
        ))
    }

    async fn map_of(&mut self, ino: Ino) -> Result<Auditor, AuditError> {
        let mut census = Auditor::of(BTreeSet::from([ino]));
        for (key, value) in self.reader.records_of(ino).await? {
            census.take(&key, &value);
        }
        Ok(census)
    }

    /// Whether a purge explains that a file's chunk is missing from `place`.
    async fn is_purged(&self, chunk: &ChunkName, place: Place) -> Result<bool, FsckError> {
        Ok(self.reader.dropped(place).is_some()
            && self.reader.volumes().await?.is_purging(chunk.volume()))
    }

    /// A missing origin is damage if the file still borrows the chunk afterwards. Returns the origins that are complete.
    async fn check_borrowed(
        &mut self,
        borrowed: &Borrowed,
        report: &mut Report,
    ) -> Result<SpillMap, AuditError> {
        let mut present = SpillMap::new(&self.scratch);
        for (done, item) in borrowed.items()?.enumerate() {
            self.tell("checking clones", done, Some(borrowed.count));
            let (chunk, origin, len) = Borrowed::decode(&item?)?;
            let source = chunks::source_key(&chunk, &origin);
            if present.contains(&source)? {
                continue;
            }
            match self.reader.probe_origin(chunk, origin, len).await? {
                // A longer file may need more of it.
                Some(Ok(false)) => {}
                Some(Ok(true)) => {
                    present.insert(&source, &[])?;
                }
                None => {
                    self.unchecked.insert(chunk.ino);
                }
                Some(Err(_)) => {
                    if !self
                        .is_purged(&chunk, origin.chunk(chunk.number).place())
                        .await?
                        && self
                            .map_of(chunk.ino)
                            .await?
                            .borrowed()
                            .any(|(it, _)| it == chunk)
                    {
                        report.findings.push(Finding::ChunkMissing { chunk });
                    }
                }
            }
        }
        Ok(present)
    }

    /// Repeats the finding about each lost block for the files that still borrow it.
    async fn name_borrowers(
        &mut self,
        borrowed: &Borrowed,
        report: &mut Report,
    ) -> Result<(), AuditError> {
        let mut lost = SortedMap::new();
        for finding in &report.findings {
            if let Finding::BlockLost {
                chunk,
                intact,
                needed,
            } = *finding
            {
                lost.insert(chunk, (intact, needed));
            }
        }
        for item in borrowed.items()? {
            let (chunk, origin, _) = Borrowed::decode(&item?)?;
            let Some(&(intact, needed)) = lost.get(&origin.chunk(chunk.number)) else {
                continue;
            };
            let map = self.map_of(chunk.ino).await?;
            let (is_borrowed, len) = (
                map.borrowed().any(|(it, _)| it == chunk),
                map.length_of(&chunk),
            );
            if is_borrowed && self.reader.borrows_block(chunk, origin, len).await? {
                report.findings.push(Finding::BlockLost {
                    chunk,
                    intact,
                    needed,
                });
            }
        }
        Ok(())
    }

    /// Checks a written chunk that is incomplete. It counts only if the map names it both before and after the probe.
    async fn check_incomplete(
        &mut self,
        suspects: &[ChunkName],
        report: &mut Report,
    ) -> Result<(), AuditError> {
        for (done, chunk) in suspects.iter().enumerate() {
            self.tell("rechecking findings", done, Some(suspects.len()));
            let map = self.map_of(chunk.ino).await?;
            if !map.is_written(chunk) {
                continue;
            }
            let mut state = self.reader.verify(&[*chunk]).await?[0];
            // The lost bytes of either kind of chunk may all lie beyond the end of the file.
            let doubtful = match lost::is_placeholder(chunk) {
                true => ChunkState::Whole,
                false => ChunkState::Absent,
            };
            if state == Some(doubtful) {
                let probe = self.reader.probe_live(*chunk, map.length_of(chunk));
                state = probe.await?.map(|found| match found {
                    Ok(()) => ChunkState::Whole,
                    Err(_) => ChunkState::Absent,
                });
            }
            let Some(state) = state else {
                self.unchecked.insert(chunk.ino);
                continue;
            };
            if state == ChunkState::Whole
                || self.is_purged(chunk, chunk.place()).await?
                || !self.map_of(chunk.ino).await?.is_written(chunk)
            {
                continue;
            }
            let chunk = *chunk;
            report.findings.push(match state {
                ChunkState::Absent => Finding::ChunkMissing { chunk },
                ChunkState::Damaged | ChunkState::Whole => Finding::ChunkDamaged { chunk },
            });
        }
        Ok(())
    }

    /// P9: checks a chunk that a later read of the map does not name. A chunk that is being freed is deleted before its
    /// garbage record, so it is probed again after that record is read.
    async fn check_unclaimed(
        &mut self,
        suspects: &[ChunkName],
        report: &mut Report,
    ) -> Result<(), AuditError> {
        for (done, chunk) in suspects.iter().enumerate() {
            self.tell("rechecking findings", done, Some(suspects.len()));
            let here = self.reader.verify(&[*chunk]).await?[0]
                .is_some_and(|state| state != ChunkState::Absent);
            if !here || self.map_of(chunk.ino).await?.claims(chunk) {
                continue;
            }
            if self.reader.verify(&[*chunk]).await?[0]
                .is_some_and(|state| state != ChunkState::Absent)
            {
                report
                    .findings
                    .push(Finding::ChunkUnclaimed { chunk: *chunk });
            }
        }
        Ok(())
    }
}
