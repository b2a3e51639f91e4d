//! One run: a cluster, clients at work, faults one after the other, and the verdict.
//!
//! Owns the order of these. What each does is told by the tables of workloads and nemeses.

use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nix::sched::{CloneFlags, unshare};
use polyfs_processes::metadata::Metadata;
use polyfs_schema::limits::SESSION_TERM;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use crate::client::Cache;
use crate::cluster::{Cluster, Plan};
use crate::log::{Log, Noted, Reach};
use crate::nemesis::Nemesis;
use crate::seats::Seat;
use crate::verdict::{self, Anomaly};
use crate::workloads::Workload;

/// A fault lasts so long: longer than elections and leases, and sometimes longer than what the master takes for silence.
pub(crate) const FAULT: (Duration, Duration) = (Duration::from_secs(3), Duration::from_secs(8));
// So no running mount may lose a lock, and every EIO and logged error is a finding. A longer absence could rightly fence
// this process, and with it all clients of that mount.
const _: () = assert!(FAULT.1.as_secs() < SESSION_TERM.as_secs());
/// ... and then all is well for so long.
pub(crate) const CALM: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(4));
/// How long clients may take to end their last calls.
const END_LIMIT: Duration = Duration::from_secs(45);

/// What is to be run.
pub(crate) struct Setup {
    pub(crate) nemesis: &'static Nemesis,
    pub(crate) binary: PathBuf,
    /// Data, mounts, logs.
    pub(crate) home: PathBuf,
    pub(crate) nodes: usize,
    pub(crate) mounts: usize,
    pub(crate) clients: usize,
    pub(crate) span: Duration,
    pub(crate) cache: Cache,
    /// Use a secret, and so TLS.
    pub(crate) secure: bool,
    pub(crate) metadata: Metadata,
    /// Gaps may be so many times as long as they should.
    pub(crate) slack: u32,
    /// What is drawn by chance: the same calls and faults, though not at the same moments.
    pub(crate) seed: u64,
}

impl Setup {
    /// The cluster to start.
    pub(crate) fn plan(&self) -> Plan {
        Plan {
            binary: self.binary.clone(),
            home: self.home.clone(),
            nodes: self.nodes,
            mounts: self.mounts,
            own_disks: self.nemesis.fills_disks(),
            slow_disks: self.nemesis.slows_disks(),
            heap_reports: None,
            secure: self.secure,
            node_arguments: Vec::new(),
            metadata: self.metadata,
            cache: self.cache,
        }
    }
}

/// What came of it.
pub(crate) struct Outcome {
    pub(crate) noted: Noted,
    /// What no local filesystem would have shown.
    pub(crate) anomalies: Vec<Anomaly>,
    /// Everything else that must not be.
    pub(crate) findings: Vec<String>,
}

impl Outcome {
    /// Whether all is as it must be.
    pub(crate) fn is_good(&self) -> bool {
        self.anomalies.is_empty() && self.findings.is_empty()
    }
}

/// Runs it to its end.
pub(crate) fn run(setup: &Setup, workload: &'static Workload) -> Result<Outcome> {
    let log = Log::new();
    let mut cluster = Cluster::start(&setup.plan(), &log)?;
    let seats = cluster.seats().to_vec();
    let mut first = seats[0].client(setup.clients)?;
    (workload.prepare)(&mut first);
    drop(first);
    let (began, threads) = (log.now(), begin(setup, workload, &seats));
    let mut random = ChaCha8Rng::seed_from_u64(setup.seed);
    // Each workload meets other faults.
    random.set_stream(workload.name.bytes().map(u64::from).sum());
    let suffered = suffer(setup, &mut cluster, &log, &mut random);
    log.worked(began);
    let mut findings = end(&seats, threads);
    suffered?;
    findings.extend(cluster.heal().err().map(|error| format!("{error:#}")));
    findings.extend(read_back(setup, workload, &mut cluster, &log)?);
    findings.extend(
        cluster
            .driver
            .fsck()
            .err()
            .map(|error| format!("{error:#}")),
    );
    let noted = log.noted();
    findings.extend(failed_calls(&noted, setup.clients));
    findings.extend(verdict::gaps::too_long(&noted, setup.slack));
    findings.extend(verdict::alarms::in_logs(&setup.home)?);
    let root = seats[0].client(setup.clients + 1)?.root;
    let anomalies = verdict::order(&noted.history, root, workload.order);
    Ok(Outcome {
        noted,
        anomalies,
        findings,
    })
}

fn begin(setup: &Setup, workload: &'static Workload, seats: &[Arc<Seat>]) -> Vec<JoinHandle<()>> {
    let client = |number: usize| {
        let seat = Arc::clone(&seats[number % seats.len()]);
        let mut random = ChaCha8Rng::seed_from_u64(setup.seed);
        random.set_stream(number as u64 + 1);
        std::thread::spawn(move || {
            // Else each program that a nemesis starts would inherit this client's files, and wait for the cluster to close them.
            unshare(CloneFlags::CLONE_FILES).expect("a thread may have descriptors of its own");
            seat.work(number, workload, &mut random);
        })
    };
    (0..setup.clients).map(client).collect()
}

