//! Our archives round-trip, and damaged ones are refused.

use std::ops::Range;

use polyfs_schema::time::Timestamp;
use polyfs_seeds::check_property;
use polyfs_seeds::strategies::{bytes_of, magnitude};
use proptest::collection::vec;
use proptest::prelude::{BoxedStrategy, Just, Strategy, any};
use proptest::sample::Index;
use proptest::strategy::Union;

use super::{decode, encode, entry, expand, file, path};
use crate::recording::Recording;
use crate::{Device, Entry, EntryPath, Kind, Layout, Metadata, PathError, tar};

/// Bytes that are special somewhere in the format.
fn any_bytes(lengths: Range<usize>, extra: u8) -> BoxedStrategy<Vec<u8>> {
    bytes_of(&[&b"a.%=253D \n\xff"[..], &[extra]].concat(), lengths)
}

fn any_path() -> impl Strategy<Value = EntryPath> {
    any_bytes(1..200, b'/').prop_filter_map("a path below the root", |bytes| {
        EntryPath::parse(&bytes).ok().filter(|it| !it.is_root())
    })
}

fn any_id() -> impl Strategy<Value = u32> {
    magnitude(32).prop_map(|id| u32::try_from(id).unwrap())
}

fn any_time() -> impl Strategy<Value = Timestamp> {
    (magnitude(63), any::<bool>(), any_id()).prop_map(|(seconds, is_negative, nanos)| Timestamp {
        seconds: if is_negative { !seconds } else { seconds }.cast_signed(),
        nanos: nanos % 1_000_000_000,
    })
}

/// Holes and data alternate, and about a third of them are empty.
fn any_layout() -> impl Strategy<Value = Layout> {
    vec(0..3000_u64, 1..9).prop_map(|lengths| {
        let (mut ends, mut end) = (Vec::new(), 0);
        for length in lengths {
            end += length.saturating_sub(1000);
            ends.push(end);
        }
        Layout::new(
            end,
            ends.as_chunks::<2>().0.iter().map(|pair| pair[0]..pair[1]),
        )
        .unwrap()
    })
}

fn any_kind() -> impl Strategy<Value = Kind> {
    let device = || (any_id(), any_id()).prop_map(|(major, minor)| Device { major, minor });
    Union::new_weighted(vec![
        (1, Just(Kind::Directory).boxed()),
        (1, Just(Kind::Fifo).boxed()),
        (1, any_bytes(1..200, b'/').prop_map(Kind::Symlink).boxed()),
        (1, any_path().prop_map(Kind::HardLink).boxed()),
        (1, device().prop_map(Kind::CharDevice).boxed()),
        (1, device().prop_map(Kind::BlockDevice).boxed()),
        (4, any_layout().prop_map(Kind::File).boxed()),
    ])
}

fn any_metadata() -> impl Strategy<Value = Metadata> {
    let xattrs = vec((any_bytes(1..12, b'%'), any_bytes(0..120, 0)), 0..3);
    let fields = (
        0..0o10000_u16,
        any_id(),
        any_id(),
        any_time(),
        any_time(),
        xattrs,
    );
    fields.prop_map(|(mode, uid, gid, atime, mtime, xattrs)| Metadata {
        mode,
        uid,
        gid,
        atime,
        mtime,
        xattrs: xattrs.into_iter().collect(),
    })
}

fn any_recording() -> BoxedStrategy<Recording> {
    let pattern = vec(any::<u8>(), 1..300);
    let fields = (any_path(), any_kind(), any_metadata(), pattern);
    let entry = fields.prop_map(|(path, kind, metadata, pattern)| {
        let bytes = match &kind {
            Kind::File(layout) => usize::try_from(layout.data_bytes()).unwrap(),
            _ => 0,
        };
        let data = Vec::from_iter(pattern.iter().copied().cycle().take(bytes));
        (
            Entry {
                path,
                kind,
                metadata,
            },
            data,
        )
    });
    vec(entry, 1..6).prop_map(Recording).boxed()
}

#[test]
fn any_entries_round_trip() {
    check_property(200, any_recording(), |recording| {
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
    });
}

#[test]
fn mutated_archives_are_refused_or_round_trip() {
    let byte = Union::new([b'0'..=b'9', 0..=u8::MAX]);
    let inputs = (any_recording(), vec((any::<Index>(), byte), 1..16));
    check_property(200, inputs, |(recording, mutations)| {
        let mut archive = encode(&recording);
        for (at, byte) in mutations {
            *at.get_mut(&mut archive) = byte;
            tar::exercise_decoders(&archive);
        }
    });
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
fn a_reader_without_the_sparse_format_cannot_create_the_file() {
    let layout = Layout::new(4096, []).unwrap();
    let recording = Recording(vec![entry("a/disk", Kind::File(layout))]);
    let archive = encode(&recording);
    assert_eq!(decode(&archive).unwrap(), recording);
    let text = String::from_utf8_lossy(&archive);
    let (_, rest) = text.split_once(" path=./a/").unwrap();
    let name = rest.lines().next().unwrap();
    assert!(name.len() > 255 && !name.contains('/'), "{name}");
}
