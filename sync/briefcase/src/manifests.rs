//! The numbered manifests: a log of deltas, and checkpoints that repeat the state before them.
//!
//! A manifest counts once its empty marker file exists. That distinguishes a torn write from damage without a rename,
//! which FAT does not make atomic.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use polyfs_collections::SortedSet;

use crate::keys::Keys;
use crate::medium::{Area, Medium};
use crate::record::{Digest, Manifest, Record};

const AREA: Area = Area::Manifests;
const MARKER: &str = ".ok";
/// FAT32's largest file.
const FILE_BYTES_MAX: u64 = u32::MAX as u64;

fn name(number: u64) -> String {
    format!("{number:08}")
}

fn marker(number: u64) -> String {
    name(number) + MARKER
}

fn mac(key: &[u8; 32], number: u64, bytes: &[u8]) -> blake3::Hash {
    blake3::Hasher::new_keyed(key)
        .update(&number.to_le_bytes())
        .update(bytes)
        .finalize()
}

/// An authenticated manifest file.
pub(crate) struct Envelope {
    is_checkpoint: bool,
    ciphertext: Vec<u8>,
    tag: Digest,
}

pub(crate) enum Defect {
    Truncated,
    Changed,
}

pub(crate) fn authenticate(key: &[u8; 32], number: u64, file: &[u8]) -> Result<Envelope, Defect> {
    let (header, rest) = file.split_first_chunk::<9>().ok_or(Defect::Truncated)?;
    let (header_tag, rest) = rest.split_first_chunk::<32>().ok_or(Defect::Truncated)?;
    if mac(key, number, header) != *header_tag {
        return Err(Defect::Changed);
    }
    let [kind, length @ ..] = *header;
    let (ciphertext, tag) = rest.split_last_chunk::<32>().ok_or(Defect::Truncated)?;
    if (ciphertext.len() as u64) < u64::from_le_bytes(length) {
        return Err(Defect::Truncated);
    }
    if mac(key, number, &file[..file.len() - tag.len()]) != *tag {
        return Err(Defect::Changed);
    }
    Ok(Envelope {
        is_checkpoint: kind == 1,
        ciphertext: ciphertext.to_vec(),
        tag: Digest(*tag),
    })
}

pub(crate) struct Manifests {
    medium: Arc<dyn Medium>,
    keys: Arc<Keys>,
    /// The numbers that have a file or marker.
    present: SortedSet<u64>,
    /// Those of interrupted or failed writes. They go before the next write, so that they can never count.
    abandoned: Vec<u64>,
    /// The newest checkpoint.
    checkpoint: u64,
    /// The tag of the newest delta.
    head: Digest,
    /// The deltas since the newest checkpoint.
    deltas: usize,
}

impl Manifests {
    pub(crate) fn new(medium: Arc<dyn Medium>, keys: Arc<Keys>) -> Self {
        Self {
            medium,
            keys,
            present: SortedSet::new(),
            abandoned: Vec::new(),
            checkpoint: 0,
            head: Digest::default(),
            deltas: 0,
        }
    }

