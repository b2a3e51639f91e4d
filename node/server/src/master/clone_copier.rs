//! The master's task for an unfinished clone: it copies the tree, closes it to imports and records that.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use polyfs_master::entry::Entry;
use polyfs_master::volume::{CopyRequest, Sweep, TreeCopy};
use polyfs_net::runtime::Runtime;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::place::Places;
use polyfs_schema::request::MetaReply;
use polyfs_schema::snapshot::VolumeEra;
use polyfs_schema::volume::CloneEntry;

use crate::master::leader::MasterLeader;

/// The pause before a failed request is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// How often the progress is recorded.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Runs until the clone is finished or removed, or this node is no longer the master.
pub(super) async fn run<R: Runtime>(
    master: &MasterLeader<R>,
    id: VolumeId,
    origin: VolumeEra,
) -> Option<()> {
    super::pools::wait(master, id).await?;
    let (mut copy, mut in_flight) = (
        TreeCopy::new(origin, origin.volume.root(), id),
        FuturesUnordered::new(),
    );
    if let Some(progress) = master.state()?.catalog.copy_progress(id) {
        tracing::info!(clone = %id, "resuming the copy of a clone");
        copy.resume(progress);
    }
    let now = || master.context.runtime().now().mono;
    let mut recorded = now();
    loop {
        while let Some(request) = copy.poll_request() {
            in_flight.push(send(master, request));
        }
        let Some((request, response)) = in_flight.next().await else {
            break;
        };
        if let Some((Err(error), _)) = &response
            && *error != FsError::ReadOnly
        {
            tracing::warn!(clone = %id, %error, "cannot copy part of a snapshot; retrying");
        }
        copy.on_reply(request, response);
        is_wanted(master, id)?;
        if now().since(recorded) >= PROGRESS_INTERVAL {
            if let Some(entry) = progress_entry(master, id, &copy) {
                // After a failure, the earlier progress is still valid.
                let _ = master.propose_dated(&[entry]).await;
            }
            recorded = now();
        }
    }
    let state = master.state()?;
    let mut closed = state.catalog.closed_imports(state.header.last_volume);
    closed.open.remove(&id);
    let mut sweep = Sweep::close_imports(closed);
    while let Some(op) = sweep.operation() {
        is_wanted(master, id)?;
        match master.router.volume_op(op).await {
            Some((reply, held)) => sweep.advance(&reply, held),
            None => master.context.runtime().sleep(RETRY_PAUSE).await,
        }
    }
    master
        .propose_dated(&[Entry::Clone(CloneEntry::Copied(id, copy.into_borrowed()))])
        .await
        .map(drop)
}

fn progress_entry<R: Runtime>(
    master: &MasterLeader<R>,
    id: VolumeId,
    copy: &TreeCopy,
) -> Option<Entry> {
    let state = master.state()?;
    let progress = copy.progress()?;
    let is_new = state.catalog.copy_progress(id) != Some(&progress);
    is_new.then_some(Entry::Clone(CloneEntry::Progress(id, progress)))
}

fn is_wanted<R: Runtime>(master: &MasterLeader<R>, id: VolumeId) -> Option<()> {
    master.with_term(|_, _| ())?;
    let is_copying = master
        .state()?
        .catalog
        .copying()
        .any(|(other, _)| other == id);
    (is_copying && !master.context.is_stopped()).then_some(())
}

async fn send<R: Runtime>(
    master: &MasterLeader<R>,
    request: CopyRequest,
) -> (u64, Option<(Result<MetaReply, FsError>, Places)>) {
    let response = master.router.bulk_meta(request.place, request.body).await;
    if !matches!(response, Some((Ok(_), _))) {
        master.context.runtime().sleep(RETRY_PAUSE).await;
    }
    (request.id, response)
}
