//! `polyfs volume copy`: copies snapshots into a staged volume with a pool, which then gets a new name or the original's.

mod passes;
mod staged;

use std::fmt;
use std::time::{Duration, Instant};

use polyfs_access::volume::allowance::Allowance;
use polyfs_access::volume::clones::CloneError;
use polyfs_access::volume::{self, history, policy, staging, succession};
use polyfs_cli_support::output;
use polyfs_cli_support::signals::{self, ShutdownSignals};
use polyfs_command_line::transfer_options::CopyVolume;
use polyfs_master::volume::original_name;
use polyfs_schema::ids::VolumeId;
use polyfs_schema::pool::{Policy, Replicas};
use polyfs_schema::snapshot::SnapshotError;
use polyfs_schema::volume::{Setting, VolumeError, VolumeInfo};
use polyfs_transfer::Totals;
use serde_json::{Value, json};
use tokio::time::sleep;

use self::passes::{Passes, Plan};
pub(crate) use self::staged::release_snapshots;
use super::{Settings, to_row};
use crate::cluster::{self, ClusterAccess};
use crate::terminal::outcome::{failure, report};
use crate::transfer::{describe, margin, outage, volume_options};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A live copy asks for the unmount once a pass is this short, or is not much shorter than the one before.
const SHORT_PASS: Duration = Duration::from_secs(5);
/// The pause between the passes that follow. Each costs the source a snapshot and a walk of its tree.
const BUSY_PAUSE: Duration = Duration::from_secs(3);
/// The same after a pass that has written less than [`BUSY_BYTES`].
const IDLE_PAUSE: Duration = Duration::from_secs(30);
const BUSY_BYTES: u64 = 1 << 20;

/// An error that would recur if the copy were resumed, or that leaves the cluster full.
#[derive(Debug)]
struct Spoiled(anyhow::Error);

impl fmt::Display for Spoiled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl std::error::Error for Spoiled {}

/// Logs a point from which a killed copy resumes.
fn step(name: &'static str) {
    polyfs_log::debug!(name, "copy step");
}

/// Runs the command and prints its result.
pub(crate) fn run(options: &CopyVolume) -> anyhow::Result<()> {
    report(&options.common, cluster::block_on(execute(options)))
}

/// Returns the result as JSON and as text.
async fn execute(options: &CopyVolume) -> anyhow::Result<(Value, String)> {
    let access = &cluster::reach(&options.common.cluster).await?;
    access.await_level().await;
    let source = &volume::find(access, &options.source.0).await?;
    let named = match &options.source.1 {
        Some(snapshot) => Some(history::find(access, source, snapshot).await?.snapshot),
        None => None,
    };
    let plan = &Plan {
        access,
        source,
        named,
        is_json: options.common.json,
        is_live: options.live,
        allowance: Allowance::default(),
    };
    outage::check(access, plan.holder()).await?;
    let (staged, passes) = stage(plan, options).await?;
    // The size of an earlier snapshot is not known.
    if plan.named.is_none() {
        (plan.allowance).announce(source.usage.bytes.saturating_sub(staged.usage.bytes));
    }
    let mut job = Job {
        plan,
        staged,
        has_begun: passes.has_begun(),
        passes: Some(passes),
        totals: Totals::default(),
        written: 0,
        signals: signals::listen()?,
    };
    let result = match &options.name {
        Some(name) => job.copy_beside(name).await,
        None => job.copy_in_place().await,
    };
    let new = job.end(result).await?;
    let previous = options
        .name
        .is_none()
        .then(|| original_name(&new.record.name, source.id));
    let (totals, name) = (job.totals, &new.record.name);
    let mut text = format!("copied {} into volume {name}", describe(totals));
    if let Some(previous) = &previous {
        text += &format!(
            "; the original and its snapshots are now volume {previous}. Remove that when you need neither"
        );
    }
    let json = json!({
        "done": true,
        "volume": to_row(&new, &Settings::fetch(access).await?),
        "previous": previous,
        "entries": totals.entries,
        "bytes": totals.bytes,
        "written_bytes": job.written,
    });
    Ok((json, text))
}

