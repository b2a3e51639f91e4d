//! The main loop of one process of a round.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use nix::fcntl::OFlag;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use rustix::fs::{Advice, fadvise};
use serde::{Deserialize, Serialize};

use super::access::Access;
use super::append::Records;
use super::board::{Counter, SharedBoard, open_or_create};
use super::mix::{BYSTANDERS, Kind, Mix, READS, pick};
use super::ranges::Ranges;
use super::rules::{self, Violation};
use super::serial::Serial;
use super::trace::Trace;
use super::worker::{Phase, Worker};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Role {
    Writer,
    /// Only opens, stats, maps or reads, and takes no lock.
    Bystander,
    /// Reads the whole file after the other processes have exited.
    Auditor,
}

/// The argument of a process.
#[derive(Serialize, Deserialize)]
pub(super) struct Assignment {
    pub(super) mix: Mix,
    pub(super) role: Role,
    pub(super) index: usize,
    pub(super) mount: usize,
    /// The file under test, on that mount.
    pub(super) path: PathBuf,
    /// The round's local directory.
    pub(super) home: PathBuf,
}

impl Assignment {
    pub(super) fn open_trace(&self) -> Result<Trace> {
        let name = format!("m{} {:?}{}", self.mount, self.role, self.index);
        Trace::open(&self.home, name.to_lowercase())
    }
}

/// Carries out an assignment, given as JSON. Violations go to the trace.
pub(crate) fn run(assignment: &str) -> Result<()> {
    nix::sys::prctl::set_pdeathsig(nix::sys::signal::SIGKILL)?;
    let assignment: Assignment = serde_json::from_str(assignment)?;
    let Assignment {
        ref mix,
        role,
        index,
        mount,
        ref path,
        ref home,
    } = assignment;
    let (shared, trace) = (SharedBoard::open(home)?, &assignment.open_trace()?);
    let (board, mut rng) = (shared.get(), ChaCha8Rng::seed_from_u64(mix.seed));
    rng.set_stream(1 + index as u64);
    let faults_may_fail = mix.refuses() || role == Role::Bystander;
    let mut access = Access::new(path, mix, trace, faults_may_fail, &board.writes, index)?;
    let sibling_users = [Kind::CopyRead, Kind::CopyWrite, Kind::ReadIntoMap];
    if role != Role::Auditor && mix.first_of(&sibling_users).is_some() {
        access.create_sibling()?;
    }
    let reference = open_or_create(&home.join("reference"))?;
    let worker = &mut Worker {
        index,
        mount,
        path,
        mix,
        board,
        trace,
        reference,
        access,
        rng,
    };
    let phase: &dyn Phase = if mix.has(Kind::Ranges) {
        &Ranges::new(mix)
    } else if mix.has(Kind::Records) {
        &Records
    } else {
        &Serial
    };
    let report = |error: anyhow::Error| match error.downcast_ref::<Violation>() {
        Some(violation) => trace.failure(format_args!("{error}, {violation}")),
        None => trace.failure(format_args!("unexpected-error: {error:#}")),
    };
    if role == Role::Auditor {
        audit(worker, phase).context("audit").unwrap_or_else(report);
        return Ok(());
    }
    board.ready.add(1);
    let mut has_failed = false;
    while !board.is_stopped() {
        if let Err(error) = step(worker, phase, role)
            && !has_failed
        {
            has_failed = true;
            report(error);
            // A bystander continues, so that its stale read does not hide a later loss of data.
            if role == Role::Writer {
                board.stop();
            }
        }
    }
    Ok(())
}

fn step(worker: &mut Worker<'_>, phase: &dyn Phase, role: Role) -> Result<()> {
    let pause_micros = match worker.rng.random_range(0..100) {
        0 => 50_000,
        1..30 => 0,
        _ => worker.mix.pause_micros,
    };
    std::thread::sleep(Duration::from_micros(
        worker.rng.random_range(0..=pause_micros),
    ));
    worker.board.steps.add(1);
    if worker.chance(Kind::Reopen, 0.1) {
        let share = pick(&mut worker.rng, &[0.3, 1.0]);
        worker.access.close(|_| worker.rng.random_bool(share));
    }
    if worker.chance(Kind::Evict, 0.05) {
        let file = worker.access.descriptor(worker.mode(OFlag::O_RDONLY))?;
        worker.trace.call(format_args!("evict"), || {
            fadvise(&file, 0, None, Advice::DontNeed)
        })?;
    }
    if role == Role::Writer {
        return phase.step(worker);
    }
    match worker.draw_kind(BYSTANDERS) {
        Kind::BystanderOpen => open_with_any_flags(worker),
        Kind::BystanderStat => worker.check_size(phase, false),
        Kind::BystanderMap => worker.check_read(phase, &[Kind::MapLoad], false),
        _ => worker.check_read(phase, READS, false),
    }
}

fn open_with_any_flags(worker: &mut Worker<'_>) -> Result<()> {
    // An open refreshes the kernel's caches, so frequent ones would hide stale state.
    if worker.rng.random_bool(0.8) {
        return Ok(());
    }
    // O_NOCTTY has no effect, but sets these descriptors apart from those that the process reads from.
    let mut flags = OFlag::O_NOCTTY
        | pick(
            &mut worker.rng,
            &[OFlag::O_RDONLY, OFlag::O_WRONLY, OFlag::O_RDWR],
        );
    for flag in [
        OFlag::O_APPEND,
        OFlag::O_DIRECT,
        OFlag::O_SYNC,
        OFlag::O_CREAT,
        OFlag::O_NONBLOCK,
    ] {
        flags.set(flag, worker.rng.random_bool(0.35));
    }
    worker.access.descriptor(flags)?;
    worker
        .access
        .close(|flags| flags.contains(OFlag::O_NOCTTY) && worker.rng.random_bool(0.7));
    Ok(())
}

fn audit(worker: &Worker<'_>, phase: &dyn Phase) -> Result<()> {
    let (board, found) = (worker.board, std::fs::read(worker.path)?);
    rules::size(found.len(), &phase.sizes_since(board, phase.mark(board)))?;
    if worker.mix.has(Kind::Records) {
        rules::records(&found, &board.records.each_ref().map(Counter::get))?;
    }
    phase.check_bytes(worker, &phase.versions(board, &(0..found.len())), 0, &found)
}
