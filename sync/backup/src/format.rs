//! The stored types of a repository, version 1 (docs/reference/format.md). The encoding is positional: never reorder a field.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use polyfs_schema::codec::{self, DecodeError};
use polyfs_schema::ids::ClusterId;
use polyfs_schema::old_pages::PageMask;
use polyfs_schema::place::Ino;
use polyfs_schema::pool::Policy;
use polyfs_schema::schedule::Schedule;
use polyfs_schema::snapshot::VolumeEra;
use polyfs_schema::time::Timestamp;
use polyfs_schema::volume::claim::Claim;
use polyfs_schema::volume::{Quota, VolumeSettings};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(crate) const PAGE_BYTES: u32 = 4096;
pub(crate) const CHUNK_BYTES: u32 = 1 << 20;
/// LZ4 expands no byte to more than this many.
const EXPANSION_MAX: usize = 255;

/// Names a pack. It is known before the pack is complete, so a pack can hold records that refer to itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PackId {
    /// Random for each run of `create`.
    pub(crate) run: u64,
    pub(crate) number: u32,
}

impl PackId {
    /// The number of a run's first pack of segments.
    pub(crate) const FIRST_TREE: u32 = (1 << 30) + 1;

    /// The other of the two equal files that hold a pack of segments. It lies in another directory.
    pub(crate) fn twin(self) -> Option<Self> {
        let number = !self.number;
        (self.number >= Self::FIRST_TREE).then_some(Self { number, ..self })
    }

    pub(crate) fn name(self) -> String {
        format!("{:016x}{:08x}", self.run, self.number)
    }

    pub(crate) fn parse(name: &str) -> Option<Self> {
        let (run, number) = name.split_at_checked(16)?;
        let id = Self {
            run: u64::from_str_radix(run, 16).ok()?,
            number: u32::from_str_radix(number, 16).ok()?,
        };
        (id.name() == name).then_some(id)
    }

    pub(crate) fn path(self) -> String {
        format!("packs/{:x}/{}", self.number % 16, self.name())
    }
}

/// An age file of concatenated blobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Pack {
    pub(crate) id: PackId,
    pub(crate) file_bytes: u64,
    /// The start of the file's keyed hash.
    pub(crate) tag: [u8; 16],
    /// In a manifest: how many of its bytes that backup refers to.
    pub(crate) used_bytes: u64,
}

/// A piece of data in a pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Blob {
    /// The BLAKE3 hash of the data.
    pub(crate) digest: [u8; 32],
    pub(crate) pack: PackId,
    /// Its position in the pack's plaintext.
    pub(crate) offset: u32,
    /// It is an LZ4 block if this is less than `length`.
    pub(crate) stored_bytes: u32,
    pub(crate) length: u32,
}

/// Data that is ready to become a [`Blob`].
pub(crate) struct Compressed {
    pub(crate) digest: [u8; 32],
    pub(crate) length: u32,
    pub(crate) stored: Bytes,
}

impl Compressed {
    pub(crate) fn new(data: Bytes) -> Self {
        let compressed = lz4_flex::block::compress(&data);
        Self {
            digest: blake3::hash(&data).into(),
            length: u32::try_from(data.len()).expect("a blob is a chunk or a segment"),
            stored: match compressed.len() < data.len() {
                true => compressed.into(),
                false => data,
            },
        }
    }
}

impl Blob {
    pub(crate) fn range(&self) -> Range<u64> {
        self.offset.into()..u64::from(self.offset) + u64::from(self.stored_bytes)
    }

    /// The data, if `stored` is this blob.
    pub(crate) fn expand(&self, stored: Vec<u8>) -> Option<Vec<u8>> {
        let data = match self.stored_bytes < self.length {
            true => decompress(&stored, self.length)?,
            false => stored,
        };
        (blake3::hash(&data) == self.digest).then_some(data)
    }
}

fn decompress(block: &[u8], length: u32) -> Option<Vec<u8>> {
    let length = length as usize;
    let is_possible = length <= block.len().saturating_mul(EXPANSION_MAX);
    let data = is_possible.then(|| lz4_flex::block::decompress(block, length).ok())??;
    (data.len() == length).then_some(data)
}

/// An item of a backup's tree. The chunks of a file follow its entry, and a directory follows its files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Record {
    Entry(EntryRecord),
    /// Another name for an earlier entry.
    HardLink {
        path: Bytes,
        target: Bytes,
    },
    Chunk(ChunkRecord),
}

