//! Which mtime the kernel gets after the mount's own writes, and so whether it keeps its pages.

use std::time::Duration;

use bytes::Bytes;
use polyfs_client::kernel_cache::{AttrReply, AttrRequest};
use polyfs_schema::attr::{Attr, SetAttr};
use polyfs_schema::vfs::Call;

use super::script::{BOTH, lose_lease, open, sync, with_content, write};
use crate::calls::{self, File, attr};
use crate::cluster::Cluster;

fn request(net: &mut Cluster, (ino, handle): File, request: AttrRequest) -> (Attr, AttrReply) {
    let call = match request {
        AttrRequest::Read => Call::Revalidate { ino, handle },
        AttrRequest::Entry | AttrRequest::Stat => Call::GetAttr { ino },
    };
    let attr = attr(net.call(call));
    let now = net.now;
    let reply = net.clients[0].attr_reply(now, request, &attr);
    (attr, reply)
}

fn reply(net: &mut Cluster, file: File, kind: AttrRequest) -> AttrReply {
    request(net, file, kind).1
}

/// A file that mount 0 has read and then written, and the reply that keeps its pages.
fn rewritten() -> (Cluster, File, AttrReply) {
    let (mut net, (ino, handle)) = with_content(2, 1, b"old");
    let first = reply(&mut net, (ino, handle), AttrRequest::Entry);
    assert!(matches!(first, AttrReply::WithMtime(_)), "it may be mapped");
    let owner = None;
    net.call(Call::Release { ino, handle, owner }).unwrap();
    assert_eq!(
        reply(&mut net, (ino, handle), AttrRequest::Stat),
        AttrReply::Current,
        "it has no reader"
    );
    let file = open(&mut net, 0, ino, BOTH);
    let (before, _) = request(&mut net, file, AttrRequest::Read);
    write(&mut net, 0, file, 0, b"new");
    (net, file, AttrReply::WithMtime(before.mtime))
}

#[test]
fn the_mtime_is_held_back_across_writes_and_syncs() {
    let (mut net, file, kept) = rewritten();
    for offset in 0..5 {
        assert_eq!(reply(&mut net, file, AttrRequest::Read), kept);
        assert_eq!(reply(&mut net, file, AttrRequest::Entry), kept);
        let (shown, stat) = request(&mut net, file, AttrRequest::Stat);
        assert_eq!(stat, AttrReply::Unstored);
        assert_ne!(AttrReply::WithMtime(shown.mtime), kept);
        write(&mut net, 0, file, offset, b"more");
        sync(&mut net, 0, file.0);
        net.pass(Duration::from_secs(3));
    }
}

/// The kernel would drop the pages of a mapping, and with them a direct read into one.
#[test]
fn no_stat_drops_the_pages_after_a_write_back() {
    let (mut net, (ino, handle)) = with_content(2, 1, b"old");
    let write_back = Call::Write {
        ino,
        handle,
        offset: Some(0),
        data: Bytes::from_static(b"new"),
        mapped: true,
    };
    net.call(write_back).unwrap();
    for _ in 0..5000 {
        let stat = reply(&mut net, (ino, handle), AttrRequest::Stat);
        assert_eq!(stat, AttrReply::Unstored);
    }
    // The kernel may have an mtime from before an earlier direct write, so no other value is safe either.
    for kind in [AttrRequest::Entry, AttrRequest::Read] {
        assert_eq!(reply(&mut net, (ino, handle), kind), AttrReply::Unstored);
    }
}

#[test]
fn every_other_change_of_the_content_shows_in_the_mtime() {
    let changes: [fn(&mut Cluster, File); 4] = [
        |net, (ino, _)| {
            let theirs = open(net, 1, ino, BOTH);
            write(net, 1, theirs, 0, b"far");
        },
        |net, (ino, _)| lose_lease(net, ino),
        |net, (ino, handle)| {
            let data = Bytes::from_static(b"tail");
            let append = calls::write((ino, handle), None, data);
            net.call(append).unwrap();
        },
        |net, (ino, _)| {
            let truncate = calls::truncate(ino, 1);
            net.call(truncate).unwrap();
        },
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let (mut net, file, kept) = rewritten();
        sync(&mut net, 0, file.0);
        change(&mut net, file);
        write(&mut net, 0, file, 0, b"own");
        let (shown, reply) = request(&mut net, file, AttrRequest::Read);
        assert!(
            reply != kept && AttrReply::WithMtime(shown.mtime) != kept,
            "change {number}"
        );
    }
}

/// The kernel ignores a reply that races with a write, so the write's mtime must drop the pages instead.
#[test]
fn no_mtime_is_held_back_while_stale_pages_may_remain() {
    let (mut net, file, _) = rewritten();
    let theirs = open(&mut net, 1, file.0, BOTH);
    write(&mut net, 1, theirs, 0, b"far");
    for _ in 0..2 {
        write(&mut net, 0, file, 0, b"own");
        assert_eq!(reply(&mut net, file, AttrRequest::Read), AttrReply::Current);
    }
    net.pass(Duration::from_secs(2));
    write(&mut net, 0, file, 0, b"own");
    assert_ne!(reply(&mut net, file, AttrRequest::Read), AttrReply::Current);
    assert_eq!(
        reply(&mut net, file, AttrRequest::Stat),
        AttrReply::Current,
        "the kernel may lack the size"
    );
}

#[test]
fn the_kernel_stores_new_permissions() {
    let (mut net, file, _) = rewritten();
    let set = SetAttr {
        mode: Some(0o400),
        ..SetAttr::default()
    };
    net.call_on(1, calls::set_attr(file.0, set)).unwrap();
    let (shown, reply) = request(&mut net, file, AttrRequest::Stat);
    assert_eq!((shown.mode, reply), (0o400, AttrReply::Current));
}

#[test]
fn the_kernel_caches_attributes_again_once_writes_cease() {
    let (mut net, file, kept) = rewritten();
    let held = (0..9999).take_while(|_| reply(&mut net, file, AttrRequest::Read) == kept);
    assert_eq!(held.count(), 4096);
    assert!(!net.clients[0].holds_mtime(file.0));
}
