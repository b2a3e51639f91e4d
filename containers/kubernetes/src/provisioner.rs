//! The provisioner: finds the claims and PersistentVolumes that need work, and retries that with backoff.
//!
//! [`plan`] decides what an object needs, and [`steps`] does it.

pub(crate) mod plan;
pub(crate) mod sources;
mod steps;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use polyfs_csi::Controller;
use polyfs_supervisor::host_dir::HostDir;
use tokio::time::{Instant, MissedTickBehavior};

use crate::api::{Api, Kind};
use crate::cache::Caches;
use crate::events;
use crate::objects::Metadata;
pub(crate) use plan::holds_data;
use steps::Steps;

const SCAN_INTERVAL: Duration = Duration::from_millis(500);
const JOBS_MAX: usize = 8;
/// Also the pause after a success, in which the caches catch up.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Events expire after an hour, so an unchanged failure is recorded again.
const REPEAT_INTERVAL: Duration = Duration::from_secs(900);

/// An object that needs work.
struct Job {
    kind: Kind,
    object: Metadata,
    /// The reason in the event for a failure.
    failure: &'static str,
}

/// The attempts at one object.
#[derive(Clone, Default)]
struct Attempts {
    is_running: bool,
    not_before: Option<Instant>,
    backoff: Duration,
    /// The last failure that was recorded as an event, and when.
    reported: Option<(String, Instant)>,
}

/// Never returns.
pub(crate) async fn run(api: &Api, dir: &HostDir, caches: &Caches, controller: &Controller) {
    let steps = Steps::new(api, dir, &caches.volumes, controller);
    let mut attempts = BTreeMap::<String, Attempts>::new();
    let mut running = FuturesUnordered::new();
    let mut scans = tokio::time::interval(SCAN_INTERVAL);
    scans.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = scans.tick() => {}
            Some((uid, outcome)) = running.next() => drop(attempts.insert(uid, outcome)),
        }
        let jobs = find_jobs(caches);
        attempts.retain(|uid, it| it.is_running || jobs.contains_key(uid));
        // New objects come first, and then those that have waited longest, so failing ones starve no others.
        let mut jobs = Vec::from_iter(jobs);
        jobs.sort_by_key(|(uid, _)| attempts.get(uid).and_then(|it| it.not_before));
        for (uid, job) in jobs {
            let earlier = attempts.entry(uid.clone()).or_default();
            let is_due = earlier.not_before.is_none_or(|at| at <= Instant::now());
            if is_due && !earlier.is_running && running.len() < JOBS_MAX {
                let (attempt, steps) = (earlier.clone(), &steps);
                earlier.is_running = true;
                running.push(async move { (uid, perform(api, steps, &job, attempt).await) });
            }
        }
    }
}

/// By the object's UID.
fn find_jobs(caches: &Caches) -> BTreeMap<String, Job> {
    let action = |claim: &_| {
        let volume = caches.volumes.get("", &plan::relevant_volume(claim));
        plan::for_claim(claim, volume.as_ref())
    };
    let claims = caches.claims.filter(|claim| action(claim).is_some());
    let claims = claims.into_iter().filter_map(|claim| {
        Some(Job {
            kind: Kind::CLAIM,
            failure: action(&claim)?.failure(),
            object: claim.metadata,
        })
    });
    let volumes = caches.volumes.filter(|it| plan::for_volume(it).is_some());
    let volumes = volumes.into_iter().filter_map(|volume| {
        Some(Job {
            kind: Kind::VOLUME,
            failure: plan::for_volume(&volume)?.failure(),
            object: volume.metadata,
        })
    });
    let jobs = claims.chain(volumes);
    jobs.map(|job| (job.object.uid.clone(), job)).collect()
}

async fn perform(api: &Api, steps: &Steps<'_>, job: &Job, earlier: Attempts) -> Attempts {
    let result = match job.kind {
        Kind::CLAIM => steps.reconcile_claim(&job.object).await,
        _ => steps.reconcile_volume(&job.object.name).await,
    };
    let mut next = Attempts::default();
    if let Err(error) = result {
        let message = format!("{error:#}");
        next.backoff = BACKOFF_MAX.min(BACKOFF_MIN.max(earlier.backoff * 2));
        next.reported = earlier
            .reported
            .filter(|(text, at)| *text == message && at.elapsed() < REPEAT_INTERVAL);
        if next.reported.is_none() {
            events::warning(api, job.kind, &job.object, job.failure, &message).await;
            next.reported = Some((message, Instant::now()));
        }
    }
    next.not_before = Some(Instant::now() + next.backoff.max(BACKOFF_MIN));
    next
}
