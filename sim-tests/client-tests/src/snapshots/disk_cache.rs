//! Each component of the disk cache's key, and damaged or stalled lookups. These tests need a cluster with many mounts.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use polyfs_client::disk_cache::{CacheRequest, EntryKey, LookupId};
use polyfs_client::port::Input;
use polyfs_schema::attr::FileKind;
use polyfs_schema::ids::ClusterId;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::request::{MetaOp, MetaQuery, RequestBody};
use polyfs_schema::vfs::{Call, OpenFlags, Reply};

use super::{make, open, two_regions};
use crate::calls;
use crate::cluster::{Cluster, ROOT};
use crate::rng::Rng;

const FILE_BYTES: usize = 10_000;
const WRITER: usize = 0;
const READER: usize = 1;

/// One file, and a cache that all mounts share.
struct Fixture {
    cluster: Cluster,
    ino: Ino,
    entries: BTreeMap<EntryKey, Vec<u8>>,
    /// While this is set, lookups wait here.
    stalled: Option<Vec<LookupId>>,
}

impl Fixture {
    fn new(cluster_id: u128) -> Self {
        let mut cluster = two_regions();
        for client in &mut cluster.clients {
            client.use_disk_cache(ClusterId(cluster_id));
        }
        let ino = make(&mut cluster, WRITER, ROOT, "f", FileKind::Regular);
        Self {
            cluster,
            ino,
            entries: BTreeMap::new(),
            stalled: None,
        }
    }

    /// The file holds ones, and is cached.
    fn warm() -> Self {
        let mut fixture = Self::new(1);
        fixture.fill(WRITER, 1);
        assert_eq!(
            [fixture.expect(READER, 1), fixture.expect(READER, 1)],
            [1, 0]
        );
        fixture
    }

    fn mount(&mut self, snapshot: Option<&str>) -> usize {
        let mount = self.cluster.mount(snapshot);
        self.cluster.clients[mount].use_disk_cache(ClusterId(1));
        mount
    }

    fn call(&mut self, mount: usize, call: Call) -> Reply {
        let id = self.cluster.start_on(mount, call);
        loop {
            while let Some(request) = self.cluster.clients[mount].poll_cache_request() {
                self.serve(mount, request);
            }
            if let Some(outcome) = self.cluster.take_outcome(id) {
                return outcome.unwrap();
            }
            self.cluster.pass_millis(1);
        }
    }

    fn serve(&mut self, mount: usize, request: CacheRequest) {
        match (request, &mut self.stalled) {
            (CacheRequest::Store(range, data), _) => {
                let entry = self.entries.entry(range.key()).or_default();
                for (offset, bytes) in range.encode(data).into_iter().flatten() {
                    entry.resize(entry.len().max(offset + bytes.len()), 0);
                    entry[offset..][..bytes.len()].copy_from_slice(&bytes);
                }
            }
            (CacheRequest::Lookup(id, _), Some(stalled)) => stalled.push(id),
            (CacheRequest::Lookup(id, range), None) => {
                let data = range.decode(|bytes| {
                    self.entries
                        .get(&range.key())?
                        .get(bytes)
                        .map(Bytes::copy_from_slice)
                });
                self.respond(mount, id, data);
            }
        }
    }

    fn respond(&mut self, mount: usize, id: LookupId, data: Option<Bytes>) {
        self.cluster.clients[mount].on_cache_lookup(self.cluster.now, id, data);
        self.cluster.input_on(mount, Input::Tick);
    }

    /// Writes the whole file and calls fdatasync. Returns the call that closes it.
    fn write(&mut self, mount: usize, byte: u8) -> Call {
        let (ino, flags) = (self.ino, OpenFlags::READ_WRITE);
        let handle = open(&mut self.cluster, mount, Call::Open { ino, flags });
        let data = vec![byte; FILE_BYTES].into();
        self.call(mount, calls::write((ino, handle), Some(0), data));
        self.call(mount, calls::fdatasync(ino, Some(handle)));
        calls::release((ino, handle))
    }

