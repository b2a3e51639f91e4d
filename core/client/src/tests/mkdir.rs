//! Where new directories are placed, and the log entries that this costs.

use alloc::collections::BTreeSet;
use alloc::format;
use alloc::vec::Vec;

use bytes::Bytes;
use polyfs_region::cuts::Shares;
use polyfs_schema::attr::{Attr, FileKind, NewInode, SetAttr};
use polyfs_schema::command::CommandBody;
use polyfs_schema::level::Level;
use polyfs_schema::limits::LEASE_TERM;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{MetaOp, Space};
use polyfs_schema::vfs::{Call, Reply};

use super::real::{ROOT, Real};

fn mkdir(real: &mut Real, dir: Ino, name: &str) -> Attr {
    let new = NewInode {
        kind: FileKind::Directory,
        mode: 0o755,
        uid: 0,
        gid: 0,
        rdev: 0,
        target: Bytes::new(),
    };
    let name = name.into();
    match real.call(Call::Make { dir, name, new }) {
        Ok(Reply::Attr(attr)) => attr,
        other => panic!("{other:?}"),
    }
}

fn has_reserved(real: &Real) -> bool {
    let reserves = |body| matches!(body, &CommandBody::Meta(MetaOp::Reserve { .. }));
    real.logged.iter().any(reserves)
}

#[test]
fn a_nested_mkdir_is_one_entry_and_its_region_stays_splittable() {
    let mut real = Real::new();
    real.set_level(Level::BATCHES);
    let top = mkdir(&mut real, ROOT, "top").ino;
    assert!(has_reserved(&real), "the top level is scattered");
    let (mut shares, mut salts) = (Shares::default(), BTreeSet::new());
    for number in 0..64 {
        real.logged.clear();
        let made = mkdir(&mut real, top, &format!("d{number}"));
        assert_eq!(real.logged.len(), 1, "{:?}", real.logged);
        shares.add(made.ino.place(), 1);
        salts.insert(made.salt);
    }
    assert_eq!(shares.cuts(Space::Meta, 64).len(), 63);
    assert_eq!(salts.len(), 64);
}

#[test]
fn older_clusters_and_scattering_clients_reserve_numbers() {
    for (level, scatters) in [(Level::VOLUMES, false), (Level::BATCHES, true)] {
        let mut real = Real::new();
        real.set_level(level);
        real.client.scatter_directories(scatters);
        let top = mkdir(&mut real, ROOT, "top").ino;
        real.logged.clear();
        for number in 0..8 {
            mkdir(&mut real, top, &format!("d{number}"));
        }
        assert!(has_reserved(&real));
    }
}

#[test]
fn a_transaction_starts_with_begin() {
    let mut real = Real::new();
    real.split(1, &[128]);
    real.pass(LEASE_TERM);
    let mut chmod = |mode| {
        real.logged.clear();
        let set = SetAttr {
            mode: Some(mode),
            ..SetAttr::default()
        };
        let (ino, size) = (ROOT, None);
        real.call(Call::SetAttr {
            ino,
            set,
            size,
            handle: None,
        })
        .unwrap();
        core::mem::take(&mut real.logged)
    };
    // Set-group-ID changes every fragment of a split directory.
    chmod(0o2755);
    let logged: Vec<CommandBody> = chmod(0o755);
    assert!(matches!(logged[0], CommandBody::Begin { .. }), "{logged:?}");
}
