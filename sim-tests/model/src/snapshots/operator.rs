//! Takes, clones and removes snapshots, and checks what each of them shows.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use polyfs_master::volume::DEFAULT_NAME;
use polyfs_region::mem::MemKv;
use polyfs_schema::error::FsError;
use polyfs_schema::kv::KvError;
use polyfs_schema::limits::SESSION_TERM;
use polyfs_schema::snapshot::VolumeEra;

use super::cluster::Command;
use super::follower::Follower;
use super::image::{Files, Image};
use super::ledger::{Ledger, Time};
use super::scenario::Scenario;
use super::stored;

const ORIGIN: &str = "origin";
const CLONES_MAX: usize = 2;
/// The writers' turns around a snapshot.
const BURST: usize = 14;
/// How often a mount may fail under faults before its tree counts as unreadable.
const READ_ATTEMPTS: usize = 4;
/// Regions get this many pauses to finish transactions and sweeps.
const INSPECTIONS: usize = 40;
const INSPECTION_PAUSE: Duration = Duration::from_secs(3);

struct Snapshot {
    volume: String,
    name: String,
    during: Range<Time>,
    /// The first read.
    image: Option<Image>,
}

pub(super) struct Operator<'a> {
    scenario: &'a Scenario<'a>,
    snapshots: Vec<Snapshot>,
    /// The origin of each clone.
    origins: BTreeMap<String, String>,
    followers: BTreeMap<String, Follower>,
}

impl<'a> Operator<'a> {
    pub(super) async fn start(scenario: &'a Scenario<'a>) -> Self {
        scenario.cluster.administer(ORIGIN, Command::Create).await;
        scenario
            .ledgers
            .borrow_mut()
            .insert(ORIGIN.into(), Ledger::default());
        let mut operator = Self {
            scenario,
            snapshots: Vec::new(),
            origins: BTreeMap::new(),
            followers: BTreeMap::new(),
        };
        operator.watch(ORIGIN).await;
        operator
    }

    /// No writer may use the volume yet.
    async fn watch(&mut self, volume: &str) {
        if self.scenario.cluster.changes(volume).await.is_some() {
            let follower = Follower::new(self.read(volume, None).await.tree);
            self.followers.insert(volume.into(), follower);
        }
    }

    async fn verify_feed(&mut self, volume: &str, last: &Image) {
        let Some(mut follower) = self.followers.remove(volume) else {
            return;
        };
        for attempt in 0.. {
            let events = self
                .scenario
                .cluster
                .changes(volume)
                .await
                .unwrap_or_default();
            let Some(wrong) = follower.catch_up(&events, &last.tree) else {
                return;
            };
            assert!(
                attempt < INSPECTIONS,
                "the feed of {volume} missed a change: {wrong}"
            );
            self.scenario.cluster.sleep(INSPECTION_PAUSE).await;
        }
    }

    /// Runs beside the writers, and stops them at its end.
    pub(super) async fn work(&mut self) {
        let scenario = self.scenario;
        for number in 0..scenario.plan.snapshots {
            scenario.cluster.settle().await;
            // The simulator's own workload runs on `default`, and ends early.
            let volume = if number == 1 {
                DEFAULT_NAME.into()
            } else {
                scenario.any_volume()
            };
            self.take(volume, format!("s{number}")).await;
            let any = scenario.below(self.snapshots.len());
            match scenario.below(6) {
                0 | 1 if self.origins.len() < CLONES_MAX => {
                    self.clone_snapshot(any, format!("clone{number}")).await
                }
                2 => self.remove(any).await,
                // A read raises the regions' eras, so most snapshots get none for a while.
                3 => self.verify(self.snapshots.len() - 1).await,
                _ => {}
            }
        }
        self.start_burst(scenario.any_volume(), 0).await;
        scenario.is_over.set(true);
    }

    /// Removes everything in random order, and checks what is left.
    pub(super) async fn finish(&mut self) {
        let scenario = self.scenario;
        if scenario.plan.has_faults {
            // Delayed requests of crashed writers can take effect until their sessions end.
            scenario.cluster.sleep(SESSION_TERM * 2).await;
        }
        self.inspect("a snapshot fails the audit", stored::audit)
            .await;
        for _ in 0..self.snapshots.len() / 2 {
            self.remove(scenario.below(self.snapshots.len())).await;
        }
        while !scenario.ledgers.borrow().is_empty() {
            self.purge(&scenario.any_volume()).await;
        }
        while !self.snapshots.is_empty() {
            self.remove(0).await;
        }
        self.inspect("old data remains without a snapshot", stored::residue)
            .await;
    }

    /// Returns when the writers have `left` turns left.
    async fn start_burst(&self, volume: String, left: usize) {
        self.scenario.burst.replace((volume, BURST));
        while self.scenario.burst.borrow().1 > left {
            self.scenario.pause(30).await;
        }
    }

    async fn take(&mut self, volume: String, name: String) {
        if volume != DEFAULT_NAME {
            self.scenario.upcoming.replace(Some(volume.clone()));
            self.start_burst(volume.clone(), BURST / 2).await;
            self.scenario.upcoming.take();
        }
        if let Some(follower) = self.followers.get_mut(&volume) {
            let events = self.scenario.cluster.changes(&volume).await;
            follower.before_snapshot(&name, events.unwrap_or_default());
        }
        let start = self.scenario.now();
        self.scenario
            .cluster
            .administer(&volume, Command::Snapshot(name.clone()))
            .await;
        self.scenario.taken.update(|count| count + 1);
        self.snapshots.push(Snapshot {
            volume,
            name,
            during: start..self.scenario.now(),
            image: None,
        });
    }

