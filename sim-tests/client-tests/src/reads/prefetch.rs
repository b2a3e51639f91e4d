//! Prefetching during tree walks.

use std::time::Duration;

use polyfs_client::port::Input;
use polyfs_schema::attr::FileKind;
use polyfs_schema::level::Level;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::request::{Answer, LeaseDone, MetaQuery, MetaReply, RequestBody};
use polyfs_schema::vfs::{Call, DirEntry, Reply};

use super::replicas::sent_reads;
use super::{READER, ROUND_TRIP, WRITER, close, create, open, read, sent_by_reader, start, write};
use crate::calls::{self, new_inode};
use crate::cluster::{Cluster, FOLLOWER, Packet, ROOT};

/// The writer's leases end within this time.
const IDLE: Duration = Duration::from_secs(12);

/// A file's name gives its size and its byte.
fn content(name: &[u8]) -> Vec<u8> {
    let (size, number) = str::from_utf8(name).unwrap().split_once('-').unwrap();
    vec![number.parse::<usize>().unwrap() as u8; size.parse().unwrap()]
}

fn fill(cluster: &mut Cluster, dir: Ino, files: usize, sizes: &[usize]) {
    for number in 0..files {
        let name = format!("{}-{number}", sizes[number % sizes.len()]);
        create(cluster, dir, &name, &content(name.as_bytes()));
    }
}

/// One directory of files, which the reader has listed.
fn flat(files: usize, sizes: &[usize]) -> (Cluster, Vec<DirEntry>) {
    let mut cluster = start(Level::BASE);
    fill(&mut cluster, ROOT, files, sizes);
    cluster.pass(IDLE);
    let entries = list(&mut cluster, ROOT);
    (cluster, entries)
}

/// Twenty directories of ten files each.
fn tree() -> Cluster {
    let mut cluster = start(Level::BASE);
    for number in 0..20 {
        let make = Call::Make {
            dir: ROOT,
            name: format!("d{number}").into(),
            new: new_inode(FileKind::Directory, 0o755),
        };
        let Reply::Attr(dir) = cluster.call_on(WRITER, make).unwrap() else {
            panic!("not made")
        };
        fill(&mut cluster, dir.ino, 10, &[100, 9000]);
    }
    cluster.pass(IDLE);
    cluster
}

fn list(cluster: &mut Cluster, ino: Ino) -> Vec<DirEntry> {
    let Reply::Opened(handle) = cluster.call_on(READER, Call::OpenDir { ino }).unwrap() else {
        panic!("not opened")
    };
    let list = Call::ReadDir {
        ino,
        handle,
        cookie: Cookie(0),
        limit: 10_000,
        plus: true,
    };
    let Reply::Entries(mut entries) = cluster.call_on(READER, list).unwrap() else {
        panic!("not listed")
    };
    cluster
        .call_on(READER, Call::ReleaseDir { handle })
        .unwrap();
    entries.split_off(2)
}

/// Reads these entries recursively. Returns the round trips that it waited for.
fn grep(cluster: &mut Cluster, dir: Ino, entries: &[DirEntry]) -> u128 {
    let start = cluster.now.mono;
    for entry in entries {
        let name = entry.name.clone();
        cluster.call_on(READER, Call::Lookup { dir, name }).unwrap();
        if entry.kind == FileKind::Directory {
            let children = list(cluster, entry.ino);
            grep(cluster, entry.ino, &children);
        } else {
            let file = open(cluster, READER, entry.ino, false);
            assert!(read(cluster, file, 1 << 20) == content(&entry.name));
            close(cluster, file);
        }
    }
    cluster.now.mono.since(start).as_nanos() / ROUND_TRIP.as_nanos()
}

fn count(cluster: &Cluster, matches: impl Fn(&RequestBody) -> bool) -> usize {
    sent_by_reader(cluster)
        .filter(|it| matches(&it.body))
        .count()
}

fn reads_of(cluster: &Cluster, ino: Ino) -> usize {
    count(cluster, |body| {
        body.chunk_read().is_some_and(|it| it.chunk.ino == ino)
    })
}