impl Record {
    pub(crate) const fn path(&self) -> Option<&Bytes> {
        match self {
            Self::Entry(EntryRecord { path, .. }) | Self::HardLink { path, .. } => Some(path),
            Self::Chunk(_) => None,
        }
    }

    pub(crate) fn is_directory(&self) -> bool {
        matches!(self, Self::Entry(it) if it.kind == EntryKind::Directory)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EntryRecord {
    /// From the volume's root, whose own path is empty.
    pub(crate) path: Bytes,
    pub(crate) kind: EntryKind,
    pub(crate) mode: u16,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) atime: Timestamp,
    pub(crate) mtime: Timestamp,
    /// This and `btime` cannot be restored.
    pub(crate) ctime: Timestamp,
    pub(crate) btime: Timestamp,
    pub(crate) xattrs: Vec<(Bytes, Bytes)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum EntryKind {
    Directory,
    File {
        size: u64,
    },
    Symlink(Bytes),
    Fifo,
    Socket,
    /// With its number as mknod(2) takes it.
    CharDevice(u32),
    BlockDevice(u32),
}

/// The content of one MiB of a file: a base, overwritten by patches.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChunkRecord {
    /// Its offset in the file, in MiB.
    pub(crate) number: u64,
    /// The rest of the MiB is a hole, or beyond the end of the file.
    pub(crate) length: u32,
    /// The pages that are not holes.
    pub(crate) pages: PageMask,
    /// `None` for data that the inode held.
    pub(crate) source: Option<ChunkSource>,
    /// `None` stands for zeros.
    pub(crate) base: Option<Blob>,
    /// Oldest first. Each blob is the concatenation of those pages, of which the last may be short.
    pub(crate) patches: Vec<(PageMask, Blob)>,
}

/// Where the cluster kept a chunk. Only the next backup needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChunkSource {
    pub(crate) ino: Ino,
    pub(crate) version: u64,
    /// The snapshot from which a clone borrowed it. Naming the backup's own would change every record each time.
    pub(crate) origin: Option<VolumeEra>,
}

/// The byte ranges of pages, up to `length`.
pub(crate) fn byte_ranges(pages: PageMask, length: u32) -> impl Iterator<Item = Range<u32>> {
    let byte = move |page: u16| length.min(u32::from(page) * PAGE_BYTES);
    let ranges = pages.ranges().map(move |it| byte(it.start)..byte(it.end));
    ranges.filter(|it| !it.is_empty())
}

impl ChunkRecord {
    pub(crate) fn blobs(&self) -> impl Iterator<Item = &Blob> {
        self.base.iter().chain(self.patches.iter().map(|it| &it.1))
    }

    /// The ranges that are not holes.
    pub(crate) fn extents(&self) -> impl Iterator<Item = Range<u32>> + use<> {
        byte_ranges(self.pages, self.length)
    }

    pub(crate) fn data_bytes(&self) -> u64 {
        self.extents().map(|it| u64::from(it.end - it.start)).sum()
    }

    /// The bytes of the extents. Takes the data of [`Self::blobs`] from `layers`.
    pub(crate) fn assemble(&self, layers: &mut dyn Iterator<Item = Vec<u8>>) -> Vec<u8> {
        let mut content = self.base.and_then(|_| layers.next()).unwrap_or_default();
        content.resize(self.length.min(CHUNK_BYTES) as usize, 0);
        for ((pages, _), patch) in self.patches.iter().zip(layers) {
            let mut rest = &patch[..];
            for range in byte_ranges(*pages, self.length) {
                let (part, later) = rest.split_at(range.len().min(rest.len()));
                content[range.start as usize..][..part.len()].copy_from_slice(part);
                rest = later;
            }
        }
        let mut end = 0;
        for extent in self.extents() {
            if extent.start as usize > end {
                content.copy_within(extent.start as usize..extent.end as usize, end);
            }
            end += extent.len();
        }
        content.truncate(end);
        // A batch of sparse chunks must not keep the memory of their holes.
        content.shrink_to_fit();
        content
    }
}

/// Identifies a snapshot for good. An era alone could recur in a cluster that was rolled back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotId {
    /// Its cluster. A recovery changes this.
    pub cluster: ClusterId,
    /// Its volume and era.
    pub era: VolumeEra,
    /// The random number of the request that created it.
    pub nonce: u64,
}

