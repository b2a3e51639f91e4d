//! Pins, rotating verification, excluded paths and extras.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use polyfs_schema::schedule::{Interval, Schedule};
use polyfs_schema::volume::claim::Claim;

use super::*;
use crate::format::Document as _;
use crate::{Error, pin, unpin, verify_next};

/// Also returns the ID and the content of the older backup.
fn two_backups() -> (Arc<Memory>, String, Tree) {
    let (target, mut source) = (new_target(true), Source::new());
    source.volume.write("file", 0, b"old");
    let (old, tree) = (source.back_up(&target).0, source.volume.tree());
    source.volume.write("file", 0, b"new");
    source.back_up(&target);
    (target, old, tree)
}

#[test]
fn a_pinned_backup_stays_until_it_is_unpinned() {
    let (target, old, tree) = two_backups();
    let repository = open(&target).unwrap();
    assert!(matches!(
        pin(&repository, "000000000000"),
        Err(Error::NoBackup(_))
    ));
    pin(&repository, &old).unwrap();
    target.put(&format!("kept/{old}"), b"damaged");
    for seconds in [10_000, 20_000] {
        assert_eq!(prune(&target, 1, seconds).unwrap().kept, 2);
    }
    let options = PruneOptions {
        remove: vec![old.clone()],
        ..PruneOptions::default()
    };
    assert!(matches!(
        crate::prune(&repository, &options, time(0)),
        Err(Error::Pinned(_))
    ));
    assert_restores(&target, &old, &tree);
    unpin(&repository, &old).unwrap();
    assert_eq!(prune(&target, 1, 30_000).unwrap().removed[0].id, old);
}

#[test]
fn a_pin_at_any_point_of_a_prune_holds_or_fails() {
    let (original, old, tree) = two_backups();
    for step in 0.. {
        let target = copy_of(&original, true);
        let (repository, id) = (open(&target).unwrap(), old.clone());
        let (calls, is_pinned) = (AtomicUsize::new(0), Arc::new(AtomicBool::new(false)));
        let outcome = Arc::clone(&is_pinned);
        target.set_hook(move |_, _| {
            if calls.fetch_add(1, Ordering::SeqCst) == step {
                outcome.store(pin(&repository, &id).is_ok(), Ordering::SeqCst);
            }
            Ok(())
        });
        let pruned = prune(&target, 1, 10_000).unwrap();
        target.set_hook(|_, _| Ok(()));
        if !is_pinned.load(Ordering::SeqCst) {
            assert!(step > 0 && pruned.kept == 1 && paths(&target, "kept/").is_empty());
            break;
        }
        assert_eq!(
            (pruned.kept, pruned.removed.len()),
            (2, 0),
            "a pinned backup was removed"
        );
        prune(&target, 1, 20_000).unwrap();
        assert_restores(&target, &old, &tree);
    }
}

#[test]
fn one_rotation_finds_any_damage_and_reports_it_until_its_backup_expires() {
    let (original, mut source) = (new_target(true), Source::with_files(1));
    source.back_up(&original);
    let (packs, total) = (paths(&original, "packs/"), verify(&original).bytes);
    for pack in &packs {
        let target = copy_of(&original, true);
        let repository = open(&target).unwrap();
        let mut content = repository.store.read(pack).unwrap().unwrap();
        *content.last_mut().unwrap() ^= 1;
        target.put(pack, &content);
        let next = || {
            verify_next(&repository, 4, Duration::MAX, time(0))
                .unwrap()
                .found
        };
        let rotation = [(); 4].map(|()| next());
        assert!(rotation[0].bytes < total);
        let first = rotation.iter().find(|it| it.damaged.contains(pack));
        assert_eq!(
            first.expect("a rotation missed damage").problem(),
            next().problem()
        );
        let (new, _) = source.clone().back_up(&target);
        assert_restores(&target, &new, &source.volume.tree());
        prune(&target, 1, 10).unwrap();
        assert!(next().is_clean());
    }
    // Without any time, each share is one pack.
    let repository = open(&original).unwrap();
    let next = |_| verify_next(&repository, 1, Duration::ZERO, time(0)).unwrap();
    let shares = Vec::from_iter((0..packs.len()).map(next));
    assert_eq!(shares.iter().map(|it| it.found.bytes).sum::<u64>(), total);
    assert!(shares[0].is_cut_short && paths(&original, "verified/").is_empty());
}

