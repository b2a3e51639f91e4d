//! Measures how long calls wait without progress. A mount's timeout restarts whenever data of the call's file is saved,
//! and does not count the mount's own pauses.

use std::ops::Range;
use std::time::Duration;

use polyfs_client::port::MessageId;
use polyfs_collections::SortedMap;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{Answer, DataOp, RequestBody};
use polyfs_schema::vfs::Call;

use crate::history::ClientId;

/// Times are simulated nanoseconds.
#[derive(Debug, Default)]
pub(super) struct Stalls {
    /// The chunk writes that have no answer yet.
    writes: SortedMap<(ClientId, MessageId), Ino>,
    /// When a mount learned that such a write had succeeded.
    saved: SortedMap<(ClientId, Ino), Vec<u64>>,
    pauses: SortedMap<ClientId, Vec<Range<u64>>>,
    longest: (Duration, usize),
}

impl Stalls {
    pub(super) fn paused(&mut self, client: ClientId, during: Range<u64>) {
        self.pauses.entry(client).or_default().push(during);
    }

    pub(super) fn sent(&mut self, client: ClientId, message: MessageId, body: &RequestBody) {
        if let RequestBody::DataOp(
            DataOp::Write { chunk, .. }
            | DataOp::Scatter { chunk, .. }
            | DataOp::ScatterChunks { chunk, .. },
        ) = body
        {
            self.writes.insert((client, message), chunk.ino);
        }
    }

    pub(super) fn answered(
        &mut self,
        (client, message): (ClientId, MessageId),
        answer: &Answer,
        now: u64,
    ) {
        if let Some(ino) = self.writes.remove(&(client, message))
            && matches!(answer, Answer::Data(Ok(_)))
        {
            self.saved.entry((client, ino)).or_default().push(now);
        }
    }

    /// The call of a history event has ended.
    pub(super) fn ended(&mut self, client: ClientId, call: &Call, event: usize, ran: Range<u64>) {
        let saved = content_of(call).and_then(|ino| self.saved.get(&(client, ino)));
        let progress = saved.into_iter().flatten().filter(|at| ran.contains(at));
        let mut since = ran.start;
        for &at in progress.chain([&ran.end]) {
            let from = std::mem::replace(&mut since, at);
            let pauses = self.pauses.get(&client).into_iter().flatten();
            let paused = pauses.map(|it| it.end.min(at).saturating_sub(it.start.max(from)));
            let stall = Duration::from_nanos(at - from - paused.sum::<u64>());
            if stall > self.longest.0 {
                self.longest = (stall, event);
            }
        }
    }

    pub(super) const fn longest(&self) -> (Duration, usize) {
        self.longest
    }
}

/// The file whose write-back a call may wait for.
const fn content_of(call: &Call) -> Option<Ino> {
    match call {
        Call::Read { ino, .. }
        | Call::Write { ino, .. }
        | Call::Sync { ino, .. }
        | Call::Allocate { ino, .. }
        | Call::SetAttr { ino, .. } => Some(*ino),
        _ => None,
    }
}
