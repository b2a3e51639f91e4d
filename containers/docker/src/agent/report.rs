//! Surveys the host, logs its problems, and reports them to the cluster for `polyfs status`.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use polyfs_schema::escape::quoted;
use polyfs_schema::host::{HostProblem, HostReport, Installation};
use polyfs_schema::ids::ClusterId;
use polyfs_schema::recovery::supersedes;
use polyfs_supervisor::checks::Checks;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::missing_agents::MissingAgents;
use super::role_labels;
use crate::control::{self, Request};
use crate::declared::SWARM_CHECK;
use crate::engine::Docker;
use crate::host_dir::{Entry, HostDir};
use crate::lifecycle::Lifecycle;
use crate::local_volumes::{self, STRANDED_INFIX};
use crate::{command, stranded, unshadow};

const SURVEY_INTERVAL: Duration = Duration::from_secs(10);
/// An unchanged report is sent this often. The response also reveals a recovery.
const SEND_INTERVAL: Duration = Duration::from_secs(30);
const TIMEOUT: Duration = Duration::from_secs(25);
/// The master refuses a large report. Further directories appear as these are removed.
const STRANDED_MAX: usize = 20;
/// Those with the name of a cluster volume come first.
const LOCAL_VOLUMES_MAX: usize = 200;
const SERVICE_LABEL: &str = "com.docker.swarm.service.name";

pub(super) struct HostReporter {
    docker: Docker,
    dir: HostDir,
    /// The host directory, as the host sees it.
    host_path: String,
    missing_agents: MissingAgents,
    checks: Checks,
    report: HostReport,
    /// When the cluster last received the current report.
    sent_at: Option<Instant>,
}

impl HostReporter {
    /// Saves a first report, from which the node and the commands learn how they were installed.
    pub(super) async fn new(
        docker: Docker,
        dir: HostDir,
        host_path: String,
        checks: Checks,
    ) -> Result<Self> {
        let mut reporter = Self {
            docker,
            dir,
            host_path,
            missing_agents: MissingAgents::default(),
            checks,
            report: HostReport::default(),
            sent_at: None,
        };
        let (report, _) = reporter.identify().await?;
        reporter.save(report)?;
        Ok(reporter)
    }

    pub(super) async fn run(mut self, has_stale_secret: watch::Receiver<bool>) {
        let mut last_error = None;
        loop {
            let has_stale_secret = *has_stale_secret.borrow();
            let saved = self.update(has_stale_secret).await;
            let error = saved.and(self.send().await).err();
            let error = error.map(|error| format!("{error:#}"));
            if let Some(error) = error.as_ref().filter(|_| last_error.is_none()) {
                tracing::info!(error, "cannot report to the cluster; retrying");
            }
            last_error = error;
            sleep(SURVEY_INTERVAL).await;
        }
    }

    /// A report without findings, and whether the host is a manager.
    async fn identify(&self) -> Result<(HostReport, bool)> {
        let info = self.docker.info().await?;
        let containers = self.docker.running_containers().await?.into_iter();
        let service = containers
            .filter(|container| container.is_agent())
            .find_map(|mut container| container.labels.remove(SERVICE_LABEL));
        let (dir, swarm) = (self.host_path.clone(), info.swarm());
        let report = HostReport {
            name: info.name.clone(),
            installation: match service {
                Some(service) => Installation::Swarm { dir, service },
                None => Installation::Docker { dir },
            },
            orchestrator_id: swarm.map(|swarm| swarm.node_id.clone()),
            ..HostReport::default()
        };
        let is_manager = swarm.is_some_and(|swarm| swarm.is_manager);
        Ok((report, is_manager))
    }

    /// Saves a new report. If the survey fails, that keeps the last findings.
    async fn update(&mut self, has_stale_secret: bool) -> Result<()> {
        let surveyed = self.survey(has_stale_secret).await;
        self.checks.record("check its host's volumes", &surveyed);
        let mut report = surveyed.unwrap_or_else(|_| self.report.clone());
        let problems = &mut report.problems;
        problems.retain(|it| !matches!(it, HostProblem::FailingCheck { .. }));
        problems.extend(self.checks.problems(Instant::now()));
        self.log_new_problems(&report);
        self.save(report)
    }

