//! A steady writer commits in one round trip: anywhere on a local volume, and otherwise beside a voter.

use std::time::Duration;

use bytes::Bytes;
use polyfs_access::volume::policy;
use polyfs_client::ClientConfig;
use polyfs_model::calls;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, Handle, Reply};
use polyfs_schema::volume::{Setting, VolumeOptions};

use crate::nodes::pool_life::{access, unmount};
use crate::nodes::support::cluster::Cluster;
use crate::nodes::support::handmade::outside;
use crate::nodes::support::mount::{Mount, read_write};
use crate::nodes::support::time::{Instant, sleep};
use crate::nodes::support::{each, seeds};

const ROUND_TRIP: Duration = Duration::from_millis(40);
const PAGE: &[u8] = &[7; 4096];
const SAMPLES: u32 = 20;

struct Writer {
    mount: Mount,
    ino: Ino,
    handle: Handle,
}

impl Writer {
    async fn start(cluster: &Cluster, host: &str) -> Self {
        let config = ClientConfig {
            volume: "db".into(),
            read_only: false,
            write_back_bytes_max: 64 << 20,
        };
        let opened = polyfs_driver::open_through(outside(cluster, host).await, config).await;
        let (client, root) = opened.expect("it mounts");
        let mount = Mount { client, root };
        let Ok(Reply::Attr(attr)) = mount
            .call(Call::Lookup {
                dir: root,
                name: "table".into(),
            })
            .await
        else {
            panic!("the file is missing")
        };
        let (ino, flags) = (attr.ino, read_write());
        let Ok(Reply::Opened(handle)) = mount.call(Call::Open { ino, flags }).await else {
            panic!("the file does not open")
        };
        Self { mount, ino, handle }
    }

    async fn commit(&self) -> Duration {
        let (ino, handle, data, began) = (self.ino, self.handle, Bytes::from(PAGE), Instant::now());
        let write = calls::write((ino, handle), Some(0), data);
        self.mount.call(write).await.expect("write succeeds");
        let sync = calls::fdatasync(ino, Some(handle));
        self.mount.call(sync).await.expect("fdatasync succeeds");
        began.elapsed()
    }

    async fn read(&self, offset: u64) -> Duration {
        let (ino, handle, began) = (self.ino, self.handle, Instant::now());
        let read = self
            .mount
            .call(calls::read((ino, handle), offset, 4096))
            .await;
        assert!(matches!(read, Ok(Reply::Data(data)) if data == PAGE));
        began.elapsed()
    }
}

/// The round trips of a commit by a writer that has run for so long, and the remote reads between the commits.
async fn measure(writer: &Writer, seconds: u64, pause_ms: u64) -> (f64, u32) {
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(seconds) {
        writer.commit().await;
        sleep(Duration::from_millis(pause_ms)).await;
    }
    // The leader confirms its leadership for the first read under a lease.
    writer.read(4096).await;
    let (mut commits, mut remote_reads) = (Duration::ZERO, 0);
    for sample in 1..=SAMPLES {
        commits += writer.commit().await;
        remote_reads += u32::from(writer.read(u64::from(sample) << 15).await >= ROUND_TRIP);
    }
    (commits.div_duration_f64(ROUND_TRIP * SAMPLES), remote_reads)
}

#[test]
fn a_shared_region_is_led_by_each_steady_writer_in_turn() {
    each(seeds(1..2), async |seed| {
        let mut cluster = Cluster::bootstrap(seed).await;
        for _ in 2..=3 {
            cluster.join().await;
        }
        cluster.until_ok(3).await;
        policy::create(
            &access(&cluster),
            "db",
            &VolumeOptions::default(),
            &[],
            None,
        )
        .await
        .expect("it is created");
        let first = cluster.mount_volume(1, "db").await;
        first.write(first.root, "table", &PAGE.repeat(256)).await;
        unmount(first).await;
        for (host, seconds) in [("m2.db", 60), ("m3.db", 90)] {
            let writer = Writer::start(&cluster, host).await;
            cluster.fabric.delay_between_machines(ROUND_TRIP / 2);
            let ((before, _), (after, _)) = (
                measure(&writer, 0, 0).await,
                measure(&writer, seconds, 100).await,
            );
            assert!(
                before >= 2.0 && (1.0..1.3).contains(&after),
                "{host}: {before:.2} round trips, and then {after:.2}"
            );
            unmount(writer.mount).await;
        }
    });
}

#[test]
fn an_exclusive_volume_follows_its_writer_to_each_host() {
    each(seeds(1..2), async |seed| {
        let mut cluster = Cluster::bootstrap(seed).await;
        for _ in 2..=6 {
            cluster.join().await;
        }
        cluster.until_ok(6).await;
        let (options, settings) = (VolumeOptions::default(), [(Setting::Exclusive, true)]);
        policy::create(&access(&cluster), "db", &options, &settings, None)
            .await
            .expect("it is created");
        let first = cluster.mount_volume(1, "db").await;
        first.write(first.root, "table", &PAGE.repeat(256)).await;
        unmount(first).await;
        // At least one of four hosts has no replica.
        for host in ["m3.db", "m4.db", "m5.db", "m6.db"] {
            // The previous session must have ended.
            sleep(Duration::from_secs(5)).await;
            let writer = Writer::start(&cluster, host).await;
            cluster.fabric.delay_between_machines(ROUND_TRIP / 2);
            let (trips, remote_reads) = measure(&writer, 60, 500).await;
            assert!(
                (1.0..1.3).contains(&trips) && remote_reads == 0,
                "{host}: {trips:.2} round trips, {remote_reads} remote reads"
            );
            unmount(writer.mount).await;
        }
    });
}
