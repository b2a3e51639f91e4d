//! Nothing is deleted or reverted on doubtful evidence.

use std::sync::Arc;

use super::{
    Pair, contents, hint, names, path,
    quirks::{back_up, restore},
};
use crate::{
    Engine, Report, Scope, Side,
    memory::{Memory, Traits},
};

/// The round of a continuous mirror after a listing of the target.
fn polled_round(engine: &mut Engine) -> Report {
    let hints = engine
        .poll(Side::Right, std::time::Duration::MAX)
        .unwrap()
        .hints;
    engine.round(Scope::Hinted(&hints), &()).unwrap()
}

fn folding() -> Traits {
    Traits {
        folds_case: true,
        ..Traits::default()
    }
}

#[test]
fn a_target_from_a_backup_reverts_nothing() {
    for variant in 0..16 {
        let [atomic, deletes, was_two_way, edits_target] =
            [1, 2, 4, 8].map(|bit| variant & bit != 0);
        let mut pair = Pair::new(
            was_two_way,
            Traits {
                atomic,
                ..Traits::default()
            },
        );
        pair.left.put("report", b"draft");
        pair.sync();
        let backup = back_up(&pair.right);
        let author = if was_two_way && edits_target {
            &pair.right
        } else {
            &pair.left
        };
        author.put("report", b"final");
        author.put("invoice", b"sent");
        pair.sync();
        restore(&pair.right, &backup, deletes);
        pair.options.two_way = true;
        let result = pair.start().round(Scope::Full, &());
        assert_eq!(
            contents(&pair.left),
            ["sent", "final"],
            "the volume was reverted"
        );
        assert!(result.unwrap_err().to_string().contains("--reset"));
        // A one-way mirror repairs its target.
        pair.options.two_way = false;
        pair.sync();
        pair.options.two_way = true;
        assert_eq!(pair.sync().changes(), 0);
        assert_eq!(contents(&pair.right), ["sent", "final"]);
    }
}

#[test]
fn a_mount_point_hides_nothing_and_brings_nothing() {
    for two_way in [false, true] {
        let (pair, disk) = (
            Pair::new(two_way, Traits::default()),
            Arc::new(Memory::new()),
        );
        pair.left.put("d/f", b"own");
        pair.left.put("d/g", b"own");
        disk.put("f", b"foreign");
        let mut engine = pair.start();
        engine.round(Scope::Full, &()).unwrap();
        pair.quirks.lock().mount = Some((path("d"), disk.clone()));
        pair.left.put("d/new", b"new");
        let report = polled_round(&mut engine);
        assert_eq!(
            contents(&pair.left),
            ["own", "own", "new"],
            "the volume was changed"
        );
        assert_eq!(
            (report.skipped.first().map(|it| &it.path), contents(&disk)),
            (Some(&path("d")), vec!["foreign".into()]),
            "the mount point was entered"
        );
        pair.quirks.lock().mount = None;
        polled_round(&mut engine);
        assert_eq!(contents(&pair.right), ["own", "own", "new"]);
    }
}

#[test]
fn the_files_of_a_mount_that_an_earlier_release_mirrored_survive_its_end() {
    let pair = Pair::new(true, Traits::default());
    pair.right.put("d/f", b"mounted");
    pair.sync();
    pair.quirks.lock().mount = Some((path("d"), Arc::new(Memory::new())));
    pair.sync();
    pair.right.delete("d/f");
    pair.quirks.lock().mount = None;
    pair.sync();
    assert_eq!(contents(&pair.left), ["mounted"]);
    pair.right.delete("d/f");
    assert_eq!(pair.sync().removed, [1, 0]);
}

#[test]
fn names_that_are_listed_differently_keep_their_spelling() {
    for (two_way, traits) in [
        (true, folding()),
        (true, Traits::default()),
        (false, folding()),
    ] {
        let pair = Pair::new(two_way, traits);
        pair.quirks.lock().aliases = vec![
            ("aux.c", "AHY9U3~9.C"),
            ("con", "CX2OIA~1"),
            ("NOTES", "notes"),
        ];
        let expected = ["NOTES", "aux.c", "con/file"];
        expected.iter().for_each(|name| pair.left.put(name, b"old"));
        pair.sync();
        let mut engine = pair.start();
        assert_eq!(
            engine.round(Scope::Full, &()).unwrap(),
            Report::default(),
            "names were changed"
        );
        assert!(
            engine
                .poll(Side::Right, std::time::Duration::MAX)
                .unwrap()
                .hints
                .is_empty()
        );
        pair.left.put("con/file", b"new");
        pair.left.put("aux.c", b"new");
        assert_eq!(pair.sync().copied, [0, 2]);
        pair.reset();
        assert_eq!(pair.sync().changes(), 0);
        assert_eq!(names(&pair.left), expected);
        if two_way {
            pair.right.move_to("aux.c", "src/aux.c");
            pair.sync();
            assert_eq!(names(&pair.left), ["NOTES", "con/file", "src/aux.c"]);
        }
        pair.left.delete("con");
        pair.sync();
        assert_eq!(pair.left.files(), pair.right.files());
    }
}