#[test]
fn reading_a_directory_waits_for_few_round_trips() {
    for by_name in [false, true] {
        let (mut cluster, mut entries) = flat(300, &[100, 9000]);
        if by_name {
            entries.sort_by(|one, other| one.name.cmp(&other.name));
        }
        let waits = grep(&mut cluster, ROOT, &entries);
        let queries = count(&cluster, |body| matches!(body, RequestBody::MetaQuery(_)));
        assert!(
            waits <= 30 && queries <= 35,
            "{waits} round trips, {queries} queries"
        );
        assert_eq!(count(&cluster, |body| body.chunk_read().is_some()), 150);
    }
}

#[test]
fn prefetched_files_share_a_position_and_come_from_the_local_follower() {
    let (mut cluster, entries) = flat(300, &[9000]);
    cluster.clients[READER].set_local_nodes(vec![FOLLOWER]);
    grep(&mut cluster, ROOT, &entries);
    let [remote, local] = sent_reads(&mut cluster);
    assert!(
        remote <= 30 && remote + local == 300,
        "{remote} remote and {local} local reads"
    );
}

#[test]
fn a_tree_walk_waits_for_few_round_trips() {
    let mut cluster = tree();
    let entries = list(&mut cluster, ROOT);
    let round_trips = grep(&mut cluster, ROOT, &entries);
    assert!(round_trips <= 30, "{round_trips} round trips");
}

#[test]
fn a_walk_that_opens_no_file_prefetches_only_listings_and_recalls_nobody() {
    let mut cluster = tree();
    let dirs = list(&mut cluster, ROOT);
    let leased = create(&mut cluster, dirs[19].ino, "new", b"x");
    cluster.trace.recalls.clear();
    let start = cluster.now.mono;
    let mut files = vec![leased];
    for dir in &dirs[..19] {
        let entries = list(&mut cluster, dir.ino);
        assert_eq!(entries.len(), 10);
        files.extend(entries.iter().map(|it| it.ino));
    }
    let took = cluster.now.mono.since(start);
    assert!(took <= ROUND_TRIP * 7, "{took:?}");
    cluster.pass(ROUND_TRIP * 5);
    let (dir, after) = (dirs[19].ino, Cookie::DOT_DOT);
    let last = RequestBody::MetaQuery(MetaQuery::PrefetchEntries { dir, after });
    assert_eq!(
        (
            count(&cluster, |body| *body == last),
            cluster.trace.recalls.len()
        ),
        (1, 0)
    );
    assert_eq!(cluster.clients[READER].cached_attr(leased), None);
    for ino in files {
        assert!(
            cluster.clients[READER]
                .file_version(cluster.now, ino)
                .is_none()
        );
    }
}

#[test]
fn a_file_that_another_mount_writes_is_skipped() {
    let (mut cluster, entries) = flat(8, &[9000]);
    let written = open(&mut cluster, WRITER, entries[3].ino, true);
    write(&mut cluster, written, b"x");
    cluster.trace.recalls.clear();
    grep(&mut cluster, ROOT, &entries[..2]);
    let reads = [2, 3, 4].map(|at| reads_of(&cluster, entries[at].ino));
    assert_eq!((reads, cluster.trace.recalls.len()), ([1, 0, 1], 0));
}

/// The reader lists the root directory, and receives these entries instead of the true ones.
fn forge_listing(cluster: &mut Cluster, mut entries: Vec<DirEntry>) {
    cluster.network.hold(Packet::is_response);
    let list = calls::read_dir(ROOT, Cookie::DOT_DOT, 10_000);
    let call = cluster.start_on(READER, list);
    cluster.pass(ROUND_TRIP);
    let Some(Input::Answer {
        message,
        answer,
        payload,
    }) = cluster.network.take_held().pop()
    else {
        panic!("the listing is cached");
    };
    let (Answer::Meta(Ok(MetaReply::Entries { end, .. })), _) = answer.and_its_views() else {
        panic!("not listed");
    };
    entries.iter_mut().for_each(|entry| entry.attr = None);
    let answer = Answer::Meta(Ok(MetaReply::Entries { entries, end }));
    cluster.input_on(
        READER,
        Input::Answer {
            message,
            answer,
            payload,
        },
    );
    cluster.finish(call).unwrap();
}

