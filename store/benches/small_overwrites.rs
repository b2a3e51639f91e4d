//! Measures the cost of applying a synced 4 KiB overwrite to a region's state, on real files.
//!
//! `cargo bench --profile dev -p polyfs-store --bench small_overwrites`, with POLYFS_DIR to choose the disk. Prints a line
//! for each round.
#![expect(clippy::print_stdout, reason = "its result is what it prints")]
#![expect(clippy::disallowed_methods, reason = "it measures time")]

use std::error::Error;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use polyfs_memory_disk::Rng;
use polyfs_schema::ids::{GroupId, Lineage};
use polyfs_store::aligned::AlignedBuffer;
use polyfs_store::disk::{Dir, Disk, DiskError, OpenMode, Space};
use polyfs_store::state::{RegionKv, StateConfig, StateDb};
use procfs::FromRead as _;
use procfs::process::Schedstat;

const O_DIRECT: i32 = 0o40_000;
const CHUNKS: u64 = 64;
const ROUNDS: u32 = 4;
const PER_ROUND: u32 = 2000;
/// Bytes written at a time to reserve space.
const STEP: usize = 1 << 20;

struct HostDir(PathBuf);
struct HostFile(File);

fn host(error: std::io::Error) -> DiskError {
    DiskError::Failed(error.to_string())
}

impl Disk for HostFile {
    fn len(&self) -> Result<u64, DiskError> {
        Ok(self.0.metadata().map_err(host)?.len())
    }
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        self.0.read_exact_at(buffer, offset).map_err(host)
    }
    fn write_at(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.0.write_all_at(bytes, offset).map_err(host)
    }
    fn sync_data(&self) -> Result<(), DiskError> {
        self.0.sync_data().map_err(host)
    }
    fn set_len(&self, bytes: u64) -> Result<(), DiskError> {
        self.0.set_len(bytes).map_err(host)
    }
    fn allocate(&self, offset: u64, bytes: u64) -> Result<(), DiskError> {
        let mut zeros = AlignedBuffer::new(STEP);
        zeros.resize(STEP);
        let end = offset + bytes;
        for at in (offset..end).step_by(STEP) {
            let step = usize::try_from(end - at).map_or(STEP, |left| left.min(STEP));
            self.write_at(at, &zeros.as_slice()[..step])?;
        }
        self.sync_data()
    }
    fn punch(&self, _: u64, _: u64) -> Result<(), DiskError> {
        Ok(())
    }
}

impl Dir for HostDir {
    type Disk = HostFile;
    fn open(&self, name: &str, mode: OpenMode) -> Result<HostFile, DiskError> {
        let path = self.0.join(name);
        if !mode.create && !path.exists() {
            return Err(DiskError::NotFound(name.into()));
        }
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(mode.create);
        if mode.direct {
            options.custom_flags(O_DIRECT);
        }
        Ok(HostFile(options.open(path).map_err(host)?))
    }
    fn list(&self) -> Result<Vec<String>, DiskError> {
        let names = std::fs::read_dir(&self.0).map_err(host)?;
        let mut names = names
            .map(|entry| {
                Ok(entry
                    .map_err(host)?
                    .file_name()
                    .to_string_lossy()
                    .into_owned())
            })
            .collect::<Result<Vec<_>, DiskError>>()?;
        names.sort();
        Ok(names)
    }
    fn rename(&self, from: &str, to: &str) -> Result<(), DiskError> {
        std::fs::rename(self.0.join(from), self.0.join(to)).map_err(host)
    }
    fn remove(&self, name: &str) -> Result<(), DiskError> {
        std::fs::remove_file(self.0.join(name)).map_err(host)
    }
    fn sync(&self) -> Result<(), DiskError> {
        File::open(&self.0).map_err(host)?.sync_all().map_err(host)
    }
    fn space(&self) -> Result<Space, DiskError> {
        Ok(Space {
            free: 1 << 40,
            total: 1 << 40,
        })
    }
}

/// This thread's CPU time, in nanoseconds.
fn computed() -> u64 {
    Schedstat::from_file("/proc/thread-self/schedstat").map_or(0, |stat| stat.sum_exec_runtime)
}

/// Applies one entry: a slot record, a chunk record, 4 KiB of data and the group record.
fn apply(db: &StateDb<HostDir>, rng: &mut Rng, number: u64) -> Result<(), Box<dyn Error>> {
    let mut batch = db.begin()?;
    let mut state = batch.lineage(Lineage(7))?;
    let slot = [&b"slot of a session "[..], &(number % 4).to_be_bytes()].concat();
    let chunk = chunk_key(rng.below(CHUNKS));
    state.get(&slot)?;
    state.get(&chunk)?;
    let offset = rng.below(256) * 4096;
    let bytes = [u8::try_from(number % 251)?; 4096];
    state.write_small(&chunk, offset, &bytes)?;
    state.put(&chunk, &[1; 40])?;
    state.put(&slot, &[2; 100])?;
    batch.set_group(GroupId(3), number, &[3; 150])?;
    batch.commit()?;
    Ok(())
}

fn chunk_key(chunk: u64) -> Vec<u8> {
    [&b"chunk of a file "[..], &chunk.to_be_bytes()].concat()
}

fn checkpoint(db: &StateDb<HostDir>) -> Result<(), Box<dyn Error>> {
    db.prepare_checkpoint()?.commit(|_| u64::MAX)?;
    Ok(())
}

/// A database whose chunks are full, so that every write is an overwrite.
fn filled(place: PathBuf) -> Result<StateDb<HostDir>, Box<dyn Error>> {
    let mut config = StateConfig::default();
    config.reserve.bytes_min = 0;
    config.reserve.bytes_max = 0;
    config.data.step_bytes = 192 << 20;
    let db = StateDb::open(Arc::new(HostDir(place)), config, &[])?.db;
    let mut batch = db.begin()?;
    for chunk in 0..CHUNKS {
        let mut state = batch.lineage(Lineage(7))?;
        for part in 0..16 {
            state.write_small(&chunk_key(chunk), part << 16, &[9; 64 << 10])?;
        }
    }
    batch.commit()?;
    checkpoint(&db)?;
    Ok(db)
}

fn measure(db: &StateDb<HostDir>) -> Result<(), Box<dyn Error>> {
    let (mut rng, mut number) = (Rng::new(1), 0);
    for round in 0..ROUNDS {
        let (start, begun) = (Instant::now(), computed());
        for _ in 0..PER_ROUND {
            number += 1;
            apply(db, &mut rng, number)?;
        }
        let (applied, busy) = (start.elapsed(), computed() - begun);
        let (start, begun) = (Instant::now(), computed());
        checkpoint(db)?;
        println!(
            "round {round}: {:?} per apply, CPU {} ns; checkpoint of {PER_ROUND}: {:?}, CPU {} us",
            applied / PER_ROUND,
            busy / u64::from(PER_ROUND),
            start.elapsed(),
            (computed() - begun) / 1000
        );
    }
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    let place = std::env::var_os("POLYFS_DIR").map_or_else(std::env::temp_dir, PathBuf::from);
    let place = place.join(format!("polyfs-small-overwrites-{}", std::process::id()));
    std::fs::create_dir_all(&place)?;
    let measured = filled(place.clone()).and_then(|db| measure(&db));
    std::fs::remove_dir_all(place)?;
    measured
}