    /// Returns the records of the newest intact checkpoint and of each delta that continues it, and the damaged files.
    pub(crate) fn load(&mut self) -> io::Result<(Vec<Vec<Record>>, Vec<String>)> {
        let names = SortedSet::from_iter(self.medium.list(AREA)?);
        let number = |name: &String| {
            name.trim_end_matches(MARKER)
                .parse::<u32>()
                .ok()
                .map(u64::from)
        };
        self.present = names.iter().filter_map(number).collect();
        let committed: Vec<u64>;
        (committed, self.abandoned) = self
            .present
            .iter()
            .partition(|&&number| names.contains(&marker(number)));
        let (mut chain, mut damaged) = (Vec::new(), Vec::new());
        for &number in &committed {
            let file = self.medium.read(AREA, &name(number), FILE_BYTES_MAX)?;
            match authenticate(&self.keys.manifest_mac, number, &file) {
                Ok(envelope) if envelope.is_checkpoint => chain = vec![(number, envelope)],
                Ok(_) if chain.is_empty() => {}
                Ok(envelope) => chain.push((number, envelope)),
                // The stick has acknowledged a sync too early.
                Err(Defect::Truncated) if committed.last() == Some(&number) => {
                    tracing::warn!(
                        number,
                        "the newest manifest is incomplete; using the previous one"
                    );
                    self.abandoned.push(number);
                }
                Err(_) => damaged.push(name(number)),
            }
        }
        if chain.is_empty() {
            let message = "its manifests are damaged or missing, or belong to another key; use a copy, or start a new briefcase";
            return Err(io::Error::new(ErrorKind::InvalidData, message));
        }
        let mut batches = Vec::new();
        for (number, envelope) in chain {
            let manifest = Manifest::decode(&self.keys.decrypt(&envelope.ciphertext)?)?;
            if envelope.is_checkpoint {
                (self.checkpoint, self.head) = (number, manifest.follows);
            } else if manifest.follows == self.head {
                (self.head, self.deltas) = (envelope.tag, self.deltas + 1);
            } else {
                tracing::warn!(
                    number,
                    "a manifest is missing or damaged; the changes from this one on are unusable"
                );
                damaged.push(name(number - 1));
                break;
            }
            batches.push(manifest.records);
        }
        damaged.dedup();
        Ok((batches, damaged))
    }

    pub(crate) fn deltas(&self) -> usize {
        self.deltas
    }

    /// Commits a delta. It may be repeated after a failure.
    pub(crate) fn append(&mut self, records: Vec<Record>) -> io::Result<()> {
        self.head = self.write(false, records)?.1;
        self.deltas += 1;
        Ok(())
    }

    /// Writes the committed state in full, and removes what precedes the previous checkpoint.
    pub(crate) fn checkpoint(&mut self, records: Vec<Record>) -> io::Result<()> {
        let (number, _) = self.write(true, records)?;
        self.abandoned.extend(self.present.range(..self.checkpoint));
        (self.checkpoint, self.deltas) = (number, 0);
        self.remove_abandoned()
    }

    fn write(&mut self, is_checkpoint: bool, records: Vec<Record>) -> io::Result<(u64, Digest)> {
        self.remove_abandoned()?;
        let number = self.present.last().map_or(1, |last| last + 1);
        let ciphertext = self.keys.encrypt(
            &Manifest {
                follows: self.head,
                records,
            }
            .encode(),
        )?;
        let mut file = vec![u8::from(is_checkpoint)];
        file.extend((ciphertext.len() as u64).to_le_bytes());
        file.extend(*mac(&self.keys.manifest_mac, number, &file).as_bytes());
        file.extend(ciphertext);
        let tag = Digest(mac(&self.keys.manifest_mac, number, &file).into());
        file.extend(tag.0);
        if file.len() as u64 > FILE_BYTES_MAX || u32::try_from(number).is_err() {
            return Err(ErrorKind::FileTooLarge.into());
        }
        self.present.insert(number);
        self.abandoned.push(number);
        for (name, bytes) in [(name(number), &file[..]), (marker(number), &[])] {
            self.medium.create(AREA, &name, bytes)?;
            self.medium.sync(AREA)?;
        }
        self.abandoned.clear();
        Ok((number, tag))
    }

    pub(crate) fn remove_abandoned(&mut self) -> io::Result<()> {
        if self.abandoned.is_empty() {
            return Ok(());
        }
        // A marker without its manifest would look like damage.
        for file in [marker, name] {
            for &number in &self.abandoned {
                self.medium.remove(AREA, &file(number))?;
            }
            self.medium.sync(AREA)?;
        }
        for number in self.abandoned.drain(..) {
            self.present.remove(&number);
        }
        Ok(())
    }
}
