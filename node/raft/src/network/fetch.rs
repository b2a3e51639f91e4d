//! The followers' side of payload forwarding: fetches an append's payloads from a peer, and serves such requests from the log.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::channel::mpsc;
use futures::future::{AbortHandle, BoxFuture, abortable};
use openraft_rt::AsyncRuntime as _;
use polyfs_net::conn::Conn;
use polyfs_net::links::Links;
use polyfs_net::runtime::Runtime;
use polyfs_net::wire::{AppendHead, AppendStop, Call, Ends, Message, Refused, Reply};
use polyfs_replication::forwarding::{RATE_CHECK, TIMEOUT};
use polyfs_schema::condition::Fitness;
use polyfs_schema::limits::{FRAME_PAYLOAD_BYTES_MAX, REQUEST_DEADLINE};
use polyfs_schema::raft::PayloadSource;

use super::append_request;
use super::append_stream::WINDOW;
use super::chain::LAN_ROUND_TRIP;
use crate::detector::SharedDetector;
use crate::log::GroupLog;
use crate::replica::{AppendSender, Replica};
use crate::types::{LogId, log_id, split_entry};

/// How often a fetch checks on its source. If that has failed, commits wait until the fetch does.
const CHECKS_PER_SECOND: u64 = 10;

type PendingAppend = BoxFuture<'static, Result<(AppendHead, Bytes), &'static str>>;

/// The payloads of a received append.
pub enum Payloads {
    /// They came with the append.
    Attached(Bytes),
    /// They must be fetched from another replica.
    At(PayloadSource),
}

/// The CRC-32C of the concatenated payloads.
pub(super) fn checksum(payloads: &[Bytes]) -> u32 {
    let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
    for payload in payloads {
        digest.update(payload);
    }
    u32::try_from(digest.finalize()).expect("a CRC-32C has 32 bits")
}

/// Completes the appends of one stream concurrently and passes them to Raft in order. Dropping it abandons them.
pub struct Fetcher<R: Runtime> {
    links: Links<R>,
    detector: SharedDetector,
    queue: mpsc::UnboundedSender<PendingAppend>,
    task: AbortHandle,
}

impl<R: Runtime> Fetcher<R> {
    /// The first append that cannot be completed ends the stream, and the leader sends it again.
    pub fn start(
        replica: &Replica<R>,
        links: Links<R>,
        leader: Arc<Conn>,
        stream: u64,
        raft: AppendSender<R>,
    ) -> Self {
        let (queue, pending) = mpsc::unbounded::<PendingAppend>();
        let mut completed = pending.buffered(WINDOW).boxed();
        let (deliver, task) = abortable(async move {
            while let Some(append) = completed.next().await {
                let delivered = append.and_then(|(head, payload)| {
                    let acknowledged = head.acknowledged;
                    let request =
                        append_request::<R>(head, payload).map_err(|_| "invalid entries")?;
                    raft.unbounded_send((request, acknowledged))
                        .map_err(|_| "the stream has ended")
                });
                if let Err(error) = delivered {
                    tracing::info!(error, "cannot complete a forwarded append");
                    let result = Err(AppendStop::Refused(Refused::PayloadUnavailable));
                    // The leader's deadline covers a lost connection.
                    let _ = leader.send(&Message::Appended { stream, result }, vec![]);
                    break;
                }
            }
        });
        let log = &replica.state().log;
        (log.runtime()).spawn(async move { deliver.await.unwrap_or_default() });
        Self {
            links,
            detector: log.detector().clone(),
            queue,
            task,
        }
    }

    /// Queues the stream's next append.
    pub fn push(&self, ends: Ends, head: AppendHead, payloads: Payloads) {
        let (links, detector) = (self.links.clone(), self.detector.clone());
        let pending: PendingAppend = Box::pin(async move {
            let payload = match payloads {
                Payloads::Attached(payload) => payload,
                Payloads::At(source) => fetch(&links, &detector, ends, &head, source).await?,
            };
            Ok((head, payload))
        });
        // If the task has ended, it has notified the leader.
        let _ = self.queue.unbounded_send(pending);
    }
}

impl<R: Runtime> Drop for Fetcher<R> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn fetch<R: Runtime>(
    links: &Links<R>,
    detector: &SharedDetector,
    ends: Ends,
    head: &AppendHead,
    source: PayloadSource,
) -> Result<Bytes, &'static str> {
    let (first, last) = head
        .entries
        .first()
        .zip(head.entries.last())
        .ok_or("no entries")?;
    let call = Call::Payloads {
        ends: Ends {
            group: ends.group,
            from: ends.to,
            to: source.replica,
        },
        first: first.index,
        last: log_id(last.term, last.index),
    };
    let conn = links
        .reach(source.node)
        .await
        .ok_or("the source is unreachable")?;
    let mut response = std::pin::pin!(conn.call(call, vec![]));
    let mut transferred = conn.stats().transferred;
    for check in 1..=TIMEOUT.as_secs() * CHECKS_PER_SECOND {
        match R::Async::timeout(
            Duration::from_millis(1000 / CHECKS_PER_SECOND),
            &mut response,
        )
        .await
        {
            Ok(Ok((Reply::Payloads, payload))) => return verified(payload, source.checksum),
            Ok(_) => return Err("the source lacks the entries or has disconnected"),
            Err(_) => {}
        }
        let stats = conn.stats();
        let is_near = stats.round_trip < LAN_ROUND_TRIP;
        if (is_near && !stats.is_responsive())
            || stats.silence >= REQUEST_DEADLINE + stats.round_trip * 4
        {
            return Err("the source is unresponsive");
        }
        // Over lossy links a payload trickles for seconds.
        let report = detector.with(|it, now| it.peer(now, source.node));
        if report.is_some_and(|it| it.fitness >= Fitness::Slow) {
            return Err("the source is an outlier");
        }
        if check.is_multiple_of(RATE_CHECK.as_secs() * CHECKS_PER_SECOND) {
            if (stats.transferred - transferred) / RATE_CHECK.as_secs() < source.required_rate {
                return Err("the source is too slow");
            }
            transferred = stats.transferred;
        }
    }
    Err("timed out")
}

/// A source that was rolled back can hold other bytes under the same log ID.
fn verified(payload: Bytes, expected: u32) -> Result<Bytes, &'static str> {
    match crc_fast::crc32_iscsi(&payload) == expected {
        true => Ok(payload),
        false => Err("the source's payload differs from the leader's"),
    }
}

/// The concatenated payloads of the entries from index `first` to `last`, if the log has them all.
pub async fn read_payloads<R: Runtime>(
    replica: &Replica<R>,
    first: u64,
    last: LogId,
) -> Option<Bytes> {
    let end = last.index().checked_add(1).filter(|end| first < *end)?;
    let log = GroupLog::new(replica.state().log.clone(), replica.group());
    let entries = log.read(first..end, FRAME_PAYLOAD_BYTES_MAX).await.ok()?;
    let is_complete = entries.first()?.log_id.index() == first && entries.last()?.log_id == last;
    let payloads: Vec<Bytes> = entries.iter().map(|entry| split_entry(entry).1).collect();
    is_complete.then(|| match &payloads[..] {
        [one] => one.clone(),
        all => all.concat().into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_leaders_bytes_are_accepted() {
        let expected = checksum(&["ab".into(), "cd".into()]);
        assert_eq!(verified("abcd".into(), expected), Ok(Bytes::from("abcd")));
        for other in ["abce", "abc", ""] {
            verified(other.into(), expected).unwrap_err();
        }
    }
}