/// The options that a restored volume gets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeOptions {
    /// Its limits.
    pub quota: Quota,
    /// Its metadata mode and exclusivity.
    pub settings: VolumeSettings,
    /// The age at which its chunks are sealed.
    pub erasure_after: Option<Duration>,
    /// Its schedule of snapshots.
    pub schedule: Schedule,
}

/// What a backup records beside its manifest, which release 67875bb could not read with more fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extras {
    /// The limit on the bytes of the volume's snapshots.
    pub snapshot_limit: Option<u64>,
    /// The `--uid` with which the volume was created. A repeated `volume create` must agree with it.
    pub uid: u32,
    /// Its `--gid`.
    pub gid: u32,
    /// Its `--mode`.
    pub mode: u16,
    /// The patterns of the paths that the backup omits.
    pub exclude: Vec<String>,
    /// The volume's policy.
    pub policy: Option<Policy>,
    /// Its Kubernetes claim.
    pub claim: Option<Claim>,
    /// The volumes that were backed up with it. It is a frame of its own, which earlier releases ignore.
    #[serde(skip)]
    pub group: Option<Group>,
}

/// The volumes of one application whose snapshots were to be taken at one instant. Their snapshots share a nonce.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// The Docker stack, Compose project or Kubernetes namespace of the backup's own volume, if it is known.
    pub stack: Option<String>,
    /// Their names, including that of the backup's own volume. There are none if it was backed up alone by hand.
    pub volumes: Vec<String>,
}

impl Default for Extras {
    fn default() -> Self {
        Self {
            snapshot_limit: None,
            uid: 0,
            gid: 0,
            mode: 0o755,
            exclude: Vec::new(),
            policy: None,
            claim: None,
            group: None,
        }
    }
}

/// The description of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// Twelve random hexadecimal digits.
    pub id: String,
    /// The volume's name.
    pub volume: String,
    /// The snapshot that it is a copy of.
    pub snapshot: SnapshotId,
    /// The time of that snapshot, by the master's clock.
    pub created: Timestamp,
    /// The volume's options at that time.
    pub options: VolumeOptions,
    /// Names of every type.
    pub entries: u64,
    /// File data, without holes.
    pub bytes: u64,
    /// The size of the packs that this backup added.
    pub added_bytes: u64,
}

impl Summary {
    /// Describes a backup that is still to be made.
    #[must_use]
    pub fn new(
        volume: &str,
        snapshot: SnapshotId,
        created: Timestamp,
        options: VolumeOptions,
    ) -> Self {
        Self {
            id: format!("{:012x}", rand::random::<u64>() >> 16),
            volume: volume.into(),
            snapshot,
            created,
            options,
            entries: 0,
            bytes: 0,
            added_bytes: 0,
        }
    }
}

/// One backup. It refers to no other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Manifest {
    pub(crate) summary: Summary,
    /// Every pack that it needs, sorted.
    pub(crate) packs: Vec<Pack>,
    /// Each holds a series of [`Record`] values.
    pub(crate) segments: Vec<Blob>,
}

/// What an unfinished backup has stored with one pack, so that the next attempt need not read or send it again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Journal {
    pub(crate) snapshot: SnapshotId,
    pub(crate) pack: Pack,
    pub(crate) chunks: Vec<ChunkRecord>,
}

/// Packs that are pinned, retired or excluded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PackList {
    pub(crate) time: Timestamp,
    pub(crate) packs: Vec<PackId>,
}

/// Appends a value, after its length. Separate frames keep each value within the codec's limit.
pub(crate) fn put<T: Serialize>(out: &mut Vec<u8>, value: &T) {
    let bytes = codec::encode(value);
    let length = u32::try_from(bytes.len()).expect("the codec bounds a value");
    out.extend(length.to_le_bytes());
    out.extend(bytes);
}

fn put_all<T: Serialize>(out: &mut Vec<u8>, values: &[T]) {
    put(out, &(values.len() as u64));
    values.iter().for_each(|value| put(out, value));
}

type Decoded<T> = Result<T, DecodeError>;
const NAME: &str = "backup record";