    async fn clone_snapshot(&mut self, index: usize, new: String) {
        let (cluster, Snapshot { volume, name, .. }) =
            (self.scenario.cluster, &self.snapshots[index]);
        cluster
            .administer(
                volume,
                Command::Clone {
                    snapshot: name.clone(),
                    new: new.clone(),
                },
            )
            .await;
        let (origin, clone) = (volume.clone(), self.read(&new, None).await);
        self.verify(index).await;
        if let Some(wrong) = self.snapshots[index]
            .image
            .as_ref()
            .and_then(|it| it.difference_of_clone(&clone))
        {
            panic!("a clone differs from its snapshot: in {new}, {wrong}");
        }
        if origin == DEFAULT_NAME {
            return cluster.administer(&new, Command::Purge).await;
        }
        self.watch(&new).await;
        self.scenario
            .ledgers
            .borrow_mut()
            .insert(new.clone(), Ledger::of_clone(&clone.tree));
        self.origins.insert(new, origin);
    }

    /// The previous snapshot may share old versions with the removed one, so it is read before and after.
    async fn remove(&mut self, index: usize) {
        let previous = self.snapshots[..index]
            .iter()
            .rposition(|it| it.volume == self.snapshots[index].volume);
        self.verify(index).await;
        if let Some(unread) = previous.filter(|it| self.snapshots[*it].image.is_none()) {
            self.verify(unread).await;
        }
        let Snapshot { volume, name, .. } = self.snapshots.remove(index);
        self.scenario
            .cluster
            .administer(&volume, Command::Remove(name))
            .await;
        if let Some(previous) = previous {
            self.verify(previous).await;
            self.scenario.mark("snapshot reread after a sweep");
        }
    }

    async fn purge(&mut self, volume: &str) {
        while let Some(index) = self.snapshots.iter().position(|it| it.volume == volume) {
            self.verify(index).await;
            self.snapshots.remove(index);
        }
        let (start, image) = (self.scenario.now(), self.read(volume, None).await);
        let ledger = self
            .scenario
            .ledgers
            .borrow_mut()
            .remove(volume)
            .expect("the volume has a ledger");
        if let Err(wrong) = ledger.check(&image.tree, &(start..self.scenario.now())) {
            panic!("a volume {wrong} ({volume})");
        }
        self.verify_feed(volume, &image).await;
        self.scenario
            .cluster
            .administer(volume, Command::Purge)
            .await;
        self.origins.remove(volume);
        if self.origins.values().any(|it| it == volume) {
            self.scenario.mark("clone outlived its origin");
        }
    }

    async fn verify(&mut self, index: usize) {
        let Snapshot {
            volume,
            name,
            during,
            image: first,
        } = &self.snapshots[index];
        let image = self.read(volume, Some(name)).await;
        if let Some(wrong) = first.as_ref().and_then(|it| it.difference(&image)) {
            panic!("a snapshot has changed: in {volume}@{name}, {wrong}");
        }
        if let Some(ledger) = self.scenario.ledgers.borrow().get(volume) {
            if let Err(wrong) = ledger.check(&image.tree, during) {
                panic!("a snapshot {wrong} ({volume}@{name})");
            }
            ledger
                .marks(during)
                .for_each(|mark| self.scenario.mark(mark));
        }
        if let Some(follower) = self.followers.get_mut(volume) {
            follower.after_read(name, &image.tree);
        }
        self.snapshots[index].image = Some(image);
    }

    async fn read(&self, volume: &str, snapshot: Option<&str>) -> Image {
        let (cluster, mut failures) = (self.scenario.cluster, 0);
        loop {
            let mount = cluster.mount(volume, snapshot).await;
            let result = Image::read(Files { cluster, mount }).await;
            cluster.unmount(mount).await;
            match result {
                Ok(image) => {
                    assert_eq!(
                        image.inconsistency(),
                        None,
                        "a tree fails the audit: {volume} at {snapshot:?}"
                    );
                    return image;
                }
                Err(FsError::Io) if self.scenario.plan.has_faults && failures < READ_ATTEMPTS => {
                    failures += 1
                }
                Err(error) => panic!("a tree is unreadable: {error:?} in {volume} at {snapshot:?}"),
            }
        }
    }

    /// The regions are not copied at rest, so only a finding that lasts counts.
    async fn inspect(
        &self,
        violation: &str,
        check: impl Fn(&[VolumeEra], &[MemKv]) -> Result<Vec<String>, KvError>,
    ) {
        let mut findings = None;
        for _ in 0..INSPECTIONS {
            if let Some((snapshots, regions)) = self.scenario.cluster.inspect()
                && findings
                    .insert(check(&snapshots, &regions).expect("the records decode"))
                    .is_empty()
            {
                return;
            }
            self.scenario.cluster.sleep(INSPECTION_PAUSE).await;
        }
        panic!(
            "{violation}: {:#?}",
            findings.expect("the regions were available")
        );
    }
}
