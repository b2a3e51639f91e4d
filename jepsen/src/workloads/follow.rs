//! A log that all clients append to (O_APPEND) and follow through the page cache, as `tail -f` does.
//!
//! No reader sees bytes that were not written, and each record is in the log once.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};

use anyhow::{Result, ensure};
use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;

use super::{Accepted, Order, Work, Workload, common_findings};
use crate::client::Client;
use crate::log::Noted;

/// See the module.
pub(super) const FOLLOW: Workload = Workload {
    name: "follow",
    about: "a log that all clients append to and follow through the page cache",
    prepare: |client| {
        client.attempt(|| Ok(File::create_new(client.path.join(NAME))?));
    },
    work: |_| Box::new(Follow(None)),
    order: Order::Whole,
    finish,
};

const NAME: &str = "log";
/// No divisor of the page size, so that some records straddle pages.
const RECORD_BYTES: usize = 24;
/// Appends and reads in one step, back to back: the races between them are microseconds wide.
const BURST: usize = 8;

fn record(id: u64) -> Vec<u8> {
    [id, !id, id].map(u64::to_le_bytes).concat()
}

/// Checks a log that arrives in pieces.
#[derive(Default)]
struct Parser {
    partial: Vec<u8>,
    ids: BTreeSet<u64>,
}

impl Parser {
    fn feed(&mut self, bytes: &[u8]) -> Result<()> {
        self.partial.extend_from_slice(bytes);
        let (records, rest) = self.partial.as_chunks::<RECORD_BYTES>();
        for found in records {
            let offset = self.ids.len() * RECORD_BYTES;
            let id = u64::from_le_bytes(found[..8].try_into()?);
            ensure!(record(id) == found, "no record at {offset}: {found:?}");
            ensure!(self.ids.insert(id), "record {id} is repeated at {offset}");
        }
        self.partial = rest.to_vec();
        Ok(())
    }
}

/// One client's descriptors of the log, and what it has read.
struct OpenLog {
    writer: File,
    reader: File,
    parser: Parser,
}

impl OpenLog {
    fn new(client: &Client) -> Result<Self> {
        let path = client.path.join(NAME);
        Ok(Self {
            writer: File::options().append(true).open(&path)?,
            reader: File::open(&path)?,
            parser: Parser::default(),
        })
    }

    /// Appends a record and reads to the end of the log. `None` after an error or a violation.
    fn append_and_read(&mut self, client: &mut Client, is_synced: bool) -> Option<()> {
        let (id, mut bytes) = (client.unique(), Vec::new());
        client.attempt(|| Ok(self.writer.write_all(&record(id))?))?;
        if is_synced {
            client.attempt(|| Ok(self.writer.sync_data()?))?;
        }
        Accepted { id, is_synced }.record(client);
        client.attempt(|| Ok(self.reader.read_to_end(&mut bytes)?))?;
        let parsed = self.parser.feed(&bytes);
        parsed
            .map_err(|error| client.violation(&error.to_string()))
            .ok()
    }
}

struct Follow(Option<OpenLog>);

impl Work for Follow {
    fn step(&mut self, client: &mut Client, random: &mut ChaCha8Rng) {
        let log = self
            .0
            .take()
            .or_else(|| client.attempt(|| OpenLog::new(client)));
        self.0 = log.and_then(|mut log| {
            for _ in 0..BURST {
                log.append_and_read(client, random.random_ratio(1, 32))?;
            }
            Some(log)
        });
    }
}

fn finish(client: &mut Client, noted: &Noted) -> Vec<String> {
    let check = || {
        let mut parser = Parser::default();
        parser.feed(&fs::read(client.path.join(NAME))?)?;
        ensure!(parser.partial.is_empty(), "the last record is torn");
        let lost = Accepted::required(noted)
            .filter(|id| !parser.ids.contains(id))
            .count();
        ensure!(lost == 0, "{lost} acknowledged records are lost");
        Ok(())
    };
    let mut findings = common_findings(noted);
    findings.extend(check().err().map(|error| format!("final log: {error}")));
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeros_and_repeated_records_are_found_across_reads() {
        let parse = |second: Vec<u8>| {
            let (log, mut parser) = ([record(1), second].concat(), Parser::default());
            log.chunks(7).try_for_each(|piece| parser.feed(piece))
        };
        assert!(parse(record(2)).is_ok());
        assert!(parse(record(1)).is_err());
        assert!(parse(vec![0; RECORD_BYTES]).is_err());
    }
}
