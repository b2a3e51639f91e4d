//! Writers of an exclusive volume take over from each other while the previous one is disconnected and keeps working.
//!
//! The checker's invariant (P16): after a new writer's first operation, no change of an earlier epoch is applied. Each
//! writer changes only its own directory, so its successor's first sight of that directory must be final.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures::channel::oneshot;
use futures::future::join;
use polyfs_access::{Access, snapshot, volume};
use polyfs_client::ClientConfig;
use polyfs_driver::{self as client, OpenClientError};
use polyfs_master::entry::Role;
use polyfs_model::calls;
use polyfs_net::find::Finder;
use polyfs_runtime_sim::SimRuntime;
use polyfs_schema::attr::{FileKind, NewInode};
use polyfs_schema::error::FsError;
use polyfs_schema::ids::GroupId;
use polyfs_schema::place::Ino;
use polyfs_schema::request::Space;
use polyfs_schema::vfs::{Call, Handle, LockKind, LockOwner, OpenFlags, Reply};
use polyfs_schema::volume::{Setting, VolumeError, VolumeOptions};

use crate::nodes::support::cluster::{Cluster, name};
use crate::nodes::support::mount::{Mount, read_write};
use crate::nodes::support::{each, once, seeds, time};

const VOLUME: &str = "db";
const LOG: &str = "log";
/// Too large to be stored with the inode, so that data regions take part.
const RECORD_BYTES: usize = 9000;
const PAUSE: Duration = Duration::from_millis(300);
/// From a writer's failure to its successor's mount, unless the master fails too.
const TAKEOVER_MAX: Duration = Duration::from_secs(15);

fn config(read_only: bool) -> ClientConfig {
    ClientConfig {
        volume: VOLUME.into(),
        read_only,
        write_back_bytes_max: 1 << 20,
    }
}

async fn connect(cluster: &Cluster, host: &str) -> Access<SimRuntime> {
    let runtime = cluster.fabric.host(host);
    let addresses = cluster.nodes.values().map(|node| node.address()).collect();
    let finder = Finder::nodes(runtime.clone(), addresses);
    Access::outside(runtime, finder).await.expect("it connects")
}

/// Mounts for writing as soon as the volume is free.
async fn take_over(cluster: &Cluster, host: &str) -> Mount {
    let (access, begin) = (connect(cluster, host).await, time::Instant::now());
    loop {
        match client::open_through(access.clone(), config(false)).await {
            Ok((client, root)) => return Mount { client, root },
            Err(error) => assert!(
                matches!(error, OpenClientError::Held { .. }) && begin.elapsed() < 2 * TAKEOVER_MAX,
                "{host} cannot mount: {error}"
            ),
        }
        time::sleep(PAUSE).await;
    }
}

async fn unmount(mount: &Mount) {
    let (done, wait) = oneshot::channel::<()>();
    mount.client.unmount(Box::new(move || drop(done)));
    let _dropped = wait.await;
}

/// What one writer has changed.
#[derive(Debug, PartialEq, Eq)]
struct Footprint {
    names: usize,
    log_bytes: usize,
}

impl Footprint {
    async fn of(dir: Ino, seen_by: &Mount) -> Self {
        Self {
            names: seen_by.names(dir).await,
            log_bytes: seen_by.read_only(dir, LOG).await.len(),
        }
    }
}

/// The footprints of all earlier epochs, as their successors first saw them.
#[derive(Default)]
struct Checker(Vec<(Ino, Footprint)>);

impl Checker {
    async fn check(&self, cluster: &Cluster) {
        let opened = client::open(cluster.nodes[&1].clone(), config(true)).await;
        let (client, root) = opened.expect("a reader is always admitted");
        let reader = Mount { client, root };
        for (dir, footprint) in &self.0 {
            assert_eq!(
                Footprint::of(*dir, &reader).await,
                *footprint,
                "seed {}: a change of an earlier epoch was applied",
                cluster.seed
            );
        }
        unmount(&reader).await;
    }
}

