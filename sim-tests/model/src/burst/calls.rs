//! Constructors for the calls of a burst.

use bytes::Bytes;
use polyfs_schema::attr::{FileKind, Name, NewInode, SetAttr};
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::vfs::{Call, Handle, LockKind, LockOwner, LockRange, OpenFlags, RenameMode};

pub(super) fn inode(kind: FileKind) -> NewInode {
    let target = if kind == FileKind::Symlink {
        "target".into()
    } else {
        Bytes::new()
    };
    NewInode {
        kind,
        mode: 0o644,
        uid: 0,
        gid: 0,
        rdev: 0,
        target,
    }
}

pub(crate) fn create(dir: Ino, name: Name) -> Call {
    let flags = OpenFlags {
        exclusive: true,
        ..OpenFlags::READ_WRITE
    };
    Call::Create {
        dir,
        name,
        new: inode(FileKind::Regular),
        flags,
    }
}

pub(crate) fn rename((dir, name): (Ino, Name), (to_dir, to_name): (Ino, Name)) -> Call {
    Call::Rename {
        dir,
        name,
        to_dir,
        to_name,
        mode: RenameMode::Replace,
        victim: None,
    }
}

pub(crate) const fn fsync(ino: Ino, handle: Option<Handle>) -> Call {
    Call::Sync {
        ino,
        handle,
        data_only: false,
    }
}

pub(crate) const fn lock_and_unlock(ino: Ino, owner: LockOwner) -> [Call; 2] {
    let (start, end) = (0, 8);
    let lock = LockRange {
        start,
        end,
        kind: LockKind::Exclusive,
        pid: 1,
    };
    [
        Call::SetLock {
            ino,
            owner,
            lock,
            wait: false,
        },
        Call::Unlock {
            ino,
            owner,
            start,
            end,
        },
    ]
}

pub(super) fn set_attr(ino: Ino, change: impl FnOnce(&mut SetAttr)) -> Call {
    let mut set = SetAttr::default();
    change(&mut set);
    Call::SetAttr {
        ino,
        set,
        size: None,
        handle: None,
    }
}

pub(super) const fn list(ino: Ino) -> Call {
    Call::ReadDir {
        ino,
        handle: Handle(0),
        cookie: Cookie::START,
        limit: 1000,
        plus: false,
    }
}
