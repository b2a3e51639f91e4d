//! Repairs the damaged pages of a chunk with copies from the replica's peers (P10).
//!
//! A copy is the right version if the local page stayed in its block from before the peer's log position until after it.
//! It must also match the stored checksum. The content does not change, so a repair needs no log entry.

use std::time::Duration;

use bytes::Bytes;
use openraft_rt::AsyncRuntime as _;
use polyfs_net::links::Links;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_net::wire::{Call, Ends, RaftCall, RaftReply, Refused, Reply};
use polyfs_schema::ids::ReplicaId;
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::old_pages::PageMask;
use polyfs_store::extents::{PageMap, page_checksum};
use polyfs_store::state::StoreError;

use crate::staging::{read_pages, write_pages};
use crate::state::{Checked, GroupState};

/// The most pages in one response, which travels among the heartbeats.
const PAGES_MAX: u32 = 16;
const DEADLINE: Duration = Duration::from_secs(2);
/// How often each peer is asked, and the pause between two rounds.
const ROUNDS: u32 = 3;
const PAUSE: Duration = Duration::from_millis(200);
/// How many pauses a replica waits to reach a peer's log position.
const LAG_PAUSES: u32 = 5;

/// Responds to [`RaftCall::ReadPages`]; `None` unless this replica has the pages intact.
pub(crate) async fn serve<R: Runtime>(
    state: &GroupState<R>,
    key: Bytes,
    pages: PageMask,
) -> Option<RaftReply> {
    let turn = state.shared.turn().await;
    if pages.count() > PAGES_MAX || state.gate.version().is_none() || state.not_ended().is_err() {
        return None;
    }
    let (view, applied) = (state.shared.db().view().ok()?, state.applied_index());
    let lineage = state.holding().lineage_of(&key)?;
    drop(turn);
    let read = move || read_pages(&view, lineage, &key, pages);
    let content = state.log.runtime().blocking(Lane::Read, read).await.ok()?;
    Some(RaftReply::Pages { applied, content })
}

/// The result of an attempt to repair a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repaired {
    /// It is intact now, or gone.
    Yes,
    /// Another voter may have an intact copy.
    No,
    /// No other voter can supply a damaged page, and the replica must not be given up for that.
    Lost,
}

/// Repairs the chunks of one replica.
pub struct Repairer<'a, R: Runtime> {
    state: &'a GroupState<R>,
    links: &'a Links<R>,
}

impl<'a, R: Runtime> Repairer<'a, R> {
    /// The repairer of the replica with this state.
    pub const fn new(state: &'a GroupState<R>, links: &'a Links<R>) -> Self {
        Self { state, links }
    }

    /// Repairs the chunks of a step that [`GroupState::check_more`] has failed. Returns whether they are all intact now.
    pub async fn repair_step(&self, step: &Checked) -> bool {
        let view = self.state.shared.db().view();
        let keys = view.and_then(|view| step.chunks(&view, self.state.holding()));
        let keys = keys.unwrap_or_default();
        for key in &keys {
            if self.repair(key).await != Repaired::Yes {
                return false;
            }
        }
        !keys.is_empty()
    }

    /// Whether the group has another voter with data.
    pub fn has_peers(&self) -> bool {
        !self.peers().is_empty()
    }

    fn peers(&self) -> Vec<ReplicaId> {
        let (own, voters) = (self.state.record().replica, self.state.voters());
        let others = voters
            .into_iter()
            .filter(|it| *it != own && !it.is_witness());
        others.collect()
    }

    /// Repairs a chunk.
    pub async fn repair(&self, key: &[u8]) -> Repaired {
        let peers = self.peers();
        if peers.is_empty() {
            return Repaired::Lost;
        }
        let mut result = Repaired::Lost;
        for _ in 0..ROUNDS {
            for peer in &peers {
                match self.repair_from(*peer, key).await {
                    Ok(Repaired::Yes) => return Repaired::Yes,
                    Ok(Repaired::No) => result = Repaired::No,
                    Ok(Repaired::Lost) => {}
                    Err(error) => {
                        tracing::warn!(group = %self.state.group, %error, "cannot repair a chunk");
                        return Repaired::No;
                    }
                }
            }
            self.state.log.runtime().sleep(PAUSE).await;
        }
        // Beside a witness, this may be the only replica with the newest data. It must stay in service.
        match self.state.voters().iter().any(|it| it.is_witness()) {
            true => Repaired::Lost,
            false => result,
        }
    }

