//! What clients do while the cluster suffers, and what may be concluded from it.
//!
//! Owns the table of workloads; each has a file. A workload is written in a client's calls and knows nothing of faults.

mod append;
mod bank;
mod buffered;
mod exclusive;
mod follow;
mod ledger;
mod locks;
pub(crate) mod mix;
pub(crate) mod mmap;
mod prefix;
mod registers;
mod replace;
mod resize;
mod set;

use polyfs_model::history::ClientId;
use rand_chacha::ChaCha8Rng;

use crate::client::Client;
use crate::log::Noted;

/// One client at work.
pub(crate) trait Work: Send {
    /// Does the next small piece of work. Called until the run is over.
    fn step(&mut self, client: &mut Client, random: &mut ChaCha8Rng);
}

/// How the calls are judged beside the workload's own rule.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Order {
    /// There must be one order of all of them.
    Whole,
    /// The same, while directories are moved and removed: a kernel then refuses some calls by what it knew before.
    Shifting,
    /// ... of those of each file.
    ByFile,
}

/// A workload.
pub(crate) struct Workload {
    /// What `--workload` says.
    pub(crate) name: &'static str,
    /// In one line.
    pub(crate) about: &'static str,
    /// Run by one client before all begin.
    pub(crate) prepare: fn(&mut Client),
    /// What a client does.
    pub(crate) work: fn(&Client) -> Box<dyn Work>,
    /// See there.
    pub(crate) order: Order,
    /// Run by one client after all have ended and all faults are over: reads back what is there, and tells what breaks the
    /// workload's own rule.
    pub(crate) finish: fn(&mut Client, &Noted) -> Vec<String>,
}

/// All of them.
pub(crate) const TABLE: &[&Workload] = &[
    &registers::REGISTERS,
    &append::APPEND,
    &set::SET,
    &bank::BANK,
    &exclusive::EXCLUSIVE,
    &locks::LOCKS,
    &replace::REPLACE,
    &resize::RESIZE,
    &ledger::LEDGER,
    &mix::MIX,
    &buffered::BUFFERED,
    &follow::FOLLOW,
    &mmap::MMAP,
    &prefix::PREFIX,
];

/// A write outside the history that a mount accepted.
struct Accepted {
    /// From [`Client::unique`].
    id: u64,
    /// Whether an fsync covered it.
    is_synced: bool,
}

impl Accepted {
    fn record(&self, client: &Client) {
        let (id, mount, is_synced) = (self.id, client.mount().0, self.is_synced);
        client.promise(serde_json::json!([id, mount, is_synced]).to_string());
    }

    /// The IDs that must exist at the end: all but the unsynced writes of killed mounts.
    fn required(noted: &Noted) -> impl Iterator<Item = u64> {
        noted.promises.iter().filter_map(|(_, text)| {
            let (id, mount, is_synced): (u64, u32, bool) =
                serde_json::from_str(text).expect("`record` wrote it");
            (is_synced || !noted.dead.contains(&ClientId(mount))).then_some(id)
        })
    }
}

/// Findings outside the history: violations, and errors on a living mount.
fn faults(noted: &Noted) -> Vec<String> {
    let mut findings = noted.violations.clone();
    for (mount, during, error) in &noted.failures {
        if !noted.met_kill(*mount, during) {
            findings.push(format!("a call failed on mount {}: {error}", mount.0));
        }
    }
    findings
}

/// The findings common to the workloads that record [`Accepted`] writes.
fn common_findings(noted: &Noted) -> Vec<String> {
    let mut findings = faults(noted);
    if Accepted::required(noted).next().is_none() {
        findings.push("no write was acknowledged".to_owned());
    }
    findings
}

/// Of one without a rule of its own: the order of all calls says everything.
fn read_back(client: &mut Client, _: &Noted) -> Vec<String> {
    client.read_back(client.root);
    Vec::new()
}
