//! Ends a follower's append stream when too many payloads wait for its disk, in memory or in the log, or while a
//! difference is being installed.
//!
//! A leader limits only each stream, and a quorum does not wait for the slowest disk. The accepted appends are still
//! acknowledged before the refusal, so the leader resumes after them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::channel::mpsc::UnboundedReceiver;
use futures::stream::BoxStream;
use futures::{StreamExt as _, future, stream};
use openraft::raft::AppendEntriesRequest;
use polyfs_net::runtime::Runtime;
use polyfs_schema::limits::EXTENT_PAYLOAD_BYTES_MIN;

use crate::state::GroupState;
use crate::types::{LogId, TypeConfig, entry_bytes};

/// An append, and how far the leader knows this follower to have acknowledged.
pub(crate) type Append<R> = (AppendEntriesRequest<TypeConfig<R>>, Option<LogId>);

/// The appends before the first one that does not fit, and a flag that is set if there was one.
pub(crate) fn until_overloaded<R: Runtime>(
    appends: UnboundedReceiver<Append<R>>,
    state: GroupState<R>,
) -> (BoxStream<'static, Append<R>>, Arc<AtomicBool>) {
    let is_overloaded = Arc::new(AtomicBool::new(false));
    let seed = (appends, state, Arc::clone(&is_overloaded));
    let accepted = stream::unfold(seed, |(mut appends, state, is_overloaded)| async move {
        let append = appends.next().await?;
        let (log, group) = (&state.log, state.group);
        let bytes: usize = append.0.entries.iter().map(entry_bytes).sum();
        let fits_memory = bytes < EXTENT_PAYLOAD_BYTES_MIN || log.may_stage(group);
        let fits = fits_memory && (append.0.entries.is_empty() || !log.is_clogged_by(group));
        if fits && !state.refuses_append(append.0.last_log_id()) {
            return Some((append, (appends, state, is_overloaded)));
        }
        tracing::info!(%group, "too much work waits for the disk; refusing appends");
        is_overloaded.store(true, Ordering::Release);
        // With a closed channel, the next append's refusal would overtake the acknowledgements.
        log.runtime().spawn(appends.for_each(|_| future::ready(())));
        None
    });
    (accepted.boxed(), is_overloaded)
}
