//! Deletes, in the background, the keys that no replica holds any more (P5).
//!
//! Each step checks again which keys are held, and a key that is not held never is again. A sweep may therefore be
//! interrupted, repeated, or run twice at once.

use std::collections::BTreeSet;
use std::time::Duration;

use polyfs_collections::CompactCollect as _;
use polyfs_net::runtime::Runtime;
use polyfs_schema::ids::Lineage;
use polyfs_schema::planted;
use polyfs_store::state::StoreError;

use super::{SetAside, SharedState};
use crate::holding::{Holding, Span, run_from};
use crate::staging::remnants;

/// Keys deleted in one commit, and the pause between two.
const AT_ONCE: usize = 512;
const PAUSE: Duration = Duration::from_millis(20);

/// The two tables of a lineage.
#[derive(Clone, Copy)]
enum Table {
    Records,
    Chunks,
}

impl<R: Runtime> SharedState<R> {
    /// Sweeps a lineage in the background.
    pub fn sweep_later(&self, lineage: Lineage) {
        let state = self.clone();
        self.inner.runtime.spawn(async move {
            state.sweep(lineage).await;
        });
    }

    /// The lineages that no replica uses: what a crash left of an incoming snapshot, of a replaced state or of a
    /// replaced replica. Valid only before any snapshot is received.
    ///
    /// # Errors
    /// When the state can't be read.
    pub fn unused_lineages(&self) -> Result<BTreeSet<Lineage>, StoreError> {
        let mut unused = self.inner.db.view()?.lineages()?;
        for lineage in self.holdings()?.into_iter().flat_map(Holding::lineages) {
            unused.remove(&lineage);
        }
        unused.remove(&crate::layout::SHARD_LINEAGE);
        Ok(unused)
    }

    /// The lineages that replicas use parts of. Other parts may be unused.
    pub fn shared_lineages(&self) -> Result<BTreeSet<Lineage>, StoreError> {
        let shared = self
            .holdings()?
            .into_iter()
            .filter(|one| one.share.is_some());
        Ok(shared.map(|one| one.lineage).compact_collect())
    }

    fn holdings(&self) -> Result<Vec<Holding>, StoreError> {
        let records = self.records()?.into_iter();
        let kept = SetAside::all(self)?.into_iter();
        let records = records
            .map(|(_, record)| record)
            .chain(kept.map(|it| it.record));
        let mut all: Vec<_> = records.map(|record| record.holding()).collect();
        all.extend(
            self.differences()?
                .iter()
                .flat_map(crate::staging::holdings),
        );
        all.extend(self.remnants().iter().map(remnants::holding));
        Ok(all)
    }

    /// Deletes the unheld keys of a lineage, in small commits. Returns false if that failed.
    pub async fn sweep(&self, lineage: Lineage) -> bool {
        for table in [Table::Chunks, Table::Records] {
            let mut next = Some(Vec::new());
            while let Some(from) = next {
                let start = from.clone();
                let read = move |state: &Self| drop(state.next_keys(lineage, table, start));
                self.warm(Box::new(read)).await;
                let turn = self.turn().await;
                next = match self.sweep_some(lineage, table, from) {
                    Ok(next) => next,
                    Err(error) => {
                        tracing::warn!(%error, "cannot delete a lineage");
                        return false;
                    }
                };
                drop(turn);
                if next.is_some() {
                    self.inner.runtime.sleep(PAUSE).await;
                }
            }
        }
        true
    }

    /// Makes one commit, and returns where to continue.
    fn sweep_some(
        &self,
        lineage: Lineage,
        table: Table,
        from: Vec<u8>,
    ) -> Result<Option<Vec<u8>>, StoreError> {
        let Some(Span { from, to, .. }) = self.next_unheld(lineage, table, from)? else {
            return Ok(None);
        };
        let mut batch = self.inner.db.begin()?;
        let mut state = batch.lineage(lineage)?;
        let deleted = match table {
            Table::Records => state.delete_range(&from, to.as_deref(), AT_ONCE)?,
            Table::Chunks => state.delete_chunks(&from, to.as_deref(), AT_ONCE)?,
        };
        batch.commit()?;
        self.mark_changed();
        Ok(if deleted < AT_ONCE { to } else { Some(from) })
    }

    /// The keys that the next commit deletes.
    fn next_keys(&self, lineage: Lineage, table: Table, from: Vec<u8>) -> Option<Vec<Vec<u8>>> {
        let Span { from, to, .. } = self.next_unheld(lineage, table, from).ok()??;
        let view = self.inner.db.view().ok()?;
        match table {
            Table::Records => view.keys(lineage, &from, to.as_deref(), AT_ONCE).ok(),
            Table::Chunks => view.chunk_keys(lineage, &from, to.as_deref(), AT_ONCE).ok(),
        }
    }

    fn next_unheld(
        &self,
        lineage: Lineage,
        table: Table,
        mut from: Vec<u8>,
    ) -> Result<Option<Span>, StoreError> {
        let mut all = self.holdings()?;
        if planted!("sweep_takes_siblings") {
            all.clear();
        }
        let view = self.inner.db.view()?;
        loop {
            let mut first = match table {
                Table::Records => view.keys(lineage, &from, None, 1)?,
                Table::Chunks => view.chunk_keys(lineage, &from, None, 1)?,
            };
            match first.pop().map(|key| run_from(&all, lineage, &key)) {
                Some((false, span)) => return Ok(Some(span)),
                Some((true, Span { to: Some(to), .. })) => from = to,
                Some((true, _)) | None => return Ok(None),
            }
        }
    }
}
