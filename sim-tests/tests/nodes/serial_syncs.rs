//! The syncs that a program awaits in turn on three nodes, including those of background entries that it waits behind.

use std::time::Duration;

use polyfs_client::ClientConfig;
use polyfs_model::calls::{self, File};
use polyfs_net::runtime::Lane;
use polyfs_schema::vfs::{Call, LockOwner};

use crate::nodes::support::cluster::{Cluster, name};
use crate::nodes::support::handmade::outside;
use crate::nodes::support::mount::Mount;
use crate::nodes::support::time::{Instant, sleep};
use crate::nodes::support::{each, seeds};

const SYNC: Duration = Duration::from_millis(5);
const ROUND_TRIP: Duration = Duration::from_millis(1);
/// The time of a transaction's local calls.
const THINKING: Duration = Duration::from_millis(1);
const PAGE: usize = 4096;
const ROUNDS: u32 = 100;

/// Three nodes with slow logs, and a mount on a fourth machine.
async fn cluster(seed: u64) -> (Cluster, Mount) {
    let mut cluster = Cluster::bootstrap(seed).await;
    for _ in 2..=3 {
        cluster.join().await;
    }
    cluster.until_ok(3).await;
    let config = ClientConfig {
        volume: "default".into(),
        read_only: false,
        write_back_bytes_max: 64 << 20,
    };
    let opened = polyfs_driver::open_through(outside(&cluster, "app").await, config).await;
    let (client, root) = opened.expect("it mounts");
    cluster.fabric.delay_between_machines(ROUND_TRIP / 2);
    for node in 1..=3 {
        let machine = cluster.fabric.machine(&name(node));
        machine.disk().set_delay(Lane::Log, SYNC..SYNC);
    }
    (cluster, Mount { client, root })
}

/// Writes at the start of a file, and calls fdatasync.
async fn save(mount: &Mount, file @ (ino, handle): File, len: usize) {
    let write = calls::write(file, Some(0), vec![7; len].into());
    let sync = calls::fdatasync(ino, Some(handle));
    for call in [write, sync] {
        mount.call(call).await.expect("it succeeds");
    }
}

/// The changes of an insert with `journal_mode=delete`. They need six entries.
async fn sqlite_transaction(mount: &Mount, database: File) {
    let stat = Call::GetAttr { ino: database.0 };
    mount.call(stat).await.expect("it succeeds");
    sleep(THINKING).await;
    let journal = calls::created(mount.call(calls::create(mount.root, "journal")).await);
    save(mount, journal, 2 * PAGE + 528).await;
    save(mount, journal, 12).await;
    save(mount, database, 2 * PAGE).await;
    let close = [calls::flush(journal, LockOwner(1)), calls::release(journal)];
    for call in close
        .into_iter()
        .chain([calls::unlink(mount.root, "journal")])
    {
        mount.call(call).await.expect("it succeeds");
    }
}

/// The simulated time of [`ROUNDS`] repetitions, after as many others.
async fn time_of(work: impl AsyncFn()) -> Duration {
    let mut began = Instant::now();
    for round in 0..2 * ROUNDS {
        if round == ROUNDS {
            began = Instant::now();
        }
        work().await;
    }
    began.elapsed()
}

#[test]
fn mtimes_and_garbage_add_under_a_quarter_of_a_sync_to_a_sqlite_transaction() {
    each(seeds(1..2), async |seed| {
        let (_cluster, mount) = cluster(seed).await;
        let database = calls::created(mount.call(calls::create(mount.root, "db")).await);
        let commits = time_of(async || save(&mount, database, 2 * PAGE).await).await;
        let transactions = time_of(async || sqlite_transaction(&mount, database).await).await;
        let syncs = (transactions - THINKING * ROUNDS).div_duration_f64(commits);
        println!("seed {seed}: {syncs:.2} commits of {:?}", commits / ROUNDS);
        assert!(syncs < 6.25, "a transaction takes {syncs:.2} commits");
    });
}
