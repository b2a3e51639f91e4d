//! Our archives round-trip, and damaged ones are refused.

use std::ops::Range;

use polyfs_schema::time::Timestamp;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::{decode, encode, entry, expand, file, path};
use crate::recording::Recording;
use crate::{Device, Entry, EntryPath, Kind, Layout, Metadata, PathError, tar};

const SEEDS: Range<u64> = 0..200;

/// Bytes that are special somewhere in the format.
fn any_bytes(rng: &mut StdRng, lengths: Range<usize>, extra: u8) -> Vec<u8> {
    let alphabet = [&b"a.%=253D \n\xff"[..], &[extra]].concat();
    (0..rng.random_range(lengths))
        .map(|_| alphabet[rng.random_range(0..alphabet.len())])
        .collect()
}

fn any_path(rng: &mut StdRng) -> EntryPath {
    loop {
        match EntryPath::parse(&any_bytes(rng, 1..200, b'/')) {
            Ok(path) if !path.is_root() => return path,
            _ => {}
        }
    }
}

/// Of any magnitude.
fn any_id(rng: &mut StdRng) -> u32 {
    rng.random::<u32>() >> rng.random_range(0..32)
}

fn any_time(rng: &mut StdRng) -> Timestamp {
    Timestamp {
        seconds: rng.random::<i64>() >> rng.random_range(0..64),
        nanos: any_id(rng) % 1_000_000_000,
    }
}

fn any_layout(rng: &mut StdRng) -> Layout {
    let (mut ends, mut end) = (Vec::new(), 0);
    for _ in 0..rng.random_range(1..9) {
        end += rng.random_range(0..2000_u64) * u64::from(rng.random_bool(0.7));
        ends.push(end);
    }
    Layout::new(end, ends.chunks_exact(2).map(|pair| pair[0]..pair[1])).unwrap()
}

fn any_entry(rng: &mut StdRng) -> (Entry, Vec<u8>) {
    let (major, minor) = (any_id(rng), any_id(rng));
    let kind = match rng.random_range(0..10) {
        0 => Kind::Symlink(any_bytes(rng, 1..200, b'/')),
        1 => Kind::HardLink(any_path(rng)),
        2 => Kind::CharDevice(Device { major, minor }),
        3 => Kind::BlockDevice(Device { major, minor }),
        4 => Kind::Directory,
        5 => Kind::Fifo,
        _ => Kind::File(any_layout(rng)),
    };
    let data = match &kind {
        Kind::File(layout) => Vec::from_iter((0..layout.data_bytes()).map(|_| rng.random::<u8>())),
        _ => Vec::new(),
    };
    let metadata = Metadata {
        mode: rng.random_range(0..0o10000),
        uid: any_id(rng),
        gid: any_id(rng),
        atime: any_time(rng),
        mtime: any_time(rng),
        xattrs: (0..rng.random_range(0..3))
            .map(|_| (any_bytes(rng, 1..12, b'%'), any_bytes(rng, 0..120, 0)))
            .collect(),
    };
    let entry = Entry {
        path: any_path(rng),
        kind,
        metadata,
    };
    (entry, data)
}

fn any_recording(seed: u64) -> (StdRng, Recording) {
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let entries = (0..3).map(|_| any_entry(&mut rng)).collect();
    (rng, Recording(entries))
}

#[test]
fn any_entries_round_trip() {
    for (_, recording) in SEEDS.map(any_recording) {
        let decoded = decode(&encode(&recording)).unwrap();
        assert_eq!(decoded.0.len(), recording.0.len());
        for (old, new) in recording.0.iter().zip(&decoded.0) {
            assert_eq!(old.0.path, new.0.path);
            assert_eq!(old.0.metadata, new.0.metadata);
            match old.0.kind {
                Kind::File(_) => assert_eq!(expand(old), expand(new)),
                _ => assert_eq!(old, new),
            }
        }
    }
}

#[test]
fn mutated_archives_are_refused_or_round_trip() {
    for (mut rng, recording) in SEEDS.map(any_recording) {
        let mut archive = encode(&recording);
        for _ in 0..8 {
            let at = rng.random_range(0..archive.len());
            archive[at] = match rng.random() {
                true => rng.random(),
                false => rng.random_range(b'0'..=b'9'),
            };
            tar::exercise_decoders(&archive);
        }
    }
}

