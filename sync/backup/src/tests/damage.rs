//! Wrong passphrases, foreign clusters, and damaged or missing files.

use polyfs_schema::recovery::successor;

use super::*;
use crate::Error;

#[test]
fn a_wrong_passphrase_or_a_foreign_directory_changes_nothing() {
    let target = new_target(false);
    assert!(matches!(open(&target), Err(Error::NotARepository)));
    target.put("key", b"of something else");
    assert!(matches!(
        Source::new().try_back_up(&target),
        Err(Error::NotEmpty)
    ));
    assert_eq!(paths(&target, ""), ["key"]);
    target.delete("key");
    Source::with_files(1).back_up(&target);
    let before = target.files();
    let wrong = Repository::init(target.clone(), &"guess".to_owned().into());
    assert!(matches!(wrong, Err(Error::WrongPassphrase)));
    assert!(target.files() == before);
    target.delete("key");
    target.delete("key.bak");
    assert!(matches!(
        Source::new().try_back_up(&target),
        Err(Error::KeyLost)
    ));
}

#[test]
fn only_the_owner_writes_until_another_cluster_takes_over() {
    let (target, mut first, mut second) = (
        new_target(true),
        Source::with_files(1),
        Source::with_files(2),
    );
    second.cluster = ClusterId(8 << 64);
    let (old, _) = first.back_up(&target);
    let before = target.files();
    assert!(matches!(
        second.try_back_up(&target),
        Err(Error::OtherCluster(CLUSTER))
    ));
    assert!(target.files() == before);
    // The takeover happens while the first cluster uploads.
    first.fill(3);
    let (shared, cluster) = (Arc::downgrade(&target), second.cluster);
    target.set_hook(move |call, path| {
        if call == "write" && path.as_bytes().starts_with(b"pins/") {
            open(&shared.upgrade().unwrap())
                .unwrap()
                .claim(cluster, true)
                .unwrap();
        }
        Ok(())
    });
    assert!(matches!(first.try_back_up(&target), Err(Error::OtherCluster(it)) if it == cluster));
    let (new, _) = second.back_up(&target);
    assert_eq!(ids(&target), [old, new]);
    target.set_hook(|_, _| Ok(()));
    // A recovered cluster succeeds the owner, whose remains are then refused.
    let repository = open(&target).unwrap();
    repository.claim(successor(cluster, 5), false).unwrap();
    assert!(matches!(
        repository.claim(cluster, false),
        Err(Error::OtherCluster(_))
    ));
}

#[test]
fn any_changed_truncated_or_missing_file_is_reported_and_never_restored() {
    let (original, mut source) = (new_target(false), Source::with_files(1));
    let (id, _) = source.back_up(&original);
    let tree = source.volume.tree();
    for (path, content) in original.files() {
        let (path, last) = (path.to_string(), content.len() - 1);
        let flipped = [0, 100, last / 2, last].map(|at| {
            let mut changed = content.clone();
            changed[at] ^= 1;
            Some(changed)
        });
        let missing = path.starts_with("packs/").then_some(None);
        for replacement in flipped
            .into_iter()
            .chain([Some(content[..last].to_vec())])
            .chain(missing)
        {
            let target = copy_of(&original, false);
            match &replacement {
                Some(bytes) => target.put(&path, bytes),
                None => target.delete(&path),
            }
            let (before, found) = (target.files(), verify(&target));
            assert_eq!(Vec::from_iter(found.damaged.union(&found.missing)), [&path]);
            let is_needed = is_data_pack(&path);
            assert_eq!(found.affected.len(), usize::from(is_needed), "{path}");
            match restore(&target, &id) {
                Ok(restored) => assert!(!is_needed && restored == tree, "{path}"),
                Err(error) => assert!(is_needed && error.is_damage(), "{path}: {error}"),
            }
            assert!(target.files() == before);
        }
    }
}

#[test]
fn the_next_backup_stores_missing_and_marked_packs_again() {
    let (original, mut source) = (new_target(false), Source::with_files(1));
    source.back_up(&original);
    for path in paths(&original, "packs/") {
        for is_missing in [true, false] {
            let target = copy_of(&original, false);
            if is_missing {
                target.delete(&path);
            } else {
                let mut files = target.files().into_iter();
                let (_, mut content) = files.find(|it| it.0.to_string() == path).unwrap();
                *content.last_mut().unwrap() ^= 1;
                target.put(&path, &content);
                crate::verify(&open(&target).unwrap(), None, Some(time(0)), &|_, _| {}).unwrap();
            }
            let (id, _) = source.clone().back_up(&target);
            assert_restores(&target, &id, &source.volume.tree());
            for seconds in [0, 100] {
                prune(&target, 1, seconds).unwrap();
            }
            assert!(verify(&target).is_clean() && paths(&target, "excluded/").is_empty());
        }
    }
}

#[test]
fn prune_deletes_nothing_while_a_manifest_is_damaged() {
    let (target, mut source) = (new_target(false), Source::with_files(1));
    let (damaged, _) = source.back_up(&target);
    target.put(&paths(&target, "backups/")[0], b"damaged");
    target.put(&paths(&target, "copies/")[0], b"damaged");
    let (new, _) = source.back_up(&target);
    let before = target.files();
    assert!(matches!(prune(&target, 1, 9999), Err(Error::DamagedManifest(id)) if id == damaged));
    assert!(target.files() == before);
    let options = PruneOptions {
        remove: vec![damaged],
        ..PruneOptions::default()
    };
    crate::prune(&open(&target).unwrap(), &options, time(0)).unwrap();
    assert_eq!(ids(&target), [new]);
}

#[test]
fn a_name_that_leaves_the_destination_is_refused() {
    use crate::format::{self, Blob, Compressed, PackId, Record};

    let (target, mut source) = (new_target(false), Source::with_files(1));
    source.back_up(&target);
    let repository = open(&target).unwrap();
    let mut name = repository.manifest_names().unwrap().remove(0);
    let mut manifest = repository.manifest(&name).unwrap().unwrap();
    for (number, (path, to)) in (0..).zip([("../outside", "inline"), ("inside", "../outside")]) {
        let (path, target_path, mut segment) = (path.into(), to.into(), Vec::new());
        format::put(
            &mut segment,
            &Record::HardLink {
                path,
                target: target_path,
            },
        );
        let (data, pack) = (Compressed::new(segment.into()), PackId { run: 1, number });
        target.put(&pack.path(), &repository.encrypt(&data.stored).unwrap());
        manifest.segments = vec![Blob {
            digest: data.digest,
            pack,
            offset: 0,
            stored_bytes: data.stored.len().try_into().unwrap(),
            length: data.length,
        }];
        name.id = format!("{number:012x}");
        repository.write(&name.path(), &manifest).unwrap();
        let mut sink = Collector::default();
        let restored = restore_into(&target, &name.id, "", &mut sink);
        assert!(matches!(restored, Err(Error::DamagedManifest(_))) && sink.entries.is_empty());
    }
}

#[test]
fn packs_retired_by_a_wrong_clock_get_one_more_grace_period() {
    let (target, mut source) = (new_target(false), Source::with_files(1));
    let options = PruneOptions {
        remove: vec![source.back_up(&target).0],
        ..PruneOptions::default()
    };
    let wrong = crate::prune(&open(&target).unwrap(), &options, time(40_000_000)).unwrap();
    assert!(wrong.retired_bytes > 0);
    let deleted = [1000, 1050, 1100].map(|now| prune(&target, 1, now).unwrap().deleted_bytes);
    assert_eq!(deleted, [0, 0, wrong.retired_bytes]);
}