pub(crate) fn between((least, most): (Duration, Duration), random: &mut ChaCha8Rng) -> Duration {
    least + (most - least).mul_f64(random.random())
}

/// Fault after fault; the last one ends before this does.
fn suffer(setup: &Setup, cluster: &mut Cluster, log: &Log, random: &mut ChaCha8Rng) -> Result<()> {
    let ends = Instant::now() + setup.span;
    loop {
        std::thread::sleep(between(CALM, random));
        if Instant::now() >= ends {
            return Ok(());
        }
        let from = log.now();
        let harm = (setup.nemesis.begin)(cluster, random)?;
        std::thread::sleep(between(FAULT, random));
        cluster.network().heal()?;
        let what = harm.what.clone();
        (harm.undo)(cluster).with_context(|| format!("after {what}"))?;
        // Of one node or two, one is the majority.
        let reach = if setup.nodes < 3 {
            harm.reach.with_majority()
        } else {
            harm.reach
        };
        let repaired = Instant::now();
        log.fault(what, reach, from);
        cluster.ready()?;
        if reach > Reach::Node {
            // Else the next fault would excuse a cluster that has not got over this one.
            let calm = verdict::gaps::bound(Reach::Majority) - CALM.0;
            std::thread::sleep(calm.saturating_sub(repaired.elapsed()));
        }
    }
}

/// Ends all clients; those that don't end are told of.
fn end(seats: &[Arc<Seat>], threads: Vec<JoinHandle<()>>) -> Vec<String> {
    seats.iter().for_each(|seat| seat.end());
    let started = Instant::now();
    let mut findings = Vec::new();
    for (number, thread) in threads.into_iter().enumerate() {
        while !thread.is_finished() && started.elapsed() < END_LIMIT {
            std::thread::sleep(Duration::from_millis(5));
        }
        if !thread.is_finished() {
            findings.push(format!("a call of client {number} does not end"));
        } else if thread.join().is_err() {
            findings.push(format!("client {number} panicked"));
        }
    }
    findings
}

/// By a mount that has cached nothing.
fn read_back(
    setup: &Setup,
    workload: &Workload,
    cluster: &mut Cluster,
    log: &Log,
) -> Result<Vec<String>> {
    cluster.mount_fresh(0)?;
    let mut last = cluster.seats()[0].client(setup.clients)?;
    Ok((workload.finish)(&mut last, &log.noted()))
}

/// Calls wait for faults to end: those show as a pause, never as an error.
fn failed_calls(noted: &Noted, reader: usize) -> Vec<String> {
    let failed = noted.history.events().iter().zip(&noted.timings);
    let failed = failed.filter(|(event, timing)| {
        let during = timing.invoked..timing.returned.unwrap_or(0);
        match timing.errno {
            Some(nix::libc::EIO | nix::libc::ENOSPC) => true,
            // Nothing moves under the last reader, and its kernel knows nothing old.
            Some(nix::libc::ESTALE | nix::libc::ELOOP) if timing.client == reader => true,
            Some(_) => event.ended.is_none() && !noted.met_kill(event.client, &during),
            None => false,
        }
    });
    let told = failed.map(|(event, timing)| {
        let at = Duration::from_nanos(timing.invoked);
        format!(
            "after {at:?} client {} got error {:?}: {}",
            timing.client,
            timing.errno,
            verdict::line(event)
        )
    });
    told.collect()
}

#[cfg(test)]
mod tests {
    use nix::errno::Errno;
    use polyfs_model::history::{ClientId, Kind};
    use polyfs_schema::place::Ino;
    use polyfs_schema::vfs::Call;

    use super::*;

    /// How many findings a call is that client 3 of mount 1 ends so, while a mount is killed.
    fn findings(errno: Errno, killed: u32, reader: usize) -> usize {
        let log = Log::new();
        let from = log.now();
        let call = log.begin(3, ClientId(1), Kind::Call, Call::GetAttr { ino: Ino(1) });
        log.died(ClientId(killed));
        log.end(call, Err(errno));
        log.fault(String::new(), Reach::Mount, from);
        failed_calls(&log.noted(), reader).len()
    }

    #[test]
    fn only_on_a_killed_mount_an_end_is_unknown() {
        assert_eq!(findings(Errno::ENOTCONN, 1, 9), 0);
        assert_eq!(findings(Errno::ENOTCONN, 2, 9), 1);
        assert_eq!(findings(Errno::EIO, 1, 9), 1);
    }

    #[test]
    fn nothing_is_stale_for_the_last_reader() {
        assert_eq!(findings(Errno::ESTALE, 2, 9), 0);
        assert_eq!(findings(Errno::ESTALE, 2, 3), 1);
    }
}
