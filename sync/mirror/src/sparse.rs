//! Streams that can skip their holes, and the parts of a buffer that must be written.

use std::io::{self, Read};
use std::ops::Range;

pub(crate) const PAGE_BYTES: usize = 4096;

/// A file's content. Reading it yields zeros for its holes.
pub trait Sparse: Read {
    /// Skips the hole at the current position, up to `limit` bytes, and returns their number. It need not find every hole.
    fn skip_hole(&mut self, limit: u64) -> io::Result<u64>;
}

/// A stream whose holes are not known.
pub struct Dense<R>(pub R);

impl<R: Read> Read for Dense<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl<R: Read> Sparse for Dense<R> {
    fn skip_hole(&mut self, _: u64) -> io::Result<u64> {
        Ok(0)
    }
}

impl<S: Sparse> Sparse for io::Take<&mut S> {
    fn skip_hole(&mut self, limit: u64) -> io::Result<u64> {
        let left = self.limit();
        let skipped = self.get_mut().skip_hole(limit.min(left))?;
        self.set_limit(left - skipped);
        Ok(skipped)
    }
}

/// The ranges of `data`, which belongs at `offset` in a file, outside pages of zeros.
#[must_use]
pub fn extents(offset: u64, data: &[u8]) -> Vec<Range<usize>> {
    let skew = usize::try_from(offset % PAGE_BYTES as u64).expect("less than a page");
    let (mut found, mut start) = (Vec::<Range<usize>>::new(), 0);
    while start < data.len() {
        let end = data
            .len()
            .min(start + PAGE_BYTES - (start + skew) % PAGE_BYTES);
        if data[start..end] != [0; PAGE_BYTES][..end - start] {
            match found.last_mut() {
                Some(last) if last.end == start => last.end = end,
                _ => found.push(start..end),
            }
        }
        start = end;
    }
    found
}

#[cfg(test)]
mod tests {
    #[test]
    fn extents_follow_the_pages_of_the_file() {
        let mut data = vec![0; 20_000];
        for at in [0, 4000, 19_999] {
            data[at] = 1;
        }
        assert_eq!(super::extents(0, &data), [0..4096, 16_384..20_000]);
        assert_eq!(super::extents(100, &data), [0..8092, 16_284..20_000]);
    }
}
