//! A disk cache entry: whatever damages it, a lookup misses or returns the stored bytes.

use bytes::Bytes;
use polyfs_client::disk_cache::{CacheRange, EntryKey, TABLE_BYTES};

/// The input is `u16` words: the chunk's length, the stored range, the range to read, the length at which the entry is
/// truncated, and pairs of an offset and the byte to put there.
pub(crate) fn run(input: &[u8]) {
    let words: Vec<usize> = input
        .as_chunks::<2>()
        .0
        .iter()
        .map(|word| u16::from_le_bytes(*word).into())
        .collect();
    let Some((&[chunk_len, start, end, from, to, entry_len], damage)) =
        words.split_first_chunk::<6>()
    else {
        return;
    };
    let range = |bytes| CacheRange::new(EntryKey([7; 32]), chunk_len, bytes);
    let (Some(stored), Some(wanted)) = (range(start..end), range(from..to)) else {
        return;
    };
    let chunk: Bytes = (1..=251_u8).cycle().take(chunk_len).collect();
    let mut entry = vec![0; TABLE_BYTES + chunk_len];
    for (offset, bytes) in stored.encode(chunk.slice(start..end)).into_iter().flatten() {
        entry[offset..][..bytes.len()].copy_from_slice(&bytes);
    }
    let hits = |entry: &[u8]| {
        let found = wanted.decode(|bytes| {
            Some(
                entry
                    .iter()
                    .copied()
                    .take(bytes.end)
                    .skip(bytes.start)
                    .collect(),
            )
        });
        assert!(
            found.iter().all(|found| *found == chunk.slice(from..to)),
            "wrong data"
        );
        found.is_some()
    };
    assert!(
        hits(&entry) || stored.size() < chunk_len,
        "a complete entry misses"
    );
    entry.truncate(entry_len);
    for [offset, value] in damage.as_chunks::<2>().0 {
        if let Some(byte) = entry.get_mut(*offset) {
            *byte = value.to_le_bytes()[0];
        }
    }
    hits(&entry);
}
