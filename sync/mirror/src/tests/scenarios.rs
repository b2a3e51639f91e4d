//! Single rules and races, on in-memory trees.

use std::{
    io::ErrorKind,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use polyfs_schema::volume::identity::{NamedVolume, VolumeIdentity};

use super::{Pair, contents, hint, path};
use crate::{
    Attributes, CONTROL_DIR, Error, Observer, Remote, Scope, Side, conformance,
    memory::{Memory, Traits},
    pass::unix_time,
    plan::conflict_name,
    trash,
    tree::Tree,
};

/// A synchronised pair with the files `d/0`, `d/1` and so on.
fn synced(two_way: bool, files: usize) -> Pair {
    let pair = Pair::new(two_way, Traits::default());
    (0..files).for_each(|n| pair.left.put(&format!("d/{n}"), format!("v{n}").as_bytes()));
    pair.sync();
    pair
}

/// Whether the control directory holds nothing but the identity and the generation counter.
fn is_tidy(tree: &Memory) -> bool {
    let names = tree.list(&path(CONTROL_DIR)).unwrap();
    names
        .iter()
        .all(|(name, _)| name == b"id" || name.starts_with(b"generation-"))
}

/// Counts the calls whose name starts with `name`, and disconnects the tree at call number `limit`.
fn count_calls(tree: &Memory, name: &'static str, limit: usize) -> Arc<AtomicUsize> {
    let count = Arc::new(AtomicUsize::new(0));
    let shared = count.clone();
    tree.set_hook(move |call, _| {
        shared.fetch_add(call.starts_with(name).into(), Relaxed);
        if shared.load(Relaxed) < limit {
            Ok(())
        } else {
            Err(ErrorKind::NotConnected.into())
        }
    });
    count
}

#[test]
fn memory_conforms() {
    for atomic in [false, true] {
        conformance::check(&Memory::with_traits(Traits {
            atomic,
            ..Traits::default()
        }));
    }
}

#[test]
fn the_left_keeps_the_name_in_a_conflict() {
    let pair = synced(true, 0);
    pair.left.put("a.txt", b"left");
    pair.right.put("a.txt", b"right");
    let copy = format!(
        "a.conflict-test-{}.txt",
        &blake3::hash(b"right").to_hex()[..8]
    );
    assert_eq!(pair.sync().conflicts, [path(&copy)]);
    assert_eq!(contents(&pair.left), ["right", "left"]);
    assert_eq!(pair.left.files(), pair.right.files());
}

#[test]
fn a_conflict_name_fits_and_stays_utf8() {
    let name = conflict_name(
        format!("{}.txt", "é".repeat(125)).as_bytes(),
        "m",
        &[0; 32],
        1,
    );
    assert!(
        name.len() <= 255
            && str::from_utf8(&name)
                .unwrap()
                .ends_with("é.conflict-m-00000000-1.txt")
    );
}

#[test]
fn an_edit_beats_the_removal_of_its_directory() {
    let pair = synced(true, 2);
    pair.left.delete("d");
    pair.right.put("d/1", b"edit");
    pair.sync();
    assert_eq!([contents(&pair.left), contents(&pair.right)], [["edit"]; 2]);
}

#[test]
fn a_mode_change_and_an_edit_both_travel() {
    let pair = synced(true, 1);
    pair.left.put("d/0", b"edit");
    pair.right
        .set_attributes(
            &path("d/0"),
            Attributes {
                mode: Some(0o4700),
                owner: None,
            },
        )
        .unwrap();
    pair.sync();
    assert_eq!(
        pair.left
            .stat(&path("d/0"))
            .unwrap()
            .unwrap()
            .attributes
            .mode,
        Some(0o700)
    );
    assert_eq!(contents(&pair.right), ["edit"]);
    assert_eq!(pair.sync().changes(), 0);
}

#[test]
fn a_write_at_any_moment_of_a_replacement_or_removal_survives() {
    for (moment, variant) in (0..70).flat_map(|moment| (0..3).map(move |variant| (moment, variant)))
    {
        let pair = Pair::new(
            true,
            Traits {
                lacks_exchange: variant == 1,
                ..Traits::default()
            },
        );
        pair.left.put("f", b"old");
        pair.sync();
        if variant == 2 {
            pair.left.delete("f")
        } else {
            pair.left.put("f", b"new")
        }
        let (calls, user) = (AtomicUsize::new(0), Arc::downgrade(&pair.right));
        pair.right.set_hook(move |_, _| {
            if calls.fetch_add(1, Relaxed) == moment {
                user.upgrade().unwrap().put("f", b"own");
            }
            Ok(())
        });
        (0..10).for_each(|_| drop(pair.sync()));
        assert!(
            contents(&pair.left).contains(&"own".to_owned()),
            "a version was lost at call {moment} of variant {variant}"
        );
    }
}

#[test]
fn a_write_through_an_open_descriptor_becomes_a_conflict_copy() {
    let pair = synced(true, 1);
    let mut engine = pair.start();
    pair.left.put("d/0", b"new");
    engine.round(Scope::Full, &()).unwrap();
    pair.right.put(
        &pair.right.trash().keys().next().unwrap().to_string(),
        b"late",
    );
    assert!(engine.is_due());
    engine.round(Scope::Hinted(&[]), &()).unwrap();
    assert_eq!(contents(&pair.left), ["new", "late"]);
}

#[test]
fn an_unmounted_target_deletes_nothing() {
    let pair = synced(true, 3);
    pair.right.delete("d");
    pair.right.delete(CONTROL_DIR);
    let result = pair.start().round(Scope::Full, &());
    assert_eq!(pair.left.files().len(), 3, "files were deleted");
    assert!(
        matches!(result, Err(Error::Identity(Side::Right))),
        "the missing identity was not reported"
    );
    assert_eq!(pair.right.list(&path("")).unwrap(), []);
}

#[test]
fn a_finished_round_survives_a_power_failure() {
    // The generation counter's sync covers all earlier changes, but most one-way rounds do not advance it.
    for two_way in [false, true] {
        let pair = synced(two_way, 1);
        let mut engine = pair.start();
        for name in ["d/1", "d/2", "d/3"] {
            pair.left.put(name, b"new");
            engine.round(Scope::Hinted(&hint(name)), &()).unwrap();
            pair.right.lose_power(usize::MAX);
            assert_eq!(pair.left.files(), pair.right.files(), "a change was lost");
        }
    }
}

#[test]
fn an_unlistable_directory_is_reported_even_if_it_was_empty() {
    let pair = synced(true, 1);
    pair.left.delete("d/0");
    pair.sync();
    pair.right.put("d/new", b"new");
    pair.right
        .set_hook(|call, dir| match (call, dir) == ("list", &path("d")) {
            true => Err(ErrorKind::PermissionDenied.into()),
            false => Ok(()),
        });
    assert!(!pair.sync().is_complete(), "a new file was missed silently");
}

#[test]
fn an_unlistable_directory_deletes_nothing() {
    let pair = Pair::new(
        true,
        Traits {
            folds_case: true,
            ..Traits::default()
        },
    );
    pair.left.put("d/f", b"kept");
    pair.sync();
    pair.right.set_hook(|call, dir| {
        if (call, dir) == ("list", &path("d")) {
            Err(ErrorKind::PermissionDenied.into())
        } else {
            Ok(())
        }
    });
    let report = pair.sync();
    assert_eq!(contents(&pair.left), ["kept"], "files were deleted");
    assert_eq!(report.failed[0].path, path("d"));
}

#[test]
fn a_mass_delete_waits_for_permission() {
    let mut pair = synced(true, 30);
    pair.options.retry_delay = Duration::from_secs(60);
    (0..25).for_each(|n| pair.right.delete(&format!("d/{n}")));
    let mut engine = pair.start();
    assert_eq!(
        engine.round(Scope::Full, &()).unwrap().held_deletes,
        25,
        "files were deleted"
    );
    assert_eq!(
        engine
            .round(Scope::Hinted(&hint("d/3")), &())
            .unwrap()
            .held_deletes,
        25
    );
    assert_eq!(pair.left.files().len(), 30);
    pair.options.allow_mass_delete = true;
    assert_eq!(pair.sync().removed, [25, 0]);
    assert_eq!(pair.left.trash().len(), 25);
}

#[test]
fn a_renamed_directory_is_no_mass_delete_and_no_transfer() {
    let pair = synced(false, 30);
    pair.left.move_to("d", "e");
    let report = pair.sync();
    assert_eq!((report.held_deletes, report.bytes), (0, 0));
    assert_eq!(pair.left.files(), pair.right.files());
}

#[test]
fn a_dry_run_predicts_and_writes_nothing() {
    let mut pair = Pair::new(true, Traits::default());
    pair.left.put("d/f", b"new");
    pair.options.dry_run = true;
    let predicted = pair.sync();
    assert_eq!(pair.right.list(&path("")).unwrap(), []);
    assert_eq!(*pair.start().base(), crate::Base::default());
    pair.options.dry_run = false;
    assert_eq!(pair.sync(), predicted);
}

#[test]
fn a_hinted_round_costs_the_same_in_any_tree() {
    let [small, large] = [1, 1000].map(|files| {
        let pair = synced(true, files);
        let mut engine = pair.start();
        engine.round(Scope::Full, &()).unwrap();
        pair.left.put("d/0", b"saved");
        pair.left.set_hook(|call, dir| {
            assert!(call != "list" || dir.is_control(), "{dir} was listed");
            Ok(())
        });
        let calls = count_calls(&pair.right, "", usize::MAX);
        assert_eq!(
            engine
                .round(Scope::Hinted(&hint("d/0")), &())
                .unwrap()
                .copied,
            [0, 1]
        );
        calls.load(Relaxed)
    });
    assert_eq!(small, large);
}

#[test]
fn a_batch_shares_its_syncs() {
    let pair = synced(false, 0);
    (0..100).for_each(|n| pair.left.put(&format!("{n}/f"), b"x"));
    let syncs = count_calls(&pair.right, "sync", usize::MAX);
    // The third is for the generation counter.
    assert_eq!((pair.sync().copied, syncs.load(Relaxed)), ([0, 100], 3));
}

#[test]
fn a_large_file_resumes_unless_it_has_changed() {
    let with_byte_changed = |at: u8| Vec::from_iter((0..100).map(|n| n + u8::from(n == at)));
    for (changed, resumed) in [(Some(48), 48), (Some(47), 0), (None, 48)] {
        let pair = synced(false, 0);
        pair.left.put("f", &Vec::from_iter(0..100));
        // The fourth segment is written, but not synced.
        let writes = AtomicUsize::new(0);
        pair.right.set_hook(move |call, _| {
            match writes.fetch_add(usize::from(call == "write"), Relaxed) {
                0..4 => Ok(()),
                _ => Err(ErrorKind::NotConnected.into()),
            }
        });
        assert!(pair.start().round(Scope::Full, &()).is_err());
        pair.right.set_hook(|_, _| Ok(()));
        pair.right.lose_power(0);
        if let Some(at) = changed {
            pair.left.put("f", &with_byte_changed(at));
        }
        let report = pair.sync();
        assert_eq!(pair.left.files(), pair.right.files(), "a file is not whole");
        assert_eq!(
            (report.resumed_bytes, report.bytes),
            (resumed, 100 - resumed)
        );
        assert!(is_tidy(&pair.right));
    }
}

#[test]
fn a_busy_file_keeps_its_checkpoint_until_it_is_copied_or_deleted() {
    for (deleted, resumed) in [(false, 32), (true, 0)] {
        let (pair, writes) = (synced(false, 0), AtomicUsize::new(0));
        pair.left.put("f", &[7; 100]);
        pair.right.set_hook(move |call, _| {
            if call == "write" && writes.fetch_add(1, Relaxed) == 2 {
                return Err(ErrorKind::ResourceBusy.into());
            }
            Ok(())
        });
        let mut engine = pair.start();
        assert_eq!(engine.round(Scope::Full, &()).unwrap().failed.len(), 1);
        if deleted {
            pair.left.delete("f");
        }
        let report = engine.round(Scope::Hinted(&[]), &()).unwrap();
        assert_eq!(report.resumed_bytes, resumed);
        assert_eq!(pair.left.files(), pair.right.files());
        assert!(is_tidy(&pair.right));
    }
}

#[test]
fn case_collisions_are_reported_and_case_renames_carried() {
    let pair = Pair::new(
        true,
        Traits {
            folds_case: true,
            ..Traits::default()
        },
    );
    for name in ["A", "a", "D/x", "d/y", "dot."] {
        pair.left.put(name, name.as_bytes());
    }
    for _ in 0..2 {
        let report = pair.sync();
        assert!(report.is_complete());
        assert_eq!(
            Vec::from_iter(report.skipped.into_iter().map(|problem| problem.path)),
            ["a", "d", "dot."].map(path)
        );
        assert_eq!(contents(&pair.right), ["A", "D/x"]);
        assert_eq!(pair.left.files().len(), 5);
    }
    pair.left.move_to("D/x", "D/X");
    pair.sync();
    assert_eq!(
        Vec::from_iter(pair.right.files().into_keys()),
        ["A", "D/X"].map(path)
    );
}

#[test]
fn the_trash_expires_except_for_the_targets_own_files() {
    let pair = synced(false, 2);
    pair.left.delete("d/0");
    pair.right.put("d/1", b"own");
    assert_eq!(pair.sync().preserved.len(), 1);
    let (tree, life) = (
        Tree::new(pair.right.clone(), "test"),
        pair.options.trash_life,
    );
    trash::expire(&tree, unix_time() + life / 2, life, &|| true).unwrap();
    assert_eq!(pair.right.trash().len(), 2);
    trash::expire(&tree, unix_time() + life, life, &|| true).unwrap();
    assert_eq!(Vec::from_iter(pair.right.trash().into_values()), [b"own"]);
}

#[test]
fn a_cancelled_round_stops_at_once_and_the_next_continues() {
    struct AfterOneFile<'a>(&'a Memory);
    impl Observer for AfterOneFile<'_> {
        fn cancelled(&self) -> bool {
            !self.0.files().is_empty()
        }
    }
    let pair = synced(false, 0);
    (0..5).for_each(|n| pair.left.put(&n.to_string(), b"x"));
    let mut engine = pair.start();
    assert!(matches!(
        engine.round(Scope::Full, &AfterOneFile(&pair.right)),
        Err(Error::Cancelled)
    ));
    assert_eq!(
        engine.round(Scope::Hinted(&[]), &()).unwrap().copied,
        [0, 4]
    );
}

