//! A linked list in one file: records are appended with O_APPEND and linked through a shared mapping, under a lock.
//!
//! The link is stored in the page that the append has just extended, so a stale page on any machine destroys a record.
//! Each transaction is a process of its own, because a killed mount turns an access to its mapping into SIGBUS.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use memmap2::MmapMut;
use polyfs_processes as processes;
use rand_chacha::ChaCha8Rng;

use super::{Accepted, Order, Work, Workload, common_findings};
use crate::client::Client;
use crate::log::Noted;

/// See the module.
pub(super) const MMAP: Workload = Workload {
    name: "mmap",
    about: "records appended under a lock and linked through a shared mapping",
    prepare: |client| {
        client.attempt(|| {
            let mut file = File::create_new(client.path.join(NAME))?;
            file.write_all(&record(1, 0))?;
            Ok(file.sync_all()?)
        });
    },
    work: |_| Box::new(Mmap),
    order: Order::Whole,
    finish,
};

const NAME: &str = "list";
const LIMIT: Duration = Duration::from_secs(60);

struct Mmap;

/// A record is its ID and the ID of its successor, or 0 until it is linked to one.
fn record(id: u64, next: u64) -> Vec<u8> {
    [id, next].map(u64::to_le_bytes).concat()
}

/// Appends the record `id` and links its predecessor to it, both durably.
pub(crate) fn transaction(path: &Path, id: u64) -> Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let mut appender = File::options().append(true).open(path)?;
    file.lock()?;
    #[expect(unsafe_code, reason = "the workload tests shared mappings")]
    // SAFETY: every writer takes the lock that this process holds, and the file never shrinks.
    let mut mapping = unsafe { MmapMut::map_mut(&file)? };
    let link = mapping.last_chunk_mut::<8>().context("the list is empty")?;
    // This read also caches the page before the append.
    ensure!(*link == [0; 8], "the last record links to a lost one");
    appender.write_all(&record(id, 0))?;
    appender.sync_all()?;
    *link = id.to_le_bytes();
    Ok(mapping.flush()?)
}

impl Work for Mmap {
    fn step(&mut self, client: &mut Client, _: &mut ChaCha8Rng) {
        let id = client.unique();
        let mut command = processes::command(format!("/proc/{}/exe", std::process::id()));
        command
            .arg("mmap-step")
            .arg(client.path.join(NAME))
            .arg(id.to_string());
        if client
            .attempt(|| processes::check("mmap-step", &mut command, LIMIT))
            .is_some()
        {
            Accepted {
                id,
                is_synced: true,
            }
            .record(client);
        }
    }
}

/// The IDs of the records that their predecessor links to.
fn linked(list: &[u8]) -> Result<BTreeSet<u64>> {
    ensure!(list.len().is_multiple_of(16), "the last record is torn");
    let (mut ids, mut expected) = (BTreeSet::new(), 0);
    let (records, _) = list.as_chunks::<8>().0.as_chunks::<2>();
    for (index, fields) in records.iter().enumerate() {
        let [id, next] = fields.map(u64::from_le_bytes);
        ensure!(id != 0, "record {index} is zeroed");
        if expected != 0 {
            ensure!(id == expected, "record {index} is {id}, not {expected}");
            ids.insert(id);
        }
        expected = next;
    }
    ensure!(expected == 0, "the last record links to a lost one");
    Ok(ids)
}

fn finish(client: &mut Client, noted: &Noted) -> Vec<String> {
    let check = || {
        let ids = linked(&fs::read(client.path.join(NAME))?)?;
        let lost = Accepted::required(noted)
            .filter(|id| !ids.contains(id))
            .count();
        ensure!(lost == 0, "{lost} acknowledged records or links are lost");
        Ok(())
    };
    let mut findings = common_findings(noted);
    findings.extend(check().err().map(|error| format!("final list: {error}")));
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_links_and_overwritten_records_are_found() {
        let of = |link, id| linked(&[record(1, link), record(id, 0)].concat()).ok();
        assert_eq!(of(2, 2), Some([2].into()));
        assert_eq!(of(0, 2), Some([].into()));
        assert_eq!(of(2, 0), None);
        assert_eq!(of(2, 3), None);
    }
}
