//! A mirror's base, identity file and notes about removed directories.

use polyfs_mirror::{Base, Identity};

/// Decodes the input as a file, and as the payload of a frame with a valid checksum.
pub(crate) fn run(input: &[u8]) {
    let _ = Identity::parse(input);
    let _ = polyfs_mirror::parse_directory_note(&[b"PFSMDIR\x01", input].concat());
    let (empty, length) = (Base::default().encode(), (input.len() as u64).to_le_bytes());
    let framed = [&empty[..], &length, input, blake3::hash(input).as_bytes()].concat();
    for base in [input, &framed].into_iter().flat_map(Base::decode) {
        assert_eq!(Base::decode(&base.encode()).ok(), Some(base));
    }
}