    fn fill(&mut self, mount: usize, byte: u8) {
        let close = self.write(mount, byte);
        self.call(mount, close);
    }

    /// A synced overwrite that leaves the inode unchanged.
    fn overwrite_without_commit(&mut self, byte: u8) {
        let commits = |body: &RequestBody| {
            matches!(
                body.plain(),
                RequestBody::MetaOp(MetaOp::TrackedContent { .. } | MetaOp::Batch(_))
            )
        };
        self.cluster.trace.sent.clear();
        self.write(WRITER, byte);
        assert_eq!(self.sent(commits), 0);
    }

    fn sent(&self, matches: impl Fn(&RequestBody) -> bool) -> usize {
        self.cluster
            .trace
            .requests()
            .filter(|body| matches(body))
            .count()
    }

    fn network_reads(&self) -> usize {
        self.sent(|body| body.chunk_read().is_some())
    }

    fn read(&mut self, mount: usize, offset: u64, size: u32) -> Bytes {
        let (ino, flags) = (
            self.ino,
            OpenFlags {
                read: true,
                ..OpenFlags::default()
            },
        );
        let handle = open(&mut self.cluster, mount, Call::Open { ino, flags });
        let Reply::Data(data) = self.call(mount, calls::read((ino, handle), offset, size)) else {
            panic!("a read returns data")
        };
        self.call(mount, calls::release((ino, handle)));
        data
    }

    /// Checks the whole file. Returns the number of network reads.
    fn expect(&mut self, mount: usize, byte: u8) -> usize {
        let before = self.network_reads();
        let data = self.read(mount, 0, 1 << 20);
        assert!(
            data == vec![byte; FILE_BYTES],
            "wrong data: {:?} instead of {byte}",
            data.first()
        );
        self.network_reads() - before
    }
}

#[test]
fn a_remount_reads_from_the_cache_until_the_file_changes() {
    let mut fixture = Fixture::warm();
    fixture.cluster.input_on(READER, Input::Unmount);
    let mount = fixture.mount(None);
    assert_eq!(fixture.expect(mount, 1), 0);
    fixture.overwrite_without_commit(2);
    assert_eq!([fixture.expect(mount, 2), fixture.expect(mount, 2)], [1, 0]);
}

#[test]
fn a_writer_reads_its_own_overwrite() {
    let mut fixture = Fixture::warm();
    fixture.overwrite_without_commit(2);
    fixture.expect(WRITER, 2);
}

#[test]
fn the_overwrite_of_a_crashed_mount_is_seen() {
    let mut fixture = Fixture::warm();
    fixture.overwrite_without_commit(2);
    fixture.cluster.faults.crashed.insert(WRITER);
    fixture.expect(READER, 2);
}

#[test]
fn an_overwrite_is_seen_after_an_unmount_that_could_not_commit_its_mtime() {
    let mut fixture = Fixture::warm();
    fixture.overwrite_without_commit(2);
    fixture.cluster.network.hold(|packet| {
        matches!(
            packet.body(),
            Some(RequestBody::MetaOp(
                MetaOp::TrackedContent { .. } | MetaOp::Batch(_)
            ))
        )
    });
    fixture.cluster.clients[WRITER].set_timeout(Some(Duration::from_secs(1)));
    fixture.cluster.input_on(WRITER, Input::Unmount);
    fixture.cluster.pass_millis(3000);
    fixture.expect(READER, 2);
}

#[test]
fn a_snapshot_holds_an_overwrite_that_its_inode_does_not_show() {
    let mut fixture = Fixture::warm();
    fixture
        .cluster
        .network
        .hold(|packet| packet.is_hold_for(WRITER));
    fixture.cluster.begin_snapshot("s");
    fixture.cluster.pass_millis(20);
    fixture.overwrite_without_commit(2);
    fixture.cluster.release_held();
    fixture.cluster.await_snapshot().unwrap();
    fixture.fill(WRITER, 3);
    let mount = fixture.mount(Some("s"));
    fixture.expect(mount, 2);
    assert_eq!(fixture.expect(mount, 2), 0);
    fixture.expect(READER, 3);
}

