//! A shared mapping that is longer than its file. Making and using it never calls fstat.
#![expect(
    unsafe_code,
    reason = "other processes change the mapped bytes, so no slice may refer to them"
)]

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;

use memmap2::{MmapOptions, MmapRaw};
use nix::errno::Errno;
use nix::libc;

use super::mix::MIB;

const LENGTH: usize = 64 * MIB;

/// Where a fault may fail, callers pass a `bounce` file. The kernel then copies through it, and raises no SIGBUS.
pub(super) struct Mapping(MmapRaw);

impl Mapping {
    pub(super) fn new(file: &File, is_writable: bool) -> io::Result<Self> {
        let mut options = MmapOptions::new();
        options.len(LENGTH);
        Ok(Self(if is_writable {
            options.map_raw(file)?
        } else {
            options.map_raw_read_only(file)?
        }))
    }

    fn address(&self, offset: usize, length: usize) -> *mut u8 {
        assert!(offset + length <= LENGTH, "the file outgrew its mapping");
        self.0.as_mut_ptr().wrapping_add(offset)
    }

    /// Returns the number of bytes before the first failed fault.
    pub(super) fn load(
        &self,
        offset: usize,
        buffer: &mut [u8],
        bounce: Option<&File>,
    ) -> io::Result<usize> {
        let address = self.address(offset, buffer.len());
        let Some(bounce) = bounce else {
            // SAFETY: the range is mapped, and separate from the buffer.
            unsafe { address.copy_to_nonoverlapping(buffer.as_mut_ptr(), buffer.len()) };
            return Ok(buffer.len());
        };
        // SAFETY: the range is mapped.
        let count = unsafe { libc::pwrite(bounce.as_raw_fd(), address.cast(), buffer.len(), 0) };
        match Errno::result(count) {
            Err(Errno::EFAULT) => Ok(0),
            count => bounce.read_at(&mut buffer[..count?.unsigned_abs()], 0),
        }
    }

    /// The mapping must be writable. Returns the number of bytes before the first failed fault.
    pub(super) fn store(
        &self,
        offset: usize,
        data: &[u8],
        bounce: Option<&File>,
    ) -> io::Result<usize> {
        let Some(bounce) = bounce else {
            let address = self.address(offset, data.len());
            // SAFETY: the range is mapped, and separate from the data.
            unsafe { address.copy_from_nonoverlapping(data.as_ptr(), data.len()) };
            return Ok(data.len());
        };
        bounce.write_all_at(data, 0)?;
        self.read_from(bounce, offset, data.len())
    }

    /// Stores the first bytes of `source` by one read. Returns as [`Self::store`] does.
    pub(super) fn read_from(
        &self,
        source: &File,
        offset: usize,
        length: usize,
    ) -> io::Result<usize> {
        let address = self.address(offset, length);
        // SAFETY: the range is mapped, and no reference points into it.
        let count = unsafe { libc::pread(source.as_raw_fd(), address.cast(), length, 0) };
        match Errno::result(count) {
            Err(Errno::EFAULT) => Ok(0),
            count => Ok(count?.unsigned_abs()),
        }
    }

    pub(super) fn sync(&self, range: &Range<usize>) -> io::Result<()> {
        self.0.flush_range(range.start, range.len())
    }
}
