//! `polyfs docker rotate-secret`: takes each step of a rotation once the services and the nodes have taken the last.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use polyfs_access::security;
use polyfs_access::status::{ClusterView, look};
use polyfs_cli_support::output;
use polyfs_command_line::docker_options::RotateSecret;
use polyfs_docker::rotation::{Rotation, Step};
use polyfs_master::status::NodeState;
use polyfs_net::runtime::Net as _;
use polyfs_runtime_tokio::{Credentials, new_secret};
use polyfs_schema::escape::escaped;
use polyfs_supervisor::host_dir::Entry;
use polyfs_supervisor::local_host::LocalHost;
use tokio::time::sleep;

use crate::cluster::ClusterAccess;
use crate::secure;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Mounts and waypoints reread the file every second, and do not report their secrets.
const REREAD_TIME: Duration = Duration::from_secs(2);
const SURVEY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a step may go without progress.
const STALL_MAX: Duration = Duration::from_secs(600);
/// The same before anything is changed.
const BEGIN_WAIT: Duration = Duration::from_secs(60);

pub(super) async fn run(host: &LocalHost, options: &RotateSecret) -> Result<()> {
    let mut rotator = Rotator {
        rotation: Rotation::open(host, &options.engine.docker_socket).await?,
        access: super::connect(host).await?,
        host,
        has_begun: false,
    };
    match rotator.run(options).await {
        Err(error) if rotator.has_begun => {
            bail!("{error:#}. The rotation is not complete; run this command again to resume it")
        }
        result => result,
    }
}

struct Rotator<'a> {
    rotation: Rotation,
    access: ClusterAccess,
    host: &'a LocalHost,
    has_begun: bool,
}

impl Rotator<'_> {
    async fn run(&mut self, options: &RotateSecret) -> Result<()> {
        loop {
            let step = self.complete_step().await?;
            let next = match step {
                Step::Single if self.has_begun => return output::print("the secret is rotated"),
                Step::Single => "step 1 of 3: adding the new secret",
                Step::Added => "step 2 of 3: connecting with the new secret",
                _ if options.keep_old => {
                    return output::print(
                        "the new secret is in use, and the old one still works; run this command without --keep-old to drop it",
                    );
                }
                _ => {
                    self.check_tokens().await?;
                    "step 3 of 3: dropping the old secret"
                }
            };
            self.rotation.advance(step, &new_secret()).await?;
            self.has_begun = true;
            output::notice(next);
        }
    }

    async fn complete_step(&mut self) -> Result<Step> {
        let (mut reasons, mut since) = (Vec::new(), Instant::now());
        loop {
            let progress = self.rotation.converge().await?;
            self.has_begun |= progress.is_running;
            let reason = match progress.pending {
                Some(reason) => reason,
                // No step follows. Status warns of a node outside Docker that still has both secrets.
                None if self.has_begun && progress.step == Step::Single => {
                    sleep(REREAD_TIME).await;
                    return Ok(progress.step);
                }
                None => match self.check_nodes().await {
                    Ok(()) => return Ok(progress.step),
                    Err(error) => format!("{error:#}"),
                },
            };
            if !reasons.contains(&reason) {
                output::notice(&format!("waiting: {}", escaped(&reason)));
                since = Instant::now();
                reasons.push(reason.clone());
            }
            let limit = if self.has_begun {
                STALL_MAX
            } else {
                BEGIN_WAIT
            };
            ensure!(since.elapsed() < limit, "timed out: {reason}");
            sleep(POLL_INTERVAL).await;
        }
    }

    fn credentials(&self) -> Result<Credentials> {
        Ok(Credentials::from_secret_file(
            self.host.dir().path(Entry::Secret),
        )?)
    }

    /// Fails unless every node that is up has this host's secrets. Swarm does not update a drained or a native host.
    async fn check_nodes(&self) -> Result<()> {
        if self.has_begun {
            sleep(REREAD_TIME).await;
        }
        let ClusterView::Cluster(status) = look(&self.access).await else {
            bail!("cannot reach the master; run `polyfs status` for the cause");
        };
        let nodes = status.nodes.iter();
        let up = nodes.filter(|it| !matches!(it.state, NodeState::Silent | NodeState::Dead));
        let up = Vec::from_iter(up.map(|it| it.id));
        let reports = security::survey(&self.access, up.clone(), false, SURVEY_TIMEOUT).await;
        let keys = self.credentials()?.cluster_keys();
        for node in up {
            let report = reports.get(&node);
            let report = report.with_context(|| format!("node {node} does not respond"))?;
            ensure!(
                report.cluster_keys == keys,
                "node {node} has other secrets than this host; if its host runs no task of the agent, copy {} to its secret file",
                self.host.dir().path(Entry::Secret).display()
            );
        }
        Ok(())
    }

    async fn check_tokens(&self) -> Result<()> {
        let keys = self.credentials()?.cluster_keys();
        let mut tokens = secure::tokens(&self.access).await?;
        tokens.retain(|it| !it.revoked && it.volume.is_some() && Some(&it.issuer) == keys.get(1));
        ensure!(
            tokens.is_empty(),
            "these tokens would stop working with the old secret: {}; create new ones, remount, and run `polyfs token revoke ID` for each",
            Vec::from_iter(tokens.iter().map(|it| it.key.to_string())).join(", ")
        );
        Ok(())
    }
}
