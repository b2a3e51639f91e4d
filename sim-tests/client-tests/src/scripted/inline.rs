//! Which files are stored with their inode, and what happens to a buffered O_TRUNC (P9).

use std::sync::Arc;

use bytes::Bytes;
use polyfs_schema::command::CommandBody;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::level::{Level, Levels};
use polyfs_schema::limits::{INLINE_BYTES_MAX, SESSION_RENEWAL, SHORT_BYTES_MAX};
use polyfs_schema::place::Ino;
use polyfs_schema::records::key::Kind;
use polyfs_schema::request::{MetaOp, Space};
use polyfs_schema::vfs::{Call, OpenFlags};
use polyfs_schema::volume::{Allowance, QuotaSource, Usage};

use super::script::{
    A, BOTH, READ, SECOND, all_succeed, expire_session, lose_lease, open, read, rewrite, set_size,
    sync, take_over, with_content, with_file, write,
};
use crate::calls::{self, File, attr, created};
use crate::cluster::{Cluster, Config, ROOT};

const CHUNKED: usize = INLINE_BYTES_MAX + 1;
const TRUNCATE: OpenFlags = OpenFlags {
    truncate: true,
    ..BOTH
};

fn pattern(len: usize) -> Vec<u8> {
    Vec::from_iter((0..len).map(|at| (at % 251) as u8))
}

fn size(net: &mut Cluster, mount: usize, ino: Ino) -> u64 {
    attr(net.call_on(mount, Call::GetAttr { ino })).size
}

fn content(net: &mut Cluster, mount: usize, ino: Ino) -> Bytes {
    let file = open(net, mount, ino, READ);
    read(net, mount, file, 0, 1 << 20)
}

fn put(net: &mut Cluster, name: &str, len: usize) -> File {
    let file = created(net.call(calls::create(ROOT, name)));
    write(net, 0, file, 0, &pattern(len));
    sync(net, 0, file.0);
    file
}

#[test]
fn a_file_is_inline_up_to_the_limit_of_its_level() {
    for (level, limit) in [(Level::BASE, 4096), (Level::INLINE_EDITS, INLINE_BYTES_MAX)] {
        let mut net = Cluster::new(Config::two_mounts(level));
        for len in [4032, 4096, 4097, 2 * 4032, INLINE_BYTES_MAX, CHUNKED] {
            let (ino, _) = put(&mut net, &format!("f{len}"), len);
            assert_eq!(net.inline(ino).is_some(), len <= limit, "{len} bytes");
            assert!(content(&mut net, 1, ino) == pattern(len), "{len} bytes");
        }
    }
}

#[test]
fn a_write_sends_only_its_own_bytes() {
    let (mut net, file) = with_content(1, 1, &pattern(30_000));
    net.trace.clear();
    for (offset, bytes) in [(10, b"ab"), (12, b"cd"), (30_000, b"ef")] {
        write(&mut net, 0, file, offset, bytes);
    }
    sync(&mut net, 0, file.0);
    let [CommandBody::Meta(op @ MetaOp::TrackedContent { .. })] = &net.trace.entries[..] else {
        panic!("{:?}", net.trace.entries);
    };
    assert_eq!(op.content_change().unwrap().inline_bytes(), 6);
}

#[test]
fn no_record_outlives_a_truncation_a_move_or_the_file() {
    let (mut net, file) = with_content(1, 1, &pattern(30_000));
    assert_eq!(net.count(Kind::Inline), 8);
    for (size, records) in [(8064, 2), (4096, 1)] {
        set_size(&mut net, 0, file.0, size as u64);
        assert_eq!(net.count(Kind::Inline), records);
        assert!(read(&mut net, 0, file, 0, 1 << 20) == pattern(size));
    }
    for (len, records) in [(20_000, 5), (CHUNKED, 0)] {
        let end = size(&mut net, 0, file.0);
        write(&mut net, 0, file, end, &pattern(len)[end as usize..]);
        sync(&mut net, 0, file.0);
        assert_eq!(net.count(Kind::Inline), records);
    }
    assert!(net.chunk().starts_with(&pattern(CHUNKED)));
    let other = put(&mut net, "other", 30_000);
    net.call(calls::release(other)).unwrap();
    net.call(calls::unlink(ROOT, "other")).unwrap();
    assert!(net.run_until(20 * SECOND, |net| net.count(Kind::Inline) == 0));
}

