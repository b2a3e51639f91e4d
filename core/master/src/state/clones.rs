//! Applies the entries of clones and restores to the master's volumes, snapshots and tokens.

use alloc::collections::BTreeSet;
use alloc::format;

use polyfs_schema::ids::VolumeId;
use polyfs_schema::level::Level;
use polyfs_schema::messages::{Action, Name};
use polyfs_schema::pool::Policy;
use polyfs_schema::schedule::Schedule;
use polyfs_schema::snapshot::{Holder, VolumeEra};
use polyfs_schema::volume::{
    CloneEntry, CloneRecord, NewClone, Phase, VolumeChange, VolumeEntry, VolumeError,
    VolumeOptions, VolumeRecord,
};

use super::{MasterState, Volume, occupancy, pools, successors};
use crate::entry::Reply;
use crate::volume::{original_name, replaced_name};

pub(super) fn apply(state: &mut MasterState, entry: CloneEntry) -> Reply {
    let changed = match entry {
        CloneEntry::Create(new) => create(state, new, None),
        CloneEntry::CreateWithPolicy(new, policy) => create(state, new, Some(policy)),
        CloneEntry::Copied(id, borrowed) => copied(state, id, borrowed.as_ref()),
        CloneEntry::Replace { old, revision, new } => replace(state, old, revision, new),
        CloneEntry::Succeed { old, new } => successors::register(state, old, new),
        CloneEntry::Progress(id, progress) => {
            if state.catalog.copying().any(|(other, _)| other == id) {
                state.catalog.copies.insert(id, progress);
            }
            Ok(id)
        }
    };
    Reply::VolumeChanged(changed.and_then(|id| Ok((id, record(state, id)?))))
}

fn record(state: &MasterState, id: VolumeId) -> Result<VolumeRecord, VolumeError> {
    state
        .catalog
        .get(id)
        .cloned()
        .ok_or_else(|| VolumeError::NotFound(format!("with ID {}", id.0)))
}

fn create(
    state: &mut MasterState,
    new: NewClone,
    policy: Option<Policy>,
) -> Result<VolumeId, VolumeError> {
    let NewClone {
        name,
        origin,
        replaces,
        quota,
        settings,
        nonce,
    } = new;
    let clones = state.catalog.clones();
    let restores = replaces.map(|old| clones.get(&old).and_then(|it| it.restores).unwrap_or(old));
    let is_same = |(id, volume): &(VolumeId, &VolumeRecord)| {
        let is_resumed = volume.name == name && volume.phase == Phase::Creating;
        clones
            .get(id)
            .is_some_and(|it| (it.origin, it.restores) == (origin, restores))
            && (is_resumed || volume.root.salt == nonce)
    };
    if let Some((id, _)) = state.catalog.iter().find(is_same) {
        return Ok(id);
    }
    // A source that is being purged is about to lose the pins that the clone inherits.
    let source = record(state, origin.volume)?;
    if source.phase == Phase::Purging || state.snapshots.get(origin).is_none() {
        return Err(VolumeError::Conflict(source.name));
    }
    let (before, now) = (
        state.header.last_volume,
        state.applying_at.unwrap_or_default(),
    );
    let root = VolumeOptions::default().root(nonce);
    let entry = match policy {
        Some(policy) => {
            if let Err(error) = pools::check_shared_data(state, origin.volume, &policy) {
                return Err(match replaces.and(state.snapshots.get(origin)) {
                    Some(it) => VolumeError::SharedData(format!("{}@{}", source.name, it.name)),
                    None => error,
                });
            }
            VolumeEntry::CreateWithPolicy {
                name,
                quota,
                root,
                settings,
                policy,
            }
        }
        None => VolumeEntry::CreateWith {
            name,
            quota,
            root,
            settings,
        },
    };
    super::retention::check(state, &entry)?;
    let created = state
        .catalog
        .apply(entry, now, &mut state.header.last_volume, false)?;
    if created.id <= before {
        return Err(VolumeError::Exists(created.record.name));
    }
    state.catalog.insert_clone(
        created.id,
        CloneRecord {
            origin,
            restores,
            is_copied: false,
        },
    );
    state
        .catalog
        .set_erasure_after(created.id, state.catalog.erasure_after(origin.volume));
    let limit = state.catalog.snapshot_limit(origin.volume);
    state.catalog.set_snapshot_limit(created.id, limit);
    let mut pins = BTreeSet::from([origin]);
    pins.extend(state.snapshots.pinned_by(Holder::Volume(origin.volume)));
    state.snapshots.set_pins(Holder::Volume(created.id), &pins);
    Ok(created.id)
}

