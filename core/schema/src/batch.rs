//! Several region requests in one frame, each with an extensible header.
//!
//! A batch is only framing: it is not atomic, and each request gets its own reply.

use alloc::vec::Vec;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::extensions::Extensions;
use super::request::Request;
use crate::codec::DecodeError;

/// One request of a batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchedRequest {
    /// The call ID for the reply.
    pub id: u64,
    /// Optional header fields.
    pub extensions: Extensions,
    /// The fixed header and the body.
    pub request: Request,
    /// The length of this request's part of the frame payload.
    pub payload_bytes: usize,
}

/// Pairs each request with its part of the frame payload.
///
/// # Errors
/// If the lengths do not add up to the payload's.
pub fn unpack(
    batch: Vec<BatchedRequest>,
    mut payload: Bytes,
) -> Result<Vec<(BatchedRequest, Bytes)>, DecodeError> {
    let total = batch
        .iter()
        .try_fold(0_usize, |sum, it| sum.checked_add(it.payload_bytes));
    if total != Some(payload.len()) {
        return Err(DecodeError::Invalid("request batch"));
    }
    let with_payload = |request: BatchedRequest| {
        let part = payload.split_to(request.payload_bytes);
        (request, part)
    };
    Ok(batch.into_iter().map(with_payload).collect())
}
