//! The encoding of frames, which is the same on every network.
//!
//! ```text
//! magic u32 | header length u32 | payload length u32 | header CRC u32 | payload CRC u32 | header | payload
//! ```
//! Integers are little endian, and the checksums are CRC32C. The header's checksum also covers the lengths and the
//! payload's checksum, so a corrupt length is detected with the header and not after waiting for a payload that never
//! arrives. Lengths are checked against [`polyfs_schema::limits`] before any allocation. This module does no I/O.

use bytes::{Buf, Bytes, BytesMut};
use crc_fast::{CrcAlgorithm, Digest};
use polyfs_schema::limits::{FRAME_HEADER_BYTES_MAX, FRAME_PAYLOAD_BYTES_MAX};
use thiserror::Error;

use crate::runtime::{Frame, NetError};

/// The first four bytes of every frame: "PFS1".
pub const MAGIC: u32 = u32::from_le_bytes(*b"PFS1");
/// The length of the fixed prefix, in bytes.
pub const PREFIX_BYTES: usize = 20;

/// Why a frame cannot be decoded or encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum FrameError {
    /// The frame does not begin with [`MAGIC`]: the peer is another program.
    #[error("it does not begin with the magic number")]
    Magic,
    /// The header's length exceeds `FRAME_HEADER_BYTES_MAX`.
    #[error("its header is too long")]
    HeaderLength,
    /// The payload's length exceeds `FRAME_PAYLOAD_BYTES_MAX`.
    #[error("its payload is too long")]
    PayloadLength,
    /// The frame exceeds the limit for a handshake.
    #[error("it is too long for a handshake")]
    TooLarge,
    /// Header or lengths do not match their checksum.
    #[error("its header is damaged")]
    HeaderChecksum,
    /// The payload does not match its checksum.
    #[error("its payload is damaged")]
    PayloadChecksum,
}

impl From<FrameError> for NetError {
    fn from(error: FrameError) -> Self {
        Self::Garbage(match error {
            FrameError::Magic => "it does not begin with the magic number",
            FrameError::HeaderLength => "its header is too long",
            FrameError::PayloadLength => "its payload is too long",
            FrameError::TooLarge => "it is too long for a handshake",
            FrameError::HeaderChecksum => "its header is damaged",
            FrameError::PayloadChecksum => "its payload is damaged",
        })
    }
}

/// The fixed part of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prefix {
    header_bytes: u32,
    payload_bytes: u32,
    header_crc: u32,
    payload_crc: u32,
}

impl Prefix {
    /// Computes the prefix of `frame`, which reads all of its bytes.
    ///
    /// # Errors
    /// When the header or the payload exceeds its limit.
    pub fn of(frame: &Frame) -> Result<Self, FrameError> {
        Self::new(frame, crc(frame.payload.iter().map(|piece| &piece[..])))
    }

    /// The prefix for a peer that [skips payload checksums](Decoder::skip_payload_checksums).
    ///
    /// # Errors
    /// As [`Self::of`].
    pub fn without_payload_checksum(frame: &Frame) -> Result<Self, FrameError> {
        Self::new(frame, 0)
    }

    fn new(frame: &Frame, payload_crc: u32) -> Result<Self, FrameError> {
        let (header_bytes, payload_bytes) = Self::check(frame)?;
        let mut prefix = Self {
            header_bytes,
            payload_bytes,
            header_crc: 0,
            payload_crc,
        };
        prefix.header_crc = prefix.crc_with(&frame.header);
        Ok(prefix)
    }

    /// The lengths of a frame's header and payload, in bytes.
    ///
    /// # Errors
    /// When either exceeds its limit.
    pub fn check(frame: &Frame) -> Result<(u32, u32), FrameError> {
        let header_bytes = bounded(
            frame.header.len(),
            FRAME_HEADER_BYTES_MAX,
            FrameError::HeaderLength,
        )?;
        let payload_bytes = bounded(
            frame.payload.iter().map(Bytes::len).sum(),
            FRAME_PAYLOAD_BYTES_MAX,
            FrameError::PayloadLength,
        )?;
        Ok((header_bytes, payload_bytes))
    }

    /// The prefix as it is sent.
    #[must_use]
    pub fn encode(&self) -> [u8; PREFIX_BYTES] {
        let words = [
            MAGIC,
            self.header_bytes,
            self.payload_bytes,
            self.header_crc,
            self.payload_crc,
        ];
        let mut bytes = [0; PREFIX_BYTES];
        for (place, word) in bytes.as_chunks_mut().0.iter_mut().zip(words) {
            *place = word.to_le_bytes();
        }
        bytes
    }

    /// Reads a prefix and checks its lengths.
    ///
    /// # Errors
    /// When it does not begin with [`MAGIC`], or a length exceeds its limit.
    pub fn decode(bytes: &[u8; PREFIX_BYTES]) -> Result<Self, FrameError> {
        let word = |at: usize| {
            u32::from_le_bytes(
                bytes[at..at + 4]
                    .try_into()
                    .expect("four bytes within the prefix"),
            )
        };
        if word(0) != MAGIC {
            return Err(FrameError::Magic);
        }
        let prefix = Self {
            header_bytes: word(4),
            payload_bytes: word(8),
            header_crc: word(12),
            payload_crc: word(16),
        };
        bounded(
            prefix.header_len(),
            FRAME_HEADER_BYTES_MAX,
            FrameError::HeaderLength,
        )?;
        bounded(
            prefix.payload_len(),
            FRAME_PAYLOAD_BYTES_MAX,
            FrameError::PayloadLength,
        )?;
        Ok(prefix)
    }

