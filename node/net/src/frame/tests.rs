//! Frames survive any split of the stream, and damaged ones are refused.

#![allow(clippy::unwrap_used, reason = "a test that can't go on has failed")]

use polyfs_seeds::check_property;
use proptest::collection::vec;

use super::*;

fn sample() -> Frame {
    Frame {
        header: Bytes::from_static(b"what it says"),
        payload: vec![
            Bytes::from_static(b"what "),
            Bytes::new(),
            Bytes::from_static(b"it carries"),
        ],
    }
}

fn joined(frame: &Frame) -> Frame {
    let whole: Vec<u8> = frame.payload.concat();
    Frame {
        header: frame.header.clone(),
        payload: if whole.is_empty() {
            vec![]
        } else {
            vec![whole.into()]
        },
    }
}

fn decode_all(bytes: &[u8]) -> Result<Vec<Frame>, FrameError> {
    let mut buffer = BytesMut::from(bytes);
    let mut decoder = Decoder::default();
    let mut frames = vec![];
    while let Some(frame) = decoder.next(&mut buffer)? {
        frames.push(frame);
    }
    Ok(frames)
}

#[test]
fn frames_are_decoded_from_pieces_of_any_size() {
    let frames = [sample(), Frame::default(), sample()];
    let bytes: Vec<u8> = frames
        .iter()
        .flat_map(|frame| encode(frame).unwrap().to_vec())
        .collect();
    for step in 1..bytes.len() {
        let (mut decoder, mut buffer, mut got) = (Decoder::default(), BytesMut::new(), vec![]);
        for piece in bytes.chunks(step) {
            buffer.extend_from_slice(piece);
            while let Some(frame) = decoder.next(&mut buffer).unwrap() {
                got.push(frame);
            }
        }
        assert_eq!(got, frames.each_ref().map(joined), "in pieces of {step}");
        assert!(decoder.is_between_frames() && buffer.is_empty());
    }
}

#[test]
fn a_truncated_frame_is_never_returned() {
    let bytes = encode(&sample()).unwrap();
    for end in 0..bytes.len() {
        assert_eq!(decode_all(&bytes[..end]), Ok(vec![]), "cut at {end}");
    }
}

#[test]
fn a_corrupt_frame_is_never_returned() {
    let bytes = encode(&sample()).unwrap();
    check_property(10_000, vec((0..bytes.len(), 1..=u8::MAX), 1..5), |flips| {
        let mut damaged = bytes.to_vec();
        for (at, bits) in flips {
            damaged[at] ^= bits;
        }
        let frames = decode_all(&damaged).unwrap_or_default();
        assert_eq!(frames.is_empty(), damaged != bytes);
    });
}

#[test]
fn a_payload_without_a_checksum_is_accepted_only_by_agreement() {
    let mut bytes = BytesMut::from(&encode(&sample()).unwrap()[..]);
    let prefix = Prefix::without_payload_checksum(&sample()).unwrap();
    bytes[..PREFIX_BYTES].copy_from_slice(&prefix.encode());
    assert_eq!(decode_all(&bytes), Err(FrameError::PayloadChecksum));
    let mut decoder = Decoder::default();
    decoder.skip_payload_checksums();
    assert_eq!(decoder.next(&mut bytes), Ok(Some(joined(&sample()))));
}

#[test]
fn a_corrupt_length_is_detected_before_the_payload() {
    let mut bytes = encode(&sample()).unwrap().to_vec();
    bytes[9] ^= 0x40; // the payload now claims 16 KiB more
    assert_eq!(decode_all(&bytes), Err(FrameError::HeaderChecksum));
}

#[test]
fn lengths_beyond_the_limits_are_refused_before_allocation() {
    let refused = |header: u32, payload: u32| {
        let mut bytes = [0; PREFIX_BYTES];
        bytes[..4].copy_from_slice(&MAGIC.to_le_bytes());
        bytes[4..8].copy_from_slice(&header.to_le_bytes());
        bytes[8..12].copy_from_slice(&payload.to_le_bytes());
        Prefix::decode(&bytes).err()
    };
    let header_max = u32::try_from(FRAME_HEADER_BYTES_MAX).unwrap();
    let payload_max = u32::try_from(FRAME_PAYLOAD_BYTES_MAX).unwrap();
    assert_eq!(refused(header_max, payload_max), None);
    assert_eq!(refused(header_max + 1, 0), Some(FrameError::HeaderLength));
    assert_eq!(refused(0, payload_max + 1), Some(FrameError::PayloadLength));
    let frame = Frame {
        header: vec![0; FRAME_HEADER_BYTES_MAX + 1].into(),
        payload: vec![],
    };
    assert_eq!(encode(&frame), Err(FrameError::HeaderLength));
    let half: Bytes = vec![0; FRAME_PAYLOAD_BYTES_MAX / 2 + 1].into();
    let frame = Frame {
        header: Bytes::new(),
        payload: vec![half.clone(), half],
    };
    assert_eq!(encode(&frame), Err(FrameError::PayloadLength));
}

#[test]
fn the_handshake_limit_applies_only_to_the_first_frame() {
    let bytes = encode(&sample()).unwrap();
    let mut decoder = Decoder::default();
    decoder.expect_small(bytes.len());
    let mut buffer = BytesMut::from(&[&bytes[..], &bytes[..]].concat()[..]);
    assert!(decoder.next(&mut buffer).unwrap().is_some());
    assert!(!decoder.expects_small());
    assert!(decoder.next(&mut buffer).unwrap().is_some());
    let mut decoder = Decoder::default();
    decoder.expect_small(bytes.len() - 1);
    // The prefix alone reveals the error.
    let mut buffer = BytesMut::from(&bytes[..PREFIX_BYTES]);
    assert_eq!(decoder.next(&mut buffer), Err(FrameError::TooLarge));
}

/// A small message holds only its own bytes, and the receive buffer is reused.
#[test]
fn a_small_frame_does_not_hold_the_receive_buffer() {
    let bytes = encode(&sample()).unwrap();
    let (mut decoder, mut buffer) = (Decoder::default(), BytesMut::with_capacity(1 << 12));
    let (begin, mut kept) = (buffer.as_ptr(), Vec::new());
    for _ in 0..100 {
        buffer.reserve(1 << 12);
        assert_eq!(buffer.as_ptr(), begin);
        buffer.extend_from_slice(&bytes);
        kept.push(decoder.next(&mut buffer).unwrap().unwrap());
    }
    assert!(kept.iter().all(|frame| *frame == joined(&sample())));
}

#[test]
fn the_wire_format_is_stable() {
    let frame = Frame {
        header: Bytes::from_static(b"h"),
        payload: vec![Bytes::from_static(b"123456789")],
    };
    let bytes = encode(&frame).unwrap();
    assert_eq!(&bytes[..12], b"PFS1\x01\0\0\0\x09\0\0\0");
    assert_eq!(
        bytes[16..20],
        0xe306_9283_u32.to_le_bytes(),
        "CRC32C of 123456789"
    );
    assert_eq!(&bytes[20..], b"h123456789");
}