fn error_of(archive: &[u8]) -> String {
    decode(archive).unwrap_err().to_string()
}

#[test]
fn an_archive_that_is_truncated_anywhere_is_refused() {
    let layout = Layout::new(1 << 40, [0..512, 8192..8704]).unwrap();
    let sparse = (entry("sparse", Kind::File(layout)).0, vec![1; 1024]);
    let recording = Recording(vec![entry("", Kind::Directory), file("a", b"x"), sparse]);
    let archive = encode(&recording);
    assert_eq!(decode(&archive).unwrap(), recording);
    for end in (512..archive.len() - 512).filter(|end| matches!(end % 512, 0 | 1 | 200 | 511)) {
        assert!(error_of(&archive[..end]).contains("truncated"), "{end}");
    }
}

#[test]
fn other_input_is_refused_with_its_cause() {
    let archive = encode(&Recording(vec![file("a", b"x"), file("b", b"y")]));
    let (mut flipped, mut zeroed) = (archive.clone(), archive.clone());
    flipped[1024] ^= 1;
    zeroed[2048..2560].fill(0);
    for (input, cause) in [
        (&b""[..], "empty"),
        (b"hello", "not a tar archive"),
        (&[b'x'; 2000], "not a tar archive"),
        (b"\x1f\x8b\x08\0", "truncated"),
        (b"\x04\x22\x4d\x18", "lz4 -dc"),
        (&[0; 10240], "no entries"),
        (&flipped, "checksum"),
        (&zeroed, "all zeros"),
        (&archive.repeat(2), "follow the end marker"),
    ] {
        assert!(error_of(input).contains(cause), "{}", error_of(input));
    }
}

#[test]
fn paths_cannot_leave_the_tree() {
    assert_eq!(path("//./a//b/."), path("a/b"));
    for text in ["..", "../a", "a/../../b", "a/..", "/../a"] {
        assert_eq!(EntryPath::parse(text.as_bytes()), Err(PathError::Parent));
    }
    for name in ["", ".", "..", "a/b", "/", "a\0"] {
        assert!(path("a").join(name.as_bytes()).is_err(), "{name}");
    }
    let long = format!("UP/{}", "a".repeat(100));
    for item in [file(&long, b""), entry("a", Kind::HardLink(path(&long)))] {
        let mut archive = encode(&Recording(vec![item]));
        let at = archive.windows(3).position(|it| it == b"UP/").unwrap();
        archive[at..at + 2].copy_from_slice(b"..");
        assert!(error_of(&archive).contains("contains `..`"));
    }
}

#[test]
fn a_socket_is_skipped_with_its_hard_links() {
    let link = entry("b", Kind::HardLink(path("a")));
    let recording = Recording(vec![entry("a", Kind::Socket), link, file("c", b"x")]);
    assert_eq!(decode(&encode(&recording)).unwrap().0, recording.0[2..]);
}

#[test]
fn one_end_block_is_enough() {
    let recording = Recording(vec![file("a", b"x")]);
    let archive = encode(&recording);
    assert_eq!(decode(&archive[..archive.len() - 512]).unwrap(), recording);
}

#[test]
fn an_old_directory_has_no_data_whatever_its_size() {
    let recording = Recording(vec![entry("d", Kind::Directory), file("d/a", b"x")]);
    for (flag, size) in [(b"0", b"00000004000"), (b"\0", b"00000000000")] {
        let mut archive = encode(&recording);
        super::patch_header(&mut archive[1024..], 156, flag);
        super::patch_header(&mut archive[1024..], 124, size);
        assert_eq!(decode(&archive).unwrap(), recording);
    }
    let mut with_data = encode(&Recording(vec![file("a", b"x")]));
    super::patch_header(&mut with_data[1024..], 0, b"./a/");
    assert!(error_of(&with_data).contains("damaged"));
}

#[test]
fn sparse_files_have_distinct_names_for_a_reader_without_the_format() {
    let sparse = |name| entry(name, Kind::File(Layout::new(4096, []).unwrap()));
    let archive = encode(&Recording(vec![sparse("a/disk"), sparse("b/disk")]));
    let names = archive.chunks(512).map(|block| &block[..100]);
    let names = Vec::from_iter(names.filter(|it| it.starts_with(b"./GNUSparseFile")));
    assert!(matches!(names[..], [first, second] if first != second));
}
