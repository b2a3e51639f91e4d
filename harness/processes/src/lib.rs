//! Runs child processes with a time limit, each in its own process group, and never lets them outlive the caller.
//!
//! [`run`] is for commands that exit, and [`Daemon`] for servers. Every process is signalled by its ID, never by name.
//! [`cluster`] and [`mount`] use them to drive real PolyFS clusters.
#![expect(
    clippy::print_stdout,
    reason = "what a program says may be shown as it comes"
)]

pub mod cluster;
mod hang_report;
pub mod inspect;
pub mod ledger;
pub mod metadata;
pub mod mount;
pub mod orphans;

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::OnceLock;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;

/// The interval of polling loops.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The interval when polling for an exit. It is short, so that the next step finds the state as the process left it.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// How long output is still read after the program has exited: a leftover child may hold the pipe open.
const DRAIN: Duration = Duration::from_millis(500);
/// How long a process has between SIGTERM and SIGKILL.
const GRACE: Duration = Duration::from_secs(10);

static ECHO_PREFIX: OnceLock<&str> = OnceLock::new();

/// From now on, prints each line of every command after `prefix`, so that it is not lost if this process is killed.
pub fn echo_all(prefix: &'static str) {
    ECHO_PREFIX.get_or_init(|| prefix);
}

/// Separates the output of a command that reached its time limit from the state of its processes.
const TIME_LIMIT_NOTICE: &str = "killed: no end within";

/// The result of a command.
pub struct Finished {
    /// Standard output and error, interleaved as they arrived. At the time limit, the state of its processes follows.
    pub text: String,
    /// `None` if the command was killed.
    pub status: Option<ExitStatus>,
}

impl Finished {
    /// Whether it exited by itself with code 0.
    pub fn success(&self) -> bool {
        self.status.is_some_and(|status| status.success())
    }

    /// The last lines of its output and, if it reached its time limit, the state of its processes.
    pub fn tail(&self) -> String {
        let report = self
            .text
            .rsplit_once(TIME_LIMIT_NOTICE)
            .filter(|_| self.status.is_none());
        tail(
            &self.text,
            25 + report.map_or(0, |(_, it)| it.lines().count()),
        )
    }
}

/// Whether output is printed as it arrives.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Echo {
    /// Print and capture it.
    Show,
    /// Only capture it.
    Hide,
}

/// The last `count` lines.
pub fn tail(text: &str, count: usize) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

/// Keeps `polyfs` from using or creating the machine's default secret and waypoint state. A named secret still applies, and
/// earlier releases ignore these variables.
pub const WITHOUT_DEFAULT_PLACES: [(&str, &str); 2] = [
    ("POLYFS_NO_SECRET", "1"),
    ("POLYFS_WAYPOINT_STATE", "/dev/null"),
];

/// A command that dies with this process, even if that is killed (where `setpriv` exists). Its environment has
/// [`WITHOUT_DEFAULT_PLACES`].
pub fn command(program: impl AsRef<std::ffi::OsStr>) -> Command {
    static SETPRIV: OnceLock<bool> = OnceLock::new();
    let available = *SETPRIV.get_or_init(|| {
        Command::new("setpriv")
            .args(["--pdeathsig", "TERM", "true"])
            .stderr(Stdio::null())
            .status()
            .is_ok_and(|status| status.success())
    });
    let mut command = Command::new(&program);
    if available {
        command = Command::new("setpriv");
        command.args(["--pdeathsig", "TERM", "--"]).arg(program);
    }
    command.envs(WITHOUT_DEFAULT_PLACES);
    // `cargo run` sets these, and the build script of ring depends on them: a nested cargo would rebuild most crates.
    for (name, _) in std::env::vars_os() {
        let bytes = name.as_encoded_bytes();
        if bytes.starts_with(b"CARGO_PKG_") || bytes.starts_with(b"CARGO_MANIFEST_") {
            command.env_remove(name);
        }
    }
    command
}

/// A bash script that stops at its first error; arguments become `$1`...
pub fn bash<S: AsRef<std::ffi::OsStr>>(script: &str, arguments: &[S]) -> Command {
    let mut command = command("bash");
    command.args(["-euo", "pipefail", "-c", script, "bash"]);
    command.args(arguments);
    command
}

/// Runs a command to completion, or kills its whole process group at `limit`.
pub fn run(command: &mut Command, limit: Duration, echo: Echo) -> Result<Finished> {
    run_until(command, limit, |line| {
        if echo == Echo::Show {
            println!("{line}");
        } else if let Some(prefix) = ECHO_PREFIX.get() {
            println!("{prefix}{line}");
        }
        false
    })
}

