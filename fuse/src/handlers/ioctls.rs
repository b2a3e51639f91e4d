//! IOCTL: passes each of the mount's own commands to its handler.

use std::sync::Arc;

use fuser::{Errno, FileHandle, INodeNo, ReplyIoctl, Request};

use crate::calls::syncfs::{IOCTL_SYNC, IOCTL_WRITE_BACK};
use crate::context::Context;
use crate::handlers::fill;
use crate::protocol::convert::handle;

pub(crate) fn ioctl(
    cx: &Arc<Context>,
    request: &Request,
    (ino, fh): (INodeNo, FileHandle),
    command: u32,
    reply: ReplyIoctl,
) {
    if command == u32::from(IOCTL_SYNC) {
        cx.mount_sync.ioctl(request, reply);
    } else if command == u32::from(IOCTL_WRITE_BACK) {
        cx.mount_sync.write_back(request, reply);
    } else if ino == INodeNo::ROOT {
        fill::ioctl(cx, request.into(), handle(fh), command, reply);
    } else {
        reply.error(Errno::ENOTTY);
    }
}
