//! Archives that gzip, zstd, xz and bzip2 compressed. `testdata/make.sh` writes each as two members.

use std::io::Write as _;

use super::{decode, encode, file};
use crate::recording::Recording;

const PLAIN: &[u8] = include_bytes!("../../testdata/gnu.tar");
const COMPRESSED: [(&str, &[u8]); 5] = [
    ("gzip", include_bytes!("../../testdata/gnu.tar.gzip")),
    ("zstd", include_bytes!("../../testdata/gnu.tar.zstd")),
    ("pzstd", include_bytes!("../../testdata/gnu.tar.pzstd")),
    ("xz", include_bytes!("../../testdata/gnu.tar.xz")),
    ("bzip2", include_bytes!("../../testdata/gnu.tar.bzip2")),
];

#[test]
fn each_format_is_read_also_with_padding() {
    for (name, archive) in COMPRESSED {
        let mut padded = archive.to_vec();
        padded.resize(10240, 0);
        for input in [archive, &padded] {
            assert_eq!(decode(input).expect(name), decode(PLAIN).unwrap());
        }
    }
}

#[test]
fn no_damage_or_truncation_yields_other_content() {
    let expected = decode(PLAIN).unwrap();
    for (name, archive) in COMPRESSED {
        for at in 0..archive.len() {
            assert!(decode(&archive[..at]).is_err(), "{name} cut at {at}");
            let mut flipped = archive.to_vec();
            flipped[at] ^= 1 << (at % 8);
            let decoded = decode(&flipped).ok();
            assert!(decoded.is_none_or(|it| it == expected), "{name} at {at}");
        }
    }
}

#[test]
fn a_checksum_far_behind_the_end_marker_is_verified() {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(PLAIN).unwrap();
    encoder.write_all(&vec![0; 17 << 20]).unwrap();
    let mut archive = encoder.finish().unwrap();
    decode(&archive).unwrap();
    *archive.iter_mut().nth_back(6).unwrap() ^= 1;
    assert!(
        decode(&archive)
            .unwrap_err()
            .to_string()
            .contains("checksum")
    );
}

#[test]
fn a_name_is_not_taken_for_a_magic_number() {
    let recording = Recording(vec![file("a", b"x")]);
    let mut archive = encode(&recording);
    super::patch_header(&mut archive, 0, b"BZh9");
    assert_eq!(decode(&archive).unwrap(), recording);
}
