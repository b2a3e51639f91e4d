//! Builds the calls that many tests make, and unpacks their replies.

use bytes::Bytes;
use polyfs_schema::attr::{Attr, FileKind, NewInode, SetAttr};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{
    Call, Handle, LockKind, LockOwner, LockRange, OpenFlags, Outcome, RenameMode, Reply,
};

/// An open file.
pub(crate) type File = (Ino, Handle);

pub(crate) fn new_inode(kind: FileKind, mode: u16) -> NewInode {
    NewInode {
        kind,
        mode,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: Bytes::new(),
    }
}

/// Opens a file for reading and writing, and creates it if it does not exist.
pub(crate) fn create(dir: Ino, name: &str) -> Call {
    Call::Create {
        dir,
        name: name.into(),
        new: new_inode(FileKind::Regular, 0o644),
        flags: OpenFlags::READ_WRITE,
    }
}

/// Without an offset, it appends.
pub(crate) fn write((ino, handle): File, offset: Option<u64>, data: Bytes) -> Call {
    Call::Write {
        ino,
        handle,
        offset,
        data,
        mapped: false,
    }
}

/// The kernel's write-back of a file's first page, which a process has changed through a mapping.
pub(crate) fn write_mapped((ino, handle): File, page: &[u8]) -> Call {
    Call::Write {
        ino,
        handle,
        offset: Some(0),
        data: Bytes::copy_from_slice(page),
        mapped: true,
    }
}

pub(crate) fn read((ino, handle): File, offset: u64, size: u32) -> Call {
    Call::Read {
        ino,
        handle,
        offset,
        size,
    }
}

pub(crate) fn fsync(ino: Ino, handle: Option<Handle>) -> Call {
    Call::Sync {
        ino,
        handle,
        data_only: false,
    }
}

pub(crate) fn fdatasync(ino: Ino, handle: Option<Handle>) -> Call {
    Call::Sync {
        ino,
        handle,
        data_only: true,
    }
}

pub(crate) fn flush((ino, handle): File, owner: LockOwner) -> Call {
    Call::Flush { ino, handle, owner }
}

pub(crate) fn release((ino, handle): File) -> Call {
    Call::Release {
        ino,
        handle,
        owner: None,
    }
}

pub(crate) fn set_attr(ino: Ino, set: SetAttr) -> Call {
    Call::SetAttr {
        ino,
        set,
        size: None,
        handle: None,
    }
}

pub(crate) fn truncate(ino: Ino, size: u64) -> Call {
    Call::SetAttr {
        ino,
        set: SetAttr::default(),
        size: Some(size),
        handle: None,
    }
}

pub(crate) fn make(dir: Ino, name: impl Into<Vec<u8>>, kind: FileKind) -> Call {
    let (name, new) = (name.into(), new_inode(kind, 0o755));
    Call::Make { dir, name, new }
}

pub(crate) fn lookup(dir: Ino, name: impl Into<Vec<u8>>) -> Call {
    let name = name.into();
    Call::Lookup { dir, name }
}

pub(crate) fn unlink(dir: Ino, name: &str) -> Call {
    let name = name.into();
    Call::Unlink { dir, name }
}

pub(crate) fn rename(from: (Ino, &str), to: (Ino, &str), mode: RenameMode) -> Call {
    Call::Rename {
        dir: from.0,
        name: from.1.into(),
        to_dir: to.0,
        to_name: to.1.into(),
        mode,
        victim: None,
    }
}

pub(crate) const fn range(start: u64, end: u64, kind: LockKind) -> LockRange {
    LockRange {
        start,
        end,
        kind,
        pid: 1,
    }
}

pub(crate) const fn set_lock(ino: Ino, owner: LockOwner, lock: LockRange, wait: bool) -> Call {
    Call::SetLock {
        ino,
        owner,
        lock,
        wait,
    }
}

pub(crate) const fn unlock(ino: Ino, owner: LockOwner, start: u64, end: u64) -> Call {
    Call::Unlock {
        ino,
        owner,
        start,
        end,
    }
}

#[track_caller]
pub(crate) fn attr(outcome: Outcome) -> Attr {
    match outcome {
        Ok(Reply::Attr(attr)) => attr,
        other => panic!("no attributes: {other:?}"),
    }
}

#[track_caller]
pub(crate) fn created(outcome: Outcome) -> File {
    match outcome {
        Ok(Reply::Created(attr, handle)) => (attr.ino, handle),
        other => panic!("not created: {other:?}"),
    }
}

#[track_caller]
pub(crate) fn opened(outcome: Outcome) -> Handle {
    match outcome {
        Ok(Reply::Opened(handle)) => handle,
        other => panic!("not opened: {other:?}"),
    }
}

#[track_caller]
pub(crate) fn data(outcome: Outcome) -> Bytes {
    match outcome {
        Ok(Reply::Data(data)) => data,
        other => panic!("no data: {other:?}"),
    }
}
