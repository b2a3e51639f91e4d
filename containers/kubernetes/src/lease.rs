//! Elects one agent by a Lease. Each agent measures time on its own monotonic clock, so skew does not matter.

use std::time::Duration;

use anyhow::Result;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout_at};

use crate::api::{Api, Kind};
use crate::objects::Lease;

const NAME: &str = "polyfs-leader";
/// Another agent takes a Lease that it has seen unchanged for this long.
const DURATION: Duration = Duration::from_secs(15);
/// The holder stops working this long after it began its last successful renewal.
const TERM: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_secs(3);

pub(crate) struct Election<'a> {
    api: &'a Api,
    /// The node's name. A node runs one agent at a time, so a replaced agent continues at once.
    identity: &'a str,
    /// The Lease's resource version, and since when it has been that.
    observed: (String, Instant),
}

impl<'a> Election<'a> {
    pub(crate) fn new(api: &'a Api, identity: &'a str) -> Self {
        Self {
            api,
            identity,
            observed: (String::new(), Instant::now()),
        }
    }

    /// Waits until this agent holds the Lease. Returns the end of its term.
    pub(crate) async fn acquire(&mut self) -> Instant {
        let mut has_failed = false;
        loop {
            let started = Instant::now();
            let result = self.try_hold().await;
            match &result {
                Ok(true) => return started + TERM,
                Err(error) if !has_failed => tracing::warn!("cannot read the Lease: {error:#}"),
                _ => {}
            }
            has_failed = result.is_err();
            sleep(INTERVAL).await;
        }
    }

    /// Renews the Lease, and returns when the term has ended.
    pub(crate) async fn hold(&mut self, mut end: Instant) {
        loop {
            let renewal = async {
                sleep(INTERVAL).await;
                self.acquire().await
            };
            match timeout_at(end, renewal).await {
                Ok(later) => end = later,
                Err(_) => return,
            }
        }
    }

    async fn try_hold(&mut self) -> Result<bool> {
        let (api, namespace) = (self.api, &self.api.namespace);
        let spec = json!({
            "holderIdentity": self.identity,
            "leaseDurationSeconds": DURATION.as_secs(),
            "renewTime": format!("{:.6}", jiff::Timestamp::now()),
        });
        let Some(lease) = api.get::<Lease>(Kind::LEASE, namespace, NAME).await? else {
            let lease = json!({"metadata": {"name": NAME}, "spec": spec});
            return api.create(Kind::LEASE, namespace, lease).await;
        };
        if lease.metadata.resource_version != self.observed.0 {
            self.observed = (lease.metadata.resource_version.clone(), Instant::now());
        }
        if lease.spec.holder_identity != self.identity && self.observed.1.elapsed() < DURATION {
            return Ok(false);
        }
        api.patch(Kind::LEASE, &lease.metadata, json!({"spec": spec}))
            .await
    }
}