    /// The header's length in bytes.
    #[must_use]
    pub fn header_len(&self) -> usize {
        self.header_bytes as usize
    }

    /// The payload's length in bytes.
    #[must_use]
    pub fn payload_len(&self) -> usize {
        self.payload_bytes as usize
    }

    /// The length of the whole frame in bytes, prefix included.
    #[must_use]
    pub fn frame_len(&self) -> usize {
        PREFIX_BYTES + self.header_len() + self.payload_len()
    }

    fn crc_with(&self, header: &[u8]) -> u32 {
        crc([
            &self.header_bytes.to_le_bytes()[..],
            &self.payload_bytes.to_le_bytes()[..],
            &self.payload_crc.to_le_bytes()[..],
            header,
        ]
        .into_iter())
    }
}

fn bounded(bytes: usize, max: usize, error: FrameError) -> Result<u32, FrameError> {
    if bytes > max {
        return Err(error);
    }
    u32::try_from(bytes).map_err(|_| error)
}

fn crc<'a>(pieces: impl Iterator<Item = &'a [u8]>) -> u32 {
    let mut digest = Digest::new(CrcAlgorithm::Crc32Iscsi);
    for piece in pieces {
        digest.update(piece);
    }
    u32::try_from(digest.finalize()).expect("a CRC32C has 32 bits")
}

/// Encodes a frame into one buffer, copying the payload. The simulated network uses this.
///
/// # Errors
/// As [`Prefix::of`].
pub fn encode(frame: &Frame) -> Result<Bytes, FrameError> {
    let prefix = Prefix::of(frame)?;
    let mut bytes = BytesMut::with_capacity(prefix.frame_len());
    bytes.extend_from_slice(&prefix.encode());
    bytes.extend_from_slice(&frame.header);
    for piece in &frame.payload {
        bytes.extend_from_slice(piece);
    }
    Ok(bytes.freeze())
}

/// Headers and payloads up to this size are copied out of the receive buffer, so that the buffer can be reused while it
/// is in the CPU cache. A frame that shared the buffer would cost the next read 64 KiB of fresh pages, and would keep
/// the whole buffer alive.
const COPIED_BYTES_MAX: usize = 16 << 10;

/// Removes a frame's header or payload from the front of a buffer.
fn take(bytes: &mut BytesMut, count: usize) -> Bytes {
    if count > COPIED_BYTES_MAX {
        return bytes.split_to(count).freeze();
    }
    let taken = Bytes::copy_from_slice(&bytes[..count]);
    bytes.advance(count);
    taken
}

/// Splits a byte stream into frames, without copying large ones. The stream is unusable after an error.
#[derive(Debug, Default)]
pub struct Decoder {
    prefix: Option<Prefix>,
    header: Option<Bytes>,
    /// The size limit of the next frame, if the peer has not completed its handshake.
    small: Option<usize>,
    skips_payload_checksums: bool,
}

impl Decoder {
    /// Stops verifying payloads, for a stream whose transport authenticates every byte.
    pub fn skip_payload_checksums(&mut self) {
        self.skips_payload_checksums = true;
    }

    /// The next frame may have at most `bytes`, prefix included.
    pub fn expect_small(&mut self, bytes: usize) {
        self.small = Some(bytes);
    }

    /// Whether the next frame has the size limit of a handshake.
    #[must_use]
    pub fn expects_small(&self) -> bool {
        self.small.is_some()
    }

    /// Takes the next frame from the front of `bytes`; `None` if it is incomplete. A prefix or header that is already
    /// decoded is removed from `bytes` and kept in the decoder.
    ///
    /// # Errors
    /// When the bytes are not a valid frame.
    pub fn next(&mut self, bytes: &mut BytesMut) -> Result<Option<Frame>, FrameError> {
        let prefix = match self.prefix {
            Some(prefix) => prefix,
            None => {
                let Some(first) = bytes.first_chunk::<PREFIX_BYTES>() else {
                    return Ok(None);
                };
                let prefix = Prefix::decode(first)?;
                if self.small.is_some_and(|max| prefix.frame_len() > max) {
                    return Err(FrameError::TooLarge);
                }
                bytes.advance(PREFIX_BYTES);
                *self.prefix.insert(prefix)
            }
        };
        if self.header.is_none() {
            if bytes.len() < prefix.header_len() {
                return Ok(None);
            }
            let header = take(bytes, prefix.header_len());
            if prefix.crc_with(&header) != prefix.header_crc {
                return Err(FrameError::HeaderChecksum);
            }
            self.header = Some(header);
        }
        if bytes.len() < prefix.payload_len() {
            return Ok(None);
        }
        let payload = take(bytes, prefix.payload_len());
        if !self.skips_payload_checksums && crc(std::iter::once(&payload[..])) != prefix.payload_crc
        {
            return Err(FrameError::PayloadChecksum);
        }
        let header = self.header.take().expect("the header was taken above");
        self.prefix = None;
        self.small = None;
        let payload = if payload.is_empty() {
            Vec::new()
        } else {
            vec![payload]
        };
        Ok(Some(Frame { header, payload }))
    }

    /// The buffer length that [`Decoder::next`] needs to make progress.
    #[must_use]
    pub fn wants(&self) -> usize {
        match (&self.prefix, &self.header) {
            (None, _) => PREFIX_BYTES,
            (Some(prefix), None) => prefix.header_len() + prefix.payload_len(),
            (Some(prefix), Some(_)) => prefix.payload_len(),
        }
    }

    /// Whether the stream is between two frames, so that it may end here.
    #[must_use]
    pub fn is_between_frames(&self) -> bool {
        self.prefix.is_none()
    }
}

#[cfg(test)]
mod tests;
