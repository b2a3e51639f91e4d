//! Calls that wait for write-back: rename, close and a sync of the whole mount.

use polyfs_client::port::WRITE_BACK_RECEIVED;
use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::vfs::{Call, LockOwner, OpenFlags, RenameMode, Reply};
use polyfs_schema::volume::{Setting, VolumeSettings};

use super::locks::set;
use super::script::{A, BOTH, create, lose_lock, open, rewrite, sync, take_over, write};
use crate::calls::{self, File, attr};
use crate::cluster::{Cluster, ROOT};

/// An open file `f` with three unsaved bytes, beside a file `old`.
fn unsaved_file() -> (Cluster, File) {
    let mut net = Cluster::seeded(1, 1);
    let make = calls::make(ROOT, "old", FileKind::Regular);
    net.call(make).unwrap();
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, b"new");
    (net, file)
}

fn rename(from: &str, to: &str, mode: RenameMode) -> Call {
    calls::rename((ROOT, from), (ROOT, to), mode)
}

fn close(net: &mut Cluster, (ino, handle): File) {
    let owner = LockOwner(1);
    assert_eq!(
        net.call(Call::Flush { ino, handle, owner }),
        Ok(Reply::Done)
    );
}

#[test]
fn rename_saves_the_content_first() {
    for call in [
        rename("f", "old", RenameMode::Replace),
        rename("f", "fresh", RenameMode::NoReplace),
        rename("old", "f", RenameMode::Exchange),
    ] {
        let (mut net, (ino, _)) = unsaved_file();
        assert_eq!(net.call(call), Ok(Reply::Done));
        assert_eq!(net.inode(ino).size, 3, "renamed before it was saved");
    }
}

#[test]
fn a_file_that_lost_writes_does_not_silently_replace_another() {
    let (mut net, (ino, _)) = unsaved_file();
    take_over(&mut net, ino, rewrite);
    let call = rename("f", "old", RenameMode::Replace);
    assert_eq!(net.call(call.clone()), Err(FsError::Io));
    assert_eq!(net.clients[0].write_losses(), 1);
    let lookup = calls::lookup(ROOT, "old");
    assert_ne!(attr(net.call(lookup)).ino, ino);
    assert_eq!(net.call(call), Ok(Reply::Done), "reported once");
}

#[test]
fn a_waiting_rename_fails_when_locks_are_lost() {
    let (mut net, _) = unsaved_file();
    let [_, old] = ["f", "old"].map(|name| {
        let name = name.into();
        attr(net.call(Call::Lookup { dir: ROOT, name })).ino
    });
    open(&mut net, 0, old, BOTH);
    net.call(set(old, A, 0)).unwrap();
    net.faults.nodes_unreachable = true;
    let id = net.start(rename("f", "old", RenameMode::Replace));
    // The mount is paused from here on, until it has lost the lock.
    net.faults.nodes_unreachable = false;
    lose_lock(&mut net, old, 0);
    assert_eq!(net.outcome(id), Some(Err(FsError::Io)));
}

#[test]
fn a_mount_sync_includes_dirty_pages() {
    let (mut net, (ino, handle)) = unsaved_file();
    net.dirty_page = Some(calls::write_mapped((ino, handle), b"mapped"));
    assert_eq!(net.call(Call::SYNC_MOUNT), Ok(Reply::Done));
    assert_eq!(net.inode(ino).size, 6);
}

#[test]
fn a_sync_by_the_kernel_saves_writes_and_drops_no_pages() {
    let (mut net, file) = unsaved_file();
    net.dirty_page = Some(calls::write_mapped(file, b"mapped"));
    assert_eq!(net.call(WRITE_BACK_RECEIVED), Ok(Reply::Done));
    assert_eq!(net.inode(file.0).size, 3);
    assert!(net.dirty_page.is_some());
}

#[test]
fn a_mount_sync_times_out_in_an_outage() {
    let (mut net, _) = unsaved_file();
    net.faults.nodes_unreachable = true;
    assert_eq!(net.call(Call::SYNC_MOUNT), Err(FsError::Io));
}

#[test]
fn close_waits_on_a_shared_volume_and_with_sync_on_close() {
    for (is_exclusive, enabled, saved) in [(false, false, 3), (true, false, 0), (true, true, 3)] {
        let (mut net, file) = unsaved_file();
        let settings = VolumeSettings::default().with(Setting::Exclusive, is_exclusive);
        net.clients[0].set_volume_settings(settings);
        net.clients[0].set_sync_on_close(enabled);
        close(&mut net, file);
        assert_eq!(net.inode(file.0).size, saved);
    }
}

#[test]
fn close_waits_after_truncation() {
    let (mut net, (ino, _)) = unsaved_file();
    net.clients[0].set_volume_settings(VolumeSettings::default().with(Setting::Exclusive, true));
    sync(&mut net, 0, ino);
    let flags = OpenFlags {
        truncate: true,
        ..BOTH
    };
    let file = open(&mut net, 0, ino, flags);
    // A shell's redirection closes a duplicate before the first write.
    close(&mut net, file);
    write(&mut net, 0, file, 0, b"newer");
    close(&mut net, file);
    assert_eq!(net.inode(ino).size, 5);
}