#[test]
fn a_mass_delete_cannot_pass_in_portions() {
    let pair = synced(false, 50);
    let mut engine = pair.start();
    for name in (0..50).map(|n| format!("d/{n}")) {
        pair.left.delete(&name);
        engine.round(Scope::Hinted(&hint(&name)), &()).unwrap();
    }
    assert_eq!(
        (pair.right.files().len(), pair.right.trash().len()),
        (25, 25)
    );
}

#[test]
fn deletions_stay_withheld_after_a_restart() {
    let mut pair = synced(false, 50);
    let mut engine = pair.start();
    for portion in [0..22, 22..34] {
        portion.for_each(|n| pair.left.delete(&format!("d/{n}")));
        engine.round(Scope::Full, &()).unwrap();
    }
    assert_eq!([(); 2].map(|()| pair.sync().held_deletes), [12; 2]);
    pair.options.allow_mass_delete = true;
    assert_eq!(pair.sync().removed, [0, 12]);
    pair.options.allow_mass_delete = false;
    pair.left.delete("d/49");
    assert_eq!(pair.sync().removed, [0, 1]);
}

/// A one-way mirror of a volume with one file, which holds its name.
fn of_volume(name: &str, id: u32) -> Pair {
    let mut pair = Pair::new(false, Traits::default());
    pair.options.volume = Some(NamedVolume {
        name: name.into(),
        identity: VolumeIdentity::parse(&format!("1-{id}-{id}")).unwrap(),
    });
    pair.left.put("f", name.as_bytes());
    pair
}

