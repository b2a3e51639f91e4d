//! Prefetching during tree walks.

use alloc::vec::Vec;
use alloc::{format, vec};
use core::time::Duration;

use polyfs_schema::attr::FileKind;
use polyfs_schema::level::Level;
use polyfs_schema::place::{Cookie, Ino};
use polyfs_schema::request::{LeaseDone, MetaQuery, RequestBody};
use polyfs_schema::vfs::{Call, DirEntry, Reply};

use super::cluster::kind_of;
use super::real::ROOT;
use super::replicated::{READER, ROUND_TRIP, Replicated, WRITER};

/// The writer's leases end within this time.
const IDLE: Duration = Duration::from_secs(12);

/// A file's name gives its size and its byte.
fn content(name: &[u8]) -> Vec<u8> {
    let (size, number) = str::from_utf8(name).unwrap().split_once('-').unwrap();
    vec![number.parse::<usize>().unwrap() as u8; size.parse().unwrap()]
}

fn fill(net: &mut Replicated, dir: Ino, files: usize, sizes: &[usize]) {
    for number in 0..files {
        let name = format!("{}-{number}", sizes[number % sizes.len()]);
        net.create(dir, &name, &content(name.as_bytes()));
    }
}

/// One directory of files, which the reader has listed.
fn flat(files: usize, sizes: &[usize]) -> (Replicated, Vec<DirEntry>) {
    let mut net = Replicated::new(Level::BATCHES);
    fill(&mut net, ROOT, files, sizes);
    net.pass(IDLE);
    let entries = list(&mut net, ROOT);
    (net, entries)
}

/// Twenty directories of ten files each.
fn tree(level: Level) -> Replicated {
    let mut net = Replicated::new(level);
    for number in 0..20 {
        let make = Call::Make {
            dir: ROOT,
            name: format!("d{number}").into(),
            new: kind_of(FileKind::Directory),
        };
        let Reply::Attr(dir) = net.call(WRITER, make) else {
            panic!("not made")
        };
        fill(&mut net, dir.ino, 10, &[100, 9000]);
    }
    net.pass(IDLE);
    net
}

fn list(net: &mut Replicated, ino: Ino) -> Vec<DirEntry> {
    let Reply::Opened(handle) = net.call(READER, Call::OpenDir { ino }) else {
        panic!("not opened")
    };
    let list = Call::ReadDir {
        ino,
        handle,
        cookie: Cookie(0),
        limit: 10_000,
        plus: true,
    };
    let Reply::Entries(mut entries) = net.call(READER, list) else {
        panic!("not listed")
    };
    net.call(READER, Call::ReleaseDir { handle });
    entries.split_off(2)
}

/// Reads these entries recursively. Returns the round trips that it waited for.
fn grep(net: &mut Replicated, dir: Ino, entries: &[DirEntry]) -> u128 {
    let start = net.now.mono;
    for entry in entries {
        let name = entry.name.clone();
        net.call(READER, Call::Lookup { dir, name });
        if entry.kind == FileKind::Directory {
            let children = list(net, entry.ino);
            grep(net, entry.ino, &children);
        } else {
            let file = net.open(READER, entry.ino, false);
            assert!(net.read(file, 1 << 20) == content(&entry.name));
            net.close(file);
        }
    }
    net.now.mono.since(start).as_nanos() / ROUND_TRIP.as_nanos()
}

fn count(net: &Replicated, matches: impl Fn(&RequestBody) -> bool) -> usize {
    net.sent.iter().filter(|(_, body)| matches(body)).count()
}

fn reads_of(net: &Replicated, ino: Ino) -> usize {
    count(net, |body| {
        body.chunk_read().is_some_and(|it| it.chunk.ino == ino)
    })
}

#[test]
fn reading_a_directory_waits_for_few_round_trips() {
    for by_name in [false, true] {
        let (mut net, mut entries) = flat(300, &[100, 9000]);
        if by_name {
            entries.sort_by(|one, other| one.name.cmp(&other.name));
        }
        let waits = grep(&mut net, ROOT, &entries);
        let queries = count(&net, |body| matches!(body, RequestBody::MetaQuery(_)));
        assert!(
            waits <= 30 && queries <= 35,
            "{waits} round trips, {queries} queries"
        );
        assert_eq!(count(&net, |body| body.chunk_read().is_some()), 150);
    }
}

#[test]
fn a_tree_walk_waits_for_few_round_trips() {
    let [before, after] = [Level::VOLUMES, Level::BATCHES].map(|level| {
        let mut net = tree(level);
        let entries = list(&mut net, ROOT);
        grep(&mut net, ROOT, &entries)
    });
    assert!(
        before >= 320 && after <= 30,
        "{before} and {after} round trips"
    );
}

