//! Two mounts that append to one open file.

use std::time::Duration;

use polyfs_schema::level::Levels;
use polyfs_schema::vfs::Reply;

use super::script::{BOTH, create, open, read, sync, write};
use crate::calls::{self, File};
use crate::cluster::{Cluster, Config};

/// The time from the end of a program's write to its next.
const GAP: Duration = Duration::from_micros(100);

fn shared_log() -> (Cluster, [File; 2]) {
    let mut net = Cluster::new(Config::two_mounts(Levels::BUILD.newest));
    let first = create(&mut net, 0);
    let second = open(&mut net, 1, first.0, BOTH);
    (net, [first, second])
}

/// Each mount appends its number so many times. Returns the longest that a write took.
fn append_at_once(net: &mut Cluster, files: [File; 2], count: usize) -> Duration {
    let (mut left, mut running, mut longest) = ([count; 2], [None; 2], Duration::ZERO);
    while left != [0; 2] {
        for mount in (0..2).filter(|it| left[*it] > 0).collect::<Vec<_>>() {
            let append = calls::write(files[mount], None, vec![mount as u8].into());
            let now = net.now.mono;
            let (id, began) =
                *running[mount].get_or_insert_with(|| (net.start_on(mount, append), now));
            longest = longest.max(now.since(began));
            assert!(longest < Duration::from_secs(1), "a write hangs");
            if let Some(outcome) = net.take_outcome(id) {
                assert_eq!(outcome, Ok(Reply::Written(1)));
                (left[mount], running[mount]) = (left[mount] - 1, None);
            }
        }
        net.pass(GAP);
    }
    longest
}

#[test]
fn busy_writers_append_many_times_in_a_turn_and_neither_starves() {
    let (mut net, files) = shared_log();
    net.trace.clear();
    let longest = append_at_once(&mut net, files, 400);
    assert!(longest < Duration::from_millis(10), "{longest:?}");
    sync(&mut net, 1, files[1].0);
    let content = read(&mut net, 0, files[0], 0, 1000);
    let of_second: usize = content.iter().map(|it| usize::from(*it)).sum();
    assert_eq!((content.len(), of_second), (800, 400));
    let entries = net.trace.entries.len();
    assert!(entries <= 30, "{entries} entries");
}

#[test]
fn a_writer_that_is_no_longer_busy_passes_its_lease_on_at_once() {
    let slowest_write = |busy_writes| {
        let (mut net, files) = shared_log();
        append_at_once(&mut net, files, busy_writes);
        let mut write_in_turn = |mount: usize| {
            let began = net.now.mono;
            write(&mut net, mount, files[mount], 0, b"x");
            net.now.mono.since(began)
        };
        let times = [0, 1, 0, 1, 0, 1, 0, 1].map(&mut write_in_turn);
        times[4..].iter().max().copied()
    };
    assert_eq!(slowest_write(400), slowest_write(0));
}
