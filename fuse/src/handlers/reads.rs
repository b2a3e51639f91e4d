//! READ requests.

use std::sync::Arc;

use fuser::ReplyData;
use polyfs_page_cache::{Access, Outcome};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Handle, Reply};

use crate::context::Context;
use crate::process::caller::Caller;
use crate::protocol::errno::failure;

pub(crate) fn read(
    cx: &Context,
    caller: Caller,
    (ino, handle): (Ino, Handle),
    (offset, size): (u64, u32),
    is_direct: bool,
    reply: ReplyData,
) {
    let range = offset..offset + u64::from(size);
    let access = match is_direct {
        true => Access::DirectRead(range),
        false => Access::Fill(range),
    };
    let call = Call::Read {
        ino,
        handle,
        offset,
        size,
    };
    let (requests, file) = (Arc::clone(&cx.requests), (ino, Some(handle)));
    cx.pages.begin(caller, file, access, move |running, _| {
        requests.call(caller, call, move |outcome| match outcome {
            Ok(Reply::Data(bytes)) => {
                let outcome = Outcome::Done(bytes.len() as u64);
                running.finish(outcome, move |_| reply.data(&bytes));
            }
            other => running.finish(Outcome::Failed, |_| reply.error(failure(other))),
        });
    });
}
