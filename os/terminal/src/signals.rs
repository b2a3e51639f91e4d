//! Shutdown signals and readiness notification.
//!
//! SIGINT and SIGTERM shut a command down. So does SIGHUP, unless it was ignored at the start, as under nohup(1). A command
//! installs its handlers once, so no signal is missed between two waits.

use polyfs_schema::escape::escaped;
use sd_notify::NotifyState;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::output;

/// The signals that shut a command down.
pub struct ShutdownSignals {
    interrupt: Signal,
    terminate: Signal,
    hang_up: Option<Signal>,
}

/// Installs the signal handlers.
pub fn listen() -> anyhow::Result<ShutdownSignals> {
    let hang_up = (!ignores_hang_up()).then(|| signal(SignalKind::hangup()));
    Ok(ShutdownSignals {
        interrupt: signal(SignalKind::interrupt())?,
        terminate: signal(SignalKind::terminate())?,
        hang_up: hang_up.transpose()?,
    })
}

impl ShutdownSignals {
    /// Waits for a signal. One that has arrived since [`listen`] counts.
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

/// Whether SIGHUP, which is signal 1, was ignored when this process started.
fn ignores_hang_up() -> bool {
    let stat = procfs::process::Process::myself().and_then(|process| process.stat());
    stat.is_ok_and(|stat| stat.sigignore & 1 == 1)
}

/// Prints the line that scripts wait for, such as `ready ADDRESS`, and notifies systemd (sd_notify(3)).
pub fn announce(word: &str, what: &str) -> anyhow::Result<()> {
    output::print(&format!("{word} {}", escaped(what)))?;
    if let Err(error) = sd_notify::notify(&[NotifyState::Ready]) {
        tracing::warn!(%error, "cannot send the readiness notification to systemd");
    }
    Ok(())
}