/// Both repeat the inode number, the content number and the fence.
#[test]
fn a_recreated_or_rolled_back_cluster_misses() {
    for (cluster, later_seconds) in [(2, 0), (1, 60)] {
        let mut fixture = Fixture {
            entries: Fixture::warm().entries,
            ..Fixture::new(cluster)
        };
        fixture.cluster.now.wall.seconds += later_seconds;
        fixture.fill(WRITER, 2);
        fixture.expect(READER, 2);
    }
}

#[test]
fn a_stalled_cache_is_bypassed_until_it_responds() {
    let mut fixture = Fixture::warm();
    fixture.cluster.clients[READER].set_timeout(Some(Duration::from_secs(1)));
    fixture.stalled = Some(Vec::new());
    assert_eq!(
        [fixture.expect(READER, 1), fixture.expect(READER, 1)],
        [1, 1]
    );
    let stalled = fixture.stalled.take().unwrap();
    assert_eq!(stalled.len(), 1);
    fixture.respond(READER, stalled[0], None);
    assert_eq!(fixture.expect(READER, 1), 0);
}

#[test]
fn prefetches_fill_and_use_the_cache() {
    let mut fixture = Fixture::warm();
    for number in 0..20 {
        fixture.ino = make(
            &mut fixture.cluster,
            WRITER,
            ROOT,
            &format!("{number}"),
            FileKind::Regular,
        );
        fixture.fill(WRITER, 1);
    }
    fixture.cluster.input_on(WRITER, Input::Unmount);
    for network_reads in [20, 0] {
        let (mount, ino) = (fixture.mount(None), ROOT);
        let handle = open(&mut fixture.cluster, mount, Call::OpenDir { ino });
        let Reply::Entries(entries) = fixture.call(
            mount,
            Call::ReadDir {
                ino,
                handle,
                cookie: Cookie(0),
                limit: 99,
                plus: true,
            },
        ) else {
            panic!("a listing returns entries")
        };
        fixture.cluster.trace.sent.clear();
        for entry in &entries[2..] {
            fixture.ino = entry.ino;
            fixture.expect(mount, 1);
        }
        assert!(
            fixture.sent(|body| matches!(
                body,
                RequestBody::MetaQuery(MetaQuery::PrefetchFiles { .. })
            )) > 0
        );
        assert_eq!(fixture.network_reads(), network_reads);
    }
}

#[test]
fn random_writes_crashes_and_damage_change_no_read() {
    for seed in polyfs_seeds::wanted(0..10) {
        let (mut fixture, mut rng) = (Fixture::warm(), Rng::new(seed));
        let mut below = |bound: u64| rng.below(bound as usize) as u64;
        let (mut mounts, mut byte) = ([WRITER, READER], 1);
        for _ in 0..100 {
            let mount = &mut mounts[below(2) as usize];
            match below(20) {
                0 => {
                    byte += 1;
                    fixture.write(*mount, byte);
                    fixture.cluster.faults.crashed.insert(*mount);
                    *mount = fixture.mount(None);
                }
                1..4 => {
                    byte += 1;
                    fixture.fill(*mount, byte);
                }
                4..7 => {
                    for entry in fixture
                        .entries
                        .values_mut()
                        .filter(|entry| !entry.is_empty())
                    {
                        let at = below(entry.len() as u64) as usize;
                        match below(4) {
                            0 => entry.truncate(at),
                            _ => entry[at] ^= 0x80,
                        }
                    }
                }
                _ => {
                    let (offset, size) = (below(9) * 1024, 1 + below(16_000));
                    let expected = vec![byte; size.min(FILE_BYTES as u64 - offset) as usize];
                    assert!(
                        fixture.read(*mount, offset, size as u32) == expected,
                        "seed {seed}: wrong data"
                    );
                }
            }
        }
    }
}