#[test]
fn a_walk_that_opens_no_file_prefetches_only_listings_and_recalls_nobody() {
    let mut net = tree(Level::BATCHES);
    let dirs = list(&mut net, ROOT);
    let leased = net.create(dirs[19].ino, "new", b"x");
    net.recalls = 0;
    let start = net.now.mono;
    for dir in &dirs[..19] {
        assert_eq!(list(&mut net, dir.ino).len(), 10);
    }
    let took = net.now.mono.since(start);
    assert!(took <= ROUND_TRIP * 7, "{took:?}");
    net.pass(ROUND_TRIP * 5);
    let last = RequestBody::MetaQuery(MetaQuery::PrefetchDir { dir: dirs[19].ino });
    assert_eq!((count(&net, |body| *body == last), net.recalls), (1, 0));
    assert_eq!(net.clients[READER].cached_attr(leased), None);
    assert_eq!(net.clients[READER].parts.files.used_files(), []);
}

#[test]
fn a_file_that_another_mount_writes_is_skipped() {
    let (mut net, entries) = flat(8, &[9000]);
    let written = net.open(WRITER, entries[3].ino, true);
    net.write(written, b"x");
    net.recalls = 0;
    grep(&mut net, ROOT, &entries[..2]);
    let reads = [2, 3, 4].map(|at| reads_of(&net, entries[at].ino));
    assert_eq!((reads, net.recalls), ([1, 0, 1], 0));
}

#[test]
fn unlinked_files_and_those_of_another_volume_are_skipped() {
    let (mut net, mut entries) = flat(8, &[9000]);
    let other = net.add_volume();
    entries[4].ino = net.create(other, "foreign", &[1; 9000]);
    let name = entries[3].name.clone();
    net.call(WRITER, Call::Unlink { dir: ROOT, name });
    net.pass(IDLE);
    let predictor = &mut net.clients[READER].parts.metadata.hints.walk_predictor;
    predictor.listed(net.now.mono, ROOT, Cookie::DOT_DOT, &entries);
    grep(&mut net, ROOT, &entries[..2]);
    assert_eq!(
        [2, 3, 4, 5].map(|at| reads_of(&net, entries[at].ino)),
        [1, 0, 0, 1]
    );
}

#[test]
fn the_oldest_unread_bytes_are_evicted() {
    let (mut net, entries) = flat(150, &[5000]);
    let files: Vec<_> = entries
        .iter()
        .map(|it| net.open(READER, it.ino, false))
        .collect();
    for (at, reads) in [(3, 2), (149, 1)] {
        net.read(files[at], 1);
        assert_eq!(reads_of(&net, entries[at].ino), reads);
    }
}

#[test]
fn prefetched_bytes_end_with_a_write_on_any_mount() {
    for mount in [READER, WRITER] {
        let (mut net, entries) = flat(8, &[9000]);
        grep(&mut net, ROOT, &entries[..2]);
        let ino = entries[3].ino;
        assert_eq!(reads_of(&net, ino), 1);
        let written = net.open(mount, ino, true);
        net.write(written, b"new");
        let file = net.open(READER, ino, false);
        assert_eq!(net.read(file, 3), "new");
    }
}

/// The responses to a prefetch are held back. Returns one of its files.
fn stalled_prefetch() -> (Replicated, DirEntry) {
    let (mut net, entries) = flat(8, &[9000]);
    net.held_back = Some(Vec::new());
    net.open(READER, entries[0].ino, false);
    net.open(READER, entries[1].ino, false);
    assert_eq!(reads_of(&net, entries[3].ino), 1);
    (net, entries[3].clone())
}

#[test]
fn bytes_that_arrive_after_their_lease_are_dropped() {
    let (mut net, entry) = stalled_prefetch();
    let late = net.held_back.take().unwrap();
    let written = net.open(WRITER, entry.ino, true);
    net.write(written, b"new");
    let file = net.open(READER, entry.ino, false);
    assert_eq!(net.read(file, 3), "new");
    for response in late {
        net.input(READER, response);
    }
    assert_eq!(net.read(file, 3), "new");
}

#[test]
fn a_read_outlives_the_prefetch_that_it_waits_for() {
    let (mut net, entry) = stalled_prefetch();
    net.held_back = None;
    assert!(grep(&mut net, ROOT, &[entry]) < 3000);
}

#[test]
fn no_byte_of_a_large_file_is_fetched_twice() {
    let (mut net, entries) = flat(12, &[200_000]);
    grep(&mut net, ROOT, &entries);
    let lengths: Vec<u32> = net
        .sent
        .iter()
        .filter_map(|it| Some(it.1.chunk_read()?.len))
        .collect();
    assert!(lengths.contains(&(64 << 10)));
    assert_eq!(lengths.iter().sum::<u32>(), 12 * 200_000);
}

#[test]
fn prefetching_builds_no_long_queue_on_a_slow_link() {
    let (mut net, entries) = flat(100, &[15_000]);
    // 2 Mbit/s: a whole batch would take 2 s.
    net.byte_time = Duration::from_micros(4);
    grep(&mut net, ROOT, &entries);
    assert!(
        net.backlog_max < Duration::from_millis(400),
        "{:?}",
        net.backlog_max
    );
}

#[test]
fn a_long_walk_returns_its_oldest_leases() {
    let (mut net, entries) = flat(6500, &[0]);
    grep(&mut net, ROOT, &entries);
    let returned = count(&net, |body| {
        matches!(body, RequestBody::LeaseDone(LeaseDone::Released(..)))
    });
    assert!(returned > 400, "{returned} leases");
}
