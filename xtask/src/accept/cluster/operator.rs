//! What an operator does to a cluster, and watches meanwhile: settings, drains, events, scrubs.
//!
//! Owns these command lines and the shape of their answers.

use std::process::ExitStatus;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use polyfs_processes::{self as process, Echo};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{Cluster, NodeLine, STATUS_LIMIT, STOP_LIMIT, Status, memory_of};

/// Between two looks at what takes long: each is a process, and takes from what is measured.
const SLOW_LOOK: Duration = Duration::from_millis(500);
const SCRUB_LIMIT: Duration = Duration::from_secs(120);

/// One of `polyfs events --json`.
#[derive(Debug, Deserialize)]
pub(in crate::accept) struct Event {
    pub(in crate::accept) topic: String,
    pub(in crate::accept) what: String,
}

/// What `polyfs scrub --json` says.
#[derive(Debug, Deserialize)]
pub(in crate::accept) struct Scrub {
    pub(in crate::accept) clean: bool,
    pub(in crate::accept) bytes: u64,
    pub(in crate::accept) damaged: Vec<Damage>,
}

/// A replica that a scrub found damaged.
#[derive(Debug, Deserialize)]
pub(in crate::accept) struct Damage {
    pub(in crate::accept) node: u64,
    pub(in crate::accept) group: u64,
}

impl Status {
    /// The node of that id, if it is listed.
    pub(in crate::accept) fn node(&self, id: u64) -> Option<&NodeLine> {
        self.nodes.iter().find(|line| line.id == id)
    }

    /// Of names and of content.
    pub(in crate::accept) fn region_count(&self) -> u64 {
        self.regions.meta + self.regions.data
    }

    /// All its figures, in a few lines.
    pub(in crate::accept) fn brief(&self) -> String {
        let node = |line: &NodeLine| {
            format!(
                "\n  n{} {}: {} MB, {} replicas, {} leaders",
                line.id,
                line.state,
                line.used_bytes / 1_000_000,
                line.replicas,
                line.leaders
            )
        };
        format!(
            "{} {:?}, {:?}, {:?}, {} moves{}",
            self.health,
            self.why,
            self.regions,
            self.mrg,
            self.moves.len(),
            self.nodes.iter().map(node).collect::<String>()
        )
    }
}

impl Cluster {
    /// `polyfs settings set`.
    pub(in crate::accept) fn set(&self, name: &str, value: &str) -> Result<()> {
        self.ask(&["settings", "set", name, value], STATUS_LIMIT)
            .map(drop)
    }

    /// `polyfs node drain`, `undrain` or `remove`.
    pub(in crate::accept) fn order(&self, what: &str, id: u64) -> Result<()> {
        self.ask(&["node", what, &id.to_string()], STATUS_LIMIT)
            .map(drop)
    }

    /// `polyfs events`.
    pub(in crate::accept) fn events(&self) -> Result<Vec<Event>> {
        Ok(self.answer("events", STATUS_LIMIT)?.1)
    }

    /// `polyfs scrub`, and its exit code.
    pub(in crate::accept) fn scrub(&self) -> Result<(Option<i32>, Scrub)> {
        self.answer("scrub", SCRUB_LIMIT)
    }

    /// The exit code of a command, and the JSON that it prints; logs may stand around that.
    fn answer<T: DeserializeOwned>(&self, name: &str, limit: Duration) -> Result<(Option<i32>, T)> {
        let mut command = process::command(&self.binary);
        command.args([name, "--json", "--waypoint", &self.waypoint]);
        let finished = process::run(&mut command, limit, Echo::Hide)?;
        let lines = finished.text.split_inclusive('\n');
        let json: String = lines
            .skip_while(|line| !line.starts_with(['[', '{']))
            .collect();
        let answer = T::deserialize(&mut serde_json::Deserializer::from_str(&json))
            .with_context(|| format!("polyfs {name} --json says\n{}", finished.tail()))?;
        Ok((finished.status.and_then(|status| status.code()), answer))
    }

    /// Waits up to `limit` until the status satisfies `good`; that status.
    pub(in crate::accept) fn reach(
        &self,
        what: &str,
        limit: Duration,
        good: impl Fn(&Status) -> bool,
    ) -> Result<Status> {
        let started = Instant::now();
        loop {
            match self.status() {
                Ok(status) if good(&status) => return Ok(status),
                last if started.elapsed() > limit => {
                    let last = last.map_or_else(|error| format!("{error:#}"), |last| last.brief());
                    bail!("not in {} s: {what}; {last}", limit.as_secs());
                }
                _ => std::thread::sleep(SLOW_LOOK),
            }
        }
    }

    /// Which of our nodes is listed so.
    pub(in crate::accept) fn index_of(&self, line: &NodeLine) -> Result<usize> {
        let mut nodes = self.nodes.iter();
        let found = nodes.position(|node| node.address == line.address);
        found.with_context(|| format!("no node was started at {}", line.address))
    }

    /// Waits until a node ends by itself.
    pub(in crate::accept) fn await_end(&mut self, index: usize) -> Result<ExitStatus> {
        let daemon = self.nodes[index].daemon.take();
        daemon.context("the node is not running")?.wait(STOP_LIMIT)
    }

    /// The most bytes that any running node has had resident since its start.
    pub(in crate::accept) fn peak_memory(&self) -> Result<u64> {
        let mut running = self.nodes.iter().filter_map(|node| node.daemon.as_ref());
        running.try_fold(0, |most, daemon| {
            Ok(memory_of(daemon.id(), "VmHWM:")?.max(most))
        })
    }
}