/// Opens the staged volume of an earlier attempt, or a new one.
async fn stage<'a>(
    plan: &'a Plan<'a>,
    options: &CopyVolume,
) -> anyhow::Result<(VolumeInfo, Passes<'a>)> {
    let (access, name) = (plan.access, options.name.as_ref());
    let (kept, extras) = volume_options::read(access, plan.source).await?;
    let default = Policy::new(
        Replicas::Default,
        None,
        kept.settings.has(Setting::Exclusive),
    );
    let (name, is_in_place) = (name.unwrap_or(&plan.source.record.name), name.is_none());
    let inherited = staged::earlier_policy(plan, name).await?.or(extras.policy);
    let wanted = options.policy.over(inherited.unwrap_or(default));
    for _ in 0..2 {
        let staged = staged::find_or_create(plan, name, is_in_place, &wanted).await?;
        let Some(passes) = Passes::open(plan, &staged).await? else {
            output::notice("the incomplete copy cannot be resumed; starting again");
            staging::discard(access, &staged).await?;
            continue;
        };
        if policy::get(access, staged.id).await?.as_ref() != Some(&wanted)
            && let Err(error) = policy::set(access, &staged, wanted.clone()).await
        {
            passes.close().await;
            return Err(error.into());
        }
        if passes.has_begun() {
            output::notice("resuming the incomplete copy");
        }
        crate::volume::policy::warn(access, Some(&wanted)).await;
        step("staged");
        return Ok((staged, passes));
    }
    Err(VolumeError::Conflict(name.clone()).into())
}

struct Job<'a> {
    plan: &'a Plan<'a>,
    staged: VolumeInfo,
    /// `None` while the staged volume has no session.
    passes: Option<Passes<'a>>,
    /// These three cover the sessions that have been closed.
    has_begun: bool,
    totals: Totals,
    written: u64,
    signals: ShutdownSignals,
}

/// Abandons `work` at a signal.
async fn interruptible<T>(
    signals: &mut ShutdownSignals,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    tokio::select! {
        biased;
        () = signals.wait() => Err(failure("refused", "interrupted; the volume is unchanged")),
        result = work => result,
    }
}

impl Job<'_> {
    async fn close(&mut self) {
        if let Some(passes) = self.passes.take() {
            (self.has_begun, self.totals) = (passes.has_begun(), passes.totals);
            self.written += passes.written;
            passes.close().await;
        }
    }

    /// Keeps an incomplete copy only if it can be resumed.
    async fn end(&mut self, result: anyhow::Result<VolumeInfo>) -> anyhow::Result<VolumeInfo> {
        self.close().await;
        let (access, name) = (self.plan.access, &self.staged.record.name);
        if let Err(error) = &result {
            let cancel = format!("`polyfs volume remove {name} --now`");
            if self.has_begun && !error.is::<Spoiled>() && !margin::is_shortage(error) {
                output::notice(&format!(
                    "run the command again to resume the copy, or delete it with {cancel}"
                ));
                return result;
            } else if staging::discard(access, &self.staged).await.is_err() {
                output::notice(&format!(
                    "warning: delete the incomplete copy with {cancel}"
                ));
                return result.map_err(unwrap_spoiled);
            }
        }
        staged::remove_unused_snapshots(access, self.plan.source.id).await;
        result.map_err(unwrap_spoiled)
    }

    /// The session stays open until the copy has its name, so that no second command can resume it meanwhile.
    async fn copy_beside(&mut self, name: &str) -> anyhow::Result<VolumeInfo> {
        let Plan { access, source, .. } = *self.plan;
        let from = &source.record.name;
        if self.plan.named.is_none() && !source.mounts.is_empty() {
            output::notice(&format!(
                "warning: volume {from} is mounted; the copy will lack what is written from now on"
            ));
        }
        let (kept, extras) = volume_options::read(access, source).await?;
        let passes = self.passes.as_mut().expect("a job begins with a session");
        let work = margin::guard(
            access,
            self.staged.id,
            &self.plan.allowance,
            passes.catch_up(),
        );
        interruptible(&mut self.signals, work).await?;
        passes.seal().await?;
        let publish = async {
            volume_options::apply(access, &self.staged, from, &kept, &extras).await?;
            anyhow::Ok(staging::publish(access, &self.staged, name).await?)
        };
        let mut new = publish.await.map_err(Spoiled)?;
        step("published");
        new.mounts.clear();
        Ok(new)
    }

    async fn copy_in_place(&mut self) -> anyhow::Result<VolumeInfo> {
        let (plan, new) = (self.plan, self.staged.id);
        loop {
            if self.passes.is_none() {
                self.passes = Passes::open(plan, &self.staged).await?;
            }
            let passes = self.passes.as_mut().ok_or_else(|| outdated(plan.source))?;
            let work = margin::guard(
                plan.access,
                new,
                &plan.allowance,
                last_pass(plan, passes, new),
            );
            let original = interruptible(&mut self.signals, work).await?;
            passes.seal().await?;
            self.close().await;
            step("session closed");
            if let Some(new) = self.replace(&original).await? {
                step("replaced");
                return Ok(new);
            }
            if !plan.is_live || current(plan).await?.record == original.record {
                return Err(outdated(&original));
            }
            output::notice(&format!(
                "volume {} was mounted or changed before the copy could replace it; continuing",
                original.record.name
            ));
        }
    }

    /// `None` if the master refuses, because the original has changed.
    async fn replace(&mut self, original: &VolumeInfo) -> anyhow::Result<Option<VolumeInfo>> {
        let mut shown = Vec::new();
        loop {
            match succession::finish(self.plan.access, original, self.staged.id).await {
                Err(CloneError::Mounted(name, hosts)) if hosts != shown && !hosts.is_empty() => {
                    output::notice(&format!(
                        "waiting for the readers of volume {name} on {} to unmount it",
                        hosts.join(", ")
                    ));
                    shown = hosts;
                }
                Err(CloneError::Mounted(..)) => {}
                Err(CloneError::Volume(VolumeError::Conflict(_))) => return Ok(None),
                result => return Ok(Some(result?)),
            }
            let pause = async {
                sleep(POLL_INTERVAL).await;
                Ok(())
            };
            interruptible(&mut self.signals, pause).await?;
        }
    }
}

