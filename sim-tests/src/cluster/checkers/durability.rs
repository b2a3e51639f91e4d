//! What fsync has acknowledged survives, and no byte is invented (P9, P10): of writes that are too large for a search of orders.
//!
//! Owns these writes and what was promised of them. They go to extents, cross chunks, and fill logs and snapshots. Every
//! page says which file, place and write it is of; it must be wholly of the last write that was synced, or of the one after.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::channel::oneshot;
use parking_lot::Mutex;
use polyfs_collections::SortedMap;
use polyfs_driver::ClientHandle;
use polyfs_net::Runtime as _;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::error::FsError;
use polyfs_schema::limits::PAGE_BYTES;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::Call;

use crate::file::File;
use crate::workload::{Seat, ask};

/// Writes begin within so many pages, two chunks.
const FILE_PAGES: usize = 512;
/// Pages of one write at most.
const WRITE_PAGES: usize = 64;
/// Writes to one file.
const WRITES: u8 = 10;
/// Between two of them at most, in milliseconds.
const PAUSE: u64 = 1_500;

/// What was promised of all files. Clones are the same.
#[derive(Clone, Default)]
pub(in crate::cluster) struct Promises(Arc<Mutex<Known>>);

#[derive(Default)]
struct Known {
    /// By name.
    files: SortedMap<u64, Promise>,
    /// The acknowledged length of the copy of each of these files.
    copies: SortedMap<u64, usize>,
    broken: Vec<String>,
    errors: Vec<(Seat, FsError)>,
    /// A fault waits for an unsynced file.
    unsynced_wanted: Option<oneshot::Sender<()>>,
}

#[derive(Clone, Default)]
struct Promise {
    /// The last write to each page that was synced; 0: none.
    synced: Vec<u8>,
    /// The write after it, which may be there or not.
    begun: (Range<usize>, u8),
}

fn page(file: u64, number: usize, write: u8) -> Vec<u8> {
    let stamp = match write {
        0 => 0,
        _ => file << 24 | (number as u64) << 8 | u64::from(write),
    };
    stamp.to_be_bytes().repeat(PAGE_BYTES / 8)
}

impl Promise {
    fn keep(&mut self) {
        let (pages, write) = self.begun.clone();
        self.synced.resize(self.synced.len().max(pages.end), 0);
        self.synced[pages].fill(write);
    }

    fn broken_by(&self, file: u64, content: &[u8]) -> Option<String> {
        let (least, (begun, next)) = (self.synced.len(), &self.begun);
        let sizes = least * PAGE_BYTES..=least.max(begun.end) * PAGE_BYTES;
        if !sizes.contains(&content.len()) {
            let size = content.len();
            return Some(format!(
                "a synced file has another size: {file} has {size}, not {sizes:?}"
            ));
        }
        content.chunks(PAGE_BYTES).enumerate().find_map(|(number, found)| {
            let synced = self.synced.get(number).copied().unwrap_or(0);
            let is_of = |write| found == page(file, number, write);
            let is_right = is_of(synced) || begun.contains(&number) && is_of(*next);
            (!is_right).then(|| format!(
                "a synced file has other bytes: page {number} of {file} is of write {:?}, not {synced}",
                (0..=WRITES).find(|write| is_of(*write))
            ))
        })
    }
}

impl Promises {
    /// Writes one file after the other for as long as the mount lives, and removes most of them again.
    pub(in crate::cluster) async fn make(
        self,
        runtime: SimRuntime,
        client: ClientHandle,
        seat: Seat,
        dir: Ino,
    ) {
        loop {
            let name = runtime.random();
            if let Err(error) = self.one(&runtime, &client, dir, name).await {
                self.0.lock().errors.push((seat, error));
                runtime.sleep(Duration::from_millis(PAUSE)).await;
            }
        }
    }

    /// Asks for a file that is written and closed but not synced.
    pub(in crate::cluster) fn request_unsynced(&self, written: oneshot::Sender<()>) {
        self.0.lock().unsynced_wanted = Some(written);
    }

    /// Serves those requests. The mount lives on and no other writes the file, so it must survive like a synced one (P8).
    pub(in crate::cluster) async fn write_unsynced(
        self,
        runtime: SimRuntime,
        client: ClientHandle,
        dir: Ino,
    ) {
        loop {
            runtime.sleep(Duration::from_millis(PAUSE)).await;
            let Some(written) = self.0.lock().unsynced_wanted.take() else {
                continue;
            };
            let name = runtime.random();
            let pages: Vec<_> = (0..FILE_PAGES)
                .map(|number| page(name, number, 1))
                .collect();
            let write = async {
                let file = File::open(&client, dir, &name.to_string()).await?;
                file.write(0, pages.concat()).await?;
                file.close().await
            };
            write.await.expect("the outage has not begun yet");
            self.0.lock().files.entry(name).or_default().synced = vec![1; FILE_PAGES];
            let _ = written.send(());
        }
    }