/// A program that appends to a log and creates directories, and ignores errors.
struct Writer {
    mount: Mount,
    dir: Ino,
    log: (Ino, Handle),
    /// The length of the log at its last successful fsync.
    synced_bytes: Cell<usize>,
    is_stopped: Cell<bool>,
    /// The calls that failed, for the message of a failed test.
    failures: RefCell<Vec<(usize, &'static str, FsError)>>,
}

impl Writer {
    async fn start(mount: Mount, host: &str) -> Self {
        let dir = mount.make_dir(host).await;
        let create = Call::Create {
            dir,
            name: LOG.into(),
            new: inode(FileKind::Regular),
            flags: OpenFlags {
                write: true,
                ..OpenFlags::default()
            },
        };
        let Ok(Reply::Created(attr, handle)) = mount.call(create).await else {
            panic!("{host} cannot create its log")
        };
        // With deferred metadata, an outage would otherwise discard the directory and the log.
        let sync = calls::fsync(attr.ino, Some(handle));
        assert_eq!(mount.call(sync).await, Ok(Reply::Done));
        Self {
            mount,
            dir,
            log: (attr.ino, handle),
            synced_bytes: Cell::new(0),
            is_stopped: Cell::new(false),
            failures: RefCell::default(),
        }
    }

    async fn succeeds(&self, step: usize, name: &'static str, call: Call) -> bool {
        let error = self.mount.call(call).await.err();
        let failure = error.map(|error| (step, name, error));
        self.failures.borrow_mut().extend(failure);
        error.is_none()
    }

    async fn run(&self) {
        let ((ino, handle), mut step) = (self.log, 0);
        while !self.is_stopped.get() {
            let write = calls::write(
                (ino, handle),
                Some((step * RECORD_BYTES) as u64),
                vec![7; RECORD_BYTES].into(),
            );
            let is_written = self.succeeds(step, "write", write).await;
            step += 1;
            let sync = calls::fsync(ino, Some(handle));
            if step % 3 == 0 && is_written && self.succeeds(step, "fsync", sync).await {
                self.synced_bytes.set(step * RECORD_BYTES);
            }
            let (dir, name) = (self.dir, step.to_string().into());
            let new = inode(FileKind::Directory);
            self.succeeds(step, "mkdir", Call::Make { dir, name, new })
                .await;
            time::sleep(PAUSE).await;
        }
    }
}

fn inode(kind: FileKind) -> NewInode {
    calls::new_inode(kind, 0o755)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Partition,
    /// The writer's requests are delivered after the takeover.
    Freeze,
    PartitionAndFailover,
}

impl Fault {
    async fn inject(self, cluster: &mut Cluster, host: &str) {
        if self == Self::Freeze {
            return cluster.fabric.freeze(host);
        }
        (1..=3).for_each(|node| cluster.fabric.cut(&name(node), host, true));
        if self == Self::PartitionAndFailover {
            let master = cluster.leader(GroupId::MASTER).expect("there is one");
            cluster.kill(master).await;
            cluster.start(master).await;
        }
    }

