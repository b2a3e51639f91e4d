//! The content of `Message::Batch`, which no release sends.

use serde::{Deserialize, Serialize};

use crate::extensions::Extensions;
use crate::request::Request;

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
