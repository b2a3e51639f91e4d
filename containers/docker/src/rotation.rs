//! Takes the hosts of an installation through the steps of a secret rotation.
//!
//! Every call reads the progress from Docker or from the secret file, so an interrupted rotation can be resumed.

mod swarm;

use anyhow::{Context as _, Result, bail, ensure};
use polyfs_host::secret_file::lines;
use polyfs_schema::host::Installation;
use polyfs_supervisor::local_host::LocalHost;

use crate::engine;
use crate::engine::models::Details;
use crate::host_dir::{Entry, HostDir};
use crate::settings::Settings;
use swarm::Swarm;

/// Tells the second step from the first in the file of a host without Swarm.
const SWAPPED: &str = "# The first secret is the new one.\n";

/// What the secret files hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// One secret: the rotation has not begun, or is complete.
    Single,
    /// The old secret, then the new one.
    Added,
    /// The new secret, then the old one.
    Swapped,
}

/// The result of [`Rotation::converge`].
#[derive(Debug, PartialEq, Eq)]
pub struct Progress {
    pub step: Step,
    /// Whether a rotation has begun, and is not complete.
    pub is_running: bool,
    /// Why the step is not complete.
    pub pending: Option<String>,
}

/// The rotation of this host's installation.
pub struct Rotation {
    dir: HostDir,
    /// `None` on a host that has generated its own secret.
    swarm: Option<Swarm>,
}

impl Rotation {
    /// # Errors
    /// Unless this host is a manager whose agent is a task, or a single host that has generated its secret.
    pub async fn open(host: &LocalHost, socket: &str) -> Result<Self> {
        ensure!(
            !std::path::Path::new(polyfs_supervisor::agent::READY_FILE).exists()
                || !matches!(host.installation(), Installation::Swarm { .. }),
            "a rotation replaces the agent's container; run this command on the host"
        );
        let (docker, dir) = (engine::connect(socket).await?, host.dir().clone());
        if let Installation::Swarm { service, .. } = host.installation() {
            let swarm = Some(Swarm::open(docker, service).await?);
            return Ok(Self { dir, swarm });
        }
        let mut containers = docker.running_containers().await?.into_iter();
        let agent = containers.find(|it| it.is_agent());
        let agent = agent.context("this host's agent is not running; start it first")?;
        let agent: Details = docker.inspect_container(&agent.id).await?;
        let mut words = agent.config.env.into_iter().chain(agent.args);
        let has_file = words
            .any(|it| it.starts_with("POLYFS_SECRET_FILE=") || it.starts_with("--secret-file"));
        let address = Settings::load(&dir)?.address;
        ensure!(
            !has_file && address.is_some_and(|it| it.is_loopback()),
            "this host's secret is neither a Docker secret nor its own; run this command on a manager whose agent is a Swarm task, or change the secret files as docs/guides/security.md describes"
        );
        Ok(Self { dir, swarm: None })
    }

    /// Moves the services that are behind to the current step. Call it until nothing is pending.
    ///
    /// # Errors
    /// If only the operator can complete the step. An outage of Swarm counts as pending.
    pub async fn converge(&mut self) -> Result<Progress> {
        if let Some(swarm) = &mut self.swarm {
            return swarm.converge().await;
        }
        let file = self.dir.read(Entry::Secret)?.unwrap_or_default();
        let step = match lines(&file).count() {
            ..=1 => Step::Single,
            _ if file.ends_with(SWAPPED) => Step::Swapped,
            _ => Step::Added,
        };
        Ok(Progress {
            step,
            is_running: step != Step::Single,
            pending: None,
        })
    }

    /// Begins the step after `step`, which must be complete. Only the first uses `new_secret`.
    ///
    /// # Errors
    /// If this host's secret file is not that of `step`, or the next one cannot be stored.
    pub async fn advance(&self, step: Step, new_secret: &str) -> Result<()> {
        // Docker never reveals a secret, but this host's agent has installed it.
        let file = self.dir.read(Entry::Secret)?.unwrap_or_default();
        let next = next_file(step, &file, new_secret)?;
        match &self.swarm {
            Some(swarm) => swarm.publish(&next).await,
            None if step == Step::Added => self.dir.write(Entry::Secret, &(next + SWAPPED)),
            None => self.dir.write(Entry::Secret, &next),
        }
    }
}

fn next_file(step: Step, file: &str, new_secret: &str) -> Result<String> {
    Ok(match (step, &Vec::from_iter(lines(file))[..]) {
        (Step::Single, [old]) => format!("{old}\n{new_secret}\n"),
        (Step::Added, [old, new]) => format!("{new}\n{old}\n"),
        (Step::Swapped, [new, _]) => format!("{new}\n"),
        (Step::Single, _) => {
            bail!("this host has several secrets; finish the rotation that was begun by hand")
        }
        _ => bail!(
            "this host's agent has not installed both secrets; `docker logs` of the agent gives the cause"
        ),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_single_host_resumes_with_the_secret_that_it_began_with() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = HostDir::new(temporary.path());
        dir.write(Entry::Secret, "old\n").unwrap();
        for (fresh, expected) in [("new", "old new"), ("x", "new old"), ("y", "new")] {
            let mut rotation = Rotation {
                dir: dir.clone(),
                swarm: None,
            };
            let step = rotation.converge().await.unwrap().step;
            rotation.advance(step, fresh).await.unwrap();
            let file = dir.read(Entry::Secret).unwrap().unwrap();
            assert!(lines(&file).eq(expected.split(' ')), "{file}");
        }
        assert!(next_file(Step::Swapped, "old", "x").is_err());
        assert!(next_file(Step::Single, "old\nnew", "x").is_err());
    }
}
