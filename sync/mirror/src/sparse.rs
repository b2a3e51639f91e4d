//! Finds the parts of a buffer that must be written, so that the rest stays a hole.

use std::ops::Range;

const PAGE_BYTES: usize = 4096;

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