    fn heal(self, cluster: &Cluster, host: &str) {
        match self {
            Self::Freeze => cluster.fabric.thaw(host),
            _ => (1..=3).for_each(|node| cluster.fabric.heal(&name(node), host)),
        }
    }
}

/// The volume refuses a second writer, and stays with its writer through an outage longer than the session term.
async fn defend(cluster: &mut Cluster, writer: &Writer, host: &str, fault: Fault) {
    let rival = connect(cluster, &format!("rival of {host}")).await;
    let held = OpenClientError::Held {
        volume: VOLUME.into(),
        host: cluster.fabric.ip(host).to_string(),
        is_ending: false,
    };
    let refused = client::open_through(rival, config(false)).await;
    assert_eq!(refused.err(), Some(held));

    fault.inject(cluster, host).await;
    time::sleep(TAKEOVER_MAX).await;
    let synced_bytes = writer.synced_bytes.get();
    fault.heal(cluster, host);
    let begin = time::Instant::now();
    while writer.synced_bytes.get() == synced_bytes {
        assert!(
            begin.elapsed() < 4 * TAKEOVER_MAX,
            "{host} did not resume: {:?}",
            writer.failures.borrow()
        );
        time::sleep(PAUSE).await;
    }
}

#[test]
fn no_change_of_an_earlier_epoch_is_applied_after_a_takeover() {
    each(seeds(0..2), async |seed| {
        let mut cluster = Cluster::bootstrap(seed).await;
        cluster.join().await;
        cluster.join().await;
        cluster.until_ok(3).await;
        let admin = Access::inside(cluster.nodes[&1].clone());
        let choices = [
            (Setting::Exclusive, true),
            (Setting::DeferredMetadata, seed % 2 == 1),
        ];
        let created =
            volume::create_with(&admin, VOLUME, &VolumeOptions::default(), &choices).await;
        created.expect("it is created");
        drop(admin);

        let mut checker = Checker::default();
        let mut mount = take_over(&cluster, "w0").await;
        let faults = [Fault::Partition, Fault::Freeze, Fault::PartitionAndFailover];
        for (round, fault) in (0..).zip(faults) {
            let (host, next) = (format!("w{round}"), format!("w{}", round + 1));
            let writer = Writer::start(mount, &host).await;
            let script = async {
                defend(&mut cluster, &writer, &host, fault).await;
                time::sleep(Duration::from_millis(seed * 137 % 2000)).await;
                fault.inject(&mut cluster, &host).await;
                let begin = time::Instant::now();
                let mut successor = take_over(&cluster, &next).await;
                assert!(begin.elapsed() < TAKEOVER_MAX || fault == Fault::PartitionAndFailover);
                let footprint = Footprint::of(writer.dir, &successor).await;
                assert!(
                    footprint.log_bytes >= writer.synced_bytes.get(),
                    "a synced write was lost"
                );
                checker.0.push((writer.dir, footprint));

                // The fence must outlast the successor.
                let has_left = (seed + round) % 2 == 0;
                if has_left {
                    unmount(&successor).await;
                }
                fault.heal(&cluster, &host);
                time::sleep(TAKEOVER_MAX).await;
                checker.check(&cluster).await;
                writer.is_stopped.set(true);
                if has_left {
                    successor = take_over(&cluster, &next).await;
                }
                successor
            };
            (mount, ()) = join(script, writer.run()).await;
            assert!(writer.mount.client.is_fenced(), "seed {seed}: {host}");
            let stat = writer.mount.call(Call::GetAttr { ino: writer.dir }).await;
            assert_eq!(stat, Err(FsError::Access));
            unmount(&writer.mount).await;
        }
        checker.check(&cluster).await;
    });
}

/// The nodes of the voters of each region in a space.
fn voters(cluster: &Cluster, space: Space) -> Vec<Vec<u64>> {
    let master = cluster.leader(GroupId::MASTER).expect("there is one");
    let mut all = Vec::new();
    for group in cluster.state(master).groups.values() {
        if group.region.is_some_and(|(of, _)| of == space) {
            let voters = group.replicas.values().filter(|it| it.role == Role::Voter);
            all.push(Vec::from_iter(voters.map(|it| it.node.0)));
        }
    }
    all
}

/// Two voters of a metadata region, without which all data regions keep their quorums.
fn two_metadata_voters(cluster: &Cluster) -> [u64; 2] {
    let (metadata, data) = (voters(cluster, Space::Meta), voters(cluster, Space::Data));
    assert!(metadata.iter().all(|it| it.len() == 5), "{metadata:?}");
    let nodes = &metadata[0];
    let mut pairs = (0..5).flat_map(|b| (0..b).map(move |a| [nodes[a], nodes[b]]));
    let spared = pairs.find(|[a, b]| !data.iter().any(|it| it.contains(a) && it.contains(b)));
    spared.expect("three data regions exclude at most nine of the ten pairs")
}

#[test]
fn names_locks_and_a_takeover_work_without_two_of_twelve_machines() {
    once(async || {
        let mut cluster = Cluster::bootstrap(12).await;
        for _ in 2..=12 {
            cluster.join().await;
        }
        cluster.until_ok(12).await;
        let admin = Access::inside(cluster.nodes[&1].clone());
        let (options, on) = (VolumeOptions::default(), [(Setting::Exclusive, true)]);
        let created = volume::create_with(&admin, VOLUME, &options, &on).await;
        created.expect("it is created");
        drop(admin);
        // The cluster is healthy before its metadata has five voters.
        time::sleep(Duration::from_secs(30)).await;
        let writer = take_over(&cluster, "w0").await;
        writer.write(writer.root, LOG, &[7; RECORD_BYTES]).await;

        for node in two_metadata_voters(&cluster) {
            cluster.kill(node).await;
        }
        time::sleep(TAKEOVER_MAX).await;
        let running = Vec::from_iter(cluster.nodes.keys().copied());
        let first = cluster.mount(running[0]).await;
        let second = cluster.mount(running[9]).await;

        // Directories in the root go to random metadata regions.
        for number in 0..8 {
            let dir = first.make_dir(&format!("dir{number}")).await;
            first.write(dir, "file", b"small").await;
            assert_eq!(second.names(dir).await, 1);
        }

        first.write(first.root, "locked", b"small").await;
        let lookup = Call::Lookup {
            dir: first.root,
            name: "locked".into(),
        };
        let lock = calls::range(0, u64::MAX, LockKind::Exclusive);
        for (mount, error) in [(&first, None), (&second, Some(FsError::WouldBlock))] {
            let Ok(Reply::Attr(attr)) = mount.call(lookup.clone()).await else {
                panic!("the file exists")
            };
            let (ino, flags) = (attr.ino, read_write());
            let opened = mount.call(Call::Open { ino, flags }).await;
            opened.expect("the file exists");
            let call = calls::set_lock(ino, LockOwner(1), lock, false);
            assert_eq!(mount.call(call).await.err(), error);
        }

        for node in running {
            cluster.fabric.cut(&name(node), "w0", true);
        }
        let successor = take_over(&cluster, "w1").await;
        let log = successor.read(successor.root, LOG).await;
        assert!(log == [7_u8; RECORD_BYTES][..], "a synced write was lost");
        successor.make_dir("w1").await;
    });
}

#[test]
fn a_mounted_volume_becomes_exclusive_and_still_has_snapshots() {
    once(async || {
        let cluster = Cluster::bootstrap(3).await;
        let (options, on) = (VolumeOptions::default(), [(Setting::Exclusive, true)]);
        let admin = connect(&cluster, "admin").await;
        let db = volume::create(&admin, VOLUME, &options)
            .await
            .expect("it is created");
        let (one, two) = (
            take_over(&cluster, "one").await,
            take_over(&cluster, "two").await,
        );
        let hosts = ["one", "two"].map(|host| cluster.fabric.ip(host).to_string());
        let several = VolumeError::SeveralWriters {
            name: VOLUME.into(),
            hosts: hosts.to_vec(),
        };
        assert_eq!(volume::configure(&admin, &db, &on).await, Err(several));
        unmount(&two).await;
        volume::configure(&admin, &db, &on)
            .await
            .expect("one writer is left");
        let writers = volume::writers(&admin).await;
        assert_eq!(writers, Ok([(db.id, hosts[0].clone())].into()));

        one.write(one.root, "file", b"kept").await;
        snapshot::create(&admin, db.id, "s")
            .await
            .expect("the writer takes part");
        let opened = client::open_snapshot(admin.clone(), config(true), "s").await;
        let (client, root) = opened.expect("a snapshot is no writer");
        assert_eq!(
            Mount { client, root }.read_only(root, "file").await,
            b"kept"[..]
        );
    });
}
