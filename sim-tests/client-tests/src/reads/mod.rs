//! The cost of reads: one mount writes files and another reads them, on a cluster with a follower.

mod prefetch;
mod replicas;

use std::time::Duration;

use bytes::Bytes;
use polyfs_schema::level::Level;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, OpenFlags};

use crate::calls::{self, File};
use crate::cluster::{Cluster, Config, MILLISECOND, Sent};

const ROUND_TRIP: Duration = MILLISECOND;
const WRITER: usize = 0;
const READER: usize = 1;

/// A mount, and a file that it has open.
type Descriptor = (usize, File);

fn start(level: Level) -> Cluster {
    Cluster::new(Config {
        mounts: 2,
        response_latency: ROUND_TRIP,
        has_follower: true,
        ..Config::at(level)
    })
}

fn sent_by_reader(cluster: &Cluster) -> impl Iterator<Item = &Sent> {
    cluster.trace.sent.iter().filter(|it| it.mount == READER)
}

/// The writer creates a file.
fn create(cluster: &mut Cluster, dir: Ino, name: &str, data: &[u8]) -> Ino {
    let file = calls::created(cluster.call_on(WRITER, calls::create(dir, name)));
    write(cluster, (WRITER, file), data);
    close(cluster, (WRITER, file));
    file.0
}

fn open(cluster: &mut Cluster, mount: usize, ino: Ino, write: bool) -> Descriptor {
    let flags = OpenFlags {
        write,
        ..OpenFlags::READ_WRITE
    };
    let handle = calls::opened(cluster.call_on(mount, Call::Open { ino, flags }));
    (mount, (ino, handle))
}

/// Writes at the start of a file, and syncs.
fn write(cluster: &mut Cluster, (mount, file): Descriptor, data: &[u8]) {
    let write = calls::write(file, Some(0), Bytes::copy_from_slice(data));
    for call in [write, calls::fsync(file.0, Some(file.1))] {
        cluster.call_on(mount, call).unwrap();
    }
}

fn read(cluster: &mut Cluster, (mount, file): Descriptor, size: u32) -> Bytes {
    calls::data(cluster.call_on(mount, calls::read(file, 0, size)))
}

fn close(cluster: &mut Cluster, (mount, file): Descriptor) {
    cluster.call_on(mount, calls::release(file)).unwrap();
}