    async fn survey(&mut self, has_stale_secret: bool) -> Result<HostReport> {
        let (mut report, is_manager) = self.identify().await?;
        report.problems = self.local_volumes().await?;
        report
            .problems
            .extend(has_stale_secret.then_some(HostProblem::StaleSecret));
        let stranded = stranded::directories(&self.docker, Some(&self.dir)).await?;
        for path in stranded.iter().take(STRANDED_MAX) {
            let path = path.display().to_string();
            report.problems.push(HostProblem::StrandedFiles(path));
        }
        if is_manager {
            let service = match &report.installation {
                Installation::Swarm { service, .. } => Some(service.as_str()),
                _ => None,
            };
            // This fails while the swarm has no leader, which must not hide the host's own problems.
            let missing = timeout(TIMEOUT, async {
                report
                    .problems
                    .extend(role_labels::notes(&self.docker).await?);
                self.missing_agents.survey(&self.docker, service).await
            });
            let missing = missing.await.context("timed out").flatten();
            self.checks.record(SWARM_CHECK, &missing);
            report.missing_agents = missing.ok();
        }
        Ok(report)
    }

    /// A volume counts as having files unless the plugin reports that it has none.
    async fn local_volumes(&self) -> Result<Vec<HostProblem>> {
        let (all, names) = (
            local_volumes::list(&self.docker).await?,
            unshadow::cluster_names(&self.dir)?,
        );
        let survey = control::call(&self.dir, &Request::survey()).await.ok();
        let empty = survey
            .and_then(|it| it.survey)
            .unwrap_or_default()
            .empty_local_volumes;
        let (mut problems, mut notes) = (Vec::new(), Vec::new());
        for volume in all {
            if names.contains(&volume.name) {
                problems.push(HostProblem::ShadowedVolume(volume.name.clone()));
            }
            match empty.contains(&volume.name) {
                true => {}
                false if volume.name.contains(STRANDED_INFIX) => {
                    problems.push(HostProblem::StrandedFiles(volume.mountpoint));
                }
                false => notes.push(volume.name),
            }
        }
        notes.sort_by_key(|it| !names.contains(it));
        problems.extend(
            notes
                .into_iter()
                .take(LOCAL_VOLUMES_MAX)
                .map(HostProblem::LocalVolume),
        );
        Ok(problems)
    }

    fn log_new_problems(&self, new: &HostReport) {
        for problem in &new.problems {
            if let HostProblem::StrandedFiles(path) = problem
                && !self.report.problems.contains(problem)
            {
                tracing::warn!(
                    path,
                    "a container wrote files to this host's disk instead of its volume; `polyfs doctor` gives the fix"
                );
            }
            if let HostProblem::ShadowedVolume(volume) = problem
                && !self.report.problems.contains(problem)
            {
                tracing::warn!(
                    volume,
                    "a local volume shadows a cluster volume; stop its containers, and run `{}/polyfs docker unshadow {volume}` on this host",
                    quoted(&self.host_path)
                );
            }
        }
        for missing in new.missing_agents.iter().flatten() {
            let mut known = self.report.missing_agents.iter().flatten();
            if !known.any(|it| it.orchestrator_id == missing.orchestrator_id) {
                tracing::warn!(
                    host = missing.name,
                    cause = ?missing.cause,
                    "a swarm host runs no agent task, so its containers may get local volumes; `polyfs doctor` gives the fix"
                );
            }
        }
    }

    fn save(&mut self, report: HostReport) -> Result<()> {
        self.dir
            .write(Entry::Report, &serde_json::to_string_pretty(&report)?)?;
        if report != self.report {
            (self.report, self.sent_at) = (report, None);
        }
        Ok(())
    }

    async fn send(&mut self) -> Result<()> {
        if self.sent_at.is_some_and(|at| at.elapsed() < SEND_INTERVAL) {
            return Ok(());
        }
        let output = command::output(&self.dir, &["docker", "report"], TIMEOUT).await?;
        // The ID is printed even if the report then fails.
        if let Some(cluster) = crate::parse_cluster_id(&String::from_utf8_lossy(&output.stdout)) {
            self.follow(cluster).await?;
        }
        command::checked(output)?;
        self.sent_at = Some(Instant::now());
        Ok(())
    }

    /// No mount survives a recovery, and new containers would share the dead ones.
    async fn follow(&self, cluster: ClusterId) -> Result<()> {
        match self.dir.cluster()? {
            // Old members may still respond.
            Some(known) if supersedes(known, cluster) => return Ok(()),
            // The command that stopped the node may be about to do the same.
            Some(known) if supersedes(cluster, known) && self.dir.is_recovering() => return Ok(()),
            Some(known) if supersedes(cluster, known) => {
                tracing::warn!(%cluster, "the cluster was recovered; restarting the plugin and its containers");
                let lifecycle = Lifecycle::lock(&self.docker, Some(&self.dir)).await?;
                let restarted = lifecycle.restart().await;
                restarted.context("cannot replace the mounts of the old cluster")?;
            }
            _ => {}
        }
        self.dir.set_cluster(cluster)
    }
}