#[test]
fn a_target_stays_with_a_renamed_volume() {
    let [mut first, mut namesake] = [2, 3].map(|id| of_volume("a", id));
    namesake.right = first.right.clone();
    // The claim of release 0.4.0 has only a name.
    first.right.put(".polyfs-mirror/a.volume", b"");
    first.sync();
    let refusal = || namesake.start().round(Scope::Full, &()).err();
    assert!(matches!(refusal(), Some(Error::ClaimedByNamesake(_))));
    first.options.volume.as_mut().unwrap().name = "b".into();
    first.sync();
    assert!(matches!(refusal(), Some(Error::Claimed(name)) if name == "b"));
}

#[test]
fn another_volume_needs_consent_to_use_a_target() {
    let (first, mut second) = (of_volume("a", 2), of_volume("b", 3));
    let is_refused = |pair: &Pair, owner: &str| matches!(pair.start().round(Scope::Full, &()), Err(Error::Claimed(name)) if name == owner);
    second.right = first.right.clone();
    first.sync();
    assert!(
        first
            .right
            .stat(&path(".polyfs-mirror/a.volume"))
            .unwrap()
            .is_some()
    );
    assert!(is_refused(&second, "a"));
    assert_eq!(first.sync().changes(), 0);
    second.options.take_over = true;
    second.sync();
    assert!(is_refused(&first, "b"));
    assert_eq!(contents(&first.right), ["b"]);
}

#[test]
fn a_file_without_an_owner_gets_that_of_its_directory() {
    let (pair, owner) = (synced(true, 1), Some((5, 6)));
    pair.left
        .set_attributes(&path("d"), Attributes { mode: None, owner })
        .unwrap();
    pair.right.put("d/new/f", b"x");
    pair.sync();
    assert_eq!(
        pair.left
            .stat(&path("d/new/f"))
            .unwrap()
            .unwrap()
            .attributes
            .owner,
        owner
    );
}

#[test]
fn the_trash_expires_only_if_the_second_clock_agrees() {
    let mut pair = synced(false, 2);
    pair.left.delete("d/0");
    pair.sync();
    pair.options.trash_life = Duration::from_nanos(1);
    for (time, kept) in [
        (None, 1),
        (Some(Duration::ZERO), 1),
        (Some(Duration::MAX), 0),
    ] {
        let mut engine = pair.start();
        engine.set_second_clock(Box::new(move || time));
        engine.round(Scope::Full, &()).unwrap();
        assert_eq!(pair.right.trash().len(), kept, "{time:?}");
    }
}
