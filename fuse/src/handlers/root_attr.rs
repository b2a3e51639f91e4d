//! GETATTR of the mount's root. Host tools examine every mount point, so during an outage they get its last attributes.

use std::sync::Arc;
use std::time::UNIX_EPOCH;

use fuser::{FileAttr, FileType, INodeNo, ReplyAttr};
use polyfs_schema::error::FsError;
use polyfs_schema::vfs::{Call, Reply};

use crate::calls::last_known::Race;
use crate::context::Context;
use crate::process::caller::Caller;
use crate::process::host_tools::HostTool;
use crate::protocol::convert::UNCACHED;
use crate::protocol::errno::failure;

/// Stands in until the first reply. It grants no access.
pub(crate) const UNKNOWN: FileAttr = FileAttr {
    ino: INodeNo::ROOT,
    size: 0,
    blocks: 0,
    atime: UNIX_EPOCH,
    mtime: UNIX_EPOCH,
    ctime: UNIX_EPOCH,
    crtime: UNIX_EPOCH,
    kind: FileType::Directory,
    perm: 0,
    nlink: 2,
    uid: 0,
    gid: 0,
    rdev: 0,
    blksize: 0,
    flags: 0,
};

pub(crate) fn get(cx: &Arc<Context>, caller: Caller, reply: ReplyAttr) {
    let (this, ino, tid) = (Arc::clone(cx), cx.numbers.root, caller.tid);
    let is_tool = move || HostTool::of(tid).is_some();
    let call = move |race: Race<ReplyAttr>| {
        cx.call(caller, Call::GetAttr { ino }, move |outcome| {
            if let Ok(Reply::Attr(attr)) = &outcome {
                this.root_attr.set(this.numbers.attr(attr));
            }
            match (race.finish(), outcome) {
                (Some(reply), Ok(Reply::Attr(attr))) => {
                    Arc::clone(&this.dirs).reply(attr, tid, reply)
                }
                (Some(reply), Err(FsError::Io)) if is_tool() => send(reply, this.root_attr.get()),
                (Some(reply), other) => reply.error(failure(other)),
                (None, _) => {}
            }
        });
    };
    cx.root_attr.race(&cx.client, reply, (is_tool, send), call);
}

fn send(reply: ReplyAttr, attr: FileAttr) {
    reply.attr(&UNCACHED, &attr);
}
