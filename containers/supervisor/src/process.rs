//! A long-running child process: relays its log, and tracks the status lines that it prints.

use std::io::Write as _;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::command::error_message;

/// How long to wait for the error message of a process that has exited. Its children may keep the pipe open.
const DRAIN: Duration = Duration::from_millis(200);

#[derive(Default)]
struct State {
    /// Lines on standard output. The first is `ready` or `mounted`.
    lines: usize,
    first_line: String,
    last_line: String,
    /// A mount has printed `fenced`.
    is_fenced: bool,
    /// The processes that it has named in `fenced-program`, each with its start time.
    fenced_programs: Vec<(i32, u64)>,
    /// How many it has named.
    fences: u64,
    error: Option<String>,
    exited: bool,
}

fn start_time(pid: i32) -> Option<u64> {
    Some(
        procfs::process::Process::new(pid)
            .ok()?
            .stat()
            .ok()?
            .starttime,
    )
}

fn is_running(&(pid, started): &(i32, u64)) -> bool {
    start_time(pid) == Some(started)
}

fn fenced_program(line: &str) -> Option<(i32, u64)> {
    let pid = line.split(' ').next()?.parse().ok()?;
    Some((pid, start_time(pid)?))
}

/// A handle to the process, which is killed when the last handle is dropped.
#[derive(Clone)]
pub(crate) struct Process {
    signals: mpsc::UnboundedSender<Signal>,
    state: watch::Receiver<State>,
}

impl Process {
    /// `name` prefixes the process's lines in the log.
    pub(crate) fn spawn(name: &str, command: &mut Command) -> Result<Self> {
        let child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn();
        let mut child = child.with_context(|| format!("cannot start the {name}"))?;
        let (sender, state) = watch::channel(State::default());
        let stdout = child.stdout.take().expect("stdout is piped");
        let stderr = child.stderr.take().expect("stderr is piped");
        tokio::spawn(relay(name.into(), stdout, sender.clone(), |state, line| {
            // It says nothing about the mount's own state.
            if let Some(rest) = line.strip_prefix("fenced-program ") {
                state.fenced_programs.retain(is_running);
                state.fenced_programs.extend(fenced_program(rest));
                state.fences += 1;
                return;
            }
            if state.lines == 0 {
                state.first_line = line.into();
            }
            state.lines += 1;
            state.last_line = line.into();
            state.is_fenced |= line.starts_with("fenced ");
        }));
        let errors = tokio::spawn(relay(name.into(), stderr, sender.clone(), |state, line| {
            if let Some(message) = error_message(line) {
                state.error = Some(message.into());
            }
        }));
        let (signals, requests) = mpsc::unbounded_channel();
        tokio::spawn(reap(child, requests, errors, sender));
        Ok(Self { signals, state })
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let _exited = self.signals.send(signal);
    }

    pub(crate) fn is_running(&self) -> bool {
        !self.signals.is_closed()
    }

    /// The number of status lines so far.
    pub(crate) fn lines(&self) -> usize {
        self.state.borrow().lines
    }

    pub(crate) fn first_line(&self) -> String {
        self.state.borrow().first_line.clone()
    }

    pub(crate) fn last_line(&self) -> String {
        self.state.borrow().last_line.clone()
    }

    /// Waits until it has printed `count` status lines. Fails with its error message if it exits.
    pub(crate) async fn printed(&self, count: usize) -> Result<()> {
        let mut state = self.state.clone();
        let state = state
            .wait_for(|state| state.exited || state.lines >= count)
            .await?;
        if state.exited {
            bail!(state.error.clone().unwrap_or_default());
        }
        Ok(())
    }

    pub(crate) fn is_fenced(&self) -> bool {
        self.state.borrow().is_fenced
    }

    /// The running processes that stand for a mount's fenced programs. That of a container is its first.
    pub(crate) fn fenced_programs(&self) -> Vec<i32> {
        let programs = self.state.borrow().fenced_programs.clone();
        programs
            .into_iter()
            .filter(is_running)
            .map(|(pid, _)| pid)
            .collect()
    }

    /// How many programs a mount has fenced so far.
    pub(crate) fn fences(&self) -> u64 {
        self.state.borrow().fences
    }

    /// Waits until a mount is fenced or has exited.
    pub(crate) async fn failed(&self) {
        let mut state = self.state.clone();
        let _killed = state
            .wait_for(|state| state.is_fenced || state.exited)
            .await;
    }

    /// Waits until it has exited, and returns the reason.
    pub(crate) async fn exited(&self) -> String {
        let error = self.printed(usize::MAX).await.err();
        error.map(|error| error.to_string()).unwrap_or_default()
    }

    /// Sends SIGTERM, and SIGKILL after `grace`.
    pub(crate) async fn stop(&self, grace: Duration) {
        for signal in [Signal::SIGTERM, Signal::SIGKILL] {
            self.signal(signal);
            if timeout(grace, self.exited()).await.is_ok() {
                return;
            }
        }
    }
}

async fn relay(
    name: String,
    pipe: impl AsyncRead + Unpin,
    state: watch::Sender<State>,
    record: fn(&mut State, &str),
) {
    let mut lines = BufReader::new(pipe).split(b'\n');
    while let Ok(Some(line)) = lines.next_segment().await {
        let line = String::from_utf8_lossy(&line);
        let _disk_full = std::io::stderr().write_all(format!("[{name}] {line}\n").as_bytes());
        state.send_modify(|state| record(state, &line));
    }
}

/// The task that reaps the child also signals it, so no signal reaches a reused PID.
async fn reap(
    mut child: Child,
    mut signals: mpsc::UnboundedReceiver<Signal>,
    errors: JoinHandle<()>,
    state: watch::Sender<State>,
) {
    let status = loop {
        tokio::select! {
            status = child.wait() => break status,
            signal = signals.recv() => {
                let (Some(signal), Some(id)) = (signal, child.id()) else {
                    let _exited = child.kill().await;
                    return;
                };
                let _exited = kill(Pid::from_raw(id.cast_signed()), signal);
            }
        }
    };
    drop(signals);
    let _still_open = timeout(DRAIN, errors).await;
    let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
    state.send_modify(|state| {
        state.error.get_or_insert(status);
        state.exited = true;
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_fenced_program_leaves_its_mount_in_service() {
        let own = std::process::id();
        let script = format!(
            "echo fenced-program {own} /m; echo fenced-program 0 /m; echo upgraded; exec sleep 600"
        );
        let keeper = Process::spawn("mount", Command::new("sh").args(["-c", &script])).unwrap();
        keeper.printed(1).await.unwrap();
        assert_eq!(keeper.fenced_programs(), [own.cast_signed()]);
        assert!(keeper.fences() == 2 && !keeper.is_fenced());
    }

    #[tokio::test]
    async fn a_fenced_mount_fails_while_it_keeps_running() {
        let mut command = Command::new("sh");
        command.args([
            "-c",
            "echo mounted /m; echo fenced /m; echo upgrade-failed; exec sleep 600",
        ]);
        let keeper = Process::spawn("mount", &mut command).unwrap();
        keeper.failed().await;
        keeper.printed(3).await.unwrap();
        assert!(keeper.is_fenced() && keeper.is_running());
        keeper.stop(Duration::from_secs(60)).await;
    }
}
