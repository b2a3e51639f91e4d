//! Takes a staged volume from one snapshot of its source to the next, and records how far it is.
//!
//! The record is a marker in the staged volume, so any machine can resume. A complete tree without a marker is equal to
//! the copy's only snapshot.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, Instant};

use polyfs_access::volume::allowance::Allowance;
use polyfs_access::{snapshot, volume};
use polyfs_cli_support::format::bytes;
use polyfs_cli_support::output;
use polyfs_connect::client;
use polyfs_connect::snapshot_queries::SnapshotQueries;
use polyfs_driver::OpenClientError;
use polyfs_net::runtime::Runtime as _;
use polyfs_schema::error::FsError;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::limits::SESSION_TERM;
use polyfs_schema::snapshot::{Holder, SnapshotError, SnapshotInfo, VolumeEra};
use polyfs_schema::volume::{Setting, VolumeInfo};
use polyfs_threads::unblock;
use polyfs_transfer::volume::{Progress, Updater};
use polyfs_transfer::{Error, Totals};

use super::{Spoiled, staged, step};
use crate::cluster::ClusterAccess;
use crate::terminal::outcome::failure;
use crate::transfer::reader::ClusterReader;
use crate::transfer::{Session, copy_failure, margin, outage, progress_bar};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The time between two lines of progress, where there is no bar.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// The base and the target of the current pass, each with its nonce.
type Marker = [Option<(VolumeEra, u64)>; 2];

/// What is copied.
pub(super) struct Plan<'a> {
    pub(super) access: &'a ClusterAccess,
    pub(super) source: &'a VolumeInfo,
    /// The snapshot to copy instead of the present state.
    pub(super) named: Option<SnapshotInfo>,
    pub(super) is_json: bool,
    pub(super) is_live: bool,
    pub(super) allowance: Allowance,
}

impl Plan<'_> {
    /// The volume that has the snapshots.
    pub(super) fn holder(&self) -> VolumeId {
        (self.named.as_ref()).map_or(self.source.id, |it| it.id.volume)
    }
}

pub(super) struct Passes<'a> {
    plan: &'a Plan<'a>,
    staged: VolumeId,
    session: Session,
    updater: Arc<Updater>,
    /// The snapshot that the tree was last equal to.
    base: Option<SnapshotInfo>,
    /// The snapshot of an unfinished pass.
    target: Option<SnapshotInfo>,
    /// Those of the last pass.
    pub(super) totals: Totals,
    /// The bytes that this session has written.
    pub(super) written: u64,
}