#[test]
fn a_file_with_a_hole_gets_a_chunk() {
    let (mut net, file) = with_content(1, 1, b"head");
    write(&mut net, 0, file, 8192, b"tail");
    sync(&mut net, 0, file.0);
    assert_eq!(net.inline(file.0), None);
    assert_eq!(net.inode(file.0).allocated(), 8192);
}

#[test]
fn a_region_at_its_budget_takes_no_further_pages() {
    let (mut net, old) = with_content(1, 1, &pattern(10_000));
    let group = net.group_at(Space::Meta, ROOT.place());
    net.region(group).leader.set_inline_full(true);
    for (name, len, is_inline) in [("small", 4096, true), ("large", 4097, false)] {
        let (ino, _) = put(&mut net, name, len);
        assert_eq!(net.inline(ino).is_some(), is_inline);
    }
    for (end, is_inline) in [(12_288, true), (12_289, false)] {
        write(&mut net, 0, old, end - 1, b"x");
        sync(&mut net, 0, old.0);
        assert_eq!(net.inline(old.0).is_some(), is_inline);
    }
    net.region(group).leader.set_inline_full(false);
    let (ino, _) = put(&mut net, "later", 4097);
    assert!(net.inline(ino).is_some());
}

#[test]
fn many_write_backs_at_once_send_the_excess_to_chunks() {
    let (mut net, _) = with_file(1, 1);
    let files = Vec::from_iter((0..20).map(|number| {
        let file = created(net.call(calls::create(ROOT, &format!("f{number}"))));
        write(&mut net, 0, file, 0, &pattern(INLINE_BYTES_MAX));
        file
    }));
    let syncs = Vec::from_iter(files.iter().map(|it| net.start(calls::fsync(it.0, None))));
    assert!(all_succeed(&mut net, &syncs));
    let inline = files.iter().filter(|it| net.inline(it.0).is_some());
    assert_eq!(inline.count(), SHORT_BYTES_MAX / INLINE_BYTES_MAX);
}

#[test]
fn closed_files_keep_no_more_inline_content_than_the_write_buffer() {
    let mut net = Cluster::new(Config {
        write_back_bytes_max: 4 * INLINE_BYTES_MAX,
        ..Config::at(Levels::BUILD.newest)
    });
    let files = Vec::from_iter((0..10).map(|number| {
        let file = put(&mut net, &format!("f{number}"), INLINE_BYTES_MAX);
        net.call(calls::release(file)).unwrap();
        file.0
    }));
    let leased = files.iter().filter(|it| net.trace.lease(0, **it).is_some());
    assert_eq!(leased.count(), 4);
    assert!(content(&mut net, 0, files[0]) == pattern(INLINE_BYTES_MAX));
}

#[test]
fn a_rewrite_replaces_inline_content_and_chunks_with_either() {
    for before in [100, 20_000, CHUNKED] {
        for after in [0, 10, 9_000, CHUNKED + 7] {
            let (mut net, (ino, _)) = with_content(2, 1, &vec![255; before]);
            let file = open(&mut net, 0, ino, TRUNCATE);
            assert_eq!(net.inode(ino).size, before as u64, "it is buffered");
            assert_eq!(size(&mut net, 0, ino), 0);
            // The gap must not show the old content.
            let mut expected = pattern(after);
            expected[..after / 8].fill(0);
            write(&mut net, 0, file, after as u64 / 8, &expected[after / 8..]);
            assert!(read(&mut net, 0, file, 0, 1 << 20) == expected);
            net.call(calls::flush(file, A)).unwrap();
            assert_eq!(net.inode(ino).size, after as u64);
            assert!(content(&mut net, 1, ino) == expected, "{before} to {after}");
            let chunks = [after, before].map(|len| usize::from(len > INLINE_BYTES_MAX));
            assert_eq!([Kind::Run, Kind::Garbage].map(|it| net.count(it)), chunks);
        }
    }
}