#[test]
fn a_truncated_listing_deletes_nothing_and_is_reported() {
    for traits in [folding(), Traits::default()] {
        let pair = Pair::new(true, traits);
        (0..5).for_each(|n| pair.left.put(&format!("d/{n}"), b"x"));
        pair.sync();
        pair.quirks.lock().listing_limit = Some(3);
        pair.left.put("d/4", b"edit");
        let report = pair.sync();
        assert_eq!((report.removed, report.copied), ([0, 0], [0, 1]));
        assert!(
            report.failed[0]
                .to_string()
                .starts_with("d: the listing omits d/4")
        );
    }
}

#[test]
fn a_change_of_case_arrives_in_whichever_order_it_is_noticed() {
    for (old, new, file) in [("NOTES", "notes", ""), ("Photos", "photos", "/f")] {
        for (two_way, hints) in [(false, [new, old]), (true, [new, old]), (false, [old, new])] {
            let pair = Pair::new(two_way, folding());
            pair.left.put(&format!("{old}{file}"), b"text");
            let mut engine = pair.start();
            engine.round(Scope::Full, &()).unwrap();
            pair.left.move_to(old, new);
            for name in hints {
                assert_eq!(
                    engine
                        .round(Scope::Hinted(&hint(name)), &())
                        .unwrap()
                        .skipped,
                    []
                );
                assert_eq!(names(&pair.right), [format!("{new}{file}")]);
            }
        }
    }
}

/// The target has the files `a` and `b`, with one size and mtime.
fn twins(two_way: bool) -> Pair {
    let pair = Pair::new(
        two_way,
        Traits {
            coarse_clock: true,
            ..Traits::default()
        },
    );
    pair.quirks.lock().has_weak_versions = true;
    pair.left.put("a", b"1");
    pair.left.put("b", b"2");
    pair.sync();
    pair.right.tick();
    pair.sync();
    pair.sync();
    pair
}

#[test]
fn a_rename_over_a_file_of_equal_size_and_mtime_is_noticed() {
    for (two_way, expected) in [(true, &["2"][..]), (false, &["1", "2"])] {
        let pair = twins(two_way);
        pair.right.move_to("b", "a");
        pair.start().round(Scope::Hinted(&hint("b")), &()).unwrap();
        assert_eq!(
            [contents(&pair.left), contents(&pair.right)],
            [expected; 2],
            "the rename was missed"
        );
    }
}

#[test]
fn a_swap_of_files_of_equal_size_and_mtime_is_noticed() {
    for polls in [false, true] {
        let pair = twins(true);
        for (from, to) in [("a", "t"), ("b", "a"), ("t", "b")] {
            pair.right.move_to(from, to);
        }
        if polls {
            polled_round(&mut pair.start())
        } else {
            pair.sync()
        };
        assert_eq!(contents(&pair.left), ["2", "1"]);
        pair.sync();
        pair.right.set_hook(|call, path| {
            assert!(call != "read" || path.is_control(), "{path} was read again");
            Ok(())
        });
        pair.sync();
    }
}

#[test]
fn an_edit_that_keeps_size_and_mtime_is_not_overwritten() {
    let pair = Pair::new(
        true,
        Traits {
            coarse_clock: true,
            ..Traits::default()
        },
    );
    pair.quirks.lock().has_weak_versions = true;
    pair.left.put("a", b"1");
    pair.sync();
    pair.right.put("late", b"2");
    pair.right.tick();
    pair.start().round(Scope::Hinted(&hint("a")), &()).unwrap();
    pair.right.move_to("late", "a");
    pair.left.put("a", b"3");
    assert_eq!(pair.sync().conflicts.len(), 1);
    assert_eq!(contents(&pair.left), ["3", "2"]);
}

#[test]
fn a_target_that_was_only_partly_repaired_stays_doubtful() {
    let mut pair = Pair::new(false, Traits::default());
    pair.left.put("report", b"draft");
    pair.sync();
    let backup = back_up(&pair.right);
    pair.left.put("report", b"the final");
    pair.sync();
    restore(&pair.right, &backup, true);
    pair.quirks.lock().broken = Some((path("report"), std::io::ErrorKind::Other));
    assert!(!pair.sync().is_complete());
    pair.quirks.lock().broken = None;
    pair.options.two_way = true;
    pair.start().round(Scope::Full, &()).unwrap_err();
    assert_eq!(contents(&pair.left), ["the final"]);
}

#[test]
fn a_late_write_that_outlives_its_directory_is_private() {
    let pair = Pair::new(true, Traits::default());
    pair.left.put("private/f", b"old");
    pair.left.put("other", b"other");
    let mut engine = pair.start();
    engine.round(Scope::Full, &()).unwrap();
    pair.right.delete("private");
    engine.round(Scope::Full, &()).unwrap();
    let place = pair.left.trash().into_keys().next().unwrap();
    pair.left.put(&place.to_string(), b"late write");
    let rescued = &engine.round(Scope::Full, &()).unwrap().conflicts[0];
    let entry = crate::Remote::stat(&*pair.left, rescued).unwrap().unwrap();
    assert_eq!(entry.attributes.mode, Some(0o700));
}