#[test]
fn unlinked_files_and_those_of_another_volume_are_skipped() {
    let (mut cluster, mut entries) = flat(8, &[9000]);
    let other = cluster.add_volume();
    entries[4].ino = create(&mut cluster, other, "foreign", &[1; 9000]);
    let name = entries[3].name.clone();
    cluster
        .call_on(WRITER, Call::Unlink { dir: ROOT, name })
        .unwrap();
    cluster.pass(IDLE);
    forge_listing(&mut cluster, entries.clone());
    grep(&mut cluster, ROOT, &entries[..2]);
    assert_eq!(
        [2, 3, 4, 5].map(|at| reads_of(&cluster, entries[at].ino)),
        [1, 0, 0, 1]
    );
}

#[test]
fn the_oldest_unread_bytes_are_evicted() {
    let (mut cluster, entries) = flat(150, &[5000]);
    let files: Vec<_> = entries
        .iter()
        .map(|it| open(&mut cluster, READER, it.ino, false))
        .collect();
    for (at, reads) in [(3, 2), (149, 1)] {
        read(&mut cluster, files[at], 1);
        assert_eq!(reads_of(&cluster, entries[at].ino), reads);
    }
}

#[test]
fn prefetched_bytes_end_with_a_write_on_any_mount() {
    for mount in [READER, WRITER] {
        let (mut cluster, entries) = flat(8, &[9000]);
        grep(&mut cluster, ROOT, &entries[..2]);
        let ino = entries[3].ino;
        assert_eq!(reads_of(&cluster, ino), 1);
        let written = open(&mut cluster, mount, ino, true);
        write(&mut cluster, written, b"new");
        let file = open(&mut cluster, READER, ino, false);
        assert_eq!(read(&mut cluster, file, 3), "new");
    }
}

/// The responses to a prefetch are held back. Returns one of its files.
fn stalled_prefetch() -> (Cluster, DirEntry) {
    let (mut cluster, entries) = flat(8, &[9000]);
    cluster.network.hold(|it| it.download_bytes() > 0);
    open(&mut cluster, READER, entries[0].ino, false);
    open(&mut cluster, READER, entries[1].ino, false);
    assert_eq!(reads_of(&cluster, entries[3].ino), 1);
    cluster.pass(ROUND_TRIP);
    (cluster, entries[3].clone())
}

#[test]
fn bytes_that_arrive_after_their_lease_are_dropped() {
    let (mut cluster, entry) = stalled_prefetch();
    let late = cluster.network.take_held();
    assert!(!late.is_empty());
    let written = open(&mut cluster, WRITER, entry.ino, true);
    write(&mut cluster, written, b"new");
    let file = open(&mut cluster, READER, entry.ino, false);
    assert_eq!(read(&mut cluster, file, 3), "new");
    for response in late {
        cluster.input_on(READER, response);
    }
    assert_eq!(read(&mut cluster, file, 3), "new");
}

#[test]
fn a_read_outlives_the_prefetch_that_it_waits_for() {
    let (mut cluster, entry) = stalled_prefetch();
    cluster.network.take_held();
    assert!(grep(&mut cluster, ROOT, &[entry]) < 3000);
}

#[test]
fn no_byte_of_a_large_file_is_fetched_twice() {
    let (mut cluster, entries) = flat(12, &[200_000]);
    grep(&mut cluster, ROOT, &entries);
    let lengths: Vec<u32> = sent_by_reader(&cluster)
        .filter_map(|it| Some(it.body.chunk_read()?.len))
        .collect();
    assert!(lengths.contains(&(64 << 10)));
    assert_eq!(lengths.iter().sum::<u32>(), 12 * 200_000);
}

#[test]
fn prefetching_builds_no_long_queue_on_a_slow_link() {
    let (mut cluster, entries) = flat(100, &[15_000]);
    // 2 Mbit/s: a whole batch would take 2 s.
    cluster.network.byte_time = Duration::from_micros(4);
    grep(&mut cluster, ROOT, &entries);
    assert!(
        cluster.network.backlog_max < Duration::from_millis(400),
        "{:?}",
        cluster.network.backlog_max
    );
}

#[test]
fn a_long_walk_returns_its_oldest_leases() {
    let (mut cluster, entries) = flat(6500, &[0]);
    grep(&mut cluster, ROOT, &entries);
    let returned = count(&cluster, |body| {
        matches!(body, RequestBody::LeaseDone(LeaseDone::Released(..)))
    });
    assert!(returned > 400, "{returned} leases");
}
