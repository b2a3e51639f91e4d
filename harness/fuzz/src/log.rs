//! Fuzzes recovery of the write-ahead log. Any segment must yield an error or a verdict, and a log that recovery trusts
//! must be readable and writable.
//!
//! An input begins with flags that select the checksums to fix, which a fuzzer would never guess. The segment's batches
//! (docs/reference/format.md) follow, without the zeros between them.

use crc_fast::crc32_iscsi;
use polyfs_memory_disk::MemoryDir;
use polyfs_store::aligned::BLOCK_BYTES;
use polyfs_store::wal::{LogConfig, Recovered, Verdict, recover};

const SEGMENT_BYTES: usize = 24 << 10;
/// The magic numbers of a segment header and of a batch.
const MAGICS: [&[u8; 8]; 2] = [b"PolyFSws", b"PolyFSwb"];
const BATCH_HEADER_BYTES: usize = 84;
const RECORD_HEADER_BYTES: usize = 44;

/// Fix the checksums of batches.
const FIX_BATCHES: u8 = 1;
/// Fix the checksums of records too.
const FIX_RECORDS: u8 = 2;

pub(crate) fn run(input: &[u8]) {
    let Some((seals, folded)) = input.split_first() else {
        return;
    };
    let mut image = unfold(folded);
    if seals & FIX_BATCHES != 0 {
        fix_checksums(&mut image, seals & FIX_RECORDS != 0);
    }
    let dir = MemoryDir::new(1);
    dir.put_image("log-0001", image);
    if let Some(before) = recover_and_append(&dir) {
        let after = recover(&dir, &config()).expect("the log that was gone on with is readable");
        let after = after.expect("it is there").report;
        // Bytes that look like a later batch than any written may still look so after the reopen.
        let sound = matches!(after.verdict, Verdict::Clean | Verdict::TornTail);
        assert!(sound, "what is written is trusted: {:?}", after.verdict);
        assert_eq!(after.groups, before.groups, "and says the same");
        assert_eq!(after.extents, before.extents);
    }
}

fn config() -> LogConfig {
    LogConfig {
        segment_bytes: SEGMENT_BYTES as u64,
        segments_initial: 2,
        segments_max: 4,
        segments_spare: 1,
        batch_bytes_max: 2 * BLOCK_BYTES,
        cache_bytes_max: 1 << 10,
    }
}

/// Recovers a log, reads all of it and appends to it. `None` if recovery does not trust it.
fn recover_and_append(dir: &MemoryDir) -> Option<Recovered> {
    let found = recover(dir, &config()).ok()??;
    let report = found.report.clone();
    if matches!(report.verdict, Verdict::Corrupt { .. }) {
        return None;
    }
    let boot = report.boot.checked_add(1)?;
    let log = found.start(dir, boot).ok()?;
    for (group, state) in &report.groups {
        let Some(entries) = &state.entries else {
            continue;
        };
        let all = entries.first..entries.last + 1;
        let found = log.index.read(*group, all.clone(), usize::MAX);
        let found = found.expect("entries that are counted are there");
        let loaded = log.reader.load(found).expect("and readable");
        assert!(
            loaded.iter().map(|entry| entry.index).eq(all),
            "without holes"
        );
    }
    Some(report)
}

/// Places each part at the next block boundary. A two-byte length precedes each.
fn unfold(mut folded: &[u8]) -> Vec<u8> {
    let mut image = vec![0; SEGMENT_BYTES];
    let mut at = 0;
    while let Some((length, rest)) = folded.split_first_chunk::<2>() {
        let length = usize::from(u16::from_le_bytes(*length)).min(rest.len());
        let (part, behind) = rest.split_at(length);
        let Some(place) = image.get_mut(at..at + length) else {
            break;
        };
        place.copy_from_slice(part);
        at += length.max(1).next_multiple_of(BLOCK_BYTES);
        folded = behind;
    }
    image
}

/// The input that expands to this segment, whose checksums are already valid.
///
/// # Panics
/// If the segment is too long.
#[must_use]
pub fn fold(image: &[u8]) -> Vec<u8> {
    let mut parts: Vec<Vec<u8>> = Vec::new();
    for block in image.chunks(BLOCK_BYTES) {
        let begins = MAGICS.iter().any(|magic| block.starts_with(*magic));
        match parts.last_mut() {
            Some(part) if !begins => part.extend_from_slice(block),
            _ => parts.push(block.to_vec()),
        }
    }
    let mut folded = vec![0];
    for part in parts {
        let used = part
            .iter()
            .rposition(|byte| *byte != 0)
            .map_or(0, |at| at + 1);
        let length = u16::try_from(used).expect("a short segment");
        folded.extend_from_slice(&length.to_le_bytes());
        folded.extend_from_slice(&part[..used]);
    }
    folded
}

fn number(bytes: &[u8], at: usize) -> usize {
    let bytes = bytes[at..at + 4].try_into().expect("four bytes");
    usize::try_from(u32::from_le_bytes(bytes)).expect("usize has at least 32 bits")
}

fn set_sum(bytes: &mut [u8], at: usize, sum: u32) {
    bytes[at..at + 4].copy_from_slice(&sum.to_le_bytes());
}

/// Fixes the checksums of the segment header and of all batches.
fn fix_checksums(image: &mut [u8], records: bool) {
    let sum = crc32_iscsi(&image[..32]);
    set_sum(image, 32, sum);
    let (mut at, mut previous) = (BLOCK_BYTES, 0);
    while at < image.len() {
        let batch = &mut image[at..];
        at += BLOCK_BYTES;
        if !batch.starts_with(MAGICS[1]) {
            continue;
        }
        let (header, behind) = batch.split_at_mut(BATCH_HEADER_BYTES);
        let length = number(header, 68).min(behind.len());
        let body = &mut behind[..length];
        if records {
            fix_record_checksums(body);
        }
        set_sum(header, 64, previous);
        set_sum(header, 76, crc32_iscsi(body));
        previous = crc32_iscsi(&header[..80]);
        set_sum(header, 80, previous);
        at += (BATCH_HEADER_BYTES + length - 1) / BLOCK_BYTES * BLOCK_BYTES;
    }
}

fn fix_record_checksums(mut body: &mut [u8]) {
    while body.len() >= RECORD_HEADER_BYTES {
        let (header, behind) = body.split_at_mut(RECORD_HEADER_BYTES);
        let length = number(header, 32).saturating_add(number(header, 36));
        let Some((content, rest)) = behind.split_at_mut_checked(length) else {
            return;
        };
        set_sum(header, 40, crc32_iscsi(content));
        let sum = crc32_iscsi(&header[4..]);
        set_sum(header, 0, sum);
        body = rest;
    }
}
