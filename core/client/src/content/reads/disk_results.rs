//! Completes lookups in the disk cache: a hit goes to its reader, and a miss to the data region.

use bytes::Bytes;

use super::disk_lookups::{Lookup, Reader};
use super::{prefetch, read};
use crate::content::calls::queue;
use crate::content::state::context::ContentContext;
use crate::disk_cache::LookupId;
use crate::requests::send;

pub(crate) fn on_result(cx: &mut ContentContext<'_>, id: LookupId, data: Option<Bytes>) {
    let Some(lookup) = cx.files.disk.finish(cx.env, id) else {
        return;
    };
    match (data, lookup.reader) {
        (None, _) => on_miss(cx, lookup),
        (Some(data), Reader::Prefetch(id)) => prefetch::on_cache_hit(cx, id, data),
        (Some(data), Reader::Call { id, part, ino, .. }) => {
            let Some(reading) = cx.files.reads.get_mut(&id) else {
                return;
            };
            let part = &mut reading.parts[part];
            (part.bytes, part.store_as) = (data, None);
            reading.outstanding -= 1;
            if reading.outstanding == 0 {
                read::finish(cx, id);
                queue::advance(cx, ino);
            }
        }
    }
}

pub(crate) fn on_timeout(cx: &mut ContentContext<'_>, id: LookupId) {
    if let Some(lookup) = cx.files.disk.time_out(id) {
        polyfs_log::debug!(?id, "disk cache lookup timed out");
        on_miss(cx, lookup);
    }
}

fn on_miss(cx: &mut ContentContext<'_>, lookup: Lookup) {
    if let Reader::Call { id, .. } = lookup.reader
        && !cx.files.reads.contains_key(&id)
    {
        return;
    }
    send::submit(
        &mut cx.request_context(),
        lookup.reader.owner(),
        lookup.fallback,
        Bytes::new(),
    );
}
