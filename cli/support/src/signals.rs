//! What the system tells a running command, and the lines that say it is up.
//!
//! Owns the signals that end it: Ctrl-C, SIGTERM, and SIGHUP of a terminal that is closed, unless it was started to outlive
//! that (nohup(1)). A command listens once, from its start on: what arrives at any time ends it.

use polyfs_schema::escape::escaped;
use sd_notify::NotifyState;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::output;

/// The signals that end a command.
pub struct ShutdownSignals {
    interrupt: Signal,
    terminate: Signal,
    hang_up: Option<Signal>,
}

/// Listens for them from now on.
pub fn listen() -> anyhow::Result<ShutdownSignals> {
    let hang_up = (!ignores_hang_up()).then(|| signal(SignalKind::hangup()));
    Ok(ShutdownSignals {
        interrupt: signal(SignalKind::interrupt())?,
        terminate: signal(SignalKind::terminate())?,
        hang_up: hang_up.transpose()?,
    })
}

impl ShutdownSignals {
    /// Waits for one of them. Those that came since it was made count.
    pub async fn wait(&mut self) {
        let hang_up = async {
            match &mut self.hang_up {
                Some(signal) => signal.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            _ = hang_up => {}
        }
    }
}

/// Whether SIGHUP, the first signal, was ignored when this process was started.
fn ignores_hang_up() -> bool {
    let stat = procfs::process::Process::myself().and_then(|process| process.stat());
    stat.is_ok_and(|stat| stat.sigignore & 1 == 1)
}

/// A line on stdout that programs wait for; systemd is told as well, if it has asked (sd_notify(3)).
pub fn announce(word: &str, what: &str) -> anyhow::Result<()> {
    output::print(&format!("{word} {}", escaped(what)))?;
    if let Err(error) = sd_notify::notify(&[NotifyState::Ready]) {
        tracing::warn!(%error, "cannot send the readiness notification to systemd");
    }
    Ok(())
}
