//! One seed: starts its processes, limits the space, audits the file and extracts the failures from the trace.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::board::{Board, SharedBoard};
use super::mix::{Mix, REFUSALS};
use super::process::{Assignment, Role};
use super::target::Target;
use super::trace::{self, FAILURE_MARK, Trace};

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Longer than any failover.
const HANG_LIMIT: Duration = Duration::from_secs(60);
/// PolyFS waits for freed space before it refuses a write.
const REFUSAL_LIMIT: Duration = Duration::from_secs(4);
const EXCERPT_LINES: usize = 40;

pub(super) struct Report {
    pub(super) steps: usize,
    pub(super) refusals: usize,
    /// Each violated rule, and its first line in the trace.
    pub(super) failures: BTreeMap<String, String>,
    /// The lines of the trace that lead up to the first failure.
    pub(super) excerpt: String,
}

struct Round<'a> {
    mix: &'a Mix,
    target: &'a Target,
    home: &'a Path,
    board: &'a Board,
    /// The round's directory on each mount.
    directory: String,
    running: Vec<(Child, Trace)>,
}

/// Runs a round. Its local files go in `home`, which remains only after a failure.
pub(super) fn run(mix: &Mix, target: &Target, home: &Path, duration: Duration) -> Result<Report> {
    std::fs::create_dir(home)?;
    let directory = format!("exercise-{}-{}", std::process::id(), mix.seed);
    let path = target.directories[0].join(&directory);
    std::fs::create_dir(&path).with_context(|| format!("cannot create {}", path.display()))?;
    std::fs::write(path.join("file"), "")?;
    let shared = SharedBoard::open(home)?;
    let board = shared.get();
    let has_ended = Round {
        mix,
        target,
        home,
        board,
        directory,
        running: Vec::new(),
    }
    .play(duration)?;
    let (failures, excerpt) = failures_in(&std::fs::read_to_string(home.join(trace::FILE_NAME))?);
    if has_ended {
        std::fs::remove_dir_all(&path)
            .with_context(|| format!("cannot remove {}", path.display()))?;
    }
    if failures.is_empty() {
        std::fs::remove_dir_all(home)?;
    }
    Ok(Report {
        steps: board.steps.get(),
        refusals: board.refusals.get(),
        failures,
        excerpt,
    })
}

fn failures_in(trace: &str) -> (BTreeMap<String, String>, String) {
    let lines = Vec::from_iter(trace.lines());
    let (mut failures, mut excerpt) = (BTreeMap::new(), None);
    for (index, &line) in lines.iter().enumerate() {
        if let Some((_, failure)) = line.split_once(FAILURE_MARK) {
            let rule = failure.split_once(':').map_or(failure, |(rule, _)| rule);
            failures
                .entry(rule.to_owned())
                .or_insert_with(|| line.to_owned());
            excerpt.get_or_insert_with(|| {
                lines[index.saturating_sub(EXCERPT_LINES)..=index].join("\n")
            });
        }
    }
    (failures, excerpt.unwrap_or_default())
}

impl Round<'_> {
    /// Returns false if a process hangs.
    fn play(&mut self, duration: Duration) -> Result<bool> {
        let (mix, board) = (self.mix, self.board);
        let processes = mix.writers + mix.bystanders;
        for index in 0..processes {
            let role = if index < mix.writers {
                Role::Writer
            } else {
                Role::Bystander
            };
            self.spawn(role, index, index % mix.mounts)?;
        }
        self.wait(HANG_LIMIT, || board.ready.get() == processes)?;
        if let Some(kind) = mix.first_of(REFUSALS) {
            let trace = Trace::open(self.home, kind.to_string())?;
            self.wait(duration / 4, || false)?;
            trace.note(format_args!("begins"));
            self.target.limit_space(kind)?;
            self.wait(REFUSAL_LIMIT, || board.refusals.get() > 0)?;
            self.wait(duration / 2, || false)?;
            self.target.restore_space(kind)?;
            trace.note(format_args!("has ended"));
            self.wait(duration / 4, || false)?;
        } else {
            self.wait(duration, || false)?;
        }
        board.stop();
        if !self.join()? {
            return Ok(false);
        }
        // If there is a further mount, it has cached nothing, and shows what is stored.
        for mount in 0..self.target.directories.len().min(mix.mounts + 1) {
            self.spawn(Role::Auditor, processes + mount, mount)?;
        }
        self.join()
    }

    fn spawn(&mut self, role: Role, index: usize, mount: usize) -> Result<()> {
        let path = self.target.directories[mount]
            .join(&self.directory)
            .join("file");
        let assignment = Assignment {
            mix: self.mix.clone(),
            role,
            index,
            mount,
            path,
            home: self.home.to_owned(),
        };
        // This path stays valid if a build replaces the program.
        let mut command = Command::new("/proc/self/exe");
        command
            .arg("exercise-process")
            .arg(serde_json::to_string(&assignment)?);
        self.running
            .push((command.spawn()?, assignment.open_trace()?));
        Ok(())
    }

    /// Waits until `is_done`, until all processes have exited, or for `limit`.
    fn wait(&mut self, limit: Duration, is_done: impl Fn() -> bool) -> Result<()> {
        let started = Instant::now();
        while !self.running.is_empty() && !is_done() && started.elapsed() < limit {
            std::thread::sleep(POLL_INTERVAL);
            for (mut child, trace) in std::mem::take(&mut self.running) {
                match child.try_wait()? {
                    None => self.running.push((child, trace)),
                    Some(status) if status.success() => {}
                    Some(status) => {
                        self.board.stop();
                        trace.failure(format_args!("process-died: {status}"));
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns whether all processes exited in time. Kills the others.
    fn join(&mut self) -> Result<bool> {
        self.wait(HANG_LIMIT, || false)?;
        for (child, trace) in &mut self.running {
            let stack =
                std::fs::read_to_string(format!("/proc/{}/stack", child.id())).unwrap_or_default();
            trace.failure(format_args!(
                "hang: no return in {HANG_LIMIT:?}; {}",
                stack.replace('\n', " ")
            ));
            child.kill()?;
        }
        Ok(self.running.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_excerpt_ends_at_the_first_failure() {
        let start = format!("00:01 read\n00:02{FAILURE_MARK}zeros: at 1");
        let (failures, excerpt) = failures_in(&format!("{start}\n00:03{FAILURE_MARK}hang: 60s\n"));
        assert_eq!(Vec::from_iter(failures.keys()), ["hang", "zeros"]);
        assert_eq!(excerpt, start);
    }
}
