//! The inodes and bytes of each volume in a replica's state.
//!
//! They are counted once, on first use, and then updated with every applied batch. Nothing is stored or replicated, so
//! accounting costs no write and cannot drift across a restart.

use std::sync::Arc;

use parking_lot::Mutex;
use polyfs_net::runtime::{Lane, Runtime};
use polyfs_region::{budgeted_inline_bytes, inode_usage};
use polyfs_schema::records::key::{self, Kind};
use polyfs_schema::volume::Tally;
use polyfs_store::disk::Dir;
use polyfs_store::state::{StateView, StoreError};

use super::holding::Holding;
use super::state::{GroupState, Scan};

/// Records read at once.
const AT_ONCE: usize = 1024;

/// One replica's counter.
#[derive(Debug, Default)]
pub struct Inodes(Mutex<Count>);

#[derive(Debug, Default)]
struct Count {
    /// Until the scan is complete, only the changes since its view was taken.
    tally: Tally,
    is_begun: bool,
    is_complete: bool,
    /// Identifies the one scan whose result still applies.
    scan: u64,
}

impl Inodes {
    /// Reads the tally, if the scan is complete.
    pub fn read<T>(&self, read: impl FnOnce(&Tally) -> T) -> Option<T> {
        let count = self.0.lock();
        count.is_complete.then(|| read(&count.tally))
    }

    /// A batch was committed. The caller has the store's turn.
    pub(super) fn changed(&self, by: &Tally) {
        self.0.lock().tally.merge(by);
    }

    /// A snapshot or a split replaced the state: it must be counted again.
    pub(super) fn forget(&self) {
        self.reset(false);
    }

    fn reset(&self, is_begun: bool) -> u64 {
        let mut count = self.0.lock();
        *count = Count {
            is_begun,
            scan: count.scan + 1,
            ..Count::default()
        };
        count.scan
    }

    fn complete(&self, scan: u64, found: &Tally) {
        let mut count = self.0.lock();
        if count.scan == scan {
            count.tally.merge(found);
            count.is_complete = true;
        }
    }
}

impl<R: Runtime> GroupState<R> {
    /// How many inodes it holds; `None` until they are counted.
    #[must_use]
    pub fn inodes(&self) -> Option<u64> {
        self.inode_counter()
            .read(|tally| tally.volumes().map(|(_, usage)| usage.files).sum())
    }

    /// Whether it has used up its budget for inline files, or has yet to count them.
    #[must_use]
    pub fn is_inline_full(&self) -> bool {
        self.inode_counter().read(Tally::is_inline_full) != Some(false)
    }

    /// The counter. The first call starts the scan.
    pub fn inode_counter(&self) -> &Arc<Inodes> {
        let was_begun = std::mem::replace(&mut self.inodes.0.lock().is_begun, true);
        if !was_begun {
            let state = self.clone();
            self.log.runtime().spawn(async move {
                if let Err(error) = state.count_inodes().await {
                    state.log.health().store_failed(state.group, &error);
                }
            });
        }
        &self.inodes
    }

    async fn count_inodes(&self) -> Result<(), StoreError> {
        let _scanning = self.shared.scan_turn(Scan::Inodes).await;
        let (view, holding, scan) = {
            let _turn = self.shared.turn().await;
            (
                self.shared.db().view()?,
                self.holding(),
                self.inodes.reset(true),
            )
        };
        let counted = self
            .log
            .runtime()
            .blocking(Lane::Read, move || count(&view, holding));
        let counted = counted.await?;
        self.inodes.complete(scan, &counted);
        Ok(())
    }
}

fn count<D: Dir>(view: &StateView<D>, holding: Holding) -> Result<Tally, StoreError> {
    let (mut from, to) = key::all_of(Kind::Inode);
    let mut tally = Tally::default();
    loop {
        let rows = holding.scan(view, (&from, Some(&to)), AT_ONCE)?;
        let Some((last, _)) = rows.last() else {
            return Ok(tally);
        };
        for (_, record) in &rows {
            tally.replace(None, Some(inode_usage(record)));
            tally.replace_inline(0, budgeted_inline_bytes(record));
        }
        from.clone_from(last);
        from.push(0);
    }
}
