//! Encrypts a store's files below [`Disk`](crate::Disk), without changing any offset or length
//! (docs/design/security.md#encryption).
//!
//! An implementation of [`Dir`](crate::Dir) keeps an optional [`StoreCipher`], and passes each read and write of a
//! file through its [`FileCipher`].

use std::fmt;
use std::sync::Arc;

use parking_lot::Mutex;
pub use polyfs_cipher::Key;
use polyfs_cipher::{SectorCipher, UNIT_BYTES};

use crate::DiskError;
use crate::aligned::{AlignedBuffer, BLOCK_BYTES};

const BLOCK: u64 = BLOCK_BYTES as u64;
const DATABASE: &str = "state.redb";
/// It is written once and whole, so it may end anywhere.
const RECOVERY_PLAN: &str = "recovery-plan";
/// A store keeps so many buffers for ciphertext, of at most so many bytes.
const SPARE_BUFFERS_MAX: usize = 4;
const SPARE_BYTES_MAX: usize = 2 << 20;

/// The key of one store. Cheap to clone.
#[derive(Clone, Debug)]
pub struct StoreCipher(Arc<Shared>);

struct Shared {
    key: Key,
    spare_buffers: Mutex<Vec<AlignedBuffer>>,
}

impl fmt::Debug for Shared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.key.fmt(f)
    }
}

impl StoreCipher {
    /// The cipher with this store key.
    #[must_use]
    pub fn new(key: Key) -> Self {
        let spare_buffers = Mutex::default();
        Self(Arc::new(Shared { key, spare_buffers }))
    }

    /// The store key, for the key slots that wrap it.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.0.key
    }
}

/// The name that a file has once it is complete, if it can hold users' data.
fn encrypted_name(name: &str) -> Option<&str> {
    let name = match name {
        "state.new" => DATABASE,
        name => name.strip_suffix(".new").unwrap_or(name),
    };
    let is_numbered = name.starts_with("log-") || name.starts_with("data-");
    (is_numbered || name == DATABASE || name == RECOVERY_PLAN).then_some(name)
}

/// Translates the reads and writes of one file. The default is that of a plain file.
#[derive(Clone, Default)]
pub struct FileCipher(Option<Arc<EncryptedFile>>);

struct EncryptedFile {
    store: StoreCipher,
    sectors: SectorCipher,
    /// The database's header is plain. A torn write garbles a whole unit, and redb relies on writing single bytes there.
    plain_bytes: u64,
    /// Whether a write may end inside a block.
    is_written_whole: bool,
}

impl fmt::Debug for FileCipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("FileCipher")
            .field(&self.0.is_some())
            .finish()
    }
}

/// Fills a buffer with the stored bytes at an offset.
pub type ReadStored<'a> = &'a dyn Fn(u64, &mut [u8]) -> Result<(), DiskError>;

impl FileCipher {
    /// The cipher of the file `name`, in a store that may be plain.
    #[must_use]
    pub fn new(store: Option<&StoreCipher>, name: &str) -> Self {
        Self(store.zip(encrypted_name(name)).map(|(store, name)| {
            let [data, tweak] =
                ["data", "tweak"].map(|half| store.0.key.derive(&format!("{half} {name}")));
            Arc::new(EncryptedFile {
                store: store.clone(),
                sectors: SectorCipher::new(&data, &tweak),
                plain_bytes: if name == DATABASE { BLOCK } else { 0 },
                is_written_whole: name == RECOVERY_PLAN,
            })
        }))
    }

    /// Fills `buffer` with the plaintext at `offset`. Whole blocks are read in place, so direct I/O works.
    ///
    /// # Errors
    /// Those of `read`.
    pub fn read(
        &self,
        offset: u64,
        buffer: &mut [u8],
        read: ReadStored<'_>,
    ) -> Result<(), DiskError> {
        let Some(file) = self.0.as_deref().filter(|_| !buffer.is_empty()) else {
            return read(offset, buffer);
        };
        let lead = usize::try_from(offset % BLOCK).expect("it is within a block");
        if lead == 0 && buffer.len().is_multiple_of(UNIT_BYTES) {
            read(offset, buffer)?;
            file.apply(offset, buffer, SectorCipher::decrypt);
            return Ok(());
        }
        let (start, end) = (offset - lead as u64, lead + buffer.len());
        let mut units = vec![0; end.next_multiple_of(UNIT_BYTES)];
        match read(start, &mut units) {
            // The file may end inside the last unit, which is then plain.
            Err(DiskError::UnexpectedEnd(_)) if end < units.len() => {
                units.truncate(end);
                read(start, &mut units)?;
            }
            result => result?,
        }
        file.apply(start, &mut units, SectorCipher::decrypt);
        buffer.copy_from_slice(&units[lead..end]);
        Ok(())
    }

    /// Calls `write` once, with the bytes to store at `offset` in place of `bytes`. They are aligned for direct I/O.
    ///
    /// # Errors
    /// Those of `write`, and if the range is not made of whole blocks: a partial one would have to be read first.
    pub fn write(
        &self,
        offset: u64,
        bytes: &[u8],
        write: &dyn Fn(&[u8]) -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        let end = offset + bytes.len() as u64;
        let file = self.0.as_deref();
        let Some(file) = file.filter(|it| end > it.plain_bytes.max(offset)) else {
            return write(bytes);
        };
        if !offset.is_multiple_of(BLOCK) || !(end.is_multiple_of(BLOCK) || file.is_written_whole) {
            return Err(DiskError::Failed(format!(
                "cannot encrypt bytes {offset} to {end}, which are not whole blocks"
            )));
        }
        let spares = &file.store.0.spare_buffers;
        let spare = spares.lock().pop();
        let mut buffer = spare.unwrap_or_else(|| AlignedBuffer::new(bytes.len()));
        buffer.clear();
        buffer.extend(bytes);
        file.apply(offset, buffer.as_mut_slice(), SectorCipher::encrypt);
        let written = write(buffer.as_slice());
        let mut spares = spares.lock();
        if spares.len() < SPARE_BUFFERS_MAX && buffer.capacity() <= SPARE_BYTES_MAX {
            spares.push(buffer);
        }
        written
    }
}

impl EncryptedFile {
    /// Applies `operation` to each encrypted block of `bytes`, which begin at a block.
    fn apply(&self, offset: u64, bytes: &mut [u8], operation: fn(&SectorCipher, u64, &mut [u8])) {
        for (number, block) in (offset / BLOCK..).zip(bytes.chunks_mut(BLOCK_BYTES)) {
            if number * BLOCK >= self.plain_bytes {
                operation(&self.sectors, number, block);
            }
        }
    }
}