fn unwrap_spoiled(error: anyhow::Error) -> anyhow::Error {
    error
        .downcast()
        .map_or_else(|other| other, |Spoiled(cause)| cause)
}

/// Registers the successor once the source is unmounted, and copies the final state. Returns the source as registered.
async fn last_pass(
    plan: &Plan<'_>,
    passes: &mut Passes<'_>,
    new: VolumeId,
) -> anyhow::Result<VolumeInfo> {
    let original = loop {
        if plan.is_live {
            follow(plan, passes).await?;
        }
        match succession::begin(plan.access, plan.source.id, new).await {
            Err(CloneError::Mounted(..)) if plan.is_live => sleep(POLL_INTERVAL).await,
            Err(error @ CloneError::Mounted(..)) => {
                let text = format!("{error}. To copy it while it is in use, add --live");
                return Err(failure("mounted", text));
            }
            result => break result?,
        }
    };
    step("registered");
    tokio::select! {
        result = passes.catch_up() => result.map(|()| original.clone()),
        error = until_outdated(plan.access, &original), if !plan.is_live => Err(error),
    }
}

/// Keeps the copy close to the source for as long as that is mounted.
async fn follow(plan: &Plan<'_>, passes: &mut Passes<'_>) -> anyhow::Result<()> {
    let (mut due, mut last, mut has_asked) = (Instant::now(), None, false);
    let mut is_waiting = false;
    loop {
        let hosts = match current(plan).await {
            Err(error) if matches!(error.downcast_ref(), Some(VolumeError::Unavailable)) => {
                continue;
            }
            found => found?.mounts,
        };
        if hosts.is_empty() {
            return Ok(());
        }
        if Instant::now() < due {
            sleep(POLL_INTERVAL).await;
            continue;
        }
        let (started, written) = (Instant::now(), passes.written);
        if let Err(error) = passes.catch_up_beside_writers().await {
            let Some(SnapshotError::Unresponsive(hosts)) = error.downcast_ref() else {
                return Err(error);
            };
            if !std::mem::replace(&mut is_waiting, true) {
                let (name, hosts) = (&plan.source.record.name, hosts.join(", "));
                output::notice(&format!(
                    "waiting for the mounts of volume {name} on {hosts}, which do not respond; release dead ones with `polyfs volume release {name}`"
                ));
            }
            due = Instant::now() + BUSY_PAUSE;
            continue;
        }
        is_waiting = false;
        let took = started.elapsed();
        let is_shrinking = last.replace(took).is_none_or(|last| took < last * 3 / 4);
        if !has_asked && (took < SHORT_PASS || !is_shrinking) {
            output::notice(&format!(
                "the copy is ready, and its last pass took {} s. Unmount volume {name} on {}, or release a dead mount with `polyfs volume release {name}`. Mount it again when this command has ended",
                took.as_secs() + 1,
                hosts.join(", "),
                name = plan.source.record.name,
            ));
            has_asked = true;
        }
        if has_asked {
            let is_busy = passes.written - written >= BUSY_BYTES;
            due = Instant::now() + if is_busy { BUSY_PAUSE } else { IDLE_PAUSE };
        }
    }
}

/// The source as it is now.
async fn current(plan: &Plan<'_>) -> anyhow::Result<VolumeInfo> {
    let found = volume::find(plan.access, &plan.source.record.name).await?;
    match found.id == plan.source.id {
        true => Ok(found),
        false => Err(Spoiled(outdated(plan.source)).into()),
    }
}

/// This only saves time: the master would refuse the finished copy.
async fn until_outdated(access: &ClusterAccess, original: &VolumeInfo) -> anyhow::Error {
    loop {
        sleep(POLL_INTERVAL * 4).await;
        let current = volume::find(access, &original.record.name).await;
        if current.is_ok_and(|it| it.record != original.record) {
            return outdated(original);
        }
    }
}

fn outdated(original: &VolumeInfo) -> anyhow::Error {
    let name = &original.record.name;
    failure(
        "mounted",
        format!(
            "volume {name} was mounted for writing or changed during the copy, so it was not replaced; stop its users, and run the command again"
        ),
    )
}
