//! One file never stops the rest.

use std::{io::ErrorKind, sync::Arc};

use super::{Pair, contents, names, path};
use crate::memory::Traits;

#[test]
fn a_file_whose_error_looks_like_an_outage_is_named_and_left_out() {
    for kind in [
        ErrorKind::TimedOut,
        ErrorKind::NotConnected,
        ErrorKind::Other,
    ] {
        let pair = Pair::new(true, Traits::default());
        ["a", "bad", "z"]
            .iter()
            .for_each(|name| pair.right.put(name, name.as_bytes()));
        pair.left.put("letter", b"letter");
        pair.quirks.lock().broken = Some((path("bad"), kind));
        let report = pair.sync();
        assert_eq!(
            Vec::from_iter(report.failed.iter().map(|it| &it.path)),
            [&path("bad")]
        );
        assert_eq!(names(&pair.left), ["a", "letter", "z"]);
        assert_eq!(names(&pair.right), ["a", "bad", "letter", "z"]);
    }
}

#[test]
fn the_oldest_trash_gives_way_and_the_targets_own_files_stay() {
    for hides_capacity in [false, true] {
        let pair = Pair::new(false, Traits::default());
        pair.sync();
        for (group, content) in [
            ("deleted-9000000000.0", "newer"),
            ("deleted-8000000000.0", "older"),
            ("preserved-1.0", "own"),
        ] {
            pair.right.put(
                &format!(".polyfs-mirror/trash-test/{group}/d/f"),
                content.as_bytes(),
            );
        }
        pair.left.put("f", b"current");
        pair.quirks.lock().capacity = Some(3);
        pair.quirks.lock().hides_capacity = hides_capacity;
        pair.sync();
        assert_eq!(
            contents(&pair.right),
            ["current"],
            "the trash did not give way"
        );
        assert_eq!(
            Vec::from_iter(pair.right.trash().into_values()),
            [&b"newer"[..], b"own"]
        );
    }
}

#[test]
fn a_file_that_can_never_fit_leaves_the_trash_alone() {
    let mut pair = Pair::new(false, Traits::default());
    pair.options.segment_bytes = 4 << 20;
    pair.left.put("old", b"old");
    pair.sync();
    pair.left.delete("old");
    pair.left.put("film", &vec![1; 2 << 20]);
    pair.left.put("note", b"note");
    pair.quirks.lock().capacity = Some(3);
    let mut engine = pair.start();
    engine.round(crate::Scope::Full, &()).unwrap();
    pair.left.set_hook(|call, name| {
        assert!(
            (call, name) != ("read", &path("film")),
            "it was tried again"
        );
        Ok(())
    });
    let report = engine.round(crate::Scope::Full, &()).unwrap();

    assert_eq!(
        (names(&pair.right), pair.right.trash().len()),
        (vec!["note".to_owned()], 1)
    );
    assert!(matches!(&report.failed[..], [problem] if problem.path == path("film")));
}

#[test]
fn a_growing_log_arrives_but_a_file_that_is_also_overwritten_does_not() {
    for (from_target, is_log) in [(false, true), (true, true), (true, false)] {
        let pair = Pair::new(true, Traits::default());
        let (source, copy) = if from_target {
            (&pair.right, &pair.left)
        } else {
            (&pair.left, &pair.right)
        };
        source.put("log", &[0; 40]);
        let writer = Arc::downgrade(source);
        source.set_hook(move |call, name| {
            if call == "read" && !name.is_control() {
                let tree = writer.upgrade().unwrap();
                let mut content = tree.files().remove(name).unwrap();
                content.push(1);
                content[0] += u8::from(!is_log);
                tree.put("log", &content);
            }
            Ok(())
        });
        assert_eq!(pair.sync().is_complete(), is_log, "the log did not arrive");
        let arrived = copy.files().remove(&path("log"));
        assert_eq!(
            arrived.map(|it| it.len() >= 40 && source.files()[&path("log")].starts_with(&it)),
            is_log.then_some(true)
        );
    }
}

#[test]
fn the_copies_of_a_growing_log_do_not_pile_up_in_the_trash() {
    let pair = Pair::new(true, Traits::default());
    pair.right.put("log", b"start");
    let writer = Arc::downgrade(&pair.right);
    pair.right.set_hook(move |call, name| {
        if call == "read" && !name.is_control() {
            let tree = writer.upgrade().unwrap();
            tree.put("log", &[&tree.files()[name][..], b"line"].concat());
        }
        Ok(())
    });
    let mut engine = pair.start();
    for _ in 0..8 {
        assert_eq!(
            engine.round(crate::Scope::Full, &()).unwrap().copied,
            [1, 0]
        );
    }
    assert_eq!(pair.left.trash().len(), 2);
}

#[test]
fn a_file_that_exceeds_a_hidden_quota_leaves_the_trash_alone() {
    let mut pair = Pair::new(false, Traits::default());
    pair.options.segment_bytes = 4 << 20;
    pair.left.put("old", b"old");
    pair.sync();
    pair.left.delete("old");
    pair.left.put("film", &vec![1; 2 << 20]);
    pair.quirks.lock().capacity = Some(3);
    pair.quirks.lock().hides_capacity = true;
    assert_eq!((pair.sync().failed.len(), pair.right.trash().len()), (1, 1));
}

#[test]
fn a_nearly_full_volume_keeps_a_trash_that_would_not_help() {
    for (capacity, kept) in [(330, 1), (302, 0)] {
        let pair = Pair::new(false, Traits::default());
        (0..300).for_each(|n| pair.right.put(&n.to_string(), b"own"));
        pair.right.put(
            ".polyfs-mirror/trash-test/deleted-9000000000.0/f",
            b"deleted",
        );
        pair.quirks.lock().is_volume = true;
        pair.quirks.lock().capacity = Some(capacity);
        pair.sync();
        assert_eq!(pair.right.trash().len(), kept);
    }
}

#[test]
fn replaced_versions_keep_to_a_tenth_of_a_volumes_quota() {
    let pair = Pair::new(true, Traits::default());
    pair.quirks.lock().is_volume = true;
    pair.quirks.lock().capacity = Some(50);
    pair.left.put("old", b"deleted");
    pair.sync();
    pair.left.delete("old");
    let mut engine = pair.start();
    for version in 0..20 {
        pair.left.put("f", &[version]);
        engine.round(crate::Scope::Full, &()).unwrap();
        assert!(pair.right.trash().len() <= 6, "{:?}", pair.right.trash());
    }
    let kept = Vec::from_iter(pair.right.trash().into_values());
    assert!(
        kept.contains(&b"deleted".to_vec()) && kept.contains(&vec![18]),
        "{kept:?}"
    );
}

#[test]
fn a_version_above_the_share_outlasts_the_round_that_replaced_it() {
    let pair = Pair::new(true, Traits::default());
    pair.quirks.lock().is_volume = true;
    pair.quirks.lock().capacity = Some(9);
    for version in [b"old", b"new"] {
        pair.left.put("f", version);
        pair.start().round(crate::Scope::Full, &()).unwrap();
    }
    assert_eq!(pair.right.trash().len(), 1);
    pair.sync();
    assert!(pair.right.trash().is_empty());
}
