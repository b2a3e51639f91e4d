//! Where new directories are placed, and the log entries that this costs.

use std::collections::BTreeSet;

use polyfs_master::split_points::PlaceLoads;
use polyfs_schema::attr::{Attr, FileKind, SetAttr};
use polyfs_schema::command::CommandBody;
use polyfs_schema::level::Level;
use polyfs_schema::limits::LEASE_TERM;
use polyfs_schema::place::Ino;
use polyfs_schema::request::{MetaOp, Space};
use polyfs_schema::vfs::{Call, Reply};

use crate::calls::new_inode;
use crate::cluster::{Cluster, ROOT};

fn mkdir(cluster: &mut Cluster, dir: Ino, name: &str) -> Attr {
    let new = new_inode(FileKind::Directory, 0o755);
    let name = name.into();
    match cluster.call(Call::Make { dir, name, new }) {
        Ok(Reply::Attr(attr)) => attr,
        other => panic!("{other:?}"),
    }
}

fn has_reserved(cluster: &Cluster) -> bool {
    let reserves = |body| matches!(body, &CommandBody::Meta(MetaOp::Reserve { .. }));
    cluster.trace.entries.iter().any(reserves)
}

#[test]
fn a_nested_mkdir_is_one_entry_and_its_region_stays_splittable() {
    let mut cluster = Cluster::at(Level::BASE);
    let top = mkdir(&mut cluster, ROOT, "top").ino;
    assert!(has_reserved(&cluster), "the top level is scattered");
    let (mut shares, mut salts) = (PlaceLoads::default(), BTreeSet::new());
    for number in 0..64 {
        cluster.trace.entries.clear();
        let made = mkdir(&mut cluster, top, &format!("d{number}"));
        assert_eq!(
            cluster.trace.entries.len(),
            1,
            "{:?}",
            cluster.trace.entries
        );
        shares.add(made.ino.place(), 1);
        salts.insert(made.salt);
    }
    assert_eq!(shares.cuts(Space::Meta, 64).len(), 63);
    assert_eq!(salts.len(), 64);
}

#[test]
fn a_scattering_client_reserves_numbers() {
    let mut cluster = Cluster::at(Level::BASE);
    cluster.clients[0].scatter_directories(true);
    let top = mkdir(&mut cluster, ROOT, "top").ino;
    cluster.trace.entries.clear();
    for number in 0..8 {
        mkdir(&mut cluster, top, &format!("d{number}"));
    }
    assert!(has_reserved(&cluster));
}

#[test]
fn a_transaction_starts_with_begin() {
    let mut cluster = Cluster::at(Level::BASE);
    cluster.split_root(&[128]);
    cluster.pass(LEASE_TERM);
    let mut chmod = |mode| {
        cluster.trace.entries.clear();
        let set = SetAttr {
            mode: Some(mode),
            ..SetAttr::default()
        };
        let (ino, size) = (ROOT, None);
        cluster
            .call(Call::SetAttr {
                ino,
                set,
                size,
                handle: None,
            })
            .unwrap();
        std::mem::take(&mut cluster.trace.entries)
    };
    // Set-group-ID changes every fragment of a split directory.
    chmod(0o2755);
    let logged: Vec<CommandBody> = chmod(0o755);
    assert!(matches!(logged[0], CommandBody::Begin { .. }), "{logged:?}");
}