    async fn one(
        &self,
        runtime: &SimRuntime,
        client: &ClientHandle,
        dir: Ino,
        name: u64,
    ) -> Result<(), FsError> {
        let below = |bound: usize| usize::try_from(runtime.random() % bound as u64).expect("few");
        let file = File::open(client, dir, &name.to_string()).await?;
        for write in 1..=WRITES {
            let first = below(FILE_PAGES);
            let pages = first..first + 1 + below(WRITE_PAGES);
            let data: Vec<_> = pages
                .clone()
                .map(|number| page(name, number, write))
                .collect();
            self.0.lock().files.entry(name).or_default().begun = (pages, write);
            file.save(first * PAGE_BYTES, data.concat()).await?;
            self.0.lock().files.entry(name).or_default().keep();
            runtime
                .sleep(Duration::from_millis(runtime.random() % PAUSE))
                .await;
        }
        self.compare(name, file).await?;
        if below(3) > 0 {
            self.0.lock().files.remove(&name);
            let name = name.to_string().into();
            ask(client, Call::Unlink { dir, name }).await?;
        } else {
            self.copy(runtime, client, dir, name).await?;
        }
        Ok(())
    }

    /// Copies a finished file between the nodes, until the client falls back. Unaligned steps with pauses meet more faults.
    async fn copy(
        &self,
        runtime: &SimRuntime,
        client: &ClientHandle,
        dir: Ino,
        name: u64,
    ) -> Result<(), FsError> {
        let source = File::open(client, dir, &name.to_string()).await?;
        let target = File::open(client, dir, &format!("{name}.copy")).await?;
        let mut copied = 0;
        loop {
            self.0.lock().copies.insert(name, copied);
            runtime
                .sleep(Duration::from_millis(runtime.random() % PAUSE))
                .await;
            let len = (64 << 10) + runtime.random() % (512 << 10);
            match target.copy_from(&source, copied, len).await {
                Ok(0) | Err(FsError::Unsupported) => break,
                bytes => copied += bytes?,
            }
        }
        source.close().await?;
        target.close().await
    }

    pub(in crate::cluster) fn has_copied(&self) -> bool {
        self.0.lock().copies.values().any(|copied| *copied > 0)
    }

    async fn compare(&self, name: u64, file: File<'_>) -> Result<(), FsError> {
        let content = file.content().await?;
        let broken = self.0.lock().files[&name].broken_by(name, &content);
        self.0.lock().broken.extend(broken);
        file.close().await
    }

    /// Reads all of them, when nothing goes wrong any more.
    pub(in crate::cluster) async fn read_back(
        &self,
        client: &ClientHandle,
        dir: Ino,
    ) -> Result<(), FsError> {
        let names: Vec<u64> = self.0.lock().files.keys().copied().collect();
        for name in names {
            let file = File::open(client, dir, &name.to_string()).await?;
            let copied = self.0.lock().copies.get(&name).copied();
            if let Some(copied) = copied {
                // Even an interrupted copy is a prefix: its size is committed after its data.
                let copy = File::open(client, dir, &format!("{name}.copy")).await?;
                let content = copy.content().await?;
                if content.len() < copied || !file.content().await?.starts_with(&content) {
                    self.0
                        .lock()
                        .broken
                        .push(format!("a copy differs from its source: {name}"));
                }
                copy.close().await?;
            }
            self.compare(name, file).await?;
        }
        Ok(())
    }

    /// What was not kept, and calls that failed though their mount has not lost its leases.
    pub(in crate::cluster) fn broken(&self, may_lose_leases: impl Fn(Seat) -> bool) -> Vec<String> {
        let known = self.0.lock();
        let errors = known.errors.iter();
        let errors =
            errors.filter(|(seat, error)| *error != FsError::Io || !may_lose_leases(*seat));
        let errors =
            errors.map(|(seat, error)| format!("a large write failed: {error}, at {seat:?}"));
        known.broken.iter().cloned().chain(errors).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_is_of_the_last_synced_write_or_of_the_next() {
        let promise = Promise {
            synced: vec![0, 2],
            begun: (1..3, 3),
        };
        let content = |writes: &[u8]| -> Vec<u8> {
            let pages = writes.iter().enumerate();
            pages
                .flat_map(|(number, write)| page(7, number, *write))
                .collect()
        };
        let holds = |writes: &[u8]| promise.broken_by(7, &content(writes)).is_none();
        assert!(holds(&[0, 2]) && holds(&[0, 3]) && holds(&[0, 2, 3]));
        assert!(!holds(&[0, 1]), "an older write");
        assert!(!holds(&[0]) && !holds(&[0, 2, 3, 0]), "another size");
        assert!(!holds(&[3, 2]), "where nobody wrote");
        assert!(
            promise.broken_by(8, &content(&[0, 2])).is_some(),
            "of another file"
        );
        let mut torn = content(&[0, 2]);
        torn[2 * PAGE_BYTES - 1] = 3;
        assert!(promise.broken_by(7, &torn).is_some());
    }
}