fn take<T: DeserializeOwned>(input: &mut &[u8]) -> Decoded<T> {
    let frame = input
        .split_first_chunk()
        .and_then(|(length, rest)| rest.split_at_checked(u32::from_le_bytes(*length) as usize));
    let (value, rest) = frame.ok_or(DecodeError::Invalid(NAME))?;
    *input = rest;
    codec::decode_large(NAME, value)
}

fn take_all<T: DeserializeOwned>(input: &mut &[u8]) -> Decoded<Vec<T>> {
    (0..take::<u64>(input)?).map(|_| take(input)).collect()
}

pub(crate) fn decode_segment(mut input: &[u8]) -> Decoded<Vec<Record>> {
    std::iter::from_fn(|| (!input.is_empty()).then(|| take(&mut input))).collect()
}

/// The plaintext of a file other than a pack or key.
pub(crate) trait Document: Sized {
    fn write(&self, out: &mut Vec<u8>);
    fn read(input: &mut &[u8]) -> Decoded<Self>;

    fn encode(&self) -> Vec<u8> {
        let mut frames = Vec::new();
        self.write(&mut frames);
        lz4_flex::block::compress_prepend_size(&frames)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (length, block) = bytes.split_first_chunk()?;
        let frames = decompress(block, u32::from_le_bytes(*length))?;
        let mut input = &frames[..];
        Self::read(&mut input).ok().filter(|_| input.is_empty())
    }
}

impl Document for Manifest {
    fn write(&self, out: &mut Vec<u8>) {
        put(out, &self.summary);
        put_all(out, &self.packs);
        put_all(out, &self.segments);
    }

    fn read(input: &mut &[u8]) -> Decoded<Self> {
        Ok(Self {
            summary: take(input)?,
            packs: take_all(input)?,
            segments: take_all(input)?,
        })
    }
}

impl Document for Journal {
    fn write(&self, out: &mut Vec<u8>) {
        put(out, &self.snapshot);
        put(out, &self.pack);
        put_all(out, &self.chunks);
    }

    fn read(input: &mut &[u8]) -> Decoded<Self> {
        Ok(Self {
            snapshot: take(input)?,
            pack: take(input)?,
            chunks: take_all(input)?,
        })
    }
}

impl Document for PackList {
    fn write(&self, out: &mut Vec<u8>) {
        put(out, &self.time);
        put_all(out, &self.packs);
    }

    fn read(input: &mut &[u8]) -> Decoded<Self> {
        Ok(Self {
            time: take(input)?,
            packs: take_all(input)?,
        })
    }
}

impl Document for Extras {
    fn write(&self, out: &mut Vec<u8>) {
        put(out, self);
        if let Some(group) = &self.group {
            put(out, group);
        }
    }

    /// A later release may append frames.
    fn read(input: &mut &[u8]) -> Decoded<Self> {
        let input = &mut std::mem::take(input);
        let mut extras: Self = take(input)?;
        extras.group = take(input).ok();
        Ok(extras)
    }
}

/// The owner of a repository.
impl Document for ClusterId {
    fn write(&self, out: &mut Vec<u8>) {
        put(out, self);
    }

    fn read(input: &mut &[u8]) -> Decoded<Self> {
        take(input)
    }
}

/// Passes arbitrary bytes to each decoder, for fuzzing.
///
/// # Panics
/// If an accepted value changes when it is encoded again, or a chunk yields another length than its extents have.
pub fn exercise_decoders(bytes: &[u8]) {
    fn round_trip<T: Document + PartialEq + std::fmt::Debug>(mut bytes: &[u8]) {
        for value in T::decode(bytes).into_iter().chain(T::read(&mut bytes)) {
            assert_eq!(T::decode(&value.encode()), Some(value));
        }
    }
    round_trip::<Manifest>(bytes);
    round_trip::<Journal>(bytes);
    round_trip::<PackList>(bytes);
    round_trip::<Extras>(bytes);
    round_trip::<ClusterId>(bytes);
    for record in decode_segment(bytes).unwrap_or_default() {
        if let Record::Chunk(chunk) = &record {
            let data = chunk.assemble(&mut std::iter::repeat_with(|| bytes.to_vec()));
            assert_eq!(data.len() as u64, chunk.data_bytes());
            chunk.blobs().for_each(|it| drop(it.expand(bytes.to_vec())));
        }
        let mut again = Vec::new();
        put(&mut again, &record);
        assert_eq!(decode_segment(&again), Ok(vec![record]));
    }
}
