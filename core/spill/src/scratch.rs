//! The source of temporary files.

use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;

use polyfs_schema::kv::KvError;

/// A file that is only appended to, and disappears when it is dropped.
pub trait ScratchFile: Send + Sync {
    /// Adds bytes at the end.
    fn append(&mut self, bytes: &[u8]) -> Result<(), KvError>;
    /// Fills `buffer` with bytes that were appended.
    fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<(), KvError>;
}

impl ScratchFile for Vec<u8> {
    fn append(&mut self, bytes: &[u8]) -> Result<(), KvError> {
        self.extend_from_slice(bytes);
        Ok(())
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<(), KvError> {
        let offset = usize::try_from(offset).expect("the bytes are in memory");
        buffer.copy_from_slice(&self[offset..][..buffer.len()]);
        Ok(())
    }
}

type Create = dyn Fn() -> Result<Box<dyn ScratchFile>, KvError> + Send + Sync;

/// Creates temporary files, and limits what each map keeps in memory.
#[derive(Clone)]
pub struct Scratch {
    buffer_bytes: usize,
    create: Arc<Create>,
}

impl Scratch {
    /// A map moves its pairs to a file from `create` whenever they take `buffer_bytes`.
    pub fn new(
        buffer_bytes: usize,
        create: impl Fn() -> Result<Box<dyn ScratchFile>, KvError> + Send + Sync + 'static,
    ) -> Self {
        Self {
            buffer_bytes,
            create: Arc::new(create),
        }
    }

    /// Keeps the files in memory. Its buffers are small, so that simulations spill too.
    #[must_use]
    pub fn in_memory() -> Self {
        Self::new(4096, || Ok(Box::new(Vec::<u8>::new())))
    }

    /// How many bytes a map may buffer before it writes a table.
    #[must_use]
    pub const fn buffer_bytes(&self) -> usize {
        self.buffer_bytes
    }

    /// A new, empty file.
    pub fn create(&self) -> Result<Box<dyn ScratchFile>, KvError> {
        (self.create)()
    }
}
