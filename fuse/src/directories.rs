//! READDIR and READDIRPLUS requests.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::sync::Arc;

use fuser::{FileHandle, INodeNo, ReplyDirectory, ReplyDirectoryPlus, Request};
use polyfs_schema::attr::FileKind;
use polyfs_schema::place::Cookie;
use polyfs_schema::vfs::DirEntry;

use crate::calls::{Adapter, add_plus, is_shown};
use crate::convert;

pub(crate) fn read(
    adapter: &Adapter,
    request: &Request,
    ino: INodeNo,
    fh: FileHandle,
    offset: u64,
    mut reply: ReplyDirectory,
) {
    let numbers = adapter.numbers;
    let place = (ino, fh, offset);
    let add = move |reply: &mut ReplyDirectory, entry: &DirEntry| {
        reply.add(
            numbers.number(entry.ino),
            entry.cookie.0,
            convert::file_type(entry.kind),
            OsStr::from_bytes(&entry.name),
        )
    };
    adapter.list(request, place, false, move |listed| match listed {
        Ok(listed) => {
            listed.into(|entry| add(&mut reply, entry));
            reply.ok();
        }
        Err(error) => reply.error(error),
    });
}

pub(crate) fn read_plus(
    adapter: &Adapter,
    request: &Request,
    ino: INodeNo,
    fh: FileHandle,
    offset: u64,
    mut reply: ReplyDirectoryPlus,
) {
    let (numbers, whereabouts) = (adapter.numbers, Arc::clone(&adapter.whereabouts));
    let names = Arc::clone(&adapter.dirs.names);
    let unshown = Arc::clone(&adapter.unshown);
    adapter.list(
        request,
        (ino, fh, offset),
        true,
        move |listed| match listed {
            Ok(listed) => {
                listed.into(|entry| {
                    let full = add_plus(&mut reply, numbers, entry);
                    if !full && entry.attr.is_none() && entry.cookie > Cookie::DOT_DOT {
                        unshown.listed(numbers.number(entry.ino));
                    }
                    if !full && is_shown(entry) && entry.kind == FileKind::Directory {
                        // The kernel moves what it has elsewhere: nothing that it does here keeps it from that.
                        let name = OsStr::from_bytes(&entry.name);
                        if whereabouts
                            .found(numbers.number(entry.ino), ino, name)
                            .is_some()
                        {
                            names.moved(entry.ino, &(numbers.ino(ino), entry.name.clone()));
                        }
                    }
                    full
                });
                reply.ok();
            }
            Err(error) => reply.error(error),
        },
    );
}