/// Like [`run`], but also kills the process group once `enough` returns true for a line of output.
pub fn run_until(
    command: &mut Command,
    limit: Duration,
    mut enough: impl FnMut(&str) -> bool,
) -> Result<Finished> {
    let started = Instant::now();
    let mut child = command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .spawn()
        .with_context(|| format!("{} can't be started", describe(command)))?;
    let (sender, lines) = channel();
    let out: Option<Box<dyn Read + Send>> = child.stdout.take().map(|pipe| Box::new(pipe) as _);
    let err: Option<Box<dyn Read + Send>> = child.stderr.take().map(|pipe| Box::new(pipe) as _);
    for pipe in [out, err].into_iter().flatten() {
        let sender = sender.clone();
        std::thread::spawn(move || read_lines(pipe, &mut |line| sender.send(line).is_ok()));
    }
    drop(sender);
    let mut text = String::new();
    let mut ended: Option<(ExitStatus, Instant)> = None;
    let mut told = false;
    loop {
        match lines.recv_timeout(POLL_INTERVAL) {
            Ok(line) => {
                told |= enough(&line);
                text.push_str(&line);
                text.push('\n');
            }
            Err(RecvTimeoutError::Disconnected) if ended.is_some() => break,
            Err(RecvTimeoutError::Disconnected) => std::thread::sleep(POLL_INTERVAL),
            Err(RecvTimeoutError::Timeout) => {}
        }
        match ended {
            Some((_, at)) if at.elapsed() > DRAIN => break,
            Some(_) => {}
            None => ended = child.try_wait()?.map(|status| (status, Instant::now())),
        }
        if ended.is_none() && (told || started.elapsed() > limit) {
            if !told {
                let report = hang_report::capture(group(&child).as_raw());
                text.push_str(&format!(
                    "{TIME_LIMIT_NOTICE} {} s{report}\n",
                    limit.as_secs()
                ));
            }
            kill_group(&mut child)?;
            return Ok(Finished { text, status: None });
        }
    }
    Ok(Finished {
        text,
        status: ended.map(|(status, _)| status),
    })
}

/// The wait is bounded, because a process cannot exit while a hung mount has one of its requests.
fn kill_group(child: &mut Child) -> Result<()> {
    let _gone = killpg(group(child), Signal::SIGKILL);
    let killed = Instant::now();
    while child.try_wait()?.is_none() && killed.elapsed() < GRACE {
        std::thread::sleep(EXIT_POLL_INTERVAL);
    }
    Ok(())
}

/// Runs a command that must succeed, and returns its output.
pub fn check(name: &str, command: &mut Command, limit: Duration) -> Result<String> {
    let finished = run(command, limit, Echo::Hide)?;
    ensure!(
        finished.success(),
        "{name} failed ({}):\n{}",
        finished
            .status
            .map_or_else(|| "time limit".to_owned(), |status| status.to_string()),
        finished.tail()
    );
    Ok(finished.text)
}

fn describe(command: &Command) -> String {
    let mut words = vec![command.get_program().to_string_lossy().into_owned()];
    words.extend(
        command
            .get_args()
            .take(6)
            .map(|word| word.to_string_lossy().into_owned()),
    );
    words.join(" ")
}

fn read_lines(pipe: impl Read, sink: &mut dyn FnMut(String) -> bool) {
    let mut reader = BufReader::new(pipe);
    let mut bytes = Vec::new();
    while reader.read_until(b'\n', &mut bytes).is_ok_and(|n| n > 0) {
        let line = String::from_utf8_lossy(&bytes).trim_end().to_owned();
        bytes.clear();
        if !sink(line) {
            return;
        }
    }
}

fn group(child: &Child) -> Pid {
    Pid::from_raw(i32::try_from(child.id()).expect("Linux process ids fit 31 bits"))
}

/// A long-running process. Dropping it sends SIGTERM, and SIGKILL ten seconds later.
pub struct Daemon {
    name: String,
    child: Child,
    lines: Receiver<String>,
    log: PathBuf,
}

