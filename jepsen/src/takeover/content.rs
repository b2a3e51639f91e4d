//! The files of the volume: a log that all writers append to, and one head for each, which it overwrites in place.
//!
//! An append changes metadata and data. An overwrite changes only data, so it tests the fence of the data regions alone.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

const LOG: &str = "log";
const HEAD_PREFIX: &str = "head-";
const RECORD_BYTES: usize = 1024;
/// Too large to be stored with the inode.
const HEAD_BYTES: usize = 40 * RECORD_BYTES;

/// One write. Its bytes repeat these two numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Record {
    /// The number of its mount, in the order in which the cluster admitted them, from 1.
    pub(super) epoch: u32,
    /// Its number within the epoch, from 1.
    pub(super) sequence: u32,
}

impl Record {
    fn encode(self, len: usize) -> Vec<u8> {
        let word = u64::from(self.epoch) << 32 | u64::from(self.sequence);
        word.to_be_bytes().repeat(len / 8)
    }

    /// `None` for a hole, which a failed write may leave.
    fn decode(bytes: &[u8]) -> io::Result<Option<Self>> {
        let number = |at: usize| Some(u32::from_be_bytes(*bytes.get(at..)?.first_chunk()?));
        let record = (number(0).zip(number(4))).map(|(epoch, sequence)| Self { epoch, sequence });
        match record.filter(|it| it.encode(RECORD_BYTES) == bytes) {
            Some(record) => Ok((record.epoch > 0).then_some(record)),
            None => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "a record is torn",
            )),
        }
    }
}

/// What a mount shows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Content {
    pub(super) log: Vec<Record>,
    /// The sequence number in each epoch's head; 0 if it is empty.
    pub(super) heads: BTreeMap<u32, u32>,
}

impl Content {
    /// Reads the volume at a mount point. A torn record is [`io::ErrorKind::InvalidData`].
    pub(super) fn read(point: &Path) -> io::Result<Self> {
        let mut content = Self::default();
        for entry in std::fs::read_dir(point)? {
            let entry = entry?;
            let (name, bytes) = (entry.file_name(), std::fs::read(entry.path())?);
            let records = bytes.chunks(RECORD_BYTES).map(Record::decode);
            let records = records
                .collect::<io::Result<Vec<_>>>()?
                .into_iter()
                .flatten();
            let epoch = name
                .to_str()
                .and_then(|it| it.strip_prefix(HEAD_PREFIX)?.parse().ok());
            match epoch {
                Some(epoch) => {
                    let sequence = records.map(|it| it.sequence).min();
                    content.heads.insert(epoch, sequence.unwrap_or(0));
                }
                None => content.log.extend(records),
            }
        }
        Ok(content)
    }
}

/// The open files of one writer.
pub(super) struct Files {
    log: File,
    head: File,
}

impl Files {
    pub(super) fn open(point: &Path, epoch: u32) -> io::Result<Self> {
        Ok(Self {
            log: OpenOptions::new()
                .append(true)
                .create(true)
                .open(point.join(LOG))?,
            head: File::create_new(point.join(format!("{HEAD_PREFIX}{epoch}")))?,
        })
    }

    pub(super) fn write(&mut self, record: Record) -> io::Result<()> {
        self.log.write_all(&record.encode(RECORD_BYTES))?;
        self.head.write_all_at(&record.encode(HEAD_BYTES), 0)
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.head.sync_data()?;
        self.log.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_whole_a_hole_or_torn() {
        let record = Record {
            epoch: 2,
            sequence: 7,
        };
        let mut bytes = record.encode(RECORD_BYTES);
        assert_eq!(Record::decode(&bytes).unwrap(), Some(record));
        assert_eq!(Record::decode(&[0; RECORD_BYTES]).unwrap(), None);
        assert!(Record::decode(&bytes[..512]).is_err());
        bytes[RECORD_BYTES - 1] = 8;
        assert!(Record::decode(&bytes).is_err());
    }
}
