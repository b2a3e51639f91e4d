//! Metadata changes in a client's own directories, without pauses, so that a killed mount has some still deferred.
//!
//! The changes follow from an ID. The final tree must be the result of a prefix of them, which includes all that fsync,
//! an unlock or another mount has confirmed. Without a kill, or unless metadata is deferred, it includes all that returned.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use anyhow::Result;
use parking_lot::Mutex;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::{Order, Work, Workload, faults};
use crate::client::Client;
use crate::log::Noted;

/// See the module.
pub(super) const PREFIX: Workload = Workload {
    name: "prefix",
    about: "bursts of metadata changes, of which a killed mount leaves a prefix",
    prepare: |_| (),
    work: |_| Box::new(Prefix),
    order: Order::Whole,
    finish,
};

/// Changes below one top-level directory.
const CHANGES: usize = 400;
const FILES_MAX: usize = 8;
const SUBDIRECTORIES: [&str; 2] = ["a", "b"];
const CURRENT: &str = "current";
const NEW_MODE: u32 = 0o1644;

/// The ID of the sequence that began last, and its mount.
static NEWEST: Mutex<(u64, u32)> = Mutex::new((0, 0));

/// A file is named after the index of the change that creates it.
enum Change {
    Mkdir(String),
    Create(String),
    Chmod(String, u32),
    Unlink(String),
    Replace(String, String),
}

/// By path: a file's mode and, if it replaced another, its content.
type State = BTreeMap<String, (u32, Vec<u8>)>;

fn content(path: &str) -> Vec<u8> {
    path.repeat(if path.ends_with('7') { 300 } else { 5 })
        .into_bytes()
}

fn changes(id: u64) -> Vec<Change> {
    let mut random = ChaCha8Rng::seed_from_u64(id);
    let dirs = SUBDIRECTORIES.map(|name| format!("{id}/{name}"));
    let mut changes = vec![Change::Mkdir(id.to_string())];
    changes.extend(dirs.clone().map(Change::Mkdir));
    let mut files = [Vec::new(), Vec::new()];
    for index in changes.len()..CHANGES {
        let which = random.random_range(0..dirs.len());
        let (dir, files) = (&dirs[which], &mut files[which]);
        let at = random.random_range(0..FILES_MAX);
        changes.push(match random.random_range(0..8) {
            _ if at >= files.len() => {
                files.push(format!("{dir}/{index}"));
                Change::Create(format!("{dir}/{index}"))
            }
            0 => Change::Replace(files.remove(at), format!("{dir}/{CURRENT}")),
            1..4 => Change::Unlink(files.remove(at)),
            _ => Change::Chmod(files[at].clone(), random.random_range(0..0o1000)),
        });
    }
    changes
}

impl Change {
    fn make(&self, root: &Path) -> Result<()> {
        match self {
            Self::Mkdir(path) => fs::create_dir(root.join(path))?,
            Self::Create(path) => {
                let mut file = File::options()
                    .write(true)
                    .create_new(true)
                    .mode(NEW_MODE)
                    .open(root.join(path))?;
                file.write_all(&content(path))?;
                nix::unistd::close(file)?;
            }
            Self::Chmod(path, mode) => {
                fs::set_permissions(root.join(path), Permissions::from_mode(*mode))?
            }
            Self::Unlink(path) => fs::remove_file(root.join(path))?,
            Self::Replace(from, to) => fs::rename(root.join(from), root.join(to))?,
        }
        Ok(())
    }

    fn apply(&self, state: &mut State) {
        match self {
            Self::Mkdir(path) => state.insert(path.clone(), (0, Vec::new())),
            Self::Create(path) => state.insert(path.clone(), (NEW_MODE, Vec::new())),
            Self::Chmod(path, mode) => state.insert(path.clone(), (*mode, Vec::new())),
            Self::Unlink(path) => state.remove(path),
            Self::Replace(from, to) => {
                let (mode, _) = state.remove(from).expect("only existing files are renamed");
                state.insert(to.clone(), (mode, content(from)))
            }
        };
    }

