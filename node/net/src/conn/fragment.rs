//! Splits bulk frames into fragments and reassembles them. A frame that fits one fragment is not copied.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use polyfs_collections::SortedMap;
use polyfs_schema::codec::DecodeError;
use polyfs_schema::limits::{
    FRAME_HEADER_BYTES_MAX, FRAME_PAYLOAD_BYTES_MAX, SEND_QUEUE_BYTES_MAX,
};

use crate::runtime::Frame;
use crate::wire::{Fragment, Message};

/// Incomplete frames per connection; a sender has at most one for each channel.
const PARTIAL_FRAMES_MAX: usize = 1 << 14;

/// The first byte of a [`Message::Reply`].
const REPLY_TAG: u8 = 3;

pub(super) fn frame_bytes(frame: &Frame) -> usize {
    frame.header.len() + frame.payload.iter().map(Bytes::len).sum::<usize>()
}

/// The unsent part of a frame.
pub(super) struct Fragmenter {
    head: Fragment,
    pieces: VecDeque<Bytes>,
    left: usize,
}

impl Fragmenter {
    pub(super) fn new(id: u64, frame: Frame) -> Self {
        let left = frame_bytes(&frame);
        let length = |bytes| u32::try_from(bytes).expect("the send queue bounds a frame");
        let head = Fragment {
            frame: id,
            header_bytes: length(frame.header.len()),
            payload_bytes: length(left - frame.header.len()),
        };
        let pieces = [frame.header].into_iter().chain(frame.payload).collect();
        Self { head, pieces, left }
    }

    /// The size of the whole frame.
    pub(super) fn bytes(&self) -> usize {
        self.head.header_bytes as usize + self.head.payload_bytes as usize
    }

    pub(super) fn is_done(&self) -> bool {
        self.left == 0
    }

    /// The next fragment and its size: `allowed` bytes, or slightly more if that completes the frame.
    pub(super) fn next(&mut self, allowed: usize) -> (Frame, usize) {
        let allowed = allowed.min(FRAME_PAYLOAD_BYTES_MAX / 2);
        let fits = self.left <= allowed + allowed / 4;
        let bytes = if fits { self.left } else { allowed };
        self.left -= bytes;
        let (mut payload, mut missing) = (Vec::new(), bytes);
        while let Some(piece) = self.pieces.pop_front_if(|piece| piece.len() <= missing) {
            missing -= piece.len();
            payload.push(piece);
        }
        payload.extend(self.pieces.front_mut().map(|piece| piece.split_to(missing)));
        (Message::Fragment(self.head).frame(payload), bytes)
    }
}

/// The incomplete frames received on one connection.
#[derive(Debug, Default)]
pub struct Reassembler {
    partial: SortedMap<u64, (Fragment, BytesMut)>,
    reserved: usize,
}

impl Reassembler {
    /// Whether a fragment that is about to be added belongs to a response.
    pub(super) fn is_response(&self, head: &Fragment, bytes: &[u8]) -> bool {
        let earlier = self.partial.get(&head.frame);
        earlier.map_or(bytes, |(_, buffer)| buffer).first() == Some(&REPLY_TAG)
    }

    /// Adds a fragment; returns the frame that it completes.
    ///
    /// # Errors
    /// When it contradicts earlier fragments or exceeds a limit. The connection must be closed then.
    pub fn push(&mut self, head: Fragment, bytes: Bytes) -> Result<Option<Frame>, DecodeError> {
        const INVALID: DecodeError = DecodeError::Invalid("fragment");
        let (header, payload) = (head.header_bytes as usize, head.payload_bytes as usize);
        if header > FRAME_HEADER_BYTES_MAX || payload > FRAME_PAYLOAD_BYTES_MAX {
            return Err(INVALID);
        }
        let total = header + payload;
        let frame = |mut whole: Bytes| Frame {
            header: whole.split_to(header),
            payload: Vec::from_iter((payload > 0).then_some(whole)),
        };
        let mut buffer = match self.partial.remove(&head.frame) {
            Some((first, buffer)) if first == head => buffer,
            None if bytes.len() == total => return Ok(Some(frame(bytes))),
            None if self.reserved + total <= SEND_QUEUE_BYTES_MAX
                && self.partial.len() < PARTIAL_FRAMES_MAX =>
            {
                self.reserved += total;
                BytesMut::with_capacity(total)
            }
            Some(_) | None => return Err(INVALID),
        };
        if buffer.len() + bytes.len() > total {
            return Err(INVALID);
        }
        buffer.extend_from_slice(&bytes);
        if buffer.len() < total {
            self.partial.insert(head.frame, (head, buffer));
            return Ok(None);
        }
        self.reserved -= total;
        Ok(Some(frame(buffer.freeze())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_survives_every_fragment_size() {
        let frame = |payload: &[&'static str]| Frame {
            header: "header".into(),
            payload: payload.iter().copied().map(Bytes::from).collect(),
        };
        let mut peer = Reassembler::default();
        for size in 1..20 {
            let (mut rest, mut whole) = (Fragmenter::new(1, frame(&["pay", "", "load"])), None);
            while !rest.is_done() {
                assert_eq!(whole, None);
                let bytes = rest.next(size).0.payload.concat();
                whole = peer.push(rest.head, bytes.into()).unwrap();
            }
            assert_eq!((whole, peer.reserved), (Some(frame(&["payload"])), 0));
        }
    }

    #[test]
    fn only_the_fragments_of_a_response_count_as_such() {
        let (id, body) = (1, crate::wire::Reply::Directed);
        let reply = Message::Reply { id, body };
        for (message, expected) in [(reply, true), (Message::AppendEnd { stream: 1 }, false)] {
            let frame = message.frame(vec![vec![if expected { 0 } else { REPLY_TAG }; 99].into()]);
            let (mut rest, mut peer) = (Fragmenter::new(1, frame), Reassembler::default());
            while !rest.is_done() {
                let bytes = rest.next(10).0.payload.concat();
                assert_eq!(peer.is_response(&rest.head, &bytes), expected);
                peer.push(rest.head, bytes.into()).unwrap();
            }
        }
    }

    #[test]
    fn contradictory_and_oversized_fragments_are_rejected() {
        let accepted = |fragments: &[(u64, u32)]| {
            let mut peer = Reassembler::default();
            let heads = fragments.iter().map(|&(frame, payload_bytes)| Fragment {
                frame,
                header_bytes: 0,
                payload_bytes,
            });
            let good = heads.take_while(|head| peer.push(*head, "ab".into()).is_ok());
            good.count()
        };
        assert_eq!(accepted(&[(1, u32::MAX)]), 0);
        assert_eq!(accepted(&[(1, 3), (1, 3)]), 1, "too many bytes");
        assert_eq!(accepted(&[(1, 8), (1, 9)]), 1, "another length");
        let many = Vec::from_iter((0..20).map(|frame| (frame, 8 << 20)));
        assert_eq!(accepted(&many), 8);
    }
}
