//! Files written as `cp` and editors write them: through the page cache, and mostly without fsync.
//!
//! A living mount loses none of them. A file that is replaced by rename is one whole version, also if its mount is killed.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::{Accepted, Order, Work, Workload, common_findings};
use crate::client::Client;
use crate::log::Noted;

/// See the module.
pub(super) const BUFFERED: Workload = Workload {
    name: "buffered",
    about: "files written and replaced through the page cache, mostly without fsync",
    prepare: |client| {
        for slot in 0..SLOTS {
            client.attempt(|| write(&client.path.join(slot_name(slot)), 0, true));
        }
    },
    work: |_| Box::new(Buffered),
    order: Order::Whole,
    finish,
};

/// How many names are replaced by rename. Each client replaces one, and checks it first.
const SLOTS: usize = 32;
/// Between two files of a client, so that a run fits on the small disks of the `full` nemesis.
const PAUSE: Duration = Duration::from_millis(80);

struct Buffered;

fn slot_name(slot: usize) -> String {
    format!("current-{slot}")
}

/// The content of the file `id`: its ID, then random bytes. Most files are stored inline, some in chunks.
fn content(id: u64) -> Vec<u8> {
    let mut random = ChaCha8Rng::seed_from_u64(id);
    let most = if random.random_ratio(1, 16) {
        200_000
    } else {
        6_000
    };
    let mut bytes = vec![0; random.random_range(0..most)];
    random.fill(&mut bytes[..]);
    [&id.to_le_bytes()[..], &bytes].concat()
}

fn is_whole(bytes: &[u8]) -> bool {
    bytes
        .first_chunk()
        .is_some_and(|id| bytes == content(u64::from_le_bytes(*id)))
}

fn write(path: &Path, id: u64, sync: bool) -> Result<()> {
    let mut file = File::create_new(path)?;
    for piece in content(id).chunks(30_000) {
        file.write_all(piece)?;
    }
    if sync {
        file.sync_all()?;
    }
    // Dropping the file would hide an error of close(2).
    Ok(nix::unistd::close(file)?)
}

fn check_slot(client: &Client, slot: usize) {
    let name = slot_name(slot);
    let bytes = client.attempt(|| Ok(fs::read(client.path.join(&name))?));
    if let Some(bytes) = bytes.filter(|bytes| !is_whole(bytes)) {
        client.violation(&format!(
            "{name} is no whole version: {} bytes",
            bytes.len()
        ));
    }
}

impl Work for Buffered {
    fn step(&mut self, client: &mut Client, random: &mut ChaCha8Rng) {
        let (id, is_synced) = (client.unique(), random.random_ratio(1, 8));
        let path = client.path.join(id.to_string());
        if random.random_ratio(1, 3) {
            let slot = client.number % SLOTS;
            check_slot(client, slot);
            client.attempt(|| {
                write(&path, id, false)?;
                Ok(fs::rename(&path, client.path.join(slot_name(slot)))?)
            });
        } else if client.attempt(|| write(&path, id, is_synced)).is_some() {
            Accepted { id, is_synced }.record(client);
        }
        client.rest(PAUSE);
    }
}

fn finish(client: &mut Client, noted: &Noted) -> Vec<String> {
    (0..SLOTS).for_each(|slot| check_slot(client, slot));
    for id in Accepted::required(noted) {
        match fs::read(client.path.join(id.to_string())) {
            Ok(bytes) if bytes == content(id) => {}
            Ok(bytes) => client.violation(&format!("file {id} is wrong: {} bytes", bytes.len())),
            Err(error) => client.violation(&format!("cannot read file {id}: {error}")),
        }
    }
    common_findings(&client.noted())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_short_or_changed_file_is_no_version() {
        let mut bytes = content(7);
        assert!(is_whole(&bytes));
        assert!(!is_whole(&[]) && !is_whole(&bytes[..bytes.len() - 1]));
        *bytes.last_mut().unwrap() ^= 1;
        assert!(!is_whole(&bytes));
    }
}