impl Daemon {
    /// Starts `command` with its output in `log`, and records the process in the ledger beside the log.
    pub fn start(name: &str, command: &mut Command, log: &Path) -> Result<Self> {
        let file = File::create(log).with_context(|| format!("{}", log.display()))?;
        let mut copy = file.try_clone()?;
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(file)
            .process_group(0)
            .spawn()
            .with_context(|| format!("{} can't be started", describe(command)))?;
        ledger::note(log, child.id())?;
        let pipe = child.stdout.take().context("its output was asked for")?;
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            read_lines(pipe, &mut |line| {
                // Keep reading even if the log cannot be written, or the process would block.
                let _unwritten = writeln!(copy, "{line}");
                let _no_receiver = sender.send(line);
                true
            });
        });
        Ok(Self {
            name: name.to_owned(),
            child,
            lines,
            log: log.to_owned(),
        })
    }

    /// Its process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Waits until it prints a line that begins with `prefix`.
    pub fn wait_line(&mut self, prefix: &str, limit: Duration) -> Result<String> {
        let started = Instant::now();
        while started.elapsed() < limit {
            match self.lines.recv_timeout(POLL_INTERVAL) {
                Ok(line) if line.starts_with(prefix) => return Ok(line),
                Ok(_) | Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => {
                    let status = self.child.wait()?;
                    bail!(
                        "{} ended ({status}) before it printed `{prefix}`:\n{}",
                        self.name,
                        self.output()
                    );
                }
            }
        }
        Err(anyhow!(
            "{} did not print `{prefix}` within {:.1} s:\n{}",
            self.name,
            limit.as_secs_f64(),
            self.output()
        ))
    }

    /// Discards the lines printed so far, so that [`Self::wait_line`] matches only later ones.
    pub fn forget_lines(&mut self) {
        while self.lines.try_recv().is_ok() {}
    }

    /// Sends a signal to the process alone.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        kill(group(&self.child), signal).with_context(|| format!("{signal} to {}", self.name))
    }

    /// Sends SIGTERM. Fails unless it exits with code 0 within `limit`.
    pub fn stop(&mut self, limit: Duration) -> Result<()> {
        self.signal(Signal::SIGTERM)?;
        let status = self.wait(limit)?;
        ensure!(
            status.success(),
            "{} failed after SIGTERM ({status}):\n{}",
            self.name,
            self.output()
        );
        Ok(())
    }

    /// Waits until it exits.
    pub fn wait(&mut self, limit: Duration) -> Result<ExitStatus> {
        let started = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Ok(status);
            }
            ensure!(
                started.elapsed() < limit,
                "{} did not end within {:.1} s:\n{}",
                self.name,
                limit.as_secs_f64(),
                self.output()
            );
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
    }

    /// The last lines of its log.
    pub fn output(&self) -> String {
        let bytes = std::fs::read(&self.log).unwrap_or_default();
        tail(&String::from_utf8_lossy(&bytes), 15)
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if !matches!(self.child.try_wait(), Ok(None)) {
            return;
        }
        let _gone = self.signal(Signal::SIGTERM);
        if self.wait(GRACE).is_err() {
            let _gone = killpg(group(&self.child), Signal::SIGKILL);
            let _reaped = self.child.wait();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_past_its_limit_is_killed_with_its_children() {
        let mut command = bash("sleep 600 & echo $!; wait", &[""; 0]);
        let finished = run(&mut command, Duration::from_millis(400), Echo::Hide).unwrap();
        assert!(finished.status.is_none());
        let id: u32 = finished.text.lines().next().unwrap().parse().unwrap();
        let started = Instant::now();
        let gone = || inspect::has_ended(id);
        while !gone() && started.elapsed() < Duration::from_secs(10) {
            std::thread::sleep(POLL_INTERVAL);
        }
        assert!(gone(), "the child outlived its group");
    }

    #[test]
    fn a_command_past_its_limit_reports_its_children_and_orphans() {
        let mut command = bash("(sleep ${1}1 &); env -i sleep ${1}2 & wait", &["60"]);
        command.env(orphans::MARK, format!("report-{}", std::process::id()));
        let finished = run(&mut command, Duration::from_secs(5), Echo::Hide).unwrap();
        let report = finished.tail();
        for expected in ["sleep 601", "sleep 602", "\n    sleep: "] {
            assert!(report.contains(expected), "{report}");
        }
    }

    #[test]
    fn output_and_failure_are_kept() {
        let mut command = bash("echo out; echo err >&2; exit 3", &[""; 0]);
        let finished = run(&mut command, Duration::from_secs(20), Echo::Hide).unwrap();
        assert!(!finished.success());
        assert!(finished.text.contains("out") && finished.text.contains("err"));
    }

    #[test]
    fn a_left_behind_process_does_not_hold_the_caller() {
        let mut command = bash("sleep 30 & echo $!", &[""; 0]);
        let started = Instant::now();
        let finished = run(&mut command, Duration::from_secs(20), Echo::Hide).unwrap();
        assert!(finished.success() && started.elapsed() < Duration::from_secs(10));
        let id = finished.text.trim().parse().unwrap();
        let _gone = kill(Pid::from_raw(id), Signal::SIGKILL);
    }
}
