//! Recognises small writes, for which an application is probably waiting. Bulk data yields while they occur.

use std::sync::atomic::{AtomicU64, Ordering};

use polyfs_schema::limits::COMMITS_EXPECTED_FOR;
use polyfs_schema::request::RequestBody;
use polyfs_schema::time::Instant;

use crate::wire::{Call, Message};

/// Shorter than the writes of cp(1), so that the pieces of a copy rarely count.
const COMMIT_BYTES: std::ops::Range<usize> = 1..128 << 10;
/// A command of this length carries inline content. Those that allocate and commit a copy's chunks are shorter.
const INLINE_COMMAND_BYTES: std::ops::Range<usize> = 512..33 << 10;

/// Whether the message requests or replicates a small write.
pub(crate) fn carries_commit(message: &Message, payload_bytes: usize) -> bool {
    match message {
        Message::Call {
            body: Call::Request(request),
            ..
        } => match request.body.plain() {
            RequestBody::DataOp(_) => COMMIT_BYTES.contains(&payload_bytes),
            RequestBody::MetaOp(op) => op.content_change().is_some_and(|it| it.inline_bytes() > 0),
            _ => false,
        },
        Message::Append { head, .. } | Message::ForwardedAppend { head, .. } => {
            head.entries.iter().any(|entry| match entry.payload_bytes {
                0 => INLINE_COMMAND_BYTES.contains(&entry.head.len()),
                bytes => COMMIT_BYTES.contains(&(bytes as usize)),
            })
        }
        _ => false,
    }
}

/// The commits on all connections of a process.
#[derive(Debug, Default)]
pub(crate) struct RecentCommits {
    expected_until: AtomicU64,
}

impl RecentCommits {
    pub(crate) fn note(&self, now: Instant) {
        self.expected_until
            .store((now + COMMITS_EXPECTED_FOR).0, Ordering::Relaxed);
    }

    pub(crate) fn exist(&self, now: Instant) -> bool {
        now.0 < self.expected_until.load(Ordering::Relaxed)
    }
}