#[test]
fn a_buffered_truncation_commits_for_another_mount_or_after_a_second() {
    for is_observed in [true, false] {
        let (mut net, (ino, _)) = with_content(2, 1, b"old");
        open(&mut net, 0, ino, TRUNCATE);
        match is_observed {
            true => assert_eq!(size(&mut net, 1, ino), 0),
            false => net.pass(SECOND + SECOND / 10),
        }
        assert_eq!(net.inode(ino).size, 0);
    }
}

#[test]
fn other_truncations_are_durable_when_they_return() {
    let (mut net, file @ (ino, _)) = with_content(1, 1, b"old");
    set_size(&mut net, 0, ino, 0);
    assert_eq!(net.inode(ino).size, 0, "truncate(2) after a write");
    write(&mut net, 0, file, 0, b"old");
    let (_, handle) = open(&mut net, 0, ino, BOTH);
    let ftruncate = Call::SetAttr {
        ino,
        set: polyfs_schema::attr::SetAttr::default(),
        size: Some(0),
        handle: Some(handle),
    };
    net.call(ftruncate).unwrap();
    assert_eq!(net.inode(ino).size, 0, "ftruncate(2) after an open");
    write(&mut net, 0, file, 0, b"old");
    open(&mut net, 0, ino, BOTH);
    net.pass(SECOND / 10);
    set_size(&mut net, 0, ino, 0);
    assert_eq!(net.inode(ino).size, 0, "truncate(2) beside an idle writer");
    write(&mut net, 0, file, 0, b"old");
    net.master.low_on_space = true;
    net.pass(SESSION_RENEWAL * 2);
    open(&mut net, 0, ino, TRUNCATE);
    assert_eq!(net.inode(ino).size, 0, "O_TRUNC with little space");
}

#[test]
fn a_buffered_truncation_outlasts_its_lease_and_its_session() {
    let losses: [fn(&mut Cluster, Ino); 2] = [lose_lease, |net, _| expire_session(net)];
    for (before, lose) in [20_000, CHUNKED]
        .into_iter()
        .flat_map(|it| losses.map(|lose| (it, lose)))
    {
        let (mut net, (ino, _)) = with_content(2, 1, &pattern(before));
        let file = open(&mut net, 0, ino, TRUNCATE);
        write(&mut net, 0, file, 2, b"new");
        lose(&mut net, ino);
        assert_eq!(net.inode(ino).size, before as u64);
        assert_eq!(read(&mut net, 0, file, 0, 100), b"\0\0new"[..]);
        net.call(calls::fsync(ino, Some(file.1))).unwrap();
        assert_eq!(content(&mut net, 1, ino), b"\0\0new"[..]);
    }
}

#[test]
fn a_buffered_truncation_never_removes_a_later_write_of_another_mount() {
    let (mut net, (ino, _)) = with_content(1, 1, b"old");
    let file = open(&mut net, 0, ino, TRUNCATE);
    take_over(&mut net, ino, rewrite);
    let fsync = calls::fsync(ino, Some(file.1));
    assert_eq!(net.call(fsync.clone()), Err(FsError::Io));
    write(&mut net, 0, file, 3, b"!");
    net.call(fsync).unwrap();
    assert_eq!(net.inline(ino).unwrap(), b"xld!"[..]);
}

#[derive(Debug)]
struct OnePageLeft;

impl QuotaSource for OnePageLeft {
    fn allowance(&self, _: VolumeId) -> Allowance {
        let (bytes, files) = (4096, 1);
        Allowance::Left(Usage { bytes, files })
    }
}

#[test]
fn a_buffered_truncation_commits_although_its_data_is_refused() {
    let (mut net, (ino, _)) = with_content(1, 1, &pattern(3000));
    let group = net.group_at(Space::Meta, ino.place());
    net.region(group).leader.set_quotas(Arc::new(OnePageLeft));
    let file = open(&mut net, 0, ino, TRUNCATE);
    write(&mut net, 0, file, 0, &pattern(20_000));
    let fsync = calls::fsync(ino, Some(file.1));
    assert_eq!(net.call(fsync.clone()), Err(FsError::QuotaExceeded));
    write(&mut net, 0, file, 0, b"new");
    net.call(fsync).unwrap();
    assert_eq!(net.inline(ino).unwrap(), b"new"[..]);
}