    /// Sometimes makes this and all earlier changes durable. Returns whether it did.
    fn confirm(&self, root: &Path, random: &mut ChaCha8Rng) -> Result<bool> {
        let Self::Chmod(path, _) = self else {
            return Ok(false);
        };
        let path = root.join(path);
        match random.random_range(0..40) {
            0 => File::open(path)?.sync_all()?,
            1 => File::open(path.with_file_name("."))?.sync_all()?,
            2 => {
                let file = File::open(path)?;
                file.lock()?;
                file.unlock()?;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

/// Records that the first `count` changes of a sequence have returned, or are durable.
fn record(client: &Client, id: u64, count: usize, is_durable: bool) {
    client.promise(serde_json::json!([id, client.mount().0, count, is_durable]).to_string());
}

/// Lists a directory that another mount is changing.
fn observe(client: &Client) -> Result<()> {
    let (id, mount) = *NEWEST.lock();
    let dir = client.path.join(id.to_string()).join(SUBDIRECTORIES[0]);
    if mount != client.mount().0 && dir.try_exists()? {
        for entry in fs::read_dir(dir)? {
            if let Ok(index) = entry?.file_name().to_string_lossy().parse::<usize>() {
                record(client, id, index + 1, true);
            }
        }
    }
    Ok(())
}

struct Prefix;

impl Work for Prefix {
    fn step(&mut self, client: &mut Client, random: &mut ChaCha8Rng) {
        let id = client.unique();
        // A recalled directory is not deferred for a while, so most sequences go unobserved.
        if random.random_ratio(1, 5) {
            client.attempt(|| observe(client));
        }
        *NEWEST.lock() = (id, client.mount().0);
        for (index, change) in changes(id).iter().enumerate() {
            let make = || {
                change.make(&client.path)?;
                record(client, id, index + 1, false);
                if change.confirm(&client.path, random)? {
                    record(client, id, index + 1, true);
                }
                Ok(())
            };
            if client.is_over() || client.attempt(make).is_none() {
                return;
            }
        }
    }
}

fn read_state(root: &Path, name: String, state: &mut State) -> Result<()> {
    let path = root.join(&name);
    if !path.try_exists()? {
        return Ok(());
    }
    let metadata = fs::metadata(&path)?;
    if metadata.is_dir() {
        for entry in fs::read_dir(&path)? {
            read_state(
                root,
                format!("{name}/{}", entry?.file_name().display()),
                state,
            )?;
        }
        state.insert(name, (0, Vec::new()));
    } else {
        let bytes = if name.ends_with(CURRENT) {
            fs::read(&path)?
        } else {
            Vec::new()
        };
        state.insert(name, (metadata.permissions().mode() & 0o7777, bytes));
    }
    Ok(())
}

/// The length of the longest prefix, of at most `most` changes, that results in `found`.
fn surviving(id: u64, most: usize, found: &State) -> Option<usize> {
    let (mut state, mut longest) = (State::new(), found.is_empty().then_some(0));
    for (index, change) in changes(id).iter().enumerate().take(most) {
        change.apply(&mut state);
        if state == *found {
            longest = Some(index + 1);
        }
    }
    longest
}

fn finish(client: &mut Client, noted: &Noted) -> Vec<String> {
    let mut sequences: BTreeMap<u64, (usize, usize)> = BTreeMap::new();
    for (_, text) in &noted.promises {
        let (id, mount, count, is_durable): (u64, u32, usize, bool) =
            serde_json::from_str(text).expect("`record` wrote it");
        let (required, returned) = sequences.entry(id).or_default();
        *returned = count.max(*returned);
        if is_durable
            || noted
                .history
                .tail_losses()
                .iter()
                .all(|loss| loss.client.0 != mount)
        {
            *required = count.max(*required);
        }
    }
    if sequences.is_empty() {
        client.violation("no change was acknowledged");
    }
    let mut lost = 0;
    for (id, (required, returned)) in sequences {
        let mut found = State::new();
        client.attempt(|| read_state(&client.path, id.to_string(), &mut found));
        // One more change may have been in flight.
        match surviving(id, returned + 1, &found) {
            Some(count) if count >= required => lost += returned.saturating_sub(count),
            Some(count) => client.violation(&format!(
                "directory {id} has {count} of {required} durable changes"
            )),
            None => {
                let files: Vec<_> = found
                    .iter()
                    .map(|(path, (mode, bytes))| (path, mode, bytes.len()))
                    .collect();
                client.violation(&format!(
                    "directory {id} is no prefix of its {returned} changes: {files:?}"
                ));
            }
        }
    }
    if lost > 0 {
        println!("killed mounts lost {lost} deferred changes");
    }
    faults(&client.noted())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_or_an_empty_replacement_is_no_prefix() {
        let mut state = State::new();
        changes(1)
            .iter()
            .for_each(|change| change.apply(&mut state));
        assert_eq!(surviving(1, CHANGES, &state), Some(CHANGES));
        assert_eq!(surviving(1, CHANGES / 2, &state), None);
        let mut gap = state.clone();
        changes(1)[3].apply(&mut gap);
        assert_eq!(surviving(1, CHANGES, &gap), None);
        state.get_mut("1/a/current").unwrap().1.clear();
        assert_eq!(surviving(1, CHANGES, &state), None);
    }
}
