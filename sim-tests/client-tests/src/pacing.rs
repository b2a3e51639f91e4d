//! A copy beside another mount's commits in the same region: when its leader makes it send smaller entries.

use polyfs_schema::command::CommandBody;
use polyfs_schema::level::{Level, Levels};
use polyfs_schema::limits::CHUNK_BYTES;
use polyfs_schema::request::DataOp;

use crate::calls::{self, File};
use crate::cluster::{Cluster, Config, ROOT};

const CHUNKS: u64 = 4;

/// Appends [`CHUNKS`] chunks on mount 1, and returns the number of their entries.
fn copy(cluster: &mut Cluster, file: File) -> usize {
    cluster.trace.clear();
    for _ in 0..CHUNKS {
        let chunk = calls::write(file, None, vec![7; CHUNK_BYTES as usize].into());
        cluster.call_on(1, chunk).unwrap();
    }
    cluster.call_on(1, calls::fsync(file.0, None)).unwrap();
    let is_write = |it: &&CommandBody| matches!(it, CommandBody::Data(DataOp::Write { .. }));
    cluster.trace.entries.iter().filter(is_write).count()
}

/// The entries per chunk of a copy that begins `pause_ms` after so many commits of mount 0, and those 10 s later.
fn entries_per_chunk(level: Level, commits: usize, pause_ms: u64) -> [usize; 2] {
    let mut cluster = Cluster::new(Config {
        has_follower: true,
        write_back_bytes_max: 64 << 20,
        ..Config::two_mounts(level)
    });
    let log = calls::created(cluster.call(calls::create(ROOT, "log")));
    for _ in 0..commits {
        let write = calls::write(log, Some(0), vec![7; 40_960].into());
        cluster.call(write).unwrap();
        cluster.call(calls::fdatasync(log.0, None)).unwrap();
    }
    cluster.pass_millis(pause_ms);
    let file = calls::created(cluster.call_on(1, calls::create(ROOT, "copy")));
    // The responses to these chunks bring the leader's report.
    copy(&mut cluster, file);
    let first = copy(&mut cluster, file);
    cluster.pass_millis(10_000);
    [first, copy(&mut cluster, file)].map(|it| it / CHUNKS as usize)
}

#[test]
fn a_copy_is_paced_while_another_mount_commits() {
    assert_eq!(entries_per_chunk(Levels::BUILD.newest, 8, 0), [3, 1]);
}

#[test]
fn rare_or_past_commits_do_not_slow_a_copy() {
    assert_eq!(entries_per_chunk(Levels::BUILD.newest, 7, 0), [1, 1]);
    assert_eq!(entries_per_chunk(Levels::BUILD.newest, 8, 2000), [1, 1]);
}

/// Its mounts could not decode the log position.
#[test]
fn a_leader_at_the_base_level_reports_no_commits() {
    assert_eq!(entries_per_chunk(Level::BASE, 8, 0), [1, 1]);
}
