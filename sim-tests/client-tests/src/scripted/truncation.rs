//! A pending truncation is completed before the file grows, and no earlier: its chunk may be lost.

use polyfs_schema::limits::CHUNK_BYTES;
use polyfs_schema::vfs::{AllocateMode, Reply};

use super::script::{read, set_size, start_sync, sync, with_file, write};
use crate::calls::{self, File};
use crate::cluster::Cluster;

const SIZE: u64 = 9 * CHUNK_BYTES + 3;

/// A file with data only in its last chunk, which was truncated to [`SIZE`].
fn truncated() -> (Cluster, File) {
    let (mut net, file) = with_file(1, 1);
    write(&mut net, 0, file, SIZE - 3, b"abcdefgh");
    sync(&mut net, 0, file.0);
    set_size(&mut net, 0, file.0, SIZE);
    (net, file)
}

#[test]
fn only_a_write_that_grows_the_file_completes_it() {
    let (mut net, file) = truncated();
    for (offset, cut) in [
        (0, Some(SIZE)),
        (1, Some(SIZE)),
        (SIZE - 1, Some(SIZE)),
        (SIZE + 2, None),
    ] {
        write(&mut net, 0, file, offset, b"x");
        sync(&mut net, 0, file.0);
        assert_eq!(net.inode(file.0).cut, cut, "offset {offset}");
    }
    assert_eq!(read(&mut net, 0, file, SIZE - 3, 9), &b"abx\0\0x"[..]);
}

#[test]
fn only_an_allocation_that_grows_the_file_completes_it() {
    let (mut net, file) = truncated();
    for (mode, offset, len, cut) in [
        (AllocateMode::Punch, 0, CHUNK_BYTES, Some(SIZE)),
        (AllocateMode::Zero, 0, 5, Some(SIZE)),
        (AllocateMode::KeepSize, SIZE, CHUNK_BYTES, Some(SIZE)),
        (AllocateMode::Extend, SIZE - 1, 3, None),
    ] {
        let call = calls::allocate(file, offset, len, mode);
        assert_eq!(net.call(call), Ok(Reply::Done));
        assert_eq!(net.inode(file.0).cut, cut, "{mode:?}");
    }
    assert_eq!(read(&mut net, 0, file, SIZE - 3, 9), &b"abc\0\0"[..]);
}

#[test]
fn an_append_does_not_join_a_write_back_that_leaves_it_pending() {
    let (mut net, file) = truncated();
    write(&mut net, 0, file, 0, &vec![1; 2 * CHUNK_BYTES as usize]);
    start_sync(&mut net, file.0);
    write(&mut net, 0, file, SIZE + 2, b"x");
    sync(&mut net, 0, file.0);
    assert_eq!(read(&mut net, 0, file, SIZE - 3, 9), &b"abc\0\0x"[..]);
}
