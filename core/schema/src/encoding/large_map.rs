//! Encodes a region map that is too large for a frame's header as the frame's payload.
//!
//! The payload is a series of pages: a little-endian `u32` length, then an encoded list of lines.

use alloc::vec::Vec;

use crate::codec::{self, DecodeError};
use crate::master_rpc::RegionLine;

/// The lines of one page. A map with more than this is sent as pages.
pub const PAGE_LINES: usize = 4096;
const NAME: &str = "region map page";

/// Encodes the pages of a map.
#[must_use]
pub fn encode(lines: &[RegionLine]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for page in lines.chunks(PAGE_LINES) {
        let page = codec::encode(&page);
        bytes.extend(
            u32::try_from(page.len())
                .expect("a page is small")
                .to_le_bytes(),
        );
        bytes.extend(page);
    }
    bytes
}

/// Decodes what [`encode`] returned.
///
/// # Errors
/// If a page is truncated or invalid.
pub fn decode(mut bytes: &[u8]) -> Result<Vec<RegionLine>, DecodeError> {
    let mut lines = Vec::new();
    while !bytes.is_empty() {
        let (page, rest) = bytes
            .split_first_chunk::<4>()
            .and_then(|(length, rest)| rest.split_at_checked(u32::from_le_bytes(*length) as usize))
            .ok_or(DecodeError::Invalid(NAME))?;
        lines.extend(codec::decode::<Vec<RegionLine>>(NAME, page)?);
        bytes = rest;
    }
    Ok(lines)
}
