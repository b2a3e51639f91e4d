//! Lookups that also acquire the lease of a file that is predicted to be read.

use std::time::Duration;

use polyfs_client::port::Input;
use polyfs_schema::attr::{FileKind, Name};
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, OpenFlags, Reply};

use super::cluster::{ROOT, kind_of, same_region};
use super::content::{BOTH, open, write};
use super::harness::Net;
use super::names::attr;

const READ: OpenFlags = OpenFlags {
    write: false,
    ..BOTH
};

/// Creates `count` files on mount 0, and unmounts it.
fn files_of_another_mount(net: &mut Net, count: usize) -> Vec<(Name, Ino)> {
    let mut files = Vec::new();
    for number in 0..count {
        let name = format!("r{number}").into_bytes();
        let call = Call::Create {
            dir: ROOT,
            name: name.clone(),
            new: kind_of(FileKind::Regular),
            flags: BOTH,
        };
        let Ok(Reply::Created(attr, handle)) = net.call(0, call) else {
            panic!("not created");
        };
        let ino = attr.ino;
        write(net, 0, (ino, handle), 0, &name);
        assert_eq!(
            net.call(
                0,
                Call::Release {
                    ino,
                    handle,
                    owner: None
                }
            ),
            Ok(Reply::Done)
        );
        files.push((name, ino));
    }
    net.input(0, Input::Unmount);
    assert!(net.run_until(Duration::from_secs(60), |net| net.gone.contains(&0)));
    files
}

#[test]
fn a_predicted_open_needs_only_the_lookup() {
    let mut net = Net::new(2, 11);
    let files = files_of_another_mount(&mut net, 12);
    let mut queries = Vec::new();
    assert!(net.call(1, Call::GetAttr { ino: ROOT }).is_ok());
    for (name, ino) in files {
        let before = net.cluster.queries;
        let found = attr(net.call(
            1,
            Call::Lookup {
                dir: ROOT,
                name: name.clone(),
            },
        ));
        assert_eq!((found.ino, found.size), (ino, name.len() as u64));
        let handle = open(&mut net, 1, ino, READ);
        let read = Call::Read {
            ino,
            handle,
            offset: 0,
            size: 100,
        };
        assert_eq!(net.call(1, read), Ok(Reply::Data(name.into())));
        if same_region(ROOT, ino) {
            queries.push(net.cluster.queries - before);
        }
    }
    assert_eq!(queries.first(), Some(&2), "nothing is predicted yet");
    assert_eq!(queries.last(), Some(&1), "{queries:?}");
}

/// A mount that has opened each file that it looked up, and the lookup of one more file.
fn trained_mount(seed: u64) -> (Net, Call, Ino) {
    let mut net = Net::new(2, seed);
    let files = files_of_another_mount(&mut net, 12);
    let lookup = |name: &Name| Call::Lookup {
        dir: ROOT,
        name: name.clone(),
    };
    let (unused, read) = files.split_last().unwrap();
    for (name, ino) in read {
        assert_eq!(attr(net.call(1, lookup(name))).ino, *ino);
        open(&mut net, 1, *ino, READ);
    }
    // Exceed the idle limit. A clock near zero would hide a bug that treats a new file as idle since time zero.
    net.pass(Duration::from_secs(20));
    (net, lookup(&unused.0), unused.1)
}

#[test]
fn an_unused_lease_from_a_lookup_is_released() {
    let (mut net, lookup, ino) = trained_mount(12);
    assert!(net.call(1, lookup).is_ok());
    assert_eq!(net.cluster.holders(ino), 1, "the lookup brought the lease");
    net.pass(Duration::from_secs(5));
    assert_eq!(net.cluster.holders(ino), 1, "it may still be used");
    net.pass(Duration::from_secs(10));
    assert_eq!(net.cluster.holders(ino), 0);
}

/// P9: the mount is reporting that the file is not open, so the leader may free it. A lease in flight must not open it.
#[test]
fn a_lease_that_arrives_during_a_not_open_report_is_not_used() {
    let (mut net, lookup, ino) = trained_mount(13);
    let before = net.cluster.queries;
    net.start(1, lookup);
    assert!(net.run_until(Duration::from_secs(1), |net| net.cluster.queries > before));
    net.nodes_unreachable = true;
    net.input(1, Input::AskOpen { inos: vec![ino] });
    net.pass(Duration::from_millis(10));
    net.nodes_unreachable = false;
    net.pass(Duration::from_secs(2));
    let before = net.cluster.queries;
    open(&mut net, 1, ino, READ);
    assert_eq!(net.cluster.queries, before + 1, "the region was asked");
}
