//! Fuzzes the input of a connection: a stream of frames, their headers and their payloads.
//!
//! A fuzzer would never guess the checksums, so each stream is read twice: unchanged, and with its checksums fixed.

use bytes::{Bytes, BytesMut};
use polyfs_net::conn::Reassembler;
use polyfs_net::frame::{self, Decoder, FrameError, PREFIX_BYTES, Prefix};
use polyfs_net::runtime::Frame;
use polyfs_net::wire::{Call, Message, RaftCall};
use polyfs_raft::network::join_entries;
use polyfs_raft::types::{join_entry, split_entry};

/// The size of the pieces in which a stream arrives. A reader must accept any.
const PIECE_BYTES: usize = 7;

pub(crate) fn run(stream: &[u8]) {
    read(stream);
    read(&with_valid_checksums(stream));
}

fn read(stream: &[u8]) {
    let (frames, end) = frames_in(stream, stream.len().max(1));
    assert_eq!(
        frames_in(stream, PIECE_BYTES),
        (frames.clone(), end),
        "frames are the same whatever the pieces they arrive in"
    );
    let (mut rest, mut fragments) = (stream, Reassembler::default());
    for frame in frames {
        let bytes = frame::encode(&frame).expect("its lengths were within the limits");
        rest = rest.strip_prefix(&bytes[..]).expect("a frame comes back");
        if let Ok((message, payload)) = Message::of(frame) {
            if let Message::Fragment(head) = message
                && let Ok(Some(whole)) = fragments.push(head, payload.clone())
                && let Ok((message, payload)) = Message::of(whole)
            {
                assert_eq!(payload.len(), head.payload_bytes as usize, "it is complete");
                parse_message(message, payload);
            }
            parse_message(message, payload);
        }
    }
}

/// The frames of a stream that arrives in pieces of this size, and the error that ended it.
fn frames_in(stream: &[u8], piece_bytes: usize) -> (Vec<Frame>, Option<FrameError>) {
    let (mut decoder, mut buffer, mut frames) = (Decoder::default(), BytesMut::new(), Vec::new());
    for piece in stream.chunks(piece_bytes) {
        buffer.extend_from_slice(piece);
        loop {
            match decoder.next(&mut buffer) {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(error) => return (frames, Some(error)),
            }
        }
    }
    (frames, None)
}

/// Parses a header and its payload as far as the receiver does before it dispatches them.
fn parse_message(message: Message, payload: Bytes) {
    let again = Message::of(message.frame(vec![payload.clone()]));
    let (again, same) = again.expect("a message that came can be sent on");
    assert_eq!(
        polyfs_schema::codec::encode(&again),
        polyfs_schema::codec::encode(&message),
        "a message comes back"
    );
    assert_eq!(same, payload, "so does its payload");
    let (Message::Append { head, .. }
    | Message::ForwardedAppend { head, .. }
    | Message::Call {
        body: Call::Raft {
            body: RaftCall::Append(head),
            ..
        },
        ..
    }) = message
    else {
        return;
    };
    let Ok(entries) = join_entries(head.entries, payload.clone()) else {
        return;
    };
    let mut payloads = Vec::new();
    for entry in entries {
        let (head, own) = split_entry(&entry);
        payloads.extend_from_slice(&own);
        let again = join_entry(entry.log_id, head, own);
        assert_eq!(again, Ok(entry), "an entry comes back");
    }
    assert_eq!(payloads, payload, "so do the payloads");
}

/// The same frames with valid checksums.
fn with_valid_checksums(stream: &[u8]) -> Vec<u8> {
    let (mut with_valid_checksums, mut rest) = (Vec::new(), stream);
    while let Some(first) = rest.first_chunk::<PREFIX_BYTES>()
        && let Ok(prefix) = Prefix::decode(first)
        && let Some((frame, behind)) = rest.split_at_checked(prefix.frame_len())
    {
        let (header, payload) = frame[PREFIX_BYTES..].split_at(prefix.header_len());
        let frame = Frame {
            header: Bytes::copy_from_slice(header),
            payload: vec![Bytes::copy_from_slice(payload)],
        };
        let frame = frame::encode(&frame).expect("its lengths are within the limits");
        with_valid_checksums.extend_from_slice(&frame);
        rest = behind;
    }
    with_valid_checksums.extend_from_slice(rest);
    with_valid_checksums
}