/// The volume is exclusive, so this also keeps two copies apart.
async fn open_session(access: &ClusterAccess, name: &str) -> anyhow::Result<Session> {
    let (deadline, mut has_waited) = (Instant::now() + SESSION_TERM * 2, false);
    loop {
        let opening = client::open(access.clone(), Session::config(name, false));
        let error = match Session::open(opening).await {
            Ok(session) => return Ok(session),
            Err(error) => error,
        };
        let Some(OpenClientError::Held { host, .. }) = error.downcast_ref() else {
            return Err(error);
        };
        if Instant::now() >= deadline {
            let text = format!("another copy to volume {name} is running on {host}");
            return Err(failure("mounted", text));
        }
        if !std::mem::replace(&mut has_waited, true) {
            output::notice("waiting for the session of an earlier copy to expire");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A damaged file stays in the snapshot, and a full cluster needs the space, so neither copy is worth resuming.
fn explain(error: &Error) -> anyhow::Error {
    match error {
        Error::Read(_, cause) => {
            let failed = failure("unavailable", error.to_string());
            match cause.kind() {
                ErrorKind::TimedOut => failed,
                _ => Spoiled(failed).into(),
            }
        }
        _ => match error.of_volume() {
            Some(FsError::NoSpace | FsError::QuotaExceeded) => Spoiled(copy_failure(error)).into(),
            _ => copy_failure(error),
        },
    }
}

impl<'a> Passes<'a> {
    /// `None` if the staged volume is of no use, as when one of its snapshots was removed.
    pub(super) async fn open(
        plan: &'a Plan<'a>,
        staged: &VolumeInfo,
    ) -> anyhow::Result<Option<Self>> {
        let session = open_session(plan.access, &staged.record.name).await?;
        let (client, root) = (session.client.clone(), session.root);
        let admission = margin::admission(&plan.allowance);
        let load = move || {
            let updater = Updater::new(client, root, admission)?;
            let found = (updater.marker()?, updater.is_empty()?);
            std::io::Result::Ok((updater, found))
        };
        let (updater, (marker, is_empty)) = unblock(load).await??;
        let mut passes = Self {
            plan,
            staged: staged.id,
            session,
            updater: Arc::new(updater),
            base: None,
            target: None,
            totals: Totals::default(),
            written: 0,
        };
        let snapshots = passes.snapshots().await?;
        let marker: Option<Marker> = match (marker, &snapshots[..]) {
            (Some(marker), _) => serde_json::from_slice(&marker).ok(),
            (None, _) if is_empty => Some([None, None]),
            (None, [only]) => Some([Some((only.id, only.nonce)), None]),
            (None, _) => None,
        };
        let find = |key: Option<(VolumeEra, u64)>| match key {
            Some(key) => {
                (snapshots.iter().find(|it| (it.id, it.nonce) == key)).map(|it| Some(it.clone()))
            }
            None => Some(None),
        };
        let settings = volume::settings(plan.access).await?.remove(&staged.id);
        let is_exclusive = settings.is_some_and(|it| it.has(Setting::Exclusive));
        let Some([Some(base), Some(target)]) =
            marker.filter(|_| is_exclusive).map(|it| it.map(find))
        else {
            passes.close().await;
            return Ok(None);
        };
        (passes.base, passes.target) = (base, target);
        if let Some((named, session)) = plan
            .named
            .as_ref()
            .zip(passes.session.client.latest_session())
        {
            snapshot::pin(plan.access, named.id, Holder::Session(session)).await?;
        }
        Ok(Some(passes))
    }

    /// Whether there is anything to resume.
    pub(super) const fn has_begun(&self) -> bool {
        self.base.is_some() || self.target.is_some()
    }

    /// Those that this copy may be using.
    async fn snapshots(&self) -> anyhow::Result<Vec<SnapshotInfo>> {
        let mut all = snapshot::list(self.plan.access, self.plan.holder()).await?;
        all.retain(|it| match &self.plan.named {
            Some(named) => it.id == named.id,
            None => staged::owner_of(it) == Some(self.staged),
        });
        Ok(all)
    }

    /// Makes the tree equal to the named snapshot, or to a new one.
    pub(super) async fn catch_up(&mut self) -> anyhow::Result<()> {
        self.catch_up_with(snapshot::create).await
    }

    /// The same for a live copy, which repeats it and so must not cost an absent writer its session. It fails instead.
    pub(super) async fn catch_up_beside_writers(&mut self) -> anyhow::Result<()> {
        self.catch_up_with(snapshot::create_unless_absent).await
    }

    async fn catch_up_with(
        &mut self,
        take: impl AsyncFnOnce(&ClusterAccess, VolumeId, &str) -> Result<SnapshotInfo, SnapshotError>,
    ) -> anyhow::Result<()> {
        if let Some(named) = &self.plan.named {
            let is_repeated = self.target.replace(named.clone()).is_some();
            return self.pass(is_repeated).await;
        }
        if self.target.is_some() {
            self.pass(true).await?;
        }
        self.save().await?;
        let (access, source) = (self.plan.access, self.plan.source.id);
        let name = staged::snapshot_name(self.staged, access.runtime().random());
        self.target = Some(take(access, source, &name).await?);
        step("snapshot taken");
        self.pass(false).await
    }

    async fn pass(&mut self, is_repeated: bool) -> anyhow::Result<()> {
        self.save().await?;
        step("pass begun");
        let (access, progress) = (self.plan.access, Arc::new(Progress::default()));
        let base = self.base.as_ref().map(|it| it.id);
        let target = self.target.as_ref().expect("a pass has a target").id;
        let reader = ClusterReader(SnapshotQueries::new(access.clone()));
        let (updater, counters) = (Arc::clone(&self.updater), Arc::clone(&progress));
        let work = unblock(move || updater.update(&reader, base, target, is_repeated, &counters));
        let work = async { Ok(work.await?) };
        let result = tokio::select! {
            result = outage::guard(access, target.volume, work) => result?,
            never = self.show(&progress) => match never {},
        };
        if let Err(error) = result {
            return Err(explain(&error));
        }
        step("tree written");
        let snapshots = self.snapshots().await?;
        let mut used = base.into_iter().chain([target]);
        if !used.all(|id| snapshots.iter().any(|it| it.id == id)) {
            let text = "a snapshot was removed during the copy; run the command again";
            return Err(Spoiled(failure("not_found", text)).into());
        }
        (self.base, self.totals) = (self.target.take(), progress.totals());
        self.written += progress.written();
        self.save().await?;
        step("pass recorded");
        for old in snapshots.iter().filter(|it| it.id != target) {
            // If this fails, the next pass tries again.
            drop(snapshot::remove(access, old.id).await);
        }
        step("base removed");
        Ok(())
    }

    async fn show(&self, progress: &Progress) -> std::convert::Infallible {
        let verb = if self.base.is_some() {
            "updating"
        } else {
            "copying"
        };
        let (bar, usage) = (
            progress_bar(verb, self.plan.is_json),
            self.plan.source.usage,
        );
        bar.set_length(usage.bytes);
        let mut printed = Instant::now();
        loop {
            let Totals {
                entries,
                bytes: done,
                ..
            } = progress.totals();
            bar.set_prefix(format!("{entries} entries,"));
            bar.set_position(done);
            if self.plan.is_live && bar.is_hidden() && printed.elapsed() >= LINE_INTERVAL {
                let (done, all) = (bytes(done), bytes(usage.bytes.max(done)));
                output::notice(&format!("{verb}: {entries} entries, {done} of about {all}"));
                printed = Instant::now();
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    async fn save(&self) -> anyhow::Result<()> {
        let marker: Marker =
            [&self.base, &self.target].map(|it| it.as_ref().map(|it| (it.id, it.nonce)));
        self.set_marker(Some(serde_json::to_vec(&marker)?)).await
    }

    /// Removes the marker after the last pass.
    pub(super) async fn seal(&self) -> anyhow::Result<()> {
        self.set_marker(None).await?;
        step("marker removed");
        Ok(())
    }

    async fn set_marker(&self, value: Option<Vec<u8>>) -> anyhow::Result<()> {
        let updater = Arc::clone(&self.updater);
        let saved = unblock(move || updater.set_marker(value.as_deref())).await?;
        saved.map_err(|error| explain(&error))
    }

    pub(super) async fn close(self) {
        self.session.close().await;
    }
}
