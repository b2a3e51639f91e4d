//! The bytes that writers write. None is zero, so a hole never passes for data.

use std::ops::Range;
use std::sync::LazyLock;

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

/// A prime, so that a misplaced page does not match.
const PERIOD: usize = 16_381;
const VERSION_STRIDE: usize = 7919;
pub(super) const HEADER_BYTES: usize = 20;

static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut rng = ChaCha8Rng::seed_from_u64(0);
    (0..PERIOD).map(|_| rng.random_range(1..=u8::MAX)).collect()
});

/// A version of a range of the file. Version 0 is a hole.
pub(super) fn bytes(version: usize, range: &Range<usize>) -> Vec<u8> {
    if version == 0 {
        return vec![0; range.len()];
    }
    let mut bytes = Vec::with_capacity(range.len());
    while bytes.len() < range.len() {
        let noise = &NOISE[(version * VERSION_STRIDE + range.start + bytes.len()) % PERIOD..];
        bytes.extend_from_slice(&noise[..noise.len().min(range.len() - bytes.len())]);
    }
    bytes
}

/// A self-describing record.
#[derive(Clone, Copy, Debug)]
pub(super) struct Record {
    pub(super) writer: usize,
    /// Counts the writer's records from 0.
    pub(super) sequence: usize,
    /// Includes the header.
    pub(super) length: usize,
}

impl Record {
    pub(super) fn encode(self) -> Vec<u8> {
        let Self {
            writer,
            sequence,
            length,
        } = self;
        let mut encoded = format!("\n{writer} {sequence:08} {length:07} ").into_bytes();
        encoded.extend(bytes(1 + sequence * 10 + writer, &(HEADER_BYTES..length)));
        encoded
    }

    /// The record whose header starts `bytes`.
    pub(super) fn from_header(bytes: &[u8]) -> Option<Self> {
        let mut fields = str::from_utf8(bytes.get(..HEADER_BYTES)?)
            .ok()?
            .split_whitespace();
        let mut next = || fields.next()?.parse().ok();
        Some(Self {
            writer: next()?,
            sequence: next()?,
            length: next()?,
        })
    }
}
