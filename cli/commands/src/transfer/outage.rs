//! Finds out whether a volume has an unavailable pool, and then ends its export, copy or backup.

use std::collections::BTreeMap;
use std::time::Duration;

use polyfs_access::placement::{self, Outage};
use polyfs_cli_support::output;
use polyfs_schema::ids::VolumeId;
use tokio::time::{Instant, sleep};

use crate::cluster::ClusterAccess;
use crate::terminal::outcome::failure;

/// By then the master has noticed an outage that began before the work.
const START: Duration = Duration::from_secs(15);
/// How long such an outage may last. It covers an election.
const EARLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Work that is under way also waits for a node's restart.
const LATE_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs `work`, unless the data of `volume` stays unavailable.
pub(crate) async fn guard<T>(
    access: &ClusterAccess,
    volume: VolumeId,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    tokio::select! {
        biased;
        result = work => result,
        error = watch(access, volume) => Err(error),
    }
}

/// Fails before the work begins, because a session with stuck reads is slow to close and delays the volume's removal.
pub(crate) async fn check(access: &ClusterAccess, volume: VolumeId) -> anyhow::Result<()> {
    let available = async {
        while placement::outage(access, volume).await.is_some() {
            sleep(EARLY_TIMEOUT / 10).await;
        }
        Ok(())
    };
    guard(access, volume, available).await
}

/// The volume's outage, unless it ends within an election.
pub(crate) async fn lasting(access: &ClusterAccess, volume: VolumeId) -> Option<Outage> {
    let deadline = Instant::now() + EARLY_TIMEOUT;
    loop {
        let outage = placement::outage(access, volume).await?;
        if Instant::now() >= deadline {
            return Some(outage);
        }
        sleep(EARLY_TIMEOUT / 50).await;
    }
}

/// The volumes whose data is unavailable, and since when. With it, a series of backups waits only once for all of them.
#[derive(Default)]
pub(crate) struct Outages(BTreeMap<VolumeId, Instant>);

impl Outages {
    pub(crate) async fn refresh(&mut self, access: &ClusterAccess) {
        let current = placement::outages(access).await.into_keys();
        let since = |id| (id, self.0.get(&id).copied().unwrap_or_else(Instant::now));
        self.0 = current.map(since).collect();
    }

    /// Refreshes until each of these volumes is available, or has had the time that [`check`] gives it.
    pub(crate) async fn settle(&mut self, access: &ClusterAccess, volumes: &[VolumeId]) {
        loop {
            self.refresh(access).await;
            let mut begun = volumes.iter().filter_map(|it| self.0.get(it));
            if begun.all(|since| since.elapsed() >= EARLY_TIMEOUT) {
                return;
            }
            sleep(EARLY_TIMEOUT / 10).await;
        }
    }

    pub(crate) fn contains(&self, volume: VolumeId) -> bool {
        self.0.contains_key(&volume)
    }

    /// Fails at once if the volume has had the time that [`check`] gives it, and is still unavailable.
    pub(crate) async fn fail_if_overdue(
        &self,
        access: &ClusterAccess,
        volume: VolumeId,
    ) -> anyhow::Result<()> {
        if let Some(since) = self.0.get(&volume)
            && since.elapsed() >= EARLY_TIMEOUT
            && let Some(outage) = placement::outage(access, volume).await
        {
            return Err(failure("unavailable", outage.to_string()));
        }
        Ok(())
    }
}

async fn watch(access: &ClusterAccess, volume: VolumeId) -> anyhow::Error {
    let (started, mut deadline) = (Instant::now(), None);
    loop {
        let timeout = if started.elapsed() < START {
            EARLY_TIMEOUT
        } else {
            LATE_TIMEOUT
        };
        sleep(timeout / 5).await;
        match (placement::outage(access, volume).await, deadline) {
            (None, _) => deadline = None,
            (Some(outage), None) => {
                output::notice(&format!("waiting for the data of volume {}", outage.volume));
                deadline = Some(Instant::now() + timeout);
            }
            (Some(outage), Some(end)) if Instant::now() >= end => {
                return failure("unavailable", outage.to_string());
            }
            (Some(_), Some(_)) => {}
        }
    }
}