fn copied(
    state: &mut MasterState,
    id: VolumeId,
    borrowed: Option<&BTreeSet<VolumeEra>>,
) -> Result<VolumeId, VolumeError> {
    let revision = record(state, id)?.revision;
    let Some((_, clone)) = state.catalog.copying().find(|(other, _)| *other == id) else {
        return Ok(id);
    };
    pools::check_active(state, id)?;
    state.catalog.insert_clone(
        id,
        CloneRecord {
            is_copied: true,
            ..clone
        },
    );
    state.catalog.copies.remove(&id);
    if let Some(borrowed) = borrowed {
        state.snapshots.set_pins(Holder::Volume(id), borrowed);
    }
    if clone.restores.is_none() {
        state.change_volume(VolumeEntry::Change {
            id,
            revision,
            change: VolumeChange::Activate,
        });
    }
    Ok(id)
}

fn replace(
    state: &mut MasterState,
    old: VolumeId,
    revision: u64,
    new: VolumeId,
) -> Result<VolumeId, VolumeError> {
    let (previous, copy) = (record(state, old)?, record(state, new)?);
    let is_successor = copy.phase == Phase::Ready && successors::original(state, new) == Some(old);
    if copy.phase == Phase::Ready && !is_successor {
        return Ok(new);
    }
    let name = previous.name.clone();
    pools::check_removable(&name, state.catalog.policy(new))?;
    let aside = match is_successor {
        true => original_name(&name, old),
        false => replaced_name(&name, old),
    };
    let clone = state.catalog.clones().get(&new);
    let is_copied = copy.phase == Phase::Creating && clone.is_some_and(|it| it.is_copied);
    if !(is_copied || is_successor)
        || previous.phase != Phase::Ready
        || previous.revision != revision
    {
        return Err(VolumeError::Conflict(name));
    }
    if state.catalog.named(&aside).is_some() {
        return Err(VolumeError::Conflict(aside));
    }
    if occupancy::is_in_use(state, old) || occupancy::is_in_use(state, new) {
        return Err(VolumeError::Mounted {
            name,
            hosts: alloc::vec::Vec::new(),
        });
    }
    let action = match (Name(name.clone()), Name(aside.clone())) {
        (volume, previous) if is_successor => Action::VolumeCopied { volume, previous },
        (volume, previous) => Action::SnapshotRestored { volume, previous },
    };
    if is_successor {
        successors::finish(state, new);
    }
    let tree = state.volumes.insert(
        name,
        Volume {
            id: new,
            root: new.root(),
        },
    );
    state.volumes.extend(tree.map(|tree| (aside.clone(), tree)));
    // The root's options stay, so that a repeated `volume create` still agrees with the volume.
    let root = polyfs_schema::volume::RootSpec {
        salt: copy.root.salt,
        ..previous.root
    };
    state.catalog.insert(
        new,
        VolumeRecord {
            root,
            revision: copy.revision + 1,
            ..previous.clone()
        },
    );
    state.catalog.insert(
        old,
        VolumeRecord {
            name: aside,
            revision: revision + 1,
            ..previous
        },
    );
    transfer_options(state, old, new);
    state.record_admin_event(&action);
    Ok(new)
}

