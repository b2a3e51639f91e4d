//! Calls that wait for write-back: rename, close and a sync of the whole mount.

use bytes::Bytes;
use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Handle, LockOwner, OpenFlags, RenameMode, Reply};
use polyfs_schema::volume::{Setting, VolumeSettings};

use super::cluster::{ROOT, kind_of};
use super::content::{BOTH, create, open, sync, write};
use super::harness::Net;
use super::locks::{A, set};
use super::lost_locks::end_session;
use super::names::attr;

/// An open file `f` with three unsaved bytes, beside a file `old`.
fn unsaved_file() -> (Net, (Ino, Handle)) {
    let mut net = Net::new(1, 1);
    let make = Call::Make {
        dir: ROOT,
        name: b"old".to_vec(),
        new: kind_of(FileKind::Regular),
    };
    net.call(0, make).unwrap();
    let file = create(&mut net, 0);
    write(&mut net, 0, file, 0, b"new");
    (net, file)
}

fn saved_size(net: &Net, ino: Ino) -> u64 {
    net.cluster.inodes[&ino].attr.size
}

fn rename(from: &str, to: &str, mode: RenameMode) -> Call {
    Call::Rename {
        dir: ROOT,
        name: from.into(),
        to_dir: ROOT,
        to_name: to.into(),
        mode,
        victim: None,
    }
}

fn close(net: &mut Net, (ino, handle): (Ino, Handle)) {
    let owner = LockOwner(1);
    assert_eq!(
        net.call(0, Call::Flush { ino, handle, owner }),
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
        assert_eq!(net.call(0, call), Ok(Reply::Done));
        assert_eq!(saved_size(&net, ino), 3, "renamed before it was saved");
    }
}

#[test]
fn a_file_that_lost_writes_does_not_silently_replace_another() {
    let (mut net, (ino, _)) = unsaved_file();
    net.lose_leases(|cluster| cluster.change_content(ino));
    let call = rename("f", "old", RenameMode::Replace);
    assert_eq!(net.call(0, call.clone()), Err(FsError::Io));
    assert_eq!(net.clients[0].write_losses(), 1);
    let lookup = Call::Lookup {
        dir: ROOT,
        name: "old".into(),
    };
    assert_ne!(attr(net.call(0, lookup)).ino, ino);
    assert_eq!(net.call(0, call), Ok(Reply::Done), "reported once");
}

#[test]
fn a_waiting_rename_fails_when_locks_are_lost() {
    let (mut net, _) = unsaved_file();
    let [_, old] = ["f", "old"].map(|name| {
        let name = name.into();
        attr(net.call(0, Call::Lookup { dir: ROOT, name })).ino
    });
    open(&mut net, 0, old, BOTH);
    net.call(0, set(old, A, 0)).unwrap();
    net.nodes_unreachable = true;
    let id = net.start(0, rename("f", "old", RenameMode::Replace));
    end_session(&mut net);
    assert_eq!(net.outcomes.get(&(0, id)), Some(&Err(FsError::Io)));
}

#[test]
fn a_mount_sync_includes_dirty_pages() {
    let (mut net, (ino, handle)) = unsaved_file();
    let data = Bytes::from_static(b"mapped");
    net.unsaved = Some((
        0,
        Call::Write {
            ino,
            handle,
            offset: Some(0),
            data,
            mapped: true,
        },
    ));
    assert_eq!(net.call(0, Call::SYNC_MOUNT), Ok(Reply::Done));
    assert_eq!(saved_size(&net, ino), 6);
}

#[test]
fn a_mount_sync_times_out_in_an_outage() {
    let (mut net, _) = unsaved_file();
    net.nodes_unreachable = true;
    assert_eq!(net.call(0, Call::SYNC_MOUNT), Err(FsError::Io));
}

#[test]
fn close_waits_on_a_shared_volume_and_with_sync_on_close() {
    for (is_exclusive, enabled, saved) in [(false, false, 3), (true, false, 0), (true, true, 3)] {
        let (mut net, file) = unsaved_file();
        let settings = VolumeSettings::default().with(Setting::Exclusive, is_exclusive);
        net.clients[0].set_volume_settings(settings);
        net.clients[0].set_sync_on_close(enabled);
        close(&mut net, file);
        assert_eq!(saved_size(&net, file.0), saved);
    }
}

#[test]
fn close_waits_after_truncation() {
    let (mut net, (ino, _)) = unsaved_file();
    net.clients[0].set_volume_settings(VolumeSettings::default().with(Setting::Exclusive, true));
    sync(&mut net, 0, ino);
    let file = (
        ino,
        open(
            &mut net,
            0,
            ino,
            OpenFlags {
                truncate: true,
                ..BOTH
            },
        ),
    );
    // A shell's redirection closes a duplicate before the first write.
    close(&mut net, file);
    write(&mut net, 0, file, 0, b"newer");
    close(&mut net, file);
    assert_eq!(saved_size(&net, ino), 5);
}
