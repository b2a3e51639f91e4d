//! Keeps a waypoint or node running, with exponential backoff between restarts.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use tokio::process::Command;

use crate::process::Process;

const BACKOFF_MIN: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
const STOP_GRACE: Duration = Duration::from_secs(60);

/// The error of a service whose last process exited, and whose next is not ready yet.
#[derive(Debug)]
pub(crate) struct Failed(String);

impl std::fmt::Display for Failed {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(&self.0)
    }
}

impl std::error::Error for Failed {}

/// A child process that prints a line when it is ready.
pub struct Service {
    name: String,
    process: Option<Process>,
    ready_since: Option<Instant>,
    backoff: Duration,
    /// When and why the last process exited, until its successor is ready.
    failure: Option<(Instant, String)>,
}

impl Service {
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            process: None,
            ready_since: None,
            backoff: BACKOFF_MIN,
            failure: None,
        }
    }

    /// Starts `command` if no process is running and the backoff has passed.
    pub async fn poll(&mut self, mut command: Command) -> Result<()> {
        if let Some(process) = self.process.take_if(|process| !process.is_running()) {
            let reason = process.exited().await;
            tracing::error!(service = self.name, reason, "process exited; restarting it");
            self.backoff = match self.ready_since.take() {
                Some(since) if since.elapsed() > BACKOFF_MAX => BACKOFF_MIN,
                _ => BACKOFF_MAX.min(self.backoff * 2),
            };
            self.failure = Some((Instant::now(), reason));
        }
        let is_due = self
            .failure
            .as_ref()
            .is_none_or(|(at, _)| at.elapsed() >= self.backoff);
        match &self.process {
            None if is_due => self.process = Some(Process::spawn(&self.name, &mut command)?),
            Some(process) if process.lines() > 0 => {
                self.ready_since.get_or_insert_with(Instant::now);
                self.failure = None;
            }
            _ => {}
        }
        Ok(())
    }

    /// How long the process has been ready, or why it is not.
    pub fn uptime(&self) -> Result<Duration> {
        match (self.ready_since, &self.failure) {
            (Some(since), _) => Ok(since.elapsed()),
            (None, Some((_, reason))) => {
                Err(Failed(format!("the {} failed: {reason}", self.name)).into())
            }
            (None, None) => bail!("the {} is starting", self.name),
        }
    }

    /// Whether the last poll left a process running.
    pub const fn is_running(&self) -> bool {
        self.process.is_some()
    }

    /// Whether it has neither become ready nor failed.
    pub const fn is_starting(&self) -> bool {
        self.ready_since.is_none() && self.failure.is_none()
    }

    /// The first and the last line that the running process has printed.
    pub fn status_lines(&self) -> Vec<String> {
        let ready = self.process.iter().filter(|it| it.lines() > 0);
        ready
            .flat_map(|it| [it.first_line(), it.last_line()])
            .collect()
    }

    /// Forgets why the last process exited. If none is running, the next poll starts one at once.
    pub(crate) fn forget_failure(&mut self) {
        (self.failure, self.backoff) = (None, BACKOFF_MIN);
    }

    /// Stops the process. The next poll starts one at once.
    pub async fn stop(&mut self) {
        if let Some(process) = &self.process {
            process.stop(STOP_GRACE).await;
        }
        *self = Self::new(&self.name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_that_is_only_starting_has_not_failed() {
        let mut service = Service::new("node");
        assert!(!service.uptime().unwrap_err().is::<Failed>());
        service.failure = Some((Instant::now(), "no space".into()));
        let error = service.uptime().unwrap_err();
        assert!(error.is::<Failed>());
        assert_eq!(error.to_string(), "the node failed: no space");
        service.forget_failure();
        let error = service.uptime().unwrap_err();
        assert_eq!(error.to_string(), "the node is starting");
    }
}
