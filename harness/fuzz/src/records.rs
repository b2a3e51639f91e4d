//! Fuzzes the records of region state, as an audit reads them from other nodes.
//!
//! Each record of an input has a one-byte key length, a two-byte value length, the key and the value.

use polyfs_region::audit::Auditor;

/// The most chunks to examine; a chunk map may name very many.
const CHUNKS: usize = 64;

pub(crate) fn run(mut input: &[u8]) {
    let mut census = Auditor::default();
    while let Some(([key, low, high], rest)) = input.split_first_chunk::<3>() {
        let (key, behind) = rest.split_at(usize::from(*key).min(rest.len()));
        let value = usize::from(u16::from_le_bytes([*low, *high]));
        let (value, behind) = behind.split_at(value.min(behind.len()));
        census.take(key, value);
        input = behind;
    }
    for finding in census.check() {
        assert!(!finding.to_string().is_empty(), "a finding is said");
    }
    for chunk in census.written().take(CHUNKS) {
        assert!(census.claims(&chunk) && census.is_written(&chunk));
    }
}