/// Completes the undoing of a replacement, if the volume `id` has just returned from the name `aside` to its own, and its
/// replacement is removed. Only a replacement gives such a name, so the options pass back once.
pub(super) fn undo_replacement(state: &mut MasterState, id: VolumeId, aside: &str) -> Option<()> {
    let returned = state
        .catalog
        .get(id)
        .filter(|it| it.phase == Phase::Ready)?;
    let name = &returned.name;
    if state.level < Level::UNDONE_REPLACEMENTS
        || (aside != original_name(name, id) && aside != replaced_name(name, id))
    {
        return None;
    }
    let first = |id| state.catalog.clones().get(&id).and_then(|it| it.restores);
    let related = state.catalog.iter().filter(|(other, it)| {
        it.name == *name && *other != id && first(*other) == first(id).or(Some(id))
    });
    let removed = related.filter_map(|(other, it)| Some((it.phase.purge_at()?, other)));
    let (_, replacement) = removed.max()?;
    transfer_options(state, replacement, id);
    Some(())
}

/// Gives `new` what belongs to the name that it takes from `old`.
fn transfer_options(state: &mut MasterState, old: VolumeId, new: VolumeId) {
    for token in state.tokens.values_mut() {
        if token.rights.volume == old {
            token.rights.volume = new;
        }
    }
    let catalog = &mut state.catalog;
    catalog.configure(new, catalog.settings(old));
    let schedule = catalog.set_schedule(old, Schedule::default());
    catalog.set_schedule(new, schedule);
    let limit = catalog.snapshot_limit(old);
    catalog.set_snapshot_limit(old, None);
    catalog.set_snapshot_limit(new, limit);
    catalog.backups.transfer(old, new);
    let claim = catalog.set_claim(old, None);
    catalog.set_claim(new, claim);
    catalog.set_erasure_after(new, catalog.erasure_after(old));
    if let Some(declaration) = catalog.declarations.remove(&old) {
        catalog.declarations.insert(new, declaration);
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::super::tests::bootstrapped;
    use super::*;
    use crate::entry::Entry;
    use polyfs_schema::place::Salt;
    use polyfs_schema::security::{NewToken, PublicKey, TokenEntry};
    use polyfs_schema::snapshot::{NewSnapshot, SnapshotEntry};
    use polyfs_schema::time::Timestamp;
    use polyfs_schema::volume::declaration::Declaration;
    use polyfs_schema::volume::{Quota, VolumeSettings};

    const FIRST: VolumeId = VolumeId::DEFAULT;

    fn snapshot(state: &mut MasterState, volume: VolumeId) -> VolumeEra {
        let id = VolumeEra {
            volume,
            era: state.snapshots.table(volume).era,
        };
        let new = NewSnapshot {
            volume,
            name: "s".into(),
            nonce: id.era.0,
            is_temporary: false,
        };
        state.apply(Entry::Snapshot(SnapshotEntry::Begin { id, attempt: 1 }));
        state.apply(Entry::Snapshot(SnapshotEntry::Commit { new, attempt: 1 }));
        id
    }

    /// Applies an entry twice, and reloads the state.
    fn run(state: &mut MasterState, entry: CloneEntry) -> Result<VolumeId, VolumeError> {
        let reply = state.apply(Entry::Clone(entry.clone()));
        assert_eq!(state.apply(Entry::Clone(entry)), reply);
        assert_eq!(
            MasterState::from_pieces(state.pieces()).as_ref(),
            Some(&*state)
        );
        let Reply::VolumeChanged(result) = reply else {
            panic!("{reply:?}")
        };
        result.map(|(id, _)| id)
    }

    fn start(
        state: &mut MasterState,
        name: &str,
        origin: VolumeEra,
        replaces: Option<VolumeId>,
    ) -> Result<VolumeId, VolumeError> {
        let (quota, settings, nonce) = (
            Quota::default(),
            VolumeSettings::default(),
            Salt(state.header.last_volume.0.into()),
        );
        run(
            state,
            CloneEntry::Create(NewClone {
                name: name.into(),
                origin,
                replaces,
                quota,
                settings,
                nonce,
            }),
        )
    }

    fn purge(state: &mut MasterState, id: VolumeId) {
        for change in [VolumeChange::Purge, VolumeChange::Forget] {
            let revision = state.catalog.get(id).unwrap().revision;
            state.apply(Entry::Volume(VolumeEntry::Change {
                id,
                revision,
                change,
            }));
        }
    }

    fn kept(state: &MasterState) -> Vec<VolumeEra> {
        state.snapshots.snapshots().map(|it| it.id).collect()
    }

    #[test]
    fn a_clone_keeps_every_snapshot_that_it_may_borrow_from() {
        let state = &mut bootstrapped();
        let first = snapshot(state, FIRST);
        let child = start(state, "child", first, None).unwrap();
        assert_eq!(
            start(state, "child", first, None),
            Ok(child),
            "the command resumes"
        );
        assert!(!state.volumes.contains_key("child"));
        run(state, CloneEntry::Copied(child, None)).unwrap();
        assert_eq!(state.volumes["child"].id, child);
        assert_eq!(
            start(state, "child", first, None),
            Err(VolumeError::Exists("child".into()))
        );
        state.apply(Entry::Snapshot(SnapshotEntry::Remove(first)));
        assert_eq!(state.snapshots.table(FIRST).named("s"), None);
        let second = snapshot(state, child);
        let grandchild = start(state, "grandchild", second, None).unwrap();
        purge(state, child);
        assert_eq!(kept(state), [first, second]);
        run(state, CloneEntry::Copied(grandchild, Some([first].into()))).unwrap();
        assert_eq!(kept(state), [first]);
        purge(state, grandchild);
        assert_eq!((kept(state).len(), state.catalog.clones().len()), (0, 0));
        assert!(start(state, "late", first, None).is_err());
    }

    #[test]
    fn progress_is_kept_only_while_a_clone_is_copied() {
        let state = &mut bootstrapped();
        let origin = snapshot(state, FIRST);
        let [done, purged] = ["a", "b"].map(|name| start(state, name, origin, None).unwrap());
        let progress = crate::volume::TreeCopy::new(origin, FIRST.root(), done)
            .progress()
            .unwrap();
        for id in [done, purged] {
            run(state, CloneEntry::Progress(id, progress.clone())).unwrap();
            assert_eq!(state.catalog.copy_progress(id), Some(&progress));
        }
        purge(state, purged);
        run(state, CloneEntry::Copied(done, None)).unwrap();
        run(state, CloneEntry::Progress(done, progress)).unwrap();
        assert!(state.catalog.copies.is_empty());
    }

    #[test]
    fn a_copy_replaces_a_volume_only_if_no_writer_has_mounted_it() {
        let state = &mut bootstrapped();
        let VolumeRecord {
            name, quota, root, ..
        } = VolumeRecord::plain("staged".into());
        state.apply(Entry::Volume(VolumeEntry::Create { name, quota, root }));
        let (old, new) = (FIRST, state.header.last_volume);
        state.apply(Entry::Volume(VolumeEntry::Change {
            id: new,
            revision: 1,
            change: VolumeChange::Activate,
        }));
        let register = |state: &mut MasterState| {
            let result = state.apply(Entry::Clone(CloneEntry::Succeed { old, new }));
            let Reply::VolumeChanged(Ok((_, VolumeRecord { revision, .. }))) = result else {
                return None;
            };
            Some(CloneEntry::Replace { old, revision, new })
        };
        let outdated = register(state).unwrap();
        state.apply(Entry::CreateSession {
            volume: "default".into(),
            read_only: false,
            nonce: 1,
        });
        let session = state.header.last_session;
        for entry in [
            Entry::EndSession { session },
            Entry::ForgetSession { session },
        ] {
            assert!(register(state).is_none());
            state.apply(entry);
        }
        let current = register(state).unwrap();
        assert!(
            run(state, outdated).is_err(),
            "the copy lacks a writer's changes"
        );
        assert_eq!(run(state, current), Ok(new));
        assert!(register(state).is_none(), "a delayed duplicate");
        let names = Vec::from_iter(
            state
                .volumes
                .iter()
                .map(|(name, it)| (name.as_str(), it.id)),
        );
        assert_eq!(names, [("default", new), ("default.before-copy-1", old)]);
    }

    #[test]
    fn a_replaced_volume_gets_the_tokens_and_the_schedule_back_only_with_its_name() {
        let (state, key) = (&mut bootstrapped(), PublicKey([1; 32]));
        let change = |state: &mut MasterState, id, change| {
            let revision = state.catalog.get(id).unwrap().revision;
            let entry = VolumeEntry::Change {
                id,
                revision,
                change,
            };
            let reply = state.apply(Entry::Volume(entry));
            assert!(matches!(reply, Reply::VolumeChanged(Ok(_))), "{reply:?}");
        };
        let origin = snapshot(state, FIRST);
        let old = start(state, "db", origin, None).unwrap();
        run(state, CloneEntry::Copied(old, None)).unwrap();
        let schedule = Schedule([(polyfs_schema::schedule::Interval(3600), 2)].into());
        change(state, old, VolumeChange::Schedule(schedule));
        let token = NewToken {
            key,
            issuer: key,
            volume: "db".into(),
            read_only: false,
        };
        let at = Timestamp::default();
        state.apply(Entry::Token(TokenEntry::Create { token, at }));
        let origin = snapshot(state, old);
        let new = start(state, "copy", origin, Some(old)).unwrap();
        run(state, CloneEntry::Copied(new, None)).unwrap();
        let revision = state.catalog.get(old).unwrap().revision;
        run(state, CloneEntry::Replace { old, revision, new }).unwrap();
        for id in [old, new] {
            change(state, id, VolumeChange::Remove);
        }
        for (level, names, holder) in [
            (Level::BASE, &["db"][..], new),
            (state.level, &["other", "db"], new),
            (state.level, &["db"], old),
            (state.level, &["db", "db", "other", "db"], old),
        ] {
            let state = &mut state.clone();
            state.level = level;
            for name in names {
                change(state, old, VolumeChange::Restore((*name).into()));
            }
            assert_eq!(state.tokens[&key].rights.volume, holder, "{names:?}");
            assert!(state.catalog.schedules().keys().eq([&holder]), "{names:?}");
        }
    }

    #[test]
    fn a_restore_moves_the_name_and_tokens_of_an_unmounted_volume() {
        let (state, key) = (&mut bootstrapped(), PublicKey([1; 32]));
        let token = NewToken {
            key,
            issuer: key,
            volume: "default".into(),
            read_only: false,
        };
        state.apply(Entry::Token(TokenEntry::Create {
            token,
            at: Timestamp::default(),
        }));
        let origin = snapshot(state, FIRST);
        let declaration = Declaration::new(1, [].into());
        state.catalog.declarations.insert(FIRST, declaration);
        let new = start(state, "copy", origin, Some(FIRST)).unwrap();
        assert!(state.catalog.declarations.keys().eq([&FIRST]));
        let claim = polyfs_schema::volume::claim::Claim::new("shop/db".into(), "{}".into());
        state.catalog.set_claim(FIRST, Some(claim));
        let replace = CloneEntry::Replace {
            old: FIRST,
            revision: 0,
            new,
        };
        assert!(matches!(
            run(state, replace.clone()),
            Err(VolumeError::Conflict(_))
        ));
        run(state, CloneEntry::Copied(new, None)).unwrap();
        state.apply(Entry::CreateSession {
            volume: "default".into(),
            read_only: true,
            nonce: 1,
        });
        assert!(matches!(
            run(state, replace.clone()),
            Err(VolumeError::Mounted { .. })
        ));
        state.apply(Entry::EndSession {
            session: state.header.last_session,
        });
        assert_eq!(run(state, replace.clone()), Ok(new));
        let names: Vec<_> = state
            .volumes
            .iter()
            .map(|(name, it)| (name.as_str(), it.id))
            .collect();
        assert_eq!(
            names,
            [("default", new), ("default.before-restore-1", FIRST)]
        );
        assert_eq!(state.tokens[&key].rights.volume, new);
        assert!(state.catalog.claims.keys().eq([&new]));
        assert!(state.catalog.declarations.keys().eq([&new]));
        purge(state, new);
        purge(state, FIRST);
        assert!(run(state, replace).is_err());
        assert!(
            state.catalog.iter().map(|(id, _)| id).eq([new]),
            "only `default` is permanent"
        );
        assert_eq!(kept(state), [origin]);
    }
}
