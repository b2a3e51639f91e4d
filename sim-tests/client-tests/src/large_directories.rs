//! The cost of creates in a directory whose names are not cached, and the filter that answers their lookups.

use std::ops::Range;

use polyfs_client::port::Input;
use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::level::Level;
use polyfs_schema::limits::{LEASE_RENEWAL, LEASE_TERM, VIEW_LIFE};
use polyfs_schema::place::Cookie;
use polyfs_schema::request::Answer;
use polyfs_schema::vfs::{Call, LockOwner};
use polyfs_schema::volume::{Setting, VolumeSettings};

use crate::calls;
use crate::cluster::{Cluster, Config, Packet, ROOT};

fn make(number: u32) -> Call {
    Call::Make {
        dir: ROOT,
        name: format!("f{number}").into(),
        new: calls::new_inode(FileKind::Regular, 0o644),
    }
}

/// The root has so many files, which mount 1 has made.
fn setup(files: u32) -> Cluster {
    let mut cluster = Cluster::new(Config::two_mounts(Level::BASE));
    for number in 0..files {
        cluster.call_on(1, make(number)).unwrap();
    }
    cluster
}

fn exists(cluster: &mut Cluster, number: u32) -> bool {
    let name = format!("f{number}").into();
    let outcome = cluster.call(Call::Lookup { dir: ROOT, name });
    outcome
        .inspect_err(|error| assert_eq!(*error, FsError::NotFound))
        .is_ok()
}

/// Looks up absent names. Returns the number of queries.
fn miss(cluster: &mut Cluster, numbers: Range<u32>) -> usize {
    cluster.trace.clear();
    for number in numbers {
        assert!(!exists(cluster, number));
    }
    cluster.trace.queries()
}

/// Mount 0 has a filter of the whole root.
fn filtered() -> Cluster {
    let mut cluster = setup(10);
    miss(&mut cluster, 100..130);
    assert_eq!(miss(&mut cluster, 130..200), 0);
    cluster
}

/// Writes small files with the kernel's calls. Returns the numbers of queries and of log entries.
fn write_files(cluster: &mut Cluster, numbers: Range<u32>) -> (usize, usize) {
    cluster.trace.clear();
    for number in numbers {
        cluster.call(Call::GetAttr { ino: ROOT }).unwrap();
        assert!(!exists(cluster, number));
        let file = calls::created(cluster.call(calls::create(ROOT, &format!("f{number}"))));
        let flush = calls::flush(file, LockOwner(1));
        for call in [
            calls::write(file, Some(0), "data".into()),
            flush,
            calls::release(file),
        ] {
            cluster.call(call).unwrap();
        }
    }
    (cluster.trace.queries(), cluster.trace.entries.len())
}

#[test]
fn a_create_in_a_split_directory_takes_one_log_entry_and_no_query() {
    let mut cluster = setup(100);
    cluster.split_root(&[64, 128, 192]);
    cluster.publish_map();
    cluster.pass(LEASE_TERM * 2);
    write_files(&mut cluster, 100..300);
    // The second entry of each file commits its content at close.
    assert_eq!(write_files(&mut cluster, 300..400), (0, 200));
    cluster.clients[0]
        .set_volume_settings(VolumeSettings::default().with(Setting::Exclusive, true));
    write_files(&mut cluster, 400..500);
    assert_eq!(write_files(&mut cluster, 500..700), (0, 200));
}

#[test]
fn creates_keep_a_filter_beyond_the_life_of_one_view() {
    let mut cluster = filtered();
    for number in 200..270 {
        assert_eq!(miss(&mut cluster, number..number + 1), 0);
        cluster.call(make(number)).unwrap();
        cluster.pass(VIEW_LIFE / 60);
    }
}

#[test]
fn a_filter_hides_no_name_that_it_has_yet_to_list() {
    let mut cluster = setup(700);
    miss(&mut cluster, 1000..1020);
    assert!((0..700).all(|number| exists(&mut cluster, number)));
    assert!(miss(&mut cluster, 1020..2000) <= 20);
}

#[test]
fn a_filter_hides_no_name_of_its_own_mount() {
    let mut cluster = filtered();
    cluster.network.hold(Packet::is_response);
    let call = cluster.start(make(10));
    cluster.pass_millis(5);
    cluster.network.take_held();
    assert!(exists(&mut cluster, 10), "it awaits the response");
    cluster.finish(call).unwrap();
    // The name's view expires, while the directory's is renewed.
    for number in 200..270 {
        cluster.call(make(number)).unwrap();
        cluster.pass(VIEW_LIFE / 60);
    }
    assert!(exists(&mut cluster, 10));
}

#[test]
fn a_filter_hides_no_name_of_another_mount() {
    let faults: [fn(&mut Cluster); 3] = [
        |_| {},
        |cluster| cluster.split_root(&[255]),
        |cluster| {
            cluster.faults.crashed.insert(0);
            cluster.pass(LEASE_TERM * 2);
        },
    ];
    for fault in faults {
        let mut cluster = filtered();
        fault(&mut cluster);
        cluster.call_on(1, make(10)).unwrap();
        cluster.faults.crashed.clear();
        cluster.pass(LEASE_RENEWAL);
        cluster.call(make(11)).unwrap();
        assert!(exists(&mut cluster, 10));
    }
}

#[test]
fn the_names_of_a_split_directory_are_listed_without_views() {
    for is_split in [false, true] {
        let mut cluster = filtered();
        if is_split {
            cluster.split_root(&[255]);
            cluster.call(make(10)).unwrap();
        }
        cluster.network.hold(Packet::is_response);
        cluster.start(calls::read_dir(ROOT, Cookie::DOT_DOT, 5));
        cluster.pass_millis(5);
        let Some(Input::Answer { answer, .. }) = cluster.network.take_held().pop() else {
            panic!("the listing is cached");
        };
        assert_eq!(matches!(answer, Answer::Viewed(..)), !is_split);
    }
}
