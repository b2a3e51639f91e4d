//! Archives that GNU tar and bsdtar wrote. `testdata/make.sh` describes their tree.

use polyfs_schema::acl::AclKind;
use polyfs_schema::time::Timestamp;

use super::{decode, expand, path};
use crate::{Device, Kind, Metadata, tar};

/// Checks what every format holds, and returns the first file's metadata.
fn check(archive: &[u8]) -> Metadata {
    tar::exercise_decoders(archive);
    let entries = decode(archive).unwrap().0;
    let [file, hard, link, device, sparse] = &entries[..] else {
        panic!("{entries:?}");
    };
    let long = [&[b'n'; 120][..], b"\xff"].concat();
    let metadata = file.0.metadata.clone();
    assert_eq!((&file.0.path, &file.1[..]), (&path(&long), &b"text\n"[..]));
    assert_eq!((metadata.uid, metadata.gid), (3_000_000, 71));
    assert_eq!(metadata.mode, 0o4670);
    assert_eq!(hard.0.kind, Kind::HardLink(path(&long)));
    assert_eq!(link.0.kind, Kind::Symlink(long));
    let (major, minor) = (259, 70_000);
    assert_eq!(device.0.kind, Kind::CharDevice(Device { major, minor }));
    assert_eq!(device.0.metadata.mtime.seconds, -86_400);
    let mut content = vec![0; 1 << 20];
    for block in [1, 3, 5, 7, 9] {
        content[usize::from(block) * 4096..][..2].copy_from_slice(&[b'0' + block, b'\n']);
    }
    assert_eq!(sparse.0.path, path("sparse"));
    assert!(expand(sparse) == content && sparse.1.len() <= 5 * 4096);
    metadata
}

#[test]
fn the_gnu_format_is_read() {
    let metadata = check(include_bytes!("../../testdata/gnu.tar"));
    assert_eq!(metadata.mtime.seconds, 1_000_000_000);
}

#[test]
fn the_pax_formats_are_read_with_their_acls_and_attributes() {
    let acl = [
        [1, 0, 6, 0, 255, 255, 255, 255],
        [2, 0, 7, 0, 1, 0, 0, 0],
        [4, 0, 4, 0, 255, 255, 255, 255],
        [8, 0, 4, 0, 0x92, 0x10, 0, 0],
        [16, 0, 7, 0, 255, 255, 255, 255],
        [32, 0, 0, 0, 255, 255, 255, 255],
    ];
    let acl = [&[2, 0, 0, 0], acl.as_flattened()].concat();
    let xattrs = [
        (AclKind::Access.xattr().to_vec(), acl),
        (b"user.a=b%c d".to_vec(), vec![0, b'\n', 0xff]),
    ];
    for archive in [
        &include_bytes!("../../testdata/pax-0.0.tar")[..],
        include_bytes!("../../testdata/pax-0.1.tar"),
        include_bytes!("../../testdata/pax-1.0.tar"),
        include_bytes!("../../testdata/libarchive.tar"),
    ] {
        let metadata = check(archive);
        let (seconds, nanos) = (1_000_000_000, 123_456_789);
        assert_eq!(metadata.mtime, Timestamp { seconds, nanos });
        assert_eq!(metadata.xattrs, xattrs.clone().into());
    }
}