    /// The result as if `peer` were the only other voter.
    async fn repair_from(&self, peer: ReplicaId, key: &[u8]) -> Result<Repaired, StoreError> {
        let (state, runtime) = (self.state, self.state.log.runtime());
        let turn = state.shared.turn().await;
        let (view, since, version) = (
            state.shared.db().view()?,
            state.applied_index(),
            state.gate.version(),
        );
        let Some(lineage) = state.holding().lineage_of(key) else {
            return Ok(Repaired::Yes);
        };
        drop(turn);
        let owned = key.to_vec();
        let verify = move || (view.damaged_pages(lineage, &owned), view);
        // The view keeps the blocks from being reused, so a page in the same block is the same version.
        let (damaged, view) = runtime.blocking(Lane::Read, verify).await;
        let (damaged, map) = (damaged?, view.chunk_map(lineage, key)?.unwrap_or_default());
        let (mut left, mut lacking) = (damaged, false);
        for first in (0..256).step_by(PAGES_MAX as usize) {
            let pages = damaged.within(PageMask::of(first..first + PAGES_MAX));
            if pages == PageMask::NONE {
                continue;
            }
            let Some(reply) = self.fetch(peer, key, pages).await else {
                break;
            };
            let Reply::Raft(RaftReply::Pages { applied, content }) = reply else {
                lacking |= matches!(reply, Reply::Refused(Refused::PayloadUnavailable));
                continue;
            };
            if applied < since || !self.reaches(applied).await {
                break;
            }
            let _turn = state.shared.turn().await;
            if version.is_none() || state.gate.version() != version || state.not_ended().is_err() {
                break;
            }
            if self.replace(key, &map.only(pages), &content)? {
                left = left.without(pages);
            }
        }
        if left != damaged {
            let pages = damaged.without(left).count();
            tracing::warn!(group = %state.group, %peer, pages, "repaired damaged pages from a peer; check this node's disk");
        }
        Ok(match lacking {
            _ if left == PageMask::NONE => Repaired::Yes,
            true => Repaired::Lost,
            false => Repaired::No,
        })
    }

    /// `None` if the peer is unreachable.
    async fn fetch(&self, to: ReplicaId, key: &[u8], pages: PageMask) -> Option<Reply> {
        let (group, from) = (self.state.group, self.state.record().replica);
        let (node, key) = (self.links.node_of(group, to)?, Bytes::copy_from_slice(key));
        let call = Call::Raft {
            ends: Ends { group, from, to },
            body: RaftCall::ReadPages { key, pages },
        };
        let conn = self.links.reach(node).await?;
        let reply = R::Async::timeout(self.links.deadline(DEADLINE), conn.call(call, vec![])).await;
        Some(reply.ok()?.ok()?.0)
    }

    /// Whether this replica applies an entry soon.
    async fn reaches(&self, index: u64) -> bool {
        for _ in 0..LAG_PAUSES {
            if self.state.applied_index() < index {
                self.state.log.runtime().sleep(PAUSE).await;
            }
        }
        self.state.applied_index() >= index
    }

    /// Rewrites the pages of `damaged`, unless they have changed or `content` is not theirs. Needs the commit lock.
    fn replace(&self, key: &[u8], damaged: &PageMap, content: &[u8]) -> Result<bool, StoreError> {
        let (shared, pages) = (&self.state.shared, damaged.mask());
        let Some(lineage) = self.state.holding().lineage_of(key) else {
            return Ok(false);
        };
        let now = shared.db().view()?.chunk_map(lineage, key)?;
        let mut copies = damaged.checksums().zip(content.chunks(PAGE_BYTES));
        let is_valid = now.is_some_and(|it| it.only(pages).pieces() == damaged.pieces())
            && copies
                .all(|((page, sum), copy)| page_checksum(lineage, key, page.into(), copy) == sum);
        if is_valid {
            let mut batch = shared.db().begin()?;
            write_pages(&mut batch.lineage(lineage)?, key, pages, content)?;
            batch.commit()?;
            shared.mark_changed();
        }
        Ok(is_valid)
    }
}
