//! Lookups that also acquire the lease of a file that is predicted to be read.

use std::time::Duration;

use polyfs_client::port::Input;
use polyfs_schema::attr::Name;
use polyfs_schema::place::Ino;
use polyfs_schema::request::Space;
use polyfs_schema::vfs::{Call, Reply};

use super::script::{READ, SECOND, open, write};
use crate::calls::{self, attr, created};
use crate::cluster::{Cluster, META, ROOT};

/// Creates `count` files on mount 0, and unmounts it.
fn files_of_another_mount(net: &mut Cluster, count: usize) -> Vec<(Name, Ino)> {
    let mut files = Vec::new();
    for number in 0..count {
        let name = format!("r{number}").into_bytes();
        let (ino, handle) = created(net.call(calls::create(ROOT, &format!("r{number}"))));
        write(net, 0, (ino, handle), 0, &name);
        assert_eq!(net.call(calls::release((ino, handle))), Ok(Reply::Done));
        files.push((name, ino));
    }
    net.input(Input::Unmount);
    assert!(net.run_until(Duration::from_secs(60), |net| net.trace.has_unmounted));
    files
}

#[test]
fn a_predicted_open_needs_only_the_lookup() {
    let mut net = Cluster::seeded(2, 11);
    let files = files_of_another_mount(&mut net, 12);
    let mut queries = Vec::new();
    assert!(net.call_on(1, Call::GetAttr { ino: ROOT }).is_ok());
    for (name, ino) in files {
        let before = net.trace.queries();
        let found = attr(net.call_on(1, calls::lookup(ROOT, name.clone())));
        assert_eq!((found.ino, found.size), (ino, name.len() as u64));
        let (_, handle) = open(&mut net, 1, ino, READ);
        let read = calls::read((ino, handle), 0, 100);
        assert_eq!(net.call_on(1, read), Ok(Reply::Data(name.into())));
        if net.group_at(Space::Meta, ino.place()) == META {
            queries.push(net.trace.queries() - before);
        }
    }
    assert_eq!(queries.first(), Some(&2), "nothing is predicted yet");
    assert_eq!(queries.last(), Some(&1), "{queries:?}");
}

/// A mount that has opened each file that it looked up, and the lookup of one more file.
fn trained_mount(seed: u64) -> (Cluster, Call, Ino) {
    let mut net = Cluster::seeded(2, seed);
    let files = files_of_another_mount(&mut net, 12);
    let lookup = |name: &Name| calls::lookup(ROOT, name.clone());
    let (unused, read) = files.split_last().unwrap();
    for (name, ino) in read {
        assert_eq!(attr(net.call_on(1, lookup(name))).ino, *ino);
        open(&mut net, 1, *ino, READ);
    }
    // Exceed the idle limit. A clock near zero would hide a bug that treats a new file as idle since time zero.
    net.pass(Duration::from_secs(20));
    (net, lookup(&unused.0), unused.1)
}

#[test]
fn an_unused_lease_from_a_lookup_is_released() {
    let (mut net, lookup, ino) = trained_mount(12);
    assert!(net.call_on(1, lookup).is_ok());
    assert!(
        net.trace.lease(1, ino).is_some(),
        "the lookup brought the lease"
    );
    net.pass(Duration::from_secs(5));
    assert!(net.trace.lease(1, ino).is_some(), "it may still be used");
    net.pass(Duration::from_secs(10));
    assert_eq!(net.trace.lease(1, ino), None);
}

/// P9: the mount is reporting that the file is not open, so the leader may free it. A lease in flight must not open it.
#[test]
fn a_lease_that_arrives_during_a_not_open_report_is_not_used() {
    let (mut net, lookup, ino) = trained_mount(13);
    let before = net.trace.queries();
    net.start_on(1, lookup);
    assert!(net.run_until(SECOND, |net| net.trace.queries() > before));
    net.faults.nodes_unreachable = true;
    net.input_on(1, Input::AskOpen { inos: vec![ino] });
    net.pass(Duration::from_millis(10));
    net.faults.nodes_unreachable = false;
    net.pass(Duration::from_secs(2));
    let before = net.trace.queries();
    open(&mut net, 1, ino, READ);
    assert_eq!(net.trace.queries(), before + 1, "the region was asked");
}
