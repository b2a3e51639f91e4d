//! `rmdir` removes only the directory that the caller looked up, which another machine may have replaced since.

use polyfs_schema::attr::FileKind;
use polyfs_schema::error::FsError;
use polyfs_schema::place::Ino;
use polyfs_schema::vfs::{Call, RenameMode, Reply};

use crate::nodes::support::cluster::Cluster;
use crate::nodes::support::handmade::*;
use crate::nodes::support::once;

fn remove(dir: Ino, name: &str, victim: Option<Ino>) -> Call {
    Call::RemoveDir {
        dir,
        name: name.into(),
        victim,
    }
}

fn rename(dir: Ino, name: &str, to_name: &str, victim: Option<Ino>) -> Call {
    Call::Rename {
        dir,
        name: name.into(),
        to_dir: dir,
        to_name: to_name.into(),
        mode: RenameMode::Replace,
        victim,
    }
}

#[test]
fn a_directory_is_removed_only_if_it_is_the_expected_one() {
    once(async || {
        let cluster = Cluster::masterless(95).await;
        bootstrap_cluster(&cluster).await;
        let here = Mount::outside(&cluster, "here").await;
        let there = Mount::outside(&cluster, "there").await;
        let root = here.root;
        let meant = here.make(root, "d", FileKind::Directory).await;
        let moved = there.call(rename(root, "d", "elsewhere", None)).await;
        assert_eq!(moved, Ok(Reply::Done));
        let another = there.make(root, "d", FileKind::Directory).await;
        here.make(root, "new", FileKind::Directory).await;

        let stale = Err(FsError::Stale);
        assert_eq!(here.call(remove(root, "d", Some(meant))).await, stale);
        let replaced = here.call(rename(root, "new", "d", Some(meant))).await;
        assert_eq!(replaced, stale);
        let none = here.call(rename(root, "new", "free", Some(meant))).await;
        assert_eq!(none, stale, "none is there");

        let replaced = here.call(rename(root, "new", "d", Some(another))).await;
        assert_eq!(replaced, Ok(Reply::Done));
        let gone = here.call(remove(root, "elsewhere", Some(meant))).await;
        assert_eq!(gone, Ok(Reply::Done));
        assert_eq!(there.call(remove(root, "d", None)).await, Ok(Reply::Done));
    });
}
