//! Retention when several volumes have had the same name.

use super::{ClusterId, Duration, PruneOptions, Source};
use super::{assert_restores, ids, new_target, open, paths, prune, restore, time};

#[test]
fn an_empty_volume_of_a_new_cluster_never_expires_the_lost_one() {
    let (target, mut lost) = (new_target(true), Source::with_files(1));
    lost.back_up(&target);
    lost.fill(2);
    let (last, _) = lost.back_up(&target);
    let expected = restore(&target, &last).unwrap();
    assert!(!expected.is_empty());

    // Like `default`, it has the same name and ID in both clusters.
    let mut empty = Source::new();
    empty.cluster = ClusterId(8 << 64);
    open(&target).unwrap().claim(empty.cluster, true).unwrap();
    for round in 1..=3 {
        let (newest, _) = empty.back_up(&target);
        prune(&target, 1, round * 10_000).unwrap();
        assert_eq!(ids(&target), [last.clone(), newest]);
        assert_restores(&target, &last, &expected);
    }

    let options = PruneOptions {
        remove: vec![last.clone()],
        grace: Duration::ZERO,
        ..PruneOptions::default()
    };
    let pruned = crate::prune(&open(&target).unwrap(), &options, time(40_000)).unwrap();
    assert_eq!(pruned.kept, 1);
    assert!(!ids(&target).contains(&last));
}

#[test]
fn a_backup_without_its_packs_displaces_no_whole_one() {
    let (target, mut source) = (new_target(true), Source::with_files(1));
    let (whole, tree) = (source.back_up(&target).0, source.volume.tree());
    let before = paths(&target, "");
    source.fill(2);
    source.back_up(&target);
    // When release 0.2.0 prunes a backup, it leaves the manifest's copy.
    for path in paths(&target, "") {
        if !before.contains(&path) && !path.starts_with("copies/") {
            target.delete(&path);
        }
    }
    for seconds in [10_000, 20_000] {
        assert_eq!(prune(&target, 1, seconds).unwrap().kept, 2);
    }
    assert_restores(&target, &whole, &tree);
    let (newest, _) = source.back_up(&target);
    prune(&target, 1, 30_000).unwrap();
    assert_eq!(ids(&target), [newest]);
}