#[test]
fn excluded_paths_are_not_read_and_return_without_the_patterns() {
    let (target, mut source) = (new_target(false), Source::with_files(1));
    source.volume.link("first-name", "link");
    let patterns = ["d/", "first-*"];
    source.exclude = patterns.map(|it| Exclude::parse(it).unwrap()).into();
    let (partial, progress) = source.back_up(&target);
    let mut expected = source.volume.tree();
    expected.retain(|name, _| name == "link" || name == "inline");
    assert_restores(&target, &partial, &expected);
    assert!(progress.read_bytes < 80_000);
    prune(&target, 1, 10_000).unwrap();
    let recorded = open(&target).unwrap().extras(&partial).unwrap();
    assert_eq!(recorded.exclude, patterns);
    source.exclude.clear();
    let (whole, _) = source.back_up(&target);
    assert_restores(&target, &whole, &source.volume.tree());
    prune(&target, 1, 20_000).unwrap();
    assert!(paths(&target, "extras/").is_empty());
}

#[test]
fn a_backup_with_exclusions_does_not_replace_a_full_one_of_its_period() {
    let (target, mut source) = (new_target(true), Source::with_files(1));
    let [_, full] = [(); 2].map(|()| source.back_up(&target).0);
    source.exclude.push(Exclude::parse("d").unwrap());
    let [_, partial] = [(); 2].map(|()| source.back_up(&target).0);
    let remaining = |seconds| {
        let rules = Schedule([(Interval(seconds), 1)].into());
        let options = PruneOptions {
            retention: Some(Retention { rules, last: 0 }),
            ..PruneOptions::default()
        };
        crate::prune(&open(&target).unwrap(), &options, time(10)).unwrap();
        ids(&target)
    };
    assert_eq!(remaining(3600), [full, partial.clone()]);
    assert_eq!(remaining(1), [partial]);
}

#[test]
fn extras_keep_their_bytes_and_ignore_later_frames() {
    let extras = Extras {
        snapshot_limit: Some(9),
        uid: 2,
        gid: 3,
        mode: 4,
        exclude: vec!["a".into()],
        policy: Some(polyfs_schema::pool::Policy::default()),
        claim: Some(Claim::new("n/c".into(), String::new())),
        group: Some(crate::Group {
            stack: Some("s".into()),
            volumes: vec!["v".into()],
        }),
    };
    let mut frames = Vec::new();
    extras.write(&mut frames);
    assert_eq!(
        frames,
        b"\x12\0\0\0\x01\x09\x02\x03\x04\x01\x01a\x01\0\0\0\x01\x03n/c\0\x06\0\0\0\x01\x01s\x01\x01v"
    );
    frames.extend(b"\x01\0\0\0\x07");
    let file = lz4_flex::block::compress_prepend_size(&frames);
    assert_eq!(Extras::decode(&file), Some(extras));
}

#[test]
fn a_claim_lists_all_its_volumes_and_selects_the_newest() {
    let (target, mut source) = (new_target(true), Source::new());
    let ids = [
        ("pvc-b", "shop/db"),
        ("pvc-a", "shop/db"),
        ("pvc-c", "shop/web"),
    ]
    .map(|(name, claim)| {
        source.name = name;
        source.extras.claim = Some(Claim::new(claim.into(), String::new()));
        source.back_up(&target).0
    });
    let repository = open(&target).unwrap();
    let listed = repository.list(Some("shop/db")).unwrap().backups;
    assert!(listed.iter().map(|it| &it.id).eq([&ids[1], &ids[0]]));
    assert_eq!(repository.claim_names(&listed).unwrap()["pvc-b"], "shop/db");
    let select =
        |id: Option<&str>| Some(repository.select(id, Some("shop/db")).ok()?.summary.volume);
    assert_eq!(select(None).unwrap(), "pvc-a");
    assert_eq!(select(Some(&ids[0])).unwrap(), "pvc-b");
    assert_eq!(select(Some(&ids[2])), None);
    assert!(!repository.has_backups("other/db").unwrap());
}
