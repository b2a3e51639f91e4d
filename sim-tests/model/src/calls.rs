//! Builds the calls that many tests make, and unpacks their replies.

use bytes::Bytes;
use polyfs_schema::attr::{Attr, FileKind, NewInode, SetAttr};
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::vfs::{
    AllocateMode, Call, Handle, LockKind, LockOwner, LockRange, OpenFlags, Outcome, RenameMode,
    Reply,
};

/// An open file.
pub type File = (Ino, Handle);

pub const fn new_inode(kind: FileKind, mode: u16) -> NewInode {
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
pub fn create(dir: Ino, name: &str) -> Call {
    Call::Create {
        dir,
        name: name.into(),
        new: new_inode(FileKind::Regular, 0o644),
        flags: OpenFlags::READ_WRITE,
    }
}

/// Without an offset, it appends.
pub const fn write((ino, handle): File, offset: Option<u64>, data: Bytes) -> Call {
    Call::Write {
        ino,
        handle,
        offset,
        data,
        mapped: false,
    }
}

/// The kernel's write-back of a file's first page, which a process has changed through a mapping.
pub fn write_mapped((ino, handle): File, page: &[u8]) -> Call {
    Call::Write {
        ino,
        handle,
        offset: Some(0),
        data: Bytes::copy_from_slice(page),
        mapped: true,
    }
}

pub const fn read((ino, handle): File, offset: u64, size: u32) -> Call {
    Call::Read {
        ino,
        handle,
        offset,
        size,
    }
}

pub const fn allocate((ino, handle): File, offset: u64, len: u64, mode: AllocateMode) -> Call {
    Call::Allocate {
        ino,
        handle,
        offset,
        len,
        mode,
    }
}

/// Lists a directory without a handle.
pub const fn read_dir(ino: Ino, cookie: Cookie, limit: u32) -> Call {
    Call::ReadDir {
        ino,
        handle: Handle(0),
        cookie,
        limit,
        plus: false,
    }
}

/// As [`read_dir`], with the attributes.
pub const fn read_dir_plus(ino: Ino, cookie: Cookie, limit: u32) -> Call {
    Call::ReadDir {
        ino,
        handle: Handle(0),
        cookie,
        limit,
        plus: true,
    }
}

pub const fn fsync(ino: Ino, handle: Option<Handle>) -> Call {
    Call::Sync {
        ino,
        handle,
        data_only: false,
    }
}

pub const fn fdatasync(ino: Ino, handle: Option<Handle>) -> Call {
    Call::Sync {
        ino,
        handle,
        data_only: true,
    }
}

pub const fn flush((ino, handle): File, owner: LockOwner) -> Call {
    Call::Flush { ino, handle, owner }
}

pub const fn release((ino, handle): File) -> Call {
    Call::Release {
        ino,
        handle,
        owner: None,
    }
}

pub const fn set_attr(ino: Ino, set: SetAttr) -> Call {
    Call::SetAttr {
        ino,
        set,
        size: None,
        handle: None,
    }
}

pub fn truncate(ino: Ino, size: u64) -> Call {
    Call::SetAttr {
        ino,
        set: SetAttr::default(),
        size: Some(size),
        handle: None,
    }
}

pub fn make(dir: Ino, name: impl Into<Vec<u8>>, kind: FileKind) -> Call {
    let (name, new) = (name.into(), new_inode(kind, 0o755));
    Call::Make { dir, name, new }
}

pub fn lookup(dir: Ino, name: impl Into<Vec<u8>>) -> Call {
    let name = name.into();
    Call::Lookup { dir, name }
}

pub fn unlink(dir: Ino, name: &str) -> Call {
    let name = name.into();
    Call::Unlink { dir, name }
}

pub fn rename(from: (Ino, &str), to: (Ino, &str), mode: RenameMode) -> Call {
    Call::Rename {
        dir: from.0,
        name: from.1.into(),
        to_dir: to.0,
        to_name: to.1.into(),
        mode,
        victim: None,
    }
}

pub const fn range(start: u64, end: u64, kind: LockKind) -> LockRange {
    LockRange {
        start,
        end,
        kind,
        pid: 1,
    }
}

pub const fn set_lock(ino: Ino, owner: LockOwner, lock: LockRange, wait: bool) -> Call {
    Call::SetLock {
        ino,
        owner,
        lock,
        wait,
    }
}

pub const fn unlock(ino: Ino, owner: LockOwner, start: u64, end: u64) -> Call {
    Call::Unlock {
        ino,
        owner,
        start,
        end,
    }
}

#[track_caller]
pub fn attr(outcome: Outcome) -> Attr {
    match outcome {
        Ok(Reply::Attr(attr)) => attr,
        other => panic!("no attributes: {other:?}"),
    }
}

#[track_caller]
pub fn created(outcome: Outcome) -> File {
    match outcome {
        Ok(Reply::Created(attr, handle)) => (attr.ino, handle),
        other => panic!("not created: {other:?}"),
    }
}

#[track_caller]
pub fn opened(outcome: Outcome) -> Handle {
    match outcome {
        Ok(Reply::Opened(handle)) => handle,
        other => panic!("not opened: {other:?}"),
    }
}

#[track_caller]
pub fn data(outcome: Outcome) -> Bytes {
    match outcome {
        Ok(Reply::Data(data)) => data,
        other => panic!("no data: {other:?}"),
    }
}
